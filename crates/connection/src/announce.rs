//! What a connection tells to each subscriber that listens to events: that it is there, logins, channels and consumers.

use std::net::SocketAddr;

use inboxes::{address, of_closed_connection, of_connection};
use metadata::channel_pid;
use serde_json::{Value, json};
use tls::TlsSession;

use crate::channel::Consumer;
use crate::session::Session;

/// A client that logged in, or was refused.
pub struct Login<'a> {
    /// The name that was given.
    pub user: &'a str,
    /// Why the login failed, if it did.
    pub refusal: Option<String>,
    /// The client's end of the socket.
    pub peer: SocketAddr,
    /// The node's end.
    pub local: Option<SocketAddr>,
    /// The protocol, as events name it.
    pub protocol: &'static str,
    /// The SASL mechanism.
    pub mechanism: &'a str,
    /// What was agreed on, if it has TLS.
    pub tls: Option<&'a TlsSession>,
}

/// What is told of it.
pub fn login_facts(login: Login<'_>) -> Value {
    let Login { user, refusal, peer, local, protocol, mechanism, tls } = login;
    let mut facts = json!({
        "connection_type": "network",
        "name": user,
        "connection_name": local.map_or(peer.to_string(), |local| format!("{peer} -> {local}")),
        "host": local.map(|local| address(local.ip())).unwrap_or_default(),
        "peer_host": address(peer.ip()),
        "peer_port": peer.port(),
        "protocol": protocol,
        "auth_mechanism": mechanism,
        "ssl": tls.is_some(),
    });
    if let Some(tls) = tls {
        facts["ssl_protocol"] = tls.protocol.into();
        facts["ssl_cipher"] = tls.cipher.into();
        if let Some(certificate) = &tls.certificate {
            facts["peer_cert_subject"] = certificate.subject.as_str().into();
            facts["peer_cert_issuer"] = certificate.issuer.as_str().into();
            facts["peer_cert_validity"] = certificate.validity.as_str().into();
        }
    }
    if let Some(refusal) = refusal {
        facts["error"] = refusal.into();
    }
    facts
}

impl Session {
    fn announce(&self, key: &str, facts: impl FnOnce(&str, u64) -> Value) {
        let node = &self.node.settings().node_name;
        self.node.events().tell(key, || facts(node, self.handle.id.0));
    }

    /// A user logged in, or was refused.
    pub(crate) fn announce_login(&self, user: &str, refusal: Option<String>) {
        let key = if refusal.is_none() { "user.authentication.success" } else { "user.authentication.failure" };
        self.announce(key, |_, _| {
            let protocol = if self.amqp10.is_some() { "{1,0}" } else { "{0,9,1}" };
            let (peer, local, mechanism, tls) = (self.peer, self.local, &*self.mechanism, self.tls.as_deref());
            login_facts(Login { user, refusal, peer, local, protocol, mechanism, tls })
        });
    }

    /// It is open.
    pub(crate) fn announce_opened(&self) {
        if let Some(info) = self.handle.info.get() {
            self.announce("connection.created", |node, id| of_connection(node, id, info));
        }
    }

    /// It has ended.
    pub(crate) fn announce_closed(&self) {
        if let Some(info) = self.handle.info.get() {
            self.announce("connection.closed", |node, id| of_closed_connection(node, id, info));
        }
    }

    /// A channel was opened. Those of connections without a socket are nobody's affair.
    pub(crate) fn announce_channel(&self, number: u16) {
        let Some(info) = self.handle.info.get() else { return };
        self.announce("channel.created", |node, id| {
            json!({
                "pid": channel_pid(node, id, number),
                "name": format!("{} ({number})", info.name()),
                "connection": metadata::connection_pid(node, id),
                "number": number,
                "user": &*info.user,
                "vhost": &*info.vhost,
                "user_who_performed_action": &*info.user,
            })
        });
    }

    /// A channel has ended.
    pub(crate) fn announce_channel_closed(&self, number: u16, consumers: usize) {
        let Some(info) = self.handle.info.get() else { return };
        self.announce("channel.closed", |node, id| {
            json!({
                "pid": channel_pid(node, id, number),
                "consumer_count": consumers,
                "user_who_performed_action": &*info.user,
            })
        });
    }

    /// A consumer begins, or ends.
    pub(crate) fn announce_consumer(&self, consumer: &Consumer, is_new: bool) {
        let (Some(info), Some(vhost)) = (self.handle.info.get(), &self.vhost) else { return };
        self.announce(if is_new { "consumer.created" } else { "consumer.deleted" }, |node, id| {
            let queue = vhost.read().find_queue_by_id(consumer.queue).map(|record| record.name.to_string());
            let mut facts = json!({
                "consumer_tag": &*consumer.tag,
                "channel": channel_pid(node, id, consumer.channel),
                // One that ends because its queue is gone cannot name it any more.
                "queue": queue.unwrap_or_default(),
                "vhost": vhost.name(),
                "user_who_performed_action": &*info.user,
            });
            if is_new {
                facts["exclusive"] = consumer.exclusive.into();
                facts["ack_required"] = (!consumer.no_ack).into();
                facts["prefetch_count"] = consumer.prefetch.into();
                facts["arguments"] = topology::argument_terms(&consumer.arguments).into();
            }
            facts
        });
    }
}
