//! The fields of a queue that come from its clients. They need a request to every connection, so plain listings omit them.

use std::collections::{HashMap, HashSet};

use admin::Row;
use serde_json::{Value, json};

use crate::call::Call;
use crate::failure::Failure;
use crate::query::Query;
use crate::resources::connections::consumers_in;

const FIELDS: [&str; 3] = ["single_active_consumer_tag", "exclusive_consumer_tag", "publishers"];

/// A virtual host and a queue name.
type QueueKey = (String, String);

/// The consumers and publishers of queues. The default adds no field.
#[derive(Debug, Default)]
pub(super) struct Details {
    consumers: Option<HashMap<QueueKey, Consumers>>,
    /// The open channels that have published to each queue. Unknown in a cluster, because a node tracks only its own channels.
    publishers: Option<HashMap<QueueKey, usize>>,
}

#[derive(Clone, Debug, Default)]
struct Consumers {
    count: usize,
    active_tag: Value,
    exclusive_tag: Value,
}

impl Details {
    /// Whether the `columns` parameter names one of the fields.
    pub(super) fn are_among_columns(query: &Query) -> bool {
        query.get("columns").is_some_and(|columns| columns.split(',').any(|column| FIELDS.contains(&column)))
    }

    /// The details of all queues in these virtual hosts.
    pub(super) async fn of_vhosts(call: &mut Call, vhosts: &[String]) -> Result<Self, Failure> {
        if call.is_without_stats() {
            return Ok(Self::default());
        }
        let mut consumers = Vec::new();
        for vhost in vhosts {
            consumers.extend(consumers_in(call, vhost).await?);
        }
        Ok(Self::of_consumers(call, &consumers, true).await)
    }

    /// The details for these rows of [`consumers_in`].
    pub(super) async fn of_consumers(call: &Call, rows: &[Value], with_publishers: bool) -> Self {
        let mut consumers = HashMap::<QueueKey, Consumers>::new();
        for row in rows {
            let text = |field: &str| row["queue"][field].as_str().unwrap_or_default().to_owned();
            let queue = consumers.entry((text("vhost"), text("name"))).or_default();
            queue.count += 1;
            for (flag, tag) in [("active", &mut queue.active_tag), ("exclusive", &mut queue.exclusive_tag)] {
                if row[flag] == true {
                    tag.clone_from(&row["consumer_tag"]);
                }
            }
        }
        let is_known = with_publishers && call.admin.nodes().len() == 1;
        Self {
            consumers: Some(consumers),
            publishers: if is_known { Some(count_publishers(call).await) } else { None },
        }
    }

    /// Adds the fields to a queue whose arguments are already a JSON object.
    pub(super) fn add_to(&self, vhost: &str, queue: &mut Row) {
        let Some(all) = &self.consumers else { return };
        let key = (vhost.to_owned(), queue["name"].as_str().unwrap_or_default().to_owned());
        let Consumers { count, active_tag, exclusive_tag } = all.get(&key).cloned().unwrap_or_default();
        let is_quorum = queue["type"] == "quorum";
        // RabbitMQ also reports the only consumer of a quorum queue as its single active consumer.
        let is_single = queue["arguments"]["x-single-active-consumer"] == true || is_quorum && count == 1;
        queue.insert("single_active_consumer_tag".to_owned(), if is_single { active_tag } else { Value::Null });
        queue.insert("exclusive_consumer_tag".to_owned(), exclusive_tag);
        if is_quorum {
            let publishers = self.publishers.as_ref().map(|all| all.get(&key).copied().unwrap_or(0));
            queue.insert("publishers".to_owned(), publishers.into());
            // Ready messages are not counted by priority, so these are known only while there are none.
            let is_empty = queue["messages_ready"] == 0;
            queue.insert("messages_by_priority".to_owned(), is_empty.then(|| json!({})).into());
            queue.insert("messages_active_priorities".to_owned(), is_empty.then_some(0).into());
        }
    }
}

async fn count_publishers(call: &Call) -> HashMap<QueueKey, usize> {
    let mut publishers = HashMap::new();
    for channel in call.admin.own_clients().await.iter().flat_map(|connection| &connection.channels) {
        let queues: HashSet<&str> = channel.routed.iter().map(|(_, queue, _)| &**queue).collect();
        for queue in queues {
            *publishers.entry((channel.vhost.to_string(), queue.to_owned())).or_default() += 1;
        }
    }
    publishers
}
