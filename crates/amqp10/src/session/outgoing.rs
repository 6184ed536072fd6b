//! Links on which the server sends.

use amqp::Outbox;
use bytes::BytesMut;

use super::{End, LinkFigures, LinkRequest, LinkState, Session};
use crate::convert::Payload;
use crate::encode;
use crate::error::{Condition, Error, Fault};
use crate::frame::{self, FrameKind};
use crate::performative::{LinkFlow, code};
use crate::value::Value;

/// The type code of `true`.
const TRUE: u8 = 0x41;

/// A link on which the server sends.
#[derive(Debug)]
pub(super) struct Outgoing {
    settled: bool,
    max_message_size: Option<u64>,
    /// Messages that were sent, or wait for the client's window, and credit that was given up.
    delivery_count: u32,
    /// Up to which count it may send.
    limit: u32,
    next_tag: u32,
}

/// What a client takes on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Credit {
    /// The link.
    pub handle: u32,
    /// The count of messages at which the credit is used up. Counts wrap around.
    pub limit: u32,
    /// What cannot be used at once is to be given up, and the client told.
    pub drain: bool,
    /// The client wants to be told how things are.
    pub echo: bool,
}

impl Credit {
    pub(super) fn new(link: LinkFlow) -> Self {
        let LinkFlow { handle, delivery_count, credit, drain, echo } = link;
        Self { handle, limit: delivery_count.unwrap_or(0).wrapping_add(credit), drain, echo }
    }
}

/// A message for the client.
#[derive(Debug)]
pub struct Parcel {
    /// The link that it goes over.
    pub handle: u32,
    /// Its number on the session.
    pub delivery_id: u32,
    /// The message.
    pub payload: Payload,
    /// What it counts for until it has gone out.
    pub cost: usize,
}

/// What waits for the client's window, with what belongs behind it.
#[derive(Debug)]
pub(super) enum Waiting {
    /// A message, or what is left of it.
    Message { parcel: Parcel, tag: Option<u32> },
    /// What is said of a link behind its messages.
    Flow(LinkState),
}

impl Session {
    /// Attaches a link on which the client receives. `offered`: what its source can do beyond what all can.
    pub fn attach_receiver(&mut self, link: &LinkRequest, source: End<'_>, offered: &[&str], out: &mut BytesMut) {
        self.answer_receiver(link, source, offered, out);
        let (settled, max_message_size) = (link.is_settled(), link.max_message_size);
        let outgoing = Outgoing { settled, max_message_size, delivery_count: 0, limit: 0, next_tag: 0 };
        self.ended.remove(&link.handle);
        self.outgoing.insert(link.handle, outgoing);
    }

    /// The client takes so much on a link.
    pub fn set_limit(&mut self, handle: u32, limit: u32) {
        if let Some(link) = self.outgoing.get_mut(&handle) {
            link.limit = limit;
        }
    }

    /// How many messages the client takes on a link.
    #[must_use]
    pub fn credit(&self, handle: u32) -> u32 {
        self.outgoing.get(&handle).map_or(0, Outgoing::credit)
    }

    /// Credit of a link was given up.
    pub fn give_up(&mut self, handle: u32, credit: u32) {
        if let Some(link) = self.outgoing.get_mut(&handle) {
            link.delivery_count = link.delivery_count.wrapping_add(credit);
        }
    }

    /// Tells the client how a link is, behind all messages for it. `available`: how many more there are; `is_active`: whether it is the one that gets messages, if it is to hear
    /// of that.
    pub fn tell_link(&mut self, handle: u32, available: u32, drain: bool, is_active: Option<bool>) {
        if let Some(link) = self.outgoing.get(&handle) {
            let (delivery_count, credit) = (link.delivery_count, link.credit());
            let state = LinkState { handle, delivery_count, credit, of_sender: Some((available, drain)), is_active };
            self.waiting.push_back(Waiting::Flow(state));
        }
    }

    /// Takes a message for the client. [`Session::pump`] sends it.
    ///
    /// # Errors
    /// The client does not take messages of this size: the session ends.
    pub fn send(&mut self, parcel: Parcel) -> Result<(), Fault> {
        let Some(link) = self.outgoing.get_mut(&parcel.handle) else { return Ok(()) };
        let size = parcel.payload.len() as u64;
        if let Some(max) = link.max_message_size.filter(|&max| size > max) {
            let text = format!("message size ({size} bytes) > maximum message size ({max} bytes)");
            return Err(Fault::Session(Error::new(Condition::MessageSizeExceeded, text)));
        }
        link.delivery_count = link.delivery_count.wrapping_add(1);
        let tag = (!link.settled).then_some(link.next_tag);
        link.next_tag = link.next_tag.wrapping_add(1);
        self.waiting.push_back(Waiting::Message { parcel, tag });
        Ok(())
    }

    /// Sends what the client's window allows. Returns what that counted for.
    pub fn pump(&mut self, out: &mut Outbox) -> usize {
        let mut cost = 0;
        while let Some(waiting) = self.waiting.pop_front() {
            match waiting {
                Waiting::Flow(state) => self.tell(out.buffer(), Some(&state)),
                Waiting::Message { mut parcel, tag } => {
                    while self.remote_window > 0 {
                        self.transfer_out(&mut parcel, tag, out);
                        if parcel.payload.is_empty() {
                            break;
                        }
                    }
                    if !parcel.payload.is_empty() {
                        self.waiting.push_front(Waiting::Message { parcel, tag });
                        return cost;
                    }
                    cost += parcel.cost;
                }
            }
        }
        cost
    }

    /// One frame of a message.
    fn transfer_out(&mut self, parcel: &mut Parcel, tag: Option<u32>, out: &mut Outbox) {
        let buffer = out.buffer();
        let start = frame::begin(buffer, FrameKind::Amqp, self.channel);
        encode::composite(buffer, code::TRANSFER, |transfer| {
            transfer.put(Value::Uint(parcel.handle)).put(Value::Uint(parcel.delivery_id));
            let tag_bytes = tag.map(u32::to_be_bytes);
            transfer.put(Value::Binary(tag_bytes.as_ref().map_or(&[], |tag| &tag[..]))).put(Value::Uint(0));
            transfer.put(Value::Bool(tag.is_none())).put(Value::Bool(false));
        });
        let head_bytes = buffer.len() - start;
        let room = self.max_frame_size.saturating_sub(head_bytes).max(1);
        let payload_bytes = parcel.payload.len().min(room);
        if payload_bytes < parcel.payload.len() {
            // The last field says whether more follows.
            *buffer.last_mut().expect("a transfer was written") = TRUE;
        }
        frame::end(buffer, start, payload_bytes);
        parcel.payload.take(payload_bytes, |piece| out.bytes(piece));
        self.remote_window -= 1;
        self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
    }

    /// Forgets what waits of a link. Returns what it counted for.
    pub(super) fn drop_waiting(&mut self, handle: u32) -> usize {
        let mut cost = 0;
        self.waiting.retain(|waiting| match waiting {
            Waiting::Message { parcel, .. } if parcel.handle == handle => {
                cost += parcel.cost;
                false
            }
            Waiting::Flow(state) => state.handle != handle,
            Waiting::Message { .. } => true,
        });
        cost
    }
}

impl Outgoing {
    pub(super) fn figures(&self) -> LinkFigures {
        LinkFigures {
            settled: Some(self.settled),
            max_message_size: self.max_message_size,
            delivery_count: self.delivery_count,
            credit: self.credit(),
            unconfirmed: 0,
        }
    }

    /// Counts wrap around, and a client may take credit back: what is behind the count is none.
    fn credit(&self) -> u32 {
        let credit = self.limit.wrapping_sub(self.delivery_count);
        if credit > u32::MAX / 2 { 0 } else { credit }
    }
}
