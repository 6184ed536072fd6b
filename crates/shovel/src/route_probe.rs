//! Finds out where an exchange on RabbitMQ routes a key, without delivering a message.
//!
//! RabbitMQ routes and traces a publish immediately, even inside a transaction. The probe publishes empty messages in a transaction,
//! rolls it back, and reads the destinations from `amq.rabbitmq.trace`. Tracing must be enabled for the virtual host.

use std::collections::BTreeMap;
use std::time::Duration;

use amqp::methods::{AMQPClass, basic, queue, tx};
use amqp::{ContentHeader, FieldTable, FrameKind, Properties, PropertiesBuilder, RawValue, TableWriter, encode};
use bytes::Buf as _;
use tokio::time::timeout;

use crate::client::{CHANNEL, Client, unexpected};
use crate::error::Error;
use crate::host::Network;
use crate::message::short_string;
use crate::uri::Uri;

/// Distinguishes the probes from the messages of clients.
const APP_ID: &str = "warrenmq-migrate-probe";
/// How long the probe waits for its trace messages.
const TRACE_TIMEOUT: Duration = Duration::from_secs(10);

/// The queue to which `exchange` routes each key. A key that does not reach exactly one queue is omitted.
///
/// Each key is sent as the routing key, as every property that an exchange can hash, and in `header`.
///
/// # Errors
/// The broker is unreachable, rejects a request, or does not trace the probes.
pub async fn probe_routes(
    network: &dyn Network,
    uris: &[Uri],
    name: &str,
    (exchange, header): (&str, Option<&str>),
    keys: &[u64],
) -> Result<BTreeMap<u64, String>, Error> {
    let mut client = Client::open_any(network, uris, name).await?;
    let declare = queue::Declare { exclusive: true, ..queue::Declare::default() };
    let queue = match client.call(CHANNEL, &AMQPClass::Queue(queue::AMQPMethod::Declare(declare))).await? {
        AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok)) => ok.queue,
        other => return Err(unexpected(&other)),
    };
    let bind = queue::Bind {
        queue: queue.clone(),
        exchange: "amq.rabbitmq.trace".into(),
        routing_key: amqp::short_string(&format!("publish.{exchange}"))?,
        nowait: false,
        arguments: FieldTable::default(),
    };
    client.call(CHANNEL, &AMQPClass::Queue(queue::AMQPMethod::Bind(bind))).await?;
    client.call(CHANNEL, &AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {}))).await?;
    for &key in keys {
        let (text, mut headers) = (key.to_string(), TableWriter::new());
        if let Some(header) = header {
            headers.put(&amqp::Name::new(header)?, RawValue::LongStr(text.as_bytes()));
        }
        let properties = PropertiesBuilder::new().set_app_id(APP_ID.as_bytes()).set_headers_raw(&headers.finish());
        let properties =
            properties.set_message_id(text.as_bytes()).set_correlation_id(text.as_bytes()).set_timestamp(key);
        encode::publish_method(
            &mut client.output,
            CHANNEL,
            false,
            &[short_string(exchange), short_string(&text)].concat(),
        );
        encode::content_header(&mut client.output, CHANNEL, 0, &properties.build(), 0);
    }
    client.call(CHANNEL, &AMQPClass::Tx(tx::AMQPMethod::Rollback(tx::Rollback {}))).await?;
    let consume = basic::Consume { queue, no_ack: true, ..basic::Consume::default() };
    client.call(CHANNEL, &AMQPClass::Basic(basic::AMQPMethod::Consume(consume))).await?;
    let routes = timeout(TRACE_TIMEOUT, read_traces(&mut client, keys.len())).await;
    // The result is valid even if the connection does not close cleanly.
    let _ = client.close().await;
    routes.map_err(|_| Error::Timeout(TRACE_TIMEOUT))?
}

async fn read_traces(client: &mut Client, mut expected: usize) -> Result<BTreeMap<u64, String>, Error> {
    let mut routes = BTreeMap::new();
    while expected > 0 {
        let Some((frame, bytes)) = client.decoder.decode(&client.input)? else {
            client.read_more().await?;
            continue;
        };
        if frame.kind == FrameKind::Header
            && let Some((key, queues)) = traced_probe(ContentHeader::decode(frame.payload)?.properties)
        {
            expected -= 1;
            if let Ok([queue]) = <[String; 1]>::try_from(queues) {
                routes.insert(key, queue);
            }
        }
        client.input.advance(bytes);
    }
    Ok(routes)
}

/// The key and the destination queues of a trace message, if it describes a probe.
fn traced_probe(trace: Properties<'_>) -> Option<(u64, Vec<String>)> {
    let headers = trace.headers()?;
    let (RawValue::Table(properties), RawValue::Array(queues)) =
        (headers.get("properties")?, headers.get("routed_queues")?)
    else {
        return None;
    };
    if properties.get("app_id")?.as_str()? != APP_ID {
        return None;
    }
    let key = properties.get("message_id")?.as_str()?.parse().ok()?;
    Some((key, queues.iter().filter_map(|queue| queue.as_str().map(str::to_owned)).collect()))
}
