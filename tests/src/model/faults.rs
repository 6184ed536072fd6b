//! Injects faults on a thread of its own, so that the workload continues meanwhile.

use super::brokers::Brokers;
use super::clients::Clients;
use super::history::{Fault, FaultKind, History, NEVER, Time};
use crate::random::Random;
use std::net::SocketAddr;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::thread::Scope;
use std::time::Duration;

/// Durations of faults in milliseconds: below the election timeout, above it, and above the 5 seconds after which
/// peers give up a silent node.
const DURATIONS: [u64; 4] = [300, 1500, 4000, 7000];

/// A fault to inject.
#[derive(Clone, Copy, Debug)]
pub(super) struct Injection {
    pub(super) kind: FaultKind,
    pub(super) node: usize,
    /// How long the node stays down, paused or partitioned.
    pub(super) duration: Duration,
}

impl Injection {
    /// A clean restart of a random node.
    pub(super) fn restart(random: &mut Random, nodes: usize) -> Injection {
        Injection { kind: FaultKind::Restart, node: random.below(nodes as u64) as usize, duration: Duration::ZERO }
    }

    /// A random fault of a random node.
    pub(super) fn random(random: &mut Random, nodes: usize) -> Injection {
        let node = random.below(nodes as u64) as usize;
        let peer = (node + 1 + random.below(2) as usize) % nodes;
        let mut kinds = vec![FaultKind::Kill, FaultKind::Kill, FaultKind::Restart];
        if nodes > 1 {
            kinds.extend([FaultKind::Pause, FaultKind::Pause, FaultKind::Isolation, FaultKind::Isolation]);
            kinds.extend([false, true].map(|one_way| FaultKind::Partition { peer, one_way }));
        }
        let duration = Duration::from_millis(if nodes > 1 { *random.one_of(&DURATIONS) } else { 0 });
        Injection { kind: *random.one_of(&kinds), node, duration }
    }
}

/// The workload's handle of the thread.
pub(super) struct Faults {
    /// `None` if the test does not control the nodes.
    commands: Option<Sender<Injection>>,
    /// The addresses of all nodes after each recovery.
    recoveries: Receiver<Vec<SocketAddr>>,
    /// The fault in progress.
    current: Option<Injection>,
}

impl Faults {
    /// Starts the thread. It ends when the returned value is dropped.
    pub(super) fn start<'scope>(scope: &'scope Scope<'scope, '_>, brokers: &'scope mut Brokers) -> Faults {
        let ((commands, received), (recovered, recoveries)) = (mpsc::channel(), mpsc::channel());
        let commands = (!matches!(brokers, Brokers::Running(_))).then_some(commands);
        scope.spawn(move || {
            for injection in received {
                brokers.inject(injection);
                let _ = recovered.send(brokers.addresses());
            }
        });
        Faults { commands, recoveries, current: None }
    }

    /// Whether a fault is in progress.
    pub(super) fn is_active(&self) -> bool {
        self.current.is_some()
    }

    /// Whether the node's process is being stopped or started, so that its address is not valid.
    pub(super) fn is_down(&self, node: usize) -> bool {
        self.current
            .is_some_and(|fault| fault.node == node && matches!(fault.kind, FaultKind::Restart | FaultKind::Kill))
    }

    /// Starts a fault, unless one is in progress.
    pub(super) fn inject(&mut self, history: &mut History, injection: Injection) {
        if let Some(commands) = self.commands.as_ref().filter(|_| self.current.is_none()) {
            let from = history.now();
            history.faults.push(Fault { kind: injection.kind, node: injection.node, from, to: NEVER });
            self.current = commands.send(injection).ok().map(|()| injection);
        }
    }

    /// Returns whether a fault has just ended.
    fn poll(&mut self, clients: &mut Clients) -> bool {
        match self.recoveries.try_recv() {
            Ok(addresses) => {
                let now = clients.history.now();
                clients.history.faults.last_mut().expect("a fault precedes its recovery").to = now;
                (clients.addresses, self.current) = (addresses, None);
                true
            }
            Err(TryRecvError::Disconnected) if self.is_active() => panic!("no recovery from {:?}", self.current),
            Err(_) => false,
        }
    }

    /// Serves the connections until the current fault ends or the time `until` comes. Returns whether a fault ended.
    pub(super) fn await_recovery(&mut self, clients: &mut Clients, until: Time) -> bool {
        while self.is_active() && clients.history.now() < until {
            clients.poll_or_sleep();
            if self.poll(clients) {
                return true;
            }
        }
        false
    }
}
