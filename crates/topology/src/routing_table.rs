//! What an exchange's type needs to know of its bindings to route.

use std::collections::HashMap;
use std::sync::Arc;

use amqp::FieldTable;

use super::ExchangeKind;
use super::bindings::Binding;
use super::choice::{By, Choice, Dice};
use super::consistent_hash::{HashOn, Shares};
use super::delays;
use super::hash_ring::{HashRing, Hashing, RABBITMQ_HASHING};
use super::headers::{HeaderSource, HeadersTable};
use super::route::Found;
use super::shrink::shrink_if_sparse;
use super::targets::{Target, Targets};
use super::topic::{TopicScratch, TopicTrie};

/// The bindings from one exchange, arranged for routing.
#[derive(Debug)]
pub(super) enum RoutingTable {
    Direct(HashMap<Arc<str>, Targets>),
    Fanout(Targets),
    Topic(TopicTrie),
    Headers(HeadersTable),
    Shares(Shares),
    Ring(HashRing),
    Choice(Choice),
}

/// What routing needs beside the tables. Kept by the caller from message to message.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    topic: TopicScratch,
    dice: Dice,
}

impl RoutingTable {
    /// An empty table for an exchange with these arguments, which were checked.
    pub(super) fn new(kind: ExchangeKind, arguments: &FieldTable) -> Self {
        let hash_on = || HashOn::of(arguments).unwrap_or(HashOn::RoutingKey);
        let is_ring = arguments.contains_key(RABBITMQ_HASHING);
        match kind {
            ExchangeKind::Direct => Self::Direct(HashMap::new()),
            ExchangeKind::Fanout | ExchangeKind::RecentHistory | ExchangeKind::Deduplication => {
                Self::Fanout(Targets::default())
            }
            ExchangeKind::Topic => Self::Topic(TopicTrie::default()),
            ExchangeKind::Headers => Self::Headers(HeadersTable::default()),
            ExchangeKind::ConsistentHash if is_ring => Self::Ring(HashRing::new(Hashing::Consistent(hash_on()))),
            ExchangeKind::ModulusHash if is_ring => Self::Ring(HashRing::new(Hashing::Modulus)),
            ExchangeKind::ConsistentHash => Self::Shares(Shares::new(hash_on())),
            ExchangeKind::Random => Self::Choice(Choice::new(By::Chance)),
            ExchangeKind::LocalRandom => Self::Choice(Choice::new(By::ChanceNearby)),
            ExchangeKind::ModulusHash => Self::Choice(Choice::new(By::RoutingKey)),
            ExchangeKind::Delayed => {
                Self::new(delays::delayed_type(arguments).unwrap_or(ExchangeKind::Direct), arguments)
            }
        }
    }

    /// Adds a binding; `name` is that of its destination.
    pub(super) fn add(&mut self, binding: &Binding, name: &str, is_durable: bool, target: Target) {
        match self {
            Self::Direct(keys) => keys.entry(Arc::clone(&binding.routing_key)).or_default().add(&target),
            Self::Fanout(targets) => targets.add(&target),
            Self::Topic(trie) => trie.add(&binding.routing_key, &target),
            Self::Headers(table) => table.add(binding.id, &binding.arguments, target),
            Self::Shares(shares) => shares.add(binding.id, binding.destination, name, &binding.routing_key, target),
            Self::Ring(ring) => ring.add(binding, name, is_durable, target),
            Self::Choice(choice) => choice.add(binding.id, target),
        }
    }

    pub(super) fn remove(&mut self, binding: &Binding, target: &Target) {
        match self {
            Self::Direct(keys) => {
                let targets = keys.get_mut(&binding.routing_key).expect("the key of a binding is in the table");
                targets.remove(target);
                if targets.is_empty() {
                    keys.remove(&binding.routing_key);
                    shrink_if_sparse(keys);
                }
            }
            Self::Fanout(targets) => targets.remove(target),
            Self::Topic(trie) => trie.remove(&binding.routing_key, target),
            Self::Headers(table) => table.remove(binding.id),
            Self::Shares(shares) => shares.remove(binding.id, binding.destination),
            Self::Ring(ring) => ring.remove(binding.id),
            Self::Choice(choice) => choice.remove(binding.id),
        }
    }

    /// Adds what the table names for a message; true when there is anything.
    pub(super) fn collect(
        &self,
        keys: &[&str],
        message: &dyn HeaderSource,
        scratch: &mut Scratch,
        found: &mut Found,
    ) -> bool {
        let mut any = false;
        match self {
            Self::Direct(table) => {
                for key in keys {
                    any |= table.get(*key).is_some_and(|targets| targets.collect(found));
                }
            }
            Self::Fanout(targets) => any = targets.collect(found),
            Self::Topic(trie) => {
                for key in keys {
                    any |= trie.collect(key, &mut scratch.topic, found);
                }
            }
            Self::Headers(table) => any = table.collect(message, found),
            Self::Shares(shares) => any = shares.collect(keys, message, found),
            Self::Ring(ring) => any = ring.collect(keys, message, found),
            Self::Choice(choice) => any = choice.collect(keys, &mut scratch.dice, found),
        }
        any
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Self::Direct(keys) => keys.is_empty(),
            Self::Fanout(targets) => targets.is_empty(),
            Self::Topic(trie) => trie.is_empty(),
            Self::Headers(table) => table.is_empty(),
            Self::Shares(shares) => shares.is_empty(),
            Self::Ring(ring) => ring.is_empty(),
            Self::Choice(choice) => choice.is_empty(),
        }
    }
}
