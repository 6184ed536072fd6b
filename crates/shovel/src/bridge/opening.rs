//! From a socket to an attached link.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use amqp::client::Mechanism;
use amqp10::client::{self, Role};
use amqp10::frame::{AMQP_HEADER, FrameDecoder, FrameKind, MIN_MAX_FRAME_SIZE, SASL_HEADER, heartbeat, performative};
use amqp10::performative::{Performative, code};
use amqp10::value::Value;
use bytes::{Buf as _, Bytes};
use tokio::time::timeout;

use super::{MAX_MESSAGE_BYTES, ended};
use crate::client::{Client, Heartbeats, reach};
use crate::error::Error;
use crate::host::Network;
use crate::uri::Uri;

/// Frames from the other broker. Larger messages come in several.
pub(super) const DECODER: FrameDecoder = FrameDecoder { kind: FrameKind::Amqp, max_frame_size: 1 << 20 };
/// Heartbeats are never sent more often, whatever a broker asks for.
const SHORTEST_BEAT: Duration = Duration::from_millis(50);

/// What the other broker said of itself and of the link.
#[derive(Debug, Default)]
pub(super) struct Attached {
    pub(super) max_frame_bytes: u32,
    pub(super) max_message_bytes: u64,
    /// The number of its first transfer.
    pub(super) next_outgoing_id: u32,
    /// How many transfers it takes.
    pub(super) incoming_window: u32,
    /// From where it counts the messages that it sends.
    pub(super) delivery_count: u32,
}

/// Connects, logs in, begins a session and attaches its link.
///
/// # Errors
/// The broker is not reached in the URI's time, or refuses a step.
pub(super) async fn attach(
    uri: &Uri,
    network: &dyn Network,
    (connection_name, link_name): (&str, &str),
    role: Role<'_>,
    is_settled: bool,
) -> Result<(Client, Attached), Error> {
    let Some(remote) = &uri.remote else {
        return Err(Error::Impossible(
            "amqp10 requires a URI with a host; use the protocol local for this node".to_owned(),
        ));
    };
    let opening = async {
        let mut client =
            Client::new(network, reach(remote, &network.tls_defaults().amqp10).await?, uri, DECODER.max_frame_size);
        log_in(&mut client, uri).await?;
        exchange_headers(&mut client, AMQP_HEADER).await?;
        let of_path =
            || if matches!(&*uri.vhost, "" | "/") { remote.host.clone() } else { format!("vhost:{}", uri.vhost) };
        let hostname = uri.hostname.clone().unwrap_or_else(of_path);
        let idle_ms = uri.idle_time_out_ms.unwrap_or(u32::from(uri.heartbeat_s) * 1000);
        // Brokers may refuse a container that they think is still connected.
        let container = format!(
            "{connection_name} {:x}",
            SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos()
        );
        performative(&mut client.output, 0, code::OPEN, |open| {
            open.put(Value::String(&container)).put(Value::String(&hostname)).put(DECODER.max_frame_size.into());
            open.put(Value::Null).put_some(Some(idle_ms).filter(|&ms| ms > 0));
        });
        let mut attached = Attached::default();
        loop {
            let body = next_frame(&mut client, FrameKind::Amqp).await?;
            match Performative::decode(&body)?.0 {
                Performative::Open(open) => {
                    attached.max_frame_bytes = open.max_frame_size.unwrap_or(u32::MAX).max(MIN_MAX_FRAME_SIZE);
                    client.heartbeats = heartbeats(idle_ms, open.idle_time_out_ms);
                    client::begin(&mut client.output);
                }
                Performative::Begin(begin) => {
                    (attached.next_outgoing_id, attached.incoming_window) =
                        (begin.next_outgoing_id, begin.incoming_window);
                    client::attach(&mut client.output, link_name, role, is_settled);
                }
                // Without its own end of the link the broker refuses it, and says why next.
                Performative::Attach(link)
                    if (if link.is_receiver { link.target } else { link.source }) != Value::Null =>
                {
                    attached.delivery_count = link.initial_delivery_count.unwrap_or(0);
                    attached.max_message_bytes =
                        link.max_message_size.unwrap_or(u64::MAX).min(MAX_MESSAGE_BYTES as u64);
                    return Ok((client, attached));
                }
                Performative::Detach(_) | Performative::End | Performative::Close => return Err(ended(&body)),
                _ => {}
            }
        }
    };
    timeout(uri.connect_timeout, opening).await.map_err(|_| Error::Timeout(uri.connect_timeout))?
}

/// By the idle times that both sides named, in milliseconds.
fn heartbeats(own_ms: u32, of_broker_ms: Option<u32>) -> Option<Heartbeats> {
    let [own, of_broker] =
        [Some(own_ms).filter(|&ms| ms > 0), of_broker_ms].map(|ms| ms.map(|ms| Duration::from_millis(ms.into())));
    let every = (own.into_iter().chain(of_broker).min()? / 4).max(SHORTEST_BEAT);
    Some(Heartbeats { every, silence: own.map_or(Duration::MAX, |own| own * 2), encode: heartbeat })
}

async fn log_in(client: &mut Client, uri: &Uri) -> Result<(), Error> {
    let by_default = match &uri.user {
        _ if uri.mechanisms == [Mechanism::External] => "external",
        _ if uri.mechanisms == [Mechanism::Anonymous] => "anon",
        Some(_) => "plain",
        None => "anon",
    };
    let (mechanism, response) = match (uri.sasl.as_deref().unwrap_or(by_default), &uri.user) {
        ("none", _) => return Ok(()),
        ("anon", _) => ("ANONYMOUS", String::new()),
        ("external", _) => ("EXTERNAL", String::new()),
        ("plain", Some(user)) => ("PLAIN", format!("\0{user}\0{}", uri.password.as_deref().unwrap_or_default())),
        _ => {
            return Err(Error::Impossible(
                "sasl must be none, anon, external, or plain with a user in the URI".to_owned(),
            ));
        }
    };
    exchange_headers(client, SASL_HEADER).await?;
    // What the broker offers. It says so in the outcome if the mechanism is not among that.
    next_frame(client, FrameKind::Sasl).await?;
    client::log_in(&mut client.output, mechanism, response.as_bytes());
    match client::is_let_in(&next_frame(client, FrameKind::Sasl).await?) {
        Some(true) => Ok(()),
        _ => Err(Error::Impossible(format!("{mechanism} login refused"))),
    }
}

async fn exchange_headers(client: &mut Client, header: [u8; 8]) -> Result<(), Error> {
    client.output.extend_from_slice(&header);
    while client.input.len() < header.len() {
        client.read_more().await?;
    }
    let text = match &client.input.split_to(header.len())[..] {
        same if same == header => return Ok(()),
        other if other == SASL_HEADER => "the broker requires SASL; add a user or sasl=anon to the URI",
        other if other == AMQP_HEADER => "the broker does not use SASL; add sasl=none to the URI",
        _ => "the broker does not support AMQP 1.0",
    };
    Err(Error::Impossible(text.to_owned()))
}

/// The body of the next frame that has one.
async fn next_frame(client: &mut Client, kind: FrameKind) -> Result<Bytes, Error> {
    loop {
        let Some((frame, bytes)) = FrameDecoder { kind, ..DECODER }.decode(&client.input)? else {
            client.read_more().await?;
            continue;
        };
        let body = Bytes::copy_from_slice(frame.body);
        client.input.advance(bytes);
        if !body.is_empty() {
            return Ok(body);
        }
    }
}
