//! The audit trail: one log record per administrative operation, with the actor that requested it.

use std::net::IpAddr;

use metadata::events::{COMMAND_LINE_USER, NODE_USER};
use serde_json::{Map, Value};

/// The `tracing` target and the log category of all records.
pub const CATEGORY: &str = "audit";

/// The requester of an operation.
#[derive(Clone, Debug)]
pub struct Actor {
    user: String,
    source: String,
    entry_point: &'static str,
}

impl Actor {
    /// An authenticated user of the HTTP API.
    #[must_use]
    pub fn http(user: &str, peer: IpAddr) -> Self {
        Self { user: user.to_owned(), source: peer.to_canonical().to_string(), entry_point: "http" }
    }

    /// The CLI, which has no broker user. `source` is its address or its operating system user.
    #[must_use]
    pub fn cli(source: String) -> Self {
        Self { user: COMMAND_LINE_USER.to_owned(), source, entry_point: "cli" }
    }

    /// The node itself, for example when it applies its configuration.
    #[must_use]
    pub fn internal() -> Self {
        Self { user: NODE_USER.to_owned(), source: "local".to_owned(), entry_point: "internal" }
    }

    /// The user name.
    #[must_use]
    pub fn user(&self) -> &str {
        &self.user
    }

    /// The origin of the request.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Starts the record of an operation on the object `name`. An empty `vhost` or `name` is omitted.
    pub fn record(&self, action: &'static str, vhost: &str, name: &str) -> Record {
        let (actor, vhost, name) = (self.clone(), vhost.to_owned(), name.to_owned());
        Record { actor, action, vhost, name, details: Map::new(), outcome: Some("unknown") }
    }
}

/// An audit record, which is logged when it is dropped.
///
/// Create it before the operation is submitted. If the request then times out, or is cancelled because its client
/// disconnects, the operation can still take effect. The record is logged with the outcome `unknown` in that case.
#[derive(Debug)]
#[must_use = "a dropped record is logged with an unknown outcome"]
pub struct Record {
    actor: Actor,
    action: &'static str,
    vhost: String,
    name: String,
    details: Map<String, Value>,
    /// `None`: the record is discarded.
    outcome: Option<&'static str>,
}

impl Record {
    /// Adds a detail. It must contain neither a secret nor message content.
    pub fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.details.insert(key.to_owned(), value.into());
        self
    }

    /// Logs a completed operation.
    pub fn succeeded(mut self) {
        self.outcome = Some("success");
    }

    /// Logs a long operation at its start, so that a crash cannot leave partial effects without a record.
    pub fn started(mut self) {
        self.outcome = Some("started");
    }

    /// Logs nothing, because the operation was refused or had no effect.
    pub fn discard(mut self) {
        self.outcome = None;
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let Some(outcome) = self.outcome else { return };
        let details = Some(std::mem::take(&mut self.details)).filter(|it| !it.is_empty()).map(Value::Object);
        // The text formatter quotes string fields, and JSON quotes the details, so a name cannot forge a field.
        tracing::info!(
            target: CATEGORY,
            action = self.action,
            outcome,
            user = self.actor.user,
            source = self.actor.source,
            entry_point = self.actor.entry_point,
            vhost = Some(self.vhost.as_str()).filter(|it| !it.is_empty()),
            name = Some(self.name.as_str()).filter(|it| !it.is_empty()),
            details = details.map(tracing::field::display),
            "audit"
        );
    }
}
