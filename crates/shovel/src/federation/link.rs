//! A link: what is published to an exchange at an upstream comes to the exchange here, and what waits in a queue there to the queue here, if nobody has anything else to do.
//!
//! For an exchange there is a queue at the upstream, with an exchange of the link's own in front of it. That one is bound to the upstream's exchange
//! as the exchange here is bound to others, so that only those messages travel for which there is somebody here. Names are those that RabbitMQ gives, so that a broker
//! can take another one's place: the messages that wait for the one go to the other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use amqp::methods::{AMQPClass, basic, confirm, exchange, queue};
use amqp::{AMQPValue, FieldArray, FieldTable, Name, encode, short_string};
use bytes::BytesMut;
use tokio::sync::watch;

use super::lock::UpstreamLock;
use super::received::Received;
use super::upstream::Upstream;
use crate::client::{CHANNEL, Client};
use crate::definition::{AckMode, STOPPED};
use crate::error::Error;
use crate::host::{Assigned, Binding, Host, Job, Link, LinkKind};
use crate::run::{NOT_FOUND, declare};
use crate::status::{State, Status};
use crate::transfer::{Orders, Outcome, Plan, Retention, Transfer};
use crate::uri::Uri;

/// How often it is looked whether bindings here have changed.
const BINDINGS_INTERVAL: Duration = Duration::from_millis(200);
/// How often it is looked whether a queue here wants messages.
const DEMAND_INTERVAL: Duration = Duration::from_millis(50);
/// In arguments of bindings: for whom they were made, the latest first.
const BOUND_FROM: &str = "x-bound-from";

/// Runs a link until it is to stop.
///
/// # Errors
/// A connection ended, or the upstream does not let it do what it wants.
pub(crate) async fn run(
    host: &Arc<dyn Host>,
    link: &Link,
    upstream: &Upstream,
    status: &Status,
    stop: &mut watch::Receiver<bool>,
) -> Result<Outcome, Error> {
    let connection_name = format!("Federation link (upstream: {}, policy: {})", link.upstream, link.policy);
    let mut source = Client::open_any(&**host, &upstream.uris, &connection_name).await?;
    let here = Uri::local(&link.vhost);
    let mut destination = Client::open(&**host, &here, &connection_name).await?;
    if upstream.ack_mode == AckMode::OnConfirm {
        let select = confirm::AMQPMethod::Select(confirm::Select { nowait: false });
        destination.call(CHANNEL, &AMQPClass::Confirm(select)).await?;
    }
    let plan = Plan {
        ack_mode: upstream.ack_mode,
        rewriting: received(&**host, link, upstream, &source),
        // The upstream must keep its messages if the local queue is deleted, or the local exchange has no bindings.
        is_mandatory: upstream.ack_mode == AckMode::OnConfirm,
        limit: None,
        requeues: upstream.ack_mode != AckMode::NoAck,
        consumer_tag: upstream.consumer_tag.clone(),
    };
    let state = State::Running { source: source.uri.clone(), destination: connection_name };
    let orders = Orders::default();
    tracing::info!(
        kind = link.kind.word(),
        name = link.name,
        vhost = link.vhost,
        upstream = source.uri,
        "federation link connected"
    );
    match link.kind {
        LinkKind::Exchange => {
            let mut bound = Bound::default();
            let (consume, backlog) = prepare_exchange(&**host, &mut source, link, upstream, &mut bound).await?;
            limit_prefetch(&mut source, upstream).await?;
            let pause = Arc::new(Pause {
                host: Arc::clone(host),
                link: link.clone(),
                filter: bound.filter.clone(),
                is_paused: AtomicBool::new(false),
            });
            let is_consuming = backlog == 0 || !pause.pause_if_unbound();
            if is_consuming {
                source.call(CHANNEL, &AMQPClass::Basic(basic::AMQPMethod::Consume(consume.clone()))).await?;
            }
            status.set(state);
            let retention = plan.requeues.then(|| Arc::clone(&pause).retention());
            // The last binding can be removed between the check and the publish.
            let requeues = {
                let pause = Arc::clone(&pause);
                move || pause.pause_if_unbound()
            };
            let transfer = Transfer::new(source, destination, plan, Arc::clone(&status.progress)).with_orders(&orders);
            tokio::select! {
                outcome = transfer.with_retention(retention).with_returns(requeues).run(stop) => outcome,
                () = follow_pause(&pause, consume, is_consuming, &orders) => Ok(Outcome::Stopped),
                () = follow_bindings(&**host, link, &mut bound, &orders) => Ok(Outcome::Stopped),
            }
        }
        LinkKind::Queue => {
            let name = &Name::new(upstream.name.as_ref().unwrap_or(&link.name))?;
            declare(&mut source, name, &link.arguments, false).await?;
            limit_prefetch(&mut source, upstream).await?;
            status.set(state);
            let transfer = Transfer::new(source, destination, plan, Arc::clone(&status.progress)).with_orders(&orders);
            tokio::select! {
                outcome = transfer.run(stop) => outcome,
                () = follow_demand(&**host, link, name, upstream, &orders) => Ok(Outcome::Stopped),
            }
        }
    }
}

/// Comes behind all that may open the channel again.
async fn limit_prefetch(source: &mut Client, upstream: &Upstream) -> Result<(), Error> {
    if upstream.ack_mode == AckMode::NoAck {
        return Ok(());
    }
    let qos = basic::Qos { prefetch_count: upstream.prefetch, global: false };
    source.call(CHANNEL, &AMQPClass::Basic(basic::AMQPMethod::Qos(qos))).await.map(drop)
}

fn received(host: &dyn Host, link: &Link, upstream: &Upstream, source: &Client) -> Box<Received> {
    let short = |text: &str| [&[u8::try_from(text.len()).unwrap_or(u8::MAX)], text.as_bytes()].concat();
    Box::new(Received {
        envelope: match link.kind {
            LinkKind::Exchange => short(&link.name),
            LinkKind::Queue => [&[0], &short(&link.name)[..]].concat(),
        },
        kind: link.kind.word(),
        name: link.name.clone(),
        uri: source.uri.clone(),
        cluster: source.cluster_name.clone(),
        vhost: source.vhost.clone(),
        own_cluster: host.cluster_name(),
        own_vhost: link.vhost.clone(),
        max_hops: upstream.max_hops,
        trusts_user_id: upstream.trusts_user_id,
        scratch: Vec::new(),
    })
}

// ---- queues -------------------------------------------------------------------------------------------------------------

/// Consumes from the queue at the upstream as long as the queue here has consumers that wait, and nothing for them.
async fn follow_demand(host: &dyn Host, link: &Link, name: &Name, upstream: &Upstream, orders: &Orders) {
    let mut consumes = false;
    loop {
        let wants = host.wants_messages(&link.vhost, &link.name).await;
        if wants != consumes {
            consumes = wants;
            let tag = upstream.consumer_tag.to_short();
            let method = if wants {
                let mut arguments = FieldTable::default();
                // Consumers there come first.
                arguments.insert("x-priority".into(), AMQPValue::LongInt(-1));
                basic::AMQPMethod::Consume(basic::Consume {
                    queue: name.to_short(),
                    consumer_tag: tag,
                    no_local: false,
                    no_ack: upstream.ack_mode == AckMode::NoAck,
                    exclusive: false,
                    nowait: true,
                    arguments,
                })
            } else {
                basic::AMQPMethod::Cancel(basic::Cancel { consumer_tag: tag, nowait: true })
            };
            encode::method(&mut orders.lock(), CHANNEL, &AMQPClass::Basic(method));
            // The transfer is on this task, and may have had its turn.
            tokio::task::yield_now().await;
        }
        tokio::time::sleep(DEMAND_INTERVAL).await;
    }
}

// ---- exchanges ----------------------------------------------------------------------------------------------------------

/// What was bound at the upstream.
#[derive(Debug, Default)]
struct Bound {
    /// The federated exchange there.
    source: Name,
    /// The link's own exchange there.
    exchange: Name,
    filter: BindingFilter,
    /// The version of what is declared here.
    version: u64,
    /// Arguments by routing key and the same arguments as bytes.
    bindings: BTreeMap<(Name, Vec<u8>), FieldTable>,
}

/// The queue of a link at the upstream.
fn queue_name(host: &dyn Host, link: &Link, upstream: &Upstream, upstream_vhost: &str) -> String {
    let name = upstream.name.as_ref().unwrap_or(&link.name);
    let part = match (link.vhost == upstream_vhost, link.name == *name) {
        (true, true) => String::new(),
        (true, false) => format!(":{}", link.name),
        (false, _) => format!(":{}:{}", link.vhost, link.name),
    };
    format!("federation: {name} -> {}{part}", host.cluster_name())
}

/// Declares all that a link needs at the upstream. Returns the method that starts its consumer, and the number of ready messages.
async fn prepare_exchange(
    host: &dyn Host,
    source: &mut Client,
    link: &Link,
    upstream: &Upstream,
    bound: &mut Bound,
) -> Result<(basic::Consume, u64), Error> {
    let name = &Name::new(upstream.name.as_ref().unwrap_or(&link.name))?;
    if !has_exchange(source, name).await? {
        let declare = exchange::Declare {
            kind: short_string(&link.exchange_type)?,
            passive: false,
            durable: link.is_durable,
            auto_delete: link.is_auto_delete,
            arguments: link.arguments.clone(),
            ..exchange_declare(name)
        };
        call(source, exchange::AMQPMethod::Declare(declare)).await?;
    }
    let queue = queue_name(host, link, upstream, &source.vhost);
    let (first, second) = (Name::new(&format!("{queue} A"))?, Name::new(&format!("{queue} B"))?);
    let purpose = ("x-internal-purpose", Some(AMQPValue::LongString("federation".into())));
    let arguments = [
        ("x-expires", upstream.expires_ms.map(AMQPValue::LongLongInt)),
        ("x-message-ttl", upstream.message_ttl_ms.map(AMQPValue::LongLongInt)),
        ("x-queue-type", upstream.queue_type.as_deref().map(|kind| AMQPValue::LongString(kind.into()))),
        purpose.clone(),
    ];
    let backlog = declare(source, &queue, &table(arguments), false).await?;
    let lock = UpstreamLock::try_acquire(source, &first, table([purpose.clone()])).await?;
    // The link alternates between two exchanges, so the previous one routes until the new one has all bindings.
    let has_first = has_exchange(source, &first).await?;
    let [before, own] = if has_first { [first, second] } else { [second, first] };
    // Both exist after an interrupted attempt or a restore on the upstream, and either can have the only current bindings.
    // The link therefore keeps this one. Its obsolete bindings end with the next connection.
    let has_both = has_first && has_exchange(source, &own).await?;
    if !has_both {
        let declare = exchange::Declare {
            kind: "fanout".into(),
            passive: false,
            durable: true,
            auto_delete: true,
            internal: true,
            arguments: table([purpose]),
            ..exchange_declare(&own)
        };
        call(source, exchange::AMQPMethod::Declare(declare)).await?;
    }
    let bind = queue::Bind {
        queue: short_string(&queue)?,
        exchange: own.to_short(),
        routing_key: "".into(),
        nowait: false,
        arguments: FieldTable::default(),
    };
    source.call(CHANNEL, &AMQPClass::Queue(queue::AMQPMethod::Bind(bind))).await?;
    bound.exchange = own;
    bound.filter = BindingFilter {
        cluster: source.cluster_name.clone(),
        vhost: source.vhost.clone(),
        max_hops: upstream.max_hops,
    };
    bound.source = name.clone();
    let mut binds = BytesMut::new();
    bound.update(host, link, &mut binds);
    source.output.extend_from_slice(&binds);
    // Without the lock, two instances of the link could delete each other's exchange, and the upstream would have no route.
    if let Some(lock) = lock {
        delete_exchange(source, &before).await?;
        lock.release(source).await?;
    }
    // The response follows the bindings. If another instance has replaced this exchange, the refusal makes the link connect again.
    call(source, exchange::AMQPMethod::Declare(exchange_declare(&bound.exchange))).await?;
    let consume = basic::Consume {
        queue: short_string(&queue)?,
        consumer_tag: upstream.consumer_tag.to_short(),
        no_local: false,
        no_ack: upstream.ack_mode == AckMode::NoAck,
        exclusive: false,
        nowait: false,
        arguments: FieldTable::default(),
    };
    Ok((consume, backlog))
}

/// Keeps the backlog of an exchange link on the upstream while the local exchange would drop all of it.
struct Pause {
    host: Arc<dyn Host>,
    link: Link,
    filter: BindingFilter,
    is_paused: AtomicBool,
}

impl Pause {
    /// Whether the local exchange has no binding that the upstream's messages can use. An alternate exchange does not count.
    fn is_unbound(&self) -> bool {
        let is_usable = |arguments: &FieldTable| self.filter.hops(arguments).is_some();
        !self.host.has_binding(&self.link.vhost, &self.link.name, &is_usable)
    }

    /// Returns whether the link is paused.
    fn pause_if_unbound(&self) -> bool {
        if !self.is_paused.load(Relaxed) && self.is_unbound() {
            self.is_paused.store(true, Relaxed);
        }
        self.is_paused.load(Relaxed)
    }

    /// Retains all messages of a paused link. Searches the bindings only after the topology has changed.
    fn retention(self: Arc<Self>) -> Retention {
        let mut bound_version = None;
        Box::new(move |_: &[u8], _: &[u8]| {
            let version = Some(self.host.version(&self.link.vhost));
            if version != bound_version && !self.pause_if_unbound() {
                bound_version = version;
            }
            self.is_paused.load(Relaxed)
        })
    }
}

/// Cancels the consumer of a paused link, and resumes the link when the local exchange has a binding.
///
/// A link pauses only if it has messages to keep. An idle link keeps its consumer, so that the upstream queue does not expire.
async fn follow_pause(pause: &Pause, consume: basic::Consume, mut is_consuming: bool, orders: &Orders) {
    let is_paused = &pause.is_paused;
    loop {
        tokio::time::sleep(BINDINGS_INTERVAL).await;
        if is_paused.load(Relaxed) && !pause.is_unbound() {
            is_paused.store(false, Relaxed);
        }
        if is_consuming == is_paused.load(Relaxed) {
            is_consuming = !is_consuming;
            let method = if is_consuming {
                basic::AMQPMethod::Consume(basic::Consume { nowait: true, ..consume.clone() })
            } else {
                basic::AMQPMethod::Cancel(basic::Cancel { consumer_tag: consume.consumer_tag.clone(), nowait: true })
            };
            encode::method(&mut orders.lock(), CHANNEL, &AMQPClass::Basic(method));
            // The transfer runs on this task, and must be polled again to send the method.
            tokio::task::yield_now().await;
        }
    }
}

/// The links that are still defined and have this queue name and virtual host on their upstream, which can be any broker.
fn links_with_queue(host: &dyn Host, vhost: &str, queue: &str) -> Vec<(Link, Upstream)> {
    let with_queue = |assigned: Assigned| {
        let Job::Link(link) = assigned.job else { return None };
        let mut upstream = Upstream::of(&link).ok().filter(|_| link.kind == LinkKind::Exchange)?;
        upstream.uris.retain(|uri| uri.vhost == vhost);
        (!upstream.uris.is_empty() && queue_name(host, &link, &upstream, vhost) == queue).then_some((*link, upstream))
    };
    host.assigned().into_iter().filter_map(with_queue).collect()
}

/// Whether a link may use the broker with this cluster name. A broker can have many addresses, so only a different cluster name
/// rules that out. A stopped link must not connect, so its cluster name is unknown.
///
/// # Errors
/// The link's upstream is unreachable.
async fn may_use_broker(
    host: &dyn Host,
    link: &Link,
    upstream: &Upstream,
    cluster: Option<&str>,
) -> Result<bool, Error> {
    if link.value[STOPPED] == true {
        return Ok(true);
    }
    let other = Client::open_any(host, &upstream.uris, "Federation link").await?;
    let is_different = other.cluster_name.as_deref().zip(cluster).is_some_and(|(one, two)| one != two);
    other.close().await?;
    Ok(!is_different)
}

/// Deletes the upstream queue and exchanges of a removed link, unless another link may use them, as it does after a rename.
///
/// # Errors
/// As [`run`].
pub(crate) async fn clean_up(host: &Arc<dyn Host>, link: &Link) -> Result<(), Error> {
    let upstream = Upstream::of(link).map_err(Error::Impossible)?;
    if link.kind == LinkKind::Queue || upstream.leaves_all {
        return Ok(());
    }
    let mut source = Client::open_any(&**host, &upstream.uris, "Federation link").await?;
    let queue = queue_name(&**host, link, &upstream, &source.vhost);
    let cluster = source.cluster_name.clone();
    for (other, its_upstream) in links_with_queue(&**host, &source.vhost, &queue) {
        if may_use_broker(&**host, &other, &its_upstream, cluster.as_deref()).await? {
            tracing::info!(
                queue,
                upstream = other.upstream,
                "keeping the upstream queue of a removed federation link: another link may use it"
            );
            return source.close().await;
        }
    }
    for suffix in ["A", "B"] {
        delete_exchange(&mut source, &Name::new(&format!("{queue} {suffix}"))?).await?;
    }
    let delete = queue::Delete { queue: short_string(&queue)?, if_unused: false, if_empty: false, nowait: false };
    source.call(CHANNEL, &AMQPClass::Queue(queue::AMQPMethod::Delete(delete))).await?;
    source.close().await
}

/// Binds at the upstream what is bound here, and takes away what is not any more.
async fn follow_bindings(host: &dyn Host, link: &Link, bound: &mut Bound, orders: &Orders) {
    loop {
        tokio::time::sleep(BINDINGS_INTERVAL).await;
        if host.version(&link.vhost) != bound.version {
            let mut binds = BytesMut::new();
            bound.update(host, link, &mut binds);
            orders.lock().extend_from_slice(&binds);
            // The transfer is on this task, and may have had its turn.
            tokio::task::yield_now().await;
        }
    }
}

impl Bound {
    fn update(&mut self, host: &dyn Host, link: &Link, out: &mut BytesMut) {
        self.version = host.version(&link.vhost);
        let mut wanted = BTreeMap::new();
        for Binding { routing_key, arguments } in host.bindings(&link.vhost, &link.name) {
            if let Ok(routing_key) = Name::new(&routing_key)
                && let Some(arguments) = self.travelling(host, link, arguments)
            {
                let mut encoded = BytesMut::new();
                amqp::table::encode_table(&arguments, &mut encoded);
                wanted.insert((routing_key, encoded.to_vec()), arguments);
            }
        }
        let (source, destination) = (&self.source, &self.exchange);
        for ((key, encoded), arguments) in &wanted {
            if !self.bindings.contains_key(&(key.clone(), encoded.clone())) {
                let bind = exchange::Bind {
                    destination: destination.to_short(),
                    source: source.to_short(),
                    routing_key: key.to_short(),
                    nowait: true,
                    arguments: arguments.clone(),
                };
                encode::method(out, CHANNEL, &AMQPClass::Exchange(exchange::AMQPMethod::Bind(bind)));
            }
        }
        for ((key, encoded), arguments) in &self.bindings {
            if !wanted.contains_key(&(key.clone(), encoded.clone())) {
                let unbind = exchange::Unbind {
                    destination: destination.to_short(),
                    source: source.to_short(),
                    routing_key: key.to_short(),
                    nowait: true,
                    arguments: arguments.clone(),
                };
                encode::method(out, CHANNEL, &AMQPClass::Exchange(exchange::AMQPMethod::Unbind(unbind)));
            }
        }
        self.bindings = wanted;
    }

    /// The arguments of a binding on the upstream. Returns `None` if the binding is not propagated.
    fn travelling(&self, host: &dyn Host, link: &Link, mut arguments: FieldTable) -> Option<FieldTable> {
        let hops = self.filter.hops(&arguments)?;
        let own = table([
            ("cluster-name", Some(AMQPValue::LongString(host.cluster_name().into()))),
            ("vhost", Some(AMQPValue::LongString(link.vhost.as_str().into()))),
            ("exchange", Some(AMQPValue::LongString(format!("{}:{} A", link.vhost, link.name).into()))),
            ("hops", Some(AMQPValue::ShortInt(i16::try_from(hops).unwrap_or(i16::MAX)))),
        ]);
        let stations: Vec<AMQPValue> =
            [AMQPValue::FieldTable(own)].into_iter().chain(bound_from(&arguments).iter().cloned()).collect();
        arguments.insert(BOUND_FROM.into(), AMQPValue::FieldArray(FieldArray::from(stations)));
        Some(arguments)
    }
}

/// Selects the local bindings that the messages of an upstream can use.
#[derive(Clone, Debug, Default)]
struct BindingFilter {
    /// The upstream's cluster name, if it reports one.
    cluster: Option<String>,
    /// The upstream's virtual host.
    vhost: String,
    max_hops: usize,
}

impl BindingFilter {
    /// The hop count of a binding on the upstream. Each link lowers the count by one, and limits it to its `max-hops`.
    ///
    /// Returns `None` if the binding came from the upstream or has no hops left. The link that created such a binding would discard the
    /// upstream's messages.
    fn hops(&self, arguments: &FieldTable) -> Option<i64> {
        let field = |station: &AMQPValue, name: &str| match station {
            AMQPValue::FieldTable(station) => station.inner().get(name).cloned(),
            _ => None,
        };
        let is_upstream = |station: &AMQPValue| {
            let is = |name: &str, expected: &str| field(station, name) == Some(AMQPValue::LongString(expected.into()));
            self.cluster.as_ref().is_some_and(|cluster| is("cluster-name", cluster)) && is("vhost", &self.vhost)
        };
        let (before, most) = (bound_from(arguments), i64::try_from(self.max_hops).unwrap_or(i64::MAX));
        let hops = match before.first() {
            None => most,
            Some(_) if before.iter().any(is_upstream) => 0,
            Some(last) => {
                field(last, "hops").and_then(|hops| topology::integer(&hops)).unwrap_or(1).saturating_sub(1).min(most)
            }
        };
        (hops > 0).then_some(hops)
    }
}

/// The brokers that a binding has passed, the latest first.
fn bound_from(arguments: &FieldTable) -> &[AMQPValue] {
    match arguments.inner().get(BOUND_FROM) {
        Some(AMQPValue::FieldArray(stations)) => stations.as_slice(),
        _ => &[],
    }
}

fn table<const N: usize>(fields: [(&'static str, Option<AMQPValue>); N]) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in fields {
        if let Some(value) = value {
            table.insert(name.into(), value);
        }
    }
    table
}

/// Asks for an exchange, unless more is said.
fn exchange_declare(name: &Name) -> exchange::Declare {
    exchange::Declare {
        exchange: name.to_short(),
        kind: "".into(),
        passive: true,
        durable: false,
        auto_delete: false,
        internal: false,
        nowait: false,
        arguments: FieldTable::default(),
    }
}

async fn call(client: &mut Client, method: exchange::AMQPMethod) -> Result<(), Error> {
    client.call(CHANNEL, &AMQPClass::Exchange(method)).await.map(drop)
}

async fn has_exchange(client: &mut Client, name: &Name) -> Result<bool, Error> {
    match call(client, exchange::AMQPMethod::Declare(exchange_declare(name))).await {
        Err(Error::Refused { code: NOT_FOUND, .. }) => client.open_channel().await.map(|()| false),
        found => found.map(|()| true),
    }
}

/// One that is not there is no error.
async fn delete_exchange(client: &mut Client, name: &Name) -> Result<(), Error> {
    let delete = exchange::Delete { exchange: name.to_short(), if_unused: false, nowait: false };
    call(client, exchange::AMQPMethod::Delete(delete)).await
}
