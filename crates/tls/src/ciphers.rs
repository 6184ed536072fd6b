//! Cipher suites by the names that configuration files and tools have for them.

use tls_client::provider;
use tokio_rustls::rustls::{CipherSuite, ProtocolVersion, ServerConnection, SupportedCipherSuite};

use crate::certificate::PeerCertificate;

/// A cipher suite that the node speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cipher(&'static Row);

/// What a suite is called, and made of.
#[derive(Debug, PartialEq, Eq)]
struct Row {
    suite: CipherSuite,
    /// The names of OpenSSL and of the registry (IANA), which configuration files may have.
    names: [&'static str; 2],
    /// How keys are agreed on, by Erlang's name, as listings have it.
    key_exchange: &'static str,
    /// The cipher, likewise.
    cipher: &'static str,
}

/// All suites have encryption with a check of its own (AEAD) and forward secrecy; rustls has no others.
static ROWS: [Row; 9] = {
    const fn row(
        suite: CipherSuite,
        names: [&'static str; 2],
        key_exchange: &'static str,
        cipher: &'static str,
    ) -> Row {
        Row { suite, names, key_exchange, cipher }
    }
    use CipherSuite as Is;
    const AES_256: &str = "aes_256_gcm";
    const AES_128: &str = "aes_128_gcm";
    const CHACHA: &str = "chacha20_poly1305";
    [
        row(Is::TLS13_AES_256_GCM_SHA384, ["TLS_AES_256_GCM_SHA384"; 2], "any", AES_256),
        row(Is::TLS13_AES_128_GCM_SHA256, ["TLS_AES_128_GCM_SHA256"; 2], "any", AES_128),
        row(Is::TLS13_CHACHA20_POLY1305_SHA256, ["TLS_CHACHA20_POLY1305_SHA256"; 2], "any", CHACHA),
        row(
            Is::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
            ["ECDHE-ECDSA-AES256-GCM-SHA384", "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"],
            "ecdhe_ecdsa",
            AES_256,
        ),
        row(
            Is::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
            ["ECDHE-ECDSA-AES128-GCM-SHA256", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"],
            "ecdhe_ecdsa",
            AES_128,
        ),
        row(
            Is::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
            ["ECDHE-ECDSA-CHACHA20-POLY1305", "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256"],
            "ecdhe_ecdsa",
            CHACHA,
        ),
        row(
            Is::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
            ["ECDHE-RSA-AES256-GCM-SHA384", "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"],
            "ecdhe_rsa",
            AES_256,
        ),
        row(
            Is::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
            ["ECDHE-RSA-AES128-GCM-SHA256", "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"],
            "ecdhe_rsa",
            AES_128,
        ),
        row(
            Is::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
            ["ECDHE-RSA-CHACHA20-POLY1305", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"],
            "ecdhe_rsa",
            CHACHA,
        ),
    ]
};

impl Cipher {
    /// The suite of this name, by OpenSSL or the registry.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        ROWS.iter().find(|row| row.names.iter().any(|known| known.eq_ignore_ascii_case(name))).map(Self)
    }

    /// All suites, the best first.
    pub fn all() -> impl Iterator<Item = Self> {
        ROWS.iter().map(Self)
    }

    /// Its name in OpenSSL.
    #[must_use]
    pub fn openssl_name(self) -> &'static str {
        self.0.names[0]
    }

    /// Whether it is for TLS 1.3, which has ciphers of its own.
    #[must_use]
    pub fn is_of_tls13(self) -> bool {
        self.0.key_exchange == "any"
    }
}

/// The suites by their names, in this order; all of them if none is named.
pub(crate) fn suites(named: &[Cipher]) -> Vec<SupportedCipherSuite> {
    let all = provider().cipher_suites;
    if named.is_empty() {
        return all;
    }
    named.iter().filter_map(|cipher| all.iter().find(|suite| suite.suite() == cipher.0.suite).copied()).collect()
}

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
        let suite = connection.negotiated_cipher_suite().map(|suite| suite.suite());
        let row = ROWS.iter().find(|row| Some(row.suite) == suite);
        Self {
            protocol: match connection.protocol_version() {
                Some(ProtocolVersion::TLSv1_3) => "tlsv1.3",
                _ => "tlsv1.2",
            },
            key_exchange: row.map_or("", |row| row.key_exchange),
            cipher: row.map_or("", |row| row.cipher),
            hash: "aead",
            certificate: connection.peer_certificates().and_then(<[_]>::first).map(PeerCertificate::new),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_suite_of_the_library_has_a_name() {
        let unnamed: Vec<_> = provider()
            .cipher_suites
            .iter()
            .map(|suite| suite.suite())
            .filter(|suite| ROWS.iter().all(|row| row.suite != *suite))
            .collect();
        assert_eq!(unnamed, []);
        assert_eq!(provider().cipher_suites.len(), ROWS.len());
    }

    #[test]
    fn a_suite_has_two_names_and_an_order() {
        let named =
            ["ecdhe-rsa-aes128-gcm-sha256", "TLS_AES_256_GCM_SHA384"].map(|name| Cipher::from_name(name).expect(name));
        assert_eq!(Cipher::from_name("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"), Some(named[0]));
        assert_eq!(Cipher::from_name("AES256-SHA"), None);
        let chosen: Vec<_> = suites(&named).iter().map(|suite| suite.suite()).collect();
        assert_eq!(chosen, [CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, CipherSuite::TLS13_AES_256_GCM_SHA384]);
    }
}
