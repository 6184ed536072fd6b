//! Where the binary meets the broker: [`run`] is given the configuration, and returns when the broker has stopped.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use broker::topology::QueueKind;
use broker::{Acceptor, Broker, Dismissal};
use parking_lot::Mutex;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::config::{Config, Environment, ListenAddress};
use crate::connection_rate::ConnectionRate;
use crate::ctl::{self, Listener, NodeFacts, RunTime};
use crate::listeners::PortReservation;
use crate::node_settings::{log_settings, settings, total_memory_bytes};
use crate::open_listeners::OpenListeners;
use crate::phase::{Need, Phase};
use crate::shutdown::Shutdown;
use crate::start_errors::{failure, of_broker};
use crate::supervisor::{Claim, TimeSuperseded, cluster_dissolved, is_restartable};
use crate::{
    accept, definitions, expected_size, handover, listener_table, management_api, node_list, ordered_start,
    peer_discovery, reset_guard,
};

/// How long clients get to answer the `connection.close` of a node that stops.
const STOP_PATIENCE: Duration = Duration::from_secs(5);
/// How long a node that is to leave its cluster waits for a majority of the nodes.
const LEAVE_PATIENCE: Duration = Duration::from_secs(15);

/// A broker that serves clients.
#[derive(Debug)]
pub(crate) struct App {
    /// The broker.
    pub(crate) broker: Arc<Broker>,
    /// The configuration that it started with.
    pub(crate) config: Config,
    /// What it does not know of its node.
    pub(crate) facts: NodeFacts,
    /// Where it listens, with the ports that it got.
    pub(crate) listeners: Vec<ListenAddress>,
    /// The same with TLS.
    pub(crate) tls_listeners: Vec<ListenAddress>,
    /// The reservations of the ephemeral ports among these addresses.
    pub(crate) port_reservations: Vec<PortReservation>,
    /// The runtime that it lives on.
    pub(crate) runtime: Handle,
    /// Whether new clients are let in.
    pub(crate) is_open: watch::Sender<bool>,
    /// The listeners that the HTTP API reports.
    pub(crate) served: watch::Sender<Vec<management::Served>>,
    /// The HTTP API's history of rates and queue lengths.
    pub(crate) statistics: management::Statistics,
    plugin_changes: mpsc::Sender<oneshot::Sender<anyhow::Result<()>>>,
}

impl App {
    /// Opens and closes listeners as the enabled plugins file says.
    ///
    /// # Errors
    /// A listener cannot be opened, or the node is stopping.
    pub(crate) async fn apply_plugins(&self) -> anyhow::Result<()> {
        let (reply, result) = oneshot::channel();
        let _ = self.plugin_changes.send(reply).await;
        result.await.context("the node is stopping")?
    }

    /// Adds the inter-node port of a single node to the reported listeners.
    pub(crate) fn report_inter_node_listener(&self, address: SocketAddr) {
        self.facts.also_listens(clustering_listener(address));
        management_api::report_listeners(self);
    }

    /// Opens or closes the client listeners.
    pub(crate) fn set_listening(&self, is_listening: bool) {
        self.broker.node().set_listeners_suspended(!is_listening);
        self.is_open.send_replace(is_listening);
    }
}

/// Runs a broker on the caller's runtime until a stop is requested, and reports its progress in `phase`. `entrance` is the single-threaded
/// runtime that accepts clients. `after_clients` runs when a broker that has served clients has closed their connections.
///
/// # Errors
/// Why it cannot start.
pub(crate) async fn run(
    config: &Config,
    files: &[PathBuf],
    phase: &watch::Sender<Phase>,
    mut shutdown: Shutdown,
    entrance: &Handle,
    after_clients: impl AsyncFnOnce(Arc<Broker>),
) -> anyhow::Result<()> {
    let bound = listener_table::bind(listener_table::of(config)?)?;
    let http = management_api::bind(config.management.at, config.tls.management.as_ref(), management_api::API)?;
    let metrics = management_api::bind(config.prometheus.at, config.tls.prometheus.as_ref(), management_api::METRICS)?;
    log_settings(config);
    let settings = settings(config)?;
    let is_new = broker::is_unused(&config.data_dir) && !reset_guard::expects_definitions(config);
    let place = tokio::select! {
        place = peer_discovery::enter(config, &settings) => Some(place?),
        () = shutdown.requested() => None,
    };
    // Joining a discovered node empties the data directory, so the marker is written afterwards.
    if is_new {
        expected_size::prepare(config)?;
    }
    let Some(mut place) = place else { return Ok(()) };
    tokio::select! {
        joined = reset_guard::join_or_refuse(config, &settings) => joined?,
        () = shutdown.requested() => return Ok(()),
    }
    crate::recover::check_static_shovels(&settings, || broker::recovery::stops_links(&settings))?;
    tokio::select! {
        checked = broker::recovery::check_majority_is_lost(&settings) => checked.context("the node cannot start")?,
        () = shutdown.requested() => return Ok(()),
    }
    let claimed = || _ = phase.send_replace(Phase::Reading);
    let broker = Broker::start_telling(settings, claimed).map_err(of_broker).context("the node cannot start")?;
    phase.send_replace(Phase::Waiting(Arc::clone(&broker), Need::Majority));
    if let (Some(place), Some(wanted)) = (&mut place, &config.cluster.discovery) {
        place.clean_up(wanted, &broker);
    }
    let pass_probes = |need| {
        phase.send_replace(Phase::Waiting(Arc::clone(&broker), need));
        // An error recurs when the listener starts, and is reported then.
        bound.iter().for_each(|(socket, ..)| _ = socket.queue_connections());
    };
    let get_ready = async {
        let unblock_statefulset = async {
            ordered_start::detect_deadlock(config, &broker).await;
            tracing::warn!(
                "the pods that this node needs for a majority do not exist; passing readiness probes so that Kubernetes \
                 creates them. Clients are not served yet"
            );
            pass_probes(Need::LaterPods);
            std::future::pending().await
        };
        let join = async {
            let joined = tokio::select! {
                joined = broker.node().ready() => joined,
                never = unblock_statefulset => never,
                never = node_list::form_alone_if_peers_are_down(&broker, config) => match never {},
            };
            joined.context("the node cannot join its cluster")?;
            expected_size::wait(config, &broker, || pass_probes(Need::Members(expected_size::majority(config)))).await
        };
        tokio::select! {
            biased;
            joined = join => joined?,
            claim = expected_size::claimed(config, &broker) => return Err(claim.into()),
            cluster = broker.node().membership().recovered_cluster() => return Err(Claim(cluster).into()),
            reason = cluster_dissolved(config, &broker) => return Err(reason.into()),
        }
        reset_guard::check_definitions(config, &broker)?;
        broker.administration().start_shovels();
        if config.imports_definitions() {
            phase.send_replace(Phase::Waiting(Arc::clone(&broker), Need::Definitions(definitions::origin(config))));
            definitions::load(&broker, config).await?;
        }
        reset_guard::mark(config, &broker);
        definitions::set_cluster_tags(&broker, config).await?;
        definitions::add_event_vhost(&broker, config).await;
        definitions::warn_if_no_users(&broker, config);
        if !config.startup_delay.is_zero() {
            tracing::info!(seconds = config.startup_delay.as_secs(), "waiting for listeners.startup_delay");
            phase.send_replace(Phase::Waiting(Arc::clone(&broker), Need::StartupDelay));
            tokio::time::sleep(config.startup_delay).await;
        }
        anyhow::Ok(())
    };
    let started = tokio::select! {
        ready = get_ready => ready,
        reason = broker.node().dismissed() => anyhow::bail!(reason),
        error = failure(&broker) => Err(error),
        () = broker.node().time().superseded() => Err(TimeSuperseded.into()),
        () = shutdown.requested() => {
            broker.node().close().await;
            return Ok(());
        }
    };
    if started.as_ref().is_err_and(is_restartable) {
        // The supervisor reopens or moves the log's files, so its threads must have ended.
        broker.node().close().await;
    }
    started?;
    crate::logging::publish_by(&broker);
    let open = {
        let _runtime = entrance.enter();
        listener_table::listen(bound)?
    };
    let addresses = |kind, with_tls: bool| -> Vec<ListenAddress> {
        let rows = open.iter().map(|(_, row)| row);
        rows.filter(|row| row.kind == kind && row.tls.is_some() == with_tls).map(|row| row.address).collect()
    };
    let stream_port = |with_tls| addresses(listener_table::STREAM, with_tls).first().map(|address| address.port());
    broker.streaming().listens_for_streams([stream_port(false), stream_port(true)]);
    let (plugin_changes, mut plugin_requests) = mpsc::channel(1);
    let app = App {
        broker: Arc::clone(&broker),
        config: config.clone(),
        facts: facts(config, files),
        listeners: addresses(listener_table::AMQP, false),
        tls_listeners: addresses(listener_table::AMQP, true),
        port_reservations: (open.iter().filter(|(_, row)| row.kind == listener_table::AMQP))
            .filter_map(|(_, row)| row.port_reservation.clone())
            .collect(),
        runtime: Handle::current(),
        is_open: watch::channel(true).0,
        served: watch::Sender::default(),
        statistics: management::Statistics::default(),
        plugin_changes,
    };
    let shared = accept::Shared {
        broker: Arc::clone(&broker),
        acceptor: Arc::new(Acceptor::new(Arc::clone(broker.node()), Handle::current())),
        workers: Handle::current(),
        rate: config.connections_per_second.map(ConnectionRate::new),
        listener_connection_max: config.listener_connection_max,
    };
    let mut listeners = OpenListeners::new(shared, entrance.clone(), app.is_open.subscribe());
    listeners.start(open, &app.facts);
    let inter_node = broker.settings().cluster.as_ref().and_then(|cluster| cluster.listen);
    app.facts.listeners.lock().extend(inter_node.map(clustering_listener));
    let mut http_api = JoinSet::new();
    // The HTTP API starts last, because it reports the other listeners.
    if let Some(serving) = management_api::serve_metrics(metrics, config, &app)? {
        http_api.spawn(serving);
    }
    if let Some(serving) = management_api::serve(http, config, files, &app)? {
        http_api.spawn(serving);
    }
    let app = Arc::new(app);
    let orders = Arc::downgrade(&app);
    broker.administration().take_orders(orders);
    phase.send_replace(Phase::Serving(Arc::clone(&app)));
    let handover = tokio::spawn(handover::import_pending(Arc::clone(&broker)));
    while let Some(reply) =
        tokio::select! { reply = plugin_requests.recv() => reply, () = shutdown.requested() => None }
    {
        let mut config = config.clone();
        crate::refresh_plugins(&mut config);
        let result = listeners.follow_plugins(&config, &app.facts).await;
        management_api::report_listeners(&app);
        let _ = reply.send(result);
    }
    handover.abort();
    drop((app, plugin_requests));
    tracing::info!(
        connections = broker.node().connections().count(),
        "stopping: closing listeners and client connections"
    );
    listeners.close().await;
    if let Some(place) = place {
        place.leave().await;
    }
    broker.stop(STOP_PATIENCE).await;
    // The history of rates is written.
    http_api.shutdown().await;
    after_clients(Arc::clone(&broker)).await;
    broker.node().close().await;
    tracing::info!("node stopped");
    Ok(())
}

/// Removes a stopped node from its cluster. The broker runs for that, without clients. `cancelled` has no effect once the removal has begun.
///
/// # Errors
/// The broker cannot start, the cluster has no majority, or the command was cancelled.
pub(crate) async fn leave_cluster(
    config: &Config,
    mut shutdown: Shutdown,
    cancelled: impl Future<Output = ()>,
) -> anyhow::Result<Removal> {
    let broker = Broker::start(settings(config)?)?;
    let no_majority = || {
        if broker.node().membership().is_awaiting_admission() {
            return "this node has not completed its join, and has no data of the cluster. Use force_reset".to_owned();
        }
        format!(
            "a majority of the metadata voters is not reachable. Start the other nodes ({}). If they are permanently lost, \
             `warrenmq recover` keeps this node's data in service.",
            broker.admin().other_members().join(", ")
        )
    };
    let left = async {
        tokio::select! {
            // `Broker::ready` would start the shovels, which nothing stops gracefully here.
            ready = timeout(LEAVE_PATIENCE, broker.node().ready()) => ready.ok().with_context(no_majority)??,
            // Others have forgotten it already.
            _ = broker.node().dismissed() => return Ok(()),
        }
        tokio::select! {
            left = broker.leave_cluster() => anyhow::Ok(left?),
            () = shutdown.requested() => anyhow::bail!("the node is shutting down"),
        }
    };
    let cancelled = async {
        cancelled.await;
        if broker::is_leaving(&config.data_dir) {
            std::future::pending::<()>().await;
        }
    };
    let left = tokio::select! {
        biased;
        () = cancelled => Err(anyhow::anyhow!("the command was cancelled, so nothing was changed")),
        left = left => left,
    };
    broker.node().close().await;
    left?;
    let reasons = broker::reasons_to_keep_data(&config.data_dir).context("cannot read the record of the reset")?;
    Ok(match broker.node().membership().dismissal() {
        _ if !reasons.is_empty() => Removal::Unverified(Vec::from_iter(reasons).join(" ")),
        None | Some(Dismissal::Removed(_)) => Removal::Replicated,
        Some(_) => Removal::Unreplicated,
    })
}

/// How a node's membership ended.
pub(crate) enum Removal {
    /// A majority removed the node, so the cluster has all its confirmed messages.
    Replicated,
    /// The cluster continues without having removed the node, and can lack messages that the node has confirmed.
    Unreplicated,
    /// The node can have the only intact copy of some data, for the stated reasons.
    Unverified(String),
}

/// What `warrenmq ctl` can ask of the node beside the broker. No secrets are in it.
fn facts(config: &Config, files: &[PathBuf]) -> NodeFacts {
    let environment = Environment::of_process().unwrap_or_default();
    let first = &config.first_start;
    let category_files = config.log.category_files.values().map(|(path, ..)| path);
    let log_files = config.log.file.iter().map(|(path, _)| path).chain(category_files);
    NodeFacts {
        listeners: Mutex::default(),
        log_files: log_files.map(|path| path.display().to_string()).collect(),
        enabled_plugins_file: ctl::enabled_plugins_file(&environment, &config.data_dir).display().to_string(),
        run_time: RunTime::new(total_memory_bytes(config), config.memory_watermark),
        config_files: files.iter().map(|file| file.display().to_string()).collect(),
        environment: json!({
            "channel_max": config.channel_max,
            "cluster_name": config.cluster_name,
            "connection_max": config.limits.connections,
            "consumer_max_per_channel": config.consumers_per_channel,
            "consumer_timeout": config.consumer_timeout.map(|timeout| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)),
            "data_dir": config.data_dir.display().to_string(),
            "default_queue_type": config.default_queue_type.map(QueueKind::name),
            "default_user": first.user,
            "default_vhost": first.vhost,
            "frame_max": config.frame_max_bytes,
            "handshake_timeout": u64::try_from(config.handshake_timeout.as_millis()).unwrap_or(u64::MAX),
            "heartbeat": config.heartbeat_s,
            "initial_frame_max": config.initial_frame_max_bytes,
            "loopback_users": config.loopback_users,
            "max_message_size": config.max_message_bytes,
            "product_name": config.product_name,
            "product_version": config.product_version,
        }),
    }
}

fn clustering_listener(address: SocketAddr) -> Listener {
    Listener {
        protocol: "clustering",
        purpose: "inter-node communication",
        address: address.to_string(),
        is_for_clients: false,
        tls: None,
    }
}
