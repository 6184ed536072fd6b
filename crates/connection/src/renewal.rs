//! Credentials that expire: closing the connection in time, and replacing the token with `connection.update-secret`.

use std::sync::Arc;

use amqp::methods::AMQPClass;
use amqp::methods::connection::{AMQPMethod, UpdateSecretOk};
use amqp::{Exception, MethodId, ReplyCode};
use inboxes::Event;
use queue::{ConsumerId, Op};
use topology::auth::{Access, LoginError, Permission, Resource, User};

use crate::permissions::in_background;
use crate::session::{Phase, Session};

/// RabbitMQ's reason for closing a connection whose token has expired.
const EXPIRED: &str = "credential expired";

impl Session {
    /// Sets the authenticated user and the time at which its credential expires.
    pub(crate) fn set_user(&mut self, user: Arc<User>) {
        self.expires_at = session::time_to_expiry(&user).and_then(|left| self.now.checked_add(left));
        self.user = Some(user);
    }

    /// Closes the connection if its credential has expired. This cancels all consumers.
    pub(crate) fn close_if_expired(&mut self) {
        if self.phase != Phase::Running || self.expires_at.is_none_or(|at| self.now < at) {
            return;
        }
        if self.amqp10.is_some() { self.close_expired_amqp10(EXPIRED) } else { self.shutdown(EXPIRED) }
    }

    /// Verifies a new token. As on RabbitMQ, a user who authenticated with a password may send any secret, and nothing changes.
    pub(crate) fn update_secret(&mut self, secret: &[u8]) {
        self.stalled = Some(0);
        if !session::is_renewable(self.user()) {
            return self.handle.mailbox.send(Event::Renewed(Ok(None)));
        }
        let (node, user, vhost) = (Arc::clone(&self.node), Arc::clone(self.user()), Arc::clone(self.vhost()));
        let (handle, peer, secret) = (Arc::clone(&self.handle), self.peer.ip(), secret.to_vec());
        in_background(async move {
            let renewed = session::renew(&node, &user, vhost.name(), peer, &secret).await;
            handle.mailbox.send(Event::Renewed(renewed.map(Some)));
        });
    }

    pub(crate) fn secret_is_known(&mut self, renewed: Result<Option<Arc<User>>, LoginError>) {
        self.unstall(0);
        if self.phase != Phase::Running {
            return;
        }
        match renewed {
            Ok(user) => {
                if let Some(user) = user {
                    self.set_user(user);
                    // What the old token allowed may be more.
                    self.answers = None;
                    self.look_at_consumers();
                }
                self.send(0, AMQPClass::Connection(AMQPMethod::UpdateSecretOk(UpdateSecretOk {})));
            }
            Err(refused) => {
                tracing::warn!(connection = %self.log_name(), "secret update refused: {refused}");
                let text = "New secret was refused by one of the backends";
                let code = if self.amqp10.is_some() { ReplyCode::AccessRefused } else { ReplyCode::NotAllowed };
                self.connection_exception(Exception::connection(code, text, MethodId::CONNECTION_UPDATE_SECRET));
            }
        }
    }

    /// The user may not read from the queue of a consumer any more. What it has is its to settle.
    pub(crate) fn consumer_forbidden(&mut self, local: u32) {
        let Some(consumer) = self.consumers.get(&local) else { return };
        let queue = self.vhost().read().find_queue_by_id(consumer.queue).map(|queue| queue.name.to_string());
        if self.end_forbidden_session(consumer.channel, &queue.unwrap_or_default()) {
            return;
        }
        if let Some(consumer) = self.consumers.get(&local) {
            let id = ConsumerId { connection: self.handle.id.0, local };
            let detach = Op::Detach { queue: consumer.queue, consumer: id, requeue: false, token: None };
            self.staging.op(consumer.shard, detach);
            self.consumer_cancelled(local);
        }
    }

    /// Finds out whether the user may still read from the queues that it consumes from.
    fn look_at_consumers(&mut self) {
        let topology = self.vhost().read();
        let consumers = self.consumers.iter().filter_map(|(local, consumer)| {
            let queue = topology.find_queue_by_id(consumer.queue)?;
            Some((*local, queue.name.to_string()))
        });
        let consumers: Vec<(u32, String)> = consumers.collect();
        drop(topology);
        if consumers.is_empty() {
            return;
        }
        let (node, user, vhost) = (Arc::clone(&self.node), Arc::clone(self.user()), Arc::clone(self.vhost()));
        let handle = Arc::clone(&self.handle);
        in_background(async move {
            for (consumer, queue) in consumers {
                let read = Access::Resource(Resource::Queue(&queue), Permission::Read);
                if session::authorize(&node, &user, vhost.name(), read).await.is_err() {
                    handle.mailbox.send(Event::Forbidden { consumer });
                }
            }
        });
    }
}
