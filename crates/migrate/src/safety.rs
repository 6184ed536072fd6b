//! Finds the queues whose messages the target would drop, and the policy changes that would drop messages that it already has.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use crate::changes::{Changes, Problems};
use crate::definitions::{Definitions, Item, Key, STREAM, Section};
use crate::settings::{QueueSettings, Settings, is_stricter};
use crate::survey::{Inventory, Survey};

/// How the messages of a queue may be moved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rules {
    /// The queue type on the source.
    pub(crate) kind: String,
    /// The settings on the source and on the target.
    pub(crate) settings: [QueueSettings; 2],
    /// Why the messages must stay on the source.
    pub(crate) hold: Option<String>,
    /// Why they must stay there unless the queue has a consumer on the target.
    pub(crate) hold_without_consumer: Option<String>,
    pub(crate) is_auto_delete: bool,
    pub(crate) has_single_active_consumer: bool,
    /// For a queue with a message TTL, the queues that receive its expired messages.
    pub(crate) retry_targets: Vec<String>,
}

/// Where a dead letter exchange routes on the source.
#[derive(Clone, Debug, Default)]
struct DeadLetterRoute {
    queues: BTreeSet<String>,
    /// A destination that is not migrated because it belongs to a client.
    client_queue: Option<Key>,
    /// The first part of the route that is missing or different on the target.
    broken: Option<Key>,
}

/// The rules for every queue of the source. `target` is what the target has, or is expected to have.
pub(crate) fn rules(survey: &Survey, target: &Definitions) -> BTreeMap<Key, Rules> {
    let mut source = Cow::Borrowed(&survey.source.definitions);
    for (key, item) in survey.omitted.objects.iter() {
        source.to_mut().0.insert(key.clone(), item.clone());
    }
    let brokers = [Settings::new(&source), Settings::new(target)];
    let mut routes: BTreeMap<(Key, Option<String>), DeadLetterRoute> = BTreeMap::new();
    let mut all = BTreeMap::new();
    for (key, item) in survey.source.definitions.section(Section::Queues) {
        let copy = target.get(key);
        let settings =
            [brokers[0].of_queue(key, item), copy.map(|copy| brokers[1].of_queue(key, copy)).unwrap_or_default()];
        let mut rules = Rules {
            kind: item.text("type").to_owned(),
            hold: copy.map_or_else(
                || Some("the queue does not exist on the target".to_owned()),
                |copy| mismatch(item, copy, &settings),
            ),
            is_auto_delete: item.flag("auto_delete") || copy.is_some_and(|copy| copy.flag("auto_delete")),
            has_single_active_consumer: [Some(item), copy]
                .iter()
                .flatten()
                .any(|it| it.value["arguments"]["x-single-active-consumer"] == true),
            ..Rules::default()
        };
        if survey.paused_queues.contains(key) {
            rules.hold = Some("the queue is paused on the source; run resume_queue there".to_owned());
        }
        if let Some(name) = &settings[0].dead_letter_exchange {
            let start = (
                Key::new(Section::Exchanges, &[&key.parts[0], name]),
                settings[0].dead_letter_key.clone().filter(|_| name.is_empty()),
            );
            let route = routes
                .entry(start)
                .or_insert_with_key(|(exchange, queue)| trace_route(survey, &brokers, exchange, queue.as_deref()));
            let has_ttl = settings[0].message_ttl.is_some();
            let broken = |part| {
                format!("its dead-lettered messages would be lost: {part} is missing or different on the target")
            };
            rules.hold = rules.hold.or_else(|| route.broken.as_ref().map(broken));
            let client_queue = route.client_queue.as_ref().filter(|_| has_ttl || route.queues.is_empty());
            rules.hold_without_consumer = client_queue
                .map(|queue| format!("it dead-letters to {queue}, which belongs to a client of the source"));
            rules.retry_targets = route.queues.iter().filter(|_| has_ttl).cloned().collect();
        }
        all.insert(key.clone(), Rules { settings, ..rules });
    }
    all
}

/// Why the copy of a queue would lose messages that the original keeps. Length limits are enforced while messages move.
fn mismatch(item: &Item, copy: &Item, [source, target]: &[QueueSettings; 2]) -> Option<String> {
    let is_stream = item.text("type") == STREAM;
    let dead_lettering = |it: &QueueSettings| (it.dead_letter_exchange.clone(), it.dead_letter_key.clone());
    let checks = [
        (is_stream != (copy.text("type") == STREAM), "has another type"),
        (item.flag("durable") && !copy.flag("durable"), "is not durable"),
        (!item.flag("auto_delete") && copy.flag("auto_delete"), "is auto-delete"),
        (is_stricter(target.message_ttl, source.message_ttl), "has a shorter message TTL"),
        (is_stricter(target.expires, source.expires), "has a shorter queue TTL"),
        (is_stream && is_stricter(target.max_bytes, source.max_bytes), "has a lower retention limit"),
        (
            source.dead_letter_exchange.is_some() && dead_lettering(source) != dead_lettering(target),
            "has other dead-letter settings",
        ),
    ];
    checks.into_iter().find(|(applies, _)| *applies).map(|(_, reason)| format!("the queue {reason} on the target"))
}

/// Follows bindings and alternate exchanges from `start`. `queue` is the routing key if `start` is the default exchange.
fn trace_route(
    survey: &Survey,
    [source, target]: &[Settings<'_>; 2],
    start: &Key,
    queue: Option<&str>,
) -> DeadLetterRoute {
    let vhost = start.parts[0].as_str();
    let mut route = DeadLetterRoute::default();
    let mut pending = vec![queue.map_or_else(|| start.clone(), |queue| Key::new(Section::Queues, &[vhost, queue]))];
    let mut visited = BTreeSet::new();
    while let Some(key) = pending.pop() {
        if survey.client_queues.contains(&key) {
            route.client_queue = Some(key);
            continue;
        }
        let item = source.definitions.get(&key);
        if (item.is_none() && !key.is_system_exchange()) || !visited.insert(key.clone()) {
            continue;
        }
        let mut is_broken = item.is_some() && !target.definitions.contains(&key);
        match key.section {
            Section::Queues => drop(route.queues.insert(key.parts[1].clone())),
            Section::Exchanges => {
                let alternate = source.alternate_exchange(&key);
                is_broken |= alternate.is_some() && alternate != target.alternate_exchange(&key);
                is_broken |= item
                    .zip(target.definitions.get(&key))
                    .is_some_and(|(item, copy)| item.text("type") != copy.text("type"));
                pending.extend(alternate.map(|name| Key::new(Section::Exchanges, &[vhost, &name])));
                let prefix = [vhost, key.parts[1].as_str()];
                pending
                    .extend(source.definitions.under(Section::Bindings, &prefix).map(|(binding, _)| binding.clone()));
                let of_clients = survey.client_bindings.under(Section::Bindings, &prefix);
                pending.extend(of_clients.filter_map(|(binding, _)| binding.ends()).map(|[_, queue]| queue));
            }
            _ => pending.extend(key.ends().map(|[_, destination]| destination)),
        }
        if is_broken {
            route.broken.get_or_insert(key);
        }
    }
    route
}

/// The target's definitions after the changes.
pub(crate) fn predict(target: &Definitions, changes: &Changes) -> Definitions {
    let mut after = target.clone();
    after.take(|key| changes.delete.contains(key));
    after.0.extend(changes.put.0.clone());
    after
}

/// Withholds the policy changes of each virtual host in which they would make a queue of the target drop messages.
pub(crate) fn withhold_destructive_policies(target: &Inventory, changes: &mut Changes) {
    if !changes.put.iter().chain(changes.delete.iter()).any(|(key, _)| key.is_policy()) {
        return;
    }
    let predicted = predict(&target.definitions, changes);
    let (before, after) = (Settings::new(&target.definitions), Settings::new(&predicted));
    let mut withheld = Problems::new();
    for (queue, item) in target.definitions.section(Section::Queues).filter(|(queue, _)| target.messages(queue) > 0) {
        let (old, new) = (before.of_queue(queue, item), after.of_queue(queue, item));
        let is_too_long =
            is_stricter(new.max_length, old.max_length) && is_stricter(new.max_length, Some(target.messages(queue)));
        let expires_sooner = is_stricter(new.message_ttl, old.message_ttl) || is_stricter(new.expires, old.expires);
        let loses_dead_letters =
            old.dead_letter_exchange.is_some() && new.dead_letter_exchange.is_none() && new.message_ttl.is_some();
        if is_too_long || expires_sooner || loses_dead_letters || is_stricter(new.max_bytes, old.max_bytes) {
            let is_withheld = |key: &Key| key.is_policy() && key.vhost() == queue.vhost();
            let reason = format!(
                "the policy changes could drop messages that {queue} has on the target. Drain that queue first"
            );
            let keys =
                changes.put.take(is_withheld).0.into_keys().chain(changes.delete.take(is_withheld).0.into_keys());
            withheld.extend(keys.map(|key| (key, reason.clone())));
        }
    }
    changes.conflicts.extend(withheld);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn document() -> Value {
        let retry = json!({"x-message-ttl": 1000, "x-dead-letter-exchange": "first"});
        json!({
            "exchanges": [
                {"vhost": "/", "name": "first", "type": "direct", "arguments": {"alternate-exchange": "second"}},
                {"vhost": "/", "name": "second", "type": "fanout"},
            ],
            "queues": [{"vhost": "/", "name": "retry", "arguments": retry}, {"vhost": "/", "name": "work"}],
            "bindings": [{"vhost": "/", "source": "second", "destination": "work", "destination_type": "queue", "routing_key": ""}],
        })
    }

    fn retry_rules(change: impl Fn(&mut Value)) -> Rules {
        let mut target = document();
        change(&mut target);
        let source = Inventory { definitions: Definitions::read(&document()), ..Inventory::default() };
        let all = rules(&Survey { source, ..Survey::default() }, &Definitions::read(&target));
        all[&Key::new(Section::Queues, &["/", "retry"])].clone()
    }

    #[test]
    fn a_queue_is_held_unless_its_whole_dead_letter_route_exists() {
        let intact = retry_rules(|_| {});
        assert_eq!((intact.hold, intact.retry_targets), (None, vec!["work".to_owned()]));
        let hold = |change: fn(&mut Value)| retry_rules(change).hold.expect("the queue is held");
        assert!(hold(|it| it["bindings"] = json!([])).contains("binding of 'work' to 'second'"));
        assert!(hold(|it| it["exchanges"][1]["name"] = "other".into()).contains("exchange 'second'"));
        assert!(hold(|it| it["exchanges"][0]["arguments"] = json!({})).contains("exchange 'first'"));
        assert!(hold(|it| it["queues"][0]["arguments"]["x-message-ttl"] = 10.into()).contains("shorter message TTL"));
    }
}
