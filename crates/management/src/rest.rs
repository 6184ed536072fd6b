//! What all paths have in common: methods that are there, logins, rights, bodies, and how answers look.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use admin::{Actor, Admin};
use axum::body::Body;
use axum::extract::{RawPathParams, Request};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use hyper::body::{Body as _, Frame};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::Instant;
use topology::auth::User;

use crate::HttpLimits;
use crate::access::Role;
use crate::access_log::LoggedUser;
use crate::bert;
use crate::body::Reservation;
use crate::call::{Answer, Call, Outcome, Site};
use crate::failure::Failure;
use crate::listing::columns;
use crate::login::{self, Credentials};
use crate::preconditions::{self, Target};
use crate::query::Query;
use crate::routes::{Resource, Verb};
use crate::samples::now_ms;
use crate::slots::Slot;

const JSON: &str = "application/json";
const BERT: &str = "application/bert";
const TEXT: &str = "text/plain";
/// How long a request waits for the node to learn of changes made through other nodes. Below the default timeout of a Kubernetes probe.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(800);
/// How long a request that [needs current permissions](needs_current_permissions) waits. It outlasts a metadata election.
const AUTHORIZATION_TIMEOUT: Duration = Duration::from_secs(5);
/// How often such a request checks whether the node's overdue lease request has been answered.
const AUTHORIZATION_RETRY_INTERVAL: Duration = Duration::from_millis(50);
const CANNOT_AUTHORIZE: &str = "cannot authorize the request: this node's users and permissions may be outdated";
const MAY_BE_STALE: &str = "not found on this node, which cannot reach the metadata leader";

/// Where a request comes from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer(pub(crate) IpAddr);

/// Answers a request to a path that is there.
pub(crate) async fn respond(
    site: Arc<Site>,
    resource: &'static Resource,
    parts: Option<RawPathParams>,
    request: Request,
) -> Response {
    let allow = resource.allow();
    let method = match request.method() {
        &Method::HEAD => Method::GET,
        other => other.clone(),
    };
    let origin = request.headers().get(header::ORIGIN).cloned();
    let mut response = if !text_input::percent::is_well_formed(request.uri().path()) {
        empty(StatusCode::BAD_REQUEST)
    } else if method == Method::OPTIONS {
        let mut response = empty(StatusCode::OK);
        response.headers_mut().insert(header::ALLOW, allow.clone());
        let asked = request.headers().get(header::ACCESS_CONTROL_REQUEST_HEADERS).cloned();
        allow_preflight(&site, origin.as_ref(), allow, asked, response.headers_mut());
        response
    } else if let Some(verb) = resource.verb(&method) {
        let accept = request.headers().get(header::ACCEPT).cloned();
        let slot = request.extensions().get::<Arc<Slot>>().cloned();
        let is_required = needs_current_permissions(&site, resource, verb);
        let is_current = if is_required {
            await_current_metadata(&site).await
        } else {
            site.administration.node().catch_up(CATCH_UP_TIMEOUT).await
        };
        let refuse = |failure: &Failure| match failure.status {
            StatusCode::NOT_FOUND if !is_current => refuse(&Failure::unavailable(MAY_BE_STALE)),
            _ => refuse(failure),
        };
        let authorized = if is_required && !is_current {
            Err(Failure::unavailable(CANNOT_AUTHORIZE).into())
        } else {
            call(&site, verb, parts, request).await
        };
        match authorized {
            Ok((mut call, _reservation)) => {
                let _protection = slot.filter(|_| call.user.is_some()).map(Slot::protect);
                match run(resource, verb, &mut call).await {
                    Ok(answer) => render_conditionally(answer, &call, accept.as_ref()),
                    Err(failure) => refuse(&failure),
                }
            }
            Err(Refused::Because(failure)) => refuse(&failure),
            Err(Refused::NoCredentials) => {
                let mut response = empty(StatusCode::UNAUTHORIZED);
                let realm = HeaderValue::from_static("Basic realm=\"RabbitMQ Management\"");
                response.headers_mut().insert(header::WWW_AUTHENTICATE, realm);
                response
            }
        }
    } else {
        let mut response = empty(StatusCode::METHOD_NOT_ALLOWED);
        response.headers_mut().insert(header::ALLOW, allow);
        response
    };
    add_headers(&site, origin.as_ref(), &mut response);
    response
}

/// Whether a request changes state, reads messages or needs an administrator. Other reads serve to diagnose a lagging node. Without a
/// majority, so do an administrator's: an operator exports the definitions before a recovery.
fn needs_current_permissions(site: &Site, resource: &Resource, verb: &Verb) -> bool {
    // The keys of message groups come from the messages.
    let reads_messages = resource.path.split('/').any(|segment| matches!(segment, "messages" | "groups"));
    let has_quorum = || site.administration.node().membership().has_quorum(durable::METADATA);
    verb.role != Role::Public
        && (verb.method != Method::GET || reads_messages || verb.role == Role::Administrator && has_quorum())
}

/// Whether the node has the current users and permissions. Without a majority, it returns `false` at once.
pub(crate) async fn has_current_permissions(site: &Site) -> bool {
    site.administration.node().membership().has_quorum(durable::METADATA) && await_current_metadata(site).await
}

/// Waits until the node has every metadata change that completed before this call. Returns `false` after a timeout.
async fn await_current_metadata(site: &Site) -> bool {
    let deadline = Instant::now() + AUTHORIZATION_TIMEOUT;
    while let Some(remaining) = deadline.checked_duration_since(Instant::now()).filter(|it| !it.is_zero()) {
        if site.administration.node().catch_up(remaining).await {
            return true;
        }
        tokio::time::sleep(AUTHORIZATION_RETRY_INTERVAL).await;
    }
    false
}

/// Responds to a request for an unknown path. RabbitMQ treats such a path as a missing static file, which can only be read.
pub(crate) async fn unknown_path(site: Arc<Site>, method: Method) -> Response {
    let mut response = match method {
        Method::GET | Method::HEAD => refuse(&Failure::not_found()),
        Method::OPTIONS => empty(StatusCode::OK),
        _ => empty(StatusCode::METHOD_NOT_ALLOWED),
    };
    if response.status() != StatusCode::NOT_FOUND {
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("HEAD, GET, OPTIONS"));
    }
    add_headers(&site, None, &mut response);
    response
}

/// Runs a handler. A conditional PUT or DELETE first looks its target up.
async fn run(resource: &Resource, verb: &Verb, call: &mut Call) -> Outcome {
    if matches!(verb.method, Method::PUT | Method::DELETE)
        && preconditions::is_conditional(&call.headers)
        && let Some(get) = resource.verb(&Method::GET)
    {
        let target = match (get.run)(call).await {
            Ok(_) => Target::Exists(None),
            Err(failure) if failure.status == StatusCode::NOT_FOUND => Target::Missing,
            Err(failure) => return Err(failure),
        };
        if let Some(status) = preconditions::failed_status(&call.headers, target, false) {
            return Err(Failure::silent(status));
        }
    }
    (verb.run)(call).await
}

enum Refused {
    NoCredentials,
    Because(Failure),
}

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Self {
        Self::Because(failure)
    }
}

/// Authenticates and authorizes a request, and then reads its body.
async fn call(
    site: &Arc<Site>,
    verb: &Verb,
    parts: Option<RawPathParams>,
    request: Request,
) -> Result<(Call, Reservation), Refused> {
    let peer = request.extensions().get::<Peer>().map(|peer| peer.0);
    let peer = peer.ok_or_else(|| Failure::silent(StatusCode::BAD_REQUEST))?;
    let limits = request.extensions().get::<HttpLimits>().copied().unwrap_or_default();
    let (head, body) = request.into_parts();
    let mut call = Call {
        site: Arc::clone(site),
        admin: Admin::in_a_hurry(&site.administration),
        method: head.method,
        user: None,
        accessible: BTreeSet::new(),
        peer,
        parts: parts.iter().flatten().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        query: Query::parse(head.uri.query()),
        headers: head.headers,
        body: Bytes::new(),
    };
    let authorized_version = access_version(site);
    if verb.role != Role::Public {
        if is_forged(site, &verb.method, &call.headers) {
            return Err(Failure::not_authorised(
                "Cross-site request refused: the origin is not listed in management.cors.allow_origins",
            )
            .into());
        }
        authorize(verb, &mut call, head.extensions.get()).await?;
    }
    let accept = call.headers.get(header::ACCEPT);
    let is_acceptable = |kind| accepts(accept, kind);
    if !(is_acceptable(JSON) || is_acceptable(BERT) || verb.method == Method::GET && is_acceptable(TEXT)) {
        return Err(Failure::silent(StatusCode::NOT_ACCEPTABLE).into());
    }
    site.asked_at_ms.store(now_ms(), Ordering::Relaxed);
    if verb.method == Method::GET {
        return Ok((call, Reservation::default()));
    }
    // A chunked body counts even if it turns out to be empty.
    let (user, has_body) = (call.user.as_deref(), !body.is_end_stream());
    let (body, reservation) =
        site.bodies.read(body, user.map(User::name), site.settings.max_body_bytes, limits).await?;
    // The token may have expired while the body arrived.
    if user.and_then(User::expires_at).is_some_and(|at| at <= SystemTime::now()) {
        return Err(Failure::not_authorized().into());
    }
    // The client decides when the body arrives, so it can send it after the user's permissions were revoked.
    if verb.role != Role::Public && has_body {
        if !await_current_metadata(site).await {
            return Err(Failure::unavailable(CANNOT_AUTHORIZE).into());
        }
        if access_version(site) != authorized_version {
            authorize(verb, &mut call, None).await?;
        }
    }
    Ok((Call { body, ..call }, reservation))
}

/// The version of this node's users and permissions.
fn access_version(site: &Site) -> u64 {
    site.administration.node().access().version()
}

/// Authenticates the user of a request, checks the route's requirements, and records the result in `call`.
async fn authorize(verb: &Verb, call: &mut Call, logged: Option<&LoggedUser>) -> Result<(), Refused> {
    let (site, peer) = (Arc::clone(&call.site), call.peer);
    let user = match login::credentials(&call.headers)?.decrypted(site.settings.login_key.as_ref(), peer)? {
        Credentials::None => return Err(Refused::NoCredentials),
        Credentials::Basic(..) if site.settings.wants_tokens => {
            tracing::warn!(%peer, "HTTP access denied: basic authentication is disabled (management.disable_basic_auth)");
            return Err(Failure::not_authorized().into());
        }
        Credentials::Token(token) => login::log_in(&call.admin, "", &token, peer).await?,
        Credentials::Basic(name, password) => login::log_in(&call.admin, &name, &password, peer).await?,
    };
    if let Some(LoggedUser(logged)) = logged {
        logged.get_or_init(|| user.name().to_owned());
    }
    verb.role.check(&user)?;
    call.accessible = verb.scope.check(call, &user).await?;
    call.admin = Admin::in_a_hurry(&site.administration).acting_as(Actor::http(user.name(), peer));
    call.user = Some(user);
    Ok(())
}

/// Whether a page of another site has a browser change something with the login that it remembers.
fn is_forged(site: &Site, method: &Method, headers: &HeaderMap) -> bool {
    let is_cross_site = headers.get("sec-fetch-site").is_some_and(|value| value == "cross-site");
    *method != Method::GET && is_cross_site && allowed_origin(site, headers.get(header::ORIGIN)).is_none()
}

// ---- answers ------------------------------------------------------------------------------------------------------------

/// Renders a response, or the status of a failed precondition of a read.
fn render_conditionally(answer: Answer, call: &Call, accept: Option<&HeaderValue>) -> Response {
    let response = render(answer, call, accept);
    if !matches!(call.method, Method::GET | Method::HEAD) || response.status() != StatusCode::OK {
        return response;
    }
    let tag = response.headers().get(header::ETAG);
    let Some(status) = preconditions::failed_status(&call.headers, Target::Exists(tag), true) else { return response };
    let mut unchanged = empty(status);
    unchanged.headers_mut().extend(tag.map(|tag| (header::ETAG, tag.clone())));
    unchanged
}

fn render(answer: Answer, call: &Call, accept: Option<&HeaderValue>) -> Response {
    let encode = |value: &Value| match accept {
        accept if accepts(accept, JSON) => Some((JSON, Bytes::from(value.to_string()))),
        accept if accepts(accept, BERT) => Some((BERT, Bytes::from(bert::encode(value)))),
        _ => None,
    };
    let value = |status: StatusCode, value: &Value| match encode(value) {
        Some((kind, body)) => with_body(status, kind, body),
        None => empty(StatusCode::NOT_ACCEPTABLE),
    };
    match answer {
        Answer::Object(object) => value(StatusCode::OK, &columns(object, &call.query)),
        Answer::Value(object) => value(StatusCode::OK, &object),
        Answer::Document(document, file) => {
            let Some((kind, body)) = encode(&document) else { return empty(StatusCode::NOT_ACCEPTABLE) };
            let tag = preconditions::entity_tag(&body);
            let mut response = with_body(StatusCode::OK, kind, body);
            response.headers_mut().insert(header::ETAG, tag);
            if let Some(Ok(disposition)) = file.map(|name| format!("attachment; filename={name}").try_into()) {
                response.headers_mut().insert(header::CONTENT_DISPOSITION, disposition);
            }
            response
        }
        Answer::List(listing) => match listing.answer(&call.query) {
            Ok(rows) => value(StatusCode::OK, &rows),
            Err(failure) => refuse(&failure),
        },
        Answer::Stream(pieces) => with_body(StatusCode::OK, JSON, Body::new(Pieces(pieces))),
        Answer::Spooled(list) => {
            with_body(StatusCode::OK, if takes_json(call) { JSON } else { BERT }, list.into_body())
        }
        Answer::Failed(object) => value(StatusCode::SERVICE_UNAVAILABLE, &object),
        Answer::Text(text) if accepts(accept, TEXT) => with_body(StatusCode::OK, TEXT, text),
        Answer::Text(_) => empty(StatusCode::NOT_ACCEPTABLE),
        Answer::Made(place) => {
            let mut response = empty(StatusCode::CREATED);
            if let Some(place) = place.and_then(|place| HeaderValue::from_str(&place).ok()) {
                response.headers_mut().insert(header::LOCATION, place);
            }
            response
        }
        Answer::Done => empty(StatusCode::NO_CONTENT),
    }
}

/// An answer whose pieces are made while it is sent.
struct Pieces(mpsc::Receiver<Bytes>);

impl hyper::body::Body for Pieces {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(context).map(|piece| piece.map(|piece| Ok(Frame::data(piece))))
    }
}

fn refuse(failure: &Failure) -> Response {
    if failure.is_silent {
        return empty(failure.status);
    }
    let body = json!({"error": failure.error, "reason": failure.reason});
    with_body(failure.status, JSON, body.to_string())
}

fn empty(status: StatusCode) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

fn with_body(status: StatusCode, kind: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// Whether a client takes something of this kind. Preferences are not weighed: who takes JSON gets it.
fn accepts(accept: Option<&HeaderValue>, kind: &str) -> bool {
    let Some(accept) = accept.and_then(|accept| accept.to_str().ok()).filter(|accept| !accept.trim().is_empty()) else {
        return true;
    };
    let family = kind.split('/').next().unwrap_or_default();
    accept.split(',').filter_map(|range| range.split(';').next()).map(str::trim).any(|range| {
        range == "*/*"
            || range.eq_ignore_ascii_case(kind)
            || range.strip_suffix("/*").is_some_and(|part| part == family)
    })
}

// ---- headers ------------------------------------------------------------------------------------------------------------

/// Whether a client takes JSON: the only form in which answers can be sent piece by piece.
pub(crate) fn takes_json(call: &Call) -> bool {
    accepts(call.headers.get(header::ACCEPT), JSON)
}

/// What RabbitMQ's answers have, which must not be kept by a proxy that passes them on.
fn add_headers(site: &Site, origin: Option<&HeaderValue>, response: &mut Response) {
    let has_data = matches!(response.status().as_u16(), 200 | 304 | 503);
    let headers = response.headers_mut();
    let fixed = [
        (header::CACHE_CONTROL, if has_data { "no-cache" } else { "public, max-age=0, must-revalidate" }),
        (header::VARY, "accept, accept-encoding, origin"),
        (header::CONTENT_SECURITY_POLICY, "script-src 'self'; object-src 'self'"),
        (header::SERVER, "Cowboy"),
    ];
    for (name, value) in fixed {
        headers.insert(name, HeaderValue::from_static(value));
    }
    if let Some(origin) = allowed_origin(site, origin) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
    }
}

/// Adds the headers that the configuration names. A configured content security policy applies in addition to the built-in one.
pub(crate) fn add_configured_headers(site: &Site, mut response: Response) -> Response {
    // RFC 9110 requires the header with the status 405.
    if site.settings.hides_allow_header && response.status() != StatusCode::METHOD_NOT_ALLOWED {
        response.headers_mut().remove(header::ALLOW);
    }
    for (name, value) in &site.settings.response_headers {
        let Ok(value) = HeaderValue::from_str(value) else { continue };
        if *name != header::CONTENT_SECURITY_POLICY {
            response.headers_mut().remove(*name);
        }
        response.headers_mut().append(*name, value);
    }
    response
}

/// Where a request comes from, if pages of that site may ask.
fn allowed_origin<'a>(site: &Site, origin: Option<&'a HeaderValue>) -> Option<&'a HeaderValue> {
    let allowed = &site.settings.cors.allow_origins;
    origin.filter(|origin| allowed.iter().any(|allowed| allowed == "*" || *origin == allowed.as_str()))
}

/// What a browser asks before it lets a page of another site make a request.
fn allow_preflight(
    site: &Site,
    origin: Option<&HeaderValue>,
    methods: HeaderValue,
    asked: Option<HeaderValue>,
    headers: &mut HeaderMap,
) {
    if allowed_origin(site, origin).is_none() {
        return;
    }
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
    headers.extend(asked.map(|asked| (header::ACCESS_CONTROL_ALLOW_HEADERS, asked)));
    if let Some(max_age) = site.settings.cors.max_age {
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, max_age.as_secs().into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_say_what_they_take() {
        let takes = |accept: &'static str| accepts(Some(&HeaderValue::from_static(accept)), JSON);
        for accept in ["", "*/*", "application/json", "text/html, application/xhtml+xml,*/*;q=0.8", "application/*"] {
            assert!(takes(accept), "{accept}");
        }
        assert!(!takes("text/plain") && !takes("text/html") && accepts(None, JSON));
    }
}
