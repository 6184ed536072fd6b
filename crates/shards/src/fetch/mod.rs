//! Fetches queue messages and stream chunks from other replicas. Catch-up and repair both use it.
//!
//! A replica supplies only data that passes its checksums. If its copy is corrupt, the next replica is asked. Data counts
//! as lost only after every other replica of the shard has reported that it has no intact copy.

pub(crate) mod protocol;
pub(crate) mod streams;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::MemberId;
use durable::shared_copy::Identity;
use durable::stored::Span;
use inboxes::FeatureLevel;
use queue::QueueId;
use replication::PeerRequest;
use storage::NewMessage;
use stream::Supply;
use topology::ShardId;

use crate::context::ShardContext;
use protocol::{Data, MAX_SPANS, Request, Response, Wanted};

/// The next replica is asked after this many election timeouts without a byte of the response.
const IDLE_ELECTION_TIMEOUTS: u32 = 5;
/// The shortest such timeout. A busy disk can delay a read for longer than a short election timeout.
const MIN_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Fetches the data of one shard.
pub(crate) struct Fetcher {
    pub(crate) context: Arc<ShardContext>,
    pub(crate) shard_id: ShardId,
    /// The data is live after this log entry.
    pub(crate) index: u64,
    /// The replica to ask first.
    pub(crate) preferred: Option<MemberId>,
}

/// The result for the first part of a list of spans.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// In order.
    pub(crate) messages: Vec<NewMessage>,
    /// The other messages of that part. The log removes them after [`Fetcher::index`], or they are lost on all replicas.
    pub(crate) absent: Vec<Span>,
}

impl Batch {
    /// The size of the messages.
    pub(crate) fn bytes(&self) -> usize {
        self.messages.iter().map(|message| message.body.len()).sum()
    }
}

/// One replica's response to a request for messages.
struct Supplied {
    is_current: bool,
    covered: Vec<Span>,
    messages: Vec<NewMessage>,
    /// The covered messages that another replica may have.
    unresolved: Vec<Span>,
}

/// Sends an encoded request, and returns the response.
async fn request(context: &ShardContext, source: MemberId, request: Bytes) -> Option<Bytes> {
    let peers = context.peers();
    let timeout = (peers.election_timeout() * IDLE_ELECTION_TIMEOUTS).max(MIN_IDLE_TIMEOUT);
    peers.request_data(source, PeerRequest::Fetch(request), timeout).await.map(Bytes::from)
}

/// The nodes that have a replica of a shard, or may have one.
///
/// This node's Raft configuration and its metadata can each be behind, so a member is omitted only if both omit it. A former replica
/// is no source, because it can have another history after a forced recovery of the shard.
pub(crate) fn possible_replicas(context: &ShardContext, shard: ShardId) -> Vec<MemberId> {
    let (configuration, mut nodes) = (context.groups().configuration(shard), context.peers().participants());
    if let Some(configuration) = configuration.filter(|it| !it.is_empty()) {
        let (map, leaving) = (context.membership().shard_map(), context.peers().leaving());
        let is_assigned = |node: MemberId| !leaving.contains(&node) && map.has_replica(shard, node) != Some(false);
        nodes.retain(|node| configuration.contains(*node) || is_assigned(*node));
    }
    nodes
}

/// The epoch of this node's replica. A returning node can have an earlier one without knowing it.
pub(crate) fn replica_epoch(context: &ShardContext, shard: ShardId) -> Option<u64> {
    context.groups().status(shard).map(|view| cluster::epoch_of(view.term))
}

/// The part of the requested spans that a response covers. `None` if it ends before the first message.
fn spans_before(spans: &[Span], rest: Option<(QueueId, u64)>) -> Option<Vec<Span>> {
    let mut covered = spans.to_vec();
    if let Some((queue, sequence)) = rest {
        covered.retain(|span| (span.queue, span.first) < (queue, sequence));
        let last = covered.last_mut()?;
        last.end = if last.queue == queue { last.end.min(sequence) } else { last.end };
    }
    Some(covered)
}

impl Fetcher {
    fn sources(&self) -> Vec<MemberId> {
        let (peers, replicas) = (self.context.peers(), possible_replicas(&self.context, self.shard_id));
        let (members, mut sources) = (peers.members(), peers.connected());
        // A node that joins does not know the members yet.
        sources.retain(|it| Some(*it) == self.preferred || replicas.contains(it) || !members.contains(it));
        sources.retain(|member| peers.peer_supports(*member, FeatureLevel::LARGE_CLUSTERS));
        sources.sort_by_key(|member| Some(*member) != self.preferred);
        sources
    }

    fn are_all_other_replicas(&self, asked: &[MemberId]) -> bool {
        let was_asked = |member: &MemberId| *member == self.context.peers().me() || asked.contains(member);
        self.context.directory().knows_metadata()
            && !asked.is_empty()
            && possible_replicas(&self.context, self.shard_id).iter().all(was_asked)
    }

    /// Whether a repaired node can have an intact copy of a message that is corrupt on all replicas. It supplies that copy only after its
    /// catch-up, and may not be a replica yet.
    async fn has_peer_with_kept_files(&self) -> bool {
        let peers = self.context.peers();
        for peer in peers.connected().into_iter().filter(|it| peers.peer_supports(*it, FeatureLevel::SHARED_FETCH)) {
            if self.request(peer, Wanted::KeptFiles).await.is_some_and(|it| matches!(it.data, Data::HasKeptFiles)) {
                return true;
            }
        }
        false
    }

    async fn request(&self, source: MemberId, wanted: Wanted) -> Option<Response> {
        let epoch = replica_epoch(&self.context, self.shard_id)?;
        let encoded = Request { shard_id: self.shard_id, index: self.index, wanted, epoch }.encode();
        Response::decode(&request(&self.context, source, encoded).await?)
    }

    async fn request_messages(&self, source: MemberId, spans: &[Span]) -> Option<Supplied> {
        let spans = &spans[..spans.len().min(MAX_SPANS)];
        let response = self.request(source, Wanted::Messages(spans.to_vec())).await?;
        let Response { is_current, data: Data::Messages { rest, unreadable, messages } } = response else {
            return None;
        };
        let covered = spans_before(spans, rest)?;
        let received = Span::list(messages.iter().map(Span::of));
        if !Span::subtract(&received, &covered).is_empty() {
            return None;
        }
        let lacking = Span::subtract(&covered, &received);
        let unresolved = match is_current {
            true => lacking.iter().flat_map(|span| span.within(&unreadable)).collect(),
            false => lacking,
        };
        Some(Supplied { is_current, covered, messages, unresolved })
    }

    async fn request_identities(&self, source: MemberId, spans: &[Span]) -> Option<(Vec<Span>, Vec<Identity>)> {
        let spans = &spans[..spans.len().min(MAX_SPANS)];
        let response = self.request(source, Wanted::Identities(spans.to_vec())).await?;
        let Response { is_current: true, data: Data::Identities { rest, identities, .. } } = response else {
            return None;
        };
        let covered = spans_before(spans, rest)?;
        let is_requested = identities.iter().all(|it| it.span().within(&covered).next().is_some());
        is_requested.then_some((covered, identities))
    }

    /// Asks which messages at the front of `spans` share a body, and advances `spans`. Returns that part and its identities, or `None`
    /// if the caller must try again later. If only nodes of an earlier release can have the messages, none of them has an identity.
    pub(crate) async fn identities(&self, spans: &mut Remaining) -> Option<(Vec<Span>, Vec<Identity>)> {
        let mut has_earlier_release = false;
        for source in self.sources() {
            if !self.context.peers().peer_supports(source, FeatureLevel::SHARED_FETCH) {
                has_earlier_release = true;
            } else if let Some((covered, identities)) = self.request_identities(source, spans.as_slice()).await {
                spans.advance(&covered);
                return Some((covered, identities));
            }
        }
        has_earlier_release.then(|| (spans.take_all(), Vec::new()))
    }

    /// Fetches about 1 MiB from the front of `spans`, and advances `spans`. Returns `None` if the caller must try again later.
    pub(crate) async fn messages(&self, spans: &mut Remaining, own_copy: OwnCopy) -> Option<Batch> {
        let mut supplied = self.ask_for_messages(spans).await?;
        let is_lost = |(supplied, asked): &(Supplied, Vec<MemberId>)| {
            own_copy == OwnCopy::Absent && !supplied.unresolved.is_empty() && self.are_all_other_replicas(asked)
        };
        if is_lost(&supplied) {
            if self.has_peer_with_kept_files().await {
                return None;
            }
            // A repaired node can have completed its catch-up since it was asked for the messages.
            supplied = self.ask_for_messages(spans).await?;
        } else if own_copy != OwnCopy::Intact && !supplied.0.unresolved.is_empty() {
            return None;
        }
        let (is_lost, (Supplied { covered, mut messages, unresolved, .. }, _)) = (is_lost(&supplied), supplied);
        let mut expected = covered.clone();
        if own_copy == OwnCopy::Intact {
            expected = Span::subtract(&covered, &unresolved);
        } else if let Some(span) = unresolved.first() {
            if !is_lost {
                return None;
            }
            let (queue, lost) = (span.queue, Span::count(&unresolved));
            tracing::error!(?queue, messages = lost, "messages are corrupt on every replica and are lost");
            let shard = self.shard_id;
            self.context
                .integrity()
                .record_loss(format!("At least {lost} messages of shard {shard} are corrupt on every replica"));
        }
        messages.sort_unstable_by_key(|message| (message.queue, message.sequence));
        spans.advance(&covered);
        Some(Batch { absent: Span::subtract(&expected, &Span::list(messages.iter().map(Span::of))), messages })
    }

    /// Asks one current replica for the front of `spans`, and the others for what it cannot read. Also returns the replicas that have answered.
    async fn ask_for_messages(&self, spans: &Remaining) -> Option<(Supplied, Vec<MemberId>)> {
        let sources = self.sources();
        let mut first = None;
        for &source in &sources {
            if let Some(supplied) = self.request_messages(source, spans.as_slice()).await.filter(|it| it.is_current) {
                first = Some((source, supplied));
                break;
            }
        }
        let (first, Supplied { covered, mut messages, mut unresolved, .. }) = first?;
        let mut asked = vec![first];
        for source in sources.into_iter().filter(|source| *source != first) {
            let mut unasked = Remaining::new(std::mem::take(&mut unresolved));
            while !unasked.is_empty()
                && let Some(supplied) = self.request_messages(source, unasked.as_slice()).await
            {
                unasked.advance(&supplied.covered);
                messages.extend(supplied.messages);
                unresolved.extend(supplied.unresolved);
            }
            asked.extend(unasked.is_empty().then_some(source));
            unresolved.extend(unasked.as_slice());
        }
        Some((Supplied { is_current: true, covered, messages, unresolved }, asked))
    }

    /// Fetches about 1 MiB of a stream. Returns `Corrupt` only if no replica has an intact copy, and `Unavailable` if the caller must
    /// try again later.
    pub(crate) async fn chunks(&self, stream: QueueId, offset: u64) -> Supply {
        match self.ask_for_chunks(stream, offset).await {
            Supply::Corrupt(_) if self.has_peer_with_kept_files().await => Supply::Unavailable,
            // A repaired node can have completed its catch-up since it was asked for the chunks.
            Supply::Corrupt(_) => self.ask_for_chunks(stream, offset).await,
            supply => supply,
        }
    }

    async fn ask_for_chunks(&self, stream: QueueId, offset: u64) -> Supply {
        let (mut asked, mut first_retained, mut next_intact) = (Vec::new(), None, None);
        let lower = |known: Option<u64>, other: u64| Some(known.map_or(other, |known| known.min(other)));
        for source in self.sources() {
            let response = self.request(source, Wanted::Chunks { stream, offset }).await;
            let Some(Response { is_current, data: Data::Chunks(supply) }) = response else { continue };
            match supply {
                Supply::Chunks { .. } => return supply,
                _ if !is_current => {}
                Supply::Expired(first) if first > offset => first_retained = lower(first_retained, first),
                Supply::Corrupt(next) if next > offset => next_intact = lower(next_intact, next),
                _ => continue,
            }
            asked.push(source);
        }
        match (first_retained, next_intact) {
            (Some(first), _) => Supply::Expired(first),
            (None, Some(next)) if self.are_all_other_replicas(&asked) => Supply::Corrupt(next),
            _ => Supply::Unavailable,
        }
    }

    /// What the replicas that have applied [`Self::index`] store at an offset: chunks if any has them, or else the first response.
    /// Returns `None` if the caller must try again later.
    pub(crate) async fn current_chunks(&self, stream: QueueId, offset: u64) -> Option<Supply> {
        let mut first = None;
        for source in self.sources() {
            let response = self.request(source, Wanted::Chunks { stream, offset }).await;
            let Some(Response { is_current: true, data: Data::Chunks(supply) }) = response else { continue };
            if matches!(supply, Supply::Chunks { .. }) {
                return Some(supply);
            }
            first = first.or(Some(supply));
        }
        first
    }
}

/// What a node has of the messages that it fetches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OwnCopy {
    /// It lacks them, their checksums fail, or an operator has declared their read error permanent.
    Absent,
    /// A read error hides them. It can be transient, so the messages are not lost even if no other replica has them.
    MayBeIntact,
    /// It has them, and fetches them for a comparison. A batch omits those that are corrupt on the other replicas.
    Intact,
}

/// A list of spans that is fetched from the front.
#[derive(Debug)]
pub(crate) struct Remaining {
    spans: Vec<Span>,
    next: usize,
}

impl Remaining {
    pub(crate) fn new(spans: Vec<Span>) -> Self {
        Self { spans, next: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.as_slice().is_empty()
    }

    /// Removes and returns the rest of the list.
    pub(crate) fn take_all(&mut self) -> Vec<Span> {
        self.spans.split_off(self.next)
    }

    fn as_slice(&self) -> &[Span] {
        &self.spans[self.next..]
    }

    /// `covered` is a prefix of the list. Its last span can be shorter than the original.
    fn advance(&mut self, covered: &[Span]) {
        let Some(last) = covered.last() else { return };
        self.next += covered.len() - 1;
        self.spans[self.next].first = last.end;
        self.next += usize::from(self.spans[self.next].end == last.end);
    }
}
