//! Exchanges, queue records, bindings and routing, with policies ([`policy`]) and access control ([`auth`]).
//!
//! A [`Topology`] describes one virtual host. It is a plain data structure without a clock, I/O or tasks. Every change
//! is deterministic, so nodes that apply the same changes in the same order have the same topology. Maps with keys that
//! peers choose use a keyed hash, and no observable behaviour depends on their iteration order.
//!
//! Connections use it to validate and apply declarations, deletions and bindings, and route each publish with
//! [`Topology::route`]. Errors are [`Exception`]s with RabbitMQ's codes, texts and order of checks.
//!
//! The caller handles permissions, virtual host limits, server-generated names, the empty queue name (the last queue
//! declared on the channel), and removing `\r` and `\n` from names ([`strip_crlf`]).
//!
//! See AMQP 0-9-1, sections 1.6.2 and 1.6.3 (the exchange and queue classes) and 3.1 (exchange types).

mod argument_checks;
mod arguments;
pub mod auth;
mod binding_methods;
mod bindings;
mod choice;
mod consistent_hash;
mod dead_letter_route;
mod delays;
mod dispatch;
mod duplicates;
mod equivalence;
mod erlang_hash;
mod exchange;
mod exchange_kind;
mod exchange_state;
mod field_value;
mod happenings;
mod hash_ring;
mod header_index;
mod headers;
mod history;
mod location;
mod long_durations;
mod original;
mod placement;
mod policies;
pub mod policy;
mod queue_record;
mod queue_settings;
mod queue_update;
mod relaxed_values;
mod route;
mod routing_table;
mod selection;
mod shrink;
mod stable_hash;
mod targets;
mod topic;
mod unique_list;
pub mod values;
mod work;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::sync::Arc;

use amqp::{Exception, MethodId, ReplyCode};
use queue::QueueId;

use self::bindings::Bindings;
use self::delays::Delays;
use self::exchange::Exchanges;
use self::happenings::Happenings;
use self::queue_record::Queues;
use crate::policy::Policies;

pub use self::argument_checks::age_ms;
pub use self::arguments::{IGNORE_TTL, make_type_implicit, remove_unset_queue_type};
pub use self::binding_methods::check_binding;
pub use self::bindings::{BindingPlace, BindingView, DestinationKind, MQTT_ALIAS_ARGUMENT};
pub use self::consistent_hash::HashProperty;
pub use self::dead_letter_route::DeadLetterRoute;
pub use self::delays::{DELAY_HEADER, Delay, RANGE_SHIFT, Ranges, range_of};
pub use self::dispatch::{DISPATCH_ARGUMENTS, MQTT_QUEUE_PREFIX, is_dispatch_key};
pub use self::duplicates::{Claim, has_deduplication_key, key_of_message};
pub use self::erlang_hash::{arguments_hash, hash_bucket};
pub use self::exchange::{DECLARED_BY, Exchange, ExchangeDeclare, remove_invalid_alternate};
pub use self::exchange_kind::ExchangeKind;
pub use self::exchange_state::{ExchangeState, Stamp, StateChange, StateCursor};
pub use self::field_value::integer;
pub use self::field_value::type_name;
pub use self::happenings::{BindingFacts, ExchangeFacts, Happening, argument_terms};
pub use self::hash_ring::select_hashing;
pub use self::headers::{HeaderSource, HeaderValue, MessageHeaders, NoHeaders};
pub use self::history::{History, Remembered};
pub use self::location::{QueueLocation, ShardId};
pub use self::long_durations::{long_duration_argument, long_duration_key};
pub use self::original::Original;
pub use self::placement::{LeaderLocator, TagSource};
pub use self::policies::{PolicyChange, TypeConflict};
pub use self::queue_record::{Declared, QueueDeclare, QueueKind, QueueRecord};
pub use self::queue_settings::{DeadLetterStrategy, QueueSettings, StreamSettings};
pub use self::relaxed_values::relaxed_argument;
pub use self::route::RouteSet;
pub use self::selection::one_or_all;
pub use self::shrink::shrink_if_sparse;

/// Says how late it is, in milliseconds since 1970.
pub type Clock = fn() -> u64;

/// The connection that an exclusive queue belongs to. Unique in the cluster and never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnectionId(pub u64);

/// Names with this prefix are the server's own (section 3.1.3.1 of the specification).
const RESERVED_PREFIX: &str = "amq.";

/// Whether something is there already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It is, and as it is wanted.
    There,
    /// It is not, and nothing speaks against it.
    Missing,
}

/// The ids of the methods that the topology answers for.
mod method {
    use amqp::MethodId;

    pub(super) const EXCHANGE_DECLARE: MethodId = MethodId::new(40, 10);
    pub(super) const EXCHANGE_DELETE: MethodId = MethodId::new(40, 20);
    pub(super) const EXCHANGE_BIND: MethodId = MethodId::new(40, 30);
    pub(super) const EXCHANGE_UNBIND: MethodId = MethodId::new(40, 40);
    pub(super) const QUEUE_DECLARE: MethodId = MethodId::new(50, 10);
    pub(super) const QUEUE_BIND: MethodId = MethodId::new(50, 20);
    pub(super) const QUEUE_UNBIND: MethodId = MethodId::new(50, 50);
    pub(super) const BASIC_PUBLISH: MethodId = MethodId::new(60, 40);
}

/// The exchanges, queue records and bindings of one virtual host.
///
/// Invariants:
/// - a binding's source, and its destination, exist;
/// - an exchange's routing table holds exactly the bindings of which it is the source;
/// - an auto-delete exchange that is not durable and once was the source of a binding is the source of at least one;
/// - the predeclared exchanges exist.
#[derive(Debug)]
pub struct Topology {
    vhost: Box<str>,
    version: u64,
    /// See [`Topology::set_metadata_index`].
    metadata_index: u64,
    clock: Clock,
    exchanges: Exchanges,
    queues: Queues,
    bindings: Bindings,
    /// Durable auto-delete exchanges that lost their last binding as a source and were not asked for yet.
    used_up: Vec<Box<str>>,
    delays: Delays,
    /// Queues of delayed exchanges that are gone, which were not asked for yet.
    orphans: Vec<Arc<QueueRecord>>,
    /// Queues that were created or deleted since [`Topology::take_changed_queues`].
    changed_queues: Vec<QueueId>,
    policies: Policies,
    operator_policies: Policies,
    skips_unsupported_policies: bool,
    happenings: Happenings,
}

impl Topology {
    /// The topology of a new virtual host: the predeclared exchanges and nothing else. No time passes in it: keys that deduplicating exchanges
    /// have seen never expire.
    #[must_use]
    pub fn new(vhost: &str) -> Self {
        Self::with_clock(vhost, || 0)
    }

    /// The same with time.
    #[must_use]
    pub fn with_clock(vhost: &str, clock: Clock) -> Self {
        Self {
            vhost: vhost.into(),
            version: 0,
            metadata_index: 0,
            clock,
            exchanges: Exchanges::predeclared(clock),
            queues: Queues::default(),
            bindings: Bindings::default(),
            used_up: Vec::new(),
            delays: Delays::default(),
            orphans: Vec::new(),
            changed_queues: Vec::new(),
            policies: Policies::default(),
            operator_policies: Policies::default(),
            skips_unsupported_policies: false,
            happenings: Happenings::default(),
        }
    }

    /// The name of the virtual host.
    #[must_use]
    pub fn vhost(&self) -> &str {
        &self.vhost
    }

    /// Goes up with every change that can alter a route or a lookup, so that what was derived from the topology can be
    /// kept as long as the number stays.
    #[must_use]
    #[inline]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The durable auto-delete exchanges that lost their last binding as a source since this was last asked. They are still there: what
    /// is durable goes only by a change that is in the log, and the caller makes one of each.
    pub fn take_used_up(&mut self) -> Vec<Box<str>> {
        std::mem::take(&mut self.used_up)
    }

    /// Returns the queues that were created or deleted since the previous call, including those of delayed exchanges.
    pub fn take_changed_queues(&mut self) -> Vec<QueueId> {
        std::mem::take(&mut self.changed_queues)
    }

    fn changed(&mut self) {
        self.version += 1;
    }

    /// `queue 'NAME' in vhost 'VHOST'`, as reply texts have it.
    #[must_use]
    pub fn queue_text(&self, name: &str) -> String {
        format!("queue '{name}' in vhost '{}'", self.vhost)
    }

    /// `exchange 'NAME' in vhost 'VHOST'`, as reply texts have it.
    #[must_use]
    pub fn exchange_text(&self, name: &str) -> String {
        format!("exchange '{name}' in vhost '{}'", self.vhost)
    }

    /// The answer to a client that names a queue that is not there: `no queue 'NAME' in vhost 'VHOST'` (404).
    #[must_use]
    pub fn no_queue(&self, name: &str, method: MethodId) -> Exception {
        Exception::new(ReplyCode::NotFound, format!("no {}", self.queue_text(name)), method)
    }

    /// The same for an exchange.
    #[must_use]
    pub fn no_exchange(&self, name: &str, method: MethodId) -> Exception {
        Exception::new(ReplyCode::NotFound, format!("no {}", self.exchange_text(name)), method)
    }
}

/// The name without `\r` and `\n`: RabbitMQ takes them out of the names in declares, deletes and bindings.
#[must_use]
pub fn strip_crlf(name: &str) -> Cow<'_, str> {
    if name.contains(['\r', '\n']) { Cow::Owned(name.replace(['\r', '\n'], "")) } else { Cow::Borrowed(name) }
}
