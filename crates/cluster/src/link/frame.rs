//! Multiplexes several traffic classes over one stream. The sender splits a message into fragments of at most 256 KiB, and selects a
//! class before each fragment. A heartbeat therefore waits for at most one fragment, regardless of the backlog.
//! Messages of one class stay in order, except that one with priority overtakes those that have not started. While messages of both
//! kinds are queued, each kind gets half of the bytes of the class.
//!
//! | bytes | field of a fragment |
//! |---|---|
//! | 4 | payload length |
//! | 4 | bytes of the message in later fragments |
//! | 1 | class |
//! | 3 | zeros |
//! | .. | payload |

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut, buf::Limit};

use crate::{
    input::Malformed,
    wire::{Class, MAX_MESSAGE_BYTES, Outgoing},
};

/// The maximum payload of a fragment, which takes two milliseconds at a gigabit per second. Each fragment costs the receiver a system
/// call, and a copy of the bytes that it reads with the header.
pub const FRAGMENT_BYTES: usize = 256 << 10;
const HEADER_BYTES: usize = 12;
/// The read size at a fragment boundary. It covers many small messages, and limits the copied part of a large one.
const READ_BYTES: usize = 16 << 10;

/// The fragments that each class may send per scheduling round. The control class has strict priority, because its messages are
/// small and carry no client data.
const WEIGHTS: [u32; 4] = [u32::MAX, 8, 8, 1];

/// How far the messages with priority may exceed their share of a class. It lets a burst of declarations pass together, and delays the
/// other messages by 50 ms at 10 Mbit/s.
const PRIORITY_BURST_BYTES: i64 = 64 << 10;

/// The limit of queued bytes per class. The outbox rejects further messages, and their senders must retry.
#[derive(Clone, Copy, Debug)]
pub struct OutboxLimits(pub [usize; 4]);

impl Default for OutboxLimits {
    fn default() -> OutboxLimits {
        // The last accepted message may exceed the limit. Otherwise a large message could never be sent.
        OutboxLimits([1 << 20, 16 << 20, 16 << 20, 2 << 20])
    }
}

/// The outgoing messages of a connection, queued by class.
#[derive(Debug, Default)]
pub struct Outbox {
    lanes: [Lane; 4],
    limits: OutboxLimits,
}

#[derive(Debug, Default)]
struct Lane {
    /// The messages without priority.
    messages: VecDeque<VecDeque<Bytes>>,
    /// Whether the partly sent message has priority, if there is one. The receiver assembles one message per class, so no other can
    /// overtake it.
    partial_has_priority: Option<bool>,
    /// The bytes sent with priority minus those sent without, since one of the two queues was last empty.
    priority_lead: i64,
    /// The messages with priority.
    priority_messages: VecDeque<VecDeque<Bytes>>,
    /// The bytes in `priority_messages`. The limit of the class applies to them separately.
    priority_bytes: usize,
    /// The bytes in both queues.
    bytes: usize,
    /// The total bytes that have left the lane.
    dequeued_bytes: u64,
    /// The fragments sent in the current scheduling round.
    fragments_sent: u32,
}

impl Lane {
    /// Whether the next fragment belongs to a message with priority.
    fn is_priority_next(&self) -> bool {
        let is_within_share = self.messages.is_empty() || self.priority_lead < PRIORITY_BURST_BYTES;
        self.partial_has_priority.unwrap_or(!self.priority_messages.is_empty() && is_within_share)
    }

    /// Accounts for a fragment that has left one of the queues.
    fn record_fragment(&mut self, has_priority: bool, length: usize) {
        self.bytes -= length;
        self.dequeued_bytes += length as u64;
        if has_priority {
            self.priority_bytes -= length;
            self.priority_lead = if self.messages.is_empty() { 0 } else { self.priority_lead + length as i64 };
        } else {
            self.priority_lead = if self.priority_messages.is_empty() { 0 } else { self.priority_lead - length as i64 };
        }
    }
}

impl Outbox {
    /// Creates an empty outbox.
    pub fn new(limits: OutboxLimits) -> Outbox {
        Outbox { limits, ..Outbox::default() }
    }

    /// Queues a message. Drops it and returns `false` if its class is full or its length is invalid.
    pub fn push(&mut self, message: Outgoing) -> bool {
        let length = message.len();
        let lane = &mut self.lanes[message.class as usize];
        let waiting = if message.has_priority { lane.priority_bytes } else { lane.bytes - lane.priority_bytes };
        if waiting >= self.limits.0[message.class as usize] || length == 0 || length > MAX_MESSAGE_BYTES {
            return false;
        }
        lane.bytes += length;
        let parts = message.parts.into_iter().filter(|part| !part.is_empty()).collect();
        if message.has_priority {
            lane.priority_bytes += length;
            lane.priority_messages.push_back(parts);
        } else {
            lane.messages.push_back(parts);
        }
        true
    }

    /// The queued bytes of all classes.
    pub fn waiting(&self) -> usize {
        self.lanes.iter().map(|lane| lane.bytes).sum()
    }

    /// The queued bytes of one class.
    pub fn waiting_in(&self, class: Class) -> usize {
        self.lanes[class as usize].bytes
    }

    /// The total bytes of one class that have left the outbox.
    pub fn dequeued_in(&self, class: Class) -> u64 {
        self.lanes[class as usize].dequeued_bytes
    }

    /// Removes the next fragment, and returns its buffers in write order. The result is empty if no message is queued.
    ///
    /// The payload has at most `limit` bytes. A slow connection uses smaller fragments.
    pub fn next_fragment(&mut self, limit: usize) -> Vec<Bytes> {
        let limit = limit.clamp(1, FRAGMENT_BYTES);
        let Some(class) = self.select_class() else { return Vec::new() };
        let lane = &mut self.lanes[class];
        lane.fragments_sent = lane.fragments_sent.saturating_add(1);
        let has_priority = lane.is_priority_next();
        let queue = if has_priority { &mut lane.priority_messages } else { &mut lane.messages };
        let message = queue.front_mut().expect("the selected class has a pending message");
        let mut parts = vec![Bytes::new()];
        let mut room = limit;
        while room > 0
            && let Some(mut part) = message.pop_front()
        {
            let piece = part.split_to(part.len().min(room));
            room -= piece.len();
            parts.push(piece);
            if !part.is_empty() {
                message.push_front(part);
            }
        }
        let rest: usize = message.iter().map(Bytes::len).sum();
        if rest == 0 {
            queue.pop_front();
        }
        lane.partial_has_priority = (rest > 0).then_some(has_priority);
        let length = limit - room;
        lane.record_fragment(has_priority, length);
        let mut header = [0; HEADER_BYTES];
        header[..4].copy_from_slice(&(length as u32).to_le_bytes());
        header[4..8].copy_from_slice(&(rest as u32).to_le_bytes());
        header[8] = class as u8;
        parts[0] = Bytes::copy_from_slice(&header);
        parts
    }

    /// Selects the class of the next fragment by weighted round robin.
    fn select_class(&mut self) -> Option<usize> {
        let has_data = |lane: &Lane| lane.bytes > 0;
        if has_data(&self.lanes[0]) {
            return Some(0);
        }
        for _ in 0..2 {
            let due = (1..self.lanes.len())
                .find(|&at| has_data(&self.lanes[at]) && self.lanes[at].fragments_sent < WEIGHTS[at]);
            if due.is_some() {
                return due;
            }
            // Every class with queued data has used its weight, so a new round starts.
            self.lanes.iter_mut().for_each(|lane| lane.fragments_sent = 0);
        }
        None
    }
}

/// Reassembles the incoming fragments of a connection into messages.
#[derive(Debug, Default)]
pub struct Inbox {
    /// The received bytes that have not been parsed.
    input: BytesMut,
    /// The incomplete message of each class.
    partial: [Partial; 4],
    /// The class of the incomplete fragment, and the length of its message at the end of that fragment.
    current_fragment: Option<(Class, usize)>,
}

#[derive(Debug, Default)]
struct Partial {
    bytes: BytesMut,
    /// The bytes of the message in later fragments.
    rest: usize,
}

impl Inbox {
    /// Appends bytes that were read from the socket.
    pub fn input(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// The buffer for the next read from the socket. A large payload is read directly into its message, which avoids a copy.
    pub fn space(&mut self) -> Limit<&mut BytesMut> {
        if let Some((class, end)) = self.current_fragment
            && self.input.is_empty()
        {
            let message = &mut self.partial[class as usize].bytes;
            let missing = end - message.len();
            message.reserve(missing);
            return message.limit(missing);
        }
        self.input.reserve(READ_BYTES);
        (&mut self.input).limit(READ_BYTES)
    }

    /// Removes and returns the next complete message.
    ///
    /// # Errors
    /// A fragment is malformed, or a message is too long. The caller must close the connection.
    pub fn next_message(&mut self) -> Result<Option<(Class, Bytes)>, Malformed> {
        loop {
            if let Some((class, end)) = self.current_fragment {
                let partial = &mut self.partial[class as usize];
                let missing = end - partial.bytes.len();
                let piece = self.input.split_to(missing.min(self.input.len()));
                partial.bytes.extend_from_slice(&piece);
                if piece.len() < missing {
                    return Ok(None);
                }
                self.current_fragment = None;
                if partial.rest == 0 {
                    return Ok(Some((class, std::mem::take(&mut partial.bytes).freeze())));
                }
            }
            let Some(header) = self.input.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
            let number = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
            let (length, rest) = (number(0) as usize, number(4) as usize);
            let class = Class::from_raw(header[8]).ok_or(Malformed("unknown message class"))?;
            if length > FRAGMENT_BYTES || length == 0 || header[9..] != [0; 3] {
                return Err(Malformed("invalid fragment header"));
            }
            let partial = &mut self.partial[class as usize];
            if partial.rest != 0 && partial.rest != length + rest {
                return Err(Malformed("message length does not match its header"));
            }
            if partial.bytes.len() + length + rest > MAX_MESSAGE_BYTES {
                return Err(Malformed("message is too long"));
            }
            self.input.advance(HEADER_BYTES);
            // Each message gets a buffer of its exact size, so it is never moved and keeps no other data in memory. The pages stay
            // untouched until their bytes arrive.
            partial.bytes.reserve(length + rest);
            partial.rest = rest;
            self.current_fragment = Some((class, partial.bytes.len() + length));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(class: Class, length: usize, fill: u8) -> Outgoing {
        let half = length / 2;
        Outgoing {
            class,
            has_priority: false,
            parts: vec![vec![fill; half].into(), Bytes::new(), vec![fill; length - half].into()],
        }
    }

    #[test]
    fn messages_arrive_complete_and_in_order_for_any_read_size() {
        let mut outbox = Outbox::new(OutboxLimits::default());
        let lengths = [1, 2, FRAGMENT_BYTES, FRAGMENT_BYTES + 1, 300_000];
        for (fill, length) in lengths.into_iter().enumerate() {
            assert!(outbox.push(message(Class::Append, length, fill as u8)));
        }
        let mut stream = Vec::new();
        loop {
            let parts = outbox.next_fragment(FRAGMENT_BYTES);
            if parts.is_empty() {
                break;
            }
            parts.iter().for_each(|part| stream.extend_from_slice(part));
        }
        assert_eq!(outbox.waiting(), 0);
        for piece in [1, 1000, 1 << 20] {
            let mut inbox = Inbox::default();
            let mut arrived = Vec::new();
            for bytes in stream.chunks(piece) {
                inbox.input(bytes);
                while let Some((class, bytes)) = inbox.next_message().unwrap() {
                    assert_eq!(class, Class::Append);
                    arrived.push((bytes[0], bytes.len()));
                }
            }
            // Repeats the input through the read buffer, as a socket does.
            let mut bytes = &stream[..];
            while !bytes.is_empty() {
                let mut space = inbox.space();
                let count = space.remaining_mut().min(bytes.len()).min(piece);
                space.put_slice(&bytes[..count]);
                bytes = &bytes[count..];
                while let Some((class, bytes)) = inbox.next_message().unwrap() {
                    assert_eq!(class, Class::Append);
                    arrived.push((bytes[0], bytes.len()));
                }
            }
            let expected: Vec<_> = lengths.iter().enumerate().map(|(fill, length)| (fill as u8, *length)).collect();
            assert_eq!(arrived, [&expected[..], &expected].concat());
        }
    }

    #[test]
    fn a_large_message_gets_a_buffer_of_its_size() {
        let (mut outbox, mut inbox, length) = (Outbox::default(), Inbox::default(), 6 << 20);
        outbox.push(message(Class::Append, length, 1));
        while outbox.waiting() > 0 {
            outbox.next_fragment(FRAGMENT_BYTES).iter().for_each(|part| inbox.input(part));
        }
        let (_, bytes) = inbox.next_message().unwrap().expect("the message is complete");
        assert_eq!(bytes.try_into_mut().expect("the buffer has one owner").capacity(), length);
    }

    #[test]
    fn a_heartbeat_overtakes_all_other_classes() {
        let mut outbox = Outbox::new(OutboxLimits::default());
        outbox.push(message(Class::Bulk, 1 << 20, 1));
        outbox.push(message(Class::Append, 1 << 20, 2));
        outbox.next_fragment(FRAGMENT_BYTES);
        outbox.push(message(Class::Control, 10, 3));
        assert_eq!(outbox.next_fragment(FRAGMENT_BYTES)[0][8], Class::Control as u8);
    }

    #[test]
    fn bulk_is_not_starved_by_entries() {
        let mut outbox = Outbox::new(OutboxLimits::default());
        outbox.push(message(Class::Bulk, 1 << 20, 1));
        outbox.push(message(Class::Append, 4 << 20, 2));
        let classes: Vec<u8> = (0..18).map(|_| outbox.next_fragment(FRAGMENT_BYTES)[0][8]).collect();
        assert_eq!(classes.iter().filter(|class| **class == Class::Bulk as u8).count(), 2);
    }

    #[test]
    fn backlogs_with_and_without_priority_get_equal_shares() {
        const BACKLOG_BYTES: usize = 4_000_000;
        for sizes in [[1000, 500_000], [500_000, 1000], [50_000, 50_000]] {
            let (mut outbox, mut inbox) = (Outbox::default(), Inbox::default());
            for (kind, size) in sizes.into_iter().enumerate() {
                let message = Outgoing { has_priority: kind == 1, ..message(Class::Append, size, kind as u8) };
                (0..BACKLOG_BYTES / size).for_each(|_| assert!(outbox.push(message.clone())));
            }
            let mut received = [0_usize; 2];
            while outbox.waiting() > 0 {
                outbox.next_fragment(16 << 10).iter().for_each(|part| inbox.input(part));
                while let Some((_, bytes)) = inbox.next_message().unwrap() {
                    received[usize::from(bytes[0])] += bytes.len();
                }
                let max_difference = sizes[0].max(sizes[1]) + PRIORITY_BURST_BYTES as usize;
                assert!(received[0].abs_diff(received[1]) <= max_difference, "{sizes:?}: {received:?}");
            }
            assert_eq!(received, [BACKLOG_BYTES; 2]);
        }
    }

    #[test]
    fn a_small_message_with_priority_is_not_delayed_by_an_earlier_large_one() {
        let mut outbox = Outbox::default();
        let with_priority = |length| Outgoing { has_priority: true, ..message(Class::Append, length, 1) };
        (0..10).for_each(|_| assert!(outbox.push(message(Class::Append, 100, 0))));
        assert!(outbox.push(with_priority(FRAGMENT_BYTES)));
        assert_eq!([(); 2].map(|()| outbox.next_fragment(FRAGMENT_BYTES)[1][0]), [1, 0]);
        assert!(outbox.push(with_priority(100)));
        assert_eq!(outbox.next_fragment(FRAGMENT_BYTES)[1][0], 1);
    }

    #[test]
    fn each_class_has_its_own_limit() {
        let mut outbox = Outbox::new(OutboxLimits([100; 4]));
        assert!(outbox.push(message(Class::User, 90, 1)));
        assert!(outbox.push(message(Class::User, 90, 1)));
        assert!(!outbox.push(message(Class::User, 1, 1)));
        assert!(outbox.push(message(Class::Control, 1, 1)), "the other classes are not full");
    }

    #[test]
    fn malformed_fragments_are_rejected() {
        let header = |length: usize, rest: usize, class: u8, zero: u8| {
            [&(length as u32).to_le_bytes()[..], &(rest as u32).to_le_bytes(), &[class, 0, 0, zero]].concat()
        };
        let inconsistent_length = [header(1, 5, 1, 0), vec![7], header(1, 5, 1, 0)].concat();
        let malformed = [
            header(1, 0, 9, 0),
            header(1, 0, 0, 2),
            header(0, 0, 0, 0),
            header(FRAGMENT_BYTES + 1, 0, 0, 0),
            header(1, MAX_MESSAGE_BYTES, 0, 0),
            inconsistent_length,
        ];
        for bytes in malformed {
            let mut inbox = Inbox::default();
            inbox.input(&bytes);
            assert!(inbox.next_message().is_err(), "{bytes:?}");
        }
    }
}
