//! Keys that tokens are signed with, and the check of a signature (RFC 7515, RFC 7517, RFC 7518, RFC 8037).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::{hmac, signature};
use serde_json::Value;
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::public_key::{PublicKey, RSAPublicKey};
use x509_parser::x509::SubjectPublicKeyInfo;

/// The object identifier of Ed25519 keys (RFC 8410).
const ED25519: &str = "1.3.101.112";

/// A key that proves who made a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Key {
    /// Big numbers without leading zeros.
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
    },
    /// A point of the curve P-256 or P-384: 4, then both coordinates.
    Ec {
        point: Vec<u8>,
    },
    Ed25519([u8; 32]),
    /// Known to the issuer and the node.
    Secret(Vec<u8>),
}

impl Key {
    /// Reads a key, a certificate or a JWK from a file's content.
    pub(super) fn from_file(content: &[u8]) -> Result<Self, String> {
        if content.trim_ascii_start().starts_with(b"{") {
            let jwk = serde_json::from_slice(content).map_err(|error| format!("invalid JSON: {error}"))?;
            return Self::from_jwk(&jwk);
        }
        Self::from_pem(content)
    }

    fn from_pem(content: &[u8]) -> Result<Self, String> {
        let pem = Pem::iter_from_buffer(content).next().ok_or("expected a PEM key or a JWK")?;
        let pem = pem.map_err(|error| format!("invalid PEM: {error}"))?;
        let unreadable = |_| "the key is malformed".to_owned();
        match pem.label.as_str() {
            "CERTIFICATE" => {
                let (_, certificate) = X509Certificate::from_der(&pem.contents).map_err(unreadable)?;
                Self::from_info(certificate.public_key())
            }
            "PUBLIC KEY" => {
                let (_, info) = SubjectPublicKeyInfo::from_der(&pem.contents).map_err(unreadable)?;
                Self::from_info(&info)
            }
            "RSA PUBLIC KEY" => {
                let (_, key) = RSAPublicKey::from_der(&pem.contents).map_err(unreadable)?;
                Ok(Self::rsa(key.modulus, key.exponent))
            }
            label => Err(format!("expected a public key or a certificate, found a {label}")),
        }
    }

    fn from_info(info: &SubjectPublicKeyInfo<'_>) -> Result<Self, String> {
        match info.parsed() {
            Ok(PublicKey::RSA(key)) => Ok(Self::rsa(key.modulus, key.exponent)),
            Ok(PublicKey::EC(point)) => Self::ec(point.data().to_vec()),
            _ if info.algorithm.algorithm.to_id_string() == ED25519 => {
                let bytes = info.subject_public_key.data.as_ref().try_into();
                bytes.map(Self::Ed25519).map_err(|_| "an Ed25519 key must be 32 bytes long".to_owned())
            }
            _ => Err("unsupported key type; use RSA, EC (P-256 or P-384) or Ed25519".to_owned()),
        }
    }

    /// Reads a key of a set (RFC 7517).
    pub(super) fn from_jwk(jwk: &Value) -> Result<Self, String> {
        let bytes = |name: &str| {
            let text = jwk[name].as_str().ok_or_else(|| format!("the key has no field {name}"))?;
            URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).map_err(|error| format!("{name}: {error}"))
        };
        match (jwk["kty"].as_str(), jwk["crv"].as_str()) {
            // As Cloud Foundry's UAA writes keys.
            (Some("RSA"), _) if jwk["n"].is_null() && jwk["value"].is_string() => {
                Self::from_pem(jwk["value"].as_str().unwrap_or_default().as_bytes())
            }
            (Some("MAC"), _) => {
                let secret = jwk["value"].as_str().filter(|secret| !secret.is_empty());
                secret.map(|secret| Self::Secret(secret.into())).ok_or_else(|| "the key has no value".to_owned())
            }
            (Some("RSA"), _) => Ok(Self::rsa(&bytes("n")?, &bytes("e")?)),
            (Some("EC"), Some("P-256" | "P-384")) => Self::ec([vec![4], bytes("x")?, bytes("y")?].concat()),
            (Some("OKP"), Some("Ed25519")) => {
                bytes("x")?.try_into().map(Self::Ed25519).map_err(|_| "an Ed25519 key must be 32 bytes long".to_owned())
            }
            (Some("oct"), _) => {
                let secret = Some(bytes("k")?).filter(|secret| !secret.is_empty());
                secret.map(Self::Secret).ok_or_else(|| "the secret is empty".to_owned())
            }
            (kind, curve) => Err(format!("unsupported key type {} {}", kind.unwrap_or("?"), curve.unwrap_or_default())),
        }
    }

    fn rsa(modulus: &[u8], exponent: &[u8]) -> Self {
        let trim = |bytes: &[u8]| bytes.iter().copied().skip_while(|byte| *byte == 0).collect();
        Self::Rsa { modulus: trim(modulus), exponent: trim(exponent) }
    }

    fn ec(point: Vec<u8>) -> Result<Self, String> {
        match point.len() {
            65 | 97 => Ok(Self::Ec { point }),
            _ => Err("unsupported EC curve; use P-256 or P-384".to_owned()),
        }
    }

    /// Checks the signature of a message. The key says which algorithms there are, not the token: a public key is never taken for a secret.
    pub(super) fn verify(&self, algorithm: &str, message: &[u8], signed: &[u8]) -> Result<(), String> {
        let verified = match (self, algorithm) {
            (Self::Rsa { modulus, exponent }, _) => {
                let parameters = match algorithm {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return Err(unsuitable(algorithm)),
                };
                signature::RsaPublicKeyComponents { n: modulus, e: exponent }.verify(parameters, message, signed)
            }
            (Self::Ec { point }, "ES256") if point.len() == 65 => {
                signature::UnparsedPublicKey::new(&signature::ECDSA_P256_SHA256_FIXED, point).verify(message, signed)
            }
            (Self::Ec { point }, "ES384") if point.len() == 97 => {
                signature::UnparsedPublicKey::new(&signature::ECDSA_P384_SHA384_FIXED, point).verify(message, signed)
            }
            (Self::Ed25519(key), "EdDSA" | "Ed25519") => {
                signature::UnparsedPublicKey::new(&signature::ED25519, key).verify(message, signed)
            }
            (Self::Secret(secret), "HS256" | "HS384" | "HS512") => {
                let hash = match algorithm {
                    "HS256" => hmac::HMAC_SHA256,
                    "HS384" => hmac::HMAC_SHA384,
                    _ => hmac::HMAC_SHA512,
                };
                hmac::verify(&hmac::Key::new(hash, secret), message, signed)
            }
            _ => return Err(unsuitable(algorithm)),
        };
        verified.map_err(|_| "the signature is not valid".to_owned())
    }
}

fn unsuitable(algorithm: &str) -> String {
    format!("algorithm {algorithm} is unsupported or does not match the key")
}
