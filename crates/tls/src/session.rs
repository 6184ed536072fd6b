//! The parameters of an established TLS connection.

use tokio_rustls::rustls::{ProtocolVersion, ServerConnection};

use crate::Cipher;
use crate::certificate::PeerCertificate;

/// What a client and the node have agreed on, for listings and logins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsSession {
    /// By Erlang's name, as `tlsv1.3`.
    pub protocol: &'static str,
    /// How keys were agreed on, in Erlang's words.
    pub key_exchange: &'static str,
    /// The bulk cipher, in Erlang's words.
    pub cipher: &'static str,
    /// The check of what is encrypted.
    pub hash: &'static str,
    /// The client's, if it has shown one.
    pub certificate: Option<PeerCertificate>,
}

impl TlsSession {
    /// Of a connection whose handshake is done.
    pub fn of(connection: &ServerConnection) -> Self {
        let suite = connection.negotiated_cipher_suite().and_then(|suite| Cipher::of(suite.suite()));
        let (key_exchange, cipher) = suite.map(Cipher::erlang_names).unwrap_or_default();
        Self {
            protocol: match connection.protocol_version() {
                Some(ProtocolVersion::TLSv1_3) => "tlsv1.3",
                _ => "tlsv1.2",
            },
            key_exchange,
            cipher,
            hash: "aead",
            certificate: connection.peer_certificates().and_then(<[_]>::first).map(PeerCertificate::new),
        }
    }
}
