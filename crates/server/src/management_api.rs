//! Where the management HTTP API and metrics meet the node: its address, and what it tells of the process.

use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use auth_backends::{SettingsError, SignIn};
use broker::tls::TlsAcceptor;
use management::{AccessLog, Cors, Facts, HttpLimits, HttpListener, MetricsSettings, Served, Settings};

use crate::config::{Config, HttpAddress, HttpsConfig, ManagementConfig, PrometheusConfig};
use crate::ctl::Listener;
use crate::listeners::{self, Bound};
use crate::node::App;
use crate::start_errors::cannot_listen_for;
use crate::{open_files, tls};

/// Something that is served over HTTP, and the key that moves it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Purpose {
    name: &'static str,
    key: &'static str,
    /// What listings call it, without and with TLS.
    protocols: [&'static str; 2],
    /// The same in words.
    in_words: [&'static str; 2],
}

/// The management HTTP API.
pub(crate) const API: Purpose = Purpose {
    name: "the management HTTP API",
    key: "management.tcp.port",
    protocols: ["http", "https"],
    in_words: ["HTTP API", "HTTP API over TLS (HTTPS)"],
};
/// Metrics for Prometheus.
pub(crate) const METRICS: Purpose = Purpose {
    name: "metrics for Prometheus",
    key: "prometheus.tcp.port",
    protocols: ["http/prometheus", "https/prometheus"],
    in_words: ["Prometheus exporter API over HTTP", "Prometheus exporter API over TLS (HTTPS)"],
};

/// Addresses that are taken for something.
#[derive(Debug)]
pub(crate) struct Taken {
    purpose: Purpose,
    addresses: Vec<Address>,
}

#[derive(Debug)]
struct Address {
    bound: Bound,
    is_optional: bool,
    tls: Option<Arc<TlsAcceptor>>,
}

/// Takes the addresses that there are to be.
///
/// # Errors
/// Another process has one, though it was asked for, or there is no usable certificate for one with TLS.
pub(crate) fn bind(at: HttpAddress, with_tls: Option<&HttpsConfig>, purpose: Purpose) -> anyhow::Result<Taken> {
    let Purpose { name, key, .. } = purpose;
    let mut addresses = Vec::new();
    if let Some(address) = at.listen {
        match listeners::bind(address) {
            Ok(bound) => addresses.push(Address { bound, is_optional: at.is_optional, tls: None }),
            Err(error) if at.is_optional => {
                tracing::warn!(
                    "started without {name}: cannot listen on {address}: {error}. Set {key} to use another port"
                );
            }
            Err(error) => return Err(cannot_listen_for(name, key, address, &error)),
        }
    }
    if let Some(config) = with_tls {
        let tls = tls::for_http(config, name)?;
        let (name, key) = (format!("{name} with TLS"), key.replace("tcp", "ssl"));
        let bound =
            listeners::bind(config.listen).map_err(|error| cannot_listen_for(&name, &key, config.listen, &error))?;
        addresses.push(Address { bound, is_optional: false, tls: Some(tls) });
    }
    Ok(Taken { purpose, addresses })
}

impl Taken {
    /// Begins to listen, and notes where.
    fn listen(
        self,
        app: &App,
        limits: [HttpLimits; 2],
        access_log: Option<AccessLog>,
    ) -> anyhow::Result<Vec<HttpListener>> {
        let Purpose { name, protocols, in_words, .. } = self.purpose;
        let mut listening = Vec::new();
        for Address { bound, is_optional, tls } in self.addresses {
            let way = usize::from(tls.is_some());
            let socket = match bound.with_backlog(limits[way].backlog).listen() {
                Ok(socket) => socket,
                Err(error) if is_optional => {
                    tracing::warn!("started without {name}: {error}");
                    continue;
                }
                Err(error) => return Err(error).with_context(|| format!("cannot listen for {name}")),
            };
            let address = socket.local_addr().with_context(|| format!("{name}: cannot get the listener's address"))?;
            tracing::info!(%address, "listener started: {}{}", name.trim_start_matches("the "), ["", " with TLS"][way]);
            app.facts.also_listens(Listener {
                protocol: protocols[way],
                purpose: in_words[way],
                address: address.to_string(),
                is_for_clients: false,
                tls: tls.clone(),
            });
            listening.push(HttpListener { socket, tls, limits: limits[way], access_log });
        }
        Ok(listening)
    }
}

/// Serves metrics until the future is dropped. Must be called on the runtime.
///
/// # Errors
/// Another process was quicker to listen.
pub(crate) fn serve_metrics(
    taken: Taken,
    config: &Config,
    app: &App,
) -> anyhow::Result<Option<impl Future<Output = ()> + Send + 'static>> {
    let listeners = taken.listen(app, config.prometheus.limits, None)?;
    if listeners.is_empty() {
        return Ok(None);
    }
    let PrometheusConfig { needs_login, path, .. } = config.prometheus.clone();
    let settings = MetricsSettings { version: config.product_version.clone(), path, needs_login };
    Ok(Some(management::serve_metrics(Arc::clone(app.broker.administration()), settings, listeners)))
}

/// Serves the API until the future is dropped. Must be called on the runtime.
///
/// # Errors
/// Another process was quicker to listen.
pub(crate) fn serve(
    taken: Taken,
    config: &Config,
    files: &[PathBuf],
    app: &App,
) -> anyhow::Result<Option<impl Future<Output = ()> + Send + 'static>> {
    let management = config.management.clone();
    let ManagementConfig { path_prefix, max_body_bytes, disable_stats, login_minutes, .. } = management;
    let listeners = taken.listen(app, management.limits, crate::logging::access_log())?;
    report_listeners(app);
    if listeners.is_empty() {
        return Ok(None);
    }
    let issuers = management.sign_ins.issuers.iter().cloned().map(|settings| Ok(Arc::new(SignIn::new(settings)?)));
    let sign_ins: Vec<Arc<SignIn>> =
        issuers.collect::<Result<_, SettingsError>>().context("invalid OAuth 2 configuration for the management UI")?;
    let settings = Settings {
        version: config.product_version.clone(),
        sign_ins,
        allows_passwords: management.sign_ins.allows_passwords && !management.wants_tokens,
        wants_tokens: management.wants_tokens,
        login_key: management.login_key,
        allows_operator_policy_changes: management.allows_operator_policy_changes,
        allows_replica_operations: management.allows_replica_operations,
        serves_reference: management.serves_reference,
        hides_allow_header: management.hides_allow_header,
        uncounted_queues: management.uncounted_queues,
        has_queue_totals: management.has_queue_totals,
        requires_json_extension: management.requires_json_extension,
        response_headers: management.response_headers.into_iter().collect(),
        path_prefix,
        max_connections: open_files::for_http(),
        max_body_bytes,
        disable_stats,
        login_minutes,
        cors: Cors { allow_origins: management.allow_origins, max_age: management.max_age },
    };
    let facts = Facts {
        listeners: app.served.subscribe(),
        config_files: files.iter().map(|file| file.display().to_string()).collect(),
        log_files: config.log.file.iter().map(|(file, _)| file.display().to_string()).collect(),
        effective_config: serde_json::to_string_pretty(&app.facts.environment).unwrap_or_default(),
        target_cluster_size: config.cluster.expected_nodes,
        statistics: app.statistics.clone(),
    };
    Ok(Some(management::serve(Arc::clone(app.broker.administration()), settings, facts, listeners)))
}

/// Passes the node's current listeners to the HTTP API, and their certificates to the expiry checks.
pub(crate) fn report_listeners(app: &App) {
    let served = app.facts.listeners().into_iter().filter_map(|Listener { protocol, address, tls, .. }| {
        Some(Served { protocol, address: address.parse().ok()?, tls })
    });
    let served: Vec<Served> = served.collect();
    let named = |one: &Served| Some((format!("{} on {}", one.protocol, one.address), Arc::clone(one.tls.as_ref()?)));
    app.broker.admin().tell_certificates(served.iter().filter_map(named).collect());
    app.served.send_replace(served);
}
