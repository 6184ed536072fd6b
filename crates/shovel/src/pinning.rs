//! Keeps a shovel with a temporary source queue on its node when the placement prefers another one.
//!
//! That queue is deleted with the shovel's connection. A move would therefore lose its backlog, and the messages that are published
//! before the next node has bound its own queue.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use crate::host::{Assigned, Job};
use crate::run::Key;

/// Whether the shovel consumes from a queue that exists only for its connection.
pub(crate) fn has_temporary_source(assigned: &Assigned) -> bool {
    let value = match &assigned.job {
        Job::Shovel(value) => value,
        Job::Static(shovel) => &shovel.value,
        Job::Link(_) => return false,
    };
    value["src-exchange"].is_string() || value["src-queue"] == ""
}

/// The shovels that other nodes are running.
#[derive(Debug, Default)]
pub(crate) struct RemoteShovels(BTreeSet<Key>);

impl RemoteShovels {
    /// Takes the status rows of the other nodes. If one has not responded, it can still run the shovels of its last response.
    pub(crate) fn update(&mut self, rows: &[Map<String, Value>], is_complete: bool) {
        if is_complete {
            self.0.clear();
        }
        let is_connected =
            |row: &&Map<String, Value>| row.get("state").is_some_and(|it| it == "running" || it == "blocked");
        let key = |row: &Map<String, Value>| {
            let text = |name| Some(row.get(name)?.as_str()?.to_owned());
            Some(Key { vhost: text("vhost"), name: text("name")?, link: String::new() })
        };
        self.0.extend(rows.iter().filter(is_connected).filter_map(key));
    }

    pub(crate) fn contains(&self, key: &Key) -> bool {
        self.0.contains(key)
    }
}
