//! What a listener needs for TLS. Certificates are renewed on disk while the node runs; new connections get the new ones.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::server::TlsStream;

use crate::{
    ClientCertificates, ClientVerifier, TlsSession, TlsSettings, certificate, files, identity, provider, revocation,
};

/// The files' times are looked at when a client comes and this has gone by.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// A client does not wait longer for a disk that does not answer: it gets what is there.
const DISK_PATIENCE: Duration = Duration::from_secs(1);

/// Puts TLS on connections that come in.
#[derive(Debug)]
pub struct TlsAcceptor {
    settings: TlsSettings,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    looked_at: Instant,
    /// As the files were when they were read.
    versions: Vec<Option<Version>>,
    /// `Err`: why nobody can be let in.
    config: Result<Arc<ServerConfig>, String>,
}

/// What tells a file from another one under the same name: when it was changed, its size and number.
type Version = (SystemTime, u64, u64);

impl TlsAcceptor {
    /// Reads the files. If they cannot be used, clients are let in as soon as they can: [`TlsAcceptor::problem`] says what is wrong.
    #[must_use]
    pub fn new(settings: TlsSettings) -> Self {
        let versions = versions(&settings);
        let config = read(&settings);
        Self { settings, state: Mutex::new(State { looked_at: Instant::now(), versions, config }) }
    }

    /// Why no client can be let in now.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.state.lock().config.as_ref().err().cloned()
    }

    /// What it was told.
    #[must_use]
    pub fn settings(&self) -> &TlsSettings {
        &self.settings
    }

    /// What the next client gets. Looks at the files before, unless that was a moment ago.
    ///
    /// # Errors
    /// What is wrong with the files.
    pub async fn current(self: &Arc<Self>) -> Result<Arc<ServerConfig>, String> {
        let is_due = {
            let mut state = self.state.lock();
            let is_due = state.looked_at.elapsed() >= LOOK_AGAIN;
            if is_due {
                state.looked_at = Instant::now();
            }
            is_due
        };
        if is_due {
            let this = Arc::clone(self);
            // A disk may not answer: that holds up neither this thread nor the client for long.
            let _ = timeout(DISK_PATIENCE, tokio::task::spawn_blocking(move || this.look())).await;
        }
        self.state.lock().config.clone()
    }

    /// Reads the files now, even if they appear unchanged. If they are invalid, the previous certificates stay in use.
    pub async fn reload(self: &Arc<Self>) {
        self.state.lock().versions.clear();
        let this = Arc::clone(self);
        let _ = tokio::task::spawn_blocking(move || this.look()).await;
    }

    /// Reads the files again if they are others than before.
    fn look(&self) {
        let versions = versions(&self.settings);
        if versions == self.state.lock().versions {
            return;
        }
        let read = read(&self.settings);
        let mut state = self.state.lock();
        state.versions = versions;
        match read {
            Ok(config) => {
                tracing::info!(certificate = %self.settings.certificate.display(), "reloaded the TLS certificates; new connections use them");
                state.config = Ok(config);
            }
            // It may be that only one of the files is there yet.
            Err(error) if state.config.is_ok() => {
                tracing::error!("cannot reload the TLS certificates; keeping the previous ones: {error}");
            }
            Err(error) => state.config = Err(error),
        }
    }

    /// Puts TLS on a connection. The caller sets a limit of time.
    ///
    /// # Errors
    /// There is no usable certificate, or the client and the node do not agree.
    pub async fn accept(self: &Arc<Self>, socket: TcpStream) -> std::io::Result<TlsStream<TcpStream>> {
        let config = self.current().await.map_err(std::io::Error::other)?;
        tokio_rustls::TlsAcceptor::from(config).accept(socket).await
    }

    /// The certificates in the files that end within so many seconds, or are not valid yet, as health checks have them. `None`: there are none.
    #[must_use]
    pub fn ending(&self, within_s: i64) -> Option<Value> {
        let until = now_s().saturating_add(within_s);
        let of = |file: &Path| -> Vec<String> {
            let certificates = match files::certificates(file) {
                Ok(certificates) => certificates,
                Err(error) => return vec![error],
            };
            let lifetimes = certificates.iter().filter_map(certificate::Lifetime::of);
            let ending = lifetimes.filter(|lifetime| lifetime.ends_s < until || lifetime.begins_s > now_s());
            ending.map(|lifetime| lifetime.end()).collect()
        };
        let TlsSettings { certificate, authorities, .. } = &self.settings;
        let own = of(certificate);
        let of_authorities = authorities.as_deref().map(of).unwrap_or_default();
        if own.is_empty() && of_authorities.is_empty() {
            return None;
        }
        Some(json!({
            "certfile": certificate.display().to_string(),
            "certfile_expires_on": own,
            "cacertfile": authorities.as_ref().map(|file| file.display().to_string()),
            "cacertfile_expires_on": of_authorities,
        }))
    }
}

/// Puts TLS on a connection whose client does not speak AMQP at once. The caller sets a limit of time.
///
/// # Errors
/// The client and the node do not agree.
pub async fn accept(
    socket: TcpStream,
    config: Arc<ServerConfig>,
) -> std::io::Result<(TlsStream<TcpStream>, TlsSession)> {
    let socket = tokio_rustls::TlsAcceptor::from(config).accept(socket).await?;
    let session = TlsSession::of(socket.get_ref().1);
    Ok((socket, session))
}

/// The Unix time at which the first certificate of a PEM file expires, or 0 if the file has no readable certificate.
#[must_use]
pub fn earliest_expiry(file: &Path) -> i64 {
    let certificates = files::certificates(file).unwrap_or_default();
    certificates.iter().filter_map(certificate::Lifetime::of).map(|lifetime| lifetime.ends_s).min().unwrap_or(0)
}

/// Seconds since 1970.
fn now_s() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_secs().cast_signed())
}

/// A time in seconds, by the units of health checks; a month is a twelfth of a year.
#[must_use]
pub fn seconds(number: u32, unit: &str) -> Option<i64> {
    const DAY: i64 = 86_400;
    let unit = match unit.to_ascii_lowercase().trim_end_matches('s') {
        "day" => DAY,
        "week" => 7 * DAY,
        "month" => 365 * DAY / 12,
        "year" => 365 * DAY,
        _ => return None,
    };
    Some(i64::from(number) * unit)
}

fn versions(settings: &TlsSettings) -> Vec<Option<Version>> {
    let TlsSettings { certificate, key, authorities, revocation, .. } = settings;
    let version = |path: &Path| {
        let found = fs::metadata(path).ok()?;
        Some((found.modified().ok()?, found.len(), found.ino()))
    };
    let lists = revocation.as_ref().and_then(|revocation| revocation.lists.as_deref()).map(revocation::files);
    let named = [Some(certificate), Some(key), authorities.as_ref()].into_iter().flatten().map(|path| version(path));
    named.chain(lists.iter().flatten().map(|path| version(path))).collect()
}

fn read(settings: &TlsSettings) -> Result<Arc<ServerConfig>, String> {
    let TlsSettings { certificate, key, password, authorities, .. } = settings;
    let identity = identity(certificate, key, password.as_deref(), authorities.as_deref())?;
    warn_of_end(settings, &files::certificates(certificate)?);
    let provider = Arc::new(provider(&settings.ciphers));
    let versions: Vec<_> =
        [settings.has_tls13.then_some(&TLS13), settings.has_tls12.then_some(&TLS12)].into_iter().flatten().collect();
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&versions);
    let builder =
        builder.map_err(|error| format!("no configured cipher works with the enabled TLS versions: {error}"))?;
    let builder = match clients(settings, provider)? {
        Some(clients) => builder.with_client_cert_verifier(clients),
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(identity);
    config.ignore_client_order = settings.prefers_own_order;
    if !settings.resumes_sessions {
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    Ok(Arc::new(config))
}

/// Clients do not take a certificate that has ended, and say little about it.
fn warn_of_end(settings: &TlsSettings, chain: &[CertificateDer<'_>]) {
    let lifetime = chain.first().and_then(certificate::Lifetime::of);
    if lifetime.is_some_and(|lifetime| now_s() < lifetime.begins_s || now_s() > lifetime.ends_s) {
        tracing::warn!(
            "{}: the certificate has expired or is not valid yet; clients will reject it",
            settings.certificate.display()
        );
    }
}

/// What clients have to show. `None`: nothing.
fn clients(
    settings: &TlsSettings,
    provider: Arc<CryptoProvider>,
) -> Result<Option<Arc<dyn ClientCertVerifier>>, String> {
    if settings.clients == ClientCertificates::Ignored {
        return Ok(None);
    }
    let path =
        settings.authorities.as_ref().ok_or("no CA bundle (cacertfile) is configured to verify client certificates")?;
    let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::new(files::roots(path)?), provider);
    if settings.clients == ClientCertificates::Optional {
        builder = builder.allow_unauthenticated();
    }
    if let Some(revocation) = &settings.revocation {
        builder = revocation::apply(revocation, builder)?;
    }
    let inner = builder.build().map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(Some(Arc::new(ClientVerifier { inner, depth: settings.depth })))
}
