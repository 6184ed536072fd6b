//! TLS to a registry.

use std::path::PathBuf;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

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

/// Says what is wrong with a file.
fn problem(file: &std::path::Path) -> impl Fn(tokio_rustls::rustls::pki_types::pem::Error) -> Error + '_ {
    move |error| Error::Settings(format!("{}: {error}", file.display()))
}

/// What a connection needs.
///
/// # Errors
/// A file cannot be used.
pub(crate) fn client(options: &TlsOptions) -> Result<Arc<ClientConfig>, Error> {
    let builder = tls_client::builder();
    let builder = if options.trusts_everybody {
        tls_client::trust_anybody(builder)
    } else {
        let mut roots = RootCertStore::empty();
        let found: Vec<CertificateDer<'static>> = match &options.authorities {
            Some(file) => {
                let found = CertificateDer::pem_file_iter(file).map_err(problem(file))?;
                found.collect::<Result<_, _>>().map_err(problem(file))?
            }
            None => rustls_native_certs::load_native_certs().certs,
        };
        if roots.add_parsable_certificates(found).0 == 0 {
            return Err(Error::Settings(
                "no CA certificates found to verify the peer discovery backend: set ssl_options.cacertfile".to_owned(),
            ));
        }
        builder.with_root_certificates(roots)
    };
    let Some(certificate) = &options.certificate else { return Ok(Arc::new(builder.with_no_client_auth())) };
    let chain = CertificateDer::pem_file_iter(certificate).map_err(problem(certificate))?;
    let chain = chain.collect::<Result<Vec<_>, _>>().map_err(problem(certificate))?;
    let key_file = options.key.as_ref().unwrap_or(certificate);
    let key = PrivateKeyDer::from_pem_file(key_file).map_err(problem(key_file))?;
    let config = builder.with_client_auth_cert(chain, key);
    config.map(Arc::new).map_err(|error| Error::Settings(format!("{}: {error}", certificate.display())))
}
