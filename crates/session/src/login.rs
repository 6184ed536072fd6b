//! Authentication of a session's client, its admission to a virtual host, and the renewal of its token.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use amqp::{Exception, MethodId, ReplyCode};
use auth_backends::Attempt;
use inboxes::{ConnectionInfo, Event, ProtocolKind};
use node::quota::Question;
use queue::QueueId;
use tls::TlsSession;
use topology::auth::{Access, LoginError, Mechanism, Permission, Resource, User};

use crate::admission;
use crate::authentication::{is_renewable, log_in, log_in_internally, renew};
use crate::authorization::authorize;
use crate::context::{Context, in_background};
use crate::error::{ErrorKind, Refusal, Result};
use crate::output::{AuthenticationFailure, Output};
use crate::permissions::Permissions;
use crate::request::{Credentials, OpenSpec};
use crate::sasl::Origin;

/// How the client connected and authenticated.
#[derive(Debug)]
pub(crate) struct Login {
    /// A label for listings, logs and events. No rule depends on it.
    protocol: ProtocolKind,
    local: Option<SocketAddr>,
    tls: Option<Arc<TlsSession>>,
    mechanism: Box<str>,
    /// The name of the connection is its client ID.
    has_client_id: bool,
    /// The internal user with the client's user name, as of the start of the authentication.
    account: Option<Arc<User>>,
}

impl Login {
    pub(crate) fn new(local: Option<SocketAddr>) -> Self {
        Self {
            protocol: ProtocolKind::Amqp091,
            local,
            tls: None,
            mechanism: Box::default(),
            has_client_id: false,
            account: None,
        }
    }

    pub(crate) fn local(&self) -> Option<SocketAddr> {
        self.local
    }

    #[inline]
    pub(crate) fn tls(&self) -> Option<&Arc<TlsSession>> {
        self.tls.as_ref()
    }

    pub(crate) fn set_tls(&mut self, tls: TlsSession) {
        self.tls = Some(Arc::new(tls));
    }

    pub(crate) fn is_mqtt(&self) -> bool {
        matches!(self.protocol, ProtocolKind::Mqtt { .. })
    }

    pub(crate) fn set_protocol(&mut self, protocol: ProtocolKind) {
        self.protocol = protocol;
    }

    pub(crate) fn name_is_client_id(&mut self) {
        self.has_client_id = true;
    }

    pub(crate) fn mechanism(&self) -> &str {
        &self.mechanism
    }

    fn origin(&self, cx: &Context) -> Origin<'_> {
        Origin { protocol: self.protocol, peer: cx.peer, local: self.local, tls: self.tls.as_deref() }
    }

    pub(crate) fn mechanisms(&self, cx: &Context) -> Vec<&'static str> {
        self.origin(cx).mechanisms(cx.node.settings()).into_iter().map(Mechanism::name).collect()
    }

    /// Begins the authentication. Returns whether external backends continue it in the background.
    pub(crate) fn authenticate(
        &mut self,
        cx: &mut Context,
        permissions: &mut Permissions,
        credentials: Credentials<'_>,
        vhost: Option<&str>,
    ) -> bool {
        let (origin, settings) = (self.origin(cx), cx.node.settings());
        let (mechanism, attempt) = match credentials {
            Credentials::Sasl { mechanism, response } => (mechanism, origin.attempt(settings, mechanism, response)),
            Credentials::Certificate => (Mechanism::External.name(), origin.certificate_attempt(settings)),
            Credentials::Password { user, password } => {
                let attempt = Attempt {
                    user: user.to_owned(),
                    password: Some(password.to_vec()),
                    is_over_http: false,
                    client_id: None,
                    vhost: None,
                };
                (Mechanism::Plain.name(), Ok(attempt))
            }
        };
        self.mechanism = mechanism.into();
        self.account = attempt.as_ref().ok().and_then(|attempt| cx.node.access().user(&attempt.user).cloned());
        let client_id = cx.name.as_deref().filter(|_| self.has_client_id).map(str::to_owned);
        match attempt.map(|attempt| Attempt { client_id, vhost: vhost.map(str::to_owned), ..attempt }) {
            Ok(attempt) if settings.auth_backends.is_some() => {
                let (node, handle, peer) = (Arc::clone(&cx.node), Arc::clone(&cx.handle), cx.peer.ip());
                in_background(async move {
                    let login = log_in(&node, &attempt, peer).await;
                    handle.mailbox.send(Event::LoggedIn(Box::new((attempt.user, login))));
                });
                return true;
            }
            Ok(attempt) => {
                let login = log_in_internally(&cx.node, &attempt, cx.peer.ip());
                self.authenticated(cx, permissions, &attempt.user, login);
            }
            Err(AuthenticationFailure::Refused(refusal)) => self.authenticated(cx, permissions, "", Err(refusal)),
            Err(failure) => cx.emit(Output::Authenticated(Err(failure))),
        }
        false
    }

    /// Completes the authentication. `claimed` is the user name that the client sent.
    pub(crate) fn authenticated(
        &mut self,
        cx: &mut Context,
        permissions: &mut Permissions,
        claimed: &str,
        login: Result<Arc<User>, LoginError>,
    ) {
        self.origin(cx).record_login(&cx.node, &cx.log_name(), &self.mechanism, claimed, &login);
        // A token can name another user than the client did.
        self.account = self.account.take().filter(|_| login.as_ref().is_ok_and(|user| user.name() == claimed));
        let result = login.map(|user| permissions.set_user(user, cx.now));
        cx.emit(Output::Authenticated(result.map_err(AuthenticationFailure::Refused)));
    }

    /// Authorizes access to the virtual host and counts the connection against the limits. Returns a question for the other nodes if
    /// a cluster-wide limit applies.
    pub(crate) fn reserve(&self, cx: &Context, permissions: &Permissions, spec: &OpenSpec) -> Result<Option<Question>> {
        admission::find_vhost(&cx.node, &spec.vhost)?;
        permissions.check_in(cx, &spec.vhost, Access::Vhost(cx.peer.ip()), MethodId::CONNECTION_OPEN)?;
        let info = self.info(cx, permissions.user().name(), &self.mechanism, spec);
        Ok(admission::reserve(&cx.node, &cx.handle, info, spec.max_connections)?)
    }

    /// What listings show about the connection.
    pub(crate) fn info(&self, cx: &Context, user: &str, mechanism: &str, spec: &OpenSpec) -> ConnectionInfo {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        ConnectionInfo {
            user: user.into(),
            vhost: spec.vhost.as_str().into(),
            peer: cx.peer,
            local: self.local,
            tls: self.tls.clone(),
            mechanism: mechanism.into(),
            container: spec.container.clone(),
            protocol: self.protocol,
            frame_max: spec.frame_max,
            channel_max: spec.channel_max,
            heartbeat_secs: spec.heartbeat_secs,
            client_properties: (&spec.client_properties).into(),
            connected_at_ms: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
        }
    }
}

/// Admits a connection that the limits allow.
pub(crate) fn enter(cx: &mut Context, login: &Login, user: &User) -> Result<(), Refusal> {
    let vhost = admission::enter(
        &cx.node,
        user,
        login.account.as_deref(),
        cx.handle.info.get().expect("set by the reservation"),
    )?;
    if cx.node.is_closed_to_clients() {
        let text = "the node is not accepting client connections";
        let exception = Exception::new(ReplyCode::NotAllowed, text, MethodId::CONNECTION_OPEN);
        return Err(Refusal::with_kind(ErrorKind::NotAccepting, exception));
    }
    admission::opened(&cx.node, &cx.handle);
    cx.vhost = Some(vhost);
    Ok(())
}

/// Verifies a new token. As on RabbitMQ, a user who authenticated with a password may send any secret, and nothing changes.
pub(crate) fn update_secret(cx: &Context, user: &Arc<User>, secret: &[u8]) {
    if !is_renewable(user) {
        return cx.handle.mailbox.send(Event::Renewed(Ok(None)));
    }
    let (node, user, vhost) = (Arc::clone(&cx.node), Arc::clone(user), Arc::clone(cx.vhost()));
    let (handle, peer, secret) = (Arc::clone(&cx.handle), cx.peer.ip(), secret.to_vec());
    in_background(async move {
        let renewed = renew(&node, &user, vhost.name(), peer, &secret).await;
        handle.mailbox.send(Event::Renewed(renewed.map(Some)));
    });
}

pub(crate) fn secret_refused(cx: &Context, reason: &LoginError) -> Refusal {
    tracing::warn!(connection = %cx.log_name(), "secret update refused: {reason}");
    let text = "New secret was refused by one of the backends";
    let exception = Exception::new(ReplyCode::NotAllowed, text, MethodId::CONNECTION_UPDATE_SECRET);
    Refusal::with_kind(ErrorKind::InvalidCredential, exception)
}

/// Checks in the background whether the user's new token still permits its consumers.
pub(crate) fn reauthorize(cx: &Context, user: &Arc<User>, consumers: impl Iterator<Item = (u32, QueueId)>) {
    let consumers: Vec<_> =
        consumers.filter_map(|(consumer, queue)| Some((consumer, cx.queue_by_id(queue)?))).collect();
    if consumers.is_empty() {
        return;
    }
    let (node, user, vhost) = (Arc::clone(&cx.node), Arc::clone(user), Arc::clone(cx.vhost()));
    let handle = Arc::clone(&cx.handle);
    in_background(async move {
        for (consumer, queue) in consumers {
            let read = Access::Resource(Resource::Queue(&queue.name), Permission::Read);
            if authorize(&node, &user, vhost.name(), read).await.is_err() {
                handle.mailbox.send(Event::Forbidden { consumer });
            }
        }
    });
}
