//! The open channels of a session, and the request that each one waits for.

use std::collections::BTreeSet;
use std::sync::Arc;

use amqp::{MethodId, ReplyCode};
use inboxes::ShardSlot;
use queue::{QueueId, SmallMap, Token};

use crate::error::{Refusal, Result, Wait};
use crate::output::Reply;
use crate::request::{BindingSpec, DeleteQueueSpec, ExchangeSpec, QueueSpec};

/// An authorized queue declaration whose name is final.
#[derive(Debug)]
pub(crate) struct QueueDeclaration {
    pub(crate) spec: QueueSpec,
    pub(crate) is_server_named: bool,
    /// The declaration has already waited for the deletion of an exclusive queue of its name.
    pub(crate) has_awaited_deletion: bool,
}

/// A request that waits for a shard or the metadata store. The variants that hold a whole request repeat it if the queue was
/// deleted or created in the meantime.
#[derive(Debug)]
pub(crate) enum Pending {
    /// The shard reports the counts of an existing queue.
    CountDeclared(Box<QueueDeclaration>),
    /// Another node reports the length of this existing stream.
    CountStream(Box<str>),
    /// The metadata store creates a queue.
    CreateQueue(Box<QueueDeclaration>),
    /// The declaration is repeated after earlier metadata changes.
    RedeclareQueue(Box<QueueDeclaration>),
    /// Another node reports whether the requester behind this direct reply address exists.
    FindRequester(Box<str>),
    Purge(Box<str>),
    DeleteQueue(QueueId, Box<DeleteQueueSpec>),
    /// The deletion of this queue is repeated after earlier metadata changes.
    RedeleteQueue(QueueId, Box<DeleteQueueSpec>),
    /// The declaration is repeated when the delayed exchange has its internal queues.
    RedeclareExchange(Box<ExchangeSpec>),
    Bind(Box<BindingSpec>),
    /// Any other metadata change, with its reply.
    Change(Box<Reply>),
    Get(Box<PendingGet>),
    Subscribe {
        queue: Box<str>,
        consumer: u32,
    },
    Unsubscribe {
        tag: Arc<str>,
        consumer: u32,
    },
    Count,
    /// The batches of this turn are being applied.
    Turn(u64, AfterTurn),
}

#[derive(Debug)]
pub(crate) struct PendingGet {
    pub(crate) name: Box<str>,
    pub(crate) queue: QueueId,
    pub(crate) queue_kind: topology::QueueKind,
    pub(crate) shard: ShardSlot,
    pub(crate) holder: u32,
    pub(crate) no_ack: bool,
}

/// What continues when a turn is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AfterTurn {
    Commit,
    Close,
    Release,
    /// The next step of a large settlement, when the adapter repeats its request.
    Settle,
}

impl Pending {
    /// Whether closing the connection first would lose a message, commit half of a transaction or leave the name of an exclusive
    /// queue locked.
    fn precedes_close(&self) -> bool {
        match self {
            Self::Get(get) => get.no_ack,
            Self::CreateQueue(declaration) => declaration.spec.exclusive,
            Self::Turn(..) => true,
            _ => false,
        }
    }

    /// Whether the request can remove messages or routes.
    fn is_destructive(&self, counts_subscriptions: bool) -> bool {
        match self {
            Self::Purge(_) | Self::DeleteQueue(..) | Self::RedeleteQueue(..) => true,
            Self::Get(_) => true,
            Self::Subscribe { .. } => counts_subscriptions,
            Self::Change(reply) => matches!(**reply, Reply::ExchangeDeleted | Reply::Unbound(_)),
            _ => false,
        }
    }
}

#[derive(Debug)]
struct Channel {
    /// Distinguishes this use of the channel number from earlier ones.
    epoch: u32,
    pending: Option<Pending>,
}

/// The table of open channels.
#[derive(Debug, Default)]
pub(crate) struct Channels {
    /// The box keeps the connection's task small.
    open: SmallMap<u16, Box<Channel>>,
    last_epoch: u32,
    /// The channels that began to wait for the current turn. They may have been closed since.
    awaiting_turn: BTreeSet<u16>,
    /// The channels whose request is a topology change.
    changing: BTreeSet<u16>,
}

impl Channels {
    pub(crate) fn numbers(&self) -> Vec<u16> {
        self.open.keys().copied().collect()
    }

    /// Opens a channel, or resets an open one. Late replies to its earlier requests are ignored.
    pub(crate) fn reset(&mut self, number: u16) {
        self.last_epoch = self.last_epoch.wrapping_add(1);
        self.changing.remove(&number);
        self.open.insert(number, Box::new(Channel { epoch: self.last_epoch, pending: None }));
    }

    /// Returns whether the channel was open.
    pub(crate) fn remove(&mut self, number: u16) -> bool {
        self.changing.remove(&number);
        self.open.remove(&number).is_some()
    }

    #[inline]
    pub(crate) fn epoch(&self, number: u16) -> Option<u32> {
        self.open.get(&number).map(|channel| channel.epoch)
    }

    #[inline]
    pub(crate) fn pending(&self, number: u16) -> Option<&Pending> {
        self.open.get(&number)?.pending.as_ref()
    }

    /// Checks that the channel is open and can take a request.
    #[inline]
    pub(crate) fn check_idle(&self, number: u16) -> Result {
        match self.open.get(&number).map(Box::as_ref) {
            Some(Channel { pending: None, .. }) => Ok(()),
            Some(_) => Err(Wait::Reply(number).into()),
            None => Err(not_open().into()),
        }
    }

    /// Records the request of an idle channel. The token identifies the channel and its epoch.
    pub(crate) fn begin(&mut self, number: u16, pending: Pending) -> Token {
        let channel = self.open.get_mut(&number).expect("requests run on open channels");
        match pending {
            Pending::Turn(..) => _ = self.awaiting_turn.insert(number),
            Pending::Change(_) | Pending::Bind(_) | Pending::DeleteQueue(..) => _ = self.changing.insert(number),
            _ => {}
        }
        channel.pending = Some(pending);
        Token(u64::from(channel.epoch) << 16 | u64::from(number))
    }

    /// The channel that issued this token, unless it was closed since.
    pub(crate) fn issuer(&self, token: Token) -> Option<u16> {
        let number = u16::try_from(token.0 & 0xFFFF).expect("16 bits");
        (u64::from(self.epoch(number)?) == token.0 >> 16).then_some(number)
    }

    pub(crate) fn finish(&mut self, number: u16) -> Option<Pending> {
        if self.changing.remove(&number) && self.changing.is_empty() {
            // An empty set keeps its last node.
            self.changing = BTreeSet::new();
        }
        self.open.get_mut(&number)?.pending.take()
    }

    /// A channel whose request must end before the connection closes.
    pub(crate) fn blocking_close(&self) -> Option<u16> {
        let blocks = |channel: &Channel| channel.pending.as_ref().is_some_and(Pending::precedes_close);
        self.open.iter().find(|(_, channel)| blocks(channel)).map(|(&number, _)| number)
    }

    /// Whether any channel waits for a request that can remove messages or routes.
    pub(crate) fn await_destructive_request(&self, counts_subscriptions: bool) -> bool {
        self.open
            .iter()
            .any(|(_, channel)| channel.pending.as_ref().is_some_and(|it| it.is_destructive(counts_subscriptions)))
    }

    /// Whether any channel waits for a topology change, such as the deletion of a queue.
    pub(crate) fn await_change(&self) -> bool {
        !self.changing.is_empty()
    }

    /// Takes the channels that wait for the current turn, with their epochs.
    pub(crate) fn take_awaiting_turn(&mut self, turn: u64) -> impl Iterator<Item = (u16, u32)> {
        let waits = move |channel: &&Channel| matches!(channel.pending, Some(Pending::Turn(id, _)) if id == turn);
        let (numbers, open) = (std::mem::take(&mut self.awaiting_turn), &self.open);
        numbers
            .into_iter()
            .filter_map(move |number| Some((number, open.get(&number).map(Box::as_ref).filter(waits)?.epoch)))
    }
}

pub(crate) fn not_open() -> Refusal {
    Refusal::new(ReplyCode::ChannelError, "expected 'channel.open'", MethodId::NONE)
}
