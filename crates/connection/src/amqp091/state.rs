//! The state of an AMQP 0-9-1 connection and its channels, and how errors close them.

use std::time::Duration;

use amqp::methods::AMQPClass;
use amqp::{Assembler, DecodeError, Exception, FieldTable, FrameDecoder, LimitError, MethodId, ReplyCode, encode};
use rustc_hash::FxHashMap;
use session::{Refusal, Retry, Session};
use shards::Record;

use crate::protocol::{CLOSE_TIMEOUT, Phase, Wire};
use crate::spooled_prefix::SpooledPrefix;

/// How long the socket stays open after a failed handshake.
const REFUSAL_DELAY: Duration = Duration::from_secs(3);

/// The state of a connection that only this protocol needs.
#[derive(Debug)]
pub(crate) struct Amqp091 {
    pub(super) decoder: FrameDecoder,
    /// The handshake method that the client has to send next.
    pub(super) expected: MethodId,
    pub(super) frame_max: u32,
    pub(super) channel_max: u16,
    pub(super) capabilities: Capabilities,
    /// The client's properties, until the connection is open.
    pub(super) properties: FieldTable,
    pub(super) channels: FxHashMap<u16, Channel>,
    /// The channel whose complete message waits for a retry.
    pub(super) retrying: Option<u16>,
    /// A framing error has occurred, so frame boundaries are unknown.
    pub(super) is_out_of_sync: bool,
}

/// The protocol extensions that the client supports.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Capabilities {
    pub(super) consumer_cancel_notify: bool,
    pub(super) connection_blocked: bool,
    pub(super) authentication_failure_close: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum ChannelState {
    #[default]
    Open,
    /// The server closes the channel. It sends the exception when the session has released the channel, and then discards everything
    /// except `channel.close` and `channel.close-ok`.
    Closing(Option<Box<Exception>>),
    /// A publish arrived without `channel.open`. The error is reported when its content is complete.
    Unopened,
}

#[derive(Debug, Default)]
pub(super) struct Channel {
    pub(super) state: ChannelState,
    pub(super) assembler: Assembler,
    pub(super) incoming: Incoming,
    /// The client wants no response to the pending request.
    pub(super) nowait: bool,
    /// The queue that an empty name stands for: the last one declared.
    pub(super) last_queue: Option<Box<str>>,
}

/// A message whose frames are being received.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    pub(super) record: Record,
    pub(super) mandatory: bool,
    /// The body size that the content header announced.
    pub(super) body_bytes: u64,
    /// Precedes the bytes of `record`.
    pub(super) prefix: SpooledPrefix,
}

/// Why a frame was not handled.
#[derive(Debug)]
pub(super) enum Fault {
    /// The channel or the connection is closed with this exception.
    Exception(Box<Exception>),
    /// The socket is closed without a response, as RabbitMQ does.
    Drop(String),
    Retry(Retry),
}

impl From<Exception> for Fault {
    fn from(exception: Exception) -> Self {
        Self::Exception(Box::new(exception))
    }
}

impl From<Refusal> for Fault {
    fn from(refusal: Refusal) -> Self {
        refusal.exception().clone().into()
    }
}

impl From<LimitError> for Fault {
    fn from(error: LimitError) -> Self {
        Refusal::from(error).into()
    }
}

impl From<session::Error> for Fault {
    fn from(error: session::Error) -> Self {
        match error {
            session::Error::Refused(refusal) => refusal.into(),
            session::Error::Retry(retry) => Self::Retry(retry),
        }
    }
}

impl From<DecodeError> for Fault {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Exception(exception) => exception.into(),
            DecodeError::Drop { method: MethodId { class, method }, reason } => {
                Self::Drop(format!("method {class},{method}: {reason}"))
            }
        }
    }
}

pub(super) fn not_open(method: MethodId) -> Fault {
    Exception::new(ReplyCode::ChannelError, "expected 'channel.open'", method).into()
}

/// Everything that a handler works with.
pub(super) struct Adapter<'a> {
    pub(super) state: &'a mut Amqp091,
    pub(super) session: &'a mut Session,
    pub(super) wire: &'a mut Wire,
}

impl Adapter<'_> {
    pub(super) fn send(&mut self, channel: u16, method: &AMQPClass) {
        encode::method(self.wire.outbox.buffer(), channel, method);
    }

    pub(super) fn channel(&mut self, number: u16) -> Result<&mut Channel, Fault> {
        self.state.channels.get_mut(&number).ok_or_else(|| not_open(MethodId::NONE))
    }

    /// Closes what the fault calls for. A retry is passed on.
    #[cold]
    pub(super) fn fail(&mut self, channel: u16, fault: Fault) -> Result<(), Retry> {
        match fault {
            Fault::Exception(exception) => self.raise(channel, &exception),
            Fault::Drop(reason) => {
                tracing::warn!(connection = %self.session.log_name(), reason, "cannot decode a frame from the client; closing the connection");
                self.release();
                self.wire.phase = Phase::Gone;
            }
            Fault::Retry(retry) => return Err(retry),
        }
        Ok(())
    }

    /// Closes the channel or the connection, depending on the exception's reply code. Channel zero is the connection.
    pub(super) fn raise(&mut self, number: u16, exception: &Exception) {
        let connection = self.session.log_name();
        if let Some(channel) = self.state.channels.get_mut(&number).filter(|_| !exception.whole_connection) {
            tracing::warn!(target: "channel", %connection, channel = number, %exception, "Channel error on connection: an operation caused a channel exception");
            *channel =
                Channel { state: ChannelState::Closing(Some(Box::new(exception.clone()))), ..Channel::default() };
            return self.session.release_channel(number);
        }
        tracing::warn!(%connection, %exception, "Error on AMQP connection: an operation caused a connection exception");
        self.release();
        if self.session.is_authenticated() {
            encode::connection_close(self.wire.outbox.buffer(), exception);
            self.wire.phase = Phase::Closing { until: self.session.now() + CLOSE_TIMEOUT };
        } else {
            self.fail_handshake(&exception.to_string());
        }
    }

    fn release(&mut self) {
        self.session.release();
        self.state.channels.clear();
    }

    pub(super) fn fail_handshake(&mut self, reason: &str) {
        self.wire.fail_handshake(self.session, reason, REFUSAL_DELAY);
    }

    /// Handles `connection.close`.
    pub(super) fn client_closes(&mut self) -> Result<(), Fault> {
        self.session.close()?;
        self.state.channels.clear();
        self.wire.phase = Phase::Lingering { until: self.session.now() + CLOSE_TIMEOUT };
        Ok(())
    }
}
