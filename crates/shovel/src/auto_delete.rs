//! Keeps a durable auto-delete source queue while its shovel reconnects or moves to another node.
//!
//! The shovel marks its consumer, so that the end of the consumer does not delete the queue. A shovel that is deleted or completed
//! deletes the queue itself. This needs an in-process source, because AMQP does not tell a client whether a queue is auto-delete.

use amqp::methods::{AMQPClass, queue};
use amqp::{AMQPValue, FieldTable, short_string};

use crate::client::{CHANNEL, Client};
use crate::definition::Source;
use crate::error::Error;
use crate::host::{Host, Job};
use crate::run::Key;
use crate::transfer::Outcome;
use crate::uri::Uri;

/// A durable auto-delete source queue in this cluster.
pub(crate) struct AutoDeleteSource<'a> {
    host: &'a dyn Host,
    uri: &'a Uri,
    queue: &'a str,
}

impl<'a> AutoDeleteSource<'a> {
    /// Returns `None` if `client` is connected to any other kind of source.
    pub(crate) fn find(host: &'a dyn Host, source: &'a Source, client: &Client) -> Option<Self> {
        let uri = source.uris.iter().find(|uri| uri.remote.is_none() && uri.to_string() == client.uri)?;
        let queue = source.queue.as_deref()?;
        host.is_durable_auto_delete(&uri.vhost, queue).then_some(Self { host, uri, queue })
    }

    /// Adds the consumer argument that the session recognizes.
    pub(crate) fn mark_consumer(arguments: &mut FieldTable) {
        arguments.insert("x-internal-shovel".into(), AMQPValue::Boolean(true));
    }

    /// Deletes the queue if the shovel will not run again, and the queue has neither messages nor consumers.
    pub(crate) async fn release(&self, key: &Key, outcome: Outcome) {
        if (outcome == Outcome::Finished || !self.is_shovel_defined(key))
            && let Err(error) = self.delete(key).await
        {
            tracing::warn!(
                shovel = key.name,
                vhost = self.uri.vhost,
                queue = self.queue,
                "the shovel has ended, and its auto-delete source queue remains: {error}"
            );
        }
    }

    fn is_shovel_defined(&self, key: &Key) -> bool {
        let mut shovels = self.host.assigned().into_iter().filter(|it| !matches!(it.job, Job::Link(_)));
        shovels.any(|it| it.vhost == key.vhost && it.name == key.name)
    }

    async fn delete(&self, key: &Key) -> Result<(), Error> {
        let mut client = Client::open(self.host, self.uri, &format!("Shovel {}", key.name)).await?;
        let delete = queue::Delete { queue: short_string(self.queue)?, if_unused: true, if_empty: true, nowait: false };
        client.call(CHANNEL, &AMQPClass::Queue(queue::AMQPMethod::Delete(delete))).await?;
        client.close().await
    }
}
