//! What a user can do over AMQP, for an HTTP request that asks in the user's name without a connection: the methods are those of a client, and so are the checks.

use std::net::IpAddr;
use std::sync::Arc;

use amqp::methods::{AMQPClass, basic, confirm, exchange, queue};
use amqp::{FieldTable, LimitError, Properties, ReplyCode, short_string};
use bytes::Bytes;
use node::Node;
use serde_json::Value;
use topology::auth::User;
use topology::values;

use crate::direct::{DirectConnection, Refusal, Said};

/// Bytes of messages that are got at a time: what comes after them stays in the queue. They are in memory all at once, and once more as text.
pub const MAX_GOT_BYTES: usize = 64 * 1024 * 1024;
/// What a message counts beside its bytes.
const GOT_OVERHEAD: usize = 256;

/// A user's connection.
pub struct Client(DirectConnection);

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Client")
    }
}

/// A queue to be declared.
#[derive(Clone, Debug)]
pub struct NewQueue {
    /// Its name.
    pub name: String,
    /// Survives a restart.
    pub durable: bool,
    /// Goes with its last consumer.
    pub auto_delete: bool,
    /// Its arguments.
    pub arguments: FieldTable,
}

/// An exchange to be declared.
#[derive(Clone, Debug)]
pub struct NewExchange {
    /// Its name.
    pub name: String,
    /// Its type.
    pub kind: String,
    /// Survives a restart.
    pub durable: bool,
    /// Goes with its last binding.
    pub auto_delete: bool,
    /// Clients cannot publish to it.
    pub internal: bool,
    /// Its arguments.
    pub arguments: FieldTable,
}

/// What becomes of messages that were got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckMode {
    /// They leave the queue.
    Ack,
    /// They go back to it.
    Nack,
    /// They go back to it, as failed.
    RejectAndRequeue,
    /// They leave the queue as refused.
    Reject,
}

/// A message that was got.
#[derive(Clone, Debug)]
pub struct Got {
    /// The exchange to which it was published.
    pub exchange: String,
    /// Its routing key.
    pub routing_key: String,
    /// It may have been seen before.
    pub redelivered: bool,
    /// Messages that are still ready behind it.
    pub remaining: u32,
    /// Its properties, by the names that they have in the specification.
    pub properties: Value,
    /// Its body.
    pub body: Bytes,
}

impl From<LimitError> for Refusal {
    fn from(error: LimitError) -> Self {
        Self { code: ReplyCode::PreconditionFailed as u16, text: format!("PRECONDITION_FAILED - {error}") }
    }
}

impl Client {
    /// A connection in the name of a user that has logged in from `peer`. `None`: the virtual host is not there.
    pub fn open(node: &Arc<Node>, user: &Arc<User>, vhost: &str, peer: IpAddr) -> Option<Self> {
        Some(Self(DirectConnection::open(node, Arc::clone(user), node.vhost(vhost)?, peer)))
    }

    async fn queue(&mut self, method: queue::AMQPMethod) -> Result<(), Refusal> {
        self.0.call(&AMQPClass::Queue(method)).await.map(drop)
    }

    async fn exchange(&mut self, method: exchange::AMQPMethod) -> Result<(), Refusal> {
        self.0.call(&AMQPClass::Exchange(method)).await.map(drop)
    }

    /// Declares a queue.
    ///
    /// # Errors
    /// As a client is told.
    pub async fn declare_queue(&mut self, new: NewQueue) -> Result<(), Refusal> {
        let declare = queue::Declare {
            queue: short_string(&new.name)?,
            passive: false,
            durable: new.durable,
            exclusive: false,
            auto_delete: new.auto_delete,
            nowait: false,
            arguments: new.arguments,
        };
        self.queue(queue::AMQPMethod::Declare(declare)).await
    }

    /// Deletes a queue.
    ///
    /// # Errors
    /// As a client is told.
    pub async fn delete_queue(&mut self, name: &str, if_unused: bool, if_empty: bool) -> Result<(), Refusal> {
        let delete = queue::Delete { queue: short_string(name)?, if_unused, if_empty, nowait: false };
        self.queue(queue::AMQPMethod::Delete(delete)).await
    }

    /// Drops the ready messages of a queue.
    ///
    /// # Errors
    /// As a client is told.
    pub async fn purge_queue(&mut self, name: &str) -> Result<(), Refusal> {
        self.queue(queue::AMQPMethod::Purge(queue::Purge { queue: short_string(name)?, nowait: false })).await
    }

    /// Declares an exchange.
    ///
    /// # Errors
    /// As a client is told.
    pub async fn declare_exchange(&mut self, new: NewExchange) -> Result<(), Refusal> {
        let declare = exchange::Declare {
            exchange: short_string(&new.name)?,
            kind: short_string(&new.kind)?,
            passive: false,
            durable: new.durable,
            auto_delete: new.auto_delete,
            internal: new.internal,
            nowait: false,
            arguments: new.arguments,
        };
        self.exchange(exchange::AMQPMethod::Declare(declare)).await
    }

    /// Deletes an exchange.
    ///
    /// # Errors
    /// As a client is told.
    pub async fn delete_exchange(&mut self, name: &str, if_unused: bool) -> Result<(), Refusal> {
        let delete = exchange::Delete { exchange: short_string(name)?, if_unused, nowait: false };
        self.exchange(exchange::AMQPMethod::Delete(delete)).await
    }

    /// Binds a queue, or an exchange, to an exchange.
    ///
    /// # Errors
    /// As a client is told.
    pub async fn bind(
        &mut self,
        source: &str,
        destination: &str,
        to_queue: bool,
        routing_key: &str,
        arguments: FieldTable,
    ) -> Result<(), Refusal> {
        let (source, destination, routing_key) =
            (short_string(source)?, short_string(destination)?, short_string(routing_key)?);
        if to_queue {
            let bind = queue::Bind { queue: destination, exchange: source, routing_key, nowait: false, arguments };
            return self.queue(queue::AMQPMethod::Bind(bind)).await;
        }
        let bind = exchange::Bind { destination, source, routing_key, nowait: false, arguments };
        self.exchange(exchange::AMQPMethod::Bind(bind)).await
    }

    /// Takes a binding away.
    ///
    /// # Errors
    /// As a client is told.
    pub async fn unbind(
        &mut self,
        source: &str,
        destination: &str,
        to_queue: bool,
        routing_key: &str,
        arguments: FieldTable,
    ) -> Result<(), Refusal> {
        let (source, destination, routing_key) =
            (short_string(source)?, short_string(destination)?, short_string(routing_key)?);
        if to_queue {
            let unbind = queue::Unbind { queue: destination, exchange: source, routing_key, arguments };
            return self.queue(queue::AMQPMethod::Unbind(unbind)).await;
        }
        let unbind = exchange::Unbind { destination, source, routing_key, nowait: false, arguments };
        self.exchange(exchange::AMQPMethod::Unbind(unbind)).await
    }

    /// Publishes a message and waits for its confirm. Returns whether a queue got it. `properties` are flags and values, as on the wire.
    ///
    /// # Errors
    /// As a client is told; a queue refused it.
    pub async fn publish(
        &mut self,
        exchange: &str,
        routing_key: &str,
        properties: &[u8],
        body: &Bytes,
    ) -> Result<bool, Refusal> {
        let select = confirm::AMQPMethod::Select(confirm::Select { nowait: false });
        self.0.call(&AMQPClass::Confirm(select)).await?;
        let (exchange, routing_key) = (short_string(exchange)?, short_string(routing_key)?);
        let publish = basic::Publish { exchange, routing_key, mandatory: true, immediate: false };
        self.0.publish(publish, properties, body);
        let mut is_routed = true;
        loop {
            match self.0.next().await?.method {
                AMQPClass::Basic(basic::AMQPMethod::Return(_)) => is_routed = false,
                AMQPClass::Basic(basic::AMQPMethod::Ack(_)) => return Ok(is_routed),
                AMQPClass::Basic(basic::AMQPMethod::Nack(_)) => {
                    let text = "rejected Unable to publish message. Check queue limits.".to_owned();
                    return Err(Refusal { code: 0, text });
                }
                _ => {}
            }
        }
    }

    /// Gets up to `count` messages, and settles them when all are there. Fewer come if they are more than [`MAX_GOT_BYTES`].
    ///
    /// # Errors
    /// As a client is told.
    pub async fn get(&mut self, queue: &str, count: usize, mode: AckMode) -> Result<Vec<Got>, Refusal> {
        let (mut all, mut bytes) = (Vec::new(), 0);
        let mut last_tag = 0;
        while all.len() < count && bytes < MAX_GOT_BYTES {
            let get = basic::Get { queue: short_string(queue)?, no_ack: mode == AckMode::Ack };
            let said = self.0.call(&AMQPClass::Basic(basic::AMQPMethod::Get(get))).await?;
            let Said { method: AMQPClass::Basic(basic::AMQPMethod::GetOk(ok)), properties, body } = said else { break };
            last_tag = ok.delivery_tag;
            bytes += GOT_OVERHEAD + properties.len() + body.len();
            all.push(Got {
                exchange: ok.exchange.to_string(),
                routing_key: ok.routing_key.to_string(),
                redelivered: ok.redelivered,
                remaining: ok.message_count,
                properties: values::properties(Properties::from_raw_checked(&properties).unwrap_or_default()).into(),
                body,
            });
        }
        let settle = match mode {
            _ if all.is_empty() => None,
            AckMode::Ack => None,
            AckMode::Nack => Some(vec![basic::AMQPMethod::Nack(basic::Nack {
                delivery_tag: last_tag,
                multiple: true,
                requeue: true,
            })]),
            AckMode::RejectAndRequeue | AckMode::Reject => {
                let requeue = mode == AckMode::RejectAndRequeue;
                let reject = |delivery_tag| basic::AMQPMethod::Reject(basic::Reject { delivery_tag, requeue });
                Some((1..=last_tag).map(reject).collect())
            }
        };
        for method in settle.into_iter().flatten() {
            self.0.send(&AMQPClass::Basic(method));
        }
        self.0.turn();
        Ok(all)
    }
}
