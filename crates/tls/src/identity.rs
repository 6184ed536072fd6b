//! The certificate chain and private key that the node presents to a peer.

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;

use crate::provider::ring_provider;
use crate::{files, version1};

/// Loads a certificate and its key. Intermediate certificates that are missing from the certificate's file are taken
/// from `authorities`, as RabbitMQ does.
///
/// # Errors
/// The certificate or the key is unusable, or the key does not belong to the certificate.
pub fn identity(
    certificate: &Path,
    key: &Path,
    password: Option<&str>,
    authorities: Option<&Path>,
) -> Result<Arc<SingleCertAndKey>, String> {
    let mut chain = files::certificates(certificate)?;
    // A caller that verifies peers reports an unusable CA bundle. Other callers work without one.
    let bundle = authorities.and_then(|path| files::certificates(path).ok()).unwrap_or_default();
    while let Some(issuer) = next_intermediate(&chain, &bundle) {
        chain.push(issuer.clone());
    }
    // rustls compares the key with the certificate, for which it needs version 3.
    let leaf = chain.iter().take(1).map(|leaf| version1::as_version3(leaf).into_owned()).collect();
    let checked = CertifiedKey::from_der(leaf, files::private_key(key, password)?, &ring_provider())
        .map_err(|error| format!("{}, {}: {error}", certificate.display(), key.display()))?;
    Ok(Arc::new(CertifiedKey::new(chain, checked.key).into()))
}

/// The unexpired certificate in `bundle` that signed the last one of `chain`. Roots are omitted: the peer has its own copy.
fn next_intermediate<'a>(
    chain: &[CertificateDer<'_>],
    bundle: &'a [CertificateDer<'static>],
) -> Option<&'a CertificateDer<'static>> {
    let (_, last) = X509Certificate::from_der(chain.last()?).ok()?;
    let algorithms = ring_provider().signature_verification_algorithms.all;
    // A renewed CA may have the name of its predecessor, so only the signature identifies the issuer.
    let has_signed = |issuer: &X509Certificate<'_>| {
        let key = &issuer.public_key().subject_public_key.data;
        let (signed, signature) = (last.tbs_certificate.as_ref(), &last.signature_value.data);
        algorithms.iter().any(|algorithm| algorithm.verify_signature(key, signed, signature).is_ok())
    };
    bundle.iter().filter(|candidate| !chain.contains(candidate)).find(|candidate| {
        X509Certificate::from_der(candidate).is_ok_and(|(_, issuer)| {
            issuer.subject() == last.issuer()
                && issuer.subject() != issuer.issuer()
                && issuer.validity().is_valid()
                && has_signed(&issuer)
        })
    })
}
