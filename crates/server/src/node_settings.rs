//! From the configuration, as operators write it, to the [`Settings`] of the broker.

use std::sync::Arc;

use anyhow::Context as _;
use auth_backends::Backends;
use broker::{ClusterSettings, LinkIdentity, LinkTls, Settings};

use crate::config::{ClusterTls, Config, Environment};
use crate::erlang_cookie;

/// The memory that the node counts as its own, in bytes.
pub(crate) fn total_memory_bytes(config: &Config) -> u64 {
    config.total_memory_bytes.or_else(broker::memory::total_bytes).unwrap_or(u64::MAX)
}

/// The broker's part of the configuration.
///
/// # Errors
/// What it says of other nodes makes no sense.
pub(crate) fn settings(config: &Config) -> anyhow::Result<Settings> {
    let first = &config.first_start;
    let total_memory_bytes = total_memory_bytes(config);
    Ok(Settings {
        cluster: cluster(config)?,
        expected_nodes: config.cluster.expected_nodes.max(config.cluster.peers.len()),
        node_name: config.node_name.clone(),
        cluster_name: config.cluster_name.clone(),
        product: config.product_name.clone(),
        product_version: config.product_version.clone(),
        server_properties: config.server_properties.clone(),
        channel_max: config.channel_max,
        frame_max: config.frame_max_bytes,
        heartbeat_secs: config.heartbeat_s.into(),
        handshake_timeout: config.handshake_timeout,
        tls_handshake_timeout: config.tls_handshake_timeout,
        consumer_timeout: config.consumer_timeout.into(),
        default_prefetch: config.default_prefetch.into(),
        consumers_per_channel: config.consumers_per_channel,
        limits: config.limits,
        restrictions: config.restrictions.clone(),
        shovels_predeclared: config.shovels_predeclared,
        runs_shovels: config.runs_shovels,
        min_shovel_lifetime: config.min_shovel_lifetime,
        amqp_send_timeout: config.socket_options.send_timeout,
        mqtt_send_timeout: config.mqtt_listeners.options.send_timeout,
        stomp_send_timeout: config.stomp_listeners.options.send_timeout,
        link_tls: config.link_tls.clone(),
        event_exchange: config.event_exchange.clone(),
        reverse_dns_lookups: config.reverse_dns_lookups,
        login_name: config.login_name,
        default_queue_type: config.default_queue_type,
        relaxed_redeclaration: config.relaxed_redeclaration,
        interceptors: config.interceptors,
        amqp10_limits: config.amqp10_limits,
        placement: config.placement.clone(),
        leader_locator: config.leader_locator,
        shovels: config.shovels.clone(),
        rates_mode: config.management.rates_mode.into(),
        statistics_interval: config.management.statistics_interval.into(),
        per_object_metrics: config.prometheus.per_object.into(),
        initial_frame_max: config.initial_frame_max_bytes,
        max_message_bytes: config.max_message_bytes,
        stream: config.stream.settings.clone(),
        mqtt: config.mqtt_settings.clone(),
        permits_amqp_address_v1: config.permits_amqp_address_v1,
        memory_high_watermark_bytes: config.memory_watermark.limit_bytes(total_memory_bytes).into(),
        log_file_bytes: config.log_file_bytes,
        log_budget_bytes: config.log_budget_bytes,
        integrity: config.integrity,
        sync_delay: config.sync_delay,
        log_write_rate: config.log_write_rate,
        log_direct_io: config.log_direct_io,
        deliver_before_sync: config.deliver_before_sync,
        consumer_disconnected_timeout_ms: config.consumer_disconnected_timeout_ms,
        body_budget_bytes: config.body_budget.map(|budget| budget.limit_bytes(total_memory_bytes)),
        disk_free_limit_bytes: config.disk_free_limit.bytes(total_memory_bytes).into(),
        begins_empty: config.imports_definitions() || crate::reset_guard::expects_definitions(config),
        vhosts: first.more_vhosts.clone(),
        default_vhost: first.vhost.clone(),
        default_user: first.user.clone(),
        default_password: first.password.clone(),
        default_user_tags: first.tags.clone(),
        default_permissions: [first.configure.clone(), first.write.clone(), first.read.clone()],
        vhost_defaults: config.vhost_defaults.clone(),
        loopback_users: config.loopback_users.clone(),
        logins: config.logins.clone(),
        auth_backends: auth_backends(config)?,
        data_dir: config.data_dir.clone(),
        accept_damage: config.accept_damage,
        ..Settings::default()
    })
}

/// Who is asked about users, if the node does not know all itself.
///
/// # Errors
/// A file that the configuration names cannot be used.
fn auth_backends(config: &Config) -> anyhow::Result<Option<Arc<Backends>>> {
    let settings = &config.auth_backends;
    if settings.are_internal() {
        return Ok(None);
    }
    let backends = Backends::new(settings.clone()).context("invalid authentication backend configuration")?;
    Ok(Some(Arc::new(backends)))
}

/// The certificates for inter-node TLS, if it is configured.
///
/// # Errors
/// A file is not configured.
pub(crate) fn link_tls(config: &Config) -> anyhow::Result<Option<LinkTls>> {
    let ClusterTls { authority, certificate, key, from_erlang } = config.cluster.tls.clone();
    Ok(match (authority, certificate, key) {
        (Some(authority), Some(certificate), Some(key)) => {
            let identity = LinkIdentity { authority, certificate, key, password: None, ciphers: Vec::new() };
            Some(LinkTls { server: identity.clone(), client: identity })
        }
        (None, None, None) => from_erlang,
        _ => anyhow::bail!("inter-node TLS requires cluster.ssl_options.cacertfile, .certfile and .keyfile"),
    })
}

/// Drops a node list with one name that cannot describe a cluster: the node has no secret, or the list names only `localhost`. Returns
/// a warning if it did.
pub(crate) fn ignore_list_of_one(config: &mut Config, environment: &Environment) -> Option<String> {
    let cluster = &config.cluster;
    let ([(name, _)], None) = (&cluster.peers[..], &cluster.founder) else { return None };
    let has_secret = cluster.secret_file.is_some() || erlang_cookie::check(environment, &config.data_dir).is_ok();
    let is_alias = name.ends_with("@localhost") && *name != config.node_name;
    let reason = match (has_secret, is_alias) {
        (false, _) => "there is no usable cluster secret",
        (true, true) => "it names neither this node nor another host",
        (true, false) => return None,
    };
    let warning = format!("ignored the node list with the one node {name}, because {reason}; starting without peers");
    config.cluster.peers.clear();
    Some(warning)
}

/// What the configuration says of other nodes. A node with a secret and without peers is a cluster of one, which others can join.
fn cluster(config: &Config) -> anyhow::Result<Option<ClusterSettings>> {
    let cluster = &config.cluster;
    let secret_file = match &cluster.secret_file {
        Some(file) => file.clone(),
        None if cluster.peers.is_empty() => return Ok(None),
        None => anyhow::bail!(
            "a cluster requires a shared secret. Generate one (head -c 32 /dev/urandom | base64 > FILE), copy it to \
             all nodes, and set cluster.secret_file"
        ),
    };
    // With RabbitMQ's keys nodes are named in full, with our own argument as they like.
    let (short, host) = config.node_name.split_once('@').unwrap_or((&config.node_name, "localhost"));
    let names = [config.node_name.as_str(), short];
    let own = cluster.peers.iter().find(|(name, _)| names.contains(&name.as_str()));
    let listen = cluster.listen;
    let (name, address) = match own {
        Some(own) => own.clone(),
        None if !cluster.peers.is_empty() => {
            let nodes: Vec<&str> = cluster.peers.iter().map(|(name, _)| name.as_str()).collect();
            anyhow::bail!(
                "this node, {}, is not among the cluster's nodes ({}). Add it to \
                 cluster_formation.classic_config.nodes, or set RABBITMQ_NODENAME or --node-name to a listed name",
                config.node_name,
                nodes.join(", ")
            )
        }
        None if listen.ip().is_unspecified() => (config.node_name.clone(), format!("{host}:{}", listen.port())),
        None => (config.node_name.clone(), listen.to_string()),
    };
    let tls = link_tls(config)?;
    anyhow::ensure!(address.len() <= broker::MAX_ADDRESS_BYTES, "node address {address} is too long");
    Ok(Some(ClusterSettings {
        name,
        listen: Some(listen),
        alternate_port: cluster.alternate_port,
        address,
        peers: cluster.peers.clone(),
        uses_discovery: cluster.discovery.is_some(),
        founder: cluster.founder.clone(),
        secret_file,
        tls,
        lost_after_ms: cluster.lost_after_ms,
        formation_delay_ms: cluster.formation_delay_ms,
        full_restart_timeout_ms: cluster.full_restart_timeout_ms,
        election_timeout_ms: cluster.election_timeout_ms,
        is_standby: cluster.is_standby,
    }))
}

/// What is in force, whichever of files, environment and command line it came from.
pub(crate) fn log_settings(config: &Config) {
    let version = broker::admin::build_info::description();
    tracing::info!(node = config.node_name, cluster = config.cluster_name, "starting WarrenMQ {version}");
    tracing::debug!(
        first_start = ?config.first_start,
        password = if config.first_start.password.is_empty() { "none" } else { "set" },
        loopback_users = ?config.loopback_users,
        heartbeat_s = config.heartbeat_s,
        frame_max_bytes = config.frame_max_bytes,
        initial_frame_max_bytes = config.initial_frame_max_bytes,
        channel_max = config.channel_max,
        handshake_timeout = ?config.handshake_timeout,
        max_message_bytes = config.max_message_bytes,
        memory_watermark = ?config.memory_watermark,
        total_memory_bytes = ?config.total_memory_bytes,
        disk_free_limit = ?config.disk_free_limit,
        product = config.product_name,
        version = config.product_version,
        "settings"
    );
}
