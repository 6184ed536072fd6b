//! Links on which the client sends.

use std::borrow::Cow;

use bytes::BytesMut;

use super::{
    End, INCOMING_WINDOW, LINK_CREDIT, LinkFigures, LinkRequest, LinkState, MOST_LINK_CREDIT, REQUEST_CREDIT, Session,
};
use crate::encode;
use crate::error::{Condition, Error, Fault};
use crate::frame::performative;
use crate::performative::{Outcome, RECEIVER_SECOND, SENDER_SETTLED, SENDER_UNSETTLED, Transfer, code};
use crate::value::Value;

/// A link on which the client sends.
#[derive(Debug)]
pub(super) struct Incoming {
    /// How the client settles; `None`: it says so with each message.
    settles: Option<bool>,
    max_message_size: u64,
    max_credit: u32,
    delivery_count: u32,
    credit: u32,
    /// Messages whose outcome the client was not told.
    unconfirmed: u32,
    /// A message of which a part is there.
    partial: Option<Partial>,
    /// How many more messages of several frames the link may complete while its session is closed.
    completions: u8,
}

#[derive(Debug)]
struct Partial {
    delivery_id: u32,
    settled: bool,
    /// The number of bytes that have arrived, including those that the caller has taken out of `bytes`.
    size: usize,
    bytes: Vec<u8>,
}

/// A message that is all there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arrived<'a> {
    /// The link that it came on.
    pub handle: u32,
    /// Its number on the session.
    pub delivery_id: u32,
    /// Its name on the link.
    pub delivery_tag: Cow<'a, [u8]>,
    /// The client does not wait for its outcome.
    pub settled: bool,
    /// The message.
    pub message: Cow<'a, [u8]>,
}

/// What became of a message that the client sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// All queues have it.
    Accepted,
    /// No queue wanted it.
    Released,
    /// It was refused.
    Rejected(Error),
}

impl Session {
    /// Attaches a link on which the client sends.
    pub fn attach_sender(
        &mut self,
        link: &LinkRequest,
        target: End<'_>,
        offered: &[&str],
        max_message_size: u64,
        out: &mut BytesMut,
    ) {
        self.answer_sender(link, target, offered, max_message_size, out);
        self.add_incoming(link, max_message_size, LINK_CREDIT, out);
    }

    /// Attaches a link on which the client sends requests.
    pub fn attach_requests(&mut self, link: &LinkRequest, max_message_size: u64, out: &mut BytesMut) {
        self.answer_sender(link, End::AsAsked, &[], max_message_size, out);
        self.add_incoming(link, max_message_size, REQUEST_CREDIT, out);
    }

    fn add_incoming(&mut self, link: &LinkRequest, max_message_size: u64, credit: u32, out: &mut BytesMut) {
        let delivery_count = link.initial_delivery_count;
        let settles = match link.sender_settles {
            Some(SENDER_SETTLED) => Some(true),
            Some(SENDER_UNSETTLED) => Some(false),
            _ => None,
        };
        let incoming = Incoming {
            settles,
            max_message_size,
            max_credit: credit,
            delivery_count,
            credit,
            unconfirmed: 0,
            partial: None,
            completions: 0,
        };
        self.ended.remove(&link.handle);
        self.incoming.insert(link.handle, incoming);
        self.tell(
            out,
            Some(&LinkState { handle: link.handle, delivery_count, credit, of_sender: None, is_active: None }),
        );
    }

    /// Takes a `transfer`. Returns the message when it is all there.
    ///
    /// # Errors
    /// The client sends what it may not: the link or the session ends.
    #[inline]
    pub fn transfer<'a>(&mut self, transfer: &Transfer<'a>, payload: &'a [u8]) -> Result<Option<Arrived<'a>>, Fault> {
        self.count_transfer()?;
        let handle = transfer.handle;
        if self.ended.contains(&handle) {
            return Ok(None);
        }
        let Some(link) = self.incoming.get_mut(&handle) else {
            let text = format!("Unknown link handle: {handle}");
            return Err(Fault::Session(Error::new(Condition::UnattachedHandle, text)));
        };
        if transfer.aborted {
            link.partial = None;
            return Ok(None);
        }
        link.take(transfer, payload)
    }

    /// The buffer of a link's incomplete message. A caller that empties it must prepend those bytes to [`Arrived::message`].
    pub fn partial_mut(&mut self, handle: u32) -> Option<&mut Vec<u8>> {
        Some(&mut self.incoming.get_mut(&handle)?.partial.as_mut()?.bytes)
    }

    /// One transfer less that the client may send.
    #[inline]
    fn count_transfer(&mut self) -> Result<(), Fault> {
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        if let Some(left) = self.incoming_window.checked_sub(1) {
            self.incoming_window = left;
        } else if let Some(left) = self.margin.checked_sub(1) {
            self.margin = left;
        } else {
            let text = "incoming window violation (tolerated excess tranfers: 0)";
            return Err(Fault::Session(Error::new(Condition::WindowViolation, text)));
        }
        Ok(())
    }

    /// A message was handled; `is_unconfirmed`: the client will be told of its outcome later. Gives the client new credit when half of it is used up.
    #[inline]
    pub fn handled(&mut self, handle: u32, is_unconfirmed: bool, out: &mut BytesMut) {
        if let Some(link) = self.incoming.get_mut(&handle) {
            link.delivery_count = link.delivery_count.wrapping_add(1);
            link.credit = link.credit.saturating_sub(1);
            link.unconfirmed += u32::from(is_unconfirmed);
            self.grant(handle, out);
        }
    }

    /// The outcomes of so many messages of a link are known.
    pub fn confirmed(&mut self, handle: u32, messages: u32, out: &mut BytesMut) {
        if let Some(link) = self.incoming.get_mut(&handle) {
            if link.credit == 0 {
                link.max_credit = (link.max_credit * 2).min(MOST_LINK_CREDIT);
            }
            link.unconfirmed = link.unconfirmed.saturating_sub(messages);
            self.grant(handle, out);
        }
    }

    #[inline]
    fn grant(&mut self, handle: u32, out: &mut BytesMut) {
        let Some(link) = self.incoming.get_mut(&handle) else { return };
        if link.credit > link.max_credit / 2 || link.unconfirmed >= link.max_credit {
            return;
        }
        link.credit = link.max_credit;
        let state = LinkState {
            handle,
            delivery_count: link.delivery_count,
            credit: link.credit,
            of_sender: None,
            is_active: None,
        };
        self.tell(out, Some(&state));
    }

    /// Opens the session's window again when half of it is used up. Comes behind what is said of a transfer.
    #[inline]
    pub fn replenish(&mut self, out: &mut BytesMut) {
        if !self.is_closed && self.incoming_window <= INCOMING_WINDOW / 2 {
            // It grows with the credit of busy links, which it would hold back otherwise.
            self.incoming_window = self.incoming.values().map(|link| link.max_credit).fold(INCOMING_WINDOW, u32::max);
            self.tell(out, None);
        } else if self.is_closed && self.incoming_window == 0 && self.has_partial_progress() {
            self.incoming_window = 1;
            self.tell(out, None);
        }
    }

    /// Lets each link complete its current message, and one that is in flight, although the session is closed.
    pub(super) fn allow_completions(&mut self) {
        self.partial_bytes = 0;
        self.incoming.values_mut().for_each(|link| link.completions = 2);
    }

    /// Whether such incomplete messages exist, and have changed since the last call. Only their remaining frames can free their memory, so a
    /// closed session still accepts those, one at a time.
    pub(super) fn has_partial_progress(&mut self) -> bool {
        let links = self.incoming.values().filter(|link| link.completions > 0);
        let bytes = links.filter_map(|link| link.partial.as_ref()).map(|it| it.size).sum();
        std::mem::replace(&mut self.partial_bytes, bytes) != bytes && bytes > 0
    }

    /// Tells the client what became of messages, in the order of their numbers. Those in a row that fared the same are told together.
    pub fn tell_fates<'f>(&self, fates: impl Iterator<Item = (u32, &'f Fate)>, out: &mut BytesMut) {
        let mut run: Option<(u32, u32, &Fate)> = None;
        for (id, fate) in fates {
            run = match run {
                Some((first, last, same)) if last.wrapping_add(1) == id && same == fate => Some((first, id, same)),
                Some((first, last, other)) => {
                    self.tell_fate(first, last, other, out);
                    Some((id, id, fate))
                }
                None => Some((id, id, fate)),
            };
        }
        if let Some((first, last, fate)) = run {
            self.tell_fate(first, last, fate, out);
        }
    }

    fn tell_fate(&self, first: u32, last: u32, fate: &Fate, out: &mut BytesMut) {
        performative(out, self.channel, code::DISPOSITION, |disposition| {
            disposition.put(Value::Bool(true)).put(Value::Uint(first)).put_some((last != first).then_some(last));
            disposition.put(Value::Bool(true)).write(|out| match fate {
                Fate::Accepted => encode::composite(out, Outcome::ACCEPTED, |_| ()),
                Fate::Released => encode::composite(out, Outcome::RELEASED, |_| ()),
                Fate::Rejected(error) => {
                    encode::composite(out, Outcome::REJECTED, |rejected| _ = rejected.write(|out| error.encode(out)));
                }
            });
        });
    }
}

impl Incoming {
    pub(super) fn figures(&self) -> LinkFigures {
        LinkFigures {
            settled: self.settles,
            max_message_size: Some(self.max_message_size),
            delivery_count: self.delivery_count,
            credit: self.credit,
            unconfirmed: self.unconfirmed,
        }
    }

    #[inline]
    fn take<'a>(&mut self, transfer: &Transfer<'a>, payload: &'a [u8]) -> Result<Option<Arrived<'a>>, Fault> {
        let handle = transfer.handle;
        let refuse = |condition, text: String| Fault::Link(handle, Error::new(condition, text));
        if let Some(partial) = &self.partial {
            let (id, settled) = (partial.delivery_id, partial.settled);
            if let Some(other) = transfer.delivery_id.filter(|&other| other != id) {
                let text = format!(
                    "delivery-id of continuation transfer ({{uint,{other}}}) differs from delivery-id on first transfer ({id})"
                );
                return Err(refuse(Condition::InvalidField, text));
            }
            if let Some(other) = transfer.settled.filter(|&other| other != settled) {
                let text = format!(
                    "field 'settled' of continuation transfer ({other}) differs from (interpreted) field 'settled' on first transfer \
                     ({settled})"
                );
                return Err(refuse(Condition::InvalidField, text));
            }
        }
        let begun = self.partial.as_ref().map_or(0, |partial| partial.size);
        let size = (begun + payload.len()) as u64;
        if size > self.max_message_size {
            let text = format!("message size ({size} bytes) > maximum message size ({} bytes)", self.max_message_size);
            return Err(Fault::Session(Error::new(Condition::MessageSizeExceeded, text)));
        }
        let delivery_id = self.partial.as_ref().map(|partial| partial.delivery_id).or(transfer.delivery_id);
        let missing =
            || refuse(Condition::InvalidField, "the first transfer of a message has no delivery-id".to_owned());
        let delivery_id = delivery_id.ok_or_else(missing)?;
        let settled = self.partial.as_ref().map_or(transfer.settled == Some(true), |partial| partial.settled);
        if transfer.more {
            let partial = self.partial.get_or_insert(Partial { delivery_id, settled, size: 0, bytes: Vec::new() });
            partial.size += payload.len();
            partial.bytes.extend_from_slice(payload);
            return Ok(None);
        }
        if self.credit == 0 {
            return Err(refuse(Condition::TransferLimitExceeded, String::new()));
        }
        if let Some(mode) = self.settles.filter(|&mode| mode != settled) {
            let mode = if mode { "settled" } else { "unsettled" };
            let text =
                format!("sender settle mode is '{mode}' but transfer settled flag is interpreted as being '{settled}'");
            return Err(refuse(Condition::InvalidField, text));
        }
        if transfer.receiver_settles == Some(RECEIVER_SECOND) && !settled {
            return Err(refuse(Condition::NotImplemented, "rcv-settle-mode second not supported".to_owned()));
        }
        let message = match self.partial.take() {
            None => Cow::Borrowed(payload),
            Some(mut partial) => {
                self.completions = self.completions.saturating_sub(1);
                partial.bytes.extend_from_slice(payload);
                Cow::Owned(partial.bytes)
            }
        };
        let delivery_tag = Cow::Borrowed(transfer.delivery_tag);
        Ok(Some(Arrived { handle, delivery_id, delivery_tag, settled, message }))
    }
}
