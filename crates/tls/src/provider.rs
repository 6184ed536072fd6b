//! The cryptographic algorithms of all TLS connections.

use tokio_rustls::rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring};

use crate::{Cipher, version1};

/// The algorithms for TLS, restricted to `ciphers` in that order. An empty list enables all cipher suites.
#[must_use]
pub fn provider(ciphers: &[Cipher]) -> CryptoProvider {
    let mut provider = ring_provider();
    if !ciphers.is_empty() {
        let find = |cipher: &Cipher| provider.cipher_suites.iter().find(|suite| suite.suite() == cipher.suite());
        provider.cipher_suites = ciphers.iter().filter_map(find).copied().collect();
    }
    provider.signature_verification_algorithms =
        WebPkiSupportedAlgorithms { all: version1::algorithms(), ..provider.signature_verification_algorithms };
    provider
}

#[expect(deprecated, reason = "the only other provider needs cmake")]
pub(crate) fn ring_provider() -> CryptoProvider {
    ring::default_provider()
}
