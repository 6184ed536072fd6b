//! TLS code shared by listeners and outgoing connections: PEM files, cipher suites, the node's certificate chain and
//! the verification of peers.
//!
//! [`client_config`] builds the configuration of every outgoing connection except inter-node connections.

mod ciphers;
mod config;
pub mod files;
mod identity;
mod verify;
mod version1;

use tokio_rustls::rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring};

pub use ciphers::Cipher;
pub use config::{TlsOptions, client_config};
pub use identity::identity;
pub use verify::{ClientVerifier, ServerVerifier};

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
fn ring_provider() -> CryptoProvider {
    ring::default_provider()
}

#[cfg(test)]
mod tests;
