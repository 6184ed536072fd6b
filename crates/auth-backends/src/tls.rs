//! TLS for connections to authentication servers.

use std::path::PathBuf;
use std::sync::Arc;

use tls_client::{Cipher, TlsOptions};
use tokio_rustls::rustls::ClientConfig;

use crate::SettingsError;

/// The `ssl_options` of a backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsSettings {
    /// The trusted CA certificates. `None`: those of the system.
    pub authorities: Option<PathBuf>,
    /// The node's client certificate.
    pub certificate: Option<PathBuf>,
    /// Its private key.
    pub key: Option<PathBuf>,
    /// Whether the server's certificate is verified.
    pub verifies: bool,
    /// The permitted cipher suites. Empty: all.
    pub ciphers: Vec<Cipher>,
    /// The permitted protocol versions, `tlsv1.2` and `tlsv1.3`. Empty: both. TLS 1.3 is always offered.
    pub versions: Vec<String>,
}

impl Default for TlsSettings {
    fn default() -> Self {
        Self {
            authorities: None,
            certificate: None,
            key: None,
            verifies: true,
            ciphers: Vec::new(),
            versions: Vec::new(),
        }
    }
}

impl TlsSettings {
    /// Reads the files.
    ///
    /// # Errors
    /// One cannot be read, or does not hold what it should.
    pub(crate) fn load(&self) -> Result<ClientConfig, SettingsError> {
        if let (Some(alone), None) | (None, Some(alone)) = (&self.certificate, &self.key) {
            return Err(SettingsError(format!("{}: certfile and keyfile must be set together", alone.display())));
        }
        let Self { authorities, certificate, key, verifies, ciphers, versions } = self.clone();
        let requires_tls13 = !versions.is_empty() && versions.iter().all(|version| version != "tlsv1.2");
        let options = TlsOptions {
            authorities,
            certificate,
            key,
            trusts_anybody: !verifies,
            requires_tls13,
            ciphers,
            ..TlsOptions::default()
        };
        tls_client::client_config(&options).map(Arc::unwrap_or_clone).map_err(SettingsError)
    }
}
