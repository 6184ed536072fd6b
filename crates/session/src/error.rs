//! Why a request was not carried out.

use std::fmt;

use amqp::{Exception, LimitError, MethodId, ReplyCode};
use auth_backends::Question;

/// The result of a request.
pub type Result<T = (), E = Error> = std::result::Result<T, E>;

/// The cause of a [`Refusal`]. Each adapter maps it to its protocol's error code and decides what closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The queue or exchange does not exist.
    NotFound,
    /// The user lacks a permission.
    PermissionDenied,
    /// No user may do this: the name is reserved, or the queue has an exclusive consumer.
    AccessRefused,
    /// The queue is exclusive to another connection.
    Locked,
    /// The request conflicts with the current state, or has an invalid value.
    PreconditionFailed,
    /// The queue type does not support being exclusive, auto-delete or transient.
    InvalidProperty,
    /// The request is malformed.
    InvalidRequest,
    /// The queue limit of the virtual host or the cluster is reached.
    LimitExceeded,
    /// A server rule forbids the request, for example a connection or channel limit.
    NotAllowed,
    /// The feature is not supported.
    NotImplemented,
    /// The node lacks a resource or a quorum. The request may succeed later.
    Unavailable,
    /// A queue rejected the message.
    Rejected,
    /// The node is in maintenance mode or is shutting down, and admits no client.
    NotAccepting,
    /// An operator or a shutdown closes the connection.
    Forced,
    /// The user's token has expired, or its replacement was refused.
    InvalidCredential,
    /// A fault of the server.
    Internal,
}

/// A refused request, with RabbitMQ's text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    kind: ErrorKind,
    is_unverified: bool,
    exception: Box<Exception>,
}

impl Refusal {
    pub(crate) fn new(code: ReplyCode, text: impl Into<String>, operation: MethodId) -> Self {
        Exception::new(code, text, operation).into()
    }

    pub(crate) fn with_kind(kind: ErrorKind, exception: Exception) -> Self {
        Self { kind, is_unverified: false, exception: Box::new(exception) }
    }

    /// Appends the reason that the HTTP backend discloses, in RabbitMQ's wording.
    pub(crate) fn with_backend_reason(mut self, reason: Option<&str>) -> Self {
        if let Some(reason) = reason {
            self.exception.text.extend([" by backend rabbit_auth_backend_http: ", reason]);
        }
        self
    }

    pub(crate) fn with_unverified(self, is_unverified: bool) -> Self {
        Self { is_unverified, ..self }
    }

    /// Whether a permission was denied only because the backend failed or the token expired. A new connection may be granted it.
    #[must_use]
    pub fn is_unverified(&self) -> bool {
        self.is_unverified
    }

    pub(crate) fn internal() -> Self {
        Self::new(ReplyCode::InternalError, "", MethodId::NONE)
    }

    /// The cause.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The explanation for the client.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.exception.text
    }

    /// The refusal with RabbitMQ's reply code and operation, which its other protocols and its HTTP API quote too.
    #[must_use]
    pub fn exception(&self) -> &Exception {
        &self.exception
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.exception.fmt(f)
    }
}

impl std::error::Error for Refusal {}

impl From<Exception> for Refusal {
    /// Exceptions also arrive from the metadata leader, which may run an earlier release and sends no kind. Two kinds are therefore
    /// recognized by the start of the text, which no name that a client chooses can influence.
    fn from(exception: Exception) -> Self {
        let starts_with = |start| exception.text.starts_with(start);
        let kind = match exception.code {
            ReplyCode::NotFound | ReplyCode::InvalidPath => ErrorKind::NotFound,
            ReplyCode::AccessRefused => ErrorKind::AccessRefused,
            ReplyCode::ResourceLocked => ErrorKind::Locked,
            ReplyCode::PreconditionFailed if starts_with("cannot declare queue ") => ErrorKind::LimitExceeded,
            ReplyCode::PreconditionFailed if starts_with("invalid property ") => ErrorKind::InvalidProperty,
            ReplyCode::PreconditionFailed => ErrorKind::PreconditionFailed,
            ReplyCode::SyntaxError | ReplyCode::CommandInvalid => ErrorKind::InvalidRequest,
            ReplyCode::NotAllowed => ErrorKind::NotAllowed,
            ReplyCode::NotImplemented => ErrorKind::NotImplemented,
            ReplyCode::ResourceError | ReplyCode::ContentTooLarge => ErrorKind::Unavailable,
            ReplyCode::ConnectionForced => ErrorKind::Forced,
            _ => ErrorKind::Internal,
        };
        Self::with_kind(kind, exception)
    }
}

impl From<LimitError> for Refusal {
    fn from(error: LimitError) -> Self {
        Self::new(ReplyCode::PreconditionFailed, error.to_string(), MethodId::NONE)
    }
}

/// Why a request was not carried out.
#[derive(Debug)]
pub enum Error {
    /// The request is refused.
    Refused(Refusal),
    /// The request cannot run or continue yet, and is safe to repeat. Pass this to [`Session::wait`](crate::Session::wait), and repeat the request
    /// after [`Output::Resumed`](crate::Output::Resumed).
    Retry(Retry),
}

/// What a request has to wait for.
#[derive(Debug)]
pub struct Retry(pub(crate) Wait);

#[derive(Debug)]
pub(crate) enum Wait {
    /// The reply to an earlier request on this channel.
    Reply(u16),
    /// This node's metadata lease has expired, so it may not know recent changes.
    Metadata,
    /// An external authorization backend.
    Backend(Box<Question>),
    /// The end of the connection, because its client has [disconnected](crate::Session::client_disconnected).
    End,
}

impl From<Wait> for Error {
    fn from(wait: Wait) -> Self {
        Self::Retry(Retry(wait))
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Exception> for Error {
    fn from(exception: Exception) -> Self {
        Self::Refused(exception.into())
    }
}

impl From<LimitError> for Error {
    fn from(error: LimitError) -> Self {
        Self::Refused(error.into())
    }
}
