//! One run of a shovel: connects both ends, declares what is missing, and moves messages.

use std::sync::Arc;
use std::time::Duration;

use amqp::methods::{AMQPClass, basic, confirm, exchange, queue};
use amqp::{FieldTable, Name, Properties, short_string};
use tokio::sync::watch;

use crate::auto_delete::AutoDeleteSource;
use crate::bridge::Bridges;
use crate::client::{CHANNEL, Client, unexpected};
use crate::definition::{AckMode, Definition, DeleteAfter, Destination, Source};
use crate::error::Error;
use crate::host::Host;
use crate::message::Rewriting;
use crate::status::{State, Status};
use crate::transfer::{Outcome, Plan, Retention, Transfer, stopped};
use crate::uri::Uri;

/// Of a shovel's consumer.
const CONSUMER_TAG: &str = "shovel";
/// The reply code for what is not there.
pub(crate) const NOT_FOUND: u16 = 404;
const ACCESS_REFUSED: u16 = 403;
/// How often a waiting shovel checks whether its messages can be routed.
const ROUTE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A shovel as it is told apart from others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key {
    /// `None`: it is of the node's configuration.
    pub(crate) vhost: Option<String>,
    pub(crate) name: String,
    /// Of a link: what it leads to, on both sides. Empty for a shovel.
    pub(crate) link: String,
}

/// Runs a shovel until it has done its work, or is to stop.
///
/// # Errors
/// A connection ended, or the brokers do not let it do what it wants.
pub(crate) async fn run(
    host: &Arc<dyn Host>,
    key: &Key,
    shovel: &Definition,
    status: &Status,
    stop: &mut watch::Receiver<bool>,
) -> Result<Outcome, Error> {
    let (name, mut bridges) = (format!("Shovel {}", key.name), Bridges::new(&**host));
    let (from, to) = (&shovel.source, &shovel.destination);
    let way = |source: &str, destination: &str| way(&**host, key, shovel, source, destination);
    let mut source = match &from.address {
        Some(address) => bridges.source(&name, shovel, address).await?,
        None => Client::open_any(&**host, &from.uris, &name).await?,
    };
    let (mut destination, rewriting) = if let Some(address) = &to.address {
        let from = &source.uri;
        let amending =
            |uri: &str| to.amending.clone().with_way(if to.adds_forward_headers { way(from, uri) } else { Vec::new() });
        (bridges.destination(&name, shovel, address, amending).await?, Rewriting::default())
    } else {
        let mut destination = Client::open_any(&**host, &to.uris, &name).await?;
        prepare_destination(&mut destination, to, shovel.ack_mode).await?;
        let rewriting = Rewriting::new(to, way(&source.uri, &destination.uri));
        (destination, rewriting)
    };
    let (queue, messages) =
        if from.address.is_some() { Default::default() } else { prepare_source(&mut source, from).await? };
    let limit = match shovel.source.delete_after {
        DeleteAfter::Never => None,
        DeleteAfter::QueueLength => Some(messages),
        DeleteAfter::Messages(count) => Some(count),
    };
    if limit == Some(0) {
        return Ok(Outcome::Finished);
    }
    if let (true, None, None, Some(exchange)) = (messages > 0, &to.address, &to.queue, &to.exchange) {
        require_exchange(&mut destination, exchange, shovel.ack_mode).await?;
        // The `amq.*` exchanges of a restored virtual host exist before their bindings, and would drop the backlog in between.
        if host.is_restoring_definitions() {
            tracing::info!(shovel = key.name, vhost = key.vhost, "shovel waits for the definitions of a restore");
        }
        if !wait_while(|| host.is_restoring_definitions(), stop).await {
            return Ok(Outcome::Stopped);
        }
    }
    // What comes behind the last message has to go back to the queue, which takes acknowledgements. So does the credit of a link.
    let needs_acks = limit.is_some() || from.address.is_some();
    let ack_mode = if needs_acks && shovel.ack_mode == AckMode::NoAck { AckMode::OnPublish } else { shovel.ack_mode };
    if ack_mode != AckMode::NoAck && from.address.is_none() {
        let qos = basic::Qos { prefetch_count: shovel.source.prefetch, global: false };
        source.call(CHANNEL, &AMQPClass::Basic(basic::AMQPMethod::Qos(qos))).await?;
    }
    status.set(State::Running { source: source.uri.clone(), destination: destination.uri.clone() });
    tracing::info!(
        shovel = key.name,
        vhost = key.vhost,
        source = source.uri,
        destination = destination.uri,
        "shovel connected"
    );
    let is_local =
        |uris: &[Uri], client: &Client| uris.iter().any(|uri| uri.remote.is_none() && uri.to_string() == client.uri);
    // A node that has yet to join its cluster has no queues, and would drop every message. A temporary source queue is not shared with
    // the cluster's shovel.
    let has_shared_source = from.address.is_some() || from.queue.as_ref().is_some_and(|queue| !queue.is_empty());
    if has_shared_source
        && to.address.is_none()
        && is_local(&to.uris, &destination)
        && !host.has_queues(&destination.vhost)
    {
        let vhost = destination.vhost.clone();
        tracing::warn!(
            shovel = key.name,
            destination_vhost = &*vhost,
            "shovel waits, because its destination has no queues"
        );
        // The connections would miss their heartbeats.
        drop((source, destination, bridges));
        return match within_lifetime(&**host, key, from, wait_while(|| !host.has_queues(&vhost), stop)).await {
            true => Box::pin(run(host, key, shovel, status, stop)).await,
            false => Ok(Outcome::Stopped),
        };
    }
    let consumer_tag = Name::new(from.consumer_name.as_deref().unwrap_or(CONSUMER_TAG))?;
    let auto_delete = AutoDeleteSource::find(&**host, from, &source);
    let mut arguments = from.consumer_arguments.clone();
    if auto_delete.is_some() {
        AutoDeleteSource::mark_consumer(&mut arguments);
    }
    let consume = basic::Consume {
        queue: short_string(&queue)?,
        consumer_tag: consumer_tag.to_short(),
        no_local: false,
        no_ack: ack_mode == AckMode::NoAck,
        exclusive: false,
        nowait: from.address.is_some(),
        arguments,
    };
    source.send(CHANNEL, &AMQPClass::Basic(basic::AMQPMethod::Consume(consume)));
    if from.address.is_none() {
        source.answer(CHANNEL).await?;
    }
    let plan = Plan {
        ack_mode,
        rewriting: Box::new(rewriting),
        is_mandatory: shovel.destination.queue.is_some() && ack_mode == AckMode::OnConfirm,
        limit,
        requeues: ack_mode != AckMode::NoAck && from.address.is_none(),
        consumer_tag,
    };
    let can_loop = plan.requeues
        && to.address.is_none()
        && is_local(&from.uris, &source)
        && is_local(&to.uris, &destination)
        && source.vhost == destination.vhost;
    let retention = can_loop.then(|| retain_own_duplicates(host, &key.name, &source.vhost, &queue));
    let transfer = async {
        let transfer = Transfer::new(source, destination, plan, Arc::clone(&status.progress));
        let outcome = transfer.with_retention(retention).run(stop).await?;
        if let Some(queue) = &auto_delete {
            queue.release(key, outcome).await;
        }
        Ok::<_, Error>(outcome)
    };
    within_lifetime(&**host, key, from, transfer).await
}

/// Runs `work`, and deletes a dynamic shovel if its `src-delete-after-duration` elapses meanwhile.
async fn within_lifetime<T>(host: &dyn Host, key: &Key, from: &Source, work: impl Future<Output = T>) -> T {
    let Some((lifetime, vhost)) = from.lifetime.zip(key.vhost.as_ref()) else { return work.await };
    let delete = async {
        tracing::info!(shovel = key.name, vhost, "deleting shovel: src-delete-after-duration has elapsed");
        host.delete(vhost, &key.name).await;
    };
    with_lifetime(work, lifetime.max(host.min_lifetime()), delete).await
}

/// Returns `false` if the shovel is stopped before the condition ends.
async fn wait_while(condition: impl Fn() -> bool, stop: &mut watch::Receiver<bool>) -> bool {
    while condition() {
        if tokio::time::timeout(ROUTE_POLL_INTERVAL, stopped(stop)).await.is_ok() {
            return false;
        }
    }
    true
}

/// Selects the messages that route only to their deduplicating source queue. A leader of an earlier release would confirm and drop the copy,
/// because the unacknowledged original has the same key.
fn retain_own_duplicates(host: &Arc<dyn Host>, shovel: &str, vhost: &str, queue: &str) -> Retention {
    let (host, shovel, vhost, queue) = (Arc::clone(host), shovel.to_owned(), vhost.to_owned(), queue.to_owned());
    let mut has_warned = false;
    Box::new(move |envelope: &[u8], properties: &[u8]| {
        let is_retained = topology::has_deduplication_key(Properties::from_raw_trusted(properties))
            && host.routes_only_to_deduplicating_queue(&vhost, &queue, envelope, properties);
        if is_retained && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                shovel,
                vhost,
                queue,
                "shovel requeues messages that route only to their deduplicating source queue; they slow the shovel down, and block it if they fill its prefetch window; change their route or remove them"
            );
        }
        is_retained
    })
}

/// Runs a transfer, and calls `delete` after `lifetime`. The transfer continues until the deletion stops it, so it settles its messages.
async fn with_lifetime<T>(
    transfer: impl Future<Output = T>,
    lifetime: Duration,
    delete: impl Future<Output = ()>,
) -> T {
    let expiry = async {
        tokio::time::sleep(lifetime).await;
        delete.await;
        std::future::pending().await
    };
    tokio::select! {
        outcome = transfer => outcome,
        never = expiry => never,
    }
}

async fn prepare_destination(client: &mut Client, to: &Destination, ack_mode: AckMode) -> Result<(), Error> {
    for method in &to.declarations {
        client.call(CHANNEL, method).await?;
    }
    if let Some(queue) = &to.queue {
        declare(client, queue, &to.queue_arguments, to.is_predeclared).await?;
    }
    select_confirms(client, ack_mode).await
}

/// Fails before any message is consumed if the exchange does not exist. Older RabbitMQ releases count every requeue towards the
/// source queue's delivery limit.
async fn require_exchange(client: &mut Client, name: &str, ack_mode: AckMode) -> Result<(), Error> {
    if name.is_empty() {
        return Ok(());
    }
    let declare = exchange::Declare { exchange: short_string(name)?, passive: true, ..exchange::Declare::default() };
    match client.call(CHANNEL, &AMQPClass::Exchange(exchange::AMQPMethod::Declare(declare))).await {
        // The user may be allowed to publish to the exchange, but not to inspect it.
        Err(Error::Refused { code: ACCESS_REFUSED, .. }) => {
            client.open_channel().await?;
            select_confirms(client, ack_mode).await
        }
        found => found.map(drop),
    }
}

async fn select_confirms(client: &mut Client, ack_mode: AckMode) -> Result<(), Error> {
    if ack_mode == AckMode::OnConfirm {
        let select = confirm::AMQPMethod::Select(confirm::Select { nowait: false });
        client.call(CHANNEL, &AMQPClass::Confirm(select)).await?;
    }
    Ok(())
}

/// The name of the queue to consume from, and how many messages are ready in it.
async fn prepare_source(client: &mut Client, from: &Source) -> Result<(String, u64), Error> {
    for method in &from.declarations {
        client.call(CHANNEL, method).await?;
    }
    if let Some(queue) = &from.queue {
        // Without a name it is the one that was declared last.
        if queue.is_empty() {
            return Ok((String::new(), 0));
        }
        let messages = declare(client, queue, &from.queue_arguments, from.is_predeclared).await?;
        return Ok((queue.clone(), messages));
    }
    let declare = queue::Declare { exclusive: true, ..declaration(&Name::default(), FieldTable::default()) };
    let ok = declared(client, declare).await?;
    if let Some((exchange, routing_key)) = &from.exchange {
        let bind = queue::Bind {
            queue: ok.queue.clone(),
            exchange: short_string(exchange)?,
            routing_key: short_string(routing_key)?,
            nowait: false,
            arguments: FieldTable::default(),
        };
        client.call(CHANNEL, &AMQPClass::Queue(queue::AMQPMethod::Bind(bind))).await?;
    }
    Ok((ok.queue.to_string(), 0))
}

/// Sees to it that a queue is there: one that is stays as it is. Returns how many messages are ready in it.
pub(crate) async fn declare(
    client: &mut Client,
    name: &str,
    arguments: &FieldTable,
    is_predeclared: bool,
) -> Result<u64, Error> {
    let name = &Name::new(name)?;
    let look = queue::Declare { passive: true, ..declaration(name, FieldTable::default()) };
    match declared(client, look).await {
        Err(Error::Refused { code: NOT_FOUND, .. }) if !is_predeclared => {
            client.open_channel().await?;
            let make = queue::Declare { durable: true, ..declaration(name, arguments.clone()) };
            declared(client, make).await.map(|ok| ok.message_count.into())
        }
        found => found.map(|ok| ok.message_count.into()),
    }
}

fn declaration(name: &Name, arguments: FieldTable) -> queue::Declare {
    let queue = name.to_short();
    queue::Declare {
        queue,
        passive: false,
        durable: false,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments,
    }
}

async fn declared(client: &mut Client, declare: queue::Declare) -> Result<queue::DeclareOk, Error> {
    match client.call(CHANNEL, &AMQPClass::Queue(queue::AMQPMethod::Declare(declare))).await? {
        AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok)) => Ok(ok),
        other => Err(unexpected(&other)),
    }
}

/// What messages say of the way that they came, if the destination wants it.
fn way(
    host: &dyn Host,
    key: &Key,
    shovel: &Definition,
    source: &str,
    destination: &str,
) -> Vec<(&'static str, String)> {
    let kind = if key.vhost.is_some() { "dynamic" } else { "static" };
    let (from, to) = (&shovel.source, &shovel.destination);
    let (exchange, exchange_key) = from.exchange.clone().unzip();
    let all = [
        ("shovelled-by", Some(host.cluster_name())),
        ("shovel-type", Some(kind.to_owned())),
        ("shovel-name", Some(key.name.clone())),
        ("shovel-vhost", key.vhost.clone()),
        ("src-uri", Some(source.to_owned())),
        ("dest-uri", Some(destination.to_owned())),
        ("src-address", from.address.clone()),
        ("dest-address", to.address.clone()),
        ("src-queue", from.queue.clone()),
        ("src-exchange", exchange),
        ("src-exchange-key", exchange_key),
        ("dest-exchange", to.exchange.clone()),
        ("dest-exchange-key", to.routing_key.clone()),
        ("dest-queue", to.queue.clone()),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn an_expired_shovel_is_deleted_and_its_transfer_stops_gracefully() {
        let (stop, stopped) = oneshot::channel();
        let delete = async { stop.send("settled").expect("the transfer is running") };
        assert_eq!(with_lifetime(stopped, Duration::from_millis(1), delete).await, Ok("settled"));
    }

    #[tokio::test]
    async fn a_shovel_is_not_deleted_before_its_lifetime_has_elapsed() {
        let mut is_deleted = false;
        with_lifetime(tokio::task::yield_now(), Duration::from_secs(3600), async { is_deleted = true }).await;
        assert!(!is_deleted);
    }
}
