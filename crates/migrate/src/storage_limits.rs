//! The storage limits of virtual hosts, which RabbitMQ does not have.

use crate::definitions::{Definitions, Section, VHOST_LIMITS};

/// Removes the storage limits, because RabbitMQ would reject all limits of their virtual hosts. Returns these virtual hosts.
pub(crate) fn omit(definitions: &mut Definitions) -> Vec<String> {
    let mut vhosts = Vec::new();
    for (key, mut item) in definitions.take(|key| key.section == Section::Parameters && key.parts[1] == VHOST_LIMITS).0
    {
        if let Some(limits) = item.value["value"].as_object_mut()
            && limits.remove("max-storage-bytes").is_some()
        {
            vhosts.push(key.parts[0].clone());
            if limits.is_empty() {
                continue;
            }
        }
        definitions.insert(Section::Parameters, &item.value, item.position);
    }
    vhosts
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_storage_limits_are_omitted() {
        let mut definitions = Definitions::read(&json!({"vhosts": [
            {"name": "a", "limits": {"max-queues": 5, "max-storage-bytes": 1}},
            {"name": "b", "limits": {"max-storage-bytes": 1}},
            {"name": "c", "limits": {"max-queues": 6}},
        ]}));
        assert_eq!(omit(&mut definitions), ["a", "b"]);
        let limits: Value =
            definitions.section(Section::Parameters).map(|(_, item)| item.value["value"].clone()).collect();
        assert_eq!(limits, json!([{"max-queues": 5}, {"max-queues": 6}]));
    }
}
