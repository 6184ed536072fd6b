//! A session and its links as a state machine: frames and decisions of the server in, frames out. It knows no queue, no time and no socket.
//!
//! # Flow control
//!
//! Two counts hold messages back. The *windows* of a session count frames: each side says how many transfers it takes, and more when it has taken them. The
//! *credit* of a link counts messages: its receiver says how many it wants. What the client sends is counted here; how much credit the client gives is
//! handed to the broker, which has the messages ([`Credit`]), so that those which nobody asked for stay in their queue. What came out of it already, and finds
//! the client's window closed, waits here, in order, with the flows that speak of it.
//!
//! # Who settles
//!
//! A message that the client sends is *unsettled* until the server tells its outcome ([`Fate`]) in a `disposition`; as many as came in a row are told
//! together. A message for the client is unsettled until the client tells its outcome: that is the business of the broker, which has the messages, by the numbers that
//! it gave them.

mod incoming;
mod link;
mod outgoing;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::BytesMut;

pub use incoming::{Arrived, Fate};
pub use link::{End, LinkRequest};
pub use outgoing::{Credit, Parcel};

use crate::encode;
use crate::error::{Condition, Error, Fault};
use crate::frame::performative;
use crate::performative::{Begin, Flow, code};
use crate::value::Value;

/// Transfers that a client may send before it hears of more: each has a frame at most, which bounds what waits.
const INCOMING_WINDOW: u32 = 400;
/// Messages that a client may send on a new link before it hears of more.
pub const LINK_CREDIT: u32 = 170;
/// The most that it comes to on a link whose client has used all up while it waited for outcomes: the more a sync of the disk is for, the less each message costs.
const MOST_LINK_CREDIT: u32 = 16 * LINK_CREDIT;
/// The same of requests: each is answered before the next.
pub const REQUEST_CREDIT: u32 = 8;

/// A session.
#[derive(Debug)]
pub struct Session {
    channel: u16,
    handle_max: u32,
    /// Largest frame that the client takes, in bytes.
    max_frame_size: usize,
    next_incoming_id: u32,
    /// How many transfers more the client may send.
    incoming_window: u32,
    /// So many beyond that are on their way since the window was closed.
    margin: u32,
    /// The server takes no messages at present.
    is_closed: bool,
    /// The size of the incomplete messages when the closed session last granted a frame for them.
    partial_bytes: usize,
    next_outgoing_id: u32,
    /// How many transfers more the client takes.
    remote_window: u32,
    incoming: BTreeMap<u32, incoming::Incoming>,
    outgoing: BTreeMap<u32, outgoing::Outgoing>,
    /// Links that the server has ended, until the client knows: what it sent before means nothing.
    ended: BTreeSet<u32>,
    /// What waits for the client's window.
    waiting: VecDeque<outgoing::Waiting>,
    /// The requests since `waiting` was last empty or a waiting message was completed.
    waiting_responses: u32,
}

impl Session {
    /// A session that a client begins. `max_frame_size`: what the client takes; `is_closed`: the server takes no messages at present.
    #[must_use]
    pub fn new(channel: u16, begin: &Begin, handle_max: u32, max_frame_size: u32, is_closed: bool) -> Self {
        Self {
            channel,
            handle_max: begin.handle_max.map_or(handle_max, |max| max.min(handle_max)),
            max_frame_size: max_frame_size as usize,
            next_incoming_id: begin.next_outgoing_id,
            incoming_window: if is_closed { 0 } else { INCOMING_WINDOW },
            margin: 0,
            is_closed,
            partial_bytes: 0,
            next_outgoing_id: 0,
            remote_window: begin.incoming_window,
            incoming: BTreeMap::new(),
            outgoing: BTreeMap::new(),
            ended: BTreeSet::new(),
            waiting: VecDeque::new(),
            waiting_responses: 0,
        }
    }

    /// The number by which the client knows it.
    #[must_use]
    pub fn channel(&self) -> u16 {
        self.channel
    }

    /// How it is, in numbers.
    #[must_use]
    pub fn figures(&self) -> Figures {
        Figures {
            handle_max: self.handle_max,
            next_incoming_id: self.next_incoming_id,
            incoming_window: self.incoming_window,
            next_outgoing_id: self.next_outgoing_id,
            remote_incoming_window: self.remote_window,
        }
    }

    /// How one of its links is.
    #[must_use]
    pub fn link_figures(&self, handle: u32) -> Option<LinkFigures> {
        let of_sender = self.incoming.get(&handle).map(incoming::Incoming::figures);
        of_sender.or_else(|| self.outgoing.get(&handle).map(outgoing::Outgoing::figures))
    }

    /// Answers `begin`.
    pub fn begun(&self, out: &mut BytesMut) {
        performative(out, self.channel, code::BEGIN, |begin| {
            begin.put(Value::Ushort(self.channel)).put(Value::Uint(self.next_outgoing_id));
            begin.put(Value::Uint(self.incoming_window)).put(Value::Uint(u32::MAX)).put(Value::Uint(self.handle_max));
        });
    }

    /// Ends it, perhaps because of an error.
    pub fn end(channel: u16, error: Option<&Error>, out: &mut BytesMut) {
        performative(out, channel, code::END, |end| {
            if let Some(error) = error {
                end.write(|out| error.encode(out));
            }
        });
    }

    /// The server takes no messages any more, or takes them again.
    pub fn set_closed(&mut self, is_closed: bool, out: &mut BytesMut) {
        if is_closed == self.is_closed {
            return;
        }
        self.is_closed = is_closed;
        // What the client sent before it hears of this is taken.
        self.margin = if is_closed { self.incoming_window } else { 0 };
        self.allow_completions();
        self.incoming_window = if is_closed { u32::from(self.has_partial_progress()) } else { INCOMING_WINDOW };
        self.tell(out, None);
    }

    /// Takes what a `flow` says of the session, and hands on what it says of a link to the client.
    ///
    /// # Errors
    /// It speaks of transfers that were never sent, or of a link that is not there: the session ends.
    pub fn flow(&mut self, flow: &Flow) -> Result<Option<Credit>, Fault> {
        let seen = flow.next_incoming_id.unwrap_or(0);
        let on_their_way = self.next_outgoing_id.wrapping_sub(seen);
        if on_their_way > u32::MAX / 2 {
            let next = self.next_outgoing_id;
            let text = format!("next-incoming-id from FLOW ({seen}) leads next-outgoing-id ({next})");
            return Err(Fault::Session(Error::new(Condition::WindowViolation, text)));
        }
        self.remote_window = flow.incoming_window.saturating_sub(on_their_way);
        self.next_incoming_id = flow.next_outgoing_id;
        let Some(link) = flow.link else { return Ok(None) };
        if self.outgoing.contains_key(&link.handle) {
            return Ok(Some(Credit::new(link)));
        }
        if self.incoming.contains_key(&link.handle) || self.ended.contains(&link.handle) {
            // It says how many messages it has to send, or does not know yet that the link has ended.
            return Ok(None);
        }
        let text = format!("Unattached link handle: {}", link.handle);
        Err(Fault::Session(Error::new(Condition::UnattachedHandle, text)))
    }

    /// Ends a link with an error.
    pub fn fail(&mut self, handle: u32, error: &Error, out: &mut BytesMut) {
        detach(out, self.channel, handle, Some(error));
        self.ended.insert(handle);
    }

    /// Forgets a link. Returns whether it was there, and what was counted of its messages that waited here.
    pub fn forget(&mut self, handle: u32) -> Option<usize> {
        self.ended.remove(&handle);
        if self.incoming.remove(&handle).is_some() {
            return Some(0);
        }
        self.outgoing.remove(&handle)?;
        Some(self.drop_waiting(handle))
    }

    /// Answers a `detach`.
    pub fn detached(&self, handle: u32, closed: bool, out: &mut BytesMut) {
        performative(out, self.channel, code::DETACH, |detach| {
            detach.put(Value::Uint(handle)).put_some(closed.then_some(true));
        });
    }

    /// Appends a `flow` with the session's windows, and what `link` says of one.
    fn tell(&self, out: &mut BytesMut, link: Option<&LinkState>) {
        performative(out, self.channel, code::FLOW, |flow| {
            flow.put(Value::Uint(self.next_incoming_id)).put(Value::Uint(self.incoming_window));
            flow.put(Value::Uint(self.next_outgoing_id)).put(Value::Uint(u32::MAX));
            if let Some(link) = link {
                flow.put(Value::Uint(link.handle)).put(Value::Uint(link.delivery_count)).put(Value::Uint(link.credit));
                if let Some((available, drain)) = link.of_sender {
                    flow.put(Value::Uint(available)).put(Value::Bool(drain)).put(Value::Bool(false));
                }
                if let Some(is_active) = link.is_active {
                    let properties = |out: &mut BytesMut| {
                        encode::map(out, |map| _ = map.entry(Value::Symbol(ACTIVE), Value::Bool(is_active)))
                    };
                    flow.write(properties);
                }
            }
        });
    }
}

/// How a session is. Transfers are counted by their numbers, which wrap around.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Figures {
    /// Highest number of a link.
    pub handle_max: u32,
    /// The number of the client's next transfer.
    pub next_incoming_id: u32,
    /// How many transfers more the client may send.
    pub incoming_window: u32,
    /// The number of the server's next transfer.
    pub next_outgoing_id: u32,
    /// How many transfers more the client takes.
    pub remote_incoming_window: u32,
}

/// How a link is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkFigures {
    /// Whether messages are settled when they are sent; `None`: the sender says so with each.
    pub settled: Option<bool>,
    /// Largest message, in bytes; `None`: any.
    pub max_message_size: Option<u64>,
    /// Messages that were sent, and credit that was given up.
    pub delivery_count: u32,
    /// How many messages more its receiver takes.
    pub credit: u32,
    /// Messages whose outcome their sender was not told.
    pub unconfirmed: u32,
}

/// What a `flow` of ours says of a link.
#[derive(Clone, Copy, Debug)]
struct LinkState {
    handle: u32,
    delivery_count: u32,
    credit: u32,
    /// Where the server sends: how many messages there are, and whether unused credit is gone.
    of_sender: Option<(u32, bool)>,
    /// Where the client is to be told: whether it is the one that gets messages.
    is_active: Option<bool>,
}

/// The property of a link that says whether its receiver is the one that gets messages, as RabbitMQ 4.3 has it.
const ACTIVE: &str = "rabbitmq:active";

/// Appends a `detach` of ours.
fn detach(out: &mut BytesMut, channel: u16, handle: u32, error: Option<&Error>) {
    performative(out, channel, code::DETACH, |detach| {
        detach.put(Value::Uint(handle)).put(Value::Bool(true));
        if let Some(error) = error {
            detach.write(|out| error.encode(out));
        }
    });
}
