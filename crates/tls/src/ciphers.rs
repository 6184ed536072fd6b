//! Cipher suites by the names that configuration files and tools have for them.

use tokio_rustls::rustls::CipherSuite;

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

    /// The suite with this identifier.
    #[must_use]
    pub fn of(suite: CipherSuite) -> Option<Self> {
        Self::all().find(|cipher| cipher.suite() == suite)
    }

    /// Erlang's names for its key exchange and its bulk cipher.
    #[must_use]
    pub fn erlang_names(self) -> (&'static str, &'static str) {
        (self.0.key_exchange, self.0.cipher)
    }

    pub(crate) fn suite(self) -> CipherSuite {
        self.0.suite
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::provider;

    #[test]
    fn every_suite_of_the_library_has_a_name() {
        let unnamed: Vec<_> = provider(&[])
            .cipher_suites
            .iter()
            .map(|suite| suite.suite())
            .filter(|suite| ROWS.iter().all(|row| row.suite != *suite))
            .collect();
        assert_eq!(unnamed, []);
        assert_eq!(provider(&[]).cipher_suites.len(), ROWS.len());
    }

    #[test]
    fn a_suite_has_two_names_and_an_order() {
        let named =
            ["ecdhe-rsa-aes128-gcm-sha256", "TLS_AES_256_GCM_SHA384"].map(|name| Cipher::from_name(name).expect(name));
        assert_eq!(Cipher::from_name("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"), Some(named[0]));
        assert_eq!(Cipher::from_name("AES256-SHA"), None);
        let chosen: Vec<_> = provider(&named).cipher_suites.iter().map(|suite| suite.suite()).collect();
        assert_eq!(chosen, [CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, CipherSuite::TLS13_AES_256_GCM_SHA384]);
    }
}
