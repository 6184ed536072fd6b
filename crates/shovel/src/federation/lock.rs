//! Mutual exclusion between the instances of a link. During a network partition, the upstream is all that they share.

use amqp::methods::{AMQPClass, queue};
use amqp::{FieldTable, Name};

use crate::client::{CHANNEL, Client};
use crate::error::Error;

/// An exclusive queue on the upstream. The end of the connection also releases it.
pub(super) struct UpstreamLock(Name);

impl UpstreamLock {
    /// Returns `None` if another connection holds the lock, or the upstream allows no further queue. Permissions apply to names, so
    /// the name of one of the link's exchanges needs no further permission.
    pub(super) async fn try_acquire(
        upstream: &mut Client,
        name: &Name,
        arguments: FieldTable,
    ) -> Result<Option<Self>, Error> {
        let declare =
            queue::Declare { queue: name.to_short(), exclusive: true, arguments, ..queue::Declare::default() };
        match upstream.call(CHANNEL, &AMQPClass::Queue(queue::AMQPMethod::Declare(declare))).await {
            Err(Error::Refused { .. }) => upstream.open_channel().await.map(|()| None),
            declared => declared.map(|_| Some(Self(name.clone()))),
        }
    }

    pub(super) async fn release(self, upstream: &mut Client) -> Result<(), Error> {
        let delete = queue::Delete { queue: self.0.to_short(), ..queue::Delete::default() };
        upstream.call(CHANNEL, &AMQPClass::Queue(queue::AMQPMethod::Delete(delete))).await.map(drop)
    }
}
