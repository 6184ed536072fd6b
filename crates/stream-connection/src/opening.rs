//! From the first frame to the answer to `open`.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use amqp::{AMQPValue, Exception, FieldTable};
use auth_backends::{Attempt, Question};
use connection::{Login, login_facts, server_properties};
use inboxes::MetadataInput;
use inboxes::{ConnectionInfo, Event, ReplyTo};
use metadata::Happened;
use node::logins::{self, Authority};
use queue::Token;
use stream_protocol::request::Call;
use stream_protocol::{Code, Key, Malformed, answer};
use tls::login_name;
use topology::auth::sasl::Credentials;
use topology::auth::{LoginError, Mechanism, User};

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
                let mechanisms: Vec<&str> = self.offered().map(Mechanism::name).collect();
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
            _ => return Err(Malformed("this command is not due before the connection is open")),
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

    /// The mechanisms that the client may use. As with RabbitMQ, who has shown no certificate may try, too.
    fn offered(&self) -> impl Iterator<Item = Mechanism> {
        let (has_tls, is_near) = (self.tls.is_some(), self.peer.ip().to_canonical().is_loopback());
        let logins = &self.node.settings().logins;
        let is_offered = move |mechanism: &Mechanism| {
            (*mechanism != Mechanism::External || has_tls) && logins.offers(*mechanism, is_near)
        };
        Mechanism::ALL.into_iter().filter(is_offered)
    }

    /// Finds out who the client is, whichever backend knows that.
    async fn authenticate(&self, mechanism: &str, response: &[u8]) -> Result<Arc<User>, Refused> {
        let offered = self.offered().find(|offered| offered.name() == mechanism);
        let offered = offered.ok_or(Refused::at_once(Code::SaslMechanismNotSupported))?;
        let attempt = if offered == Mechanism::External {
            let certificate = self.tls.as_ref().and_then(|tls| tls.certificate.as_ref());
            let named = certificate.map(|certificate| login_name(certificate, self.node.settings().login_name));
            match named {
                Some(Some(user)) => Ok(Attempt { user, password: None, is_over_http: false }),
                Some(None) => Err(LoginError::NamelessCertificate),
                None => Err(LoginError::NoCertificate),
            }
        } else {
            let credentials = self.node.settings().logins.credentials(offered, response);
            let Credentials { user, password } = credentials.ok_or(Refused::at_once(Code::SaslError))?;
            Ok(Attempt { user: user.to_owned(), password: Some(password.to_vec()), is_over_http: false })
        };
        self.be_up_to_date().await;
        let claimed = attempt.as_ref().map(|attempt| attempt.user.clone()).unwrap_or_default();
        let login = match attempt {
            Ok(attempt) => logins::log_in(self.node.settings(), self.node.directory(), &attempt, self.peer.ip()).await,
            Err(error) => Err(error),
        };
        self.node.counters().churn.count(if login.is_ok() { Happened::AmqpLogin } else { Happened::AmqpLoginFailed });
        let refusal = login.as_ref().err().map(ToString::to_string);
        let key = if refusal.is_none() { "user.authentication.success" } else { "user.authentication.failure" };
        let user = login.as_ref().map_or(&*claimed, |user| user.name());
        self.node.events().tell(key, || {
            let (peer, local, tls) = (self.peer, self.local, self.tls.as_deref());
            login_facts(Login { user, refusal: refusal.clone(), peer, local, protocol: "stream", mechanism, tls })
        });
        login.map_err(|refused| {
            tracing::warn!(connection = %self.log_name(), mechanism, "login to the stream protocol refused: {refused}");
            match refused {
                LoginError::LoopbackOnly(_) => Refused::at_once(Code::LoopbackOnly),
                _ => Refused { code: Code::AuthenticationFailure, is_delayed: true },
            }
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
                    if self.may_open(&user, &vhost).await {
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

    /// When the login ends, if it does.
    pub(crate) fn login_ends_in(&self) -> Option<Duration> {
        let authority = Authority::of(self.user.as_ref()?)?;
        let expires_at = authority.identity.expires_at()?;
        Some(expires_at.duration_since(SystemTime::now()).unwrap_or_default())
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

    async fn may_open(&self, user: &User, vhost: &str) -> bool {
        let Some(authority) = Authority::of(user) else { return self.node.access().vhost_access(user.name(), vhost) };
        let question = Question::Vhost { vhost: vhost.to_owned(), peer: self.peer.ip() };
        authority.ask(&question).await.unwrap_or_else(|refusal| {
            tracing::error!(connection = %self.log_name(), ?question, "{refusal}: refused");
            false
        })
    }

    // ---- the virtual host -------------------------------------------------------------------------------------------

    async fn open(&mut self, correlation: u32, name: &str) {
        self.be_up_to_date().await;
        let user = Arc::clone(self.user());
        if let Err(why) = self.enter(&user, name).await {
            tracing::warn!(connection = %self.log_name(), user = user.name(), vhost = name, "stream connection refused: {why}");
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
        tracing::info!(connection = %self.log_name(), user = user.name(), vhost = name, "stream connection opened");
        self.announce_opened();
    }

    /// Lets the client into a virtual host, if it may be there and limits leave room.
    async fn enter(&mut self, user: &User, name: &str) -> Result<(), String> {
        if self.node.vhost(name).is_none() {
            return Err("no such virtual host".to_owned());
        }
        if !self.may_open(user, name).await {
            return Err("no permission".to_owned());
        }
        if let Some(max) = self.node.settings().stream.max_connections {
            let is_stream = |info: &ConnectionInfo| info.is_stream;
            let handles = self.node.connections().all();
            if handles.iter().filter(|handle| handle.info.get().is_some_and(is_stream)).count() >= max {
                return Err(format!("stream.max_connections = {max} is reached"));
            }
        }
        let info = self.info(user.name(), name);
        let question =
            self.node.quotas().admit_connection(&self.handle, info).map_err(|refused| refused.text.to_string())?;
        if let Some(question) = question {
            self.node.quotas().ask_for_room(question, &self.handle, ROOM);
            self.answer_from_metadata(ROOM).await.map_err(|refused| refused.text.to_string())?;
        }
        // The user or the virtual host may have been deleted at this moment, before the connection could be found.
        let vhost = self.node.vhost(name).ok_or("no such virtual host")?;
        let is_gone = user.authority().is_none() && self.node.access().user(user.name()).is_none();
        if vhost.is_ended() || is_gone || self.node.is_closed_to_clients() {
            return Err("it is being deleted, or the node stops".to_owned());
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
            is_stream: true,
            frame_max: self.frame_max,
            channel_max: 0,
            heartbeat_secs: self.heartbeat.as_secs(),
            client_properties,
            connected_at_ms: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
        }
    }
}
