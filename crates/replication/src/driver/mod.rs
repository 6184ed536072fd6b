//! Passes timer ticks, link changes and received messages to the parts that handle them.

mod connect_retry;
mod connections;
mod foreign_callers;
mod peek;
mod receiver;
mod second_process;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster::MemberId;
use cluster::formation::Id;
use cluster::link::Established;
use cluster::wire::{Class, PeerMessage, encode_user};
use inboxes::{DirectReplies, FeatureLevel, LeaderInput, MetadataInput, ReplyKey, ShardAddress, ShardInput};
use parking_lot::Mutex;
use storage::Snapshots;
use topology::{QueueLocation, ShardId};

use self::foreign_callers::ForeignCallers;
use crate::groups::{Groups, removal_response};
use crate::log_host::SentTo;
use crate::membership::Membership;
use crate::membership::quorum_check::{cluster_of_request, quorum_response};
use crate::peers::{IncomingRequest, Peers};
use crate::time::ClusterTime;
use crate::transport::Link;
use crate::wire::{NodeMessage, PeerRequest};

/// How often a node broadcasts its status, which is also the heartbeat of its links.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// With a long election timeout, Raft ticks are seconds apart. A longer sleep would delay the status, and count as a process pause.
const MAX_TIMER_SLEEP: Duration = Duration::from_millis(100);

/// The tasks of the replication layer: its timer and its inter-node connections.
pub struct Driver {
    peers: Arc<Peers>,
    groups: Arc<Groups>,
    membership: Arc<Membership>,
    time: Arc<ClusterTime>,
    direct_replies: Arc<DirectReplies>,
    /// Held until all parts know of a link change, so that a link's end is never reported after its successor's start.
    /// Locked before everything else.
    link_changes: Mutex<()>,
    /// The neighbours whose last handshake failed because of a different cluster ID or secret.
    foreign_nodes: Mutex<BTreeSet<Box<str>>>,
    foreign_callers: Mutex<ForeignCallers>,
    /// The nodes that this node has first met in this run, and that have not announced its cluster.
    unverified_nodes: Mutex<BTreeSet<MemberId>>,
    /// The resource alarms in this node's status. The caller of [`Self::set_alarms`] defines the bits.
    alarms: AtomicU8,
    /// The free disk space in this node's status.
    free_bytes: AtomicU64,
}

impl std::fmt::Debug for Driver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver").field("me", &self.peers.me()).finish_non_exhaustive()
    }
}

impl Driver {
    /// The caller spawns [`Self::run_timer`] and [`Self::run_links`].
    pub fn new(membership: Arc<Membership>, direct_replies: Arc<DirectReplies>, snapshots: &Snapshots) -> Self {
        let groups = Arc::clone(membership.groups());
        Self {
            peers: Arc::clone(groups.peers()),
            time: Arc::new(ClusterTime::new(Arc::clone(&groups), snapshots.clone())),
            groups,
            membership,
            direct_replies,
            link_changes: Mutex::default(),
            foreign_nodes: Mutex::default(),
            foreign_callers: Mutex::default(),
            unverified_nodes: Mutex::default(),
            alarms: AtomicU8::new(0),
            free_bytes: AtomicU64::new(u64::MAX),
        }
    }

    /// The agreement on the cluster time.
    pub fn time(&self) -> &Arc<ClusterTime> {
        &self.time
    }

    /// Runs the Raft ticks, the status broadcast and failure detection until the node exits.
    pub async fn run_timer(self: Arc<Self>) {
        let Self { peers, groups, membership, .. } = &*self;
        let mut status_sent_at = Duration::ZERO;
        // All shards are checked once per status, and those without a leader at every tick.
        let mut leaderless = Vec::new();
        loop {
            peers.record_tick();
            if peers.now() >= status_sent_at + STATUS_INTERVAL {
                status_sent_at = peers.now();
                peers.broadcast(&self.status());
                membership.update_lost_voters();
                membership.poll_move_guard();
                self.time.update_time();
                leaderless = groups.table().shard_ids().collect();
            }
            if groups.tick(MAX_TIMER_SLEEP).await {
                self.time.continue_slew();
                membership.poll_restart_guard();
                groups.update_term_starts();
                let is_cut_off = self.is_cut_off();
                if is_cut_off || groups.is_draining(peers.me()) || groups.is_leaderless(durable::METADATA) {
                    peers.record_outage();
                }
                leaderless.retain(|&shard| groups.leader(shard).is_none());
                leaderless.iter().for_each(|&shard| groups.table().load(shard).record_outage(peers.now()));
                peers.expire_dead_nodes(is_cut_off, |member| {
                    groups.table().broadcast(|| ShardInput::Leader(LeaderInput::ForwarderLost(member)));
                    groups.metadata().send(MetadataInput::IncarnationEnded);
                });
            }
        }
    }

    /// Whether this node and the nodes that it communicates with are no majority of the metadata voters. A silent link does not count.
    fn is_cut_off(&self) -> bool {
        self.groups.inspect(|node| node.is_cut_off(durable::METADATA)) == Some(true)
    }

    /// Announces this node's resource alarms, so that the other nodes also block publishers.
    pub fn set_alarms(&self, alarms: u8) {
        if self.alarms.swap(alarms, Ordering::AcqRel) != alarms {
            self.peers.broadcast(&self.status());
        }
    }

    /// Sets the free disk space that the next status reports.
    pub fn set_free_bytes(&self, bytes: u64) {
        self.free_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The resource alarms that this node announces.
    pub fn own_alarms(&self) -> u8 {
        self.alarms.load(Ordering::Acquire)
    }

    fn status(&self) -> NodeMessage {
        // The memory and the disk of a standby must not block the cluster's publishers. That includes a new one that has no role yet.
        let me = self.peers.me();
        let votes = |group| {
            let configuration = self.groups.view(group).map(|view| view.configuration);
            configuration.is_some_and(|it| it.contains(me) && !it.learners.contains(&me))
        };
        let is_standby = self.peers.is_standby(me) || self.membership.wants_standby() && !self.groups.ids().any(votes);
        // A silent link does not show that its peer is running.
        let mut links = self.peers.connected();
        self.groups.inspect(|node| links.retain(|peer| !node.is_silent(*peer)));
        NodeMessage::NodeStatus {
            run: self.peers.incarnation(),
            alarms: if is_standby { 0 } else { self.own_alarms() },
            level: FeatureLevel::CURRENT,
            others: self.peers.known_levels(),
            histories: self.membership.restart_guard().histories(),
            has_data: self.groups.has_entries(durable::METADATA),
            free_bytes: Some(if is_standby { u64::MAX } else { self.free_bytes.load(Ordering::Relaxed) }),
            is_standby: self.membership.wants_standby(),
            // A node that reaches only a standby cannot serve its clients, so that link must not postpone its failure detection.
            links: if is_standby { Vec::new() } else { links },
            room_bytes: Some(self.peers.own_room_bytes()),
            may_be_outdated: !self.groups.metadata().holds_lease(),
        }
    }

    /// Starts to use an authenticated link. Returns `false` if another link to the node takes precedence.
    fn link_up(&self, link: &Arc<Link>, Established { node, name, .. }: &Established) -> bool {
        let Self { peers, groups, membership, .. } = self;
        let (member, _in_order) = (MemberId::of(*node), self.link_changes.lock());
        if !peers.add_link(*node, name, link) {
            return false;
        }
        peers.update(member, |peer| (peer.cluster, peer.wants_standby) = (None, None));
        tracing::info!(node = name, %member, "node up: this node is now linked to it");
        peers.broadcast(&self.status());
        peers.send(member, &membership.introduction(name));
        membership.formation().announce(|state| peers.send(member, &state));
        // Queries on the previous link may have been lost.
        for (number, ReplyKey(key)) in self.direct_replies.queries_to(member) {
            peers.send(member, &NodeMessage::IsRequester { number, key });
        }
        groups.with_node(|node, now| node.link_up(member, now));
        groups.table().broadcast(|| ShardInput::Link { member, is_up: true });
        groups.metadata().send(MetadataInput::Link(member));
        groups.repeat_announcements();
        true
    }

    /// Reports the end of a link, unless it has been replaced.
    fn link_down(&self, link: &Arc<Link>, Established { node, name, .. }: &Established, closed_by_peer: bool) {
        let (member, _in_order) = (MemberId::of(*node), self.link_changes.lock());
        if !self.peers.remove_link(member, link, closed_by_peer) {
            return;
        }
        tracing::warn!(node = name, %member, closed_by_peer, "node down: the inter-node connection is gone");
        self.groups.with_node(|node, now| node.link_down(member, closed_by_peer, now));
        self.membership.formation().link_down(*node);
        for (number, _) in self.direct_replies.queries_to(member) {
            self.direct_replies.answered(number, false);
        }
        self.groups.table().broadcast(|| ShardInput::Link { member, is_up: false });
        // The other nodes do not consider that node dead while this one reports a link to it.
        self.peers.broadcast(&self.status());
        self.groups.reschedule_tick();
    }

    /// Handles a message from the member `from`, whose UUID is `node`. Returns `None` if it is malformed.
    fn receive(&self, from: MemberId, node: Id, class: Class, bytes: &Bytes, sent_to: &mut SentTo) -> Option<()> {
        let Self { peers, groups, membership, direct_replies, .. } = self;
        let message = cluster::wire::decode(bytes, from, peers.me()).ok()?;
        // Metadata progress is a user message in the control class.
        if class != Class::User && !matches!(message, PeerMessage::User(_)) {
            if membership.accepts_raft_messages(from) {
                sent_to.durable |= message.replicates(|group| group != durable::METADATA);
                groups.receive(from, message);
            }
            return Some(());
        }
        let PeerMessage::User(bytes) = message else { return None };
        let (table, metadata) = (groups.table(), groups.metadata());
        let mut send = |address, memory, input| {
            let location = match address {
                ShardAddress::Memory => memory,
                ShardAddress::Durable(id) => (id.0 < ShardId::MAX_COUNT).then_some(QueueLocation::Durable(id))?,
            };
            *if address == ShardAddress::Memory { &mut sent_to.transient } else { &mut sent_to.durable } = true;
            groups.log_host().send(table, table.slot(location), input);
            Some(())
        };
        match NodeMessage::decode(&bytes).ok()? {
            NodeMessage::ToLeader { shard, session, request } => {
                let input = ShardInput::Leader(LeaderInput::Forwarded { from, session, request });
                send(shard, QueueLocation::LocalMemory(0), input)?;
            }
            NodeMessage::ToForwarder { shard, session, events } => {
                send(shard, QueueLocation::RemoteMemory(from.raw()), ShardInput::FromLeader { from, session, events })?;
            }
            NodeMessage::Changes(changes) => metadata.send(MetadataInput::Forwarded(changes, None)),
            NodeMessage::FencedChanges { applied, changes } => {
                metadata.send(MetadataInput::Forwarded(changes, Some(applied)))
            }
            NodeMessage::Progress(progress) => metadata.send(MetadataInput::Progress(from, progress)),
            NodeMessage::ExchangeStateSync(message) => metadata.send(MetadataInput::ExchangeStateSync(from, message)),
            NodeMessage::Formation(state) => membership.announcement_received(node, &state).then_some(())?,
            NodeMessage::Forgotten => membership.dismissal_received(from),
            NodeMessage::NodeStatus {
                run,
                alarms,
                level,
                others,
                histories,
                has_data,
                free_bytes,
                is_standby,
                links,
                room_bytes,
                may_be_outdated: _,
            } => {
                peers.links_reported(&links);
                let previous = peers.update(from, |peer| {
                    (peer.wants_standby, peer.links, peer.room_bytes) = (Some(is_standby), links, room_bytes);
                    (peer.alarms, peer.has_data, peer.free_bytes) = (alarms, has_data, free_bytes);
                    peer.is_status_current = true;
                    std::mem::replace(&mut peer.incarnation, run)
                });
                peers.levels_received(from, level, &others);
                membership.restart_guard().histories_received(from, &histories);
                self.time.request_clock(from);
                if previous != 0 && previous != run {
                    metadata.send(MetadataInput::IncarnationEnded);
                }
            }
            NodeMessage::Nodes(nodes) => {
                if let Some((_, address)) = nodes.first() {
                    peers.update(from, |peer| peer.address.clone_from(address));
                }
                membership.introduction_received(from, nodes);
            }
            NodeMessage::Request { number, request: PeerRequest::Quorum(body) } => {
                let formation = membership.formation();
                let is_foreign = |it: Id| it != formation.cluster_id() && !formation.former_ids().contains(&it);
                if !formation.is_forming()
                    && cluster_of_request(&body).is_some_and(is_foreign)
                    && let Some(name) = peers.name_of(from)
                {
                    self.foreign_callers.lock().record(&name, peers.now());
                }
                let piece = quorum_response(groups, &membership.shard_map(), &body);
                peers.send(from, &NodeMessage::Response { number, is_last: true, piece });
            }
            NodeMessage::Request { number, request: PeerRequest::Removal(body) } => {
                let piece = removal_response(groups, from, &body);
                peers.send(from, &NodeMessage::Response { number, is_last: true, piece });
            }
            NodeMessage::Shards(statuses) => statuses.into_iter().for_each(|it| groups.status_announced(from, it)),
            NodeMessage::Request { number, request } => {
                peers.request_received(IncomingRequest { from, number, request })
            }
            NodeMessage::Response { number, is_last, piece } => peers.response_received(from, number, is_last, &piece),
            NodeMessage::ClockRequest { sent_ms } => self.time.report_clock(from, sent_ms),
            NodeMessage::ClockReport(report) => self.time.clock_reported(from, report),
            NodeMessage::IsRequester { number, key } => {
                let response = NodeMessage::RequesterIs { number, exists: direct_replies.is_live(ReplyKey(key)) };
                // If the link is replaced in the meantime, the other node repeats its query.
                let (response, link) = (response.encode(), peers.link(from).as_ref().map(Arc::downgrade));
                direct_replies.when_ready(ReplyKey(key), move || {
                    if let Some(link) = link.and_then(|link| link.upgrade()) {
                        link.send(encode_user(response, Class::User));
                    }
                });
            }
            NodeMessage::RequesterIs { number, exists } => direct_replies.answered(number, exists),
            NodeMessage::DirectReply { key, message } => _ = direct_replies.deliver(ReplyKey(key), &message),
        }
        Some(())
    }
}
