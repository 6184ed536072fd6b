//! Keeps a shovel with a temporary source queue on its node when the placement prefers another one.
//!
//! That queue is deleted with the shovel's connection. A move would therefore lose its backlog, and the messages that are published
//! before the next node has bound its own queue.
//!
//! The preferred node starts the shovel unless another one reports it now. If that report was only late, two instances run. The older one
//! then stays, because its queue has all messages of the other.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::time::Instant;

use crate::host::{Assigned, Job};
use crate::run::Key;

/// How long an older instance must be reported before a connected one stops. A node that returns from a pause first applies the deletion
/// of its temporary queues, and its instances fail only afterwards.
const STOP_DELAY: Duration = Duration::from_secs(10);

/// Since when another node has reported an older instance without interruption.
#[derive(Debug, Default)]
pub(crate) struct Conflict(Option<Instant>);

impl Conflict {
    /// Takes the result of a comparison, and returns whether this instance must stop.
    pub(crate) fn update(&mut self, has_older_instance: bool, now: Instant) -> bool {
        self.0 = has_older_instance.then(|| self.0.unwrap_or(now));
        self.0.is_some_and(|since| now >= since + STOP_DELAY)
    }
}

/// Whether the shovel consumes from a queue that exists only for its connection.
pub(crate) fn has_temporary_source(assigned: &Assigned) -> bool {
    let value = match &assigned.job {
        Job::Shovel(value) => value,
        Job::Static(shovel) => &shovel.value,
        Job::Link(_) => return false,
    };
    value["src-exchange"].is_string() || value["src-queue"] == ""
}

/// The shovels that are connected on other nodes, each with the earliest `timestamp` of its instances. Those sort by time.
#[derive(Debug)]
pub(crate) struct RemoteShovels(BTreeMap<Key, String>);

impl RemoteShovels {
    /// Takes the status rows of the nodes that have responded.
    pub(crate) fn new(rows: &[Map<String, Value>]) -> Self {
        let instance = |row: &Map<String, Value>| {
            let text = |name| Some(row.get(name)?.as_str()?.to_owned());
            text("state").filter(|state| state == "running" || state == "blocked")?;
            Some((Key { vhost: text("vhost"), name: text("name")?, link: String::new() }, text("timestamp")?))
        };
        let mut instances: Vec<_> = rows.iter().filter_map(instance).collect();
        instances.sort_unstable();
        instances.dedup_by(|later, earliest| later.0 == earliest.0);
        Self(instances.into_iter().collect())
    }

    /// Whether this node runs a shovel. `connected_at` is the `timestamp` of its own instance, if that is connected.
    pub(crate) fn runs_here(&self, key: &Key, is_preferred: bool, connected_at: Option<&str>) -> bool {
        match (connected_at, self.0.get(key).map(String::as_str)) {
            (Some(own), Some(other)) => own < other || own == other && is_preferred,
            (Some(_), None) => true,
            (None, other) => is_preferred && other.is_none(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_lasting_conflict_stops_an_instance() {
        let (mut conflict, start) = (Conflict::default(), Instant::now());
        let reports = [true, false, true, true].into_iter().zip(0..);
        let stops: Vec<_> =
            reports.map(|(is_older, step)| conflict.update(is_older, start + STOP_DELAY * step)).collect();
        assert_eq!(stops, [false, false, false, true]);
    }

    #[test]
    fn the_instance_that_connected_first_stays() {
        const EARLY: &str = "2027-01-01 09:00:00";
        const LATE: &str = "2027-01-01 10:00:00";
        let key = Key { vhost: Some("/".into()), name: "s".into(), link: String::new() };
        let runs = |others: &[(&str, &str)], own| {
            let row = |&(state, at): &(&str, &str)| json!({"vhost": "/", "name": "s", "state": state, "timestamp": at});
            let rows: Vec<_> = others.iter().filter_map(|other| row(other).as_object().cloned()).collect();
            [true, false].map(|is_preferred| RemoteShovels::new(&rows).runs_here(&key, is_preferred, own))
        };
        assert_eq!(runs(&[("starting", EARLY)], None), [true, false]);
        assert_eq!(runs(&[("running", EARLY)], None), [false, false]);
        assert_eq!(runs(&[("running", LATE)], Some(EARLY)), [true, true]);
        assert_eq!(runs(&[("running", LATE)], Some(LATE)), [true, false]);
        assert_eq!(runs(&[("running", LATE), ("blocked", EARLY)], Some(LATE)), [false, false]);
    }
}
