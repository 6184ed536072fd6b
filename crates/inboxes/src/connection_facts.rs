//! What events say of connections, with the names that RabbitMQ has.

use std::net::IpAddr;

use metadata::connection_pid;
use serde_json::{Value, json};
use tls::PeerCertificate;
use topology::argument_terms;

use crate::description::ConnectionInfo;

/// An address as RabbitMQ's events have it: `{127,0,0,1}`.
pub fn address(ip: IpAddr) -> String {
    let parts: Vec<String> = match ip.to_canonical() {
        IpAddr::V4(ip) => ip.octets().iter().map(u8::to_string).collect(),
        IpAddr::V6(ip) => ip.segments().iter().map(u16::to_string).collect(),
    };
    format!("{{{}}}", parts.join(","))
}

/// Of a connection that is open.
pub fn of_connection(node: &str, id: u64, info: &ConnectionInfo) -> Value {
    let tls = info.tls.as_deref();
    let certificate =
        |part: fn(&PeerCertificate) -> &str| tls.and_then(|tls| tls.certificate.as_ref()).map(part).unwrap_or_default();
    let mut facts = json!({
        "type": "network",
        "pid": connection_pid(node, id),
        "name": info.name(),
        "port": info.local.map_or(0, |local| local.port()),
        "host": info.local.map(|local| address(local.ip())).unwrap_or_default(),
        "peer_port": info.peer.port(),
        "peer_host": address(info.peer.ip()),
        "ssl": tls.is_some(),
        "ssl_protocol": tls.map_or("", |tls| tls.protocol),
        "ssl_key_exchange": tls.map_or("", |tls| tls.key_exchange),
        "ssl_cipher": tls.map_or("", |tls| tls.cipher),
        "ssl_hash": tls.map_or("", |tls| tls.hash),
        "peer_cert_subject": certificate(|certificate| &certificate.subject),
        "peer_cert_issuer": certificate(|certificate| &certificate.issuer),
        "peer_cert_validity": certificate(|certificate| &certificate.validity),
        "auth_mechanism": &*info.mechanism,
        "protocol": info.protocol(),
        "user": &*info.user,
        "vhost": &*info.vhost,
        "timeout": info.heartbeat_secs,
        "frame_max": info.frame_max,
        "channel_max": info.channel_max,
        "client_properties": argument_terms(&info.client_properties.to_table()),
        "connected_at": info.connected_at_ms,
        "node": node,
        "user_who_performed_action": &*info.user,
    });
    add_given_name(info, &mut facts);
    facts
}

/// Of one that has ended.
pub fn of_closed_connection(node: &str, id: u64, info: &ConnectionInfo) -> Value {
    let mut facts = json!({
        "name": info.name(),
        "pid": connection_pid(node, id),
        "node": node,
        "client_properties": argument_terms(&info.client_properties.to_table()),
    });
    add_given_name(info, &mut facts);
    facts
}

fn add_given_name(info: &ConnectionInfo, facts: &mut Value) {
    if let Some(amqp::AMQPValue::LongString(name)) = info.client_properties.get("connection_name") {
        facts["user_provided_name"] = String::from_utf8_lossy(name.as_bytes()).into();
    }
}
