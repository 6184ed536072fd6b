//! A link on which a consumer receives: credit, messages in one piece or several, and acknowledgements.

use amqp10::address;
use amqp10::client::{self, Role};
use amqp10::message::Message;
use amqp10::performative::{Outcome, Performative};
use amqp10::value::{Reader, Value};
use bytes::BytesMut;

use super::next;
use crate::content::Complete;
use crate::error::Error;
use crate::message::Stamp;

/// Credit of a consumer without a prefetch: more than the broker can send before it hears of more.
const MUCH_CREDIT: u32 = 2000;

/// What came over the link.
pub(crate) enum Came {
    /// The link is there.
    Attached,
    /// A message.
    Message {
        /// The number by which it is acknowledged.
        id: u32,
        is_redelivered: bool,
        message: Complete,
    },
}

/// The link of a consumer.
#[derive(Debug)]
pub(crate) struct Receiver {
    queue: String,
    is_settled: bool,
    /// Messages that the broker may send at once.
    credit: u32,
    /// Messages that came, and how many of them before the broker last heard of credit.
    received: u32,
    told_at: u32,
    transfers: u32,
    /// What has come of a message.
    partial: Vec<u8>,
    partial_id: u32,
}

impl Receiver {
    /// A link from a queue; `prefetch` 0: as many as there are.
    pub(crate) fn new(queue: &str, prefetch: u16, is_settled: bool) -> Self {
        Self {
            queue: address::of_queue(queue),
            is_settled,
            credit: if prefetch == 0 { MUCH_CREDIT } else { prefetch.into() },
            received: 0,
            told_at: 0,
            transfers: 0,
            partial: Vec::new(),
            partial_id: 0,
        }
    }

    /// Asks for the link, and for messages.
    pub(crate) fn attach(&self, out: &mut BytesMut) {
        client::attach(out, "perf", Role::Receiver(&self.queue), self.is_settled);
        self.flow(out);
    }

    fn flow(&self, out: &mut BytesMut) {
        client::give_credit(out, self.transfers, self.received, self.credit);
    }

    /// Asks for more when half of the credit is used up; `held`: messages that count against it until they are acknowledged.
    pub(crate) fn replenish(&mut self, held: u32, out: &mut BytesMut) {
        if held == 0 && self.received.wrapping_sub(self.told_at) >= self.credit.div_ceil(2) {
            self.told_at = self.received;
            self.flow(out);
        }
    }

    /// Accepts the messages with these numbers.
    pub(crate) fn accept(first: u32, last: u32, out: &mut BytesMut) {
        client::settle(out, first, last, Outcome::ACCEPTED);
    }

    /// What came next.
    ///
    /// # Errors
    /// The broker has ended the link.
    pub(crate) fn next(&mut self, input: &[u8], consumed: &mut usize) -> Result<Option<Came>, Error> {
        while let Some((performative, payload)) = next(input, consumed)? {
            let transfer = match performative {
                Performative::Attach(_) => return Ok(Some(Came::Attached)),
                Performative::Transfer(transfer) => transfer,
                _ => continue,
            };
            self.transfers = self.transfers.wrapping_add(1);
            self.partial_id = transfer.delivery_id.unwrap_or(self.partial_id);
            if transfer.more || !self.partial.is_empty() {
                self.partial.extend_from_slice(payload);
            }
            if transfer.more {
                continue;
            }
            self.received = self.received.wrapping_add(1);
            let whole = std::mem::take(&mut self.partial);
            let bytes = if whole.is_empty() { payload } else { &whole };
            let message = Message::decode(bytes).map_err(|error| Error::Protocol(error.to_string()))?;
            let (mut stamp, mut size) = (None, 0);
            for (_, data) in message.data().into_iter().flatten() {
                if size == 0 {
                    stamp = data.first_chunk().map(Stamp::decode);
                }
                size += data.len() as u64;
            }
            let message = Complete { stamp, size };
            return Ok(Some(Came::Message { id: self.partial_id, is_redelivered: is_redelivered(bytes), message }));
        }
        Ok(None)
    }
}

/// Whether somebody else had the message before: the header says that this is not its first acquirer.
fn is_redelivered(message: &[u8]) -> bool {
    let Ok(Value::Described(header)) = Reader::new(message).value() else { return false };
    match header.value() {
        Ok(Value::List(fields)) => matches!(fields.iter().nth(3), Some(Ok(Value::Bool(false)))),
        _ => false,
    }
}
