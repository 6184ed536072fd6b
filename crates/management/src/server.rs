//! Accepts connections and serves HTTP/1.1 on them.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use admin::Admin;
use admin::Administration;
use axum::Router;
use axum::http::{HeaderValue, Request, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tower_http::CompressionLevel;
use tower_http::compression::CompressionLayer;

use crate::body::Budgets;
use crate::call::Site;
use crate::kept::Kept;
use crate::resources::nodes;
use crate::rest::Peer;
use crate::samples::Keeper;
use crate::slots::Slots;
use crate::{Facts, HttpLimits, HttpListener, Settings, access_log, routes, sampler};

/// How long a client may take to send the head of a request, or to begin the next one.
const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the handshake of TLS may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest head of a request, in bytes.
const MAX_HEAD_BYTES: usize = 64 * 1024;
/// A connection ends after this time, between two requests: nobody keeps its place for ever.
const CONNECTION_LIFE: Duration = Duration::from_secs(600);
/// How long input is discarded after the last response: enough to receive a body of the default maximum size at 20 Mbit/s.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed accept: out of file descriptors, the next one would fail at once, too.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Makes the node's listeners known to its listings and to the other nodes.
fn publish_facts(site: &Site) {
    let admin = Admin::new(&site.administration);
    admin.tell_facts(nodes::facts(site));
}

/// Serves the API on these sockets until the future is dropped.
pub async fn serve(
    administration: Arc<Administration>,
    settings: Settings,
    facts: Facts,
    listeners: Vec<HttpListener>,
) {
    let max_connections = settings.max_connections;
    let site = Arc::new(Site {
        administration,
        settings,
        samples: Arc::clone(&facts.statistics.0),
        facts,
        asked_at_ms: AtomicU64::new(0),
        bodies: Budgets::new(),
        connections: Kept::default(),
    });
    let mut changes = site.facts.listeners.clone();
    publish_facts(&site);
    let (mut sampling, mut keeping) = (JoinSet::new(), None);
    if !site.settings.disable_stats {
        let (samples, data_dir) = (Arc::clone(&site.samples), site.administration.node().settings().data_dir.clone());
        let opened = tokio::task::spawn_blocking(move || Keeper::open(samples, &data_dir));
        let (site, sampling) = (Arc::clone(&site), &mut sampling);
        // Not a task of its own: the code that ends this future ends it, and it is written then.
        keeping = Some(async move {
            let opened = opened.await;
            // The first sample continues the archived history.
            sampling.spawn(sampler::run(site));
            if let Ok(keeper) = opened {
                keeper.run().await;
            }
        });
    }
    let router = routes::router(&site);
    let follow_listeners = async {
        while changes.changed().await.is_ok() {
            publish_facts(&site);
        }
    };
    tokio::join!(let_in_all(listeners, &router, max_connections, true), follow_listeners, async {
        if let Some(keeping) = keeping {
            keeping.await;
        }
    });
}

/// Serves each client that connects, so many at a time, until the future is dropped.
/// `compresses` applies to the listeners that have no such setting.
pub(crate) async fn let_in_all(
    listeners: Vec<HttpListener>,
    router: &Router,
    max_connections: usize,
    compresses: bool,
) {
    // A listener with its own limit takes its slots out of the total.
    let share = max_connections.div_ceil(listeners.len().max(1));
    let own_limit = |listener: &HttpListener| listener.limits.max_connections.map(|limit| limit.min(share));
    let shared = Slots::new(max_connections.saturating_sub(listeners.iter().filter_map(own_limit).sum()).max(1));
    let mut entrances = JoinSet::new();
    for listener in listeners {
        let slots = own_limit(&listener).map_or_else(|| Arc::clone(&shared), Slots::new);
        let mut router = router.clone();
        if listener.limits.compresses.unwrap_or(compresses) {
            router = router.layer(CompressionLayer::new().quality(CompressionLevel::Fastest));
        }
        entrances.spawn(let_in(listener, router, slots));
    }
    while entrances.join_next().await.is_some() {}
}

async fn let_in(listener: HttpListener, router: Router, slots: Arc<Slots>) {
    let HttpListener { socket: listener, tls, limits, access_log } = listener;
    let router = TowerToHyperService::new(router);
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let (socket, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::error!("cannot accept an HTTP connection: {error}");
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        // A closed socket tells a client at once.
        let Some((slot, evicted)) = slots.take() else {
            tracing::warn!(%peer, "HTTP connection refused: the connection limit is reached");
            continue;
        };
        let (router, tls, client) = (router.clone(), tls.clone(), peer);
        let peer = Peer(peer.ip().to_canonical());
        // The service is dropped before the socket is.
        let held = Arc::clone(&slot);
        let requests = AtomicU64::new(0);
        let service = service_fn(move |mut request: Request<Incoming>| {
            slot.touch();
            request.extensions_mut().insert(peer);
            request.extensions_mut().insert(limits);
            request.extensions_mut().insert(Arc::clone(&slot));
            let entry = access_log.map(|log| access_log::Entry::begin(log, peer.0, &mut request));
            let number = requests.fetch_add(1, Ordering::Relaxed) + 1;
            let responding = router.call(request);
            async move {
                let Ok(mut response) = responding.await;
                if limits.max_requests.is_some_and(|limit| number >= limit.get()) {
                    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
                }
                if let Some(entry) = entry {
                    entry.finish(&response);
                }
                Ok::<_, std::convert::Infallible>(response)
            }
        });
        let serving = async move {
            let Some(tls) = tls else { return serve_one(socket, service, limits).await };
            match tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(socket)).await {
                Ok(Ok(socket)) => serve_one(socket, service, limits).await,
                Ok(Err(error)) => tracing::warn!(peer = %client, "TLS handshake failed on an HTTP connection: {error}"),
                Err(_) => tracing::warn!(peer = %client, "TLS handshake timed out; closing the HTTP connection"),
            }
        };
        connections.spawn(async move {
            let _slot = held;
            tokio::select! {
                () = serving => {}
                _ = evicted => tracing::debug!(peer = %client, "idle HTTP connection closed: the connection limit is reached"),
            }
        });
        // Lets an evicted connection close its socket before the next one is accepted.
        tokio::task::yield_now().await;
    }
}

async fn serve_one<T, S>(mut socket: T, service: S, limits: HttpLimits)
where
    T: AsyncRead + AsyncWrite + Unpin + Send,
    S: hyper::service::Service<Request<Incoming>, Response = axum::response::Response>,
    S::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let head_timeout = limits.request_timeout.unwrap_or(HEAD_TIMEOUT);
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(head_timeout).max_buf_size(MAX_HEAD_BYTES);
    {
        let mut connection = pin!(builder.serve_connection(TokioIo::new(&mut socket), service));
        let served = tokio::time::timeout(CONNECTION_LIFE, connection.as_mut()).await;
        if served.is_err() {
            connection.as_mut().graceful_shutdown();
            let _ = tokio::time::timeout(limits.request_duration(), connection).await;
        }
    }
    // Closing a socket with unread input resets the connection, and a client that is still sending a refused body would lose the response.
    let discard = async {
        // hyper has usually shut the socket down already.
        let _ = socket.shutdown().await;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(LINGER_TIMEOUT, discard).await;
}
