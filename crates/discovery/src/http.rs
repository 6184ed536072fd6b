//! Requests to a registry: HTTP/1.1, a connection for each, as there are few.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::Error;

/// Largest answer in bytes: a thousand nodes with all that Consul says of each.
pub(crate) const MAX_ANSWER_BYTES: usize = 4 << 20;
/// Most characters of a refusal that are told on.
pub(crate) const MAX_SAID: usize = 300;
/// What is escaped in names: all that may have a meaning where they stand (RFC 3986, 3.3).
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b':');
/// How long an answer may take, unless the server is asked to wait.
pub(crate) const PATIENCE: Duration = Duration::from_secs(10);

/// A server that is asked.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    host: String,
    port: u16,
    tls: Option<Arc<ClientConfig>>,
}

impl Server {
    pub(crate) fn new(host: &str, port: u16, tls: Option<Arc<ClientConfig>>) -> Self {
        Self { host: host.trim_matches(['[', ']']).to_owned(), port, tls }
    }

    /// Its URL, for messages.
    pub(crate) fn url(&self, path: &str) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}{}", self.authority(), path.split('?').next().unwrap_or_default())
    }

    fn authority(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// Asks something, and reads the answer: JSON, or nothing.
    pub(crate) async fn ask(
        &self,
        method: Method,
        path: &str,
        headers: &[(&'static str, &str)],
        body: Option<&Value>,
        patience: Duration,
    ) -> Result<Value, Error> {
        let unreachable = |reason: String| Error::Unreachable { url: self.url(path), reason };
        let mut request = Request::builder().method(method).uri(path).header(HOST, self.authority());
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let body = body.map(Value::to_string).unwrap_or_default();
        let request = request
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(Bytes::from(body)))
            .map_err(|error| Error::Settings(format!("{}: invalid request: {error}", self.url(path))))?;
        let answered = timeout(patience, self.exchange(request)).await;
        let (status, said) =
            answered.map_err(|_| unreachable("the request timed out".to_owned()))?.map_err(unreachable)?;
        if !(200..300).contains(&status) {
            let said = String::from_utf8_lossy(&said).trim().chars().take(MAX_SAID).collect();
            return Err(Error::Refused { url: self.url(path), status, said });
        }
        if said.trim_ascii().is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&said)
            .map_err(|error| Error::Unreadable { url: self.url(path), reason: error.to_string() })
    }

    async fn exchange(&self, request: Request<Full<Bytes>>) -> Result<(u16, Bytes), String> {
        send(TokioIo::new(self.connect(None).await?), request).await
    }

    /// Opens a connection. With TLS, it offers the application protocol `alpn`.
    pub(crate) async fn connect(&self, alpn: Option<&[u8]>) -> Result<Box<dyn Connection>, String> {
        let text = |error: std::io::Error| error.to_string();
        let socket = TcpStream::connect((self.host.as_str(), self.port)).await.map_err(text)?;
        let Some(config) = &self.tls else { return Ok(Box::new(socket)) };
        let mut config = ClientConfig::clone(config);
        config.alpn_protocols = alpn.into_iter().map(<[u8]>::to_vec).collect();
        let name = ServerName::try_from(self.host.clone()).map_err(|error| error.to_string())?;
        Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, socket).await.map_err(text)?))
    }
}

/// A connection with or without TLS.
pub(crate) trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

async fn send<S>(socket: TokioIo<S>, request: Request<Full<Bytes>>) -> Result<(u16, Bytes), String>
where
    TokioIo<S>: hyper::rt::Read + hyper::rt::Write + Unpin,
{
    let text = |error: hyper::Error| error.to_string();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(socket).await.map_err(text)?;
    let answer = async {
        let answer = sender.send_request(request).await.map_err(text)?;
        let status = answer.status().as_u16();
        let body = Limited::new(answer.into_body(), MAX_ANSWER_BYTES).collect().await;
        Ok((status, body.map_err(|error| error.to_string())?.to_bytes()))
    };
    tokio::pin!(connection, answer);
    tokio::select! {
        biased;
        answer = &mut answer => answer,
        ended = &mut connection => match ended {
            // What was read before the end is still on its way to the reader.
            Ok(()) => answer.await,
            Err(error) => Err(error.to_string()),
        },
    }
}

/// A part of a path or query, with what has a meaning there escaped.
pub(crate) fn escaped(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}
