//! The SASL exchange of a client connection: offered mechanisms, parsing of the response, and the record of the result.

use std::net::SocketAddr;
use std::sync::Arc;

use auth_backends::Attempt;
use inboxes::{ProtocolKind, address};
use metadata::Happened;
use node::{Node, Settings};
use serde_json::{Value, json};
use tls::{TlsSession, login_name};
use topology::auth::sasl::Credentials;
use topology::auth::{LoginError, Mechanism, User};

use crate::output::AuthenticationFailure;

/// The transport of a client that has not authenticated yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin<'a> {
    /// The protocol that the client speaks.
    pub(crate) protocol: ProtocolKind,
    /// The client's end of the socket.
    pub(crate) peer: SocketAddr,
    /// The node's end of the socket.
    pub(crate) local: Option<SocketAddr>,
    /// The TLS session, if the connection is encrypted.
    pub(crate) tls: Option<&'a TlsSession>,
}

impl Origin<'_> {
    /// The mechanisms that the client may use, in the configured order. As on RabbitMQ, EXTERNAL is offered to every TLS client, also to one
    /// without a certificate.
    pub(crate) fn mechanisms(&self, settings: &Settings) -> Vec<Mechanism> {
        let configured = &settings.logins.mechanisms;
        let others = Mechanism::ALL.iter().filter(|mechanism| !configured.contains(mechanism));
        let is_loopback = self.peer.ip().to_canonical().is_loopback();
        let is_offered = |mechanism: &Mechanism| {
            (*mechanism != Mechanism::External || self.tls.is_some()) && settings.logins.offers(*mechanism, is_loopback)
        };
        configured.iter().chain(others).copied().filter(is_offered).collect()
    }

    /// Extracts the credentials from a SASL response or from the client's certificate.
    pub(crate) fn attempt(
        &self,
        settings: &Settings,
        mechanism: &str,
        response: &[u8],
    ) -> Result<Attempt, AuthenticationFailure> {
        let offered = self.mechanisms(settings).into_iter().find(|offered| offered.name() == mechanism);
        let mechanism = offered.ok_or(AuthenticationFailure::UnsupportedMechanism)?;
        if mechanism == Mechanism::External {
            return self.certificate_attempt(settings);
        }
        let credentials = settings.logins.credentials(mechanism, response);
        let Credentials { user, password } = credentials.ok_or(AuthenticationFailure::MalformedResponse)?;
        Ok(Attempt {
            user: user.to_owned(),
            password: Some(password.to_vec()),
            is_over_http: false,
            client_id: None,
            vhost: None,
        })
    }

    /// The user that the client's certificate names. A missing certificate or name counts as a failed login.
    pub(crate) fn certificate_attempt(&self, settings: &Settings) -> Result<Attempt, AuthenticationFailure> {
        let certificate = self.tls.and_then(|tls| tls.certificate.as_ref());
        let certificate = certificate.ok_or(AuthenticationFailure::Refused(LoginError::NoCertificate))?;
        let user = login_name(certificate, settings.login_name);
        let user = user.ok_or(AuthenticationFailure::Refused(LoginError::NamelessCertificate))?;
        Ok(Attempt { user, password: None, is_over_http: false, client_id: None, vhost: None })
    }

    /// Counts a login, publishes its event and logs a failure. `connection` is the connection's name in the log, and `claimed` is the user
    /// name that the client sent.
    pub(crate) fn record_login(
        &self,
        node: &Node,
        connection: &str,
        mechanism: &str,
        claimed: &str,
        login: &Result<Arc<User>, LoginError>,
    ) {
        match login {
            Ok(user) => {
                node.counters().churn.count(Happened::AmqpLogin);
                node.events().tell("user.authentication.success", || self.event(user.name(), mechanism));
            }
            Err(refusal) => {
                node.counters().churn.count(Happened::AmqpLoginFailed);
                node.events().tell("user.authentication.failure", || {
                    let mut event = self.event(claimed, mechanism);
                    event["error"] = refusal.to_string().into();
                    event
                });
                tracing::warn!(%connection, "{mechanism} login refused: {refusal}");
            }
        }
    }

    fn event(&self, user: &str, mechanism: &str) -> Value {
        let Self { protocol, peer, local, tls } = *self;
        let mut event = json!({
            "connection_type": "network",
            "name": user,
            "connection_name": local.map_or(peer.to_string(), |local| format!("{peer} -> {local}")),
            "host": local.map(|local| address(local.ip())).unwrap_or_default(),
            "peer_host": address(peer.ip()),
            "peer_port": peer.port(),
            "protocol": protocol.name(),
            "auth_mechanism": mechanism,
            "ssl": tls.is_some(),
        });
        if let Some(tls) = tls {
            event["ssl_protocol"] = tls.protocol.into();
            event["ssl_cipher"] = tls.cipher.into();
            if let Some(certificate) = &tls.certificate {
                event["peer_cert_subject"] = certificate.subject.as_str().into();
                event["peer_cert_issuer"] = certificate.issuer.as_str().into();
                event["peer_cert_validity"] = certificate.validity.as_str().into();
            }
        }
        event
    }
}
