//! Message counts from the management API. Unlike AMQP, the API also counts unacknowledged and delayed messages.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::api::{Api, ApiError};
use crate::definitions::{Key, Section};

/// The counts of one queue. `None` means that the broker did not report a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listed {
    /// All messages, in any state.
    pub(crate) messages: Option<u64>,
    pub(crate) ready: Option<u64>,
    pub(crate) ready_bytes: Option<u64>,
    pub(crate) consumers: Option<u64>,
}

/// The queues of a broker, including exclusive ones.
pub(crate) type Listing = BTreeMap<Key, Listed>;

/// Lists message counts only. RabbitMQ then asks its queues instead of its statistics database, which lags and can be disabled.
pub(crate) async fn totals(api: &Api, vhosts: &[String]) -> Result<Listing, ApiError> {
    list(api, "queues?disable_stats=true&enable_queue_totals=true&columns=vhost,name,messages,messages_ready", vhosts)
        .await
}

/// Lists all counts. RabbitMQ's values are several seconds old.
pub(crate) async fn statistics(api: &Api, vhosts: &[String]) -> Result<Listing, ApiError> {
    list(api, "queues?columns=vhost,name,messages,messages_ready,message_bytes_ready,consumers", vhosts).await
}

async fn list(api: &Api, path: &str, vhosts: &[String]) -> Result<Listing, ApiError> {
    let entry = |row: &Value| {
        let key = Key::new(Section::Queues, &[row["vhost"].as_str()?, row["name"].as_str()?]);
        let [messages, ready, ready_bytes, consumers] =
            ["messages", "messages_ready", "message_bytes_ready", "consumers"].map(|field| row[field].as_u64());
        is_selected(&key, vhosts).then_some((key, Listed { messages, ready, ready_bytes, consumers }))
    };
    Ok(api.list(path).await?.iter().filter_map(entry).collect())
}

/// Whether an object is part of a migration of these virtual hosts. An empty list selects all.
pub(crate) fn is_selected(key: &Key, vhosts: &[String]) -> bool {
    vhosts.is_empty() || key.vhost().is_none_or(|name| vhosts.iter().any(|vhost| vhost == name))
}
