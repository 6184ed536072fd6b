//! TLS towards other servers: whom to trust, and as whom to come.

use std::path::{Path, PathBuf};

use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::SettingsError;

/// What an operator says about TLS towards a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsSettings {
    /// Certificates of those who may vouch for the server. `None`: whom the machine trusts.
    pub authorities: Option<PathBuf>,
    /// The node's own certificate, for a server that asks for one.
    pub certificate: Option<PathBuf>,
    /// Its key.
    pub key: Option<PathBuf>,
    /// Whether the server has to prove who it is. Without, anybody on the way can read passwords.
    pub verifies: bool,
    /// The permitted protocol versions, `tlsv1.2` and `tlsv1.3`. Empty: both. TLS 1.3 is always offered.
    pub versions: Vec<String>,
}

impl Default for TlsSettings {
    fn default() -> Self {
        Self { authorities: None, certificate: None, key: None, verifies: true, versions: Vec::new() }
    }
}

impl TlsSettings {
    /// Reads the files.
    ///
    /// # Errors
    /// One cannot be read, or does not hold what it should.
    pub(crate) fn load(&self) -> Result<ClientConfig, SettingsError> {
        let builder = if self.versions.is_empty() || self.versions.iter().any(|version| version == "tlsv1.2") {
            tls_client::builder()
        } else {
            let builder = ClientConfig::builder_with_provider(tls_client::provider().into());
            builder.with_protocol_versions(&[&TLS13]).map_err(|error| SettingsError(error.to_string()))?
        };
        let builder = if self.verifies {
            builder.with_root_certificates(self.roots()?)
        } else {
            tls_client::trust_anybody(builder)
        };
        let (Some(certificate), Some(key)) = (&self.certificate, &self.key) else {
            if let Some(alone) = self.certificate.as_ref().or(self.key.as_ref()) {
                let text = format!("{}: certfile and keyfile must be set together", alone.display());
                return Err(SettingsError(text));
            }
            return Ok(builder.with_no_client_auth());
        };
        let chain = certificates(certificate)?;
        let private = PrivateKeyDer::from_pem_file(key).map_err(|error| {
            SettingsError(format!("no unencrypted private key found in {}: {error}", key.display()))
        })?;
        builder
            .with_client_auth_cert(chain, private)
            .map_err(|error| SettingsError(format!("{}: {error}", certificate.display())))
    }

    fn roots(&self) -> Result<RootCertStore, SettingsError> {
        let mut roots = RootCertStore::empty();
        match &self.authorities {
            Some(file) => {
                for certificate in certificates(file)? {
                    let added = roots.add(certificate);
                    added.map_err(|error| SettingsError(format!("{}: {error}", file.display())))?;
                }
            }
            None => {
                // One that cannot be read is no obstacle: it vouches for nobody.
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            }
        }
        Ok(roots)
    }
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, SettingsError> {
    let read = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let certificates = read.map_err(|error| SettingsError(format!("{}: {error}", file.display())))?;
    if certificates.is_empty() {
        return Err(SettingsError(format!("no certificate found in {}", file.display())));
    }
    Ok(certificates)
}
