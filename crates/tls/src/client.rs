//! TLS towards other brokers, as a URI wants it.

use std::sync::Arc;

use tls_client::TlsOptions;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::files;

/// What a client needs.
///
/// # Errors
/// Files that cannot be used.
pub fn client_config(options: &TlsOptions) -> Result<Arc<ClientConfig>, String> {
    let builder = tls_client::builder();
    let builder = if options.trusts_anybody {
        tls_client::trust_anybody(builder)
    } else {
        let mut roots = RootCertStore::empty();
        match &options.authorities {
            Some(path) => {
                for root in files::certificates(path)? {
                    roots.add(root).map_err(|error| format!("{}: {error}", path.display()))?;
                }
            }
            None => drop(roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs)),
        }
        if roots.is_empty() {
            return Err("the system has no trusted CA certificates; set cacertfile, or disable verification with \
                 verify=verify_none"
                .to_owned());
        }
        builder.with_root_certificates(roots)
    };
    let config = match &options.certificate {
        None => builder.with_no_client_auth(),
        Some(certificate) => {
            // The key may be in the same file.
            let key = options.key.as_ref().unwrap_or(certificate);
            let (chain, key) =
                (files::certificates(certificate)?, files::private_key(key, options.key_password.as_deref())?);
            builder.with_client_auth_cert(chain, key).map_err(|error| format!("{}: {error}", certificate.display()))?
        }
    };
    Ok(Arc::new(config))
}
