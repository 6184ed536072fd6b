//! Where the binary meets the broker: [`run`] is given the configuration, and returns when the broker has stopped.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use broker::tls::{ServerConfig, TlsAcceptor};
use broker::topology::QueueKind;
use broker::{Acceptor, Broker, Settings, Streaming};
use parking_lot::Mutex;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::config::{Config, Environment, ListenAddress, SocketOptions};
use crate::connection_rate::ConnectionRate;
use crate::ctl::{self, Listener, NodeFacts, RunTime};
use crate::listeners::Bound;
use crate::node_settings::{log_settings, settings, total_memory_bytes};
use crate::phase::{Need, Phase};
use crate::shutdown::Shutdown;
use crate::start_errors::{cannot_listen, cannot_listen_for, failure, of_broker};
use crate::{
    definitions, listeners, management_api, node_list, open_files, ordered_start, peer_discovery, proxy_protocol, tls,
    web_amqp,
};

/// Pause after a failed accept: out of file descriptors, the next one would fail at once, too.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// So many clients may be let in before the first of them has a turn: the runtime has a task pause then.
const ACCEPTED_AT_ONCE: usize = 128;
/// How long clients get to answer the `connection.close` of a node that stops.
const STOP_PATIENCE: Duration = Duration::from_secs(5);
/// How long a node that is to leave its cluster waits for a majority of the nodes.
const LEAVE_PATIENCE: Duration = Duration::from_secs(15);

/// A broker that serves clients.
#[derive(Debug)]
pub(crate) struct App {
    /// The broker.
    pub(crate) broker: Arc<Broker>,
    /// What it does not know of its node.
    pub(crate) facts: NodeFacts,
    /// Where it listens, with the ports that it got.
    pub(crate) listeners: Vec<ListenAddress>,
    /// The same with TLS.
    pub(crate) tls_listeners: Vec<ListenAddress>,
    /// The runtime that it lives on.
    pub(crate) runtime: Handle,
    /// Whether new clients are let in.
    pub(crate) is_open: watch::Sender<bool>,
}

impl App {
    /// Opens or closes the client listeners.
    pub(crate) fn set_listening(&self, is_listening: bool) {
        self.broker.node().set_listeners_suspended(!is_listening);
        self.is_open.send_replace(is_listening);
    }
}

/// What clients speak at an entrance.
#[derive(Clone)]
enum Language {
    /// AMQP, 0-9-1 or 1.0.
    Amqp,
    /// The same over WebSocket.
    WebSocket(Arc<websocket::Settings>),
    /// The stream protocol.
    Stream,
}

/// An address that is this node's, though it does not listen yet: with the certificate, if there is one, and what clients speak there.
type Reserved = (Bound, ListenAddress, Option<Arc<TlsAcceptor>>, Language);

/// Where clients come in.
struct Entrance {
    listener: TcpListener,
    address: ListenAddress,
    tls: Option<Arc<TlsAcceptor>>,
    /// Proxies say where clients come from, and have so long for it.
    proxies: Option<Duration>,
    /// How many come in within a second.
    rate: Option<Arc<ConnectionRate>>,
    /// The options with which a suspended listener is bound again.
    options: SocketOptions,
    language: Language,
}

/// What lets clients in who have reached an entrance.
#[derive(Clone)]
struct Handlers {
    acceptor: Arc<Acceptor>,
    streaming: Arc<Streaming>,
    /// Where their connections are served.
    workers: Handle,
    language: Language,
}

/// Runs a broker on the caller's runtime. `phase` hears how far it is. Returns when a stop was requested and everything is in order. Clients come in on
/// the runtime of `entrance`, which has one thread.
///
/// # Errors
/// Why it cannot start.
pub(crate) async fn run(
    config: &Config,
    files: &[PathBuf],
    phase: &watch::Sender<Phase>,
    mut shutdown: Shutdown,
    entrance: &Handle,
) -> anyhow::Result<()> {
    let tls = tls::for_clients(config)?;
    let with_tls =
        tls.iter().flat_map(|tls| config.tls.listeners.iter().map(move |address| (*address, Some(Arc::clone(tls)))));
    let mut bound = Vec::new();
    // Whether it can listen is known at once; it does when it can serve.
    for (address, tls) in config.listeners.iter().map(|address| (*address, None)).chain(with_tls) {
        let key = if tls.is_some() { "listeners.ssl.default" } else { "listeners.tcp.default or --listen" };
        let socket = listeners::bind_with(address, config.socket_options);
        let socket = socket.map_err(|error| cannot_listen(key, address, &error))?;
        bound.push((socket, address, tls, Language::Amqp));
    }
    for (address, tls) in web_amqp::addresses(config)? {
        let key = if tls.is_some() { "web_amqp.ssl.port" } else { "web_amqp.tcp.port" };
        let socket =
            listeners::bind(address).map_err(|error| cannot_listen_for("AMQP over WebSocket", key, address, &error))?;
        bound.push((socket, address, tls, Language::WebSocket(web_amqp::settings(config))));
    }
    bound.extend(bind_for_streams(config, tls.as_ref())?);
    let http = management_api::bind(config.management.at, config.tls.management.as_ref(), management_api::API)?;
    let metrics = management_api::bind(config.prometheus.at, config.tls.prometheus.as_ref(), management_api::METRICS)?;
    log_settings(config);
    let settings = settings(config)?;
    let mut place = tokio::select! {
        place = peer_discovery::enter(config, &settings) => place?,
        () = shutdown.requested() => return Ok(()),
    };
    let claimed = || _ = phase.send_replace(Phase::Reading);
    let broker = Broker::start_telling(settings, claimed).map_err(of_broker).context("the node cannot start")?;
    phase.send_replace(Phase::Waiting(Arc::clone(&broker), Need::Majority));
    if let (Some(place), Some(wanted)) = (&mut place, &config.cluster.discovery) {
        place.clean_up(wanted, &broker);
    }
    let get_ready = async {
        let unblock_statefulset = async {
            ordered_start::detect_deadlock(config, &broker).await;
            tracing::warn!(
                "the pods that this node needs for a majority do not exist; passing readiness probes so that Kubernetes \
                 creates them. Clients are not served yet"
            );
            phase.send_replace(Phase::Waiting(Arc::clone(&broker), Need::LaterPods));
            // An error recurs when the listener starts, and is reported then.
            bound.iter().for_each(|(socket, ..)| _ = socket.queue_connections());
            std::future::pending().await
        };
        let joined = tokio::select! {
            joined = broker.ready() => joined,
            never = unblock_statefulset => never,
            never = node_list::form_alone_if_peers_are_down(&broker, config) => match never {},
        };
        joined.context("the node cannot join its cluster")?;
        if let Some(path) = &config.load_definitions {
            phase.send_replace(Phase::Waiting(Arc::clone(&broker), Need::Definitions(path.clone())));
            definitions::load(&broker, path, config.skip_unchanged_definitions).await?;
        }
        definitions::set_cluster_tags(&broker, config).await?;
        definitions::warn_if_no_users(&broker, config);
        anyhow::Ok(())
    };
    let started = tokio::select! {
        ready = get_ready => ready,
        reason = broker.node().dismissed() => anyhow::bail!(reason),
        error = failure(&broker) => Err(error),
        () = shutdown.requested() => {
            broker.node().close().await;
            return Ok(());
        }
    };
    if started.as_ref().is_err_and(|error| crate::start_errors::data_loss(error).is_some()) {
        // The repair moves the log's files, so its threads must have ended.
        broker.node().close().await;
    }
    started?;
    let rate = config.connections_per_second.map(|per_second| Arc::new(ConnectionRate::new(per_second)));
    crate::logging::publish_by(&broker);
    let mut entrances = Vec::with_capacity(bound.len());
    for (bound, address, tls, language) in bound {
        let _watched_by = entrance.enter();
        let options = bound.options();
        let listener = match bound.listen() {
            Err(error) if matches!(language, Language::Stream) && config.stream.is_optional && tls.is_none() => {
                start_without_streams(address, &error);
                continue;
            }
            listener => listener.map_err(|error| cannot_listen("the listener's configuration key", address, &error))?,
        };
        let is_proxied =
            if matches!(language, Language::Stream) { config.stream.proxy_protocol } else { config.proxy_protocol };
        let proxies = is_proxied.then_some(config.handshake_timeout);
        let rate = rate.clone();
        let address = listeners::bound_to(&listener, address);
        entrances.push(Entrance { address, listener, tls, proxies, rate, options, language });
    }
    let (is_open, _) = watch::channel(true);
    let addresses = |with_tls: bool| {
        let is_meant = move |one: &&Entrance| matches!(one.language, Language::Amqp) && one.tls.is_some() == with_tls;
        entrances.iter().filter(is_meant).map(|one| one.address).collect()
    };
    let stream_port = |with_tls: bool| {
        let is_meant = |one: &&Entrance| matches!(one.language, Language::Stream) && one.tls.is_some() == with_tls;
        entrances.iter().find(is_meant).map(|one| one.address.port())
    };
    broker.streaming().listens_for_streams([stream_port(false), stream_port(true)]);
    let app = App {
        broker: Arc::clone(&broker),
        facts: facts(config, files, &entrances, broker.settings()),
        listeners: addresses(false),
        tls_listeners: addresses(true),
        runtime: Handle::current(),
        is_open,
    };
    let mut acceptors = JoinSet::new();
    let acceptor = Arc::new(Acceptor::new(Arc::clone(broker.node()), Handle::current()));
    for one in entrances {
        match (&one.language, &one.tls) {
            (Language::Amqp, None) => tracing::info!("started TCP listener on {} for AMQP", one.address),
            (Language::Amqp, Some(_)) => tracing::info!("started TLS (SSL) listener on {} for AMQP", one.address),
            (Language::WebSocket(_), None) => {
                tracing::info!(address = %one.address, "listener started: AMQP over WebSocket")
            }
            (Language::WebSocket(_), Some(_)) => {
                tracing::info!(address = %one.address, "listener started: AMQP over WebSocket with TLS")
            }
            (Language::Stream, None) => {
                tracing::info!(address = %one.address, "listener started: stream protocol")
            }
            (Language::Stream, Some(_)) => {
                tracing::info!(address = %one.address, "listener started: stream protocol with TLS")
            }
        }
        let handlers = Handlers {
            acceptor: Arc::clone(&acceptor),
            streaming: Arc::clone(broker.streaming()),
            workers: Handle::current(),
            language: one.language.clone(),
        };
        let accept = accept(Arc::clone(&broker), handlers, one, app.is_open.subscribe());
        acceptors.spawn_on(accept, entrance);
    }
    let mut http_api = JoinSet::new();
    // The HTTP API starts last, because it reports the listeners that exist at its start.
    if let Some(serving) = management_api::serve_metrics(metrics, config, &app)? {
        http_api.spawn(serving);
    }
    if let Some(serving) = management_api::serve(http, config, files, &app)? {
        http_api.spawn(serving);
    }
    let app = Arc::new(app);
    let orders = Arc::downgrade(&app);
    broker.administration().take_orders(orders);
    phase.send_replace(Phase::Serving(app));
    shutdown.requested().await;
    tracing::info!(
        connections = broker.node().connections().count(),
        "stopping: closing listeners and client connections"
    );
    acceptors.shutdown().await;
    if let Some(place) = place {
        place.leave().await;
    }
    broker.stop(STOP_PATIENCE).await;
    // The history of rates is written.
    http_api.shutdown().await;
    broker.node().close().await;
    tracing::info!("node stopped");
    Ok(())
}

/// Takes a stopped node out of its cluster: it has to run for that, without clients.
///
/// # Errors
/// It cannot start, or there is no majority of the nodes.
pub(crate) async fn leave_cluster(config: &Config) -> anyhow::Result<()> {
    let broker = Broker::start(settings(config)?)?;
    let left = async {
        tokio::select! {
            ready = timeout(LEAVE_PATIENCE, broker.ready()) => ready.context("a majority of the cluster's nodes is not reachable")??,
            // Others have forgotten it already.
            _ = broker.node().dismissed() => return Ok(()),
        }
        anyhow::Ok(broker.leave_cluster().await?)
    };
    let left = left.await;
    broker.node().close().await;
    left
}

/// Takes the addresses for the stream protocol. The usual port may be another node's on the same machine: then this one does without.
///
/// # Errors
/// An address that was asked for cannot be had.
fn bind_for_streams(config: &Config, tls: Option<&Arc<TlsAcceptor>>) -> anyhow::Result<Vec<Reserved>> {
    let stream = &config.stream;
    let with_tls = tls.into_iter().flat_map(|tls| stream.tls_listeners.iter().map(|at| (*at, Some(Arc::clone(tls)))));
    let mut bound = Vec::new();
    for (address, tls) in stream.listeners.iter().map(|address| (*address, None)).chain(with_tls) {
        match listeners::bind(address) {
            Ok(socket) => bound.push((socket, address, tls, Language::Stream)),
            Err(error) if stream.is_optional && tls.is_none() => start_without_streams(address, &error),
            Err(error) => {
                let key = if tls.is_some() { "stream.listeners.ssl.default" } else { "stream.listeners.tcp.default" };
                return Err(cannot_listen_for("the stream protocol", key, address, &error));
            }
        }
    }
    Ok(bound)
}

fn start_without_streams(address: ListenAddress, error: &io::Error) {
    tracing::warn!(
        "started without the stream protocol: cannot listen on {address}: {error}. Set stream.listeners.tcp.default \
         to use another address"
    );
}

async fn accept(
    broker: Arc<Broker>,
    handlers: Handlers,
    Entrance { listener, address, tls, proxies, rate, options, .. }: Entrance,
    mut is_open: watch::Receiver<bool>,
) {
    let mut listener = Some(listener);
    let (room, mut is_told) = (open_files::for_clients(), false);
    // Sockets whose proxy has not said anything yet, or that have no WebSocket yet.
    let mut announced = JoinSet::new();
    loop {
        let Some(open) = &listener else {
            if is_open.wait_for(|open| *open).await.is_err() {
                return;
            }
            match listeners::bind_with(address, options).and_then(Bound::listen) {
                Ok(bound) => listener = Some(bound),
                Err(error) => {
                    tracing::error!(%address, "cannot resume a listener: {error}");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
            continue;
        };
        let next = async {
            if let Some(rate) = &rate {
                // Before it is known whether somebody comes: a turn that nobody uses is the next one's.
                rate.turn().await;
            }
            open.accept().await
        };
        let accepted = tokio::select! {
            accepted = next => accepted,
            closed = is_open.wait_for(|open| !*open) => {
                if closed.is_ok() {
                    listener = None;
                    continue;
                }
                return;
            }
        };
        while announced.try_join_next().is_some() {}
        let connections = || broker.node().connections().count() + announced.len();
        if connections().saturating_add(ACCEPTED_AT_ONCE) > room {
            // Those that were let in are counted when they have had a turn.
            tokio::task::yield_now().await;
        }
        match accepted {
            // Without this the log would have no descriptor for its next file. A closed socket tells a client at once.
            Ok((_, peer)) if connections() >= room => {
                if !std::mem::replace(&mut is_told, true) {
                    tracing::error!(%peer, connections = room, "file descriptor limit reached; refusing new connections");
                }
            }
            Ok((socket, peer)) => {
                is_told = is_told && connections() > room / 10 * 9;
                let tls = match &tls {
                    None => None,
                    Some(tls) => match tls.current().await {
                        Ok(config) => Some(config),
                        Err(problem) => {
                            tracing::error!(%peer, "TLS is misconfigured; closing the connection: {problem}");
                            continue;
                        }
                    },
                };
                match proxies {
                    None if !matches!(handlers.language, Language::WebSocket(_)) => handlers.accept(socket, peer, tls),
                    None => {
                        let handlers = handlers.clone();
                        announced.spawn(async move { handlers.accept_over_http(socket, peer, tls).await });
                    }
                    Some(patience) => {
                        _ = announced.spawn(accept_announced(handlers.clone(), socket, peer, tls, patience))
                    }
                }
            }
            Err(error) => {
                tracing::error!("cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

impl Handlers {
    fn accept(&self, socket: TcpStream, peer: SocketAddr, tls: Option<Arc<ServerConfig>>) {
        match (&self.language, tls) {
            (Language::Stream, tls) => self.streaming.accept(&self.workers, socket, peer, tls),
            (_, None) => self.acceptor.accept(socket, peer),
            (_, Some(config)) => self.acceptor.accept_with_tls(socket, peer, config),
        }
    }

    /// Returns when the client has its WebSocket, or never will.
    async fn accept_over_http(&self, socket: TcpStream, peer: SocketAddr, tls: Option<Arc<ServerConfig>>) {
        let Language::WebSocket(web) = &self.language else { return self.accept(socket, peer, tls) };
        let (acceptor, web) = (Arc::clone(&self.acceptor), Arc::clone(web));
        let _ = self.workers.spawn(web_amqp::accept(acceptor, socket, peer, tls, web)).await;
    }
}

/// Lets a client in under the address that its proxy says, within `patience`.
async fn accept_announced(
    handlers: Handlers,
    mut socket: TcpStream,
    proxy: SocketAddr,
    tls: Option<Arc<ServerConfig>>,
    patience: Duration,
) {
    match timeout(patience, proxy_protocol::read_source(&mut socket)).await {
        Ok(Ok(client)) => handlers.accept_over_http(socket, client.unwrap_or(proxy), tls).await,
        // A client that only looks whether somebody listens.
        Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {}
        Ok(Err(error)) => {
            tracing::warn!(peer = %proxy, "invalid PROXY protocol header; closing the connection: {error}. With proxy_protocol = true, all \
                 clients must connect through the proxy");
        }
        Err(_) => {
            tracing::warn!(peer = %proxy, "timed out waiting for the PROXY protocol header; closing the connection")
        }
    }
}

/// What `warrenmq ctl` can ask of the node beside the broker. No secrets are in it.
fn facts(config: &Config, files: &[PathBuf], entrances: &[Entrance], settings: &Settings) -> NodeFacts {
    let amqp = entrances.iter().filter_map(|one| {
        let address = one.listener.local_addr().ok()?.to_string();
        let (protocol, purpose) = match (&one.language, &one.tls) {
            (Language::Amqp, None) => ("amqp", "AMQP 0-9-1"),
            (Language::Amqp, Some(_)) => ("amqp/ssl", "AMQP 0-9-1 over TLS"),
            (Language::WebSocket(_), None) => ("http/web-amqp", "AMQP over WebSockets"),
            (Language::WebSocket(_), Some(_)) => ("https/web-amqp", "AMQP over WebSockets and TLS"),
            (Language::Stream, None) => ("stream", "stream"),
            (Language::Stream, Some(_)) => ("stream/ssl", "stream over TLS"),
        };
        Some(Listener { protocol, purpose, address, is_for_clients: true, tls: one.tls.clone() })
    });
    let clustering = settings.cluster.as_ref().and_then(|cluster| cluster.listen).map(|address| Listener {
        protocol: "clustering",
        purpose: "inter-node communication",
        address: address.to_string(),
        is_for_clients: false,
        tls: None,
    });
    let environment = Environment::of_process().unwrap_or_default();
    let first = &config.first_start;
    let facts = NodeFacts {
        listeners: Mutex::new(amqp.collect()),
        log_files: config.log.file.iter().map(|(path, _)| path.display().to_string()).collect(),
        enabled_plugins_file: ctl::enabled_plugins_file(&environment, &config.data_dir).display().to_string(),
        run_time: RunTime::new(total_memory_bytes(config), config.memory_watermark),
        config_files: files.iter().map(|file| file.display().to_string()).collect(),
        environment: json!({
            "channel_max": config.channel_max,
            "cluster_name": config.cluster_name,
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
    };
    clustering.into_iter().for_each(|listener| facts.also_listens(listener));
    facts
}
