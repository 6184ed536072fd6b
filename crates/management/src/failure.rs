//! Answers that say no.

use admin::{AdminError, ErrorKind, Refusal};
use axum::http::StatusCode;

/// Why there is no other answer: the body is `{"error": .., "reason": ..}`.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) status: StatusCode,
    pub(crate) error: &'static str,
    pub(crate) reason: String,
    /// There is no body: RabbitMQ sends none.
    pub(crate) is_silent: bool,
}

impl Failure {
    pub(crate) fn new(status: StatusCode, error: &'static str, reason: impl Into<String>) -> Self {
        Self { status, error, reason: reason.into(), is_silent: false }
    }

    /// A status that says all.
    pub(crate) fn silent(status: StatusCode) -> Self {
        Self { status, error: "", reason: String::new(), is_silent: true }
    }

    /// What was sent cannot be.
    pub(crate) fn bad_request(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "bad_request", reason)
    }

    /// There is nothing under this path.
    pub(crate) fn not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "Object Not Found", "Not Found")
    }

    /// Something that a change needs is not there.
    pub(crate) fn missing(what: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", what)
    }

    /// Who asks has logged in and may not do this.
    pub(crate) fn not_authorised(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "not_authorised", reason)
    }

    /// No user logs in with these credentials.
    pub(crate) fn not_authorized() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "not_authorized", "Not_Authorized")
    }

    /// The node cannot do it now.
    pub(crate) fn unavailable(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "service_unavailable", reason)
    }
}

impl From<AdminError> for Failure {
    fn from(error: AdminError) -> Self {
        let text = error.to_string();
        match error {
            AdminError::NoSuchVhost(_) => Self::missing("vhost_not_found"),
            AdminError::NoSuchUser(_) | AdminError::NotFound(_) => Self::not_found(),
            AdminError::Unavailable(_) => Self::unavailable(text),
            _ => Self::bad_request(text),
        }
    }
}

impl From<Refusal> for Failure {
    /// The response to a refused operation on a queue, exchange or binding.
    fn from(refusal: Refusal) -> Self {
        match refusal.kind() {
            ErrorKind::NotFound => Self::missing(explanation(&refusal)),
            ErrorKind::PermissionDenied | ErrorKind::AccessRefused | ErrorKind::NotAllowed => {
                Self::not_authorised("Access refused.")
            }
            ErrorKind::Unavailable => Self::unavailable(explanation(&refusal)),
            _ => Self::bad_request(explanation(&refusal)),
        }
    }
}

impl From<amqp::LimitError> for Failure {
    fn from(error: amqp::LimitError) -> Self {
        Self::bad_request(error.to_string())
    }
}

/// The AMQP reply text of a refusal without the name of its code. Like RabbitMQ's, it is cut to the length of a short string.
pub(crate) fn explanation(refusal: &Refusal) -> String {
    let text = refusal.exception().reply_text();
    text.split_once(" - ").map_or(&*text, |(_, explanation)| explanation).to_owned()
}
