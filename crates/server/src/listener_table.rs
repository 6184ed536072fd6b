//! The table of client listeners: one row for each address, with its protocol, TLS, WebSocket and PROXY settings.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use broker::ListenerProtocol;
use broker::tls::TlsAcceptor;
use tokio::net::TcpListener;
use websocket::{Framing, Negotiation};

use crate::config::{Config, HttpsConfig, ListenAddress, SocketOptions, TcpPlugin, WebPlugin};
use crate::listeners::{self, Bound, PortReservation};
use crate::start_errors::{cannot_listen, cannot_listen_for};
use crate::tls;

/// The limit of an AMQP WebSocket message, unless `frame_max` is larger.
const AMQP_WEBSOCKET_MESSAGE_BYTES: usize = 1 << 20;

/// The protocol that a listener's clients speak.
#[derive(Clone, Debug)]
pub(crate) enum Protocol {
    /// A protocol that the common connection task serves.
    Session(ListenerProtocol),
    /// The stream protocol.
    Stream,
}

/// The names of a kind of listener. In each pair, the second name applies to TLS.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Kind {
    /// The name in log messages.
    label: &'static str,
    /// RabbitMQ's name in `status` and the HTTP API.
    names: [&'static str; 2],
    /// RabbitMQ's description in `status`.
    purposes: [&'static str; 2],
    /// The configuration key of the address.
    keys: [&'static str; 2],
}

impl Kind {
    /// Whether a plugin enables this kind of listener.
    pub(crate) fn is_plugin(&self) -> bool {
        self != AMQP && self != STREAM
    }
}

/// AMQP over TCP.
pub(crate) const AMQP: &Kind = &Kind {
    label: "AMQP",
    names: ["amqp", "amqp/ssl"],
    purposes: ["AMQP 0-9-1", "AMQP 0-9-1 over TLS"],
    keys: ["listeners.tcp.default or --listen", "listeners.ssl.default"],
};
const WEB_AMQP: &Kind = &Kind {
    label: "AMQP over WebSocket",
    names: ["http/web-amqp", "https/web-amqp"],
    purposes: ["AMQP over WebSockets", "AMQP over WebSockets and TLS"],
    keys: ["web_amqp.tcp.port", "web_amqp.ssl.port"],
};
/// The stream protocol.
pub(crate) const STREAM: &Kind = &Kind {
    label: "stream protocol",
    names: ["stream", "stream/ssl"],
    purposes: ["stream", "stream over TLS"],
    keys: ["stream.listeners.tcp.default", "stream.listeners.ssl.default"],
};
const STOMP: &Kind = &Kind {
    label: "STOMP",
    names: ["stomp", "stomp/ssl"],
    purposes: ["STOMP", "STOMP over TLS"],
    keys: ["stomp.listeners.tcp.default", "stomp.listeners.ssl.default"],
};
const WEB_STOMP: &Kind = &Kind {
    label: "STOMP over WebSocket",
    names: ["http/web-stomp", "https/web-stomp"],
    purposes: ["STOMP over WebSocket", "STOMP over WebSocket and TLS (HTTPS)"],
    keys: ["web_stomp.tcp.port", "web_stomp.ssl.port"],
};
const MQTT: &Kind = &Kind {
    label: "MQTT",
    names: ["mqtt", "mqtt/ssl"],
    purposes: ["MQTT", "MQTT over TLS"],
    keys: ["mqtt.listeners.tcp.default", "mqtt.listeners.ssl.default"],
};
const WEB_MQTT: &Kind = &Kind {
    label: "MQTT over WebSocket",
    names: ["http/web-mqtt", "https/web-mqtt"],
    purposes: ["MQTT over WebSocket", "MQTT over WebSocket and TLS (HTTPS)"],
    keys: ["web_mqtt.tcp.port", "web_mqtt.ssl.port"],
};

/// A row of the table.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) kind: &'static Kind,
    pub(crate) protocol: Protocol,
    pub(crate) address: ListenAddress,
    pub(crate) tls: Option<Arc<TlsAcceptor>>,
    pub(crate) websocket: Option<Arc<websocket::Settings>>,
    /// If set, clients must send a PROXY protocol header within this time.
    pub(crate) proxy_timeout: Option<Duration>,
    pub(crate) options: SocketOptions,
    /// The connection limit of a WebSocket listener.
    pub(crate) max_websockets: Option<usize>,
    /// No setting asked for the address, so the node starts without it if it is in use.
    is_optional: bool,
    /// Set if the system has chosen the port.
    pub(crate) port_reservation: Option<PortReservation>,
}

/// A protocol's adapter, and how the protocol is carried over WebSocket.
struct Adapter {
    protocol: Protocol,
    subprotocols: &'static [&'static str],
    negotiation: Negotiation,
    framing: Framing,
    max_message_bytes: usize,
}

fn amqp(config: &Config) -> Adapter {
    Adapter {
        protocol: Protocol::Session(ListenerProtocol::Amqp),
        subprotocols: &["amqp"],
        negotiation: Negotiation::RequiredIfOffered,
        framing: Framing::Binary,
        max_message_bytes: AMQP_WEBSOCKET_MESSAGE_BYTES.max(config.frame_max_bytes as usize),
    }
}

fn stomp(config: &Config) -> Adapter {
    Adapter {
        protocol: Protocol::Session(ListenerProtocol::Stomp(Arc::new(config.stomp.settings.clone()))),
        subprotocols: &["v12.stomp", "v11.stomp", "v10.stomp"],
        negotiation: Negotiation::Optional,
        framing: Framing::Frames {
            length: stomp::server_frame_length,
            take_announcement: stomp::take_announcement,
            prefer_text: !config.stomp.binary_messages,
        },
        max_message_bytes: config.stomp.settings.max_frame_bytes,
    }
}

fn mqtt(config: &Config) -> Adapter {
    Adapter {
        protocol: Protocol::Session(ListenerProtocol::Mqtt),
        subprotocols: &["mqtt", "mqttv3.1"],
        negotiation: Negotiation::Required,
        framing: Framing::Binary,
        max_message_bytes: config.mqtt_settings.max_packet_bytes.max(config.mqtt_settings.max_connect_bytes) as usize,
    }
}

/// Builds the table.
///
/// # Errors
/// A required certificate cannot be used.
pub(crate) fn of(config: &Config) -> anyhow::Result<Vec<Row>> {
    let mut table = Table { config, shared_tls: tls::for_clients(config)?, rows: Vec::new() };
    let row =
        Row { options: config.socket_options, ..table.template(AMQP, amqp(config).protocol, config.proxy_protocol) };
    table.add(&row, &config.listeners, &config.tls.listeners);
    table.add_websocket(WEB_AMQP, &amqp(config), &config.web_amqp, config.tls.web_amqp.as_ref())?;
    let stream = &config.stream;
    let row = Row {
        is_optional: stream.is_optional,
        options: config.stream_socket_options,
        ..table.template(STREAM, Protocol::Stream, stream.proxy_protocol)
    };
    table.add(&row, &stream.listeners, &stream.tls_listeners);
    for (adapter, (kind, tcp), (web_kind, web, https)) in [
        (stomp(config), (STOMP, &config.stomp_listeners), (WEB_STOMP, &config.web_stomp, &config.tls.web_stomp)),
        (mqtt(config), (MQTT, &config.mqtt_listeners), (WEB_MQTT, &config.web_mqtt, &config.tls.web_mqtt)),
    ] {
        table.add_tcp(kind, &adapter, tcp);
        table.add_websocket(web_kind, &adapter, web, https.as_ref())?;
    }
    Ok(table.rows)
}

/// The table while it is built.
struct Table<'a> {
    config: &'a Config,
    /// `ssl_options`, which all listeners without WebSocket use.
    shared_tls: Option<Arc<TlsAcceptor>>,
    rows: Vec<Row>,
}

impl Table<'_> {
    /// A row without an address.
    fn template(&self, kind: &'static Kind, protocol: Protocol, is_proxied: bool) -> Row {
        Row {
            kind,
            protocol,
            address: ListenAddress::Any(0),
            tls: None,
            websocket: None,
            proxy_timeout: is_proxied.then_some(self.config.handshake_timeout),
            options: SocketOptions::default(),
            max_websockets: None,
            is_optional: false,
            port_reservation: None,
        }
    }

    fn add(&mut self, template: &Row, plain: &[ListenAddress], encrypted: &[ListenAddress]) {
        self.rows.extend(template.at(plain, encrypted, self.shared_tls.as_ref()));
    }

    fn add_tcp(&mut self, kind: &'static Kind, adapter: &Adapter, plugin: &TcpPlugin) {
        if plugin.is_on {
            let row =
                Row { options: plugin.options, ..self.template(kind, adapter.protocol.clone(), plugin.proxy_protocol) };
            self.add(&row, &plugin.listeners, &plugin.tls_listeners);
        }
    }

    fn add_websocket(
        &mut self,
        kind: &'static Kind,
        adapter: &Adapter,
        plugin: &WebPlugin,
        https: Option<&HttpsConfig>,
    ) -> anyhow::Result<()> {
        if !plugin.is_on {
            return Ok(());
        }
        let websocket = Some(Arc::new(websocket::Settings {
            path: plugin.path.clone(),
            allow_origins: plugin.allow_origins.clone(),
            idle_timeout: plugin.idle_timeout,
            compresses: plugin.compresses,
            hsts_policy: plugin.hsts_policy.clone(),
            subprotocols: adapter.subprotocols,
            negotiation: adapter.negotiation,
            framing: adapter.framing,
            max_message_bytes: plugin.max_message_bytes.unwrap_or(adapter.max_message_bytes),
            handshake_timeout: self.config.handshake_timeout,
        }));
        let template = self.template(kind, adapter.protocol.clone(), plugin.proxy_protocol);
        let row = Row { websocket, max_websockets: plugin.max_connections, ..template };
        let tls = https.map(|https| tls::for_http(https, kind.label)).transpose()?;
        for mut row in row.at(plugin.at.listen.as_slice(), https.map(|https| https.listen).as_slice(), tls.as_ref()) {
            row.options.backlog = plugin.backlogs[usize::from(row.tls.is_some())];
            self.rows.push(row);
        }
        Ok(())
    }
}

/// Binds the addresses, so that a conflict is reported before the node reads its data.
///
/// # Errors
/// A required address is not available.
pub(crate) fn bind(rows: Vec<Row>) -> anyhow::Result<Vec<(Bound, Row)>> {
    let mut bound = Vec::new();
    for mut row in rows {
        let Some(socket) = row.check(listeners::bind_with(row.address, row.options))? else { continue };
        if row.address.port() == 0 {
            row.port_reservation = socket.reserve_port();
        }
        bound.push((socket, row));
    }
    Ok(bound)
}

/// Starts to listen. The returned rows have the ports that the system chose. Must be called on the runtime.
///
/// # Errors
/// Another process has taken a required address since [`bind`].
pub(crate) fn listen(bound: Vec<(Bound, Row)>) -> anyhow::Result<Vec<(TcpListener, Row)>> {
    let mut open = Vec::new();
    for (socket, mut row) in bound {
        let Some(listener) = row.check(socket.listen())? else { continue };
        row.address = listeners::bound_to(&listener, row.address);
        let (label, address) = (row.kind.label, row.address);
        match (row.kind == AMQP, row.tls.is_some()) {
            (true, false) => tracing::info!("started TCP listener on {address} for AMQP"),
            (true, true) => tracing::info!("started TLS (SSL) listener on {address} for AMQP"),
            (false, false) => tracing::info!(%address, "listener started: {label}"),
            (false, true) => tracing::info!(%address, "listener started: {label} with TLS"),
        }
        open.push((listener, row));
    }
    Ok(open)
}

impl Row {
    /// RabbitMQ's name and description of the listener.
    pub(crate) fn name_and_purpose(&self) -> (&'static str, &'static str) {
        let index = usize::from(self.tls.is_some());
        (self.kind.names[index], self.kind.purposes[index])
    }

    /// Copies the row for each address. The TLS addresses are omitted if there is no certificate.
    fn at(&self, plain: &[ListenAddress], encrypted: &[ListenAddress], tls: Option<&Arc<TlsAcceptor>>) -> Vec<Self> {
        let with_tls = |&address| Some(Self { address, tls: Some(tls?.clone()), is_optional: false, ..self.clone() });
        let plain = plain.iter().map(|&address| Self { address, ..self.clone() });
        let mut rows: Vec<Self> = Vec::new();
        for row in plain.chain(encrypted.iter().filter_map(with_tls)) {
            // An Erlang argument and a file can name the same listener.
            let is_same = |other: &Self| other.address == row.address && other.tls.is_some() == row.tls.is_some();
            if row.address.port() == 0 || !rows.iter().any(is_same) {
                rows.push(row);
            }
        }
        rows
    }

    /// Turns a socket error into a startup error, or into a warning if the listener is optional.
    fn check<T>(&self, result: io::Result<T>) -> anyhow::Result<Option<T>> {
        let (label, key, address) = (self.kind.label, self.kind.keys[usize::from(self.tls.is_some())], self.address);
        match result {
            Ok(socket) => Ok(Some(socket)),
            Err(error) if self.is_optional => {
                tracing::warn!(
                    "started without the {label}: cannot listen on {address}: {error}. Set {key} to use another address"
                );
                Ok(None)
            }
            Err(error) if self.kind == AMQP => Err(cannot_listen(key, address, &error)),
            Err(error) => Err(cannot_listen_for(label, key, address, &error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_address_has_one_row_unless_the_system_chooses_its_port() {
        let listeners = [5672, 5672, 0, 0].map(ListenAddress::Any).to_vec();
        let rows = of(&Config { listeners, ..Config::default() }).expect("valid");
        let ports: Vec<u16> = rows.iter().filter(|row| row.kind == AMQP).map(|row| row.address.port()).collect();
        assert_eq!(ports, [5672, 0, 0]);
    }
}
