//! From the first frame to the answer to `open`.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use amqp::{AMQPValue, Exception, FieldTable, MethodId, ReplyCode};
use connection::server_properties;
use inboxes::{ConnectionInfo, Event, MetadataInput, ProtocolKind, ReplyTo};
use queue::Token;
use session::{Origin, SaslError, admission};
use stream_protocol::request::Call;
use stream_protocol::{Code, Key, Malformed, answer};
use topology::auth::{Access, LoginError, Mechanism, User};

use crate::task::{Connection, Phase};

/// The token by which other nodes say whether there is room for this connection.
const ROOM: Token = Token(u64::MAX);
/// The token by which the metadata says that this node knows what was changed until now.
const CAUGHT_UP: Token = Token(u64::MAX - 1);
/// How long a refused login waits for its answer: a client that tries passwords, or names of virtual hosts, has to wait, too.
const REFUSAL_DELAY: Duration = Duration::from_secs(3);

/// What has been said before the connection is open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Opening {
    #[default]
    Connected,
    PeerIsKnown,
    MechanismsAreKnown,
    LoggedIn,
}

/// Why a login is refused, as the client is told.
struct Refused {
    code: Code,
    is_delayed: bool,
}

impl Refused {
    fn at_once(code: Code) -> Self {
        Self { code, is_delayed: false }
    }
}

impl Connection {
    /// A command of a client whose connection is not open yet. One that is not due is answered, if it can be, and ends the connection.
    pub(crate) async fn opening_call(
        &mut self,
        opening: Opening,
        correlation: u32,
        call: Call<'_>,
    ) -> Result<(), Malformed> {
        let (is_due, next) = match call {
            Call::PeerProperties(properties) => {
                self.properties = properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
                let cluster_name = self.node.cluster_name();
                let own = server_properties(self.node.settings(), &cluster_name);
                answer::response_with(self.output.buffer(), Key::PeerProperties, correlation, Code::Ok, |writer| {
                    writer.pairs(own)
                });
                (opening == Opening::Connected, Opening::PeerIsKnown)
            }
            Call::SaslHandshake => {
                let mechanisms = self.origin().mechanisms(self.node.settings());
                let mechanisms: Vec<&str> = mechanisms.into_iter().map(Mechanism::name).collect();
                answer::response_with(self.output.buffer(), Key::SaslHandshake, correlation, Code::Ok, |writer| {
                    writer.strings(mechanisms)
                });
                (opening == Opening::PeerIsKnown, Opening::MechanismsAreKnown)
            }
            Call::SaslAuthenticate { mechanism, response } => {
                match self.authenticate(mechanism, response).await {
                    Ok(user) => self.user = Some(user),
                    Err(refused) => {
                        self.refuse_login(correlation, refused).await;
                        return Ok(());
                    }
                }
                self.mechanism = mechanism.into();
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

    /// The client has said what it takes. Zero is no limit of its own.
    pub(crate) fn tuned(&mut self, frame_max: u32, heartbeat_secs: u32) {
        let own = self.node.settings().stream.frame_max;
        self.frame_max = if frame_max == 0 { own } else { frame_max.min(own) };
        self.heartbeat = Duration::from_secs(heartbeat_secs.into());
    }

    // ---- logins -----------------------------------------------------------------------------------------------------

    fn origin(&self) -> Origin<'_> {
        Origin { protocol: ProtocolKind::Stream, peer: self.peer, local: self.local, tls: self.tls.as_deref() }
    }

    /// Authenticates the client, and maps a failure to its response code.
    async fn authenticate(&self, mechanism: &str, response: &[u8]) -> Result<Arc<User>, Refused> {
        let (claimed, login) = match self.origin().attempt(self.node.settings(), mechanism, response) {
            Ok(attempt) => {
                self.be_up_to_date().await;
                let login = session::log_in(&self.node, &attempt, self.peer.ip()).await;
                (attempt.user, login)
            }
            Err(SaslError::Certificate(refused)) => (String::new(), Err(refused)),
            Err(SaslError::UnsupportedMechanism) => return Err(Refused::at_once(Code::SaslMechanismNotSupported)),
            Err(SaslError::MalformedResponse) => return Err(Refused::at_once(Code::SaslError)),
        };
        self.origin().record_login(&self.node, &self.log_name(), mechanism, &claimed, &login);
        login.map_err(|refused| match refused {
            LoginError::LoopbackOnly(_) => Refused::at_once(Code::LoopbackOnly),
            _ => Refused { code: Code::AuthenticationFailure, is_delayed: true },
        })
    }

    async fn refuse_login(&mut self, correlation: u32, refused: Refused) {
        if refused.is_delayed {
            tokio::time::sleep(REFUSAL_DELAY).await;
        }
        self.respond(Key::SaslAuthenticate, correlation, refused.code);
        self.now = Instant::now();
        self.end();
    }

    /// The client of an open connection logs in again: its token had to be renewed.
    pub(crate) async fn log_in_again(&mut self, correlation: u32, mechanism: &str, response: &[u8]) {
        let refused = if *self.mechanism != *mechanism {
            Refused { code: Code::CannotChangeMechanism, is_delayed: true }
        } else {
            match self.authenticate(mechanism, response).await {
                Ok(user) if user.name() != self.user().name() => {
                    Refused { code: Code::CannotChangeUser, is_delayed: true }
                }
                Ok(user) => {
                    let vhost = self.vhost().name().to_owned();
                    if self.authorize_vhost(&user, &vhost).await.is_ok() {
                        self.user = Some(user);
                        self.respond(Key::SaslAuthenticate, correlation, Code::Ok);
                        return self.look_at_permissions().await;
                    }
                    Refused { code: Code::VhostAccessFailure, is_delayed: true }
                }
                Err(refused) => refused,
            }
        };
        self.refuse_login(correlation, refused).await;
    }

    /// The time until the user's credential expires, if it does.
    pub(crate) fn time_to_expiry(&self) -> Option<Duration> {
        session::time_to_expiry(self.user.as_ref()?)
    }

    /// Waits until this node knows what was changed elsewhere.
    pub(crate) async fn be_up_to_date(&self) {
        if !self.node.cluster().is_up_to_date() {
            let reply_to = ReplyTo { handle: Arc::clone(&self.handle), token: CAUGHT_UP };
            self.node.cluster().metadata().send(MetadataInput::CatchUp(reply_to));
            // It is never refused.
            let _ = self.answer_from_metadata(CAUGHT_UP).await;
        }
    }

    async fn authorize_vhost(&self, user: &User, vhost: &str) -> Result<(), Exception> {
        session::authorize(&self.node, user, vhost, Access::Vhost(self.peer.ip())).await
    }

    // ---- the virtual host -------------------------------------------------------------------------------------------

    async fn open(&mut self, correlation: u32, name: &str) {
        self.be_up_to_date().await;
        let user = Arc::clone(self.user());
        if let Err(refusal) = self.enter(&user, name).await {
            tracing::warn!(connection = %self.log_name(), user = user.name(), vhost = name, "stream connection refused: {}", refusal.text);
            tokio::time::sleep(REFUSAL_DELAY).await;
            self.respond(Key::Open, correlation, Code::VhostAccessFailure);
            self.now = Instant::now();
            return self.end();
        }
        let at = self.own_endpoint();
        let port = at.port.to_string();
        let properties = [("advertised_host", at.host.as_str()), ("advertised_port", &port)];
        answer::response_with(self.output.buffer(), Key::Open, correlation, Code::Ok, |writer| {
            writer.pairs(properties)
        });
        self.phase = Phase::Open;
        self.decoder.frame_max = self.frame_max;
        admission::opened(&self.node, &self.handle);
    }

    /// Admits the client to a virtual host if its permissions and the connection limits allow it.
    async fn enter(&mut self, user: &User, name: &str) -> Result<(), Exception> {
        admission::find_vhost(&self.node, name)?;
        self.authorize_vhost(user, name).await?;
        if let Some(question) = admission::reserve(&self.node, &self.handle, self.info(user.name(), name))? {
            self.node.quotas().ask_for_room(question, &self.handle, ROOM);
            self.answer_from_metadata(ROOM).await?;
        }
        let vhost = admission::enter(&self.node, user, self.handle.info.get().expect("set by the reservation"))?;
        if self.node.is_closed_to_clients() {
            return Err(Exception::new(
                ReplyCode::NotAllowed,
                "the node is not accepting client connections",
                MethodId::NONE,
            ));
        }
        self.vhost = Some(vhost);
        Ok(())
    }

    /// Waits for the answer with this token. What else comes is kept.
    async fn answer_from_metadata(&self, awaited: Token) -> Result<(), Exception> {
        let (mut events, mut others) = (Vec::new(), Vec::new());
        loop {
            poll_fn(|context| self.handle.mailbox.poll_take(context, &mut events)).await;
            let mut answer = None;
            for event in events.drain(..) {
                match event {
                    Event::Metadata { token, result } if token == awaited => answer = Some(result.map(drop)),
                    other => others.push(other),
                }
            }
            if let Some(answer) = answer {
                self.handle.mailbox.put_back(&mut others);
                return answer;
            }
        }
    }

    /// What others see of the connection while it is open.
    fn info(&self, user: &str, vhost: &str) -> ConnectionInfo {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut client_properties = FieldTable::default();
        for (name, value) in &self.properties {
            client_properties
                .insert(amqp::Name::truncated(name).to_short(), AMQPValue::LongString(value.as_str().into()));
        }
        ConnectionInfo {
            user: user.into(),
            vhost: vhost.into(),
            peer: self.peer,
            local: self.local,
            tls: self.tls.clone(),
            mechanism: self.mechanism.clone(),
            container: None,
            protocol: ProtocolKind::Stream,
            frame_max: self.frame_max,
            channel_max: 0,
            heartbeat_secs: self.heartbeat.as_secs(),
            client_properties,
            connected_at_ms: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
        }
    }
}
