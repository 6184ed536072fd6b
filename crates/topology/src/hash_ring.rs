//! The routing table of `x-consistent-hash` and `x-modulus-hash` exchanges that map keys as RabbitMQ does.
//!
//! Exchanges that earlier releases created have no [`RABBITMQ_HASHING`] marker. They keep their mapping, which is implemented in
//! `consistent_hash.rs` and `choice.rs`.

use std::collections::{BTreeMap, HashSet};
use std::sync::OnceLock;

use amqp::{AMQPValue, FieldTable};

use super::bindings::{Binding, BindingId, Destination};
use super::consistent_hash::{HashOn, hash_value, weight};
use super::headers::{HeaderSource, HeaderValue};
use super::route::Found;
use super::targets::Target;
use super::{ExchangeKind, erlang_hash};

/// The stored argument that selects RabbitMQ's mapping. Clients can neither set nor see it.
pub(super) const RABBITMQ_HASHING: &str = "warrenmq-rabbitmq-hashing";

/// Selects the key mapping in the arguments of a new exchange. `is_supported` means that every node of the cluster implements
/// RabbitMQ's mapping; otherwise the nodes would disagree about the queue of a key.
pub fn select_hashing(kind: &str, arguments: &mut FieldTable, is_supported: bool) {
    use ExchangeKind::{ConsistentHash, Delayed, ModulusHash};
    if is_supported && matches!(ExchangeKind::from_name(kind), Some(ConsistentHash | ModulusHash | Delayed)) {
        arguments.insert(RABBITMQ_HASHING.into(), AMQPValue::Boolean(true));
    } else if arguments.contains_key(RABBITMQ_HASHING) {
        let mut entries = arguments.inner().clone();
        entries.remove(RABBITMQ_HASHING);
        *arguments = entries.into();
    }
}

/// How a message selects a bucket.
#[derive(Debug)]
pub(super) enum Hashing {
    /// Each destination owns as many consecutive buckets as its weight, in binding order.
    Consistent(HashOn),
    /// Each binding owns one bucket, in the order of the destination names.
    Modulus,
}

#[derive(Debug)]
struct Member {
    destination: Destination,
    name: Box<str>,
    is_durable: bool,
    weight: u32,
    target: Target,
}

/// The bindings of a hash exchange.
#[derive(Debug)]
pub(super) struct HashRing {
    hashing: Hashing,
    members: BTreeMap<BindingId, Member>,
    /// Each target with the end of its range of buckets. It is built on first use, so that many bindings in a row take linear time.
    ranges: OnceLock<Vec<(u64, Target)>>,
}

impl HashRing {
    pub(super) fn new(hashing: Hashing) -> Self {
        Self { hashing, members: BTreeMap::new(), ranges: OnceLock::new() }
    }

    /// `name` is the name of the binding's destination.
    pub(super) fn add(&mut self, binding: &Binding, name: &str, is_durable: bool, target: Target) {
        let weight = match self.hashing {
            // The conversion saturates, so the sum of all weights fits a `u64`.
            Hashing::Consistent(_) => weight(&binding.routing_key).map_or(1, |weight| weight as u32),
            Hashing::Modulus => 1,
        };
        let member = Member { destination: binding.destination, name: name.into(), is_durable, weight, target };
        self.members.insert(binding.id, member);
        self.ranges.take();
    }

    pub(super) fn remove(&mut self, id: BindingId) {
        self.members.remove(&id);
        self.ranges.take();
    }

    fn build_ranges(&self) -> Vec<(u64, Target)> {
        let mut members: Vec<&Member> = self.members.values().collect();
        match self.hashing {
            Hashing::Consistent(_) => {
                // A snapshot stores durable bindings before transient ones. All nodes must agree on the order, whether they
                // loaded a snapshot or applied the log.
                members.sort_by_key(|member| !member.is_durable);
                let mut seen = HashSet::new();
                members.retain(|member| seen.insert(member.destination));
            }
            Hashing::Modulus => {
                members.sort_by_key(|&member| (matches!(member.destination, Destination::Queue(_)), &member.name));
            }
        }
        let mut end = 0;
        let range = |member: &Member| {
            end += u64::from(member.weight);
            (end, member.target.clone())
        };
        members.into_iter().map(range).collect()
    }

    /// Adds the destination of a message. Returns false if the exchange has no bindings.
    pub(super) fn collect(&self, keys: &[&str], message: &dyn HeaderSource, found: &mut Found) -> bool {
        let ranges = self.ranges.get_or_init(|| self.build_ranges());
        let Some(&(buckets, _)) = ranges.last() else { return false };
        let bucket = match &self.hashing {
            Hashing::Consistent(on) => {
                found.varies |= *on != HashOn::RoutingKey;
                erlang_hash::jump(key_of(on, keys, message), buckets)
            }
            Hashing::Modulus => u64::from(erlang_hash::binaries(keys)) % buckets,
        };
        ranges[ranges.partition_point(|(end, _)| *end <= bucket)].1.collect(found);
        true
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }
}

/// The key of the jump hash. RabbitMQ uses an integer as it is, and hashes any other value first.
fn key_of(on: &HashOn, keys: &[&str], message: &dyn HeaderSource) -> u64 {
    let value = match on {
        HashOn::RoutingKey => return erlang_hash::binary(keys[0].as_bytes()).into(),
        HashOn::Header(name) => message.get(name),
        HashOn::Property(property) => message.property(*property),
    };
    let hash = match value {
        None | Some(HeaderValue::Void) => erlang_hash::UNDEFINED,
        Some(HeaderValue::Bool(true)) => erlang_hash::TRUE,
        Some(HeaderValue::Bool(false)) => erlang_hash::FALSE,
        Some(HeaderValue::Str(bytes) | HeaderValue::Bytes(bytes)) => erlang_hash::binary(bytes),
        Some(HeaderValue::Float(number)) => erlang_hash::float(number),
        Some(HeaderValue::Int(number)) => return number.cast_unsigned(),
        // The timestamp property is hashed as decimal seconds, and a timestamp header counts as milliseconds.
        Some(HeaderValue::Timestamp(seconds)) if matches!(on, HashOn::Property(_)) => {
            erlang_hash::binary(seconds.to_string().as_bytes())
        }
        Some(HeaderValue::Timestamp(seconds)) => return seconds.wrapping_mul(1000),
        // Decimals, arrays and tables have a stable mapping, but not RabbitMQ's.
        Some(other) => return hash_value(&other),
    };
    hash.into()
}
