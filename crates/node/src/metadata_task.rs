//! The metadata on one of several nodes: a group of the log that all nodes apply alike.
//!
//! A caller that wants a change gives it to this task, which numbers it and sends it to the leader; the leader puts what comes in a turn, from all
//! nodes, into one entry. When the entry is committed every node applies it, and the node that asked finds its own change there and answers.
//! So a client that has an answer finds the change on the node that gave it. Changes are kept until then, and sent again when there is another
//! leader; those of a run count in their order and once: one that comes again, or before its turn, is passed over.
//!
//! In a cluster all changes go this way, also those of what lives in memory, which all nodes have to know.
//! The form of an entry: `items`.

mod answers;
mod compaction;
mod damage;
mod declarations;
mod discarded;
mod early;
mod full_log;
mod items;
mod leases;
mod members;
mod mqtt;
mod pending;
mod placement;
mod queue_limits;
mod reliance;
mod side_effects;
pub(crate) mod state;
pub(crate) mod stored_queues;
mod transfer;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use amqp::Exception;
use bytes::Bytes;
use cluster::{Event as GroupEvent, LeaseTerm, MemberId, ProposeError, SnapshotId};
use durable::METADATA;
use inboxes::{Connections, MetadataInput, Payload, Progress, ReplyTo};
use metadata::events::Cause;
use metadata::{
    AdminOp, Applied, CLUSTER_NAME, Change, ClusterOp, NodeRecord, Op, OwnerNode, PLACE_BITS, Vhost, admin,
    apply_in_cluster, local_queue,
};
use queue::{Op as QueueOp, QueueId};
use replication::{ClusterTime, GroupHandle, NodeMessage, Peers};
use runtime::Mailbox;
use shards::Shards;
use storage::Index;
use tokio::time::{Instant, timeout_at};
use topology::QueueRecord;

use self::answers::Answers;
use self::compaction::Compaction;
use self::declarations::Logged;
use self::items::{FORMAT, Items, decodable, of_nobody, payload, placeholder};
use self::leases::{Holders, Lease};
use self::pending::{Kept, Validity, withdrawn};
use self::placement::PlacementState;
use self::queue_limits::DeclaredQueues;
use self::state::Replicated;
use crate::change_allowance::ChangeAllowance;
use crate::exchange_state::ExchangeStateTransfer;
use crate::first_changes::first_changes;
use crate::placement::{DEFAULT_REPLICATION_FACTOR, enable_default_factor};
use crate::settings::Settings;

pub use self::discarded::retained_for_backup;
pub(crate) use self::state::store_replicated;

/// An entry with so many bytes is closed.
const ENTRY_BYTES: usize = 256 * 1024;
/// Changes that are not applied after this are sent again: they may have been lost on the way to a leader that has not changed.
const SEND_AGAIN: Duration = Duration::from_secs(1);
/// Each time this many bytes are waiting adds one [`SEND_AGAIN`], so that a slow link or disk is not flooded with copies.
const SEND_AGAIN_BYTES: usize = 1 << 20;
const MAX_SEND_AGAIN_STEPS: usize = 30;
const NAME: &str = "replicated-metadata";
/// A state that came from another node, until the log has taken it over.
const INCOMING: &str = "incoming-metadata";
/// So often it is looked who asks to be let in, and what the log keeps.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// So much of what others say is kept for when this node leads: a moment's worth. The rest is said again.
const MAX_EARLY: usize = 1024;
const EXCLUSIVE_QUEUE_LOST: &str = "exclusive queues of this connection were deleted while its node was unreachable";

/// The task.
pub(crate) struct ReplicatedMetadata {
    settings: Arc<Settings>,
    shards: Arc<Shards>,
    connections: Arc<Connections>,
    peers: Arc<Peers>,
    group: GroupHandle,
    time: Arc<ClusterTime>,
    exchange_states: Arc<ExchangeStateTransfer>,
    inbox: Arc<Mailbox<MetadataInput>>,
    state: Replicated,
    /// The current entry has removed a member. The groups learn that at the end of the entry, which can also add a replacement. They
    /// would otherwise drop the member before its replacement has the data.
    has_unpublished_removal: bool,
    next: u64,
    kept: VecDeque<Kept>,
    allowance: Arc<ChangeAllowance>,
    /// The declarations that wait until no log is full. A channel has at most one.
    blocked: Vec<Vec<(Change, ReplyTo)>>,
    leader: Option<MemberId>,
    leads: bool,
    leads_since: Instant,
    /// When a leader was last known, or this node last closed its MQTT connections for the lack of one.
    had_leader_at: Instant,
    mqtt_takeovers: mqtt::Takeovers,
    /// What others said to this node as their leader before it began to lead.
    early: Vec<MetadataInput>,
    /// To be sent to the leader at the end of the turn, or, on the leader, to be proposed. The items of one element share an entry.
    gathered: Vec<Bytes>,
    /// Made and not proposed.
    entries: VecDeque<Payload>,
    send_again_at: Option<Instant>,
    compaction: Compaction,
    /// When it is looked next who is there, and what the log keeps.
    look_at: Instant,
    transfers: Transfers,
    answers: Answers,
    /// Who relies on the metadata, while this node leads.
    holders: Holders,
    /// How far all are, as they were told.
    known_to_all: Index,
    lease: Lease,
    /// The last node whose refusal was logged.
    refused: Option<u64>,
    declared_queues: DeclaredQueues,
    placement: PlacementState,
    /// The last entry that was applied before it was committed.
    applied_early: Index,
    /// Changes may be missing before others of the same run, in damage that was accepted.
    has_gaps: bool,
    /// No later entry has deleted a user or a virtual host. A snapshot counts as such an entry.
    last_deletion: Index,
}

/// The state on its way from or to another node.
#[derive(Default)]
struct Transfers {
    outgoing: Option<(SnapshotId, Bytes)>,
    incoming: Option<(SnapshotId, Vec<u8>)>,
    /// A complete snapshot that the disk has refused, and the time of the next attempt to store it.
    unstored: Option<(SnapshotId, Bytes, Instant)>,
    /// Stored here, until the log has taken it over.
    arrived: Option<(SnapshotId, Bytes)>,
}

impl ReplicatedMetadata {
    pub(crate) fn new(
        settings: Arc<Settings>,
        shards: Arc<Shards>,
        connections: Arc<Connections>,
        time: Arc<ClusterTime>,
        exchange_states: Arc<ExchangeStateTransfer>,
        allowance: Arc<ChangeAllowance>,
        state: Replicated,
    ) -> Self {
        shards.metadata_restored();
        exchange_states.set_snapshot_index(state.applied.0);
        let (peers, group) = (Arc::clone(shards.peers()), shards.groups().handle(METADATA));
        let (inbox, saved) = (Arc::clone(shards.metadata().mailbox()), state.applied);
        Self {
            settings,
            shards,
            connections,
            peers,
            group,
            time,
            exchange_states,
            inbox,
            state,
            next: 1,
            kept: VecDeque::new(),
            allowance,
            blocked: Vec::new(),
            leader: None,
            leads: false,
            leads_since: Instant::now(),
            had_leader_at: Instant::now(),
            mqtt_takeovers: mqtt::Takeovers::default(),
            early: Vec::new(),
            gathered: Vec::new(),
            entries: VecDeque::new(),
            send_again_at: None,
            compaction: Compaction::new(saved),
            look_at: Instant::now(),
            transfers: Transfers::default(),
            answers: Answers::default(),
            holders: Holders::default(),
            known_to_all: Index(0),
            lease: Lease::default(),
            refused: None,
            declared_queues: DeclaredQueues::default(),
            placement: PlacementState::default(),
            applied_early: Index(0),
            has_gaps: false,
            last_deletion: saved,
            has_unpublished_removal: false,
        }
    }

    /// Runs for as long as the node does.
    pub(crate) async fn run(mut self) {
        self.apply_placement();
        if !self.state.nodes.is_empty() {
            // A caller need not wait for an election.
            self.tell_nodes();
        }
        let mut inputs = Vec::new();
        loop {
            let take = poll_fn(|context| self.inbox.poll_take(context, &mut inputs));
            let ats = [Some(self.look_at), self.send_again_at, self.lease_deadline()];
            let at = ats.into_iter().flatten().min().unwrap_or(self.look_at);
            // In time or not: there may be something to take either way.
            let _ = timeout_at(at, take).await;
            for input in inputs.drain(..) {
                self.take(input);
            }
            self.end_turn();
            tokio::task::yield_now().await;
        }
    }

    fn take(&mut self, input: MetadataInput) {
        match input {
            MetadataInput::Change { change, reply_to: Some(reply_to) } => self.request(vec![(change, reply_to)]),
            MetadataInput::ChangeGroup(group) => self.request(group),
            MetadataInput::Change { change, reply_to: None } => self.keep(&change, None),
            // A request that waits for earlier changes waits for one of its own, behind them.
            MetadataInput::Barrier(reply_to) => self.keep(&of_nobody(ClusterOp::Nothing), Some(reply_to)),
            MetadataInput::AwaitPropagation(reply_to) => {
                self.answers.add(self.state.applied, Some(reply_to), Ok(Applied::Unchanged));
            }
            // It was elected, and will lead in a moment.
            MetadataInput::Forwarded(..) | MetadataInput::Progress(..) if !self.leads && self.leader.is_none() => {
                if self.early.len() < MAX_EARLY {
                    self.early.push(input);
                }
            }
            // The sender repeats the changes that are still valid when it has applied the deletion.
            MetadataInput::Forwarded(_, Some(applied)) if applied < self.last_deletion.0 => {}
            // A message can contain a group of changes, so it is not split.
            MetadataInput::Forwarded(items, _) if self.leads => self.gathered.push(decodable(&items).concat().into()),
            MetadataInput::Forwarded(..) => {}
            MetadataInput::IncarnationEnded => self.look_at = Instant::now(),
            MetadataInput::Link(member) => {
                self.compaction.tell_again();
                if self.leads {
                    let known = Progress::KnownToAll(self.known_to_all.0);
                    self.peers.send(member, &NodeMessage::Progress(known));
                }
                if self.leader == Some(member) {
                    self.greet_leader();
                    self.send_all_again();
                }
                self.exchange_states.link_opened(member, &self.shards);
            }
            MetadataInput::ExchangeStateSync(from, recall) => self.exchange_states.receive(from, recall, &self.shards),
            MetadataInput::CatchUp(reply_to) => self.lease.wait(self.peers.now(), reply_to),
            MetadataInput::Progress(from, progress) => self.progress(from, progress),
            MetadataInput::Group(event) => self.group_event(event),
            MetadataInput::StoreSnapshot => self.save(),
            MetadataInput::Stored(index, result) => self.stored(index, result),
        }
    }

    // ---- changes on their way -------------------------------------------------------------------------------------------

    fn end_turn(&mut self) {
        let now = Instant::now();
        if self.send_again_at.is_some_and(|at| at <= now) {
            self.send_again_at = None;
            // Further copies would only accumulate behind the entries that Raft has not accepted yet.
            if !self.leads || self.entries.is_empty() {
                self.send_all_again();
            }
        }
        if self.look_at <= now {
            self.look_at = now + LOOK_INTERVAL;
            self.release_log_files();
            self.retry_unstored_snapshot();
            self.resume_blocked();
            self.reconcile_members();
            self.update_placement();
            self.shards.enable_dispatch_after_upgrade();
            self.close_mqtt_without_leader(now);
            self.mqtt_takeovers.remove_abandoned();
        }
        self.look_after_leases();
        self.shards.metadata().set_propagating(!self.answers.is_known(self.state.applied));
        let gathered = std::mem::take(&mut self.gathered);
        if self.leads {
            self.propose(gathered);
        } else if let (Some(leader), false) = (self.leader, gathered.is_empty()) {
            let mut changes = Vec::new();
            for (position, item) in (1..).zip(&gathered) {
                changes.extend_from_slice(item);
                if changes.len() > ENTRY_BYTES || position == gathered.len() {
                    self.forward(leader, std::mem::take(&mut changes).into());
                }
            }
        }
        if self.kept.is_empty() {
            self.send_again_at = None;
        } else if self.send_again_at.is_none() {
            let steps = self.kept.iter().map(|kept| kept.item.len()).sum::<usize>() / SEND_AGAIN_BYTES;
            self.send_again_at = Some(now + SEND_AGAIN * (1 + steps.min(MAX_SEND_AGAIN_STEPS) as u32));
        }
        if self.compaction.has_grown() {
            self.save();
        }
    }

    /// Takes declares out for which there is no room.
    fn limit_queues(&mut self, bytes: &Bytes) -> Vec<Bytes> {
        let mut admitted = Vec::new();
        let mut items = Items(bytes);
        let mut rest = bytes.len();
        while let Some(item_read) = items.next() {
            let start = bytes.len() - std::mem::replace(&mut rest, items.0.len());
            let Ok((run, number, change)) = item_read else {
                // Who applies it says what is wrong.
                admitted.push(bytes.slice(start..));
                break;
            };
            let is_admitted =
                self.declared_queues.admit(self.shards.directory(), self.settings.limits, &change.vhost, &change.op);
            admitted.push(match is_admitted {
                true => bytes.slice(start..bytes.len() - rest),
                false => placeholder(run, number),
            });
        }
        admitted
    }

    fn propose(&mut self, gathered: Vec<Bytes>) {
        let mut entry = vec![FORMAT];
        for items in &gathered {
            self.limit_queues(items).iter().for_each(|item| entry.extend_from_slice(item));
            if entry.len() > ENTRY_BYTES {
                self.entries.push_back(payload(std::mem::replace(&mut entry, vec![FORMAT])));
            }
        }
        if entry.len() > 1 {
            self.entries.push_back(payload(entry));
        }
        if self.entries.is_empty() {
            return;
        }
        let (made, mut proposed) = (Vec::from_iter(self.entries.iter().cloned()), Vec::new());
        match self.group.propose(&mut self.entries, |each| proposed.push(each)) {
            Ok(()) => self.apply_early(&proposed, &made),
            Err(ProposeError::Busy | ProposeError::Transferring) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot propose metadata changes; retrying");
                self.entries.clear();
            }
        }
    }

    // ---- the group ----------------------------------------------------------------------------------------------------

    fn group_event(&mut self, event: GroupEvent) {
        match event {
            GroupEvent::Committed { entries, up_to } => {
                self.shards.metadata().set_propagating(true);
                self.compaction.applied(entries.iter().map(|entry| entry.payload.len()).sum());
                let recoveries = self.placement.stored.completed_recoveries();
                for entry in entries {
                    self.apply_entry(entry.index, &entry.payload);
                }
                if self.placement.is_stale {
                    self.apply_placement();
                }
                if self.placement.stored.completed_recoveries() > recoveries {
                    self.exchange_states.forget_keys(up_to.0, &self.shards);
                }
                self.state.applied = up_to;
                self.shards.directory().set_metadata_applied(up_to.0);
                self.group.applied(up_to);
                self.tell_leader(Progress::Applied(up_to.0));
            }
            GroupEvent::Leading { term, lease } => {
                tracing::info!(%term, "this node is now the metadata leader");
                self.shards.metadata().set_leader_lease(lease);
                (self.leads, self.leader, self.leads_since) = (true, None, Instant::now());
                self.withdraw_conclusions();
                self.holders.begin(self.peers.now(), self.lease_durations().awaited);
                self.declared_queues.clear();
                self.known_to_all = Index(0);
                if self.shards.directory().is_new() && !self.settings.begins_empty {
                    match first_changes(&self.settings, self.shards.directory()) {
                        // A later leader creates them itself, and an operator can have deleted the user since.
                        Ok(changes) => self.in_one_entry(|task| changes.iter().for_each(|it| task.conclude_change(it))),
                        Err(error) => {
                            tracing::error!(%error, "cannot create the default user; check default_user, default_pass and default_permissions")
                        }
                    }
                }
                if self.state.nodes.is_empty() {
                    // Each node corrects its own address later. Until then, `warrenmq recover` needs the configured one.
                    let (mut addresses, own) = (self.shards.membership().neighbours(), self.peers.own_record());
                    addresses.insert(own.name, own.address);
                    let mut founders = self.shards.membership().formation().founders();
                    founders.retain(|(member, _)| !self.state.forgotten.contains(&member.raw()));
                    if founders.len() > DEFAULT_REPLICATION_FACTOR && self.shards.directory().is_new() {
                        self.keep(&Change { vhost: "".into(), op: enable_default_factor().into() }, None);
                    }
                    for (member, name) in founders {
                        let address = addresses.remove(name.as_str()).unwrap_or_default();
                        let node = NodeRecord { name: name.into(), address };
                        self.keep(&of_nobody(ClusterOp::AddNode { member: member.raw(), node }), None);
                    }
                }
                if self.peers.has_links() && self.shards.directory().parameters().get("", "", CLUSTER_NAME).is_none() {
                    // One for all: each has its own in the configuration, if it says nothing.
                    let value = serde_json::Value::from(self.settings.cluster_name.as_str()).to_string().into();
                    let op = AdminOp::SetParameter { component: "".into(), name: CLUSTER_NAME.into(), value };
                    self.keep(&Change { vhost: "".into(), op: op.into() }, None);
                }
                if self.state.nodes.len() == 1 && !self.shards.directory().knows_metadata() {
                    self.delete_transient_exchanges();
                }
                self.look_at = Instant::now();
                self.tell_nodes();
                self.gathered.clear();
                self.send_all_again();
                std::mem::take(&mut self.early).into_iter().for_each(|input| self.take(input));
            }
            GroupEvent::Following { leader, .. } => {
                self.shards.metadata().set_leader_lease(LeaseTerm::default());
                self.leads = false;
                self.withdraw_conclusions();
                self.entries.clear();
                self.gathered.clear();
                self.declared_queues.clear();
                self.early.clear();
                self.leader = leader.filter(|&leader| leader != self.peers.me());
                self.tell_nodes();
                self.greet_leader();
                self.send_all_again();
            }
            // Questions that waited for it are answered in this turn.
            GroupEvent::Lease => {}
            GroupEvent::Superseded { first, last } => {
                let shards = Arc::clone(&self.shards);
                shards::discarded::save(&self.shards, METADATA, move |_| discarded::write_backup(&shards, first, last));
            }
            GroupEvent::Failed(fault) => {
                tracing::debug!(%fault, "metadata store stopped on this node");
                self.leads = false;
                self.shards.group_failed(&fault);
            }
            other => self.transfer_event(other),
        }
    }

    fn apply_entry(&mut self, index: Index, payload: &[u8]) {
        let items = match Items::new(payload) {
            Ok(items) => items,
            Err(error) => panic!("cannot decode metadata entry {index}: {error}"),
        };
        let mut batch: Vec<Logged> = Vec::new();
        for (place, item) in (0..).zip(items) {
            let (run, number, change) =
                item.unwrap_or_else(|error| panic!("cannot decode metadata entry {index}: {error}"));
            self.declared_queues.applied(&change.vhost, &change.op);
            let last = self.state.runs.entry(run).or_default();
            if !(number == *last + 1 || self.has_gaps && number > *last) {
                continue;
            }
            *last = number;
            let is_own = run == self.peers.incarnation();
            let kept = self.kept.pop_front_if(|kept| is_own && kept.number == number);
            let logged = Logged { change, id: QueueId(index.0 << PLACE_BITS | place), is_own, kept };
            if batch.last().is_some_and(|last| !last.is_applied_with(&logged)) {
                self.apply_batch(index, std::mem::take(&mut batch));
            }
            batch.push(logged);
        }
        self.apply_batch(index, batch);
        if self.has_unpublished_removal {
            self.tell_nodes();
        }
    }

    /// Applies one change or several consecutive declarations, and answers this node's requests.
    fn apply_batch(&mut self, index: Index, batch: Vec<Logged>) {
        let Some(first) = batch.first() else { return };
        let cause = first.cause();
        let results = match (batch.len() > 1).then(|| self.shards.directory().vhost(&first.change.vhost)).flatten() {
            Some(vhost) => {
                let ops = Vec::from_iter(batch.iter().map(|it| (&it.change.op, it.id)));
                self.apply_to_topology(&vhost, &ops, cause)
            }
            None => batch.iter().map(|it| self.apply(&it.change, it.id, cause)).collect(),
        };
        for (Logged { change, id, kept, .. }, result) in batch.into_iter().zip(results) {
            let Some(kept) = kept else { continue };
            if kept.reply_to.as_ref().is_some_and(|it| it.handle.is_released.load(Ordering::SeqCst)) {
                self.delete_if_exclusive(&change, local_queue(id));
            }
            let is_void = kept.validity == Validity::Withdrawn && change.op == ClusterOp::Nothing.into();
            self.answers.add(index, kept.reply_to, if is_void { Err(withdrawn()) } else { result });
        }
    }

    /// Deletes the queue that `change` created if it is exclusive. Its connection closed while the declare was in flight.
    fn delete_if_exclusive(&mut self, change: &Change, id: QueueId) {
        if let Op::Cluster(op) = &change.op
            && matches!(**op, ClusterOp::DeclareQueue { owner: Some(_), .. })
        {
            self.keep(&Change { vhost: change.vhost.clone(), op: Op::DeleteQueue { id } }, None);
        }
    }

    fn apply(&mut self, change: &Change, id: QueueId, cause: Cause<'_>) -> Result<Applied, Exception> {
        match &change.op {
            Op::Admin(op) => {
                let (applied, side_effects) = admin::apply(self.shards.directory(), &change.vhost, op)?;
                if let AdminOp::SetParameter { component, name, .. } | AdminOp::ClearParameter { component, name, .. } =
                    &**op
                {
                    self.placement.is_stale |=
                        **component == *metadata::PLACEMENT || name.starts_with(metadata::FORMER_CLUSTER_PREFIX);
                }
                let gone = side_effects.gone.clone();
                self.apply_side_effects(side_effects);
                if let Some(gone) = &gone {
                    self.withdraw_after_deletion(Index(metadata::index_of(id)), Some(gone));
                }
                if let Some(admin::Gone::User(user)) = gone {
                    self.delete_mqtt_sessions_of(&user, cause);
                }
                return Ok(applied);
            }
            Op::Cluster(change) => match **change {
                ClusterOp::Nothing => return Ok(Applied::Unchanged),
                ClusterOp::Rejected { ref reason } => {
                    let entry = metadata::index_of(id);
                    tracing::error!("skipped an invalid change in entry {entry} of the metadata log: {reason}");
                    return Ok(Applied::Unchanged);
                }
                ClusterOp::OwnerGone { run } => return Ok(self.forget_home(run, cause)),
                ClusterOp::AddNode { member, ref node } => {
                    // A removed member stays removed, unless it becomes the only one: after `warrenmq recover`, or a reset of all nodes.
                    if self.state.nodes.is_empty() {
                        self.state.forgotten.remove(&member);
                    }
                    if !self.state.forgotten.contains(&member) {
                        let is_new = self.state.nodes.insert(member, node.clone()).is_none();
                        if is_new && !matches!(cause, Cause::Elsewhere) {
                            crate::audit::Actor::internal().record("node.add", "", &node.name).succeeded();
                        }
                        self.tell_nodes();
                    }
                    return Ok(Applied::Changed);
                }
                ClusterOp::RemoveNode { member } => {
                    let found = self.state.nodes.remove(&member).is_some();
                    self.state.forgotten.insert(member);
                    self.has_unpublished_removal = true;
                    return Ok(if found { Applied::Changed } else { Applied::Unchanged });
                }
                ClusterOp::ReadmitNode { member, replacement } => {
                    return Ok(self.apply_readmission(member, replacement, cause));
                }
                _ => {}
            },
            _ => {}
        }
        let Some(vhost) = self.shards.directory().vhost(&change.vhost) else {
            let text = format!("vhost '{}' is down", change.vhost);
            return Err(Exception::new(amqp::ReplyCode::InternalError, text, amqp::MethodId::NONE));
        };
        if let Op::Cluster(op) = &change.op
            && let ClusterOp::Mqtt(op) = &**op
        {
            return self.apply_mqtt(&vhost, op, id, cause);
        }
        self.apply_to_topology(&vhost, &[(&change.op, id)], cause).pop().expect("every change has a result")
    }

    /// Applies changes under one lock, so that no message is routed by a part of them.
    fn apply_to_topology(
        &mut self,
        vhost: &Arc<Vhost>,
        ops: &[(&Op, QueueId)],
        cause: Cause<'_>,
    ) -> Vec<Result<Applied, Exception>> {
        let Self { shards, peers, state, .. } = self;
        let mut created = |record: &Arc<QueueRecord>, home: Option<&OwnerNode>| {
            if let Some(home) = home {
                state.homes.insert(record.id, *home);
            }
            shards.configure_stream(record);
            if home.is_none_or(|home| home.run == peers.incarnation()) {
                shards.queue_created(vhost, record);
            }
        };
        let outcomes = vhost.apply(cause, |topology| {
            let mut outcomes = Vec::with_capacity(ops.len());
            for &(op, id) in ops {
                let location_of = |home: &OwnerNode| state::location_of_owner(shards, home, id);
                topology.set_metadata_index(metadata::index_of(id));
                outcomes.push(apply_in_cluster(topology, op, id, local_queue(id), &location_of, &mut created));
            }
            outcomes
        });
        let mut results = Vec::with_capacity(ops.len());
        for (&(op, _), outcome) in ops.iter().zip(outcomes) {
            if let Ok((_, gone)) = &outcome {
                gone.iter().for_each(|record| self.forget(record));
                if let Op::DeclareQueue(declare) | Op::RecreateQueue { declare, .. } = op {
                    self.add_to_mqtt_session(vhost, &declare.name, cause);
                }
            }
            results.push(outcome.map(|(applied, _)| applied));
        }
        results
    }

    /// The record of a queue is gone: so is the queue, if it is not already.
    fn forget(&mut self, record: &QueueRecord) {
        self.shards.queue_deleted(record.location, record.id);
        let home = self.state.homes.remove(&record.id);
        topology::shrink_if_sparse(&mut self.state.homes);
        if home.is_none_or(|home| home.run == self.peers.incarnation()) {
            let delete = QueueOp::Delete { queue: record.id, if_unused: false, if_empty: false, token: None };
            self.shards.send_ops(self.shards.slot(record), vec![delete]);
        }
    }

    /// A run of a node has ended, and what lived in its memory with it.
    fn forget_home(&mut self, run: u64, cause: Cause<'_>) -> Applied {
        let lost: Vec<(QueueId, OwnerNode)> =
            self.state.homes.iter().filter(|(_, home)| home.run == run).map(|(queue, home)| (*queue, *home)).collect();
        let Some(&(_, home)) = lost.first() else { return Applied::Unchanged };
        let node = self.state.nodes.get(&home.member).map_or("", |node| &node.name);
        tracing::info!(
            node,
            queues = lost.len(),
            "deleted the transient queues of a node that is down or has restarted"
        );
        for (queue, _) in lost {
            let Some(vhost) = self.shards.directory().vhost_of(queue) else {
                // Its virtual host was deleted.
                self.state.homes.remove(&queue);
                continue;
            };
            let (record, orphans) = vhost.apply(cause, |topology| {
                let record = topology.delete_queue(queue);
                metadata::delete_used_up(topology);
                (record, topology.take_orphans())
            });
            orphans.iter().for_each(|orphan| self.forget(orphan));
            let Some(record) = record else { continue };
            self.forget(&record);
            // This node was taken for dead. A client would keep using its connection without the queue.
            if let Some(owner) = record.exclusive_owner.and_then(|owner| self.connections.lock().get(&owner.0).cloned())
            {
                owner.close_in_bulk(EXCLUSIVE_QUEUE_LOST.into());
            }
        }
        if let Some(member) = MemberId::from_raw(home.member).filter(|_| run != self.peers.incarnation()) {
            self.shards.mailbox(self.shards.table().remote_slot(member)).send(inboxes::ShardInput::Wake);
        }
        Applied::Changed
    }
}
