//! A link on which a publisher sends: prepared frames, and how many of them the broker takes.

use std::ops::RangeInclusive;

use amqp10::client::{self, Role};
use amqp10::frame::FRAME_HEADER_BYTES;
use amqp10::message::section;
use amqp10::performative::{Disposition, Outcome, Performative};
use amqp10::value::Value;
use amqp10::{address, encode};
use bytes::{BufMut as _, BytesMut};

use super::next;
use crate::error::Error;
use crate::message::{Filling, Stamp};

/// What a transfer takes beside its part of the message: frame header, descriptor, list, handle, number, tag, format, two flags.
const TRANSFER_BYTES: usize = FRAME_HEADER_BYTES + 21;

/// What the broker says of messages: the first and last of them, by their numbers.
pub(crate) struct Outcomes {
    pub(crate) first: u32,
    pub(crate) last: u32,
    pub(crate) is_refused: bool,
    /// No queue wanted them.
    pub(crate) is_returned: bool,
}

/// The link of a publisher.
#[derive(Debug)]
pub(crate) struct Sender {
    /// Where the messages go.
    address: String,
    is_settled: bool,
    is_attached: bool,
    /// The header of messages, and what stands before the body's length.
    head: Vec<u8>,
    filling: Filling,
    max_frame: usize,
    /// Messages that were sent, and those that may be, as counts that wrap around.
    sent: u32,
    credit_until: u32,
    /// The same of transfers, of which a long message has several.
    transfers: u32,
    window_until: u32,
}

impl Sender {
    /// A link to an exchange, or with none of a name to a queue. `sizes` of bodies in bytes.
    pub(crate) fn new(
        (exchange, key): (&str, &str),
        (is_durable, is_settled): (bool, bool),
        max_frame: u32,
        sizes: RangeInclusive<usize>,
        seed: u64,
    ) -> Self {
        let address = match exchange {
            "" => address::of_queue(key),
            _ => format!("/exchanges/{}/{}", address::encode(exchange), address::encode(key)),
        };
        let mut head = BytesMut::new();
        encode::composite(&mut head, section::HEADER, |header| _ = header.put(Value::Bool(is_durable)));
        encode::descriptor_of(&mut head, section::DATA);
        // Binary data with a length of four bytes.
        head.put_u8(0xb0);
        Self {
            address,
            is_settled,
            is_attached: false,
            head: head.to_vec(),
            filling: Filling::new(sizes, seed),
            max_frame: max_frame as usize,
            sent: 0,
            credit_until: 0,
            transfers: 0,
            window_until: 0,
        }
    }

    /// Asks for the link, once.
    pub(crate) fn attach(&mut self, out: &mut BytesMut) {
        if std::mem::replace(&mut self.is_attached, true) {
            return;
        }
        client::attach(out, "perf", Role::Sender(&self.address), self.is_settled);
    }

    /// How many messages the broker takes now. Of long ones it may be one too many for its window, which leaves room for that.
    pub(crate) fn room(&self) -> u64 {
        let left = |until: u32, used: u32| u64::from(client::left(until, used));
        left(self.credit_until, self.sent).min(left(self.window_until, self.transfers) / self.transfers_of_one())
    }

    fn transfers_of_one(&self) -> u64 {
        let room = self.max_frame - TRANSFER_BYTES;
        (self.filling.largest() + self.head.len() + 4).div_ceil(room) as u64
    }

    /// Appends a message with this stamp, and says how large its body is, in bytes.
    pub(crate) fn write(&mut self, out: &mut BytesMut, stamp: Stamp) -> usize {
        let body = self.filling.next(stamp);
        let length = u32::try_from(body.len()).expect("a body is smaller than 4 GiB").to_be_bytes();
        let mut parts = [&self.head[..], &length, body];
        let mut left: usize = parts.iter().map(|part| part.len()).sum();
        let number = self.sent.to_be_bytes();
        while left > 0 {
            let payload = left.min(self.max_frame - TRANSFER_BYTES);
            left -= payload;
            let size = u32::try_from(TRANSFER_BYTES + payload).expect("a frame is smaller than 4 GiB");
            out.reserve(size as usize);
            out.put_u32(size);
            out.put_slice(&[2, 0, 0, 0]);
            // A transfer of six fields: handle 0, number, tag, format 0, settled, more (section 2.7.5).
            out.put_slice(&[0, 0x53, 0x14, 0xc0, 16, 6, 0x43, 0x70]);
            out.put_slice(&number);
            out.put_slice(&[0xa0, 4]);
            out.put_slice(&number);
            out.put_slice(&[0x43, if self.is_settled { 0x41 } else { 0x42 }, if left > 0 { 0x41 } else { 0x42 }]);
            let mut due = payload;
            for part in &mut parts {
                let taken = due.min(part.len());
                out.put_slice(&part[..taken]);
                *part = &part[taken..];
                due -= taken;
            }
            self.transfers = self.transfers.wrapping_add(1);
        }
        self.sent = self.sent.wrapping_add(1);
        body.len()
    }

    /// The next outcomes that the broker tells.
    ///
    /// # Errors
    /// It has ended the link.
    pub(crate) fn next(&mut self, input: &[u8], consumed: &mut usize) -> Result<Option<Outcomes>, Error> {
        while let Some((performative, _)) = next(input, consumed)? {
            match performative {
                Performative::Flow(flow) => {
                    let begun = flow.next_incoming_id.unwrap_or(0);
                    self.window_until = begun.wrapping_add(flow.incoming_window);
                    if let Some(link) = flow.link {
                        self.credit_until = link.delivery_count.unwrap_or(0).wrapping_add(link.credit);
                    }
                }
                Performative::Disposition(said) => return outcomes(&said).map(Some),
                _ => {}
            }
        }
        Ok(None)
    }
}

fn outcomes(said: &Disposition<'_>) -> Result<Outcomes, Error> {
    let outcome = Outcome::decode(said.state).map_err(|error| Error::Protocol(error.to_string()))?;
    Ok(Outcomes {
        first: said.first,
        last: said.last,
        is_refused: !matches!(outcome, Some(Outcome::Accepted | Outcome::Released)),
        is_returned: matches!(outcome, Some(Outcome::Released)),
    })
}
