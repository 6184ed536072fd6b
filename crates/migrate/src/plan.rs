//! What is said before anything is changed: what comes over, what does not and what to do about it, and how long it takes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde_json::Value;

use crate::api::ApiError;
use crate::definitions::{Definitions, some};
use crate::side::{Facts, Side};
use crate::text::{bytes, duration, many};

/// Messages a second that a RabbitMQ gives away, with confirms, as measured on two cores for both brokers: a first guess, until it is seen how fast it goes.
const RATE: u64 = 20_000;
/// The same in bytes.
const BYTE_RATE: u64 = 60_000_000;
/// Keys of policies that RabbitMQ 4 has no more, and that mean nothing here.
const MIRRORING: &str = "ha-";
/// The type of exchanges that hold messages back.
const DELAYED: &str = "x-delayed-message";
/// The type of queues that are read and not emptied.
pub(crate) const STREAM: &str = "stream";
/// Protocols of plugins, by what listeners call them, with their names for people.
const PLUGINS: [(&str, &str); 6] = [
    ("mqtt", "MQTT"),
    ("stomp", "STOMP"),
    ("stream", "the stream protocol"),
    ("http/web-mqtt", "MQTT over WebSocket"),
    ("http/web-stomp", "STOMP over WebSocket"),
    ("amqp/ws", "AMQP over WebSocket"),
];

/// A queue as the API lists it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Listed {
    pub(crate) vhost: String,
    pub(crate) name: String,
    pub(crate) kind: String,
    pub(crate) messages: u64,
    bytes: u64,
    consumers: u64,
    is_auto_delete: bool,
    is_exclusive: bool,
}

impl Listed {
    fn read(row: &Value) -> Self {
        let text = |field: &str| row[field].as_str().unwrap_or_default().to_owned();
        let number = |field: &str| row[field].as_u64().unwrap_or_default();
        let flag = |field: &str| row[field].as_bool().unwrap_or_default();
        // Releases before 3.8 do not say it. Types of plugins have the name of a module.
        let kind = Some(text("type")).filter(|kind| !kind.is_empty()).unwrap_or_else(|| "classic".to_owned());
        Self {
            vhost: text("vhost"),
            name: text("name"),
            kind: kind.trim_start_matches("rabbit_").trim_end_matches("_queue").to_owned(),
            messages: number("messages"),
            bytes: number("message_bytes"),
            consumers: number("consumers"),
            is_auto_delete: flag("auto_delete"),
            is_exclusive: flag("exclusive"),
        }
    }

    /// Why the messages of a queue stay, if they do.
    pub(crate) fn stays(&self) -> Option<&'static str> {
        if self.is_exclusive {
            Some("exclusive queues belong to one connection")
        } else if self.is_auto_delete {
            Some("auto-delete queues are deleted with their last consumer, and clients redeclare them")
        } else {
            None
        }
    }
}

/// All queues of a broker, or of some virtual hosts.
///
/// # Errors
/// The broker cannot be asked.
pub(crate) async fn list_queues(side: &Side, vhosts: &[String]) -> Result<Vec<Listed>, ApiError> {
    let columns = "vhost,name,type,messages,message_bytes,consumers,auto_delete,exclusive";
    let listed = side.api.get(&format!("queues?columns={columns}")).await?;
    let queues = listed.as_array().into_iter().flatten().map(Listed::read);
    Ok(queues.filter(|queue| vhosts.is_empty() || vhosts.contains(&queue.vhost)).collect())
}

/// What is to be done.
#[derive(Debug)]
pub(crate) struct Plan<'a> {
    pub(crate) sides: &'a [Side; 2],
    /// What the old broker has, and what of it the new one has not.
    pub(crate) definitions: &'a Definitions,
    pub(crate) missing: &'a Definitions,
    pub(crate) queues: &'a [Listed],
    pub(crate) clients: &'a [String],
}

impl Plan<'_> {
    /// For people.
    pub(crate) fn text(&self) -> String {
        let mut out = String::new();
        let [old, new] = self.sides;
        let _ = writeln!(
            out,
            "From {} '{}' to {} '{}'",
            old.facts.product, old.facts.cluster_name, new.facts.product, new.facts.cluster_name
        );
        let moving: Vec<&Listed> = self.queues.iter().filter(|queue| queue.stays().is_none()).collect();
        let sum = |of: fn(&Listed) -> u64| moving.iter().map(|queue| of(queue)).sum::<u64>();
        let (messages, size) = (sum(|queue| queue.messages), sum(|queue| queue.bytes));
        let _ = writeln!(out, "\nTo be migrated:");
        let _ = writeln!(out, "  {}", self.declared());
        let filled = moving.iter().filter(|queue| queue.messages > 0).count();
        let seconds = (messages / RATE).max(size / BYTE_RATE).max(1);
        let _ = writeln!(
            out,
            "  {} ({}) in {}: about {} in total",
            many(messages, "message"),
            bytes(size),
            many(filled as u64, "queue"),
            duration(seconds)
        );
        let notes = self.notes();
        if !notes.is_empty() {
            let _ = writeln!(out, "\nNot migrated, or different afterwards:");
            for note in notes {
                let _ = writeln!(out, "  - {note}");
            }
        }
        let consumed = moving.iter().filter(|queue| queue.consumers > 0).count();
        if !self.clients.is_empty() {
            let _ = writeln!(
                out,
                "\nConnected to {}: {}, from {}. Messages in {} with consumers are not moved until those consumers \
                 switch.",
                old.name,
                many(self.clients.len() as u64, "client"),
                some(self.clients.iter().map(String::as_str)),
                many(consumed as u64, "queue")
            );
        }
        out
    }

    fn declared(&self) -> String {
        let mut numbers = BTreeMap::new();
        for (key, _) in self.definitions.iter() {
            *numbers.entry(key.section()).or_insert(0_u64) += 1;
        }
        let missing = self.missing.iter().count() as u64;
        let sections = [
            ("vhosts", "virtual host"),
            ("users", "user"),
            ("policies", "policy"),
            ("exchanges", "exchange"),
            ("queues", "queue"),
            ("bindings", "binding"),
        ];
        let parts: Vec<String> =
            sections.iter().filter_map(|(section, name)| Some(many(*numbers.get(section)?, name))).collect();
        format!("{}, with passwords and permissions; {} to be created", parts.join(", "), many(missing, "definition"))
    }

    /// What an operator should know, with what to do about it.
    fn notes(&self) -> Vec<String> {
        let [old, new] = [&self.sides[0].facts, &self.sides[1].facts];
        let mut notes = Vec::new();
        let mut staying: BTreeMap<&str, Vec<&Listed>> = BTreeMap::new();
        for queue in self.queues {
            if let Some(why) = queue.stays() {
                staying.entry(why).or_default().push(queue);
            }
        }
        for (why, queues) in staying {
            let messages: u64 = queues.iter().map(|queue| queue.messages).sum();
            let names = some(queues.iter().map(|queue| queue.name.as_str()));
            let (queues, messages) = (many(queues.len() as u64, "queue"), many(messages, "message"));
            notes.push(format!("{queues} with {messages} will not be drained ({names}): {why}"));
        }
        let streams: Vec<&Listed> = self.queues.iter().filter(|queue| queue.kind == STREAM).collect();
        if !streams.is_empty() {
            notes.push(format!(
                "{} will be copied, not drained ({}): the old broker keeps the messages too. Switch consumers before \
                 publishers",
                many(streams.len() as u64, "stream"),
                some(streams.iter().map(|stream| stream.name.as_str()))
            ));
        }
        notes.extend(exchange_types(self.definitions, new));
        let holds_back = |exchange: &&Value| exchange["type"] == DELAYED;
        let delayed = self.definitions.section("exchanges").filter(holds_back).filter_map(|it| it["name"].as_str());
        let delayed = some(delayed);
        if !delayed.is_empty() {
            notes.push(format!(
                "Delayed messages in exchanges ({delayed}) cannot be moved before they are due. Keep the old broker \
                 running until then, and run this command again"
            ));
        }
        let size: u64 = self.queues.iter().filter(|queue| queue.stays().is_none()).map(|queue| queue.bytes).sum();
        if let Some(free) = new.disk_free.filter(|&free| free < size) {
            notes.push(format!(
                "Not enough disk space: {} is free, and {} is needed. Free up space first, because a full disk \
                 blocks publishers",
                bytes(free),
                bytes(size)
            ));
        }
        let has_mirrors = |policy: &&Value| {
            policy["definition"].as_object().is_some_and(|keys| keys.keys().any(|key| key.starts_with(MIRRORING)))
        };
        let mirrored: BTreeSet<&str> = self
            .definitions
            .section("policies")
            .filter(has_mirrors)
            .filter_map(|policy| policy["name"].as_str())
            .collect();
        if !mirrored.is_empty() && new.is_warren {
            notes.push(format!(
                "Queue mirroring policies ({}) have no effect: all durable queues are replicated to all cluster nodes",
                some(mirrored)
            ));
        }
        for (protocol, name) in PLUGINS {
            let speaks = |facts: &Facts| facts.protocols.iter().any(|it| it.trim_end_matches("/ssl") == protocol);
            if speaks(old) && !speaks(new) {
                notes.push(format!("Clients that use {name} cannot switch: the new broker has no listener for it"));
            }
        }
        let of_component = |component: &'static str| {
            self.definitions.section("parameters").filter(move |item| item["component"] == component).count() as u64
        };
        let shovels = of_component("shovel");
        if shovels > 0 {
            notes.push(format!(
                "{} will be moved after the last client has switched, because running on both brokers would \
                 duplicate messages",
                many(shovels, "dynamic shovel")
            ));
        }
        notes
    }
}

fn exchange_types(definitions: &Definitions, new: &Facts) -> Vec<String> {
    let mut unknown: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for exchange in definitions.section("exchanges") {
        let (kind, name) =
            (exchange["type"].as_str().unwrap_or_default(), exchange["name"].as_str().unwrap_or_default());
        if !new.exchange_types.is_empty() && !new.exchange_types.contains(kind) {
            unknown.entry(kind).or_default().push(name);
        }
    }
    let note = |(kind, names): (&str, Vec<&str>)| {
        format!(
            "Exchanges of type {kind} will not be migrated ({}): the new broker does not support the type. Declare \
             them there with another type",
            some(names)
        )
    };
    unknown.into_iter().map(note).collect()
}
