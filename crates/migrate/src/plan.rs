//! The plan, which is printed before anything changes: what is migrated, what is not, and how long it takes.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use crate::changes::{Changes, Difference, Problems};
use crate::definitions::{Key, STREAM, Section};
use crate::listing::{Listed, Listing};
use crate::safety::{self, Rules};
use crate::settings::{Settings, is_stricter};
use crate::side::{Facts, Side};
use crate::survey::Survey;
use crate::text::{bytes, count, duration, many, some};
use crate::{hash_order, unsupported};

/// The estimated throughput in messages per second. It was measured with RabbitMQ and WarrenMQ sharing two cores.
const RATE: u64 = 20_000;
/// The same in bytes per second.
const BYTE_RATE: u64 = 60_000_000;
/// The protocols of plugins, as listeners and as people name them.
const PLUGINS: [(&str, &str); 6] = [
    ("mqtt", "MQTT"),
    ("stomp", "STOMP"),
    ("stream", "the stream protocol"),
    ("http/web-mqtt", "MQTT over WebSocket"),
    ("http/web-stomp", "STOMP over WebSocket"),
    ("amqp/ws", "AMQP over WebSocket"),
];

/// The inputs of the plan.
#[derive(Debug)]
pub(crate) struct Plan<'a> {
    pub(crate) sides: &'a [Side; 2],
    pub(crate) survey: &'a Survey,
    pub(crate) changes: &'a Changes,
    /// The statistics of the source's queues.
    pub(crate) statistics: &'a Listing,
    pub(crate) clients: &'a [String],
}

/// The names of queues, exchanges or policies.
fn names<'a>(keys: impl IntoIterator<Item = &'a Key>) -> Option<String> {
    Some(some(keys.into_iter().map(|key| key.parts[1].as_str()))).filter(|names| !names.is_empty())
}

fn write_list(out: &mut String, title: &str, lines: impl IntoIterator<Item = String>) {
    for (index, line) in lines.into_iter().enumerate() {
        if index == 0 {
            let _ = writeln!(out, "\n{title}:");
        }
        let _ = writeln!(out, "  - {line}");
    }
}

impl Plan<'_> {
    pub(crate) fn text(&self) -> String {
        let ([from, to], Survey { source, target, .. }) = (self.sides, self.survey);
        let mut rejected = unsupported::find(&self.changes.put, &target.definitions, &to.facts);
        rejected.extend(unsupported::find(&source.shovels, &target.definitions, &to.facts));
        let mut accepted = self.changes.clone();
        accepted.put.take(|key| rejected.contains_key(key));
        let mut rules = safety::rules(self.survey, &safety::predict(&target.definitions, &accepted));
        let held = self.held_queues(&rules);
        rules.retain(|key, _| !held.contains_key(key));

        let [old, new] = [&from.facts, &to.facts];
        let mut out =
            format!("From {} '{}' to {} '{}'\n", old.product, old.cluster_name, new.product, new.cluster_name);
        let listed = || rules.keys().filter_map(|key| self.statistics.get(key));
        let sum = |field: fn(&Listed) -> Option<u64>| listed().filter_map(field).sum::<u64>();
        let (messages, size) =
            (rules.keys().map(|key| source.messages(key)).sum::<u64>(), sum(|queue| queue.ready_bytes));
        let _ = writeln!(
            out,
            "\nTo be migrated:\n  {}\n  {} ({}) in {}: about {} in total",
            self.definition_counts(&accepted),
            many(messages, "message"),
            bytes(size),
            many(rules.keys().filter(|key| source.messages(key) > 0).count() as u64, "queue"),
            duration((messages / RATE).max(size / BYTE_RATE).max(1))
        );
        let overwritten = accepted.put.iter().filter(|(key, _)| target.definitions.contains(key));
        write_list(&mut out, &format!("To be overwritten on {}", to.name), overwritten.map(|(key, _)| key.to_string()));
        let deleted = accepted.delete.iter().filter(|(key, _)| !source.definitions.contains(key));
        write_list(&mut out, &format!("To be deleted from {}", to.name), deleted.map(|(key, _)| key.to_string()));
        let definitions =
            rejected.iter().chain(&self.changes.conflicts).map(|(key, reason)| format!("{key}: {reason}"));
        let messages =
            held.iter().map(|(key, reason)| format!("{} in {key}: {reason}", many(source.messages(key), "message")));
        write_list(&mut out, "Cannot be migrated", definitions.chain(messages));
        write_list(&mut out, "Settings that RabbitMQ lacks, which are omitted", self.survey.omitted.lines());
        write_list(&mut out, "Not migrated, or different afterwards", self.notes(&rules, size));
        if !self.clients.is_empty() {
            let _ = writeln!(
                out,
                "\nConnected to {}: {}, from {}. Messages in {} with consumers are not moved until those consumers switch.",
                from.name,
                many(self.clients.len() as u64, "client"),
                some(self.clients.iter().map(String::as_str)),
                many(listed().filter(|queue| queue.consumers > Some(0)).count() as u64, "queue")
            );
        }
        out
    }

    /// The queues whose messages will stay on the source, entirely or in part.
    fn held_queues(&self, rules: &BTreeMap<Key, Rules>) -> Problems {
        let reason = |key: &Key, rules: &Rules| {
            let total = self.survey.source.messages(key) + self.survey.target.messages(key);
            let is_too_long = rules.kind != STREAM && is_stricter(rules.settings[1].max_length, Some(total));
            let too_long = is_too_long.then(|| {
                "not all fit within the queue's max-length on the target, unless it is consumed there".to_owned()
            });
            rules.hold.clone().or_else(|| rules.hold_without_consumer.clone()).or(too_long)
        };
        rules.iter().filter_map(|(key, rules)| Some((key.clone(), reason(key, rules)?))).collect()
    }

    fn definition_counts(&self, changes: &Changes) -> String {
        let sections = [
            (Section::Vhosts, "virtual host"),
            (Section::Users, "user"),
            (Section::Policies, "policy"),
            (Section::Exchanges, "exchange"),
            (Section::Queues, "queue"),
            (Section::Bindings, "binding"),
        ];
        let counts =
            sections.map(|(section, name)| (self.survey.source.definitions.section(section).count() as u64, name));
        let parts: Vec<String> =
            counts.iter().filter(|(count, _)| *count > 0).map(|(count, name)| many(*count, name)).collect();
        let created = changes.put.iter().filter(|(key, _)| !self.survey.target.definitions.contains(key)).count();
        format!(
            "{}, with passwords and permissions; {} to be created",
            parts.join(", "),
            many(created as u64, "definition")
        )
    }

    /// What the operator should know. `rules` has the queues that move, and `size` is the size of their messages.
    fn notes(&self, rules: &BTreeMap<Key, Rules>, size: u64) -> Vec<String> {
        let mut notes = differences(self.changes, self.sides);
        notes.extend(self.message_notes(rules).into_iter().flatten());
        notes.extend(self.definition_notes().into_iter().flatten());
        let [old, new] = self.sides.each_ref().map(|side| &side.facts);
        if let Some(free) = new.disk_free.filter(|&free| free < size) {
            notes.push(format!(
                "Not enough disk space: {} is free, and {} is needed. Free up space first, because a full disk blocks publishers",
                bytes(free),
                bytes(size)
            ));
        }
        for (protocol, name) in PLUGINS {
            let is_match =
                |listener: &String| listener.trim_end_matches("/ssl").replacen("https", "http", 1) == protocol;
            let listens = |facts: &Facts| facts.protocols.iter().any(is_match);
            if listens(old) && !listens(new) {
                notes.push(format!("Clients that use {name} cannot switch: the target has no listener for it"));
            }
        }
        if old.protocols.iter().any(|protocol| protocol.contains("mqtt")) {
            notes.push(
                "MQTT retained messages and pending wills are not migrated: publish retained messages again. Persistent \
                 sessions are migrated, but their clients must renew subscriptions whose filters contain a dot"
                    .to_owned(),
            );
        }
        notes
    }

    fn message_notes(&self, rules: &BTreeMap<Key, Rules>) -> [Option<String>; 6] {
        let Survey { source, client_queues, .. } = self.survey;
        let [from, to] = self.sides;
        let queues =
            |is_meant: fn(&Rules) -> bool| names(rules.iter().filter(|(_, it)| is_meant(it)).map(|(key, _)| key));
        let delayed =
            source.delayed.values().copied().sum::<Option<u64>>().map_or_else(|| "an unknown number".to_owned(), count);
        [
            names(client_queues).map(|names| {
                format!(
                    "{} with {} will not be copied ({names}): exclusive queues and auto-delete queues with consumers end with \
                     their clients, which declare them again",
                    many(client_queues.len() as u64, "queue"),
                    many(client_queues.iter().map(|key| source.messages(key)).sum(), "message")
                )
            }),
            queues(|it| it.kind == STREAM).map(|names| {
                format!(
                    "Streams ({names}) are copied, not drained. Stored consumer offsets and compressed batches are not \
                     migrated. Switch consumers before publishers"
                )
            }),
            names(source.delayed.keys()).map(|names| {
                format!(
                    "Delayed messages ({delayed} in {names}) cannot be moved before they are due. Keep {} running until then, \
                     and run this command again",
                    from.name
                )
            }),
            queues(|it| it.settings[0].message_ttl.is_some()).map(|names| format!("The TTL of moved messages restarts ({names})")),
            (!to.facts.is_warren).then(|| "Moved messages keep their routing key, but consumers see another exchange name".to_owned()),
            queues(|it| it.settings[0].dead_letter_exchange.is_some())
                .filter(|_| !to.facts.is_warren && to.facts.version >= (4, 0))
                .map(|names| format!("RabbitMQ 4 restarts the x-death count when it dead-letters a moved message ({names})")),
        ]
    }

    fn definition_notes(&self) -> [Option<String>; 5] {
        let (Survey { source, target, .. }, to) = (self.survey, &self.sides[1]);
        let mirrored =
            source.definitions.section(Section::Policies).filter(|(_, it)| unsupported::has_mirroring_keys(&it.value));
        let settings = Settings::new(&source.definitions);
        let objects = source.definitions.section(Section::Exchanges).chain(source.definitions.section(Section::Queues));
        let ambiguous = objects.filter(|(key, item)| settings.is_ambiguous(key, item));
        let guest = Key::new(Section::Users, &["guest"]);
        let shovels = source.shovels.0.len() as u64;
        [
            names(mirrored.map(|(key, _)| key)).filter(|_| to.facts.is_warren).map(|names| {
                format!("Queue mirroring policies ({names}) have no effect: WarrenMQ replicates durable queues by itself")
            }),
            names(ambiguous.map(|(key, _)| key)).map(|names| {
                format!("Several policies of equal priority match ({names}), and the target may apply another one. Give them distinct priorities")
            }),
            names(hash_order::exchanges(&source.definitions)).filter(|_| !(source.has_ordered_bindings && target.has_ordered_bindings)).map(|names| {
                format!("Message tracing is enabled briefly on RabbitMQ to measure the binding order of consistent-hash exchanges ({names})")
            }),
            (target.definitions.contains(&guest) && !source.definitions.contains(&guest))
                .then(|| format!("The user 'guest' exists only on {}. Delete it there if you do not need it", to.name)),
            (shovels > 0).then(|| {
                format!(
                    "{} will be moved after the last client has switched, because running on both brokers would duplicate messages",
                    many(shovels, "dynamic shovel")
                )
            }),
        ]
    }
}

/// Describes the objects that deliberately differ between the brokers.
pub(crate) fn differences(changes: &Changes, sides: &[Side; 2]) -> Vec<String> {
    let [from, to] = sides.each_ref().map(|side| side.name);
    let describe = |difference: Difference, key: &Key| match difference {
        Difference::ChangedOnTarget => format!("{to} keeps its own version of {key}"),
        Difference::DeletedOnTarget => format!("{key}: deleted on {to}, and not created again"),
        Difference::DeletedOnSource => format!("{key}: deleted on {from}, but kept on {to}"),
        Difference::Guest => format!("{key}: not copied, because guest is the default account of {from}"),
    };
    changes
        .differences
        .iter()
        .flat_map(|(&difference, keys)| keys.iter().map(move |key| describe(difference, key)))
        .collect()
}
