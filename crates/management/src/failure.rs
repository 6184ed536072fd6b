//! Answers that say no.

use admin::{AdminError, Refusal};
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
    /// As the API tells what is wrong with queues, exchanges and bindings.
    fn from(refusal: Refusal) -> Self {
        match refusal.code {
            404 => Self::missing(refusal.explanation()),
            403 | 530 => Self::not_authorised("Access refused."),
            506 => Self::unavailable(refusal.explanation()),
            _ => Self::bad_request(refusal.explanation()),
        }
    }
}
