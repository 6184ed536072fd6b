//! AMQP operations for the HTTP API and the CLI. Those that read or remove data are added to the audit trail.

use node::audit::{Actor, Record};
use queue::Outcome;
use session::{BindingSpec, ExchangeSpec, Got, QueueSpec, Refusal};

use crate::audit;

/// A [`session::Client`] with an actor. Each method fails as the AMQP operation does.
pub struct Client {
    pub(crate) session: session::Client,
    pub(crate) actor: Actor,
    pub(crate) vhost: String,
}

impl Client {
    /// Declares a queue.
    pub async fn declare_queue(&mut self, spec: &QueueSpec) -> Result<(), Refusal> {
        self.session.declare_queue(spec).await
    }

    /// Deletes a queue.
    pub async fn delete_queue(&mut self, name: &str, if_unused: bool, if_empty: bool) -> Result<(), Refusal> {
        let record = self.actor.record("queue.delete", &self.vhost, name);
        let (record, messages) = checked(record, self.session.delete_queue(name, if_unused, if_empty).await)?;
        record.with("messages", messages).succeeded();
        Ok(())
    }

    /// Removes the ready messages of a queue.
    pub async fn purge_queue(&mut self, name: &str) -> Result<(), Refusal> {
        let record = self.actor.record("queue.purge", &self.vhost, name);
        let (record, messages) = checked(record, self.session.purge_queue(name).await)?;
        record.with("messages", messages).succeeded();
        Ok(())
    }

    /// Declares an exchange.
    pub async fn declare_exchange(&mut self, spec: &ExchangeSpec) -> Result<(), Refusal> {
        self.session.declare_exchange(spec).await
    }

    /// Deletes an exchange.
    pub async fn delete_exchange(&mut self, name: &str, if_unused: bool) -> Result<(), Refusal> {
        let record = self.actor.record("exchange.delete", &self.vhost, name);
        checked(record, self.session.delete_exchange(name, if_unused).await).map(|(record, ())| record.succeeded())
    }

    /// Creates a binding.
    pub async fn bind(&mut self, spec: &BindingSpec) -> Result<(), Refusal> {
        self.session.bind(spec).await
    }

    /// Removes a binding.
    pub async fn unbind(&mut self, spec: &BindingSpec) -> Result<(), Refusal> {
        let record = self.actor.record("binding.delete", &self.vhost, &spec.destination);
        let record = record.with("exchange", &*spec.source).with("routing_key", &*spec.key);
        checked(record, self.session.unbind(spec).await).map(|(record, ())| record.succeeded())
    }

    /// See [`session::Client::publish`].
    pub async fn publish(
        &mut self,
        exchange: &str,
        key: &str,
        properties: &[u8],
        body: &[u8],
    ) -> Result<bool, Refusal> {
        self.session.publish(exchange, key, properties, body).await
    }

    /// See [`session::Client::get`].
    pub async fn get(
        &mut self,
        queue: &str,
        count: usize,
        outcome: Outcome,
        receive: impl FnMut(Got),
    ) -> Result<usize, Refusal> {
        let settlement = match outcome {
            Outcome::Ack => "ack",
            Outcome::Requeue | Outcome::Fail => "requeue",
            Outcome::Discard => "reject",
        };
        let record = self.actor.record("messages.get", &self.vhost, queue).with("settlement", settlement);
        let (record, messages) = checked(record, self.session.get(queue, count, outcome, receive).await)?;
        match messages {
            0 => record.discard(),
            count => record.with("messages", count).succeeded(),
        }
        Ok(messages)
    }
}

/// Ends the record if the operation has failed.
fn checked<T>(record: Record, result: Result<T, Refusal>) -> Result<(Record, T), Refusal> {
    match result {
        Ok(value) => Ok((record, value)),
        Err(refusal) => {
            audit::failed(record, refusal.exception());
            Err(refusal)
        }
    }
}
