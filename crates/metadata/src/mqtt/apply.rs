//! Applies an [`MqttOp`] to a virtual host. A session's queues are deleted and reconfigured in the same step as the session.

use std::sync::Arc;

use topology::{QueueRecord, Topology};

use super::{
    MqttOp, MqttState, Owner, PendingWill, Retained, RetainedLimits, Session, SharedOptions, Will, client_of_queue,
    queue_expiry_ms, session_queues, shared_queue,
};
use crate::events::Cause;
use crate::{Applied, Vhost, delete_used_up};

/// Why a connection has lost its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    /// Another connection uses the same client identifier.
    TakenOver,
    /// The cluster considered the connection's node to be down.
    NodeDown,
    /// The client must connect again to learn that its session lacks subscriptions.
    Incomplete,
}

impl Eviction {
    /// The reason with which the connection is closed.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::TakenOver => "another connection with the same client ID took over the session",
            Self::NodeDown => "the session was released while this node was unreachable",
            Self::Incomplete => "the session lacks subscriptions after a merge; connect and subscribe again",
        }
    }
}

/// What a running node must do after an op.
#[derive(Debug, Default)]
pub struct Effects {
    /// Connections to close, on whichever node serves them.
    pub evicted: Vec<(u64, Eviction)>,
    /// Queues whose records were deleted.
    pub deleted: Vec<Arc<QueueRecord>>,
    /// Queues whose expiry has changed.
    pub reconfigured: Vec<Arc<QueueRecord>>,
    /// A will became pending or due.
    pub has_wills: bool,
}

/// Applies an op. The result is [`Applied::Unchanged`] if the op was refused or ignored.
pub fn apply(vhost: &Vhost, op: &MqttOp, cause: Cause<'_>) -> (Applied, Effects) {
    let mut step = Step { state: &mut vhost.mqtt_mut(), vhost, cause, effects: Effects::default() };
    let applied = if step.apply(op).is_some() { Applied::Changed } else { Applied::Unchanged };
    (applied, step.effects)
}

/// Deletes the recorded sessions of a user that was deleted, with their queues and delayed wills. The caller closes its connections.
pub fn delete_user(vhost: &Vhost, user: &str, cause: Cause<'_>) -> Effects {
    let mut step = Step { state: &mut vhost.mqtt_mut(), vhost, cause, effects: Effects::default() };
    let clients: Vec<_> = step.state.users.extract_if(.., |_, name| **name == *user).collect();
    for (client_id, _) in clients {
        // A connection cancels or triggers the delayed wills of its predecessors, so these are the user's.
        step.cancel_wills(&client_id, |pending| pending.will.delay_secs > 0);
        step.end(&client_id);
    }
    step.effects
}

/// Adds a queue that was just declared to its session, if it has one.
pub fn queue_declared(vhost: &Vhost, name: &str, cause: Cause<'_>) -> Effects {
    let Some(client_id) = client_of_queue(name) else { return Effects::default() };
    let mut step = Step { state: &mut vhost.mqtt_mut(), vhost, cause, effects: Effects::default() };
    if step.state.session(client_id).is_some() {
        step.adopt_queues(client_id);
    }
    step.effects
}

struct Step<'a> {
    state: &'a mut MqttState,
    vhost: &'a Vhost,
    cause: Cause<'a>,
    effects: Effects,
}

impl Step<'_> {
    fn apply(&mut self, op: &MqttOp) -> Option<()> {
        match *op {
            MqttOp::Connect { ref client_id, owner, clean_start, force, expiry_secs, ref will, now_ms } => {
                if let Some(other) = self.state.session(client_id).and_then(|session| session.owner) {
                    self.effects.evicted.push((other.connection, Eviction::TakenOver));
                    force.then(|| self.disconnect(client_id, now_ms))?;
                }
                self.connect(client_id, owner, clean_start, expiry_secs, will.clone(), now_ms);
            }
            MqttOp::Disconnect {
                ref client_id,
                connection,
                publishes_will,
                had_queues,
                expiry_secs,
                ref packet_ids,
                now_ms,
            } => {
                let session = self.owned(client_id, connection)?;
                session.had_queues |= had_queues;
                session.expiry_secs = expiry_secs;
                packet_ids.iter().for_each(|ids| session.packet_ids.clone_from(ids));
                if !publishes_will {
                    self.replace_will(client_id, None);
                }
                self.disconnect(client_id, now_ms);
            }
            MqttOp::SavePacketIds { ref client_id, connection, ref packet_ids } => {
                self.owned(client_id, connection)?.packet_ids = packet_ids.clone();
            }
            MqttOp::Share { ref client_id, connection, ref filter, options } => {
                self.share(client_id, connection, filter, options)?;
            }
            MqttOp::NodeDown { run, now_ms } => {
                for client_id in self.clients(|session| session.owner.is_some_and(|owner| owner.node.run == run)) {
                    let owner = self.state.sessions[&client_id].owner;
                    self.effects.evicted.extend(owner.map(|owner| (owner.connection, Eviction::NodeDown)));
                    self.disconnect(&client_id, now_ms);
                }
            }
            MqttOp::Expire { now_ms } => {
                self.clients(|session| session.is_expired(now_ms)).iter().for_each(|client_id| self.end(client_id));
                let expired = self.state.retained.extract_if(.., |_, retained| retained.expires_at_ms <= now_ms);
                self.state.retained_bytes -= expired.map(|(topic, retained)| size(&topic, &retained)).sum::<u64>();
            }
            MqttOp::WillPublished { ref client_id, connection } => {
                self.state.will_bytes -= self.state.wills.remove(&(client_id.clone(), connection))?.will.bytes();
                self.state.will_users.remove(&connection);
            }
            MqttOp::Retain { ref topic, ref retained, limits } => self.retain(topic, retained.as_ref(), limits)?,
            MqttOp::TryRetain { ref topic, ref retained, limits } => {
                self.state.can_retain(topic, retained.as_ref(), limits).then_some(())?;
                self.retain(topic, retained.as_ref(), RetainedLimits::NONE)?;
            }
            MqttOp::RestoreSession { ref client_id, ref session } => {
                session.shared.keys().for_each(|filter| self.join(client_id, filter));
                self.replace_will(client_id, None);
                self.state.reserved_will_bytes += session.reserved_will_bytes();
                self.state.sessions.insert(client_id.clone(), session.clone());
                self.adopt_queues(client_id);
            }
            // The node applies the change within, which need not be an MQTT op.
            MqttOp::Fenced { ref client_id, fence, .. } => fence.holds(self.state, client_id).then_some(())?,
            MqttOp::RestoreWill { ref client_id, connection, ref will } => {
                self.add_will(client_id, connection, will.clone());
            }
            MqttOp::SaveRetainedCursors { ref client_id, connection, ref cursors } => {
                self.owned_or_restored(client_id, connection)?;
                if cursors.is_empty() {
                    self.state.retained_cursors.remove(client_id);
                } else {
                    self.state.retained_cursors.insert(client_id.clone(), cursors.clone());
                }
            }
            MqttOp::SetUser { ref client_id, connection: Some(connection), ref user }
                if self.state.wills.contains_key(&(client_id.clone(), connection)) =>
            {
                self.state.will_users.insert(connection, user.clone());
            }
            MqttOp::SetUser { ref client_id, connection, ref user } => {
                self.owned_or_restored(client_id, connection)?;
                self.state.users.insert(client_id.clone(), user.clone());
            }
            MqttOp::SaveQueueHistory { ref client_id, connection, history } => {
                self.owned_or_restored(client_id, connection)?;
                self.state.queue_histories.insert(client_id.clone(), history);
            }
            MqttOp::SetIncomplete { ref client_id, connection, is_incomplete } => {
                self.set_incomplete(client_id, connection, is_incomplete)?;
            }
            MqttOp::SaveInterrupted { ref client_id, connection, ref packet_ids } => {
                self.owned_or_restored(client_id, connection)?;
                if packet_ids.is_empty() {
                    self.state.interrupted.remove(client_id);
                } else {
                    self.state.interrupted.insert(client_id.clone(), packet_ids.clone());
                }
            }
            MqttOp::SetPacketLimit { ref client_id, connection, max_bytes } => {
                self.owned_or_restored(client_id, connection)?;
                self.state.packet_limits.insert(client_id.clone(), max_bytes);
            }
            MqttOp::SaveProgress { ref client_id, connection, ref packet_ids, ref progress, ref assigned } => {
                self.owned_or_restored(client_id, connection)?.packet_ids = packet_ids.clone();
                self.state.exchanges.save(client_id, progress.clone(), assigned);
            }
            MqttOp::Assign { ref client_id, connection, ref assignment } => {
                (connection.is_none() || !self.state.exchanges.is_claimed(assignment.position)).then_some(())?;
                // The PUBCOMP that freed the packet identifier may not be saved yet.
                let released = &mut self.owned_or_restored(client_id, connection)?.packet_ids.released;
                *released =
                    released.iter().copied().filter(|id| connection.is_none() || *id != assignment.packet_id).collect();
                self.state.exchanges.assign(client_id, assignment.clone());
            }
        }
        Some(())
    }

    fn owned(&mut self, client_id: &str, connection: u64) -> Option<&mut Session> {
        let session = self.state.sessions.get_mut(client_id)?;
        (session.owner?.connection == connection).then_some(session)
    }

    /// The ops of a snapshot name no connection.
    fn owned_or_restored(&mut self, client_id: &str, connection: Option<u64>) -> Option<&mut Session> {
        match connection {
            Some(connection) => self.owned(client_id, connection),
            None => self.state.sessions.get_mut(client_id),
        }
    }

    fn set_incomplete(&mut self, client_id: &str, connection: Option<u64>, is_incomplete: bool) -> Option<()> {
        let owner = self.owned_or_restored(client_id, connection).map(|session| session.owner);
        if is_incomplete {
            // Imported queues have no session until their client connects.
            let owner = owner.or_else(|| self.has_queues(client_id).then_some(None))?;
            self.effects.evicted.extend(owner.map(|owner| (owner.connection, Eviction::Incomplete)));
            self.state.incomplete.insert(client_id.into());
            return Some(());
        }
        owner.map(|_| _ = self.state.incomplete.remove(client_id))
    }

    fn cancel_wills(&mut self, client_id: &str, is_cancelled: impl Fn(&PendingWill) -> bool) {
        let range = (client_id.into(), 0)..=(client_id.into(), u64::MAX);
        for ((_, connection), pending) in self.state.wills.extract_if(range, |_, pending| is_cancelled(pending)) {
            self.state.will_bytes -= pending.will.bytes();
            self.state.will_users.remove(&connection);
        }
    }

    /// Replaces the will of a session's connection, and returns the previous one.
    fn replace_will(&mut self, client_id: &str, will: Option<Will>) -> Option<Box<Will>> {
        let session = self.state.sessions.get_mut(client_id)?;
        self.state.reserved_will_bytes -= session.reserved_will_bytes();
        let previous = std::mem::replace(&mut session.will, will.map(Box::new));
        self.state.reserved_will_bytes += session.reserved_will_bytes();
        previous
    }

    fn clients(&self, is_wanted: impl Fn(&Session) -> bool) -> Vec<Box<str>> {
        self.state.sessions.iter().filter(|(_, session)| is_wanted(session)).map(|(id, _)| id.clone()).collect()
    }

    fn connect(
        &mut self,
        client_id: &str,
        owner: Owner,
        clean_start: bool,
        expiry_secs: u32,
        will: Option<Will>,
        now_ms: u64,
    ) {
        let had_queues = self.has_queues(client_id);
        // Queues without a session come from imported definitions.
        let is_resumed = !clean_start
            && self
                .state
                .session(client_id)
                .map_or(had_queues, |session| !session.is_expired(now_ms) && (had_queues || !session.had_queues));
        if !is_resumed {
            self.end(client_id);
        }
        if is_resumed {
            self.state.users.remove(client_id);
            self.cancel_wills(client_id, |pending| pending.will.delay_secs > 0 && pending.due_at_ms > now_ms);
            self.adopt_queues(client_id);
            self.set_queue_expiry(client_id, expiry_secs);
        } else {
            for (_, pending) in self.state.wills.range_mut((client_id.into(), 0)..=(client_id.into(), u64::MAX)) {
                (pending.will.delay_secs, pending.due_at_ms) = (0, 0);
                self.effects.has_wills = true;
            }
        }
        let session = self.state.sessions.entry(client_id.into()).or_default();
        (session.owner, session.is_resumed, session.had_queues) = (Some(owner), is_resumed, is_resumed && had_queues);
        session.expiry_secs = expiry_secs;
        self.replace_will(client_id, will);
    }

    /// Ends the connection of a session, and schedules its will.
    fn disconnect(&mut self, client_id: &str, now_ms: u64) {
        let has_queues = self.has_queues(client_id);
        let Some(session) = self.state.sessions.get_mut(client_id) else { return };
        let Some(owner) = session.owner.take() else { return };
        self.state.packet_limits.remove(client_id);
        session.disconnected_at_ms = now_ms;
        session.had_queues |= has_queues;
        let expiry_secs = session.expiry_secs;
        if let Some(mut will) = self.replace_will(client_id, None) {
            self.state.will_users.extend(self.state.users.get(client_id).map(|user| (owner.connection, user.clone())));
            will.delay_secs = will.delay_secs.min(expiry_secs);
            // A will without a delay is due whatever the clock of the publishing node says.
            let due_at_ms =
                if will.delay_secs == 0 { 0 } else { now_ms.saturating_add(u64::from(will.delay_secs) * 1000) };
            self.add_will(client_id, owner.connection, PendingWill { will: *will, due_at_ms });
            self.effects.has_wills = true;
        }
        if expiry_secs == 0 { self.end(client_id) } else { self.set_queue_expiry(client_id, expiry_secs) }
    }

    fn add_will(&mut self, client_id: &str, connection: u64, pending: PendingWill) {
        self.state.will_bytes += pending.will.bytes();
        let replaced = self.state.wills.insert((client_id.into(), connection), pending);
        self.state.will_bytes -= replaced.map_or(0, |replaced| replaced.will.bytes());
    }

    /// Deletes a session with its queues.
    fn end(&mut self, client_id: &str) {
        self.replace_will(client_id, None);
        let session = self.state.sessions.remove(client_id);
        self.state.retained_cursors.remove(client_id);
        self.state.users.remove(client_id);
        self.state.queue_histories.remove(client_id);
        self.state.incomplete.remove(client_id);
        self.state.exchanges.remove(client_id);
        self.state.interrupted.remove(client_id);
        self.state.packet_limits.remove(client_id);
        session.iter().flat_map(|session| session.shared.keys()).for_each(|filter| self.leave(client_id, filter));
        session_queues(client_id).iter().for_each(|name| self.delete_queue(name));
    }

    fn share(&mut self, client_id: &str, connection: u64, filter: &str, options: Option<SharedOptions>) -> Option<()> {
        let shared = &mut self.owned(client_id, connection)?.shared;
        match options {
            Some(options) => shared.insert(filter.into(), options).is_none().then(|| self.join(client_id, filter)),
            None => shared.remove(filter).map(|_| self.leave(client_id, filter)),
        };
        Some(())
    }

    fn join(&mut self, client_id: &str, filter: &str) {
        self.state.shared_members.entry(filter.into()).or_default().insert(client_id.into());
    }

    /// A shared subscription ends with its last session.
    fn leave(&mut self, client_id: &str, filter: &str) {
        let Some(members) = self.state.shared_members.get_mut(filter) else { return };
        members.remove(client_id);
        if members.is_empty() {
            self.state.shared_members.remove(filter);
            self.delete_queue(&shared_queue(filter));
        }
    }

    fn retain(&mut self, topic: &str, retained: Option<&Retained>, limits: RetainedLimits) -> Option<()> {
        let state = &mut *self.state;
        state.retained_bytes -= state.retained.remove(topic).map_or(0, |old| size(topic, &old));
        let Some(retained) = retained else { return Some(()) };
        let bytes = state.retained_bytes + size(topic, retained);
        ((state.retained.len() as u64) < limits.messages && bytes <= limits.bytes).then(|| {
            state.retained_bytes = bytes;
            state.retained.insert(topic.into(), retained.clone());
        })
    }

    fn has_queues(&self, client_id: &str) -> bool {
        let topology = self.vhost.read();
        session_queues(client_id).iter().any(|name| topology.find_queue(name).is_some())
    }

    fn delete_queue(&mut self, name: &str) {
        let Some(id) = self.vhost.read().find_queue(name).map(|record| record.id) else { return };
        self.vhost.apply(self.cause, |topology| {
            self.effects.deleted.extend(topology.delete_queue(id));
            delete_used_up(topology);
            self.effects.deleted.extend(topology.take_orphans());
        });
    }

    /// Makes the queues expire only with their session. A queue's own timer would also run while a connection has no consumer yet, or
    /// none any more.
    fn adopt_queues(&mut self, client_id: &str) {
        self.reconfigure_queues(client_id, Topology::with_mqtt_session);
    }

    fn set_queue_expiry(&mut self, client_id: &str, expiry_secs: u32) {
        self.reconfigure_queues(client_id, |topology, name| {
            topology.with_queue_expiry(name, queue_expiry_ms(expiry_secs))
        });
    }

    fn reconfigure_queues(&mut self, client_id: &str, change: impl Fn(&Topology, &str) -> Option<Arc<QueueRecord>>) {
        for name in session_queues(client_id) {
            let changed = change(&self.vhost.read(), &name);
            if let Some(record) = changed {
                self.vhost.apply(self.cause, |topology| topology.replace_queue(&record));
                self.effects.reconfigured.push(record);
            }
        }
    }
}

fn size(topic: &str, Retained { message, .. }: &Retained) -> u64 {
    message.bytes_with(topic)
}
