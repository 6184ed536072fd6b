//! Events about virtual hosts, users, permissions, policies and other parameters: what a change of the directory came to.

use serde_json::{Value, json};
use topology::auth::{PasswordHash, Tag};
use topology::policy::{OPERATOR_POLICY, POLICY};

use crate::admin_op::AdminOp;
use crate::directory::{Directory, PLACEMENT, RESTORE, USER_LIMITS, VHOST_LIMITS, VHOST_MAKER};
use crate::events::Events;
use crate::op::{Change, Op};

/// A change, with what it changes as it was before.
#[derive(Debug)]
pub struct Before {
    vhost: Box<str>,
    op: AdminOp,
    /// The password and tags of the user that it is about.
    user: Option<(Option<PasswordHash>, Vec<Tag>)>,
    /// The virtual host was there.
    has_vhost: bool,
    /// Who could use the virtual host that it removes.
    users: Vec<String>,
}

impl Before {
    /// Looks at what a change of the directory is about. `None`: it is another change, or nobody wants to hear of it.
    pub fn of(directory: &Directory, change: &Change) -> Option<Self> {
        let Op::Admin(op) = &change.op else { return None };
        let op = op.unconditional();
        let is_hidden = matches!(op, AdminOp::SetParameter { component, .. } if **component == *VHOST_MAKER);
        if is_hidden || !directory.events().are_wanted() {
            return None;
        }
        let access = directory.access();
        let user = match op {
            AdminOp::PutUser { name, .. } => {
                access.user(name).map(|user| (user.password().cloned(), user.tags().to_vec()))
            }
            _ => None,
        };
        let users = match op {
            AdminOp::DeleteVhost => {
                let of_vhost = access.all_permissions().filter(|(_, vhost, _)| *vhost == &*change.vhost);
                of_vhost.map(|(user, ..)| user.to_owned()).collect()
            }
            _ => Vec::new(),
        };
        drop(access);
        let has_vhost = directory.vhost(&change.vhost).is_some();
        Some(Self { vhost: change.vhost.clone(), op: op.clone(), user, has_vhost, users })
    }

    /// Tells that the change was made, as a user wanted it.
    pub fn tell(self, events: &Events, by: &str) {
        let tell = |key: &str, mut facts: Value| {
            facts["user_who_performed_action"] = by.into();
            events.tell(key, || facts);
        };
        let vhost = &*self.vhost;
        match &self.op {
            AdminOp::PutVhost(info) => {
                let key = if self.has_vhost { "vhost.updated" } else { "vhost.created" };
                let tags: Vec<&str> = info.tags.iter().map(AsRef::as_ref).collect();
                let queue_type = info.default_queue_type.as_deref().unwrap_or("classic");
                let facts = json!({
                    "name": vhost, "description": &*info.description, "tags": tags, "default_queue_type": queue_type,
                    "protected_from_deletion": info.protected,
                });
                tell(key, facts);
            }
            AdminOp::DeleteVhost => {
                self.users.iter().for_each(|user| tell("permission.deleted", json!({"user": user, "vhost": vhost})));
                tell("vhost.deleted", json!({"name": vhost}));
            }
            AdminOp::PutUser { name, password, tags } => {
                let name = &**name;
                match &self.user {
                    None => tell("user.created", json!({"name": name})),
                    Some((before, _)) if before == password => {}
                    Some(_) if password.is_none() => tell("user.password.cleared", json!({"name": name})),
                    Some(_) => tell("user.password.changed", json!({"name": name})),
                }
                if self.user.map(|(_, tags)| tags).unwrap_or_default() != *tags {
                    let tags: Vec<&str> = tags.iter().map(Tag::as_str).collect();
                    tell("user.tags.set", json!({"name": name, "tags": tags}));
                }
            }
            AdminOp::FormerRoute { .. } | AdminOp::Conditional { .. } => {}
            AdminOp::SetQueuePaused { name, is_paused } => {
                tell(
                    if *is_paused { "queue.paused" } else { "queue.resumed" },
                    json!({"name": &**name, "vhost": vhost}),
                );
            }
            AdminOp::UpdateQueue { name, arguments, previous } => {
                let [arguments, previous] = [arguments, previous].map(topology::argument_terms);
                let facts =
                    json!({"name": &**name, "vhost": vhost, "arguments": arguments, "previous_arguments": previous});
                tell("queue.updated", facts);
            }
            AdminOp::DeleteUser { name } => tell("user.deleted", json!({"name": &**name})),
            AdminOp::SetPermissions { user, configure, write, read } => {
                let facts = json!({
                    "user": &**user, "vhost": vhost, "configure": &**configure, "write": &**write, "read": &**read,
                });
                tell("permission.created", facts);
            }
            AdminOp::ClearPermissions { user } => {
                tell("permission.deleted", json!({"user": &**user, "vhost": vhost}));
            }
            AdminOp::SetTopicPermissions { user, exchange, write, read } => {
                let facts = json!({
                    "user": &**user, "vhost": vhost, "exchange": &**exchange, "write": &**write, "read": &**read,
                });
                tell("topic.permission.created", facts);
            }
            AdminOp::ClearTopicPermissions { user, .. } => {
                tell("topic.permission.deleted", json!({"user": &**user, "vhost": vhost}));
            }
            AdminOp::SetParameter { component, .. } | AdminOp::ClearParameter { component, .. }
                if [PLACEMENT, RESTORE].contains(&&**component) => {}
            AdminOp::SetParameter { component, name, value } => {
                let value: Value = serde_json::from_str(value).unwrap_or_default();
                let (key, facts) = of_parameter(vhost, component, name, Some(value));
                tell(key, facts);
            }
            AdminOp::ClearParameter { component, name } => {
                let (key, facts) = of_parameter(vhost, component, name, None);
                tell(key, facts);
            }
        }
    }
}

/// A parameter was set to a value, or cleared. Some have events of their own, whose facts are the fields of the value.
fn of_parameter(vhost: &str, component: &str, name: &str, value: Option<Value>) -> (&'static str, Value) {
    let with_fields = |mut facts: Value, value: Option<Value>| {
        if let (Some(facts), Some(Value::Object(fields))) = (facts.as_object_mut(), value) {
            facts.extend(fields);
        }
        facts
    };
    let is_set = value.is_some();
    match component {
        POLICY | OPERATOR_POLICY => {
            let key = match (is_set, component == POLICY) {
                (true, _) => "policy.set",
                (false, true) => "policy.cleared",
                (false, false) => "operator.policy.cleared",
            };
            (key, with_fields(json!({"name": name, "vhost": vhost}), value))
        }
        VHOST_LIMITS => {
            let key = if is_set { "vhost.limits.set" } else { "vhost.limits.cleared" };
            (key, with_fields(json!({"name": "limits", "vhost": vhost}), value))
        }
        USER_LIMITS => {
            let key = if is_set { "user.limits.set" } else { "user.limits.cleared" };
            (key, with_fields(json!({"name": "limits", "username": name}), value))
        }
        component => {
            let component = if vhost.is_empty() { "global" } else { component };
            let mut facts = json!({"component": component, "name": name});
            if !vhost.is_empty() {
                facts["vhost"] = vhost.into();
            }
            if let Some(value) = value {
                facts["value"] = value;
            }
            (if is_set { "parameter.set" } else { "parameter.cleared" }, facts)
        }
    }
}
