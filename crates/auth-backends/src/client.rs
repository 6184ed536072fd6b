//! The HTTP client for authentication servers. It limits the duration, the response size and the redirects of a request.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Method, Request, StatusCode, Uri, header};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client as Pool;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tls::client::TlsOptions;
use tokio_rustls::rustls::ClientConfig;
use url::Url;

use crate::SettingsError;

/// Longest answer in bytes: sets of keys have some kilobytes.
const MAX_ANSWER_BYTES: usize = 1 << 20;
/// How long a connection is kept that nobody uses: less than what servers usually do.
const IDLE: Duration = Duration::from_secs(30);

/// The maximum number of redirects per request. It ends a redirect loop before the request times out.
const MAX_REDIRECTS: usize = 5;

/// Which redirects a request follows. No redirect leads from HTTPS to HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Redirects {
    /// For requests with credentials: the same host and port, or the same host with an upgrade to HTTPS.
    SameServer,
    /// For public documents: also any other HTTPS URL.
    AnyHttpsHost,
}

impl Redirects {
    /// Resolves a `Location` header. Errors omit the path and the query, which may contain a password.
    fn target(self, from: &Uri, location: &str) -> Result<Uri, String> {
        let invalid = || "the redirect has an invalid location".to_owned();
        let from = Url::parse(&from.to_string()).map_err(|_| invalid())?;
        let to = from.join(location).map_err(|_| invalid())?;
        let is_upgrade = from.scheme() == "http" && from.host() == to.host();
        if from.origin() == to.origin() || (to.scheme() == "https" && (is_upgrade || self == Self::AnyHttpsHost)) {
            return to.as_str().parse().map_err(|_| invalid());
        }
        Err(format!("refused a redirect to {}; configure the final URL", to.origin().ascii_serialization()))
    }
}

/// Sends requests over connections that it keeps.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pool: Pool<HttpsConnector<HttpConnector>, Full<Bytes>>,
    timeout: Duration,
}

impl Client {
    /// `connects_within` and `answers_within`: how long each may take, the second with the first in it.
    pub(crate) fn new(
        tls: &TlsOptions,
        connects_within: Duration,
        answers_within: Duration,
    ) -> Result<Self, SettingsError> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(connects_within));
        tcp.set_nodelay(true);
        let https = hyper_rustls::HttpsConnectorBuilder::new().with_tls_config(Arc::unwrap_or_clone(tls_config(tls)?));
        let connector = https.https_or_http().enable_http1().wrap_connector(tcp);
        let mut builder = Pool::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE);
        Ok(Self { pool: builder.build(connector), timeout: answers_within })
    }

    /// Sends a request, follows redirects and reads the response body.
    ///
    /// # Errors
    /// A description of the failure for the log.
    pub(crate) async fn send(
        &self,
        mut request: Request<Full<Bytes>>,
        redirects: Redirects,
    ) -> Result<(StatusCode, Bytes), String> {
        let exchange = async {
            for _ in 0..=MAX_REDIRECTS {
                let response = self.pool.request(request.clone()).await.map_err(|error| reasons(&error))?;
                let (head, body) = response.into_parts();
                let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await.map_err(|error| error.to_string())?;
                let location = head.headers.get(header::LOCATION).and_then(|location| location.to_str().ok());
                let (301..=303 | 307 | 308, Some(location)) = (head.status.as_u16(), location) else {
                    return Ok((head.status, body.to_bytes()));
                };
                *request.uri_mut() = redirects.target(request.uri(), location)?;
                // Other redirects keep a POST: the server needs the form to decide.
                if head.status == StatusCode::SEE_OTHER {
                    *request.method_mut() = Method::GET;
                    *request.body_mut() = Full::default();
                    request.headers_mut().remove(header::CONTENT_TYPE);
                }
            }
            Err(format!("more than {MAX_REDIRECTS} redirects"))
        };
        let result = tokio::time::timeout(self.timeout, exchange).await;
        result.unwrap_or_else(|_| Err(format!("timed out after {:?}", self.timeout)))
    }
}

/// Loads the `ssl_options` of a backend.
pub(crate) fn tls_config(options: &TlsOptions) -> Result<Arc<ClientConfig>, SettingsError> {
    if let (Some(alone), None) | (None, Some(alone)) = (&options.certificate, &options.key) {
        return Err(SettingsError(format!("{}: certfile and keyfile must be set together", alone.display())));
    }
    tls::client::config(options).map_err(SettingsError)
}

/// An error with what caused it: the first only says that there was one.
fn reasons(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn credentials_stay_on_their_server_and_https_is_never_downgraded() {
        for (from, location, with_credentials, public) in [
            ("http://a/auth/user?password=x", "user/?password=x", true, true),
            ("https://a/keys", "https://A:443/v2/keys", true, true),
            ("http://a:8000/user", "https://a/user", true, true),
            ("https://a/keys", "https://b/keys?password=x", false, true),
            ("https://a/keys", "//a:8443/keys", false, true),
            ("http://a/user", "http://a:81/user", false, false),
            ("http://a/user", "http://a@b/user", false, false),
            ("https://a/keys", "http://a/keys", false, false),
            ("https://a/keys", "file:///keys", false, false),
        ] {
            for (redirects, expected) in [(Redirects::SameServer, with_credentials), (Redirects::AnyHttpsHost, public)]
            {
                let target = redirects.target(&from.parse().expect("a URI"), location);
                assert_eq!(target.is_ok(), expected, "{redirects:?} from {from} to {location}");
                assert!(!target.err().unwrap_or_default().contains("password"));
            }
        }
    }

    /// Serves `/STATUS` as a redirect to `/echo`, `/loop` as a redirect to itself, and `/echo` with the method and the body.
    fn redirecting_server() -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = format!("http://{}", listener.local_addr().expect("an address"));
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let mut reader = BufReader::new(&socket);
                let head: Vec<_> = (&mut reader).lines().map_while(Result::ok).take_while(|l| !l.is_empty()).collect();
                let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
                let mut body = String::new();
                reader.take(length.unwrap_or(0)).read_to_string(&mut body).expect("a body");
                let words: Vec<_> = head[0].split(' ').collect();
                let (status, location) = match &words[1][1..] {
                    "echo" => ("200", ""),
                    "loop" => ("302", "loop"),
                    status => (status, "echo"),
                };
                let head = format!("HTTP/1.1 {status} X\r\nlocation: /{location}\r\nconnection: close\r\n\r\n");
                write!(&socket, "{head}{} {body}", words[0]).expect("sent");
            }
        });
        address
    }

    #[test]
    fn redirects_keep_the_form_and_a_loop_ends() {
        let server = redirecting_server();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let tls = TlsOptions::unverified();
        let client = Client::new(&tls, Duration::from_secs(60), Duration::from_secs(60)).expect("a client");
        let post = |path: &str| {
            let request = Request::post(format!("{server}/{path}")).body(Full::from("a=1")).expect("a request");
            runtime.block_on(client.send(request, Redirects::SameServer))
        };
        for status in ["301", "302", "307", "308"] {
            assert_eq!(post(status), Ok((StatusCode::OK, Bytes::from("POST a=1"))), "{status}");
        }
        assert_eq!(post("303"), Ok((StatusCode::OK, Bytes::from("GET "))));
        assert_eq!(post("loop"), Err("more than 5 redirects".to_owned()));
    }
}
