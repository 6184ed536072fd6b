//! Connections that come back by themselves, and publishes that go on until they are confirmed, as in oslo.messaging's driver.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use amqp::methods::{AMQPClass, basic, exchange, queue};
use amqp::{AMQPValue, FieldTable};
use perf::Uri;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::client::{Client, Delivery, Incoming};
use crate::region::{Region, Stamp};

/// How long a call, a publish or an attempt to connect may take.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// From a lost connection to the next attempt: the driver's `kombu_reconnect_delay`.
const RECONNECT_AFTER: Duration = Duration::from_secs(1);
/// From a publish that failed to the next attempt.
const PUBLISH_AGAIN_AFTER: Duration = Duration::from_millis(50);
/// The publishes that may wait for one connection's task.
const MAX_WAITING_PUBLISHES: usize = 16;
/// Queues that nobody uses any more go after this time, in milliseconds: the driver's `rabbit_transient_queues_ttl`.
const EXPIRES_MS: i32 = 1_800_000;
/// The exchange that reaches all agents.
pub(crate) const ALL_AGENTS: &str = "agent_fanout";

/// What the messages of a queue are for who consumes them.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    /// An agent's state, for a controller.
    Report,
    /// To be answered.
    Call,
    Answer,
    /// For this agent and all others.
    Fanout(usize),
}

/// A publish, and the receiver of its confirm.
pub(crate) struct Outgoing {
    exchange: String,
    key: String,
    reply_to: Option<String>,
    stamp: Stamp,
    confirmed: oneshot::Sender<bool>,
}

/// The connection on which a member publishes, while it is open.
pub(crate) type Sending = watch::Receiver<Option<mpsc::Sender<Outgoing>>>;

/// Keeps a connection open that consumes from these queues, on one node after the other, and offers it for publishing.
pub(crate) async fn keep(
    region: Arc<Region>,
    number: usize,
    queues: Vec<(String, Purpose)>,
    offered: watch::Sender<Option<mpsc::Sender<Outgoing>>>,
    sending: Sending,
) {
    for uri in region.uris.iter().cycle().skip(number % region.uris.len()) {
        if let Ok(Ok(client)) = timeout(TIMEOUT, open(&region, uri, &queues)).await {
            let (sender, outgoing) = mpsc::channel(MAX_WAITING_PUBLISHES);
            offered.send_replace(Some(sender));
            region.up.fetch_add(1, Relaxed);
            // It ends only when the connection is lost.
            let _ = serve(&region, client, &queues, outgoing, &sending).await;
            region.up.fetch_sub(1, Relaxed);
            region.lost.fetch_add(1, Relaxed);
            offered.send_replace(None);
        }
        sleep(RECONNECT_AFTER).await;
    }
}

/// Declares the queues and starts their consumers. Each consumer's tag is the name of its queue.
async fn open(region: &Region, uri: &Uri, queues: &[(String, Purpose)]) -> io::Result<Client> {
    let _turn = region.gate.acquire().await;
    let mut client = Client::connect(uri).await?;
    for (name, purpose) in queues {
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        arguments.insert("x-expires".into(), AMQPValue::LongInt(EXPIRES_MS));
        let declare = queue::Declare { queue: name.as_str().into(), durable: true, arguments, ..<_>::default() };
        client.call(AMQPClass::Queue(queue::AMQPMethod::Declare(declare))).await?;
        if let Purpose::Fanout(_) = purpose {
            let (exchange, kind) = (ALL_AGENTS.into(), "fanout".into());
            let declare = exchange::Declare { exchange, kind, durable: true, ..<_>::default() };
            client.call(AMQPClass::Exchange(exchange::AMQPMethod::Declare(declare))).await?;
            let bind = queue::Bind { queue: name.as_str().into(), exchange: ALL_AGENTS.into(), ..<_>::default() };
            client.call(AMQPClass::Queue(queue::AMQPMethod::Bind(bind))).await?;
        }
    }
    for (name, _) in queues {
        let consume =
            basic::Consume { queue: name.as_str().into(), consumer_tag: name.as_str().into(), ..<_>::default() };
        client.send(&AMQPClass::Basic(basic::AMQPMethod::Consume(consume)));
    }
    Ok(client)
}

async fn serve(
    region: &Arc<Region>,
    mut client: Client,
    queues: &[(String, Purpose)],
    mut outgoing: mpsc::Receiver<Outgoing>,
    sending: &Sending,
) -> io::Result<()> {
    let (mut published, mut unconfirmed) = (0, BTreeMap::<u64, oneshot::Sender<bool>>::new());
    loop {
        client.flush().await?;
        tokio::select! {
            Some(Outgoing { exchange, key, reply_to, stamp, confirmed }) = outgoing.recv() => {
                client.publish(&exchange, &key, reply_to.as_deref(), &stamp.body(region.size));
                published += 1;
                unconfirmed.insert(published, confirmed);
            }
            incoming = client.next() => match incoming? {
                Incoming::Confirm { number, multiple, is_accepted } => {
                    let numbers = if multiple { 0 } else { number }..=number;
                    unconfirmed.extract_if(numbers, |_, _| true).for_each(|(_, confirmed)| _ = confirmed.send(is_accepted));
                }
                Incoming::Delivery(delivery) => {
                    // The driver acknowledges before it does the work. If that fails, the message is delivered again.
                    client.ack(delivery.tag);
                    client.flush().await?;
                    if let Some((_, purpose)) = queues.iter().find(|(name, _)| *name == delivery.consumer_tag) {
                        take(region, *purpose, delivery, sending);
                    }
                }
                Incoming::Reply(_) => {}
            },
        }
    }
}

fn take(region: &Arc<Region>, purpose: Purpose, delivery: Delivery, sending: &Sending) {
    let Some(stamp) = Stamp::read(&delivery.body) else { return };
    match purpose {
        Purpose::Report => region.reported(stamp, delivery.redelivered),
        Purpose::Answer => region.answered(stamp),
        Purpose::Fanout(agent) => region.fanned_out(agent, stamp, delivery.redelivered),
        Purpose::Call => {
            if let Some(caller) = delivery.reply_to {
                let (region, sending) = (Arc::clone(region), sending.clone());
                tokio::spawn(async move { publish(&region, sending, "", &caller, stamp, None).await });
            }
        }
    }
}

/// Publishes until the message is confirmed, on whatever connection there is by then. `false` after [`TIMEOUT`].
pub(crate) async fn publish(
    region: &Region,
    mut sending: Sending,
    exchange: &str,
    key: &str,
    stamp: Stamp,
    reply_to: Option<&str>,
) -> bool {
    let confirmed = async {
        loop {
            let connection = sending.wait_for(Option::is_some).await.ok()?.clone()?;
            let (confirmed, confirm) = oneshot::channel();
            let reply_to = reply_to.map(str::to_owned);
            let outgoing = Outgoing { exchange: exchange.to_owned(), key: key.to_owned(), reply_to, stamp, confirmed };
            if connection.send(outgoing).await.is_ok() && confirm.await == Ok(true) {
                return Some(());
            }
            region.publishes_again(stamp);
            sleep(PUBLISH_AGAIN_AFTER).await;
        }
    };
    matches!(timeout(TIMEOUT, confirmed).await, Ok(Some(())))
}
