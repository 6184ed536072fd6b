//! A server that is asked over HTTP: `allow`, `allow` with tags, or `deny` (README of RabbitMQ's HTTP backend).

use std::net::IpAddr;
use std::time::Duration;

use form_urlencoded::byte_serialize;
use http_client::{Client, Redirects, Request, StatusCode, Uri, header};
use tls::client::TlsOptions;

use crate::client::new_client;
use crate::{Attempt, Identity, Question, SettingsError, Verdict};

/// The longest disclosed reason. The cache stores it, and an AMQP 0-9-1 reply text has at most 255 bytes.
const MAX_REASON_CHARS: usize = 255;

/// How requests carry what is asked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HttpMethod {
    /// In the address, which servers log.
    #[default]
    Get,
    /// As a form.
    Post,
}

/// The keys `auth_http`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpSettings {
    /// Get or post.
    pub method: HttpMethod,
    /// Who is asked about logins.
    pub user_path: String,
    /// Who is asked about virtual hosts.
    pub vhost_path: String,
    /// Who is asked about queues and exchanges.
    pub resource_path: String,
    /// Who is asked about routing keys.
    pub topic_path: String,
    /// How long an answer may take.
    pub request_timeout: Duration,
    /// How long connecting may take. `None`: as long as an answer.
    pub connection_timeout: Option<Duration>,
    /// Whether clients receive the reason of a denied authorization.
    pub discloses_reasons: bool,
    /// TLS, for addresses with https.
    pub tls: TlsOptions,
}

impl Default for HttpSettings {
    fn default() -> Self {
        let path = |name| format!("http://localhost:8000/auth/{name}");
        Self {
            method: HttpMethod::default(),
            user_path: path("user"),
            vhost_path: path("vhost"),
            resource_path: path("resource"),
            topic_path: path("topic"),
            request_timeout: Duration::from_secs(15),
            connection_timeout: None,
            discloses_reasons: false,
            tls: TlsOptions::default(),
        }
    }
}

/// What it says about a login.
pub(crate) enum Answer {
    /// With these tags.
    Allow(Vec<String>),
    /// With its reason, if it gives one.
    Deny(Option<String>),
}

/// The server.
#[derive(Debug)]
pub(crate) struct Http {
    settings: HttpSettings,
    client: Client,
}

impl Http {
    pub(crate) fn new(settings: HttpSettings) -> Result<Self, SettingsError> {
        let HttpSettings { user_path, vhost_path, resource_path, topic_path, .. } = &settings;
        for (key, path) in [
            ("user_path", user_path),
            ("vhost_path", vhost_path),
            ("resource_path", resource_path),
            ("topic_path", topic_path),
        ] {
            let uri = path.parse::<Uri>().ok();
            if !uri.is_some_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some()) {
                return Err(SettingsError(format!(
                    "auth_http.{key} = {path}: expected http://HOST/PATH or https://HOST/PATH"
                )));
            }
        }
        let connect_timeout = settings.connection_timeout.unwrap_or(settings.request_timeout);
        let client = new_client(&settings.tls, connect_timeout)
            .map_err(|error| SettingsError(format!("auth_http.ssl_options: {error}")))?;
        Ok(Self { settings, client })
    }

    /// Asks about a login.
    ///
    /// # Errors
    /// There is no answer, or none that anybody understands.
    pub(crate) async fn log_in(&self, attempt: &Attempt) -> Result<Answer, String> {
        let mut form = Form::new("username", attempt.user.as_bytes());
        if let Some(password) = &attempt.password {
            form.add("password", password);
        }
        if let Some(vhost) = &attempt.vhost {
            form.add("vhost", vhost.as_bytes());
        }
        if let Some(client_id) = &attempt.client_id {
            form.add("client_id", client_id.as_bytes());
        }
        self.request(&self.settings.user_path, form).await
    }

    /// Asks what a user may do.
    ///
    /// # Errors
    /// As [`Self::log_in`].
    pub(crate) async fn ask(&self, identity: &Identity, question: &Question) -> Result<Verdict, String> {
        let mut form = Form::new("username", identity.name.as_bytes());
        let tags = identity.tags.join(" ");
        let path = match question {
            Question::Vhost { vhost, peer } => {
                form.add("vhost", vhost.as_bytes());
                form.add("ip", address(*peer).as_bytes());
                form.add("tags", tags.as_bytes());
                &self.settings.vhost_path
            }
            Question::Resource { vhost, kind, name, permission } => {
                form.add("vhost", vhost.as_bytes());
                form.add("resource", kind.name().as_bytes());
                form.add("name", name.as_bytes());
                form.add("permission", permission.name().as_bytes());
                form.add("tags", tags.as_bytes());
                &self.settings.resource_path
            }
            Question::Topic { vhost, exchange, routing_key, permission } => {
                form.add("vhost", vhost.as_bytes());
                form.add("resource", b"topic");
                form.add("name", exchange.as_bytes());
                form.add("permission", permission.name().as_bytes());
                form.add("tags", tags.as_bytes());
                form.add("routing_key", routing_key.as_bytes());
                form.add("variable_map.username", identity.name.as_bytes());
                form.add("variable_map.vhost", vhost.as_bytes());
                &self.settings.topic_path
            }
        };
        if let Some(client_id) = &identity.client_id {
            let is_topic = matches!(question, Question::Topic { .. });
            form.add(if is_topic { "variable_map.client_id" } else { "client_id" }, client_id.as_bytes());
        }
        match self.request(path, form).await? {
            Answer::Allow(_) => Ok(Verdict::Allowed),
            Answer::Deny(reason) => {
                if let Some(reason) = &reason {
                    tracing::info!(user = identity.name, check = ?question, "HTTP backend denied access: {reason}");
                }
                let disclosed = reason.filter(|_| self.settings.discloses_reasons);
                Ok(Verdict::Denied(disclosed.map(|reason| reason.chars().take(MAX_REASON_CHARS).collect())))
            }
        }
    }

    async fn request(&self, path: &str, Form(form): Form) -> Result<Answer, String> {
        let request = match self.settings.method {
            HttpMethod::Get => {
                let sign = if path.contains('?') { '&' } else { '?' };
                Request::get(format!("{path}{sign}{form}")).body(String::new())
            }
            HttpMethod::Post => {
                Request::post(path).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded").body(form)
            }
        };
        // Names may be longer than an address.
        let request = request.map_err(|error| format!("{path}: {error}"))?;
        let response = self.client.send(request, Redirects::SameServer, self.settings.request_timeout).await;
        let (status, body) = response.map_err(|error| format!("{path}: {error}"))?;
        if !matches!(status, StatusCode::OK | StatusCode::CREATED) {
            return Err(format!("{path}: status {status}"));
        }
        parse(&body).ok_or_else(|| format!("{path}: the response is neither allow nor deny"))
    }
}

/// The address as a text: one that came over IPv6 and is none has the form that people know.
fn address(peer: IpAddr) -> String {
    peer.to_canonical().to_string()
}

/// Parameters as forms and addresses have them.
struct Form(String);

impl Form {
    fn new(name: &str, value: &[u8]) -> Self {
        Self(std::iter::once(name).chain(["="]).chain(byte_serialize(value)).collect())
    }

    fn add(&mut self, name: &str, value: &[u8]) {
        self.0.extend(["&", name, "="].into_iter().chain(byte_serialize(value)));
    }
}

fn parse(body: &[u8]) -> Option<Answer> {
    let text = std::str::from_utf8(body).ok()?.trim();
    if let Some(reason) = text.strip_prefix("deny ") {
        return Some(Answer::Deny(Some(reason.to_owned())));
    }
    let text = text.to_lowercase();
    let mut words = text.split_whitespace();
    match words.next()? {
        "deny" => Some(Answer::Deny(None)),
        "allow" => Some(Answer::Allow(words.map(str::to_owned).collect())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_read_as_rabbitmq_does() {
        let tags = |body: &str| match parse(body.as_bytes()) {
            Some(Answer::Allow(tags)) => tags.join(","),
            Some(Answer::Deny(reason)) => format!("no:{}", reason.unwrap_or_default()),
            None => "?".to_owned(),
        };
        for (body, expected) in [
            ("allow", ""),
            ("Allow administrator  Monitoring\n", "administrator,monitoring"),
            ("DENY", "no:"),
            ("deny not on Sundays", "no:not on Sundays"),
            ("", "?"),
            ("<html>", "?"),
            ("allowed", "?"),
        ] {
            assert_eq!(tags(body), expected, "{body}");
        }
        assert!(parse(b"\xff").is_none());
    }

    #[test]
    fn values_cannot_become_parameters_of_their_own() {
        let mut form = Form::new("username", b"a&tags=administrator");
        form.add("password", b"p w=\xff#");
        assert_eq!(form.0, "username=a%26tags%3Dadministrator&password=p+w%3D%FF%23");
    }

    #[test]
    fn addresses_that_nobody_can_ask_keep_the_node_from_starting() {
        for path in ["localhost/user", "ftp://localhost/user", "http:///user"] {
            let settings = HttpSettings { user_path: path.to_owned(), ..HttpSettings::default() };
            let error = Http::new(settings).map(|_| ()).expect_err(path);
            assert!(error.to_string().contains("auth_http.user_path"), "{error}");
        }
    }
}
