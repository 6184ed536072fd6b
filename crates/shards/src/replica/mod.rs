//! This node's replica of a durable shard. It follows its Raft group, applies committed entries, and has a [`Leader`] while it leads.

mod apply;
mod inline;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use cluster::{Event as GroupEvent, LeaseTerm, MemberId, ProposeError};
use durable::entry::Decoded;
use durable::moving::Repair;
use durable::{Capture, Reader, timestamp_of};
use inboxes::{Event, FeatureLevel, LeaderInput, Limit, Query, ReplicaInput, ShardInput};
use queue::{Delivery, Effect, FailedLetter};
use runtime::clock;
use storage::{FileId, Index};
use tokio::sync::oneshot;
use topology::ShardId;

use crate::catch_up::{Follower, Transfers};
use crate::clients::Clients;
use crate::connections::ShardConnections;
use crate::context::ShardContext;
use crate::environment::NodeEnvironment;
use crate::leader::{Context, DeferredInput, Election, Leader};
use crate::replica_snapshot::Restored;
use crate::replica_state::ReplicaState;
use crate::streams::appends::StreamAppends;

pub(crate) struct Replica {
    state: ReplicaState,
    transfers: Transfers,
    /// Set while this node leads. The forwarder then has no session.
    leader: Option<Leader>,
    /// The term in which this node was elected, while it waits for the metadata before it leads.
    elected_in: Option<u64>,
    /// The delivery lease of that term. A follower's is never valid.
    lease: LeaseTerm,
    /// The last term in which this node led. The queues already count the returns in its entries. A received snapshot clears it.
    led_in: Option<u64>,
    /// The monotonic time at which this replica opened, or first led in the epoch `led_epoch`. No queue counts as unused before it.
    opened_ms: u64,
    led_epoch: u64,
    /// The requests of forwarders that wait until this node may serve them. None has arrived before the current term.
    deferred: Vec<DeferredInput>,
    /// The effects that are not dispatched yet. Only an inline turn leaves any.
    effects: Vec<Effect>,
    /// The committed entries that [`Self::prepare_inline`] has decoded for this turn.
    decoded: VecDeque<(Index, Decoded)>,
    /// The applied index, if it has advanced in this turn.
    unreported: Option<Index>,
    /// The stream chunks of the entry that is being applied.
    stream_appends: StreamAppends,
    /// The callers that wait until this node's batch with this number is applied. Each connection has at most one.
    read_barriers: Vec<(u64, oneshot::Sender<()>)>,
    /// The callers that wait for the end of this turn.
    flushes: Vec<oneshot::Sender<()>>,
    /// The captures of the backups that are starting. Each node can coordinate one.
    captures: Vec<Weak<Capture>>,
}

impl Replica {
    /// `this` lets a catch-up task reach the replica.
    pub(crate) fn new(
        context: Arc<ShardContext>,
        id: ShardId,
        mut restored: Restored,
        this: Weak<dyn Follower>,
    ) -> Self {
        let (staged, deletions) = (std::mem::take(&mut restored.staged), std::mem::take(&mut restored.deletions));
        let state = ReplicaState::new(context, id, restored);
        Self {
            transfers: Transfers::new(state.reader.log(), state.group.id(), staged, deletions, this),
            state,
            leader: None,
            elected_in: None,
            lease: LeaseTerm::default(),
            led_in: None,
            opened_ms: clock::monotonic_ms(),
            led_epoch: 0,
            deferred: Vec::new(),
            effects: Vec::new(),
            decoded: VecDeque::new(),
            unreported: None,
            stream_appends: StreamAppends::default(),
            read_barriers: Vec::new(),
            flushes: Vec::new(),
            captures: Vec::new(),
        }
    }

    pub(crate) fn state(&self) -> &ReplicaState {
        &self.state
    }

    pub(crate) fn transfers(&self) -> &Transfers {
        &self.transfers
    }

    /// The parts that a catch-up changes. `None` while this node leads.
    pub(crate) fn as_follower(&mut self) -> Option<(&mut Transfers, &mut ReplicaState)> {
        self.leader.is_none().then_some((&mut self.transfers, &mut self.state))
    }

    /// Separates the leader from the state that it borrows.
    #[inline]
    fn split<'a>(&'a mut self, clients: &'a mut Clients) -> (&'a mut Option<Leader>, Context<'a, NodeEnvironment<'a>>) {
        let (Self { state, leader, lease, effects, deferred, .. }, Clients { forwarder, connections, .. }) =
            (self, clients);
        let (env, queues) = (NodeEnvironment::new(&state.context, state.slot).with_lease(lease), &mut state.queues);
        (leader, Context { env, queues, applied: &state.runs, forwarder, connections, effects, deferred })
    }

    fn may_serve(&self) -> bool {
        let env = NodeEnvironment::new(&self.state.context, self.state.slot).with_lease(&self.lease);
        self.leader.as_ref().is_some_and(|leader| leader.may_serve(&env))
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.leader.is_some()
    }

    /// When the replica needs a turn even without input.
    pub(crate) fn next_timer(&self) -> Option<u64> {
        self.leader.as_ref()?.next_timer(&self.state.queues)
    }

    pub(crate) fn begin_turn(&mut self, clients: &mut Clients) {
        self.state.queues.set_time(clock::bounds_ms());
        match self.split(clients) {
            (Some(leader), mut cx) => leader.begin_turn(&mut cx),
            // A new leader reads the settings of all queues.
            _ => drop(self.state.context.take_changed_settings(self.state.slot)),
        }
    }

    pub(crate) fn end_turn(&mut self, clients: &mut Clients) {
        self.decoded.clear();
        self.lead(clients);
        self.stop_if_unreadable();
        self.dispatch(clients);
        let (state, is_inline) = (&mut self.state, clients.connections.is_inline);
        if !is_inline && state.context.body_cache().evict(&mut state.queues, &mut clients.connections) {
            state.mailbox().send(ShardInput::Wake);
        }
        state.report_usage();
        state.context.table().load(state.id).set_queues(state.queues.len());
        // This follows the confirms and deliveries, which need not wait for it.
        if let Some(index) = self.unreported.take() {
            state.group.applied(index);
        }
        self.flushes.drain(..).for_each(|done| _ = done.send(()));
        if !self.read_barriers.is_empty() {
            let applied = state.runs.batches.get(&clients.forwarder.incarnation()).copied().unwrap_or(0);
            let passed = self.read_barriers.extract_if(.., |(number, done)| *number <= applied || done.is_closed());
            passed.for_each(|(_, done)| _ = done.send(()));
        }
        self.transfers.offer(state);
        // A local snapshot must not overwrite a received one.
        if !is_inline && !self.transfers.has_arrived() {
            state.store_snapshot_if_due();
        }
    }

    /// Ends the leader's turn, and proposes its entries.
    fn lead(&mut self, clients: &mut Clients) {
        if clients.connections.has_backlog_waiters() && self.may_serve() {
            clients.connections.serve_backlog_waiters(&mut self.state.queues, &mut self.effects);
        }
        let (Some(leader), mut cx) = self.split(clients) else { return };
        let now_ms = clock::now_ms();
        leader.end_turn(now_ms, &mut cx);
        let Self { leader: Some(leader), state, stream_appends, .. } = self else { return };
        leader.propose(now_ms, |entries, positions| {
            // Stream consumers read from followers, and would see their lag.
            state.group.allow_append_batching(!stream_appends.is_active(now_ms));
            let result = state.group.propose(entries, |position| positions.push_back(position));
            if let Err(ProposeError::Size) = result {
                let shard = state.id.0;
                tracing::error!(shard, "entry is too large for the write-ahead log; the shard is blocked");
            }
            result
        });
    }

    pub(crate) fn dispatch(&mut self, clients: &mut Clients) {
        match self.split(clients) {
            (Some(leader), mut cx) => leader.dispatch(&mut cx),
            _ => clients.connections.dispatch(&self.state.context, self.state.slot, &mut self.effects),
        }
    }

    /// Serves the new batches of this node's clients, if this node leads.
    pub(crate) fn serve_own(&mut self, clients: &mut Clients) {
        if let (Some(leader), mut cx) = self.split(clients) {
            leader.serve_own(&mut cx);
        }
    }

    pub(crate) fn receive_forwarded(&mut self, input: LeaderInput, clients: &mut Clients) {
        match (self.split(clients), input) {
            ((Some(leader), mut cx), input) => leader.receive(input, &mut cx),
            // A death is reported once. The next leader must not adopt the consumers of that node.
            (_, LeaderInput::ForwarderLost(node)) => self.deferred.retain(|deferred| deferred.node() != node),
            // The forwarder can learn of this node's election first.
            (_, input) => {
                if self.has_won_election() {
                    self.deferred.push(DeferredInput { turn: 0, input });
                }
            }
        }
    }

    /// Whether Raft has made this node the leader. Otherwise a request is for a former term, and its forwarder repeats it to the next
    /// leader. Such requests keep arriving for as long as the shard has no majority.
    fn has_won_election(&self) -> bool {
        self.state.group.view().is_some_and(|view| view.leader == Some(self.state.context.peers().me()))
    }

    /// Passes on the deliveries without acknowledgement among the late events of a former leader. They may have left their queues.
    /// This node must lead, because only then do its queues know its consumers. A leader keeps no surplus deliveries, so one for
    /// an AMQP 1.0 link without credit is dropped.
    pub(crate) fn deliver_settled(&self, events: Vec<(u64, Event)>, connections: &mut ShardConnections) {
        for (_, event) in events {
            if let Event::Deliver(delivery) = event
                && self.state.queues.queue(delivery.queue).is_some_and(|queue| queue.is_no_ack(delivery.consumer))
                && connections.share(delivery.consumer).is_none_or(|share| match &share.limit {
                    Limit::Link(credit) => credit.take(),
                    Limit::Channel(_) => true,
                })
            {
                connections.deliver_forwarded(Delivery { redelivered: true, ..delivery });
            }
        }
    }

    pub(crate) fn link_changed(&mut self, node: MemberId, is_up: bool, clients: &mut Clients) {
        if is_up {
            clients.connections.sessions.await_hello(node);
            self.deferred.retain(|deferred| deferred.node() != node);
        } else if let (Some(leader), mut cx) = self.split(clients) {
            leader.node_disconnected(node, &mut cx);
        }
    }

    /// Schedules dead letters for another attempt. A former leader has none in flight, and ignores them.
    pub(crate) fn park_letters(&mut self, letters: Vec<FailedLetter>) {
        if self.is_leader() {
            self.state.queues.park_letters(letters);
        }
    }

    /// Answers a query if this node leads. Otherwise the caller repeats it.
    pub(crate) fn answer(&mut self, query: Query, connections: &mut ShardConnections) {
        match query {
            _ if !self.is_leader() => {}
            Query::Survey(only, to) => {
                _ = to.send(self.state.queues.figures(only.as_deref(), timestamp_of, connections))
            }
            Query::StorageBytes(queues, to) => _ = to.send(self.state.queues.storage_bytes(&queues)),
            _ if !self.may_serve() => {}
            Query::Look(queue, from, to) => _ = to.send(self.state.queues.look(queue, from)),
            Query::MessageGroups(queue, count, to) => {
                if let Some(machine) = self.state.queues.queue(queue) {
                    let _ = to.send(machine.message_groups(count));
                }
            }
        }
    }

    /// Continues the work that waited for a full transfer's file or for the metadata.
    pub(crate) fn wake(&mut self, clients: &mut Clients) {
        self.transfers.send_pieces(&self.state);
        self.lead_if_ready(clients);
    }

    pub(crate) fn receive(&mut self, input: ReplicaInput, clients: &mut Clients) {
        let Self { state, transfers, .. } = self;
        match input {
            ReplicaInput::Group(event) => self.handle_group_event(event, clients),
            ReplicaInput::Written(placed) => transfers.incoming_written(&placed, state),
            ReplicaInput::WriteFailed(error) => transfers.incoming_failed(&error, state),
            ReplicaInput::MakeSnapshot => state.request_truncation(),
            ReplicaInput::SnapshotStored { applied } => state.snapshot_stored(applied, |state| {
                if let Some(applied) = applied {
                    transfers.forget_deletions(applied, state);
                }
                if transfers.is_complete() {
                    transfers.acknowledge(state);
                }
            }),
            ReplicaInput::Compact { .. } if transfers.is_being_copied() => {}
            ReplicaInput::Compact { files, guard } => state.start_compaction(files, guard),
            ReplicaInput::Moved { moved, guard } => state.finish_move(moved, guard),
            ReplicaInput::Flush(done) => {
                if let Some(leader) = &mut self.leader {
                    leader.flush(&mut state.queues);
                }
                self.flushes.push(done);
            }
            ReplicaInput::ReadBarrier(batch, done) => {
                self.read_barriers.push((clients.forwarder.next_number(), done));
                clients.forwarder.submit(*batch);
            }
            ReplicaInput::Capture(capture, started) => {
                if let Some(capture) = capture.upgrade() {
                    capture.start(&state.queues);
                }
                self.captures.retain(|it| it.strong_count() > 0);
                self.captures.push(capture);
                let _ = started.send(());
            }
        }
    }

    fn handle_group_event(&mut self, event: GroupEvent, clients: &mut Clients) {
        let (shard, me) = (self.state.id.0, self.state.context.peers().me());
        match event {
            GroupEvent::Committed { entries, up_to } => {
                if !self.transfers.may_apply(up_to, &mut self.state) {
                    return;
                }
                entries.iter().for_each(|entry| self.apply(entry, clients));
                (self.state.applied, self.unreported) = (up_to.0, Some(up_to));
            }
            GroupEvent::Leading { term, lease } => {
                tracing::debug!(shard, %term, "this node is now the leader of a shard");
                (self.elected_in, self.lease) = (Some(term.0), lease);
                clients.note_leader_term(term);
                self.state.reader.set_replicated(self.state.has_other_replicas());
                self.lead_if_ready(clients);
            }
            GroupEvent::Following { leader, term } => {
                if leader.is_some() {
                    clients.note_leader_term(term);
                }
                self.follow(leader.filter(|&leader| leader != me), clients);
            }
            GroupEvent::Members(members) => self.state.reader.set_replicated(members.members() != [me]),
            // The end of this turn serves the requests that waited for the lease.
            GroupEvent::Lease => {}
            GroupEvent::Failed(fault) => {
                tracing::debug!(shard, %fault, "shard stopped on this node");
                self.follow(None, clients);
                self.state.context.group_failed(&fault);
            }
            GroupEvent::SnapshotInstalled { index, .. } => {
                self.step_down(clients);
                self.led_in = None;
                self.captures.iter().filter_map(Weak::upgrade).for_each(|capture| capture.interrupt());
                runtime::background::in_place(|| self.transfers.install(index, &mut self.state));
            }
            other => self.transfers.handle_event(other, &self.state),
        }
    }

    fn follow(&mut self, leader: Option<MemberId>, clients: &mut Clients) {
        (self.elected_in, self.lease) = (None, LeaseTerm::default());
        self.step_down(clients);
        clients.has_had_leader |= leader.is_some();
        // This node passes here as a candidate, before any forwarder can learn of its election. Earlier requests are for a former term.
        self.deferred.clear();
        let env = NodeEnvironment::new(&self.state.context, self.state.slot);
        clients.follow(leader, &env);
    }

    /// Starts the leader, if this node was elected and its metadata is current.
    fn lead_if_ready(&mut self, clients: &mut Clients) {
        // The first entry of the term has shown that the replica diverges, and the node is stopping.
        if self.transfers.has_deleted_live_data(&self.state) {
            return;
        }
        let Some(term) = self.elected_in.take_if(|_| self.state.context.directory().knows_metadata()) else { return };
        self.step_down(clients);
        self.led_in = Some(term);
        // A recovered shard can lack the last uses of its queues.
        let epoch = cluster::epoch_of(storage::Term(term));
        if std::mem::replace(&mut self.led_epoch, epoch) != epoch {
            self.opened_ms = clock::monotonic_ms();
        }
        clients.drop_deliveries_of_earlier_epoch();
        self.state.invalidate_move();
        let (metadata_index, records) = self.state.context.queues_of_shard(self.state.id);
        let peers = self.state.context.peers();
        let election = Election {
            term,
            records: records.into_iter().collect(),
            metadata_index,
            forwarders: peers.connected_without_standbys().into_iter().collect(),
            hello_timeout_ms: u64::try_from(peers.timeouts().forwarder_hello().as_millis()).unwrap_or(0),
            members: peers.members().into_iter().filter(|member| *member != peers.me()).collect(),
            late_timeout_ms: u64::try_from(peers.timeouts().late_report().as_millis()).unwrap_or(0),
            timeouts: peers.timeouts().of_queues(),
            is_first: !std::mem::replace(&mut clients.has_had_leader, true),
            uptime_ms: clock::monotonic_ms().saturating_sub(self.opened_ms),
        };
        let (leader, mut cx) = self.split(clients);
        *leader = Some(Leader::start(election, clock::bounds_ms, &mut cx));
    }

    fn step_down(&mut self, clients: &mut Clients) {
        if let Some(leader) = self.leader.take() {
            tracing::debug!(shard = self.state.id.0, "this node is no longer the leader of a shard");
            leader.step_down(&mut self.split(clients).1);
            self.state.invalidate_move();
        }
    }

    /// Reports corruption. Stops the node if it cannot read or repair messages that other nodes can serve.
    fn stop_if_unreadable(&self) {
        let (peers, failure) = (self.state.context.peers(), self.state.context.failure());
        if self.state.report_defects() && self.is_leader() {
            let mut others = peers.members();
            others.retain(|member| *member != peers.me());
            // Earlier releases cannot supply messages for a repair.
            if !others.is_empty() && !others.iter().any(|it| peers.peer_supports(*it, FeatureLevel::LARGE_CLUSTERS)) {
                failure.give_up(
                    &"stored messages are unreadable, but other nodes have them; start this node with an empty data directory",
                );
            }
        }
        if self.state.reader.is_cut_off() && self.state.has_other_replicas() {
            failure.give_up(&"the disk has been unreadable for a minute; other nodes have its data");
        }
    }

    /// Lists the messages in a corrupt file, and returns them with the applied index. A [`ReplicaInput::Moved`] must follow.
    pub(crate) fn start_repair(&mut self, file: FileId) -> Option<(Repair, Reader, u64)> {
        let repair = (!self.transfers.has_arrived()).then(|| self.state.start_repair(file))??;
        self.transfers.withdraw_full_transfer();
        Some((repair, self.state.reader.clone(), self.state.applied))
    }

    /// Cancels the transfers and starts no further background work. Returns whether the replica's files are no longer in use.
    pub(crate) fn stop(&mut self, clients: &mut Clients) -> bool {
        if self.is_leader() || self.elected_in.is_some() {
            self.follow(None, clients);
        }
        // The replica applies no further entries, and it stays until the backup that waits for a barrier has ended.
        self.read_barriers.clear();
        self.transfers.stop(&self.state) & self.state.stop()
    }

    /// Releases the messages and deletes the streams of a stopped replica. Blocks.
    pub(crate) fn release(self) {
        self.transfers.staged_streams().for_each(|stream| self.state.delete_stream(stream));
        self.state.release();
    }

    pub(crate) fn request_snapshot(&mut self) {
        self.state.request_snapshot();
    }

    pub(crate) fn delete_leftovers(&mut self) {
        self.transfers.delete_leftovers(&self.state);
    }
}
