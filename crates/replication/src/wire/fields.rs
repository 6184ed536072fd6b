//! The field types of inter-node messages.

use bytes::Bytes;
use inboxes::ShardAddress;
use queue::{Attempts, ConsumerId, Intervals, Message, MessageRef, QueueId, Token};
use storage::{GroupId, varint};

use super::{COPY_BELOW_BYTES, Read};

#[derive(Default)]
pub(super) struct Writer {
    parts: Vec<Bytes>,
    pub(super) open: Vec<u8>,
}

impl Writer {
    pub(super) fn byte(&mut self, byte: u8) {
        self.open.push(byte);
    }

    pub(super) fn flag(&mut self, flag: bool) {
        self.byte(u8::from(flag));
    }

    pub(super) fn number(&mut self, number: u64) {
        varint::put(&mut self.open, number);
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.open.extend_from_slice(bytes);
    }

    /// Writes 0 for `None`, and otherwise the number plus one.
    pub(super) fn option(&mut self, number: Option<u64>) {
        self.number(number.map_or(0, |number| number.saturating_add(1)));
    }

    pub(super) fn token(&mut self, token: Option<Token>) {
        self.flag(token.is_some());
        if let Some(token) = token {
            self.number(token.0);
        }
    }

    pub(super) fn request_header(&mut self, kind: u8, queue: QueueId, token: Token) {
        self.byte(kind);
        self.number(queue.0);
        self.number(token.0);
    }

    /// Writes 0 for the in-memory shard, and otherwise the shard's Raft group.
    pub(super) fn shard(&mut self, address: ShardAddress) {
        self.number(match address {
            ShardAddress::Memory => 0,
            ShardAddress::Durable(shard) => durable::shard_group(shard).0.into(),
        });
    }

    pub(super) fn consumer(&mut self, consumer: ConsumerId) {
        self.number(consumer.connection);
        self.number(u64::from(consumer.local));
    }

    pub(super) fn attempts(&mut self, attempts: Attempts) {
        self.number(u64::from(attempts.acquired));
        self.number(u64::from(attempts.failed));
    }

    pub(super) fn intervals(&mut self, intervals: &Intervals) {
        self.number(intervals.runs().len() as u64);
        for &(first, last) in intervals.runs() {
            self.number(first);
            self.number(last - first);
        }
    }

    pub(super) fn message(&mut self, message: &Message) {
        self.number(message.envelope().len() as u64);
        self.number(message.properties().len() as u64);
        self.number(message.len() as u64);
        self.open.extend_from_slice(message.envelope());
        self.open.extend_from_slice(message.properties());
        if message.body_len() < COPY_BELOW_BYTES {
            self.open.extend_from_slice(message.body_bytes());
        } else {
            self.shared(&message.body());
        }
    }

    pub(super) fn text(&mut self, text: &str) {
        self.byte(u8::try_from(text.len()).expect("names and addresses are short"));
        self.open.extend_from_slice(text.as_bytes());
    }

    pub(super) fn shared(&mut self, bytes: &Bytes) {
        self.parts.push(std::mem::take(&mut self.open).into());
        self.parts.push(bytes.clone());
    }

    pub(super) fn finish(mut self) -> Vec<Bytes> {
        self.parts.push(self.open.into());
        self.parts.retain(|part| !part.is_empty());
        self.parts
    }
}

pub(super) struct Reader<'a> {
    pub(super) frame: &'a Bytes,
    pub(super) rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(super) fn byte(&mut self) -> Read<u8> {
        let (&byte, rest) = self.rest.split_first()?;
        self.rest = rest;
        Some(byte)
    }

    pub(super) fn flag(&mut self) -> Read<bool> {
        match self.byte()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    pub(super) fn number(&mut self) -> Read<u64> {
        varint::take(&mut self.rest)
    }

    pub(super) fn as_<T: TryFrom<u64>>(&mut self) -> Read<T> {
        varint::take_as(&mut self.rest)
    }

    pub(super) fn bytes(&mut self) -> Read<&'a [u8]> {
        let length = self.as_()?;
        self.take(length)
    }

    fn take(&mut self, length: usize) -> Read<&'a [u8]> {
        let (bytes, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(bytes)
    }

    pub(super) fn reply_key(&mut self) -> Read<[u8; 22]> {
        self.take(22)?.try_into().ok()
    }

    pub(super) fn utf8(&mut self) -> Read<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    pub(super) fn option<T: TryFrom<u64>>(&mut self) -> Read<Option<T>> {
        match self.number()? {
            0 => Some(None),
            number => Some(Some(T::try_from(number - 1).ok()?)),
        }
    }

    pub(super) fn token(&mut self) -> Read<Option<Token>> {
        Some(if self.flag()? { Some(Token(self.number()?)) } else { None })
    }

    pub(super) fn shard(&mut self) -> Read<ShardAddress> {
        Some(durable::group_shard(GroupId(self.as_()?)).map_or(ShardAddress::Memory, ShardAddress::Durable))
    }

    pub(super) fn consumer(&mut self) -> Read<ConsumerId> {
        Some(ConsumerId { connection: self.number()?, local: self.as_()? })
    }

    pub(super) fn attempts(&mut self) -> Read<Attempts> {
        Some(Attempts { acquired: self.as_()?, failed: self.as_()? })
    }

    pub(super) fn intervals(&mut self) -> Read<Intervals> {
        let count: usize = self.as_()?;
        if count > self.rest.len() {
            return None;
        }
        let mut intervals = Intervals::default();
        for _ in 0..count {
            let first = self.number()?;
            // No queue has a longer range, and iterating over one would block the shard.
            let last = first.checked_add(self.number().filter(|&more| more < u64::from(u32::MAX))?)?;
            // The largest sequence is unused, so that every sequence has a successor.
            if last == u64::MAX {
                return None;
            }
            intervals.push_run(first, last);
        }
        Some(intervals)
    }

    /// The position of a message in the frame.
    pub(super) fn place(&mut self) -> Read<MessageRef> {
        let (envelope_bytes, properties_bytes, len): (u16, u32, u32) = (self.as_()?, self.as_()?, self.as_()?);
        let start = u32::try_from(self.frame.len() - self.rest.len()).ok()?;
        self.rest = self.rest.get(len as usize..)?;
        let place = MessageRef { buffer: 0, start, len, envelope_bytes, properties_bytes };
        place.resolve(std::slice::from_ref(self.frame)).map(|_| place)
    }

    /// The properties of a message that [`Self::place`] returned.
    pub(super) fn properties(&self, place: MessageRef) -> Read<&[u8]> {
        self.frame
            .get(place.start as usize + usize::from(place.envelope_bytes)..)?
            .get(..place.properties_bytes as usize)
    }

    pub(super) fn message(&mut self) -> Read<Message> {
        self.place()?.resolve(std::slice::from_ref(self.frame))
    }

    pub(super) fn text(&mut self) -> Read<Box<str>> {
        let length = self.byte()?;
        Some(std::str::from_utf8(self.take(length.into())?).ok()?.into())
    }

    pub(super) fn all(&mut self) -> Bytes {
        self.frame.slice_ref(std::mem::take(&mut self.rest))
    }
}
