//! All that is durable in all virtual hosts, as changes that make it anew.
//!
//! | bytes | field |
//! |---|---|
//! | 1 | format version of the changes behind, as in an entry |
//! | 8 | index of the last entry that is contained |
//! | .. | changes |
//!
//! First come the virtual hosts, users, permissions and parameters, then what is in the virtual hosts. Of each virtual host first the exchanges, then the queues, oldest first, then the bindings, oldest first: each change finds what it
//! refers to. The file around it, with its checksums, is `storage::Snapshots`'.

use bytes::{Bytes, BytesMut};
use queue::QueueId;
use rustc_hash::FxHashMap;
use storage::Index;
use topology::auth::Permission;
use topology::{BindingView, DestinationKind, QueueRecord, ShardId, Topology};

use crate::admin_op::{AdminOp, VhostInfo};
use crate::cluster_op::{ClusterOp, OwnerNode};
use crate::directory::Directory;
use crate::op::{Binding, Change, Changes, DeclareQueue, ENTRY_FORMAT, Input, Op, OpError, check_format};

/// The name of the metadata's snapshots.
pub(crate) const NAME: &str = "metadata";

/// A snapshot in the making.
pub struct Builder {
    out: BytesMut,
}

impl Builder {
    /// Of the state after this entry.
    pub fn new(applied: Index) -> Self {
        let mut out = BytesMut::from(&[ENTRY_FORMAT][..]);
        out.extend_from_slice(&applied.0.to_le_bytes());
        Self { out }
    }

    /// Adds all that is in a directory. Users come before their permissions and parameters, policies before what they count for.
    pub fn add_directory(&mut self, directory: &Directory) {
        let mut put = |vhost: &str, op: AdminOp| Change { vhost: vhost.into(), op: op.into() }.encode(&mut self.out);
        let mut vhosts = directory.vhosts();
        vhosts.sort_unstable_by(|a, b| a.name().cmp(b.name()));
        for vhost in &vhosts {
            put(vhost.name(), AdminOp::PutVhost(vhost.info().as_deref().map_or_else(VhostInfo::default, Clone::clone)));
        }
        let access = directory.access();
        for user in access.users() {
            let (name, password, tags) = (user.name().into(), user.password().cloned(), user.tags().to_vec());
            put("", AdminOp::PutUser { name, password, tags });
        }
        for (user, vhost, permissions) in access.all_permissions() {
            let pattern = |permission| permissions.pattern(permission).as_str().into();
            let [configure, write, read] = [Permission::Configure, Permission::Write, Permission::Read].map(pattern);
            put(vhost, AdminOp::SetPermissions { user: user.into(), configure, write, read });
        }
        for (user, vhost, exchange, permissions) in access.all_topic_permissions() {
            let (write, read) = (permissions.write().as_str().into(), permissions.read().as_str().into());
            put(vhost, AdminOp::SetTopicPermissions { user: user.into(), exchange: exchange.into(), write, read });
        }
        drop(access);
        for (vhost, component, name, value) in directory.parameters().iter() {
            let value = value.to_string().into();
            put(vhost, AdminOp::SetParameter { component: component.into(), name: name.into(), value });
        }
        for vhost in vhosts {
            self.add(&vhost.read());
        }
    }

    /// Adds what is durable in a virtual host.
    pub(crate) fn add(&mut self, topology: &Topology) {
        let vhost: Box<str> = topology.vhost().into();
        let mut put = |op: Op| Change { vhost: vhost.clone(), op }.encode(&mut self.out);
        for exchange in topology.durable_exchanges() {
            put(Op::DeclareExchange {
                name: exchange.name.as_ref().into(),
                kind: exchange.kind,
                auto_delete: exchange.auto_delete,
                internal: exchange.internal,
                arguments: exchange.declared_arguments(),
            });
        }
        let shard_of = |queue: &QueueRecord| queue.location.shard().expect("a durable queue is on a durable shard");
        for first in topology.first_delays() {
            let (id, shard) = (first.id, shard_of(first));
            put(Op::DeclareDelays { id, shard, exchange: first.name.as_ref().into() });
        }
        for queue in topology.queues().filter(|queue| queue.durable) {
            put(Op::DeclareQueue(DeclareQueue {
                id: queue.id,
                shard: shard_of(queue),
                name: queue.name.as_ref().into(),
                auto_delete: queue.auto_delete,
                arguments: queue.stored_arguments(),
            }));
            changes_since_declaration(queue).for_each(&mut put);
        }
        for binding in topology.durable_bindings() {
            put(match binding.destination_kind {
                DestinationKind::Queue => Op::BindQueue(copy(binding)),
                DestinationKind::Exchange => Op::BindExchange(copy(binding)),
            });
        }
    }

    /// Adds what lives in memory, of which a cluster's log knows. Comes behind the directory.
    pub fn add_transient(&mut self, directory: &Directory, homes: &FxHashMap<QueueId, OwnerNode>) {
        for vhost in directory.vhosts() {
            let topology = vhost.read();
            let mut put = |op: Op| Change { vhost: topology.vhost().into(), op }.encode(&mut self.out);
            for exchange in topology.exchanges().filter(|exchange| !exchange.durable) {
                let change = ClusterOp::DeclareExchange {
                    name: exchange.name.as_ref().into(),
                    kind: exchange.kind,
                    auto_delete: exchange.auto_delete,
                    internal: exchange.internal,
                    arguments: exchange.declared_arguments(),
                };
                put(change.into());
            }
            for queue in topology.queues().filter(|queue| !queue.durable) {
                let Some(home) = homes.get(&queue.id) else { continue };
                let declare = DeclareQueue {
                    id: queue.id,
                    shard: ShardId::default(),
                    name: queue.name.as_ref().into(),
                    auto_delete: queue.auto_delete,
                    arguments: queue.stored_arguments(),
                };
                put(ClusterOp::DeclareQueue { declare, home: *home, owner: queue.exclusive_owner }.into());
                changes_since_declaration(queue).for_each(&mut put);
            }
            // Those of durable things are there already: to make one again changes nothing.
            for binding in topology.bindings() {
                put(match binding.destination_kind {
                    DestinationKind::Queue => Op::BindQueue(copy(binding)),
                    DestinationKind::Exchange => Op::BindExchange(copy(binding)),
                });
            }
        }
    }

    /// Adds the former dead letter routes. Comes after all queues, and requires `FeatureLevel::FORMER_ROUTES`.
    pub fn add_former_routes(&mut self, directory: &Directory) {
        for vhost in directory.vhosts() {
            for queue in vhost.read().queues() {
                let Some(route) = queue.former_route.as_deref().cloned() else { continue };
                let op = AdminOp::FormerRoute { name: queue.name.as_ref().into(), route };
                Change { vhost: vhost.name().into(), op: op.into() }.encode(&mut self.out);
            }
        }
    }

    /// Adds MQTT sessions, wills and retained messages. Comes after the directory.
    pub fn add_mqtt(&mut self, directory: &Directory) {
        for vhost in directory.vhosts() {
            for op in vhost.mqtt().to_ops() {
                Change { vhost: vhost.name().into(), op: op.into() }.encode(&mut self.out);
            }
        }
    }

    /// The bytes to store.
    pub fn finish(self) -> Bytes {
        self.out.freeze()
    }
}

/// The changes that follow the declaration of a queue with its current arguments.
fn changes_since_declaration(queue: &QueueRecord) -> impl Iterator<Item = Op> {
    let name = || Box::from(&*queue.name);
    let update = |previous| AdminOp::UpdateQueue { name: name(), arguments: (*queue.arguments).clone(), previous };
    let pause = queue.is_paused.then(|| AdminOp::SetQueuePaused { name: name(), is_paused: true });
    queue.previous_arguments.clone().map(update).into_iter().chain(pause).map(Op::from)
}

fn copy(binding: BindingView<'_>) -> Binding {
    Binding {
        destination: binding.destination.into(),
        source: binding.source.into(),
        routing_key: binding.routing_key.into(),
        arguments: binding.arguments.clone(),
    }
}

/// Reads a snapshot: its format, the index of the last entry that it contains, and the changes.
///
/// # Errors
/// A newer format, or no snapshot.
pub fn decode(contents: &[u8]) -> Result<(u8, Index, Changes<'_>), OpError> {
    let mut input = Input(contents);
    let version = input.u8()?;
    check_format(version)?;
    let applied = Index(input.u64()?);
    Ok((version, applied, Changes(input.0)))
}
