//! TLS for listeners, inter-node connections and outgoing connections, built on rustls.
//!
//! [`TlsSettings`] holds the configuration. A [`TlsAcceptor`] builds a listener's state from it and reloads it when the
//! files change. `TlsSession` describes an established connection. [`client`] configures outgoing connections, and
//! [`files`] reads PEM files.

mod acceptor;
mod certificate;
mod ciphers;
pub mod client;
pub mod files;
mod identity;
mod provider;
mod revocation;
mod session;
#[cfg(test)]
mod tests;
mod verify;
mod version1;

use std::path::PathBuf;

pub use tokio_rustls::rustls::ServerConfig;

pub use acceptor::{TlsAcceptor, accept, earliest_expiry, seconds};
pub use certificate::{LoginName, NameType, PeerCertificate, login_name};
pub use ciphers::Cipher;
pub use identity::identity;
pub use provider::provider;
pub use revocation::{Revocation, RevocationCheck};
pub use session::TlsSession;
pub use verify::ClientVerifier;

/// What listeners with TLS are told.
#[derive(Clone, PartialEq, Eq)]
pub struct TlsSettings {
    /// The node's certificate with those between it and its authority: a PEM file.
    pub certificate: PathBuf,
    /// Its private key, which may be in the same file.
    pub key: PathBuf,
    /// What the key is encrypted with.
    pub password: Option<String>,
    /// Authorities that certify clients.
    pub authorities: Option<PathBuf>,
    /// Whether clients have certificates.
    pub clients: ClientCertificates,
    /// Most certificates between a client's and its authority's. `None`: as many as the library takes.
    pub depth: Option<u8>,
    /// Where it stands which certificates of clients have been revoked. `None`: it does not matter.
    pub revocation: Option<Revocation>,
    /// TLS 1.2 is spoken.
    pub has_tls12: bool,
    /// TLS 1.3 is spoken.
    pub has_tls13: bool,
    /// The ciphers that may be used, the best first. Empty: all that there are.
    pub ciphers: Vec<Cipher>,
    /// The node's order of ciphers counts, not the client's.
    pub prefers_own_order: bool,
    /// Clients that come back may go on with the session that they had, which saves them and the node a signature.
    pub resumes_sessions: bool,
}

/// Whether clients show certificates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientCertificates {
    /// They are not asked for any.
    #[default]
    Ignored,
    /// Those that have one show it, and it has to be good.
    Optional,
    /// No client is let in without.
    Required,
}

impl TlsSettings {
    /// With a certificate and its key, and defaults for the rest.
    #[must_use]
    pub fn new(certificate: PathBuf, key: PathBuf) -> Self {
        Self {
            certificate,
            key,
            password: None,
            authorities: None,
            clients: ClientCertificates::default(),
            depth: None,
            revocation: None,
            has_tls12: true,
            has_tls13: true,
            ciphers: Vec::new(),
            prefers_own_order: false,
            resumes_sessions: true,
        }
    }
}

impl std::fmt::Debug for TlsSettings {
    /// Leaves out the password: settings are logged.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsSettings")
            .field("certificate", &self.certificate)
            .field("key", &self.key)
            .field("authorities", &self.authorities)
            .field("clients", &self.clients)
            .finish_non_exhaustive()
    }
}
