//! TLS to a registry.

use std::path::PathBuf;
use std::sync::Arc;

use tokio_rustls::rustls::ClientConfig;

use crate::Error;

/// How the registry is known, and this node to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// Authorities that certify the registry, as PEM. `None`: those that the machine trusts.
    pub authorities: Option<PathBuf>,
    /// This node's certificate, as PEM.
    pub certificate: Option<PathBuf>,
    /// Its key. `None`: in the same file.
    pub key: Option<PathBuf>,
    /// Any server is believed to be the registry (`verify_none`).
    pub trusts_everybody: bool,
}

/// What a connection needs.
///
/// # Errors
/// A file cannot be used.
pub(crate) fn client(options: &TlsOptions) -> Result<Arc<ClientConfig>, Error> {
    let TlsOptions { authorities, certificate, key, trusts_everybody } = options.clone();
    let options = tls_client::TlsOptions {
        authorities,
        certificate,
        key,
        trusts_anybody: trusts_everybody,
        ..Default::default()
    };
    tls_client::client_config(&options).map_err(Error::Settings)
}
