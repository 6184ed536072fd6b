//! Chooses faults, and injects them on a thread of its own, so that the workload continues meanwhile.

use super::brokers::Brokers;
use super::clients::Clients;
use super::history::{Fault, FaultKind, History, NEVER, Time};
use crate::random::Random;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::thread::Scope;
use std::time::Duration;

/// Durations of faults in milliseconds: below the election timeout, above it, and above the 5 seconds after which
/// peers give up a silent node.
const DURATIONS: [u64; 6] = [300, 1500, 1500, 4000, 7000, 10_000];
/// The longest clock step. A node follows a step that lasts for 10 seconds.
const MAX_CLOCK_STEP: Duration = Duration::from_secs(2);
/// The chance in percent that a fault overlaps with one more.
const OVERLAP_PERCENT: u64 = 40;
/// The largest number of faults in a run, not counting those that overlap with them.
const MAX_FAULTS: u64 = 3;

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

/// A clean restart of a random node.
pub(super) fn restart(random: &mut Random, nodes: usize) -> Group {
    let node = random.below(nodes as u64) as usize;
    vec![Injection { kind: FaultKind::Restart, node, delay: Duration::ZERO, duration: Duration::ZERO, seed: 0 }]
}

/// The faults of one run. At most one of them destroys a node's data, because a second could destroy a majority.
pub(super) fn random_groups(random: &mut Random, nodes: usize) -> Vec<Group> {
    let mut may_destroy = nodes > 1;
    let mut groups = vec![Group::new(); 1 + random.below(MAX_FAULTS) as usize];
    for group in &mut groups {
        let mut healthy: Vec<usize> = (0..nodes).collect();
        while !healthy.is_empty() && (group.is_empty() || random.percent(OVERLAP_PERCENT)) {
            let node = healthy.swap_remove(random.below(healthy.len() as u64) as usize);
            let kind = random_kind(random, node, nodes, may_destroy);
            may_destroy &= !kind.destroys_data();
            let delay = Duration::from_millis(random.below(if group.is_empty() { 500 } else { 2000 }));
            let duration = match (kind, Duration::from_millis(*random.one_of(&DURATIONS))) {
                (FaultKind::ClockStep, duration) => duration.min(MAX_CLOCK_STEP),
                (FaultKind::Kill | FaultKind::Restart, _) if nodes == 1 => Duration::ZERO,
                (_, duration) => duration,
            };
            let injection = Injection { kind, node, delay, duration, seed: random.number() };
            if kind == FaultKind::BitRot {
                // A stream consumer skips a corrupt chunk if no other node can supply it, so the others stay healthy.
                *group = vec![injection];
                break;
            }
            group.push(injection);
        }
    }
    groups
}

fn random_kind(random: &mut Random, node: usize, nodes: usize, may_destroy: bool) -> FaultKind {
    use FaultKind::{ClockStep, Corruption, Drain, FullDisk, Isolation, Kill, Pause, Replacement, SlowDisk, Wipe};
    let mut kinds = vec![Kill, Kill, Kill, FaultKind::Restart, Pause, Pause, ClockStep, SlowDisk, FullDisk, Drain];
    if nodes > 1 {
        let peer = (node + 1 + random.below(nodes as u64 - 1) as usize) % nodes;
        kinds.extend([Isolation; 4]);
        kinds.extend([false, false, true].map(|one_way| FaultKind::Partition { peer, one_way }));
        kinds.push(FaultKind::Reset { peer });
    }
    kinds.extend(
        [Wipe, Corruption, FaultKind::BitRot, FaultKind::BitRot, Replacement].into_iter().filter(|_| may_destroy),
    );
    *random.one_of(&kinds)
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
    pub(super) fn start<'scope>(scope: &'scope Scope<'scope, '_>, brokers: &'scope mut Brokers) -> Faults {
        let ((commands, received), (recovered, recoveries)) = (mpsc::channel::<Group>(), mpsc::channel());
        let commands = (!brokers.endpoints().is_empty()).then_some(commands);
        scope.spawn(move || {
            for group in received {
                brokers.inject(&group);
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
        let closes = |kind| matches!(kind, FaultKind::Restart | FaultKind::Kill | FaultKind::Wipe | FaultKind::Drain);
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
