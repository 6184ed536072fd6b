//! Why messages cannot be taken from one broker to the other.

use std::io;
use std::time::Duration;

use amqp::client::HandshakeError;

/// Why a connection failed. The text is what operators see as the reason.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The system's, or TLS's.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The broker closed the channel or the connection, and said why.
    #[error("{code}: {text}")]
    Refused {
        /// The reply code of AMQP.
        code: u16,
        /// The broker's words.
        text: String,
    },
    /// The broker hung up.
    #[error("socket closed")]
    Hangup,
    /// Nothing came for two intervals.
    #[error("heartbeat timeout")]
    Silence,
    /// The broker took too long.
    #[error("timed out after {0:?}")]
    Timeout(Duration),
    /// Something that no broker says.
    #[error("{0}")]
    Protocol(String),
    /// What the shovel wants cannot be done.
    #[error("{0}")]
    Impossible(String),
    /// None of several brokers can be used.
    #[error("cannot connect to any of the URIs: {0}")]
    Unreachable(String),
}

impl From<amqp::Exception> for Error {
    fn from(exception: amqp::Exception) -> Self {
        Self::Protocol(exception.to_string())
    }
}

impl From<HandshakeError> for Error {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Protocol(text) => Self::Protocol(text),
            HandshakeError::Login(text) => Self::Impossible(text),
        }
    }
}

impl From<amqp::LimitError> for Error {
    fn from(error: amqp::LimitError) -> Self {
        Self::Impossible(error.to_string())
    }
}

impl From<amqp10::Error> for Error {
    fn from(error: amqp10::Error) -> Self {
        Self::Protocol(error.to_string())
    }
}

impl From<amqp10::Fault> for Error {
    fn from(fault: amqp10::Fault) -> Self {
        let (amqp10::Fault::Connection(error) | amqp10::Fault::Session(error) | amqp10::Fault::Link(_, error)) = fault;
        error.into()
    }
}
