//! The handshake of a stream connection, and its reauthentication. The session core authenticates and admits the client.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, Instant};

use amqp::{AMQPValue, FieldTable, Name};
use inboxes::Event;
use session::{AuthenticationFailure, Credentials, Error, OpenSpec, Output, Refusal, Session, server_properties};
use stream_protocol::request::Call;
use stream_protocol::{Code, Key, Malformed, answer};
use topology::auth::{Access, LoginError};

use crate::task::{Connection, Phase};

/// How long a refusal is delayed. This slows down guessing passwords and virtual host names.
const REFUSAL_DELAY: Duration = Duration::from_secs(3);

/// The last completed step of the handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Opening {
    #[default]
    Connected,
    PeerIsKnown,
    MechanismsAreKnown,
    LoggedIn,
}

impl Connection {
    /// Handles a command during the handshake. One that is out of order is answered if possible, and closes the connection.
    pub(crate) async fn opening_call(
        &mut self,
        opening: Opening,
        correlation: u32,
        call: Call<'_>,
    ) -> Result<(), Malformed> {
        let (is_due, next) = match call {
            Call::PeerProperties(properties) => {
                self.properties = properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
                if let Some((_, name)) = self.properties.iter().find(|(key, _)| key == "connection_name") {
                    self.session.set_name(name);
                }
                let cluster_name = self.node.cluster_name();
                let own = server_properties(self.node.settings(), &cluster_name);
                answer::response_with(self.output.buffer(), Key::PeerProperties, correlation, Code::Ok, |writer| {
                    writer.pairs(own)
                });
                (opening == Opening::Connected, Opening::PeerIsKnown)
            }
            Call::SaslHandshake => {
                let mechanisms = self.session.mechanisms();
                answer::response_with(self.output.buffer(), Key::SaslHandshake, correlation, Code::Ok, |writer| {
                    writer.strings(mechanisms)
                });
                (opening == Opening::PeerIsKnown, Opening::MechanismsAreKnown)
            }
            Call::SaslAuthenticate { mechanism, response } => {
                if let Err(code) = self.authenticate(mechanism, response).await {
                    self.refuse_handshake(Key::SaslAuthenticate, correlation, code).await;
                    return Ok(());
                }
                self.respond(Key::SaslAuthenticate, correlation, Code::Ok);
                let is_due = opening == Opening::MechanismsAreKnown;
                if is_due {
                    let settings = &self.node.settings().stream;
                    answer::tune(self.output.buffer(), settings.frame_max, settings.heartbeat_secs);
                }
                (is_due, Opening::LoggedIn)
            }
            Call::Open { vhost } if opening == Opening::LoggedIn => {
                self.open(correlation, vhost).await;
                return Ok(());
            }
            _ => return Err(Malformed("unexpected command during the handshake")),
        };
        match is_due {
            true => self.phase = Phase::Opening(next),
            false => self.end(),
        }
        Ok(())
    }

    /// Applies the client's limits. Zero means that it has none.
    pub(crate) fn tuned(&mut self, frame_max: u32, heartbeat_secs: u32) {
        let own = self.node.settings().stream.frame_max;
        self.frame_max = if frame_max == 0 { own } else { frame_max.min(own) };
        self.heartbeat = Duration::from_secs(heartbeat_secs.into());
    }

    /// Returns the response code of a failure.
    async fn authenticate(&mut self, mechanism: &str, response: &[u8]) -> Result<(), Code> {
        match self.request(|session| session.authenticate(Credentials::Sasl { mechanism, response })).await {
            Ok(Some(Output::Authenticated(Ok(())))) => Ok(()),
            Ok(Some(Output::Authenticated(Err(failure)))) => Err(match failure {
                AuthenticationFailure::UnsupportedMechanism => Code::SaslMechanismNotSupported,
                AuthenticationFailure::MalformedResponse => Code::SaslError,
                AuthenticationFailure::Refused(LoginError::LoopbackOnly(_)) => Code::LoopbackOnly,
                AuthenticationFailure::Refused(_) => Code::AuthenticationFailure,
            }),
            _ => Err(Code::InternalError),
        }
    }

    /// Responds with an error and closes the connection.
    async fn refuse_handshake(&mut self, key: Key, correlation: u32, code: Code) {
        if !matches!(code, Code::SaslMechanismNotSupported | Code::SaslError | Code::LoopbackOnly) {
            tokio::time::sleep(REFUSAL_DELAY).await;
        }
        self.respond(key, correlation, code);
        self.now = Instant::now();
        self.end();
    }

    /// Handles a new authentication on an open connection, which replaces a token.
    pub(crate) async fn log_in_again(&mut self, correlation: u32, mechanism: &str, response: &[u8]) {
        if let Err(code) = self.reauthenticate(mechanism, response).await {
            return self.refuse_handshake(Key::SaslAuthenticate, correlation, code).await;
        }
        self.respond(Key::SaslAuthenticate, correlation, Code::Ok);
        self.look_at_permissions().await;
    }

    async fn reauthenticate(&mut self, mechanism: &str, response: &[u8]) -> Result<(), Code> {
        let previous = Arc::clone(self.user());
        if self.session.mechanism() != mechanism {
            return Err(Code::CannotChangeMechanism);
        }
        self.authenticate(mechanism, response).await?;
        if self.user().name() != previous.name() {
            return Err(Code::CannotChangeUser);
        }
        let access = Access::Vhost(self.session.peer().ip());
        session::authorize(&self.node, self.user(), self.vhost().name(), access)
            .await
            .map_err(|_| Code::VhostAccessFailure)
    }

    /// The time until the user's credential expires, if it does.
    pub(crate) fn time_to_expiry(&self) -> Option<Duration> {
        session::time_to_expiry(self.user())
    }

    /// Waits until this node has applied all metadata changes that any client knows about. Returns `false` if one of them has closed
    /// the connection. Its user name can then belong to a new user.
    pub(crate) async fn await_current_metadata(&mut self) -> bool {
        // This request is never refused.
        let _ = self.request(Session::check_lease).await;
        !self.handle.is_closed_in_bulk.load(std::sync::atomic::Ordering::Relaxed)
    }

    async fn open(&mut self, correlation: u32, vhost: &str) {
        let mut client_properties = FieldTable::default();
        for (name, value) in &self.properties {
            client_properties.insert(Name::truncated(name).to_short(), AMQPValue::LongString(value.as_str().into()));
        }
        let spec = OpenSpec {
            vhost: vhost.to_owned(),
            frame_max: self.frame_max,
            heartbeat_secs: self.heartbeat.as_secs(),
            client_properties,
            max_connections: self.node.settings().stream.max_connections.map(|max| ("stream.max_connections", max)),
            ..OpenSpec::default()
        };
        if let Err(refusal) | Ok(Some(Output::Opened(Err(refusal)))) = self.request(|session| session.open(&spec)).await
        {
            tracing::warn!(connection = %self.log_name(), user = self.user().name(), vhost, "stream connection refused: {}", refusal.text());
            return self.refuse_handshake(Key::Open, correlation, Code::VhostAccessFailure).await;
        }
        let at = self.own_endpoint();
        let port = at.port.to_string();
        let properties = [("advertised_host", at.host.as_str()), ("advertised_port", &port)];
        answer::response_with(self.output.buffer(), Key::Open, correlation, Code::Ok, |writer| {
            writer.pairs(properties)
        });
        self.phase = Phase::Open;
        self.decoder.frame_max = self.frame_max;
    }

    /// Carries out a connection-level request and returns its output. Unrelated events stay in the mailbox.
    async fn request(
        &mut self,
        mut request: impl FnMut(&mut Session) -> session::Result,
    ) -> Result<Option<Output>, Refusal> {
        loop {
            self.session.begin_input();
            let is_done = match request(&mut self.session) {
                Ok(()) => true,
                Err(Error::Refused(refusal)) => return Err(refusal),
                Err(Error::Retry(retry)) => {
                    self.session.wait(retry);
                    false
                }
            };
            let (mut events, mut unrelated) = (Vec::new(), Vec::new());
            while !self.session.wants_input() {
                poll_fn(|context| self.handle.mailbox.poll_take(context, &mut events)).await;
                for event in events.drain(..) {
                    match event {
                        Event::Metadata { .. } | Event::LoggedIn(_) | Event::Answer(_) => {
                            _ = self.session.event(event, false)
                        }
                        other => unrelated.push(other),
                    }
                }
            }
            if !unrelated.is_empty() {
                self.handle.mailbox.put_back(&mut unrelated);
            }
            let outputs = std::iter::from_fn(|| self.session.next_output());
            let result = outputs.filter(|output| !matches!(output, Output::Resumed)).last();
            if is_done {
                return Ok(result);
            }
        }
    }
}
