//! What a client has to ask for.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderMap, HeaderValue, ORIGIN, SEC_WEBSOCKET_PROTOCOL};
use hyper::{Request, Response, StatusCode};
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;

use crate::Settings;

/// The name of AMQP among subprotocols (AMQP WebSocket Binding 1.0, section 2.1).
const SUBPROTOCOL: &str = "amqp";

/// Answers a request: with a change to WebSocket, or with what is wrong.
pub(crate) fn answer<B>(request: &Request<B>, settings: &Settings) -> Response<Full<Bytes>> {
    if request.uri().path() != settings.path {
        let text = format!("AMQP over WebSocket is at {}\n", settings.path);
        return refusal(StatusCode::NOT_FOUND, text);
    }
    if let Some(origin) = request.headers().get(ORIGIN)
        && !settings.allow_origins.is_empty()
        && !settings.allow_origins.iter().any(|allowed| allowed.as_bytes() == origin.as_bytes())
    {
        tracing::warn!(?origin, "refused a WebSocket connection: its origin is not in web_amqp.allow_origins");
        return refusal(StatusCode::FORBIDDEN, "this origin is not allowed to connect\n".to_owned());
    }
    let Some(subprotocol) = subprotocol(request.headers()) else {
        let text = format!("the only supported subprotocol is {SUBPROTOCOL}\n");
        return refusal(StatusCode::BAD_REQUEST, text);
    };
    match create_response_with_body(request, Full::default) {
        Ok(mut response) => {
            if let Some(name) = subprotocol {
                response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, name);
            }
            response
        }
        Err(error) => {
            refusal(StatusCode::UPGRADE_REQUIRED, format!("this endpoint requires a WebSocket upgrade: {error}\n"))
        }
    }
}

/// What to say of the subprotocol: nothing to a client that names none. `None`: it wants others.
fn subprotocol(headers: &HeaderMap) -> Option<Option<HeaderValue>> {
    let mut asked = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().peekable();
    if asked.peek().is_none() {
        return Some(None);
    }
    let mut names = asked.filter_map(|names| names.to_str().ok()).flat_map(|names| names.split(','));
    names.any(|name| name.trim() == SUBPROTOCOL).then(|| Some(HeaderValue::from_static(SUBPROTOCOL)))
}

fn refusal(status: StatusCode, text: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The status that a client gets, and the subprotocol.
    fn ask(path: &str, headers: &[(&str, &str)]) -> (u16, Option<String>) {
        let settings = Settings {
            path: "/ws".to_owned(),
            allow_origins: vec!["https://shop.example".to_owned()],
            max_message_bytes: 1000,
            patience: Duration::from_secs(1),
        };
        let mut request = Request::builder().uri(path).header("upgrade", "websocket").header("connection", "Upgrade");
        request = request.header("sec-websocket-version", "13").header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = answer(&request.body(()).expect("a request"), &settings);
        let subprotocol = response.headers().get(SEC_WEBSOCKET_PROTOCOL);
        (response.status().as_u16(), subprotocol.map(|name| name.to_str().expect("text").to_owned()))
    }

    #[test]
    fn clients_of_amqp_get_a_websocket_and_others_a_reason() {
        let amqp = || Some("amqp".to_owned());
        assert_eq!(ask("/ws", &[("sec-websocket-protocol", "amqp")]), (101, amqp()));
        assert_eq!(ask("/ws?x=1", &[("sec-websocket-protocol", "binary, AMQPWSB10, amqp")]), (101, amqp()));
        assert_eq!(ask("/ws", &[]), (101, None));
        assert_eq!(ask("/ws", &[("sec-websocket-protocol", "mqtt")]), (400, None));
        assert_eq!(ask("/", &[]), (404, None));
        assert_eq!(ask("/ws", &[("origin", "https://shop.example")]), (101, None));
        assert_eq!(ask("/ws", &[("origin", "https://other.example")]), (403, None));
        let plain = Request::builder().uri("/ws").body(()).expect("a request");
        let settings = Settings {
            path: "/ws".to_owned(),
            allow_origins: Vec::new(),
            max_message_bytes: 1000,
            patience: Duration::from_secs(1),
        };
        assert_eq!(answer(&plain, &settings).status(), StatusCode::UPGRADE_REQUIRED);
    }
}
