//! Limits of virtual hosts and users, as their runtime parameters have them, and those of everything together, from the configuration.

use serde_json::Value;
use topology::policy::saturating_integer;

/// Limits of a virtual host. `None`: none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VhostLimits {
    /// Connections on all nodes together.
    pub max_connections: Option<u64>,
    /// Queues of all types.
    pub max_queues: Option<u64>,
    /// The size of all messages, at which publishers are blocked.
    pub max_storage_bytes: Option<u64>,
}

/// Limits of a user. `None`: none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UserLimits {
    /// Connections on all nodes together.
    pub max_connections: Option<u64>,
    /// Channels on all nodes together.
    pub max_channels: Option<u64>,
}

impl VhostLimits {
    /// The key of the storage limit. It requires `FeatureLevel::WORK_QUEUES`.
    pub const STORAGE_KEY: &str = "max-storage-bytes";

    /// Reads `{"max-connections": N, "max-queues": N, "max-storage-bytes": N}`, all optional; below 0 is no limit.
    ///
    /// # Errors
    /// What is wrong, in RabbitMQ's words.
    pub fn from_value(value: &Value) -> Result<Self, String> {
        let [max_connections, max_queues, max_storage_bytes] =
            read(value, ["max-connections", "max-queues", Self::STORAGE_KEY])?;
        Ok(Self { max_connections, max_queues, max_storage_bytes })
    }
}

impl UserLimits {
    /// Reads `{"max-connections": N, "max-channels": N}`, both optional; below 0 is no limit.
    ///
    /// # Errors
    /// What is wrong, in RabbitMQ's words.
    pub fn from_value(value: &Value) -> Result<Self, String> {
        let [max_connections, max_channels] = read(value, ["max-connections", "max-channels"])?;
        Ok(Self { max_connections, max_channels })
    }
}

fn read<const N: usize>(value: &Value, names: [&str; N]) -> Result<[Option<u64>; N], String> {
    let Value::Object(fields) = value else { return Err("limits should be an object".to_owned()) };
    let unknown: Vec<String> = fields
        .iter()
        .filter(|(name, _)| !names.contains(&name.as_str()))
        .map(|(name, value)| format!("{{<<\"{name}\">>,{value}}}"))
        .collect();
    if !unknown.is_empty() {
        return Err(format!("Unrecognised terms [{}] in limits", unknown.join(",\n                    ")));
    }
    let mut limits = [None; N];
    for (limit, name) in limits.iter_mut().zip(names) {
        if let Some(value) = fields.get(name) {
            let number = saturating_integer(value)
                .ok_or_else(|| format!("{name} should be an integer, actually was {value}"))?;
            *limit = u64::try_from(number).ok();
        }
    }
    Ok(limits)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn negative_numbers_are_no_limits_and_other_names_are_refused() {
        let limits = VhostLimits::from_value(&json!({"max-connections": -1, "max-queues": 0}));
        assert_eq!(limits, Ok(VhostLimits { max_connections: None, max_queues: Some(0), max_storage_bytes: None }));
        let unknown = VhostLimits::from_value(&json!({"bad": 5})).expect_err("refused");
        assert_eq!(unknown, "Unrecognised terms [{<<\"bad\">>,5}] in limits");
        assert!(UserLimits::from_value(&json!({"max-channels": "2"})).is_err());
        assert!(UserLimits::from_value(&json!([])).is_err());
    }
}
