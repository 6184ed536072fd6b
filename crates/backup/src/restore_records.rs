//! The restore records that a node of release 0.1.0 exports as global parameters during a rolling upgrade.

use serde_json::Value;

use crate::Manifest;

impl Manifest {
    /// Whether a node of release 0.1.0 made this backup.
    pub(crate) fn is_from_release_0_1(&self) -> bool {
        self.product_version == "0.1.0"
    }

    /// Removes these records from the definitions, and sets `has_unfinished_restore` as a current node would.
    pub(crate) fn extract_restore_records(&mut self) {
        if !self.is_from_release_0_1() {
            return;
        }
        let Some(Value::Array(parameters)) = self.definitions.get_mut("global_parameters") else { return };
        parameters.retain(|parameter| {
            let (name, value) = (parameter["name"].as_str().unwrap_or_default(), &parameter["value"]);
            let is_number = |text: &str, digits| text.len() == digits && text.bytes().all(|it| it.is_ascii_hexdigit());
            self.has_unfinished_restore |= match Vec::from_iter(name.split('/'))[..] {
                // A claim can outlive its restore.
                ["claim", run] if is_number(run, 20) => false,
                ["former-cluster", id] if is_number(id, 32) => false,
                ["definitions", selection, _] if is_number(selection, 8) => true,
                ["queues", part] if is_number(part, 6) => self
                    .queues
                    .iter()
                    .filter_map(|queue| value.get(queue.id.to_string()))
                    .any(|it| it["next"] != u64::MAX),
                _ => return true,
            };
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::{Manifest, QueueEntry};

    #[test]
    fn restore_records_mark_a_backup_and_are_not_definitions() {
        for (name, value, is_unfinished) in [
            ("queues/000000", json!({"7": {"next": 30}}), true),
            ("queues/000000", json!({"7": {"next": null}}), true),
            ("queues/000000", json!({"7": {"next": u64::MAX}, "8": {"next": 30}}), false),
            ("definitions/5c7e341d/node", json!({"node": "a"}), true),
            ("claim/00000000000000000001", json!({"node": "a"}), false),
        ] {
            let own = json!({"name": "queues/orders", "value": 1});
            let mut manifest = Manifest {
                product_version: "0.1.0".into(),
                definitions: json!({"global_parameters": [own, {"name": name, "value": value}]}),
                queues: vec![QueueEntry { id: 7, ..QueueEntry::default() }],
                ..Manifest::default()
            };
            manifest.extract_restore_records();
            assert_eq!(manifest.has_unfinished_restore, is_unfinished, "{name}: {value}");
            assert_eq!(manifest.definitions["global_parameters"], json!([own]));
        }
    }
}
