//! How many messages and consumers queues have, asked over AMQP: as exact as the broker itself knows it, where figures of an HTTP API are seconds old.

use amqp::methods::{AMQPClass, queue};
use amqp::{FieldTable, Name};

use crate::client::{CHANNEL, Client, unexpected};
use crate::error::Error;
use crate::host::Network;
use crate::uri::Uri;

/// Questions that are sent before the first is answered.
const AT_ONCE: usize = 200;

/// What a queue has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Messages that nobody has.
    pub ready: u32,
    /// Consumers.
    pub consumers: u32,
}

/// Asks a broker about the queues of one virtual host.
#[derive(Debug)]
pub struct Inspector {
    client: Client,
}

impl Inspector {
    /// Connects. `name` is what the broker's listings show.
    ///
    /// # Errors
    /// The broker cannot be reached, or lets nobody in.
    pub async fn connect(network: &dyn Network, uris: &[Uri], name: &str) -> Result<Self, Error> {
        Client::open_any(network, uris, name).await.map(|client| Self { client })
    }

    /// The cluster name that the broker announced, if any.
    #[must_use]
    pub fn cluster_name(&self) -> Option<&str> {
        self.client.cluster_name.as_deref()
    }

    /// Closes the connection gracefully, so that the broker does not log a warning.
    pub async fn close(self) {
        // The broker releases everything in either case.
        let _ = self.client.close().await;
    }

    /// What these queues have; `None` for those that are not there, or belong to another connection.
    ///
    /// # Errors
    /// The connection ended.
    pub async fn counts(&mut self, queues: &[&str]) -> Result<Vec<Option<Counts>>, Error> {
        let mut all = Vec::with_capacity(queues.len());
        while all.len() < queues.len() {
            let asked = &queues[all.len()..queues.len().min(all.len() + AT_ONCE)];
            for name in asked {
                self.client.send(CHANNEL, &declare(&Name::new(name)?, true, false));
            }
            for _ in asked {
                match self.client.answer(CHANNEL).await {
                    Ok(AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok))) => {
                        all.push(Some(Counts { ready: ok.message_count, consumers: ok.consumer_count }));
                    }
                    Ok(other) => return Err(unexpected(&other)),
                    // The channel is closed, and with it what was asked behind this.
                    Err(Error::Refused { code, .. }) if is_about_a_queue(code) => {
                        all.push(None);
                        self.client.open_channel().await?;
                        break;
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(all)
    }

    /// Makes a queue that only this connection can have: another one that tries is refused. Returns whether it was free.
    ///
    /// # Errors
    /// The connection ended.
    pub async fn lock(&mut self, queue: &str) -> Result<bool, Error> {
        match self.client.call(CHANNEL, &declare(&Name::new(queue)?, false, true)).await {
            Ok(_) => Ok(true),
            Err(Error::Refused { code: RESOURCE_LOCKED, .. }) => {
                self.client.open_channel().await?;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}

/// The reply code for what belongs to another connection.
const RESOURCE_LOCKED: u16 = 405;

/// Whether a reply code says something of a queue, and not of the connection: access refused, not found, locked, or a precondition that failed.
fn is_about_a_queue(code: u16) -> bool {
    matches!(code, 403 | 404 | RESOURCE_LOCKED | 406)
}

fn declare(name: &Name, passive: bool, exclusive: bool) -> AMQPClass {
    AMQPClass::Queue(queue::AMQPMethod::Declare(queue::Declare {
        queue: name.to_short(),
        passive,
        durable: false,
        exclusive,
        auto_delete: false,
        nowait: false,
        arguments: FieldTable::default(),
    }))
}
