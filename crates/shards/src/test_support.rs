//! A fake node for the unit tests of the forwarder and the leader.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use cluster::MemberId;
use inboxes::{Event, MetadataInput, Request};
use queue::{Batch, ConsumerId, ConsumerSpec, Effect, Enqueue, MessageRef, Op, QueueId, Settings, Targets, Token};
use replication::MetadataHandle;

use crate::connections::ShardConnections;
use crate::forwarder::{PendingBatch, Transport};
use crate::leader::Environment;
use crate::lease_check::LeaseCheck;
use crate::settings_gate::SettingsSource;

pub(crate) const QUEUE: QueueId = QueueId(1);
pub(crate) const CONNECTION: u64 = 5;
pub(crate) const CONSUMER: ConsumerId = ConsumerId { connection: CONNECTION, local: 1 };
pub(crate) const TOKEN: Token = Token(3);
/// The disk of a [`FakeNode`] has no room for a batch of this size.
pub(crate) const OVERSIZED_BYTES: usize = 1000;

pub(crate) fn member(number: u64) -> MemberId {
    MemberId::from_raw(number).expect("not zero")
}

/// A batch of [`CONNECTION`], with a buffer for [`publish`].
pub(crate) fn batch(number: u64, ops: impl Into<Vec<Op>>) -> Batch {
    Batch { connection: CONNECTION, number, ops: ops.into(), buffers: vec![vec![0; 4].into()], ..Batch::default() }
}

pub(crate) fn publish(publish: u64) -> Op {
    let message = MessageRef { buffer: 0, start: 0, len: 4, envelope_bytes: 2, properties_bytes: 2 };
    Op::Enqueue(Enqueue { publish, ..Enqueue::plain(Targets::One(QUEUE), message) })
}

pub(crate) fn consume() -> Op {
    Op::Attach { queue: QUEUE, consumer: CONSUMER, spec: ConsumerSpec::default(), token: Some(TOKEN) }
}

/// Records the outputs of the state machines.
#[derive(Default)]
pub(crate) struct FakeNode {
    pub(crate) session: Cell<u64>,
    pub(crate) resumed_at: Cell<Duration>,
    pub(crate) is_lease_expired: Cell<bool>,
    /// Set if the node has no valid metadata lease.
    pub(crate) lagging_metadata: OnceCell<MetadataHandle>,
    pub(crate) is_log_full: Cell<bool>,
    pub(crate) is_draining: Cell<bool>,
    pub(crate) is_cut_off: Cell<bool>,
    /// A queue whose declaration this node has not applied.
    pub(crate) unknown_queue: Cell<Option<QueueId>>,
    /// A queue whose record this node has removed.
    pub(crate) removed_queue: Cell<Option<QueueId>>,
    /// A queue whose settings this node has.
    pub(crate) declared_queue: Cell<Option<QueueId>>,
    /// The limits of `declared_queue`.
    pub(crate) declared_limits: RefCell<Option<Box<queue::QueueLimits>>>,
    pub(crate) has_older_peer: Cell<bool>,
    pub(crate) dead_node: Cell<Option<MemberId>>,
    pub(crate) disconnected_timeout_ms: Cell<u64>,
    pub(crate) requests: RefCell<Vec<Request>>,
    /// The dispatched effects other than replies.
    pub(crate) effects: RefCell<Vec<Effect>>,
    /// The events for other nodes, each with its session.
    pub(crate) events: RefCell<Vec<(u64, Event)>>,
}

impl FakeNode {
    /// The node never has a valid metadata lease again.
    pub(crate) fn expire_metadata_lease(&self) {
        self.lagging_metadata.get_or_init(|| MetadataHandle::new(tokio::time::Instant::now()));
    }

    /// Answers the only pending lease request.
    pub(crate) fn grant_expired_lease(&self) {
        let mut inputs = Vec::new();
        self.lagging_metadata.get().expect("the lease has expired").mailbox().take(&mut inputs);
        assert_eq!(inputs.len(), 1);
        let Some(MetadataInput::CatchUp(reply_to)) = inputs.pop() else { panic!("the input is not a lease request") };
        reply_to.answer(Ok(metadata::Applied::Unchanged));
    }
}

impl Transport for &FakeNode {
    fn now(&self) -> Duration {
        self.resumed_at.get()
    }

    fn resumed_at(&self) -> Duration {
        self.resumed_at.get()
    }

    fn next_session(&self) -> u64 {
        self.session.set(self.session.get() + 1);
        self.session.get()
    }

    fn checks_term(&self, _: MemberId) -> bool {
        true
    }

    fn accepts_full_windows(&self, _: MemberId) -> bool {
        true
    }

    fn logs_rejections(&self, _: MemberId) -> bool {
        !self.has_older_peer.get()
    }

    fn enforces_credit(&self, _: MemberId) -> bool {
        true
    }

    fn send(&self, _: MemberId, _: u64, request: Request) {
        self.requests.borrow_mut().push(request);
    }

    fn send_batch(&self, leader: MemberId, session: u64, pending: &PendingBatch, filter: impl Fn(&Op) -> bool) {
        let ops: Vec<Op> = pending.batch.ops.iter().filter(|op| filter(op)).cloned().collect();
        let sent = Batch { logs_rejections: pending.batch.logs_rejections, ..batch(pending.number, ops) };
        self.send(leader, session, Request::Batch(sent));
    }
}

impl SettingsSource for &FakeNode {
    fn take_changed_settings(&self) -> Option<BTreeSet<QueueId>> {
        None
    }

    fn queue_settings(&self, queue: QueueId) -> Option<Settings> {
        let settings = || Settings { limits: self.declared_limits.borrow().clone(), ..durable::follower_settings() };
        (self.declared_queue.get() == Some(queue)).then(settings)
    }

    fn available_for_ms(&self) -> u64 {
        u64::MAX
    }

    fn current_as_of(&self, check: &mut LeaseCheck<u64>, turn: u64) -> Option<u64> {
        self.lagging_metadata.get().map_or(Some(turn), |metadata| check.current_as_of(metadata, turn))
    }
}

impl Environment for &FakeNode {
    fn has_lease(&self) -> bool {
        !self.is_lease_expired.get()
    }

    fn entry_time_ms(&self) -> u64 {
        0
    }

    fn is_log_full(&self) -> bool {
        self.is_log_full.get()
    }

    fn blocks_messages(&self) -> bool {
        self.is_log_full()
    }

    fn needs_own_file(&self, bytes: u64) -> bool {
        bytes >= OVERSIZED_BYTES as u64
    }

    fn claim_disk_space(&self, _: u64) -> bool {
        false
    }

    fn logs_results(&self) -> bool {
        !self.has_older_peer.get()
    }

    fn delivers_before_sync(&self) -> bool {
        false
    }

    fn consumer_disconnected_timeout_ms(&self, _: QueueId) -> u64 {
        self.disconnected_timeout_ms.get()
    }

    fn may_have_clients(&self, node: MemberId) -> bool {
        self.dead_node.get() != Some(node)
    }

    fn may_be_cut_off(&self) -> bool {
        self.is_cut_off.get()
    }

    fn is_draining(&self, _: Option<MemberId>) -> bool {
        self.is_draining.get()
    }

    fn has_record(&self, queue: QueueId) -> bool {
        self.knows_declaration(queue) && self.removed_queue.get() != Some(queue)
    }

    fn knows_declaration(&self, queue: QueueId) -> bool {
        self.unknown_queue.get() != Some(queue)
    }

    fn hold(&self, buffer: Vec<u8>) -> Bytes {
        buffer.into()
    }

    fn dispatch(&self, connections: &mut ShardConnections, effects: &mut Vec<Effect>) {
        for effect in effects.drain(..) {
            match effect {
                Effect::Reply { connection, token, reply } => {
                    connections.send(connection, Event::Reply { token, reply })
                }
                other => self.effects.borrow_mut().push(other),
            }
        }
        connections.sessions.flush(|_, session, events| {
            self.events.borrow_mut().extend(events.into_iter().map(|(_, event)| (session, event)));
        });
    }
}
