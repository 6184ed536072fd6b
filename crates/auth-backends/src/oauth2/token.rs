//! A token as it comes (RFC 7519): what it says before it is known to be true, and after.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Map, Value};

use super::keys::Key;

/// Longest token in bytes. Groups of a user can make one long; what comes from a client before its login is short in any case.
const MAX_TOKEN_BYTES: usize = 1 << 20;
/// Most JSON objects in a token. It is parsed before it is verified, and a tiny object takes a hundred times its size in memory. Tokens with
/// `authorization_details` have one object per permission.
const MAX_OBJECTS: usize = 1024;
/// How much the clocks of the issuer and the node may differ where a token begins to count.
const CLOCK_SKEW: Duration = Duration::from_secs(60);

/// What a token says.
pub(super) type Claims = Map<String, Value>;

/// A token whose signature nobody has checked.
#[derive(Debug)]
pub(super) struct UnverifiedToken<'a> {
    /// Header and claims, as they are signed.
    message: &'a str,
    signature: Vec<u8>,
    algorithm: String,
    /// Which of the issuer's keys has signed it.
    pub(super) key: Option<String>,
    claims: Claims,
}

impl<'a> UnverifiedToken<'a> {
    pub(super) fn parse(token: &'a [u8]) -> Result<Self, String> {
        let malformed = || "the password is not a valid JWT".to_owned();
        let text =
            std::str::from_utf8(token).ok().filter(|text| text.len() <= MAX_TOKEN_BYTES).ok_or_else(malformed)?;
        let (message, signature) = text.rsplit_once('.').ok_or_else(malformed)?;
        let (header, claims) = message.split_once('.').ok_or_else(malformed)?;
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part.trim_end_matches('=')).map_err(|_| malformed());
        let object = |part: &str| {
            let json = decode(part)?;
            if json.iter().filter(|byte| **byte == b'{').count() > MAX_OBJECTS {
                return Err(format!("the token has more than {MAX_OBJECTS} JSON objects"));
            }
            serde_json::from_slice::<Claims>(&json).map_err(|_| malformed())
        };
        let header = object(header)?;
        let text = |name: &str| header.get(name).and_then(Value::as_str).map(str::to_owned);
        if header.contains_key("crit") {
            return Err("the token has unsupported critical extensions (crit)".to_owned());
        }
        Ok(Self {
            message,
            signature: decode(signature)?,
            algorithm: text("alg").ok_or_else(malformed)?,
            key: text("kid"),
            claims: object(claims)?,
        })
    }

    /// For whom it says to be. That decides who has to have signed it, and nothing else.
    pub(super) fn audience(&self) -> Vec<&str> {
        audience(&self.claims)
    }

    /// Its claims, if the key has signed it and it counts now. `algorithms`: those that may be used; none are all.
    pub(super) fn verify(
        self,
        key: &Key,
        algorithms: &[String],
        now: SystemTime,
    ) -> Result<(Claims, Option<SystemTime>), String> {
        if !algorithms.is_empty() && !algorithms.contains(&self.algorithm) {
            return Err(format!("algorithm {} is not listed in auth_oauth2.algorithms", self.algorithm));
        }
        key.verify(&self.algorithm, self.message.as_bytes(), &self.signature)?;
        let expires_at = time(&self.claims, "exp")?;
        if expires_at.is_some_and(|at| at <= now) {
            return Err("the token has expired".to_owned());
        }
        if time(&self.claims, "nbf")?.is_some_and(|begins_at| begins_at > now + CLOCK_SKEW) {
            return Err("the token is not valid yet (nbf)".to_owned());
        }
        Ok((self.claims, expires_at))
    }
}

/// One or several, as texts with spaces in between or in a list.
fn audience(claims: &Claims) -> Vec<&str> {
    match claims.get("aud") {
        Some(Value::String(text)) => text.split_whitespace().collect(),
        Some(Value::Array(items)) => items.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    }
}

/// A time in seconds since 1970, perhaps with a fraction. A value that is none is never taken for a missing one.
fn time(claims: &Claims, name: &str) -> Result<Option<SystemTime>, String> {
    let Some(value) = claims.get(name) else { return Ok(None) };
    let seconds = value.as_f64().filter(|seconds| (0.0..1e12).contains(seconds));
    let seconds = seconds.ok_or_else(|| format!("the token's {name} claim is not a timestamp"))?;
    Ok(Some(UNIX_EPOCH + Duration::from_secs(seconds as u64)))
}
