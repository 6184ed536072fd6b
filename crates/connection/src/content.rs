//! Assembles the frames of `basic.publish` into a complete message.
//!
//! Frames of different channels may interleave in any order. Each channel therefore assembles its message in its own buffer, and
//! nothing is shared before the message is complete.

use amqp::{ContentHeader, Exception, MethodId, Publish, ReplyCode, Step};
use metadata::Counted;
use shards::Record;

use crate::channel::{Channel, ChannelState, Fault, Incoming};
use crate::session::Session;

/// Memory for the whole body is reserved when one part in this many has arrived. A client therefore cannot make the node allocate
/// more than four times what it has sent.
const RESERVE_ALL_AT: u64 = 4;

impl Session {
    /// The method frame of a publish.
    pub(crate) fn publish(&mut self, number: u16, publish: &Publish<'_>) -> Result<(), Fault> {
        if publish.immediate {
            return Err(Exception::new(ReplyCode::NotImplemented, "immediate=true", MethodId::BASIC_PUBLISH).into());
        }
        self.ask_ahead(number, publish.envelope)?;
        let channel = self.open(number);
        channel.assembler.publish_started();
        channel.tally.publishes(publish.envelope);
        let record = Record::begin(publish.envelope);
        channel.incoming = Incoming { record, mandatory: publish.mandatory, ..Incoming::default() };
        Ok(())
    }

    /// A content header frame.
    pub(crate) fn content_header(&mut self, number: u16, payload: &[u8]) -> Result<(), Fault> {
        self.ask_about_copies(number, payload)?;
        let max_message_bytes = self.node.settings().max_message_bytes;
        let Some(channel) = self.content_channel(number)? else { return Ok(()) };
        let Step::Header { header, complete } = channel.assembler.header(payload)? else {
            unreachable!("a header frame gives a header");
        };
        let ContentHeader { body_size, properties, .. } = header;
        let incoming = &mut channel.incoming;
        incoming.body_bytes = body_size;
        incoming.oversized = body_size > max_message_bytes;
        incoming.record.properties_bytes =
            u32::try_from(properties.raw().len()).expect("a frame is smaller than 4 GiB");
        incoming.record.bytes.extend_from_slice(properties.raw());
        if complete { self.content_complete(number) } else { Ok(()) }
    }

    /// A content body frame.
    pub(crate) fn content_body(&mut self, number: u16, payload: &[u8]) -> Result<(), Fault> {
        let Some(channel) = self.content_channel(number)? else { return Ok(()) };
        let Step::Body { fragment, complete } = channel.assembler.body(payload)? else {
            unreachable!("a body frame gives a fragment");
        };
        if !channel.incoming.oversized {
            append_body(&mut channel.incoming, fragment);
        }
        if complete { self.content_complete(number) } else { Ok(()) }
    }

    /// The channel of a content frame, or `None` if the channel is closing and the content is discarded.
    fn content_channel(&mut self, number: u16) -> Result<Option<&mut Channel>, Fault> {
        match self.channels.get_mut(&number) {
            Some(channel) if channel.state == ChannelState::Closing => Ok(None),
            Some(channel) => Ok(Some(channel)),
            None => Err(Exception::new(ReplyCode::ChannelError, "expected 'channel.open'", MethodId::NONE).into()),
        }
    }

    fn content_complete(&mut self, number: u16) -> Result<(), Fault> {
        let channel = self.open(number);
        let record = std::mem::take(&mut channel.incoming.record);
        let body_bytes = channel.incoming.body_bytes;
        if channel.state == ChannelState::Unopened {
            let text = "expected 'channel.open'";
            return Err(Exception::new(ReplyCode::ChannelError, text, MethodId::BASIC_PUBLISH).into());
        }
        if channel.incoming.oversized {
            let max = self.node.settings().max_message_bytes;
            let text = format!("message size {body_bytes} is larger than configured max size {max}");
            return Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::BASIC_PUBLISH).into());
        }
        if let Some(refused) = self.refused_publish(number) {
            return Err(refused.into());
        }
        self.publishes_in_flight = true;
        self.open(number).tally.of_publish(Counted::Publish, 1);
        self.tally.count(Counted::Publish);
        self.sizes.count(body_bytes);
        self.publish_record(number, record)
    }
}

fn append_body(incoming: &mut Incoming, fragment: &[u8]) {
    let Record { bytes, envelope_bytes, properties_bytes } = &mut incoming.record;
    if (bytes.len() + fragment.len()) as u64 * RESERVE_ALL_AT >= incoming.body_bytes {
        let whole = u64::from(*envelope_bytes) + u64::from(*properties_bytes) + incoming.body_bytes;
        bytes.reserve_exact(usize::try_from(whole).unwrap_or(usize::MAX).saturating_sub(bytes.len()));
    }
    bytes.extend_from_slice(fragment);
}
