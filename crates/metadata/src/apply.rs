//! What a change does to a topology.
//!
//! Durable things change here and nowhere else, and what becomes of them follows from the changes alone: only durable things are looked
//! at, never those in memory, which are not there any more when the changes are applied again after a restart. Arguments and
//! names were checked before the change was written, by the rules of that day, and are not checked again.

use std::sync::Arc;

use amqp::{Exception, FieldTable, MethodId};
use queue::QueueId;
use topology::{
    ConnectionId, Declared, ExchangeDeclare, ExchangeKind, Presence, QueueDeclare, QueueLocation, QueueRecord, Topology,
};

use crate::cluster_op::{ClusterOp, OwnerNode};
use crate::op::{Binding, DeclareQueue, Op};

/// No owner: durable things belong to no connection.
const NOBODY: ConnectionId = ConnectionId(0);

/// Whether a change that was not refused changed anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// It did.
    Changed,
    /// All was as wanted already.
    Unchanged,
}

/// Applies a change.
///
/// # Errors
/// What the client is told that asked for it. Nothing changed then.
pub(crate) fn apply(
    topology: &mut Topology,
    op: &Op,
    created: &mut dyn FnMut(&Arc<QueueRecord>),
) -> Result<Applied, Exception> {
    let before = topology.version();
    match op {
        Op::DeclareExchange { name, kind, auto_delete, internal, arguments } => {
            declare_exchange(topology, *kind, name, *auto_delete, *internal, arguments)?;
        }
        Op::DeleteExchange { name, if_unused } => {
            if is_durable_exchange(topology, name) {
                // Bindings that end in memory do not count: while the change was on its way there were none, and none could be made.
                let in_use = *if_unused && topology.is_durable_source(name);
                topology.check_delete_exchange(name, in_use)?;
                topology.delete_exchange(name, false)?;
            }
        }
        Op::BindQueue(binding) => {
            check_source(topology, binding, MethodId::QUEUE_BIND)?;
            if !topology.find_queue(&binding.destination).is_some_and(|record| record.durable) {
                return Err(topology.no_queue(&binding.destination, MethodId::QUEUE_BIND));
            }
            let Binding { destination, source, routing_key, arguments } = binding;
            topology.bind_queue(destination, source, routing_key, arguments, NOBODY)?;
        }
        Op::UnbindQueue(binding) => {
            let Binding { destination, source, routing_key, arguments } = binding;
            let found = topology.check_unbind_queue(destination, source, routing_key, arguments, NOBODY)?;
            if found.is_some_and(|place| place.durable) {
                topology.unbind_queue(destination, source, routing_key, arguments, NOBODY)?;
            }
        }
        Op::BindExchange(binding) => {
            check_source(topology, binding, MethodId::EXCHANGE_BIND)?;
            if !is_durable_exchange(topology, &binding.destination) {
                return Err(topology.no_exchange(&binding.destination, MethodId::EXCHANGE_BIND));
            }
            let Binding { destination, source, routing_key, arguments } = binding;
            topology.bind_exchange(destination, source, routing_key, arguments)?;
        }
        Op::UnbindExchange(binding) => {
            let Binding { destination, source, routing_key, arguments } = binding;
            let found = topology.check_unbind_exchange(destination, source, routing_key, arguments)?;
            if found.is_some_and(|place| place.durable) {
                topology.unbind_exchange(destination, source, routing_key, arguments)?;
            }
        }
        Op::DeclareQueue(declare) => declare_queue(topology, declare, created)?,
        Op::DeclareDelays { id, shard, exchange } => {
            topology.create_delays(exchange, *id, *shard).iter().for_each(created);
        }
        Op::DeleteQueue { id } => {
            topology.delete_queue(*id);
        }
        // A node that is alone does not write these.
        Op::Cluster(_) | Op::RecreateQueue { .. } => {}
        Op::Admin(_) => unreachable!("changes of the directory are applied to it"),
    }
    Ok(if topology.version() == before { Applied::Unchanged } else { Applied::Changed })
}

fn is_durable_exchange(topology: &Topology, name: &str) -> bool {
    topology.find_exchange(name).is_some_and(|exchange| exchange.durable)
}

fn check_source(topology: &Topology, binding: &Binding, method: MethodId) -> Result<(), Exception> {
    if is_durable_exchange(topology, &binding.source) {
        return Ok(());
    }
    Err(topology.no_exchange(&binding.source, method))
}

fn declare_exchange(
    topology: &mut Topology,
    kind: ExchangeKind,
    name: &str,
    auto_delete: bool,
    internal: bool,
    arguments: &FieldTable,
) -> Result<(), Exception> {
    let kind_name = kind.name();
    let declare =
        ExchangeDeclare { name, kind: kind_name, passive: false, durable: true, auto_delete, internal, arguments };
    if topology.find_exchange(name).is_some() {
        // Another declare of the name was written first.
        let presence = topology.check_declare_exchange(&declare)?;
        debug_assert_eq!(presence, Presence::There);
    } else {
        topology.create_exchange(kind, &declare);
    }
    Ok(())
}

fn durable_request(declare: &DeclareQueue) -> QueueDeclare<'_> {
    QueueDeclare {
        name: &declare.name,
        server_named: false,
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: declare.auto_delete,
        arguments: &declare.arguments,
        connection: NOBODY,
    }
}

fn declare_queue(
    topology: &mut Topology,
    declare: &DeclareQueue,
    created: &mut dyn FnMut(&Arc<QueueRecord>),
) -> Result<(), Exception> {
    let request = durable_request(declare);
    if topology.find_queue(&declare.name).is_some() {
        let declared = topology.check_declare_queue(&request)?;
        debug_assert!(matches!(declared, Declared::Existing(_)));
    } else {
        created(&topology.create_queue(declare.id, QueueLocation::Durable(declare.shard), &request));
    }
    Ok(())
}

/// Applies a change in a cluster, where all that is in a topology comes from the log. Returns the queues that went by it as well.
///
/// A new queue gets the identity `durable_id` or `local_id`. `location_of` locates the in-memory queues of an owner node.
///
/// # Errors
/// As `apply`.
pub fn apply_in_cluster(
    topology: &mut Topology,
    op: &Op,
    durable_id: QueueId,
    local_id: QueueId,
    location_of: &dyn Fn(&OwnerNode) -> QueueLocation,
    created: &mut dyn FnMut(&Arc<QueueRecord>, Option<&OwnerNode>),
) -> Result<(Applied, Vec<Arc<QueueRecord>>), Exception> {
    let before = topology.version();
    let mut gone = Vec::new();
    // Who asked was allowed to: the queue's owner, if it has one.
    let owner = |topology: &Topology, queue: &str| {
        topology.find_queue(queue).and_then(|record| record.exclusive_owner).unwrap_or(NOBODY)
    };
    match op {
        Op::DeclareExchange { name, kind, auto_delete, internal, arguments } => {
            declare_in_cluster(topology, *kind, name, true, *auto_delete, *internal, arguments)?;
        }
        Op::DeleteExchange { name, if_unused } => topology.delete_exchange(name, *if_unused)?,
        Op::BindQueue(Binding { destination, source, routing_key, arguments }) => {
            let owner = owner(topology, destination);
            topology.bind_queue(destination, source, routing_key, arguments, owner)?;
        }
        Op::UnbindQueue(Binding { destination, source, routing_key, arguments }) => {
            let owner = owner(topology, destination);
            topology.unbind_queue(destination, source, routing_key, arguments, owner)?;
        }
        Op::BindExchange(Binding { destination, source, routing_key, arguments }) => {
            topology.bind_exchange(destination, source, routing_key, arguments)?;
        }
        Op::UnbindExchange(Binding { destination, source, routing_key, arguments }) => {
            topology.unbind_exchange(destination, source, routing_key, arguments)?;
        }
        Op::DeclareQueue(declare) => {
            let declare = DeclareQueue { id: durable_id, ..declare.clone() };
            declare_queue(topology, &declare, &mut |record| created(record, None))?;
        }
        Op::RecreateQueue { previous, declare } => {
            let (location, request) = (QueueLocation::Durable(declare.shard), durable_request(declare));
            match topology.find_queue(&declare.name).cloned() {
                None => created(&topology.create_queue(durable_id, location, &request), None),
                Some(record) if record.id == *previous => {
                    created(&topology.recreate_queue(&record, durable_id, location, &request)?, None);
                    gone.push(record);
                }
                Some(_) => {}
            }
        }
        Op::DeclareDelays { shard, exchange, .. } => {
            topology.create_delays(exchange, durable_id, *shard).iter().for_each(|it| created(it, None));
        }
        Op::DeleteQueue { id } => gone.extend(topology.delete_queue(*id)),
        Op::Cluster(change) => match &**change {
            ClusterOp::DeclareExchange { name, kind, auto_delete, internal, arguments } => {
                declare_in_cluster(topology, *kind, name, false, *auto_delete, *internal, arguments)?;
            }
            ClusterOp::DeclareQueue { declare, home, owner } => {
                let request = QueueDeclare {
                    name: &declare.name,
                    server_named: true,
                    passive: false,
                    durable: false,
                    exclusive: owner.is_some(),
                    auto_delete: declare.auto_delete,
                    arguments: &declare.arguments,
                    connection: owner.unwrap_or(NOBODY),
                };
                if topology.find_queue(&declare.name).is_some() {
                    topology.check_declare_queue(&request)?;
                } else {
                    created(&topology.create_queue(local_id, location_of(home), &request), Some(home));
                }
            }
            _ => {}
        },
        Op::Admin(_) => unreachable!("changes of the directory are applied to it"),
    }
    delete_used_up(topology);
    gone.extend(topology.take_orphans());
    let applied = if topology.version() == before { Applied::Unchanged } else { Applied::Changed };
    Ok((applied, gone))
}

/// Durable exchanges that were used up go at once: nothing that the log does not know can be bound to them.
pub fn delete_used_up(topology: &mut Topology) {
    loop {
        let used_up = topology.take_used_up();
        if used_up.is_empty() {
            return;
        }
        for name in used_up {
            // One that another took along is gone already.
            let _ = topology.delete_exchange(&name, false);
        }
    }
}

fn declare_in_cluster(
    topology: &mut Topology,
    kind: ExchangeKind,
    name: &str,
    durable: bool,
    auto_delete: bool,
    internal: bool,
    arguments: &FieldTable,
) -> Result<(), Exception> {
    let declare =
        ExchangeDeclare { name, kind: kind.name(), passive: false, durable, auto_delete, internal, arguments };
    topology.declare_exchange(&declare)
}
