//! A virtual host: its topology behind a lock, and a version that tells without the lock whether a cached route still holds.

use std::hash::Hash;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use queue::QueueId;
use runtime::clock;
use rustc_hash::FxHashMap;
use topology::{QueueLocation, Topology};

use crate::admin_op::VhostInfo;
use crate::events::{Cause, Events};
use crate::limits::VhostLimits;
use crate::mqtt::MqttState;
use crate::queue_index::QueueIndex;
use crate::tally::{ByExchangeAndQueue, Tally};

/// The number of counters from which those of deleted exchanges and queues are removed.
const MIN_PRUNED: usize = 1024;

/// Counters of closed channels, with keys that can be deleted.
#[derive(Debug)]
struct Counters<K, V> {
    all: FxHashMap<K, V>,
    /// The size after the last pruning. The next one waits for twice that size, so its amortized cost is constant.
    pruned_len: usize,
}

impl<K, V> Default for Counters<K, V> {
    fn default() -> Self {
        Self { all: FxHashMap::default(), pruned_len: 0 }
    }
}

impl<K: Eq + Hash, V> Counters<K, V> {
    fn prune(&mut self, mut exists: impl FnMut(&K) -> bool) {
        if self.all.len() > MIN_PRUNED.max(2 * self.pruned_len) {
            self.all.retain(|key, _| exists(key));
            self.pruned_len = self.all.len();
            self.all.shrink_to(2 * self.pruned_len);
        }
    }
}

/// A virtual host.
#[derive(Debug)]
pub struct Vhost {
    name: Box<str>,
    this: Weak<Self>,
    queue_index: Arc<QueueIndex>,
    topology: RwLock<Topology>,
    version: AtomicU64,
    /// Locked before the topology, if both are needed.
    mqtt: RwLock<MqttState>,
    events: Arc<Events>,
    /// `None`: of data that knew no virtual hosts.
    info: RwLock<Option<Arc<VhostInfo>>>,
    limits: RwLock<VhostLimits>,
    /// The storage limit blocks its publishers on this node.
    at_storage_limit: AtomicBool,
    /// Bytes that came and went on connections that have ended, and what these did.
    traffic: Mutex<([u64; 2], Tally)>,
    /// What was published on channels that have ended, by exchange.
    published: Mutex<Counters<Arc<str>, Tally>>,
    /// And where that went, by exchange and queue.
    routed: Mutex<Counters<(Arc<str>, QueueId), u64>>,
    /// An operator wants to see what is published and delivered.
    traced: AtomicBool,
    /// It is deleted: nothing is made in it any more. Set under the topology's lock.
    ended: AtomicBool,
}

impl Vhost {
    /// A new virtual host. What comes and goes is told to `events`.
    pub(crate) fn new(name: &str, events: Arc<Events>, queue_index: Arc<QueueIndex>) -> Arc<Self> {
        let mut topology = Topology::with_clock(name, clock::now_ms);
        events.add_exchanges(&mut topology);
        let version = AtomicU64::new(topology.version());
        Arc::new_cyclic(|this| Self {
            name: name.into(),
            this: Weak::clone(this),
            queue_index,
            topology: RwLock::new(topology),
            version,
            mqtt: RwLock::default(),
            events,
            info: RwLock::default(),
            limits: RwLock::default(),
            at_storage_limit: AtomicBool::new(false),
            traffic: Mutex::default(),
            published: Mutex::default(),
            routed: Mutex::default(),
            traced: AtomicBool::new(false),
            ended: AtomicBool::new(false),
        })
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// What is known of it.
    pub fn info(&self) -> Option<Arc<VhostInfo>> {
        self.info.read().clone()
    }

    /// Answers whether that is news.
    pub(crate) fn set_info(&self, info: VhostInfo) -> bool {
        let mut known = self.info.write();
        let is_news = known.as_deref() != Some(&info);
        *known = Some(Arc::new(info));
        is_news
    }

    /// Its limits.
    pub fn limits(&self) -> VhostLimits {
        *self.limits.read()
    }

    pub(crate) fn set_limits(&self, limits: VhostLimits) {
        *self.limits.write() = limits;
    }

    /// Whether its storage limit blocks publishers.
    #[inline]
    pub fn is_at_storage_limit(&self) -> bool {
        self.at_storage_limit.load(Ordering::Relaxed)
    }

    /// Sets [`Self::is_at_storage_limit`]. The caller must notify the connections.
    pub fn set_at_storage_limit(&self, is_reached: bool) {
        self.at_storage_limit.store(is_reached, Ordering::SeqCst);
    }

    /// A connection ends that did this.
    pub fn keep_traffic(&self, bytes: [u64; 2], tally: &Tally) {
        let mut kept = self.traffic.lock();
        kept.0.iter_mut().zip(bytes).for_each(|(sum, bytes)| *sum += bytes);
        kept.1.plus(tally);
    }

    /// A channel ends that published this, by exchange, and from there to queues.
    pub fn keep_published<'a>(
        &self,
        exchanges: impl Iterator<Item = &'a (Arc<str>, Tally)>,
        routed: ByExchangeAndQueue,
    ) {
        if !routed.is_empty() {
            let mut kept = self.routed.lock();
            routed.into_iter().for_each(|(way, messages)| *kept.all.entry(way).or_default() += messages);
            kept.prune(|(exchange, queue)| {
                let topology = self.read();
                topology.find_queue_by_id(*queue).is_some() && topology.find_exchange(exchange).is_some()
            });
        }
        let mut exchanges = exchanges.peekable();
        if exchanges.peek().is_none() {
            return;
        }
        let mut published = self.published.lock();
        for (exchange, tally) in exchanges {
            published.all.entry(Arc::clone(exchange)).or_default().plus(tally);
        }
        published.prune(|exchange| self.read().find_exchange(exchange).is_some());
    }

    /// What was published on channels that have ended, by exchange.
    pub fn published(&self) -> FxHashMap<Arc<str>, Tally> {
        self.published.lock().all.clone()
    }

    /// Where that went, by exchange and queue.
    pub fn routed(&self) -> ByExchangeAndQueue {
        self.routed.lock().all.clone()
    }

    /// Bytes in and out, and messages, of its connections that are gone.
    pub fn traffic(&self) -> ([u64; 2], Tally) {
        *self.traffic.lock()
    }

    /// Whether an operator wants to see what is published and delivered.
    #[inline]
    pub fn is_traced(&self) -> bool {
        self.traced.load(Ordering::Relaxed)
    }

    /// Switches `amq.rabbitmq.trace` on or off.
    pub fn trace(&self, is_wanted: bool) {
        self.traced.store(is_wanted, Ordering::Relaxed);
    }

    /// Whether it is deleted. Who makes something in memory looks under the topology's lock.
    pub fn is_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }

    /// It is deleted. Returns the queues that were in it, by shard.
    pub(crate) fn end(&self) -> Vec<(QueueLocation, QueueId)> {
        let topology = self.topology.write();
        self.ended.store(true, Ordering::Release);
        self.queue_index.remove_all(&topology);
        topology.all_queues().map(|queue| (queue.location, queue.id)).collect()
    }

    /// Goes up with every change of the topology.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Its exchanges, queues and bindings.
    pub fn read(&self) -> RwLockReadGuard<'_, Topology> {
        self.topology.read()
    }

    /// Its MQTT sessions, wills and retained messages.
    pub fn mqtt(&self) -> RwLockReadGuard<'_, MqttState> {
        self.mqtt.read()
    }

    pub(crate) fn mqtt_mut(&self) -> RwLockWriteGuard<'_, MqttState> {
        self.mqtt.write()
    }

    /// Applies a change that is in the log. A thread that sees the new version sees the change.
    pub fn apply<R>(&self, cause: Cause<'_>, change: impl FnOnce(&mut Topology) -> R) -> R {
        let mut topology = self.topology.write();
        topology.watch(matches!(cause, Cause::User(_)) && self.events.are_wanted());
        let result = self.queue_index.update(&self.this, &mut topology, change);
        self.version.store(topology.version(), Ordering::Release);
        self.events.look_at(&topology);
        if let Cause::User(user) = cause {
            self.events.tell_happenings(&self.name, user, topology.take_happenings());
        }
        result
    }

    /// Applies a change again that is in the log, with all that followed from it.
    pub(crate) fn replay<R>(&self, change: impl FnOnce(&mut Topology) -> R) -> R {
        let mut topology = self.topology.write();
        let result = self.queue_index.update(&self.this, &mut topology, change);
        topology.take_used_up();
        topology.take_orphans();
        self.events.look_at(&topology);
        self.version.store(topology.version(), Ordering::Release);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_has_a_constant_amortized_cost_and_bounds_the_size() {
        const KEYS: usize = 8 * MIN_PRUNED;
        for exists in [true, false] {
            let (mut counters, mut lookups) = (Counters::default(), 0);
            for key in 0..KEYS {
                counters.all.insert(key, ());
                counters.prune(|_| {
                    lookups += 1;
                    exists
                });
            }
            assert!(lookups <= 2 * KEYS, "{lookups} lookups");
            assert!(if exists { counters.all.len() == KEYS } else { counters.all.len() <= MIN_PRUNED });
        }
    }
}
