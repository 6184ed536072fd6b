//! The JSON requests that nodes send to each other for administration.
//!
//! Nodes of different releases exchange them during a rolling upgrade. A node ignores unknown fields, and responds to an
//! unknown request with `null`. A new field must therefore be optional.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A request to another node. The field `about` names the variant.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "about", rename_all = "snake_case")]
pub(crate) enum Request {
    Connections(crate::ConnectionSelection),
    ConnectionNames,
    Channels,
    Sessions,
    Consumers {
        vhost: String,
    },
    CloseConnection {
        connection: String,
        reason: String,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        in_bulk: bool,
    },
    CloseConnections {
        vhost: Option<String>,
        user: Option<String>,
        reason: String,
    },
    Group {
        group: u32,
    },
    Replica(crate::shard_recovery::ReplicaQuery),
    Progress,
    Figures,
    QueueFigures(QueueSelection),
    MessageGroups {
        queue: u64,
        count: usize,
    },
    Published,
    Problems,
    QueueProblems {
        vhost: String,
        queue: String,
    },
    Trace {
        vhost: String,
        on: bool,
    },
    Browse(BrowseRequest),
    MessageActions,
    StopMessageAction {
        id: String,
    },
    ScanDelayed(crate::delayed::ScanRequest),
    VhostStorage {
        vhosts: crate::VhostSelection,
    },
    Shovels,
    RestartShovel {
        vhost: String,
        name: String,
    },
    FederationLinks,
    RestartFederationLink {
        id: String,
    },
    RestartStream {
        vhost: String,
        stream: String,
    },
    StreamCopy {
        vhost: String,
        stream: String,
    },
    StreamWork {
        of: StreamClients,
    },
    StreamEndpoint,
    ReadStream {
        stream: u64,
        query: crate::remote_streams::StreamQuery,
    },
    Backup(crate::backups::BackupRequest),
    OrderAwaited {
        id: String,
    },
    // The crates that send the following requests define their fields.
    StreamConsumers(Value),
    Usage(Value),
    Order(Value),
}

/// The queues whose statistics are requested.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct QueueSelection {
    /// `None`: all queues.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) queues: Option<Vec<u64>>,
}

/// A [`crate::Browse`] of one queue.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct BrowseRequest {
    pub(crate) vhost: String,
    pub(crate) queue: String,
    /// The ID of the queue for which the client was authorized. Earlier releases omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) queue_id: Option<u64>,
    pub(crate) from: u64,
    pub(crate) count: usize,
    pub(crate) payload_bytes: usize,
    pub(crate) filter: Value,
}

/// The kind of stream protocol clients to list.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StreamClients {
    Publishers,
    Consumers,
}

impl Request {
    /// Whether the time for the response grows with the number of the node's connections or queues.
    pub(crate) fn is_long_listing(&self) -> bool {
        matches!(
            self,
            Self::Connections(_)
                | Self::ConnectionNames
                | Self::Channels
                | Self::Sessions
                | Self::Consumers { .. }
                | Self::Published
                | Self::Problems
                | Self::QueueFigures(QueueSelection { queues: None })
        )
    }

    /// Whether the responses become one row per member. A removed node is not asked.
    pub(crate) fn lists_members(&self) -> bool {
        matches!(self, Self::Figures | Self::Group { .. })
    }

    /// Whether the request concerns only clients, shovels or federation links. A standby has none of them.
    pub(crate) fn is_about_clients(&self) -> bool {
        matches!(
            self,
            Self::Connections(_)
                | Self::ConnectionNames
                | Self::Channels
                | Self::Sessions
                | Self::Consumers { .. }
                | Self::CloseConnection { .. }
                | Self::CloseConnections { .. }
                | Self::Published
                | Self::StreamWork { .. }
                | Self::Shovels
                | Self::RestartShovel { .. }
                | Self::FederationLinks
                | Self::RestartFederationLink { .. }
        )
    }

    pub(crate) fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("every request is a JSON object").into()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Requests as the releases since `41fb3ac` send them.
    fn released_requests() -> Vec<Value> {
        let without_fields = "connections connection_names channels sessions progress figures queue_figures published \
                              problems message_actions shovels federation_links stream_endpoint";
        let with_fields = [
            json!({"about": "consumers", "vhost": "/"}),
            json!({"about": "close_connection", "connection": "c", "reason": "r"}),
            json!({"about": "close_connections", "vhost": null, "user": "u", "reason": "r"}),
            json!({"about": "group", "group": 3}),
            json!({"about": "replica", "shard": 3}),
            json!({"about": "queue_figures", "queues": [1, u64::MAX]}),
            json!({"about": "trace", "vhost": "/", "on": true}),
            json!({"about": "browse", "vhost": "/", "queue": "q", "from": 1, "count": 2, "payload_bytes": u64::MAX, "filter": {}}),
            json!({"about": "stop_message_action", "id": "a"}),
            json!({"about": "restart_shovel", "vhost": "/", "name": "s"}),
            json!({"about": "restart_federation_link", "id": "a"}),
            json!({"about": "restart_stream", "vhost": "/", "stream": "s"}),
            json!({"about": "stream_copy", "vhost": "/", "stream": "s"}),
            json!({"about": "stream_work", "of": "publishers"}),
            json!({"about": "stream_work", "of": "consumers"}),
            json!({"about": "stream_consumers", "node": 1, "groups": [["a", 2]]}),
            json!({"about": "usage", "vhost": "/", "user": "u", "time": u64::MAX, "member": 1}),
            json!({"about": "order", "command": "status"}),
            json!({"about": "order_awaited", "id": "1-2"}),
        ];
        without_fields.split(' ').map(|about| json!({"about": about})).chain(with_fields).collect()
    }

    #[test]
    fn requests_keep_their_json_and_unknown_fields_are_accepted() {
        for mut json in released_requests() {
            let request: Request = serde_json::from_str(&json.to_string()).expect("a known request");
            assert_eq!(serde_json::from_slice::<Value>(&request.encode()).expect("JSON"), json);
            json["from_a_later_release"] = json!([1]);
            assert!(serde_json::from_str::<Request>(&json.to_string()).is_ok(), "{json}");
        }
    }
}
