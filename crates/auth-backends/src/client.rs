//! Requests to servers that know users: with limits on how long they take and how much they say.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Request, StatusCode};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client as Pool;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};

use crate::{SettingsError, TlsSettings};

/// Longest answer in bytes: sets of keys have some kilobytes.
const MAX_ANSWER_BYTES: usize = 1 << 20;
/// How long a connection is kept that nobody uses: less than what servers usually do.
const IDLE: Duration = Duration::from_secs(30);

/// Sends requests over connections that it keeps.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pool: Pool<HttpsConnector<HttpConnector>, Full<Bytes>>,
    patience: Duration,
}

impl Client {
    /// `connects_within` and `answers_within`: how long each may take, the second with the first in it.
    pub(crate) fn new(
        tls: &TlsSettings,
        connects_within: Duration,
        answers_within: Duration,
    ) -> Result<Self, SettingsError> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(connects_within));
        tcp.set_nodelay(true);
        let https = hyper_rustls::HttpsConnectorBuilder::new().with_tls_config(tls.load()?);
        let connector = https.https_or_http().enable_http1().wrap_connector(tcp);
        let mut builder = Pool::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE);
        Ok(Self { pool: builder.build(connector), patience: answers_within })
    }

    /// Sends a request and waits for the whole answer.
    ///
    /// # Errors
    /// What went wrong, for the log.
    pub(crate) async fn send(&self, request: Request<Full<Bytes>>) -> Result<(StatusCode, Bytes), String> {
        let answer = async {
            let response = self.pool.request(request).await.map_err(|error| reasons(&error))?;
            let status = response.status();
            let body = Limited::new(response.into_body(), MAX_ANSWER_BYTES).collect().await;
            Ok((status, body.map_err(|error| error.to_string())?.to_bytes()))
        };
        let answer = tokio::time::timeout(self.patience, answer).await;
        answer.unwrap_or_else(|_| Err(format!("timed out after {:?}", self.patience)))
    }
}

/// An error with what caused it: the first only says that there was one.
fn reasons(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
