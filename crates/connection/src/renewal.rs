//! `connection.update-secret`: the login of a living connection goes on with a new token.

use std::sync::Arc;

use amqp::methods::AMQPClass;
use amqp::methods::connection::{AMQPMethod, UpdateSecretOk};
use amqp::{Exception, MethodId, ReplyCode};
use auth_backends::Question;
use inboxes::Event;
use node::logins::{self, Authority};
use queue::{ConsumerId, Op};
use topology::auth::{LoginError, Permission, Resource, User};

use crate::permissions::about;
use crate::session::{Phase, Session};

impl Session {
    /// A password was right when the user logged in, and any other one is taken, as by RabbitMQ. Tokens are checked, because they expire.
    pub(crate) fn update_secret(&mut self, secret: &[u8]) {
        self.stalled = Some(0);
        if Authority::of(self.user()).is_none_or(|authority| authority.identity.expires_at().is_none()) {
            return self.handle.mailbox.send(Event::Renewed(Ok(None)));
        }
        let (user, handle, secret) = (Arc::clone(self.user()), Arc::clone(&self.handle), secret.to_vec());
        logins::in_background(async move {
            let renewed = logins::renew(&user, &secret).await;
            handle.mailbox.send(Event::Renewed(renewed));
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
                    self.user = Some(user);
                    self.note_end_of_login();
                    // What the old token allowed may be more.
                    self.answers = None;
                    self.look_at_consumers();
                }
                self.send(0, AMQPClass::Connection(AMQPMethod::UpdateSecretOk(UpdateSecretOk {})));
            }
            Err(refused) => {
                tracing::warn!(connection = %self.log_name(), "new secret refused: {refused}");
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
            Some((*local, about(self.vhost().name(), Resource::Queue(&queue.name), Permission::Read)))
        });
        let consumers: Vec<(u32, Question)> = consumers.collect();
        drop(topology);
        if consumers.is_empty() {
            return;
        }
        let (user, handle) = (Arc::clone(self.user()), Arc::clone(&self.handle));
        logins::in_background(async move {
            let Some(authority) = Authority::of(&user) else { return };
            for (consumer, question) in consumers {
                if !authority.ask(&question).await.unwrap_or(false) {
                    handle.mailbox.send(Event::Forbidden { consumer });
                }
            }
        });
    }
}
