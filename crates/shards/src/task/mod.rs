//! The task of a shard whose leader can be another node: a forwarder, and a replica if this node stores the shard.

mod deadline;
pub(crate) mod durable_shard;
pub(crate) mod remote_memory;
mod turn_watch;

use std::sync::Arc;
use std::time::Duration;

use cluster::MemberId;
use inboxes::{ClientInput, Connections, Event, ReplicaInput, ShardInput, ShardSlot};
use parking_lot::{Mutex, MutexGuard};
use queue::{Batch, Delivery, GetReply, Reply};
use runtime::background;
use tokio::sync::oneshot;

use crate::clients::Clients;
use crate::context::ShardContext;
use crate::environment::NodeEnvironment;
use crate::forwarder::node_stop;
use crate::replica::Replica;

/// A turn is shorter than this. After a longer wait for the lock, its holder may be waiting for the disk.
const LONG_LOCK_WAIT: Duration = Duration::from_millis(10);

/// Locks the state of a shard. During a long wait, the worker's other tasks continue on another thread.
pub(crate) fn lock_shard<T>(shard: &Mutex<T>) -> MutexGuard<'_, T> {
    shard.try_lock_for(LONG_LOCK_WAIT).unwrap_or_else(|| background::in_place(|| shard.lock()))
}

struct ShardTask {
    context: Arc<ShardContext>,
    slot: ShardSlot,
    clients: Clients,
    replica: Option<Replica>,
    /// The responses to [`ClientInput::AwaitDetachments`], while a detachment is pending.
    detached: Vec<oneshot::Sender<()>>,
}

impl ShardTask {
    fn new(context: Arc<ShardContext>, slot: ShardSlot) -> Self {
        let clients = Clients::new(slot, context.peers().incarnation());
        Self { context, slot, clients, replica: None, detached: Vec::new() }
    }

    fn turn(&mut self, inputs: Vec<ShardInput>) {
        match &mut self.replica {
            Some(replica) => replica.begin_turn(&mut self.clients),
            None => drop(self.context.take_changed_settings(self.slot)),
        }
        inputs.into_iter().for_each(|input| self.receive(input));
        self.end_turn();
    }

    /// When the shard needs a turn even without input.
    fn next_timer(&self) -> Option<u64> {
        self.replica.as_ref()?.next_timer()
    }

    fn receive(&mut self, input: ShardInput) {
        let (clients, env) = (&mut self.clients, NodeEnvironment::new(&self.context, self.slot));
        match (input, &mut self.replica) {
            (ShardInput::Client(input), _) => self.receive_from_client(input),
            (ShardInput::FromLeader { from, session, mut events }, replica) => {
                events.iter_mut().for_each(|(_, event)| share_message(event, &self.context));
                match replica.as_ref().filter(|replica| replica.is_leader()) {
                    Some(replica) => {
                        replica.deliver_settled(clients.forwarder.keep_unclaimed(events), &mut clients.connections);
                    }
                    None => clients.forwarder.receive(from, session, events, &mut clients.connections, &env),
                }
            }
            (ShardInput::Link { member, is_up }, replica) => {
                if let Some(replica) = replica {
                    replica.link_changed(member, is_up, clients);
                }
                if is_up && clients.forwarder.leader() == Some(member) {
                    self.connect(member);
                }
            }
            (ShardInput::LeaderAnnounced { term, leader }, replica) => {
                if clients.note_announcement(term, leader) && !replica.as_ref().is_some_and(Replica::is_leader) {
                    self.connect(leader);
                }
            }
            (ShardInput::Recovered(term), replica) => {
                if clients.note_leader_term(term) && !replica.as_ref().is_some_and(Replica::is_leader) {
                    clients.connect(None, &env);
                }
            }
            (ShardInput::Leader(input), Some(replica)) => replica.receive_forwarded(input, clients),
            (ShardInput::FailedLetters(letters), Some(replica)) => replica.park_letters(letters),
            (ShardInput::Query(query), Some(replica)) => replica.answer(query, &mut clients.connections),
            (ShardInput::Replica(input), Some(replica)) => replica.receive(input, clients),
            (ShardInput::Wake, Some(replica)) => replica.wake(clients),
            // The barrier fails, but its connection still waits for the batch.
            (ShardInput::Replica(ReplicaInput::ReadBarrier(batch, _)), None) => clients.forwarder.submit(*batch),
            (_, None) => {}
        }
    }

    fn receive_from_client(&mut self, input: ClientInput) {
        let Clients { forwarder, connections, .. } = &mut self.clients;
        match input {
            ClientInput::Batch(mut batch) => {
                forwarder.requeue_unseen(&mut batch, connections);
                node_stop::mark(&mut batch, || {
                    let is_durable = self.context.table().shard_id(self.slot).is_some();
                    is_durable && self.context.groups().is_draining(self.context.peers().me())
                });
                batch.logs_rejections = self.context.all_log_rejections();
                forwarder.submit(batch);
            }
            ClientInput::OpsOfEpoch(epoch, _) if epoch < connections.epoch => {}
            ClientInput::Ops(ops) | ClientInput::OpsOfEpoch(_, ops) => {
                // An in-memory shard finds the node for a completion by the connection, so two nodes must not use the same one.
                let is_durable = self.context.table().shard_id(self.slot).is_some();
                let connection = if is_durable { 0 } else { Connections::reserved_id(forwarder.incarnation()) };
                forwarder.submit(Batch { connection, ops, ..Batch::default() })
            }
            ClientInput::Register(handle) => connections.register(handle),
            ClientInput::Unregister(connection) => self.unregister(connection),
            ClientInput::Limit(consumer, share) => forwarder.limit(consumer, share, connections),
            ClientInput::AwaitDetachments(done) => {
                self.detached.retain(|it| !it.is_closed());
                self.detached.push(done);
            }
        }
    }

    /// Removes a connection of this node, after its batches have gone to the leader.
    fn unregister(&mut self, connection: u64) {
        let (clients, env) = (&mut self.clients, NodeEnvironment::new(&self.context, self.slot));
        match &mut self.replica {
            Some(replica) if replica.is_leader() => replica.serve_own(clients),
            _ => clients.forwarder.send_new(&env),
        }
        clients.forwarder.close_connection(connection, &env);
        match &mut self.replica {
            Some(replica) => replica.dispatch(clients),
            None => clients.connections.flush_local(),
        }
        clients.connections.unregister(connection);
    }

    /// Begins a forwarding session.
    fn connect(&mut self, leader: MemberId) {
        self.clients.connect(Some(leader), &NodeEnvironment::new(&self.context, self.slot));
    }

    fn end_turn(&mut self) {
        let (clients, env) = (&mut self.clients, NodeEnvironment::new(&self.context, self.slot));
        if !self.replica.as_ref().is_some_and(Replica::is_leader) {
            clients.forwarder.limit_messages(self.context.outages().message_limit(self.slot), &clients.connections);
            clients.forwarder.send_new(&env);
            clients.forwarder.end_turn(&mut clients.connections, &env);
        }
        match &mut self.replica {
            Some(replica) => replica.end_turn(clients),
            None => clients.connections.flush_local(),
        }
        if !self.detached.is_empty() && !clients.forwarder.has_pending_detach() {
            self.detached.drain(..).for_each(|done| _ = done.send(()));
        }
        self.deliver_unclaimed();
    }

    /// Passes on the late deliveries whose consumers have been told that they are attached.
    fn deliver_unclaimed(&mut self) {
        let Clients { forwarder, connections, .. } = &mut self.clients;
        // A turn on the log thread can leave a reply to the task.
        let events = if connections.is_inline { Vec::new() } else { forwarder.take_unclaimed() };
        if events.is_empty() {
            return;
        }
        match self.replica.as_ref().filter(|replica| replica.is_leader()) {
            Some(replica) => replica.deliver_settled(forwarder.keep_unclaimed(events), connections),
            None => forwarder.deliver_settled(events, connections),
        }
        connections.flush_local();
    }
}

/// Counts the message of an event from another node. A large one shares the memory of an equal message that has arrived before.
#[inline]
fn share_message(event: &mut Event, context: &ShardContext) {
    if let Event::Deliver(Delivery { message, .. })
    | Event::Reply { reply: Reply::Get(Some(GetReply { message, .. })), .. } = event
        && message.len() >= runtime::MIN_INTERNED_BYTES
    {
        message.wrap(|bytes| context.memory().intern(bytes));
    }
}
