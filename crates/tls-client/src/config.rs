//! The TLS configuration of an outgoing connection.

use std::path::PathBuf;
use std::sync::Arc;

use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::{Cipher, ServerVerifier, files, identity, provider};

/// The TLS options of an outgoing connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// The trusted CA certificates. `None`: those of the system.
    pub authorities: Option<PathBuf>,
    /// The client certificate.
    pub certificate: Option<PathBuf>,
    /// Its private key. `None`: the key is in the certificate's file.
    pub key: Option<PathBuf>,
    /// The password of an encrypted key.
    pub key_password: Option<String>,
    /// The server's certificate is not verified (`verify_none`).
    pub trusts_anybody: bool,
    /// The name that the server's certificate must have, if it differs from the host name.
    pub server_name: Option<String>,
    /// TLS 1.2 is disabled.
    pub requires_tls13: bool,
    /// The permitted cipher suites in order of preference. Empty: all.
    pub ciphers: Vec<Cipher>,
}

/// Reads the files that `options` names.
///
/// # Errors
/// A file is unusable, or no cipher suite fits the enabled TLS versions.
pub fn client_config(options: &TlsOptions) -> Result<Arc<ClientConfig>, String> {
    let provider = Arc::new(provider(&options.ciphers));
    let verifier = match &options.authorities {
        _ if options.trusts_anybody => ServerVerifier::unverified(),
        Some(path) => ServerVerifier::with_configured_roots(files::roots(path)?),
        None => {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            ServerVerifier::with_system_roots(roots)
        }
    };
    let versions = if options.requires_tls13 { &[&TLS13][..] } else { &[&TLS13, &TLS12] };
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(versions);
    let builder =
        builder.map_err(|error| format!("no configured cipher works with the enabled TLS versions: {error}"))?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let Some(certificate) = &options.certificate else { return Ok(Arc::new(builder.with_no_client_auth())) };
    let key = options.key.as_ref().unwrap_or(certificate);
    let identity = identity(certificate, key, options.key_password.as_deref(), options.authorities.as_deref())?;
    Ok(Arc::new(builder.with_client_cert_resolver(identity)))
}
