//! What a peer is told when something goes wrong: a condition that programs look at, and a text for people (section 2.8.14 of the specification
//! and those behind it).

use std::fmt;

use bytes::{Bytes, BytesMut};

use crate::encode;
use crate::value::{Malformed, Value};

/// The descriptor of an error.
const ERROR: u64 = 0x1d;

macro_rules! conditions {
    ($($(#[$doc:meta])* $name:ident = $symbol:literal),* $(,)?) => {
        /// Why something failed, in words that the specification gives.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Condition {
            $($(#[$doc])* $name),*
        }

        impl Condition {
            /// The symbol on the wire.
            #[must_use]
            pub const fn symbol(self) -> &'static str {
                match self {
                    $(Self::$name => $symbol),*
                }
            }
        }
    };
}

conditions! {
    /// A fault of the server.
    InternalError = "amqp:internal-error",
    /// No such queue or exchange.
    NotFound = "amqp:not-found",
    /// No permission.
    UnauthorizedAccess = "amqp:unauthorized-access",
    /// Bytes that are no value, or no message.
    DecodeError = "amqp:decode-error",
    /// A queue is full, or there are too many of something.
    ResourceLimitExceeded = "amqp:resource-limit-exceeded",
    /// The rules of the server forbid it.
    NotAllowed = "amqp:not-allowed",
    /// A field with a value that makes no sense.
    InvalidField = "amqp:invalid-field",
    /// Not there in this version.
    NotImplemented = "amqp:not-implemented",
    /// Another connection has it for itself.
    ResourceLocked = "amqp:resource-locked",
    /// A precondition does not hold.
    PreconditionFailed = "amqp:precondition-failed",
    /// The queue of a link is gone.
    ResourceDeleted = "amqp:resource-deleted",
    /// Not at this moment.
    IllegalState = "amqp:illegal-state",
    /// Frames that are too small to put anything into.
    FrameSizeTooSmall = "amqp:frame-size-too-small",
    /// The bytes are no frame, or one for a session or link that there cannot be.
    FramingError = "amqp:connection:framing-error",
    /// More transfers than the session's window allows.
    WindowViolation = "amqp:session:window-violation",
    /// A frame names a link that is not attached.
    UnattachedHandle = "amqp:session:unattached-handle",
    /// A second link with the number of one that is there.
    HandleInUse = "amqp:session:handle-in-use",
    /// More messages than the link's credit allows.
    TransferLimitExceeded = "amqp:link:transfer-limit-exceeded",
    /// A message that is too large for the link.
    MessageSizeExceeded = "amqp:link:message-size-exceeded",
}

/// An error that the peer is told of.
#[derive(Clone, PartialEq, Eq)]
pub struct Error {
    /// Why.
    pub condition: Condition,
    /// For people; empty: the condition says all.
    pub description: String,
    /// More for programs: an encoded map, or nothing.
    pub info: Bytes,
}

impl Error {
    /// An error with a text.
    #[must_use]
    pub fn new(condition: Condition, description: impl Into<String>) -> Self {
        Self { condition, description: description.into(), info: Bytes::new() }
    }

    /// The same with details, which `write` puts into a map.
    #[must_use]
    pub fn with_info(mut self, write: impl FnOnce(&mut encode::Writer<'_>)) -> Self {
        let mut info = BytesMut::new();
        encode::map(&mut info, write);
        self.info = info.freeze();
        self
    }

    /// Appends it as a value.
    pub fn encode(&self, out: &mut BytesMut) {
        encode::composite(out, ERROR, |error| {
            error.put(Value::Symbol(self.condition.symbol()));
            error.put_some(Some(&*self.description).filter(|text| !text.is_empty()));
            if !self.info.is_empty() {
                error.write(|out| out.extend_from_slice(&self.info));
            }
        });
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.condition.symbol())?;
        if self.description.is_empty() { Ok(()) } else { write!(f, " {}", self.description) }
    }
}

impl std::error::Error for Error {}

impl From<Malformed> for Error {
    fn from(malformed: Malformed) -> Self {
        Self::new(Condition::DecodeError, malformed.to_string())
    }
}

/// An error, and what ends because of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The link with this number; the session goes on.
    Link(u32, Error),
    /// The session; the connection goes on.
    Session(Error),
    /// The connection.
    Connection(Error),
}

impl From<Malformed> for Fault {
    /// Where one frame cannot be read, others say nothing reliable either.
    fn from(malformed: Malformed) -> Self {
        Self::Connection(malformed.into())
    }
}
