//! Injects faults on a thread of its own, so that the workload continues meanwhile.

mod corruption;
mod full_restart;
mod log_file;
mod moves;
mod one_node;
pub(super) mod plan;
mod small_disk;

use super::brokers::Brokers;
use super::clients::Clients;
use super::history::{Fault, FaultKind, History, NEVER, Time};
use super::member::{Endpoint, Member};
use super::proxy::Proxies;
use super::scenarios::Markers;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::thread::{self, Scope};
use std::time::Duration;

/// A fault to inject.
#[derive(Clone, Copy, Debug)]
pub(super) struct Injection {
    pub(super) kind: FaultKind,
    pub(super) node: usize,
    /// How long after the start of its group the fault begins.
    pub(super) delay: Duration,
    /// How long the fault lasts.
    pub(super) duration: Duration,
    /// Determines the remaining choices, such as which bits are flipped.
    pub(super) seed: u64,
}

/// Faults of different nodes that overlap in time.
pub(super) type Group = Vec<Injection>;

/// What a fault can use besides the nodes' processes and disks.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    /// The nodes that serve clients.
    pub(super) endpoints: &'a [Endpoint],
    /// The number of nodes, including the standby.
    pub(super) members: usize,
    /// See [`super::Options::partial`].
    pub(super) is_partial: bool,
    pub(super) proxies: &'a Proxies,
    pub(super) markers: Markers<'a>,
}

impl<'a> Context<'a> {
    /// Another node that serves clients.
    fn peer_of(self, node: usize) -> &'a Endpoint {
        &self.endpoints[(node + 1) % self.endpoints.len()]
    }

    /// The most nodes that are a minority of every shard.
    fn minority(self) -> usize {
        if self.is_partial { 1 } else { self.endpoints.len() / 2 }
    }
}

/// Applies a group of faults, and returns when all have ended.
pub(super) fn apply(group: &[Injection], members: &mut [Member], context: Context<'_>) {
    match *group {
        [injection] if injection.kind.stops_all_nodes() => full_restart::apply(injection, members, context),
        _ => in_parallel(members, |node, member| {
            if let Some(&injection) = group.iter().find(|injection| injection.node == node) {
                one_node::apply(injection, member, context);
            }
        }),
    }
}

/// Runs an action for each node, on a thread per node.
fn in_parallel(members: &mut [Member], action: impl Fn(usize, &mut Member) + Sync) {
    thread::scope(|scope| {
        for (node, member) in members.iter_mut().enumerate() {
            let action = &action;
            scope.spawn(move || action(node, member));
        }
    });
}

/// The workload's handle of the thread.
pub(super) struct Faults {
    /// `None` if the test does not control the nodes.
    commands: Option<Sender<Group>>,
    recoveries: Receiver<()>,
    /// The faults in progress.
    current: Group,
}

impl Faults {
    /// Starts the thread. It ends when the returned value is dropped.
    pub(super) fn start<'scope>(
        scope: &'scope Scope<'scope, '_>,
        brokers: &'scope mut Brokers,
        markers: Markers<'scope>,
    ) -> Faults {
        let ((commands, received), (recovered, recoveries)) = (mpsc::channel::<Group>(), mpsc::channel());
        let commands = (!brokers.endpoints().is_empty()).then_some(commands);
        scope.spawn(move || {
            for group in received {
                brokers.inject(&group, markers);
                let _ = recovered.send(());
            }
        });
        Faults { commands, recoveries, current: Group::new() }
    }

    /// Whether a fault is in progress.
    pub(super) fn is_active(&self) -> bool {
        !self.current.is_empty()
    }

    /// Whether a fault in progress closes the node's listeners.
    pub(super) fn is_down(&self, node: usize) -> bool {
        use FaultKind::{Absence, Drain, Kill, Restart, Wipe};
        let closes = |kind| matches!(kind, Restart | Kill | Wipe | Drain | Absence);
        self.current.iter().any(|fault| fault.node == node && closes(fault.kind))
    }

    /// Starts a group of faults, unless one is in progress.
    pub(super) fn inject(&mut self, history: &mut History, group: Group) {
        if let Some(commands) = self.commands.as_ref().filter(|_| !self.is_active()) {
            let from = history.now();
            history.faults.extend(group.iter().map(|it| Fault { kind: it.kind, node: it.node, from, to: NEVER }));
            commands.send(group.clone()).expect("the thread runs while no fault is in progress");
            self.current = group;
        }
    }

    /// Returns whether the faults have just ended.
    fn poll(&mut self, history: &mut History) -> bool {
        match self.recoveries.try_recv() {
            Ok(()) => {
                let (now, count) = (history.now(), std::mem::take(&mut self.current).len());
                history.faults.iter_mut().rev().take(count).for_each(|fault| fault.to = now);
                true
            }
            Err(TryRecvError::Disconnected) if self.is_active() => panic!("no recovery from {:?}", self.current),
            Err(_) => false,
        }
    }

    /// Serves the connections until the current faults end or the time `until` comes. Returns whether they ended.
    pub(super) fn await_recovery(&mut self, clients: &mut Clients, until: Time) -> bool {
        while self.is_active() && clients.history.now() < until {
            clients.poll_or_sleep();
            if self.poll(&mut clients.history) {
                return true;
            }
        }
        false
    }
}
