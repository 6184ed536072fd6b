//! Adapts a document that WarrenMQ did not export. Such a document can omit fields that an export always has.

use serde_json::{Map, Value};

use crate::Admin;

type Object = Map<String, Value>;

/// The first RabbitMQ release with default queue types. In an earlier export, a queue without a type is a classic queue.
const DEFAULT_TYPES_SINCE: (u32, u32) = (3, 11);

impl Admin {
    /// Fills in the fields whose meaning depends on the document's origin.
    pub(super) fn adapt_foreign_document(&self, document: &mut Object) {
        let version = exporter_version(document);
        items(document, "queues").for_each(|queue| adapt_queue(queue, version));
        items(document, "users").for_each(|user| self.adapt_user(user));
    }

    /// An existing user keeps the tags and limits that the document omits.
    fn adapt_user(&self, user: &mut Object) {
        let Some(name) = user.get("name").and_then(Value::as_str) else { return };
        let Some(existing) = self.select_user_records(Some(name)).pop() else { return };
        if !user.contains_key("administrator") {
            user.entry("tags").or_insert_with(|| existing["tags"].clone());
        }
        if let (Some(Value::Object(limits)), Value::Object(current)) = (user.get_mut("limits"), &existing["limits"]) {
            for (name, value) in current {
                limits.entry(name).or_insert_with(|| value.clone());
            }
        }
    }
}

fn adapt_queue(queue: &mut Object, version: Option<(u32, u32)>) {
    // RabbitMQ ignores the field, so the clients of such a queue declare it without that type.
    if queue.get("type").is_some_and(|kind| kind != "classic") {
        queue.remove("type");
    }
    let has_argument = queue.get("arguments").and_then(|arguments| arguments.get("x-queue-type")).is_some();
    if let Some(version) = version.filter(|_| !has_argument) {
        queue.insert("implicit_type".to_owned(), true.into());
        if version < DEFAULT_TYPES_SINCE {
            queue.insert("type".to_owned(), "classic".into());
        }
    }
}

/// The major and minor version of the RabbitMQ node that exported the document.
fn exporter_version(document: &Object) -> Option<(u32, u32)> {
    let mut numbers = document.get("rabbit_version")?.as_str()?.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

fn items<'a>(document: &'a mut Object, section: &str) -> impl Iterator<Item = &'a mut Object> {
    document.get_mut(section).and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut)
}
