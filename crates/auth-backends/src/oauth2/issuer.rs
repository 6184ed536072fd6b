//! Who gives out tokens: its keys, from files or from its address (OpenID Connect Discovery 1.0, section 4).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::time::{Duration, Instant};

use http_client::{Client, Redirects, Request, StatusCode, Uri};
use parking_lot::RwLock;
use serde_json::Value;
use tls::client::TlsOptions;
use tokio::sync::Mutex;

use super::keys::Key;
use crate::SettingsError;
use crate::chain::No;
use crate::client::new_client;

/// The timeout of a request to an issuer.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);
/// An issuer is asked for new keys so often at most: a token names its key, and anybody can make one up.
const ASKED_AGAIN: Duration = Duration::from_secs(10);
/// After an answer that was none it is asked again so soon.
const TRIED_AGAIN: Duration = Duration::from_secs(1);
/// Most keys of a set that are looked at.
const MAX_KEYS: usize = 256;
/// Largest file with a key, in bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// What an operator says about an issuer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuerSettings {
    /// Its address, below which it says where its keys are.
    pub issuer: Option<String>,
    /// Where exactly, below that address.
    pub discovery_path: String,
    /// What it has to be told with that question.
    pub discovery_params: Vec<(String, String)>,
    /// Where its keys are, if that is known.
    pub jwks_uri: Option<String>,
    /// Keys by the names that tokens have for them: files, or PEM or a JWK as it is.
    pub signing_keys: BTreeMap<String, String>,
    /// The key of tokens that name none.
    pub default_key: Option<String>,
    /// The algorithms that signatures may have. None: all that there are.
    pub algorithms: Vec<String>,
    /// TLS, to ask it.
    pub tls: TlsOptions,
    /// Where it lets people in, gives out tokens and logs people out, if it does not say so itself.
    pub authorization_endpoint: Option<String>,
    #[allow(missing_docs, reason = "said above")]
    pub token_endpoint: Option<String>,
    #[allow(missing_docs, reason = "said above")]
    pub end_session_endpoint: Option<String>,
}

impl Default for IssuerSettings {
    fn default() -> Self {
        Self {
            issuer: None,
            discovery_path: ".well-known/openid-configuration".to_owned(),
            discovery_params: Vec::new(),
            jwks_uri: None,
            signing_keys: BTreeMap::new(),
            default_key: None,
            algorithms: Vec::new(),
            tls: TlsOptions::default(),
            authorization_endpoint: None,
            token_endpoint: None,
            end_session_endpoint: None,
        }
    }
}

impl IssuerSettings {
    /// Asks an issuer about itself. Returns where that was, and what it says.
    pub(super) async fn discover(&self, client: &Client) -> Result<(String, Value), String> {
        let issuer = self.issuer.as_deref().unwrap_or_default().trim_end_matches('/');
        let mut address = format!("{issuer}/{}", self.discovery_path.trim_start_matches('/'));
        for ((name, value), sign) in
            self.discovery_params.iter().zip(std::iter::once('?').chain(std::iter::repeat('&')))
        {
            address.push(sign);
            address.extend(form_urlencoded::byte_serialize(name.as_bytes()).chain(["="]));
            address.extend(form_urlencoded::byte_serialize(value.as_bytes()));
        }
        let said = get(client, &address).await?;
        Ok((address, said))
    }
}

/// An issuer.
#[derive(Debug)]
pub(super) struct Issuer {
    settings: IssuerSettings,
    client: Client,
    in_files: BTreeMap<String, Key>,
    /// The keys of the last successful fetch. A fetch in progress does not block readers.
    fetched: RwLock<BTreeMap<String, Key>>,
    /// Locked during a fetch, so that concurrent logins with an unknown key share one request.
    last_fetch: Mutex<LastFetch>,
}

/// When the key set was last requested, and why that failed.
#[derive(Debug, Default)]
struct LastFetch {
    at: Option<Instant>,
    error: Option<String>,
}

impl Issuer {
    pub(super) fn new(settings: IssuerSettings) -> Result<Self, SettingsError> {
        for address in settings.issuer.iter().chain(&settings.jwks_uri) {
            check_address(address).map_err(|problem| SettingsError(format!("auth_oauth2: {problem}")))?;
        }
        let in_files = settings.signing_keys.iter().map(|(name, key)| {
            let is_itself = key.starts_with("-----BEGIN") || key.starts_with('{');
            let content = if is_itself { Ok(key.clone().into_bytes()) } else { read(Path::new(key)) };
            let key = content.and_then(|content| Key::from_file(&content)).map_err(|error| {
                let written = if is_itself { "" } else { key };
                SettingsError(format!("auth_oauth2.signing_keys.{name} {written}: {error}"))
            });
            Ok((name.clone(), key?))
        });
        let client = new_client(&settings.tls, TIMEOUT);
        let client = client.map_err(|error| SettingsError(format!("auth_oauth2.https: {error}")))?;
        let in_files = in_files.collect::<Result<_, _>>()?;
        Ok(Self { in_files, client, settings, fetched: RwLock::default(), last_fetch: Mutex::default() })
    }

    pub(super) fn algorithms(&self) -> &[String] {
        &self.settings.algorithms
    }

    /// The key of this name.
    pub(super) async fn key(&self, name: Option<&str>) -> Result<Key, No> {
        let name = name.or(self.settings.default_key.as_deref());
        if let Some(key) = find(&self.in_files, name) {
            return Ok(key);
        }
        let unknown = || {
            No::Refused(match name {
                Some(name) => format!("the token's signing key '{name}' is not among the issuer's keys"),
                None => "the token has no key ID (kid), and auth_oauth2.default_key is not set".to_owned(),
            })
        };
        if self.settings.issuer.is_none() && self.settings.jwks_uri.is_none() {
            return Err(unknown());
        }
        let known = || find(&self.fetched.read(), name);
        if let Some(key) = known() {
            return Ok(key);
        }
        let mut last = self.last_fetch.lock().await;
        let pause = if last.error.is_some() { TRIED_AGAIN } else { ASKED_AGAIN };
        // Another login may have fetched the key while this one waited for the lock.
        if known().is_none() && last.at.is_none_or(|at| at.elapsed() >= pause) {
            let error = self.ask().await.map(|keys| *self.fetched.write() = keys).err();
            *last = LastFetch { at: Some(Instant::now()), error };
        }
        match (known(), &last.error) {
            (Some(key), _) => Ok(key),
            (None, Some(error)) => Err(No::Unavailable(error.clone())),
            (None, None) => Err(unknown()),
        }
    }

    async fn ask(&self) -> Result<BTreeMap<String, Key>, String> {
        let address = match (&self.settings.jwks_uri, &self.settings.issuer) {
            (Some(address), _) => address.clone(),
            (None, _) => {
                let (address, said) = self.settings.discover(&self.client).await?;
                let found = said["jwks_uri"]
                    .as_str()
                    .ok_or_else(|| format!("{address}: the discovery document has no jwks_uri"))?;
                check_address(found)?;
                found.to_owned()
            }
        };
        let set = get(&self.client, &address).await?;
        let keys = set["keys"].as_array().ok_or_else(|| format!("{address}: the key set has no keys"))?;
        let mut known = BTreeMap::new();
        for jwk in keys.iter().take(MAX_KEYS).filter(|jwk| jwk["use"] != "enc") {
            let name = jwk["kid"].as_str().unwrap_or_default();
            match Key::from_jwk(jwk) {
                Ok(key) => _ = known.insert(name.to_owned(), key),
                Err(reason) => tracing::warn!(key = name, address, "ignored an unusable OAuth 2 signing key: {reason}"),
            }
        }
        Ok(known)
    }
}

pub(super) async fn get(client: &Client, address: &str) -> Result<Value, String> {
    let request = Request::get(address).header("accept", "application/json").body("");
    let request = request.map_err(|error| format!("{address}: {error}"))?;
    let (status, body) =
        client.send(request, Redirects::AnyHttpsHost, TIMEOUT).await.map_err(|error| format!("{address}: {error}"))?;
    if status != StatusCode::OK {
        return Err(format!("{address}: status {status}"));
    }
    serde_json::from_slice(&body).map_err(|_| format!("{address}: the response is not JSON"))
}

/// The key of a name; without one the only key that there is.
fn find(keys: &BTreeMap<String, Key>, name: Option<&str>) -> Option<Key> {
    match name {
        Some(name) => keys.get(name).cloned(),
        None => keys.values().next().filter(|_| keys.len() == 1).cloned(),
    }
}

/// An attacker who can change the keys on their way lets in whom they like: so only this machine may do without TLS.
pub(super) fn check_address(address: &str) -> Result<(), String> {
    let uri = address.parse::<Uri>().ok();
    let host = uri.as_ref().and_then(Uri::host).unwrap_or_default();
    let is_local = matches!(host, "localhost" | "127.0.0.1" | "[::1]");
    match uri.as_ref().and_then(Uri::scheme_str) {
        Some("https") if !host.is_empty() => Ok(()),
        Some("http") if is_local => Ok(()),
        _ => Err(format!("{address}: expected https://HOST/PATH; http is allowed only for localhost")),
    }
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    let mut content = Vec::new();
    let opened = File::open(file).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut content));
    opened.map(|_| tls::files::text(&content).into_bytes()).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_come_from_afar_with_tls_only() {
        for address in ["https://issuer.example/a", "http://localhost:1/", "http://[::1]:8080/x", "http://127.0.0.1/x"]
        {
            assert_eq!(check_address(address), Ok(()), "{address}");
        }
        for address in ["http://issuer.example/", "http://127.0.0.1.example/", "issuer.example", "file:///etc/passwd"] {
            assert!(check_address(address).is_err(), "{address}");
        }
    }
}
