//! The gRPC form of the etcd methods that peer discovery calls.
//!
//! [`call`] takes and returns the same JSON values as etcd's JSON gateway. [`METHODS`] maps their fields to protobuf.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::{Buf as _, Bytes};
use http_client::{HeaderMap, Request};
use serde_json::{Value, json};

use crate::Error;
use crate::http::{MAX_ERROR_CHARS, MAX_RESPONSE_BYTES, Server};

/// The bytes in front of a gRPC message: a compression flag and a length.
const PREFIX_BYTES: usize = 5;
/// The protobuf wire types.
const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const FIXED_32: u64 = 5;

/// A protobuf type and its JSON form.
#[derive(Clone, Copy)]
enum Kind {
    /// A decimal string.
    Int64,
    /// A string.
    Text,
    /// A Base64 string.
    Bytes,
    /// One of these names.
    Enum(&'static [&'static str]),
    /// An array of objects.
    Repeated(Fields),
}

/// The name, number and type of each field that is used.
type Fields = &'static [(&'static str, u64, Kind)];

/// The path in the JSON gateway, the gRPC path, the request fields and the response fields.
const METHODS: [(&str, &str, Fields, Fields); 7] = [
    (
        "auth/authenticate",
        "/etcdserverpb.Auth/Authenticate",
        &[("name", 1, Kind::Text), ("password", 2, Kind::Text)],
        &[("token", 2, Kind::Text)],
    ),
    (
        "kv/put",
        "/etcdserverpb.KV/Put",
        &[("key", 1, Kind::Bytes), ("value", 2, Kind::Bytes), ("lease", 3, Kind::Int64)],
        &[],
    ),
    (
        "kv/range",
        "/etcdserverpb.KV/Range",
        &[
            ("key", 1, Kind::Bytes),
            ("range_end", 2, Kind::Bytes),
            ("sort_order", 5, Kind::Enum(&["NONE", "ASCEND"])),
            ("sort_target", 6, Kind::Enum(&["KEY", "VERSION", "CREATE"])),
        ],
        &[("kvs", 2, Kind::Repeated(&[("value", 5, Kind::Bytes)]))],
    ),
    ("lease/grant", "/etcdserverpb.Lease/LeaseGrant", &[("TTL", 1, Kind::Int64)], &[("ID", 2, Kind::Int64)]),
    (KEEP_ALIVE, "/etcdserverpb.Lease/LeaseKeepAlive", &[("ID", 1, Kind::Int64)], &[("TTL", 3, Kind::Int64)]),
    ("lease/revoke", "/etcdserverpb.Lease/LeaseRevoke", &[("ID", 1, Kind::Int64)], &[]),
    ("lock/lock", "/v3lockpb.Lock/Lock", &[("name", 1, Kind::Bytes), ("lease", 2, Kind::Int64)], &[]),
];

/// The only streaming method. The gateway wraps its responses in `result`.
const KEEP_ALIVE: &str = "lease/keepalive";

/// Calls a method. A gRPC error is returned with the HTTP status that the JSON gateway would use.
pub(crate) async fn call(
    server: &Server,
    method: &str,
    headers: &[(&'static str, &str)],
    body: &Value,
    timeout: Duration,
) -> Result<Value, Error> {
    let known = METHODS.iter().find(|(name, ..)| *name == method);
    let (_, path, request_fields, response_fields) = known.expect("every method that is called is in the table");
    let url = server.url(path);
    let invalid = |reason: &str| Error::Unreadable { url: url.clone(), reason: reason.to_owned() };
    let message = encode(body, request_fields).ok_or_else(|| invalid("a lease ID is not a number"))?;

    let mut request = Request::post(&url).header("content-type", "application/grpc").header("te", "trailers");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(()).map_err(|error| Error::Settings(format!("{url}: invalid request: {error}")))?;
    let exchanged = tokio::time::timeout(timeout, exchange(server, request, &message)).await;
    let exchanged = exchanged.unwrap_or_else(|_| Err("the request timed out".into()));
    let (trailers, response) =
        exchanged.map_err(|error| Error::Unreachable { url: url.clone(), reason: error.to_string() })?;

    let text = |name: &str| trailers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()));
    let status = match text("grpc-status").ok_or_else(|| invalid("it has no gRPC status"))?.as_ref() {
        "0" => {
            let decoded = response.get(PREFIX_BYTES..).and_then(|message| decode(message, response_fields));
            let decoded = decoded.ok_or_else(|| invalid("it is not a protobuf message"))?;
            return Ok(if method == KEEP_ALIVE { json!({"result": decoded}) } else { decoded });
        }
        "3" | "9" | "11" => 400,
        "16" => 401,
        "7" => 403,
        "5" => 404,
        _ => 500,
    };
    let said = text("grpc-message").unwrap_or_default().chars().take(MAX_ERROR_CHARS).collect();
    Err(Error::Refused { url, status, said })
}

/// Sends one message on a new connection. Returns the trailers, or the headers if there are none, and the body.
async fn exchange(
    server: &Server,
    request: Request<()>,
    message: &[u8],
) -> Result<(HeaderMap, Vec<u8>), Box<dyn std::error::Error + Send + Sync>> {
    let (sender, connection) = h2::client::handshake(server.connect_h2().await?).await?;
    // Dropping the set closes the connection.
    let mut driver = tokio::task::JoinSet::new();
    driver.spawn(connection);
    let (response, mut stream) = sender.ready().await?.send_request(request, false)?;
    let length = u32::try_from(message.len())?.to_be_bytes();
    stream.send_data(Bytes::from([&[0], &length[..], message].concat()), true)?;

    let (head, mut body) = response.await?.into_parts();
    let mut bytes = Vec::new();
    if head.headers.contains_key("grpc-status") {
        return Ok((head.headers, bytes));
    }
    while let Some(chunk) = body.data().await.transpose()? {
        if bytes.len() + chunk.len() > MAX_RESPONSE_BYTES {
            return Err(format!("the response exceeds {MAX_RESPONSE_BYTES} bytes").into());
        }
        body.flow_control().release_capacity(chunk.len())?;
        bytes.extend_from_slice(&chunk);
    }
    Ok((body.trailers().await?.unwrap_or(head.headers), bytes))
}

fn encode(value: &Value, fields: Fields) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    for (name, number, kind) in fields {
        let text = value[name].as_str()?;
        let (wire_type, integer, bytes) = match kind {
            Kind::Int64 => (VARINT, Some(text.parse::<i64>().ok()?.cast_unsigned()), Vec::new()),
            Kind::Enum(names) => (VARINT, Some(names.iter().position(|name| *name == text)? as u64), Vec::new()),
            Kind::Text => (LENGTH_DELIMITED, None, text.into()),
            Kind::Bytes => (LENGTH_DELIMITED, None, BASE64.decode(text).ok()?),
            Kind::Repeated(_) => return None,
        };
        put_varint(&mut out, number << 3 | wire_type);
        put_varint(&mut out, integer.unwrap_or(bytes.len() as u64));
        out.extend(bytes);
    }
    Some(out)
}

/// Decodes the known fields of a message, and skips the others.
fn decode(mut input: &[u8], fields: Fields) -> Option<Value> {
    let mut object = json!({});
    while !input.is_empty() {
        let key = take_varint(&mut input)?;
        let (integer, length) = match key & 7 {
            VARINT => (take_varint(&mut input)?, 0),
            LENGTH_DELIMITED => (0, usize::try_from(take_varint(&mut input)?).ok()?),
            FIXED_64 => (0, 8),
            FIXED_32 => (0, 4),
            _ => return None,
        };
        let bytes = input.split_off(..length)?;
        let Some((name, _, kind)) = fields.iter().find(|(_, number, _)| *number == key >> 3) else { continue };
        match kind {
            Kind::Int64 | Kind::Enum(_) => object[name] = integer.cast_signed().to_string().into(),
            Kind::Text => object[name] = std::str::from_utf8(bytes).ok()?.into(),
            Kind::Bytes => object[name] = BASE64.encode(bytes).into(),
            Kind::Repeated(fields) => {
                let items = object.as_object_mut()?.entry(*name).or_insert_with(|| json!([]));
                items.as_array_mut()?.push(decode(bytes, fields)?);
            }
        }
    }
    Some(object)
}

fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn take_varint(input: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = input.try_get_u8().ok()?;
        value |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIELDS: Fields = &[("ID", 1, Kind::Int64), ("key", 2, Kind::Bytes)];

    #[test]
    fn messages_have_the_protobuf_encoding() {
        let value = json!({"ID": "150", "key": BASE64.encode("ab")});
        assert_eq!(encode(&value, FIELDS).unwrap(), b"\x08\x96\x01\x12\x02ab");
        // Fields 3 and 4 are unknown.
        assert_eq!(decode(b"\x1a\x01x\x08\x96\x01\x25abcd\x12\x02ab", FIELDS), Some(value));
        let extreme = json!({"ID": i64::MIN.to_string(), "key": ""});
        assert_eq!(decode(&encode(&extreme, FIELDS).unwrap(), FIELDS), Some(extreme));
    }

    #[test]
    fn malformed_messages_are_rejected() {
        for bytes in [&b"\x08"[..], b"\x08\x80", b"\x12\x05ab", b"\x0b", &[0xFF; 11], b"\x12\xff\xff\xff\xff\x7f"] {
            assert_eq!(decode(bytes, FIELDS), None, "{bytes:?}");
        }
    }
}
