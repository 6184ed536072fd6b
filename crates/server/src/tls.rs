//! Listeners with TLS: what they need, and what becomes of a node whose certificate cannot be used.

use std::sync::Arc;

use broker::auth::Mechanism;
use broker::tls::{ClientCertificates, TlsAcceptor};

use crate::config::{Config, HttpsConfig};

/// What listeners for AMQP with TLS need. `None`: there are none, or no certificate is named.
///
/// # Errors
/// All listeners have TLS, and nobody could use them.
pub(crate) fn for_clients(config: &Config) -> anyhow::Result<Option<Arc<TlsAcceptor>>> {
    let mut keys = config.tls.listener_keys.clone();
    keys.extend(config.other_tls_listeners().filter(|(_, is_on)| *is_on).map(|(key, _)| key.to_owned()));
    if config.tls.listeners.is_empty() && keys.is_empty() {
        return Ok(None);
    }
    let acceptor = config.tls.options.clone().map(TlsAcceptor::new);
    let problem = match &acceptor {
        None => Some("ssl_options.certfile and ssl_options.keyfile are not set".to_owned()),
        Some(acceptor) => acceptor.problem(),
    };
    if let Some(problem) = problem {
        anyhow::ensure!(
            !config.listeners.is_empty(),
            "all client listeners use TLS, but TLS is misconfigured, so no client could connect: {problem}"
        );
        let then = if acceptor.is_some() { ". TLS clients will be accepted once the files are fixed" } else { "" };
        tracing::error!(
            "TLS is misconfigured, so {} has no effect and only plaintext clients are served: {problem}{then}",
            keys.join(", ")
        );
    }
    let asks_clients = config.tls.options.as_ref().is_some_and(|tls| tls.clients != ClientCertificates::Ignored);
    if config.logins.mechanisms.contains(&Mechanism::External) && !asks_clients {
        tracing::warn!(
            "EXTERNAL authentication cannot succeed without client certificates; set ssl_options.verify = verify_peer"
        );
    }
    Ok(acceptor.map(Arc::new))
}

/// What an address for HTTP with TLS needs. It was asked for, so the node does not start without.
///
/// # Errors
/// The certificate cannot be used.
pub(crate) fn for_http(config: &HttpsConfig, name: &str) -> anyhow::Result<Arc<TlsAcceptor>> {
    let acceptor = TlsAcceptor::new(config.options.clone());
    match acceptor.problem() {
        None => Ok(Arc::new(acceptor)),
        Some(problem) => anyhow::bail!("TLS is misconfigured for {name}: {problem}"),
    }
}
