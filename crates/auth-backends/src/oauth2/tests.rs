//! Tokens with signatures of all kinds, good and bad.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _};
use serde_json::json;

use super::keys::Key;
use super::token::UnverifiedToken;
use super::*;

/// A time at which the tokens here count.
const NOW: u64 = 1_700_000_000;

fn encoded(value: &Value) -> String {
    URL_SAFE_NO_PAD.encode(value.to_string())
}

/// A token with a signature that `sign` makes.
fn token(algorithm: &str, claims: &Value, sign: impl FnOnce(&[u8]) -> Vec<u8>) -> String {
    let message = format!("{}.{}", encoded(&json!({"alg": algorithm})), encoded(claims));
    let signed = URL_SAFE_NO_PAD.encode(sign(message.as_bytes()));
    format!("{message}.{signed}")
}

fn verify(token: &str, key: &Key) -> Result<String, String> {
    let now = UNIX_EPOCH + Duration::from_secs(NOW);
    let (claims, _) = UnverifiedToken::parse(token.as_bytes())?.verify(key, &[], now)?;
    Ok(claims.get("sub").and_then(Value::as_str).unwrap_or_default().to_owned())
}

fn claims() -> Value {
    json!({"sub": "anna", "exp": NOW + 60, "aud": "r"})
}

fn by_secret(claims: &Value) -> String {
    token("HS256", claims, |message| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"secret"), message).as_ref().to_vec()
    })
}

#[test]
fn signatures_of_each_kind_are_checked() {
    let random = SystemRandom::new();
    let curve = &signature::ECDSA_P256_SHA256_FIXED_SIGNING;
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(curve, &random).expect("a key");
    let pair = EcdsaKeyPair::from_pkcs8(curve, pkcs8.as_ref(), &random).expect("a key");
    let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
    let (x, y) = (URL_SAFE_NO_PAD.encode(x), URL_SAFE_NO_PAD.encode(y));
    let ec = Key::from_jwk(&json!({"kty": "EC", "crv": "P-256", "x": x, "y": y})).expect("a key");
    let by_ec = token("ES256", &claims(), |message| pair.sign(&random, message).expect("signed").as_ref().to_vec());
    assert_eq!(verify(&by_ec, &ec), Ok("anna".to_owned()));

    let pkcs8 = Ed25519KeyPair::generate_pkcs8(&random).expect("a key");
    let pair = Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).expect("a key");
    let x = URL_SAFE_NO_PAD.encode(pair.public_key().as_ref());
    let ed = Key::from_jwk(&json!({"kty": "OKP", "crv": "Ed25519", "x": x})).expect("a key");
    let by_ed = token("EdDSA", &claims(), |message| pair.sign(message).as_ref().to_vec());
    assert_eq!(verify(&by_ed, &ed), Ok("anna".to_owned()));

    let secret = Key::from_file(br#"{"kty": "oct", "k": "c2VjcmV0"}"#).expect("a key");
    assert_eq!(verify(&by_secret(&claims()), &secret), Ok("anna".to_owned()));
    for (signed, key) in [(&by_ec, &ed), (&by_ed, &ec), (&by_ec, &secret), (&by_secret(&claims()), &ec)] {
        assert!(verify(signed, key).is_err());
    }
}

#[test]
fn changed_or_unsigned_token_is_refused() {
    let secret = Key::Secret(b"secret".to_vec());
    let good = by_secret(&claims());
    let (message, signed) = good.rsplit_once('.').expect("a signature");
    let header = message.split('.').next().expect("a header");
    let forged = encoded(&json!({"sub": "root", "exp": NOW + 60}));
    for bad in [
        format!("{header}.{forged}.{signed}"),
        format!("{message}."),
        format!("{}.{forged}.", encoded(&json!({"alg": "none"}))),
        message.to_owned(),
        "right one".to_owned(),
        String::new(),
    ] {
        assert!(verify(&bad, &secret).is_err(), "{bad}");
    }
}

#[test]
fn token_counts_only_in_its_time() {
    let secret = Key::Secret(b"secret".to_vec());
    let at = |claims: Value| verify(&by_secret(&claims), &secret);
    for bad in [
        json!({"exp": NOW}),
        json!({"exp": "never"}),
        json!({"exp": -1}),
        json!({"exp": 1e300}),
        json!({"exp": NOW + 60, "nbf": NOW + 61}),
        json!({"exp": NOW + 60, "nbf": "later"}),
    ] {
        assert!(at(bad.clone()).is_err(), "{bad}");
    }
    assert!(at(json!({"exp": NOW + 1, "nbf": NOW + 60})).is_ok());
    assert!(at(json!({"exp": (NOW + 1) as f64 + 0.5})).is_ok());
}

#[test]
fn a_token_with_too_many_objects_is_not_parsed() {
    let parses =
        |objects| UnverifiedToken::parse(by_secret(&json!({"a": vec![json!({"": 0}); objects]})).as_bytes()).is_ok();
    assert!(parses(1000) && !parses(2000));
}

#[test]
fn audience_says_which_resource_server_counts() {
    let issuer =
        IssuerSettings { jwks_uri: Some("https://issuer.example/keys".to_owned()), ..IssuerSettings::default() };
    let with = |servers: Vec<ResourceServer>| {
        let issuers = [(String::new(), issuer.clone())].into();
        OAuth2::new(OAuth2Settings { resource_servers: servers, issuers }).expect("complete")
    };
    let strict = with(vec![ResourceServer::named("a"), ResourceServer::named("b")]);
    assert_eq!(strict.server(&["x", "b"]).map(|server| server.id.as_str()), Ok("b"));
    assert!(strict.server(&["a", "b"]).is_err() && strict.server(&["x"]).is_err() && strict.server(&[]).is_err());
    let lax =
        with(vec![ResourceServer::named("a"), ResourceServer { verify_aud: false, ..ResourceServer::named("b") }]);
    assert_eq!(lax.server(&["x"]).map(|server| server.id.as_str()), Ok("b"));
    assert!(OAuth2::new(OAuth2Settings::default()).is_err());
}

proptest::proptest! {
    #[test]
    fn any_bytes_are_read_without_panic(token: Vec<u8>, file: Vec<u8>) {
        assert!(UnverifiedToken::parse(&token).is_err());
        let _ = Key::from_file(&file);
    }
}
