//! Encodes the inter-node messages that are not part of Raft. They travel as user messages of [`cluster::wire`], and
//! `docs/formats.md` has their layout.
//!
//! Numbers are varints. A decoded queue message references its frame instead of copying it. Every length is checked
//! against the frame, so a peer can cause neither a panic nor an unbounded allocation.

mod events;
mod fields;
mod ops;
#[cfg(test)]
mod round_trip;
mod run_history;
mod shard_status;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod version_1;

use bytes::Bytes;
use cluster::MemberId;
use cluster::wire::Class;
use inboxes::{Event, ExchangeStateSync, FeatureLevel, Progress, Request, ShardAddress};
use queue::{Batch, ConsumerSpec, Holding, Message, Op, QueueId};
use topology::{ExchangeState, ShardId, Stamp};

use self::events::{put_events, read_events};
use self::fields::{Reader, Writer};
use self::ops::{put_op, read_op};
pub(crate) use self::run_history::{REMEMBERED_RUNS, RunHistory};
pub use self::shard_status::ShardStatus;
use self::shard_status::{put_shard_status, read_shard_status};

/// A smaller message body is copied into the output. A larger one is referenced.
const COPY_BELOW_BYTES: usize = 4096;

/// The most nodes that one message lists: the members and the configured peers.
pub(crate) const MAX_NODES: usize = 2 * cluster::MAX_MEMBERS;

/// Bits of the alarm byte that announce the levels below [`FeatureLevel::NEGOTIATED`]. Nodes of those levels read only these bits.
const LEVEL_BITS: [(FeatureLevel, u8); 2] = [(FeatureLevel::STREAMS, 0x80), (FeatureLevel::ANNOTATIONS, 0x40)];

/// The first byte of each kind of [`PeerRequest`]. An admin request has none.
const STREAM_CHUNKS_TAG: u8 = 1;
const FETCH_TAG: u8 = 2;
pub(crate) const QUORUM_TAG: u8 = 3;
const REMOVAL_TAG: u8 = 4;

/// A request that expects a response. The component that serves it defines its body.
#[derive(Clone, Debug)]
pub enum PeerRequest {
    /// An administrative request, as JSON.
    Admin(Bytes),
    /// Requests chunks that repair a stream.
    StreamChunks(Bytes),
    /// Requests queue messages or stream chunks of a shard.
    Fetch(Bytes),
    /// Asks which Raft groups have a quorum without one member.
    Quorum(Bytes),
    /// Asks a group's leader to confirm that the sender has been removed from the group.
    Removal(Bytes),
}

impl PeerRequest {
    /// The request without its kind.
    pub fn body(&self) -> &Bytes {
        let (Self::Admin(body)
        | Self::StreamChunks(body)
        | Self::Fetch(body)
        | Self::Quorum(body)
        | Self::Removal(body)) = self;
        body
    }

    fn decode(bytes: Bytes) -> Self {
        match bytes.first() {
            Some(&STREAM_CHUNKS_TAG) => Self::StreamChunks(bytes.slice(1..)),
            Some(&FETCH_TAG) => Self::Fetch(bytes.slice(1..)),
            Some(&QUORUM_TAG) => Self::Quorum(bytes.slice(1..)),
            Some(&REMOVAL_TAG) => Self::Removal(bytes.slice(1..)),
            _ => Self::Admin(bytes),
        }
    }
}

/// A message between nodes.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum NodeMessage {
    /// From a forwarder to a shard's leader.
    ToLeader { shard: ShardAddress, session: u64, request: Request },
    /// From a shard's leader to a forwarder: events by connection.
    ToForwarder { shard: ShardAddress, session: u64, events: Vec<(u64, Event)> },
    /// To the metadata leader: changes in the form of a log entry, numbered within the sender's incarnation.
    Changes(Bytes),
    /// Changes that the leader must ignore if it has deleted a user or a virtual host after this metadata index.
    FencedChanges { applied: u64, changes: Bytes },
    /// The sender's state in cluster formation.
    Formation(Bytes),
    /// The sender's incarnation (`run`), resource alarms and feature level, the levels that it knows of other nodes, and the run histories
    /// that it knows, both by member id.
    NodeStatus {
        run: u64,
        alarms: u8,
        level: FeatureLevel,
        others: Vec<(u64, FeatureLevel)>,
        histories: Vec<(u64, RunHistory)>,
        /// The sender has received the cluster's metadata. Older nodes do not report it.
        has_data: bool,
        /// The free space of the sender's data directory. Older nodes do not report it.
        free_bytes: Option<u64>,
        /// The sender is configured as a standby. It is sent only together with `free_bytes`.
        is_standby: bool,
        /// The nodes to which the sender has a link. They are sent only together with `free_bytes`.
        links: Vec<MemberId>,
        /// The disk space that shard moves may use on the sender. It is sent only together with `free_bytes`. Older nodes do not report it.
        room_bytes: Option<u64>,
        /// The sender does not hold the metadata lease. It is sent only together with `room_bytes`. Older nodes do not report it.
        may_be_outdated: bool,
    },
    /// A message for the consumer that takes direct replies under this key.
    DirectReply { key: [u8; 22], message: Message },
    /// Metadata progress and leases.
    Progress(Progress),
    /// Names and addresses of the nodes that the sender knows, itself first.
    Nodes(Vec<(Box<str>, Box<str>)>),
    /// The receiver has been removed from the cluster.
    Forgotten,
    /// A request. The response repeats its number.
    Request { number: u64, request: PeerRequest },
    /// One piece of a response.
    Response { number: u64, is_last: bool, piece: Bytes },
    /// The state of deduplication and recent-history exchanges.
    ExchangeStateSync(ExchangeStateSync),
    /// Asks whether a consumer receives direct replies under this key.
    IsRequester { number: u64, key: [u8; 22] },
    /// The response to the query with this number.
    RequesterIs { number: u64, exists: bool },
    /// Requests a [`Self::ClockReport`]. `sent_ms` is the sender's monotonic clock.
    ClockRequest { sent_ms: u64 },
    /// The response to a clock request.
    ClockReport(ClockReport),
    /// The durable shards that the sender leads.
    Shards(Vec<ShardStatus>),
}

/// The clocks of a node.
#[derive(Clone, Copy, Debug)]
pub struct ClockReport {
    /// The value from the request.
    pub sent_ms: u64,
    /// The system clock, in milliseconds since the Unix epoch.
    pub system_ms: u64,
    /// The cluster time, if a majority has agreed on it.
    pub confirmed_ms: Option<u64>,
    /// The node should not lead, because its clock is far from that of the majority.
    pub is_outlier: bool,
}

/// A message is malformed, or is from a later release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode a message from another node")]
pub struct DecodeError;

type Read<T> = Option<T>;

impl NodeMessage {
    /// The traffic class for a receiver, whose feature levels `supports` reports.
    ///
    /// Metadata progress overtakes deliveries and publishes, because logins, confirms and declarations wait for it. It depends on the
    /// order of no other message.
    pub(crate) fn class(&self, supports: impl FnOnce(FeatureLevel) -> bool) -> Class {
        match self {
            Self::Progress(_) if supports(FeatureLevel::LEASE_PRIORITY) => Class::Control,
            _ => Class::User,
        }
    }

    /// Encodes the message as consecutive parts.
    pub fn encode(&self) -> Vec<Bytes> {
        let mut out = Writer::default();
        match self {
            Self::ToLeader { shard, session, request } => {
                out.byte(1);
                out.shard(*shard);
                out.number(*session);
                put_request(&mut out, request);
            }
            Self::ToForwarder { shard, session, events } => return encode_events(*shard, *session, events, false),
            Self::Changes(changes) => {
                out.byte(3);
                out.shared(changes);
            }
            Self::FencedChanges { applied, changes } => {
                out.byte(26);
                out.number(*applied);
                out.shared(changes);
            }
            Self::Formation(announcement) => {
                out.byte(4);
                out.shared(announcement);
            }
            Self::NodeStatus {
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
                may_be_outdated,
            } => {
                out.byte(5);
                out.number(*run);
                let bits = LEVEL_BITS.iter().filter(|(lowest, _)| level >= lowest);
                out.byte(bits.fold(*alarms, |byte, (_, bit)| byte | bit));
                // Older nodes ignore the bytes after the alarm byte.
                if *level >= FeatureLevel::NEGOTIATED {
                    out.byte(level.0);
                    out.number(others.len() as u64);
                    for (member, level) in others {
                        out.number(*member);
                        out.byte(level.0);
                    }
                    out.number(histories.len() as u64);
                    for &(member, RunHistory { starts, runs }) in histories {
                        [member, starts].into_iter().chain(runs).for_each(|number| out.number(number));
                    }
                    if *has_data || free_bytes.is_some() {
                        out.flag(*has_data);
                    }
                    free_bytes.iter().for_each(|&bytes| out.number(bytes));
                    if free_bytes.is_some() {
                        out.flag(*is_standby);
                        out.number(links.len().min(MAX_NODES) as u64);
                        links.iter().take(MAX_NODES).for_each(|member| out.number(member.raw()));
                        if let Some(bytes) = room_bytes {
                            out.number(*bytes);
                            out.flag(*may_be_outdated);
                        }
                    }
                }
            }
            Self::DirectReply { key, message } => {
                out.byte(6);
                out.open.extend_from_slice(key);
                out.message(message);
            }
            Self::Progress(progress) => {
                let (kind, numbers) = match *progress {
                    Progress::Applied(index) => (7, [Some(index), None]),
                    Progress::LeaseRequest { asked_at_us, applied } => (8, [Some(asked_at_us), Some(applied)]),
                    Progress::Lease { asked_at_us, applied } => (9, [Some(asked_at_us), Some(applied)]),
                    Progress::KnownToAll(index) => (10, [Some(index), None]),
                };
                out.byte(kind);
                numbers.into_iter().flatten().for_each(|number| out.number(number));
            }
            Self::Nodes(nodes) => {
                out.byte(11);
                nodes.iter().flat_map(|(name, address)| [name, address]).for_each(|text| out.text(text));
            }
            Self::Shards(statuses) => {
                out.byte(23);
                statuses.iter().for_each(|status| put_shard_status(&mut out, status));
            }
            Self::Forgotten => out.byte(12),
            Self::Request { number, request } => {
                out.byte(13);
                out.number(*number);
                match request {
                    PeerRequest::Admin(_) => {}
                    PeerRequest::StreamChunks(_) => out.byte(STREAM_CHUNKS_TAG),
                    PeerRequest::Fetch(_) => out.byte(FETCH_TAG),
                    PeerRequest::Quorum(_) => out.byte(QUORUM_TAG),
                    PeerRequest::Removal(_) => out.byte(REMOVAL_TAG),
                }
                out.shared(request.body());
            }
            Self::Response { number, is_last, piece } => {
                out.byte(14);
                out.number(*number);
                out.flag(*is_last);
                out.shared(piece);
            }
            Self::ExchangeStateSync(ExchangeStateSync::Request) => out.byte(15),
            Self::ExchangeStateSync(ExchangeStateSync::State { vhost, state }) => {
                out.byte(16);
                out.bytes(vhost.as_bytes());
                put_exchange_state(&mut out, state);
            }
            Self::ExchangeStateSync(ExchangeStateSync::Done) => out.byte(17),
            Self::ExchangeStateSync(ExchangeStateSync::Piece { number, offset, is_last, bytes }) => {
                out.byte(24);
                out.number(*number);
                out.number(*offset as u64);
                out.flag(*is_last);
                out.shared(bytes);
            }
            Self::ExchangeStateSync(ExchangeStateSync::Ack { number, resync_index }) => {
                out.byte(25);
                out.number(*number);
                out.number(*resync_index);
            }
            Self::IsRequester { number, key } => {
                out.byte(18);
                out.number(*number);
                out.open.extend_from_slice(key);
            }
            Self::RequesterIs { number, exists } => {
                out.byte(19);
                out.number(*number);
                out.flag(*exists);
            }
            Self::ClockRequest { sent_ms } => {
                out.byte(20);
                out.number(*sent_ms);
            }
            Self::ClockReport(ClockReport { sent_ms, system_ms, confirmed_ms, is_outlier }) => {
                out.byte(21);
                [*sent_ms, *system_ms, confirmed_ms.unwrap_or(0)].into_iter().for_each(|number| out.number(number));
                out.flag(*is_outlier);
            }
        }
        out.finish()
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// The frame is not a valid message.
    pub fn decode(frame: &Bytes) -> Result<Self, DecodeError> {
        let mut input = Reader { frame, rest: frame };
        read_message(&mut input).ok_or(DecodeError)
    }
}

/// Encodes a [`NodeMessage::ToForwarder`]. With `may_repeat`, which needs [`FeatureLevel::REPEATED_MESSAGES`], the deliveries of a
/// fanout share one copy of their message.
pub fn encode_events(shard: ShardAddress, session: u64, events: &[(u64, Event)], may_repeat: bool) -> Vec<Bytes> {
    let mut out = Writer::default();
    out.byte(2);
    out.shard(shard);
    out.number(session);
    put_events(&mut out, events, may_repeat);
    out.finish()
}

/// Encodes a borrowed batch as a [`NodeMessage::ToLeader`], with only its `wanted` ops.
pub fn encode_batch(
    shard: ShardAddress,
    session: u64,
    number: u64,
    batch: &Batch,
    wanted: impl Fn(&Op) -> bool,
) -> Vec<Bytes> {
    let mut out = Writer::default();
    out.byte(1);
    out.shard(shard);
    out.number(session);
    out.byte(2);
    put_batch(&mut out, number, batch, wanted);
    out.finish()
}

fn read_message(input: &mut Reader<'_>) -> Read<NodeMessage> {
    Some(match input.byte()? {
        1 => NodeMessage::ToLeader { shard: input.shard()?, session: input.number()?, request: read_request(input)? },
        2 => NodeMessage::ToForwarder { shard: input.shard()?, session: input.number()?, events: read_events(input)? },
        3 => NodeMessage::Changes(input.all()),
        26 => NodeMessage::FencedChanges { applied: input.number()?, changes: input.all() },
        4 => NodeMessage::Formation(input.all()),
        5 => read_status(input)?,
        6 => NodeMessage::DirectReply { key: input.reply_key()?, message: input.message()? },
        7 => NodeMessage::Progress(Progress::Applied(input.number()?)),
        8 => NodeMessage::Progress(Progress::LeaseRequest { asked_at_us: input.number()?, applied: input.number()? }),
        9 => NodeMessage::Progress(Progress::Lease { asked_at_us: input.number()?, applied: input.number()? }),
        10 => NodeMessage::Progress(Progress::KnownToAll(input.number()?)),
        11 => {
            let mut nodes = Vec::new();
            while !input.rest.is_empty() {
                if nodes.len() == MAX_NODES {
                    return None;
                }
                nodes.push((input.text()?, input.text()?));
            }
            NodeMessage::Nodes(nodes)
        }
        12 => NodeMessage::Forgotten,
        13 => NodeMessage::Request { number: input.number()?, request: PeerRequest::decode(input.all()) },
        14 => NodeMessage::Response { number: input.number()?, is_last: input.flag()?, piece: input.all() },
        15 => NodeMessage::ExchangeStateSync(ExchangeStateSync::Request),
        16 => NodeMessage::ExchangeStateSync(ExchangeStateSync::State {
            vhost: input.utf8()?.into(),
            state: read_exchange_state(input)?,
        }),
        17 => NodeMessage::ExchangeStateSync(ExchangeStateSync::Done),
        18 => NodeMessage::IsRequester { number: input.number()?, key: input.reply_key()? },
        19 => NodeMessage::RequesterIs { number: input.number()?, exists: input.flag()? },
        20 => NodeMessage::ClockRequest { sent_ms: input.number()? },
        21 => NodeMessage::ClockReport(ClockReport {
            sent_ms: input.number()?,
            system_ms: input.number()?,
            confirmed_ms: Some(input.number()?).filter(|&time_ms| time_ms != 0),
            is_outlier: input.flag()?,
        }),
        23 => {
            let mut statuses = Vec::new();
            while !input.rest.is_empty() {
                if statuses.len() == ShardId::MAX_COUNT as usize {
                    return None;
                }
                statuses.push(read_shard_status(input)?);
            }
            NodeMessage::Shards(statuses)
        }
        24 => NodeMessage::ExchangeStateSync(ExchangeStateSync::Piece {
            number: input.number()?,
            offset: input.as_()?,
            is_last: input.flag()?,
            bytes: input.frame.slice_ref(std::mem::take(&mut input.rest)),
        }),
        25 => NodeMessage::ExchangeStateSync(ExchangeStateSync::Ack {
            number: input.number()?,
            resync_index: input.number()?,
        }),
        _ => return None,
    })
}

/// Ignores trailing bytes, so that a later release can add fields.
fn read_status(input: &mut Reader<'_>) -> Read<NodeMessage> {
    let (run, mut alarms) = (input.number()?, input.byte()?);
    let (mut level, mut others, mut histories) = (FeatureLevel::BASE, Vec::new(), Vec::new());
    for (announced, bit) in LEVEL_BITS {
        if alarms & bit != 0 {
            (level, alarms) = (announced, alarms & !bit);
        }
    }
    if !input.rest.is_empty() {
        level = FeatureLevel(input.byte()?);
        for _ in 0..input.as_::<usize>().filter(|count| *count <= MAX_NODES)? {
            others.push((input.number()?, FeatureLevel(input.byte()?)));
        }
        for _ in 0..input.as_::<usize>().filter(|count| *count <= MAX_NODES)? {
            let (member, mut history) =
                (input.number()?, RunHistory { starts: input.number()?, ..RunHistory::default() });
            for run in &mut history.runs {
                *run = input.number()?;
            }
            histories.push((member, history));
        }
    }
    let has_data = !input.rest.is_empty() && input.byte()? == 1;
    let free_bytes = if input.rest.is_empty() { None } else { Some(input.number()?) };
    let is_standby = !input.rest.is_empty() && input.byte()? == 1;
    let count = if input.rest.is_empty() { 0 } else { input.as_::<usize>().filter(|count| *count <= MAX_NODES)? };
    let links = (0..count).map(|_| MemberId::from_raw(input.number()?)).collect::<Read<_>>()?;
    let room_bytes = if input.rest.is_empty() { None } else { Some(input.number()?) };
    let may_be_outdated = !input.rest.is_empty() && input.byte()? == 1;
    Some(NodeMessage::NodeStatus {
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
        may_be_outdated,
    })
}

/// The content of a sequence of [`ExchangeStateSync::Piece`] messages.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ExchangeStateBatch {
    /// The sender's applied metadata index before it read the states. They may belong to the predecessor of an exchange that was declared later.
    pub index_before_read: u64,
    /// The sender's applied metadata index after it read the states. A receiver that has applied less may not know the exchanges yet.
    pub metadata_index: u64,
    /// Each state with the name of its virtual host.
    pub states: Vec<(Box<str>, ExchangeState)>,
}

impl ExchangeStateBatch {
    /// Encodes the batch into one buffer.
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        out.number(self.index_before_read);
        out.number(self.metadata_index);
        for (vhost, state) in &self.states {
            let mut item = Writer::default();
            item.bytes(vhost.as_bytes());
            item.number(state.cutoff);
            item.number(state.stamps.len() as u64);
            for stamp in &state.stamps {
                item.number(stamp.time);
                item.number(stamp.origin);
            }
            put_exchange_state(&mut item, state);
            out.bytes(&item.finish().concat());
        }
        out.open.into()
    }

    /// Returns `None` if the batch is malformed.
    pub fn decode(frame: &Bytes) -> Option<Self> {
        let mut input = Reader { frame, rest: frame };
        let mut batch =
            Self { index_before_read: input.number()?, metadata_index: input.number()?, states: Vec::new() };
        while !input.rest.is_empty() {
            // A reader locates messages by their distance from the end of its frame.
            let item_frame = frame.slice_ref(input.bytes()?);
            let mut item = Reader { frame: &item_frame, rest: &item_frame };
            let vhost: Box<str> = item.utf8()?.into();
            let (cutoff, mut stamps) = (item.number()?, Vec::new());
            for _ in 0..item.number()? {
                stamps.push(Stamp { time: item.number()?, origin: item.number()? });
            }
            batch.states.push((vhost, ExchangeState { stamps, cutoff, ..read_exchange_state(&mut item)? }));
        }
        Some(batch)
    }
}

fn put_exchange_state(out: &mut Writer, state: &ExchangeState) {
    let ExchangeState { exchange, is_all, keys, messages, .. } = state;
    out.bytes(exchange.as_bytes());
    out.flag(*is_all);
    out.number(keys.len() as u64);
    for (key, until_ms) in keys {
        out.bytes(key);
        out.number(*until_ms);
    }
    messages.iter().for_each(|message| out.message(message));
}

fn read_exchange_state(input: &mut Reader<'_>) -> Read<ExchangeState> {
    let mut state = ExchangeState::of(&input.utf8()?.into());
    state.is_all = input.flag()?;
    let keys: usize = input.as_()?;
    for _ in 0..keys {
        state.keys.push((input.bytes()?.into(), input.number()?));
    }
    while !input.rest.is_empty() {
        state.messages.push(input.message()?);
    }
    Some(state)
}

fn put_request(out: &mut Writer, request: &Request) {
    match request {
        Request::Credit { consumer, limit } => {
            out.byte(6);
            out.consumer(*consumer);
            out.number(u64::from(*limit));
        }
        Request::Hello { run, term, holdings, credits, full_windows } => {
            if !full_windows.is_empty() {
                out.byte(8);
                out.number(full_windows.len() as u64);
                full_windows.iter().for_each(|connection| out.number(*connection));
            }
            if let Some(term) = term {
                out.byte(7);
                out.number(*term);
            } else {
                out.byte(if credits.is_empty() { 1 } else { 5 });
            }
            out.number(*run);
            if term.is_some() || !credits.is_empty() {
                out.number(credits.len() as u64);
            }
            for (consumer, limit) in credits {
                out.consumer(*consumer);
                out.number(u64::from(*limit));
            }
            for Holding { queue, consumer, spec, arrival, held } in holdings {
                out.number(queue.0);
                out.consumer(*consumer);
                out.number(*arrival);
                out.flag(spec.is_some());
                if let Some(spec) = spec {
                    put_spec(out, spec);
                }
                out.intervals(held);
            }
        }
        Request::Batch(batch) => {
            out.byte(2);
            put_batch(out, batch.number, batch, |_| true);
        }
        Request::Ended { connection } => {
            out.byte(3);
            out.number(*connection);
        }
        Request::Taken { connection, bytes } => {
            out.byte(4);
            out.number(*connection);
            out.number(*bytes);
        }
    }
}

fn read_request(input: &mut Reader<'_>) -> Read<Request> {
    Some(match input.byte()? {
        mut kind @ (1 | 5 | 7 | 8) => {
            let mut full_windows = Vec::new();
            if kind == 8 {
                for _ in 0..input.number()? {
                    full_windows.push(input.number()?);
                }
                kind = input.byte().filter(|kind| matches!(kind, 1 | 5 | 7))?;
            }
            let term = if kind == 7 { Some(input.number()?) } else { None };
            let run = input.number()?;
            let mut credits = Vec::new();
            for _ in 0..if kind == 1 { 0 } else { input.number()? } {
                credits.push((input.consumer()?, input.as_()?));
            }
            let mut holdings = Vec::new();
            while !input.rest.is_empty() {
                let (queue, consumer, arrival) = (QueueId(input.number()?), input.consumer()?, input.number()?);
                let spec = if input.flag()? { Some(read_spec(input)?) } else { None };
                holdings.push(Holding { queue, consumer, spec, arrival, held: input.intervals()? });
            }
            Request::Hello { run, term, holdings, credits, full_windows }
        }
        2 => Request::Batch(read_batch(input)?),
        3 => Request::Ended { connection: input.number()? },
        4 => Request::Taken { connection: input.number()?, bytes: input.number()? },
        6 => Request::Credit { consumer: input.consumer()?, limit: input.as_()? },
        _ => return None,
    })
}

fn put_batch(out: &mut Writer, number: u64, batch: &Batch, wanted: impl Fn(&Op) -> bool) {
    out.number(batch.connection);
    out.number(number);
    out.byte(u8::from(batch.urgent) | (u8::from(batch.logs_rejections) << 1));
    for op in batch.ops.iter().filter(|op| wanted(op)) {
        put_op(out, op, &batch.buffers);
    }
}

fn read_batch(input: &mut Reader<'_>) -> Read<Batch> {
    let (connection, number) = (input.number()?, input.number()?);
    let flags = input.byte().filter(|flags| *flags < 4)?;
    let (urgent, logs_rejections) = (flags & 1 != 0, flags & 2 != 0);
    let mut ops = Vec::new();
    while !input.rest.is_empty() {
        ops.push(read_op(input)?);
    }
    // The ops reference their messages in the frame.
    Some(Batch { connection, number, urgent, logs_rejections, ops, buffers: vec![input.frame.clone()] })
}

fn put_spec(out: &mut Writer, spec: &ConsumerSpec) {
    let ConsumerSpec { no_ack, exclusive, prefetch, priority } = spec;
    out.flag(*no_ack);
    out.flag(*exclusive);
    out.number(u64::from(*prefetch));
    out.number(u64::from(priority.cast_unsigned()));
}

fn read_spec(input: &mut Reader<'_>) -> Read<ConsumerSpec> {
    let (no_ack, exclusive, prefetch) = (input.flag()?, input.flag()?, input.as_()?);
    Some(ConsumerSpec { no_ack, exclusive, prefetch, priority: input.as_::<u32>()?.cast_signed() })
}
