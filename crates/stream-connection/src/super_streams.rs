//! Super streams: an exchange with the argument `x-super-stream`, and the streams that are bound to it, which are its partitions.

use std::collections::BTreeSet;

use amqp::{AMQPValue, FieldTable, Name};
use session::{BindingSpec, Client, ExchangeSpec, Refusal};
use stream_protocol::Code;
use stream_protocol::read::{Pairs, Strings};
use topology::auth::{Permission, Resource};
use topology::integer;
use topology::{DestinationKind, NoHeaders, QueueKind, RouteSet, Topology};

use crate::calls::{code_of, queue_arguments, usable_name};
use crate::task::Connection;

/// The argument of a binding that says which partition it leads to.
const ORDER: &str = "x-stream-partition-order";

/// The partitions of an exchange, in their order.
pub fn partitions_of(topology: &Topology, exchange: &str) -> Vec<(Option<i64>, String)> {
    let streams = topology.bindings_from(exchange).filter(|binding| {
        let found = topology.find_queue(binding.destination);
        binding.destination_kind == DestinationKind::Queue && found.is_some_and(|queue| queue.kind == QueueKind::Stream)
    });
    let order = |arguments: &FieldTable| match arguments.inner().get(ORDER)? {
        AMQPValue::LongString(text) => std::str::from_utf8(text.as_bytes()).ok()?.parse().ok(),
        value => integer(value),
    };
    let mut partitions: Vec<_> =
        streams.map(|binding| (order(binding.arguments), binding.destination.to_owned())).collect();
    // Those without a place come last.
    partitions.sort_by_key(|(order, _)| (order.is_none(), *order));
    partitions
}

/// Creates the exchange and the bindings of a super stream whose streams exist.
async fn bind(client: &mut Client, name: &str, partitions: &[(String, &str)]) -> Result<(), Refusal> {
    let mut arguments = FieldTable::default();
    arguments.insert("x-super-stream".into(), AMQPValue::Boolean(true));
    let (name, kind) = (Name::new(name)?, Name::new("direct")?);
    client
        .declare_exchange(&ExchangeSpec {
            name: name.clone(),
            kind,
            durable: true,
            arguments,
            ..ExchangeSpec::default()
        })
        .await?;
    for (order, (partition, key)) in (0..).zip(partitions) {
        let mut arguments = FieldTable::default();
        arguments.insert(ORDER.into(), AMQPValue::LongLongInt(order));
        let (source, destination, key) = (name.clone(), Name::new(partition)?, Name::new(key)?);
        client.bind(&BindingSpec { source, kind: DestinationKind::Queue, destination, key, arguments }).await?;
    }
    Ok(())
}

impl Connection {
    pub(crate) async fn create_super_stream(
        &mut self,
        name: &str,
        partitions: Strings<'_>,
        binding_keys: Strings<'_>,
        said: Pairs<'_>,
    ) -> Code {
        let max = self.node.settings().stream.max_partitions;
        let names: Option<Vec<String>> = partitions.map(usable_name).collect();
        let (Some(name), Some(names), Some(mut arguments)) = (usable_name(name), names, queue_arguments(said)) else {
            return Code::PreconditionFailed;
        };
        let different: BTreeSet<&String> = names.iter().collect();
        if names.len() != binding_keys.len() || different.len() != names.len() || names.len() > max {
            return Code::PreconditionFailed;
        }
        let is_taken = {
            let topology = self.vhost().read();
            topology.find_exchange(&name).is_some() || names.iter().any(|name| topology.find_queue(name).is_some())
        };
        if is_taken {
            return Code::StreamExists;
        }
        let locator = "x-queue-leader-locator";
        if !arguments.inner().contains_key(locator) {
            arguments.insert(locator.into(), AMQPValue::LongString("balanced".into()));
        }
        let partitions: Vec<(String, &str)> = names.into_iter().zip(binding_keys).collect();
        let made = self.make_super_stream(&name, &partitions, &arguments).await;
        if made != Code::Ok {
            // Nothing stays of it.
            self.delete_parts(&name, partitions.iter().map(|(partition, _)| partition.as_str())).await;
        }
        made
    }

    async fn make_super_stream(&self, name: &str, partitions: &[(String, &str)], arguments: &FieldTable) -> Code {
        for (partition, _) in partitions {
            if let Err(code) = self.declare(partition, arguments.clone()).await {
                return code;
            }
        }
        let Ok(mut client) = self.declarer() else { return Code::InternalError };
        bind(&mut client, name, partitions).await.map_or_else(
            |refusal| {
                tracing::warn!(connection = %self.log_name(), super_stream = name, "cannot create a super stream: {refusal}");
                code_of(&refusal)
            },
            |()| Code::Ok,
        )
    }

    pub(crate) async fn delete_super_stream(&mut self, name: &str) -> Code {
        if !self.may(Resource::Exchange(name), Permission::Configure).await {
            return Code::AccessRefused;
        }
        let partitions = {
            let topology = self.vhost().read();
            topology.find_exchange(name).map(|_| partitions_of(&topology, name))
        };
        let Some(partitions) = partitions else { return Code::StreamDoesNotExist };
        for (_, partition) in &partitions {
            if !self.may(Resource::Queue(partition), Permission::Configure).await {
                return Code::AccessRefused;
            }
        }
        self.delete_parts(name, partitions.iter().map(|(_, partition)| partition.as_str())).await
    }

    /// The exchange goes last, so that an interrupted deletion can be repeated.
    async fn delete_parts(&self, name: &str, partitions: impl Iterator<Item = &str>) -> Code {
        for partition in partitions {
            // A failed creation may not have reached this partition.
            let code = self.delete(partition).await;
            if !matches!(code, Code::Ok | Code::StreamDoesNotExist) && self.find(partition).is_some() {
                return code;
            }
        }
        if let Ok(mut client) = self.declarer()
            && let Some(Err(refusal)) = self.unless_disconnected(client.delete_exchange(name, false)).await
        {
            tracing::warn!(connection = %self.log_name(), exchange = name, "cannot delete the exchange of a super stream: {refusal}");
        }
        Code::Ok
    }

    /// The partitions to which messages with this key go.
    pub(crate) async fn route(&self, routing_key: &str, super_stream: &str) -> Result<Vec<String>, Code> {
        if !self.may(Resource::Exchange(super_stream), Permission::Write).await {
            return Err(Code::AccessRefused);
        }
        let names: Vec<String> = {
            let topology = self.vhost().read();
            topology.find_exchange(super_stream).ok_or(Code::StreamDoesNotExist)?;
            let mut routes = RouteSet::new();
            topology.route_internally(super_stream, &[routing_key], &NoHeaders, &mut routes);
            let streams = routes.as_slice().iter().filter(|queue| queue.kind == QueueKind::Stream);
            streams.map(|queue| queue.name.to_string()).collect()
        };
        for name in &names {
            if !self.may(Resource::Queue(name), Permission::Write).await {
                return Err(Code::AccessRefused);
            }
        }
        Ok(names)
    }

    pub(crate) async fn partitions(&self, super_stream: &str) -> Result<Vec<String>, Code> {
        if !self.may_read_or_write(Resource::Exchange(super_stream)).await {
            return Err(Code::AccessRefused);
        }
        let partitions = {
            let topology = self.vhost().read();
            topology.find_exchange(super_stream).ok_or(Code::StreamDoesNotExist)?;
            partitions_of(&topology, super_stream)
        };
        let names: Vec<String> = partitions.into_iter().map(|(_, name)| name).collect();
        for name in &names {
            if !self.may_read_or_write(Resource::Queue(name)).await {
                return Err(Code::AccessRefused);
            }
        }
        Ok(names)
    }

    /// Which partition of a super stream a stream is: by its binding, or by the number at the end of its name.
    pub(crate) fn partition_index(&self, super_stream: &str, stream: &str) -> Option<usize> {
        let topology = self.vhost().read();
        let (order, _) = partitions_of(&topology, super_stream).into_iter().find(|(_, name)| name == stream)?;
        let named = || stream.rsplit_once('-').and_then(|(_, number)| number.parse().ok());
        usize::try_from(order.or_else(named)?).ok()
    }
}
