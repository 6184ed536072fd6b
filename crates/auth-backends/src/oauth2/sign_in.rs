//! Logins to a page with an account of an issuer: a code for which there is a token, with proof that both were wanted by the same browser (RFC 6749, section 4.1, and
//! RFC 7636).
//!
//! The browser is sent to the issuer and comes back with a code, which the node exchanges. So the page speaks with nobody but its node, needs no word of the issuer that
//! it may, and what only the two know stays with the node. Nothing is remembered in between: the browser keeps what it is given.

use std::fmt;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use form_urlencoded::Serializer;
use http_client::{Client, Redirects, Request, StatusCode, Uri};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde_json::Value;
use tokio::sync::{Mutex, Semaphore};

use super::issuer::{self, IssuerSettings};
use crate::client::new_client;
use crate::{Refusal, SettingsError};

/// How long it counts where it takes logins.
const ASKED_AGAIN: Duration = Duration::from_secs(600);
/// Codes that are exchanged at a time: anybody can ask for it. More wait.
const AT_ONCE: usize = 16;
/// Longest reason of an issuer that is passed on, in bytes.
const MAX_REASON_BYTES: usize = 300;
/// Secrets of so many bytes cannot be guessed.
const SECRET_BYTES: usize = 32;

/// What an operator says about logins to the page: the keys `management.oauth_*`.
#[derive(Clone, PartialEq, Eq)]
pub struct SignInSettings {
    /// For whom the token has to be: a resource server.
    pub id: String,
    /// What people read.
    pub label: String,
    /// As what the page is known to the issuer.
    pub client_id: String,
    /// What proves that, if the issuer wants it.
    pub client_secret: Option<String>,
    /// What the token is to allow, with spaces in between.
    pub scopes: String,
    /// What the issuer has to be told beside that, when it is to let somebody in,
    pub authorization_params: Vec<(String, String)>,
    /// and when it is to give out a token.
    pub token_params: Vec<(String, String)>,
    /// The issuer.
    pub issuer: IssuerSettings,
    /// Where it says where it takes logins, if that is not at the usual place.
    pub metadata_url: Option<String>,
}

impl fmt::Debug for SignInSettings {
    /// Secrets do not belong in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (id, client_id) = (&self.id, &self.client_id);
        f.debug_struct("SignInSettings").field("id", id).field("client_id", client_id).finish_non_exhaustive()
    }
}

/// Where an issuer takes logins.
#[derive(Clone, Debug)]
struct Endpoints {
    authorization: String,
    token: String,
    end_session: Option<String>,
}

/// What a browser is to do, and to keep until it comes back.
#[derive(Clone, Debug)]
pub struct Begun {
    /// Where it goes.
    pub address: String,
    /// Comes back with it: what comes without was begun by somebody else.
    pub state: String,
    /// Belongs to the code with which it comes back.
    pub verifier: String,
}

/// For what there is a token.
#[derive(Clone)]
pub enum Grant<'a> {
    /// A user has just come back from the issuer.
    Code {
        /// With this.
        code: &'a str,
        /// [`Begun::verifier`].
        verifier: &'a str,
    },
    /// The token before has come with this.
    Renewal(&'a str),
}

/// A token, and what comes with it.
#[derive(Clone)]
pub struct Tokens {
    /// Lets into the node.
    pub access: String,
    /// How long it counts, in seconds.
    pub expires_in: Option<u64>,
    /// For which there is the next one.
    pub renewal: Option<String>,
    /// Where a browser goes to be logged out there, too.
    pub end: Option<String>,
}

/// An issuer with whose accounts people can come to the page.
pub struct SignIn {
    settings: SignInSettings,
    client: Client,
    /// Held while it is asked, so that many logins ask once.
    endpoints: Mutex<Option<(Endpoints, Instant)>>,
    places: Semaphore,
}

impl fmt::Debug for SignIn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.settings.fmt(f)
    }
}

impl SignIn {
    /// Makes one ready.
    ///
    /// # Errors
    /// An address is none, or files for TLS cannot be used.
    pub fn new(settings: SignInSettings) -> Result<Self, SettingsError> {
        let wrong = |problem: String| SettingsError(format!("management.oauth_provider_url: {problem}"));
        let addresses = settings.issuer.issuer.iter().chain(&settings.metadata_url);
        for address in addresses.chain(&settings.issuer.token_endpoint) {
            issuer::check_address(address).map_err(wrong)?;
        }
        let client = new_client(&settings.issuer.tls, issuer::TIMEOUT)?;
        Ok(Self { settings, client, endpoints: Mutex::default(), places: Semaphore::new(AT_ONCE) })
    }

    /// What it was made with.
    #[must_use]
    pub fn settings(&self) -> &SignInSettings {
        &self.settings
    }

    /// Sends a browser to the issuer, from where it comes back to `redirect`.
    ///
    /// # Errors
    /// The issuer does not say where it takes logins.
    pub async fn begin(&self, redirect: &str) -> Result<Begun, Refusal> {
        let Endpoints { authorization, .. } = self.endpoints().await?;
        let [verifier, state] = [secret()?, secret()?];
        let challenge = URL_SAFE_NO_PAD.encode(digest(&SHA256, verifier.as_bytes()));
        let mut query = Serializer::new(String::new());
        query
            .append_pair("response_type", "code")
            .append_pair("client_id", &self.settings.client_id)
            .append_pair("redirect_uri", redirect)
            .append_pair("scope", &self.settings.scopes)
            .append_pair("state", &state)
            .append_pair("code_challenge", &challenge)
            .append_pair("code_challenge_method", "S256")
            .extend_pairs(&self.settings.authorization_params);
        Ok(Begun { address: with_query(&authorization, &query.finish()), state, verifier })
    }

    /// Gets a token of the issuer. `redirect`: as it was told to [`SignIn::begin`].
    ///
    /// # Errors
    /// It does not answer, or gives none, and why.
    pub async fn redeem(&self, grant: Grant<'_>, redirect: &str, home: &str) -> Result<Tokens, Refusal> {
        let _place = self.places.acquire().await.expect("the semaphore is never closed");
        let Endpoints { token, end_session, .. } = self.endpoints().await?;
        let mut request = Request::post(&token)
            .header("accept", "application/json")
            .header("content-type", "application/x-www-form-urlencoded");
        // Some issuers give tokens for a page only if a page seems to ask.
        if let Some(origin) = origin(redirect).filter(|_| self.settings.client_secret.is_none()) {
            request = request.header("origin", origin);
        }
        let request = request.body(self.question(grant, redirect));
        let request = request.map_err(|error| Refusal(format!("{token}: {error}")))?;
        let (status, body) = self
            .client
            .send(request, Redirects::SameServer, issuer::TIMEOUT)
            .await
            .map_err(|error| Refusal(format!("{token}: {error}")))?;
        let said: Value = serde_json::from_slice(&body).unwrap_or_default();
        let text = |name: &str| said[name].as_str().map(str::to_owned);
        let Some(access) = text("access_token").filter(|_| status == StatusCode::OK) else {
            let reason = text("error_description").or_else(|| text("error")).unwrap_or_else(|| status.to_string());
            let end = reason.floor_char_boundary(MAX_REASON_BYTES);
            return Err(Refusal(format!("{} did not issue a token: {}", self.name(), &reason[..end])));
        };
        let end = end_session.map(|address| {
            let mut query = Serializer::new(String::new());
            if let Some(id) = text("id_token") {
                query.append_pair("id_token_hint", &id);
            }
            query.append_pair("client_id", &self.settings.client_id).append_pair("post_logout_redirect_uri", home);
            with_query(&address, &query.finish())
        });
        Ok(Tokens { access, expires_in: said["expires_in"].as_u64(), renewal: text("refresh_token"), end })
    }

    /// What the issuer is sent for a token.
    fn question(&self, grant: Grant<'_>, redirect: &str) -> String {
        let mut form = Serializer::new(String::new());
        match grant {
            Grant::Code { code, verifier } => form
                .append_pair("grant_type", "authorization_code")
                .append_pair("code", code)
                .append_pair("redirect_uri", redirect)
                .append_pair("code_verifier", verifier),
            Grant::Renewal(renewal) => {
                form.append_pair("grant_type", "refresh_token").append_pair("refresh_token", renewal)
            }
        };
        form.append_pair("client_id", &self.settings.client_id).extend_pairs(&self.settings.token_params);
        if let Some(secret) = &self.settings.client_secret {
            form.append_pair("client_secret", secret);
        }
        form.finish()
    }

    /// The issuer, for people.
    fn name(&self) -> &str {
        self.settings.issuer.issuer.as_deref().unwrap_or("the issuer")
    }

    async fn endpoints(&self) -> Result<Endpoints, Refusal> {
        let mut known = self.endpoints.lock().await;
        if let Some((endpoints, _)) = known.as_ref().filter(|(_, at)| at.elapsed() < ASKED_AGAIN) {
            return Ok(endpoints.clone());
        }
        let IssuerSettings { authorization_endpoint, token_endpoint, end_session_endpoint, .. } = &self.settings.issuer;
        let said = match (&self.settings.metadata_url, authorization_endpoint, token_endpoint) {
            (_, Some(_), Some(_)) => Ok(Value::Null),
            (Some(address), ..) => issuer::get(&self.client, address).await,
            (None, ..) => self.settings.issuer.discover(&self.client).await.map(|(_, said)| said),
        };
        let said = said.map_err(Refusal)?;
        let find = |own: &Option<String>, name: &str| own.clone().or_else(|| said[name].as_str().map(str::to_owned));
        let needed = |own: &Option<String>, name: &str| {
            let found =
                find(own, name).ok_or_else(|| format!("the discovery document of {} has no {name}", self.name()));
            found.and_then(|address| issuer::check_address(&address).map(|()| address)).map_err(Refusal)
        };
        let endpoints = Endpoints {
            authorization: needed(authorization_endpoint, "authorization_endpoint")?,
            token: needed(token_endpoint, "token_endpoint")?,
            end_session: find(end_session_endpoint, "end_session_endpoint")
                .filter(|address| issuer::check_address(address).is_ok()),
        };
        *known = Some((endpoints.clone(), Instant::now()));
        Ok(endpoints)
    }
}

fn secret() -> Result<String, Refusal> {
    let mut bytes = [0; SECRET_BYTES];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| Refusal("cannot get random bytes from the operating system".to_owned()))?;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

fn with_query(address: &str, query: &str) -> String {
    format!("{address}{}{query}", if address.contains('?') { '&' } else { '?' })
}

/// Scheme, host and port of an address.
fn origin(address: &str) -> Option<String> {
    let uri = address.parse::<Uri>().ok()?;
    Some(format!("{}://{}", uri.scheme_str()?, uri.authority()?))
}
