//! Restricts the listeners that no setting asks for, so that they expose no more than the AMQP listeners do.
//!
//! The management API, the Prometheus endpoint, the stream protocol and the inter-node port of a single node are enabled by default. On a node
//! that accepts clients only over TLS, these plaintext listeners stay closed. On a node whose AMQP listeners are bound to specific addresses,
//! they use those addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::settings::Config;
use super::value::ListenAddress;

/// What the configured client listeners permit.
enum Exposure {
    /// There are only TLS listeners.
    TlsOnly,
    /// All AMQP listeners are bound to these addresses. Loopback addresses come last.
    Addresses(Vec<IpAddr>),
    Unrestricted,
}

impl Exposure {
    fn of(config: &Config) -> Self {
        let tls = &config.tls;
        let has_tls =
            !tls.listeners.is_empty() || config.other_tls_listeners().any(|(_, is_on)| is_on) || tls.web_amqp.is_some();
        if config.listeners.is_empty() && has_tls {
            return Self::TlsOnly;
        }
        let specific = |listener: &ListenAddress| match listener {
            ListenAddress::Ip(address) if !address.ip().is_unspecified() => Some(address.ip()),
            _ => None,
        };
        let addresses: Option<BTreeSet<IpAddr>> = config.listeners.iter().chain(&tls.listeners).map(specific).collect();
        let mut addresses = Vec::from_iter(addresses.unwrap_or_default());
        addresses.sort_by_key(IpAddr::is_loopback);
        if addresses.is_empty() { Self::Unrestricted } else { Self::Addresses(addresses) }
    }

    /// The addresses that replace a default listener. An enabled plugin asks for RabbitMQ's default, which is all interfaces.
    fn restrict(&self, default: ListenAddress, is_plugin_enabled: bool) -> Vec<ListenAddress> {
        match (self, default) {
            (Self::TlsOnly, _) => Vec::new(),
            (Self::Addresses(addresses), ListenAddress::Any(port)) if !is_plugin_enabled => {
                addresses.iter().map(|ip| ListenAddress::Ip(SocketAddr::new(*ip, port))).collect()
            }
            _ => vec![default],
        }
    }
}

/// Restricts the default listeners, and returns a log message for each one that stays closed. `plugins` are the enabled plugins. `has_cookie`
/// is true if the environment provides an Erlang cookie, which announces a cluster.
pub(crate) fn restrict_default_listeners(
    config: &mut Config,
    plugins: &BTreeSet<String>,
    has_cookie: bool,
) -> Vec<String> {
    let exposure = Exposure::of(config);
    let mut messages = Vec::new();
    // A disabled protocol plugin is restricted too, because it can be enabled while the node runs.
    let mut restrict = |default: ListenAddress, is_on: bool, plugin: &str, key: &str| {
        let addresses = exposure.restrict(default, plugins.contains(plugin) || !is_on);
        if addresses.is_empty() && is_on {
            let port = default.port();
            messages.push(format!(
                "plaintext port {port} stays closed because all client listeners use TLS; {key} opens it"
            ));
        }
        addresses
    };
    let web = [
        (&mut config.web_amqp, "rabbitmq_web_amqp", "web_amqp.tcp.port"),
        (&mut config.web_stomp, "rabbitmq_web_stomp", "web_stomp.tcp.port"),
        (&mut config.web_mqtt, "rabbitmq_web_mqtt", "web_mqtt.tcp.port"),
    ];
    let web = web.map(|(web, plugin, key)| (&mut web.at, web.is_on, plugin, key));
    let http = [
        (&mut config.management.at, true, "rabbitmq_management", "management.tcp.port"),
        (&mut config.prometheus.at, true, "rabbitmq_prometheus", "prometheus.tcp.port"),
    ];
    for (at, is_on, plugin, key) in http.into_iter().chain(web) {
        if let Some(default) = at.listen.filter(|_| at.is_optional) {
            at.listen = restrict(default, is_on, plugin, key).first().copied();
        }
    }
    if let (true, &[default]) = (config.stream.is_optional, config.stream.listeners.as_slice()) {
        config.stream.listeners = restrict(default, true, "rabbitmq_stream", "stream.listeners.tcp.default");
    }
    for (tcp, plugin, key) in [
        (&mut config.stomp_listeners, "rabbitmq_stomp", "stomp.listeners.tcp.default"),
        (&mut config.mqtt_listeners, "rabbitmq_mqtt", "mqtt.listeners.tcp.default"),
    ] {
        if let (true, &[default]) = (tcp.is_default, tcp.listeners.as_slice()) {
            tcp.listeners = restrict(default, tcp.is_on, plugin, key);
        }
    }
    let cluster = &mut config.cluster;
    let has_tls = cluster.tls.certificate.is_some() || cluster.tls.from_erlang.is_some();
    cluster.standby = Some(cluster.listen);
    if cluster.secret_file.is_none() && !(cluster.has_explicit_address || has_cookie || has_tls) {
        cluster.standby = match restrict(ListenAddress::Any(cluster.listen.port()), true, "", "cluster.listen").first()
        {
            None => None,
            Some(ListenAddress::Ip(address)) => Some(*address),
            Some(ListenAddress::Any(_)) => Some(cluster.listen),
        };
    }
    messages
}
