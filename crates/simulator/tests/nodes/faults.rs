//! The injected faults. A cluster must survive each of them without data loss.

use durable::shard_group;
use inboxes::{ReplicaInput, ShardInput};
use storage::{GroupId, SimRng};
use topology::ShardId;

use crate::wire::Wire;
use crate::world::{Process, SHARDS, World};

/// The size of a clock step: two days, which is longer than any TTL of the scripts.
const CLOCK_STEP_MS: i64 = 2 * 86_400_000;
/// How long a node keeps a sample of another node's clock if it gets no newer one.
const CLOCK_SAMPLE_MS: u64 = 5000;

/// The kinds of fault that a seed enables, and their rate.
#[derive(Debug)]
pub(super) struct Faults {
    pub(super) is_disabled: bool,
    /// The mean time between two faults, in milliseconds.
    interval: u64,
    crashes: bool,
    power_cuts: bool,
    partitions: bool,
    pauses: bool,
    slow_disks: bool,
    slow_links: bool,
    full_disks: bool,
    /// One of three nodes may still lose its disk. A second one could take a majority with it.
    wipe: bool,
    /// When a node lost its disk.
    pub(super) wiped_at: Option<u64>,
    /// Nodes restart immediately.
    quick_restarts: bool,
    /// The last host with a wrong clock, and the end of that fault.
    wrong_clock: Option<(usize, u64)>,
}

impl Faults {
    pub(super) fn draw(rng: &mut SimRng) -> Self {
        Self {
            is_disabled: true,
            interval: 100 + rng.below(1500),
            crashes: !rng.one_in(4),
            power_cuts: rng.one_in(2),
            partitions: rng.one_in(2),
            pauses: rng.one_in(3),
            slow_disks: rng.one_in(3),
            slow_links: rng.one_in(3),
            full_disks: rng.one_in(3),
            wipe: rng.one_in(3),
            quick_restarts: rng.one_in(2),
            wrong_clock: None,
            wiped_at: None,
        }
    }

    /// Removes the occasional long delays of disks and links, which also occur while faults are disabled.
    pub(super) fn remove_long_delays(&mut self) {
        (self.slow_disks, self.slow_links) = (false, false);
    }

    /// Whether nodes can crash in this scenario.
    pub(super) fn may_kill(&self) -> bool {
        self.crashes || self.power_cuts || self.full_disks
    }

    pub(super) fn restart_delay(&self, rng: &mut SimRng) -> u64 {
        if self.quick_restarts || self.is_disabled { 10 + rng.below(60) } else { rng.below(2000) }
    }

    pub(super) fn disk_delay(&self, rng: &mut SimRng) -> u64 {
        if self.slow_disks && rng.one_in(4) { 1 + rng.below(60) } else { 1 + rng.below(3) }
    }

    /// A lost packet delays the following ones until it is retransmitted. A round trip stays shorter than the time for which a new
    /// leader waits for the clients of other nodes.
    pub(super) fn network_delay(&self, rng: &mut SimRng) -> u64 {
        if self.slow_links && rng.one_in(50) { 1 + rng.below(120) } else { rng.below(3) }
    }
}

impl World {
    /// Injects one fault. Returns the milliseconds until the next one.
    pub(super) fn inject_fault(&mut self) -> u64 {
        let count = self.hosts.len() as u64;
        let (host, other) = (self.rng.below(count) as usize, self.rng.below(count) as usize);
        let runs = self.process(host).is_some();
        match self.rng.below(16) {
            0 | 1 if runs && self.faults.crashes => self.crash(host, false),
            2 if runs && self.faults.power_cuts => self.crash(host, true),
            3 if runs && self.faults.power_cuts => {
                // The power fails between two file system calls.
                let calls = self.rng.below(12);
                self.hosts[host].fs.lose_power_after(calls);
            }
            4 | 5 if self.faults.partitions => self.partition(host),
            6 if host != other && self.faults.partitions => {
                let between = |hosts: [usize; 2]| hosts.contains(&host) && hosts.contains(&other);
                self.wires.iter_mut().filter(|wire| between(wire.hosts)).for_each(Wire::cut);
                // Both nodes notice immediately, and may reconnect at the same time.
                [host, other].into_iter().for_each(|host| self.hosts[host].connect_at = self.now + self.rng.below(4));
            }
            7 if self.faults.pauses => self.hosts[host].paused_until = self.now + self.rng.below(1500),
            8 if self.faults.slow_disks => self.hosts[host].stalled_until = self.now + self.rng.below(1500),
            9 | 10 if runs => self.shorten_log(host),
            11 if self.faults.partitions => {
                let until = self.now + self.rng.below(2000);
                self.deafen(host, until);
            }
            12 if runs && self.faults.full_disks => {
                let host = &mut self.hosts[host];
                host.fs.set_capacity(host.fs.used_bytes());
                host.full_until = self.now + 1 + self.rng.below(1500);
            }
            13 if self.faults.wipe && self.faults.power_cuts && self.may_wipe(host, other) => {
                (self.faults.wipe, self.faults.wiped_at) = (false, Some(self.now));
                self.wipe(host, other);
            }
            14 if runs => self.step_clock(host),
            _ => self.transfer_leadership(other),
        }
        20 + self.rng.below(self.faults.interval * 2)
    }

    /// Makes a node's system clock wrong, in either direction, for up to two seconds. Only one clock is wrong at a time, because
    /// a starting node follows a majority of wrong clocks (docs/clocks.md).
    fn step_clock(&mut self, host: usize) {
        let error_ms = if self.rng.one_in(3) { -CLOCK_STEP_MS } else { CLOCK_STEP_MS };
        let until = self.now + self.rng.below(2000);
        let Some(process) = &mut self.hosts[host].process else { return };
        if self.faults.wrong_clock.is_none_or(|(last, until)| last == host || until + CLOCK_SAMPLE_MS < self.now) {
            process.clock.set_error(error_ms);
            (process.clock_wrong_until, self.faults.wrong_clock) = (until, Some((host, until)));
        }
    }

    /// Whether three nodes are voters of every group, and `other` is running and can admit a replacement of `host`.
    fn may_wipe(&self, host: usize, other: usize) -> bool {
        let has_all_voters = |process: &Process| {
            let view = |group| process.node.groups().view(GroupId(group));
            (0..=SHARDS).all(|group| view(group).is_some_and(|view| view.configuration.voters.len() == 3))
        };
        self.hosts.len() == 3 && host != other && self.process(other).is_some_and(has_all_voters)
    }

    /// Partitions a host from some of the others, in one direction or both.
    fn partition(&mut self, host: usize) {
        let ways = 1 + self.rng.below(3);
        let until = self.now + self.rng.below(3000);
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            if self.rng.one_in(3) {
                continue;
            }
            for (from, to, bit) in [(host, other, 1), (other, host, 2)] {
                if ways & bit != 0 {
                    self.blocked_until[from][to] = until;
                }
            }
        }
    }

    /// Resets the remote ends of a host's connections. Its own ends stay open and receive nothing. New connections fail until `until`.
    pub(super) fn deafen(&mut self, host: usize, until: u64) {
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            let between = |wire: &&mut Wire| wire.hosts.contains(&host) && wire.hosts.contains(&other);
            self.wires.iter_mut().filter(between).for_each(|wire| wire.fall_silent(other));
            (self.blocked_until[host][other], self.blocked_until[other][host]) = (until, until);
        }
    }

    /// Makes a node write snapshots and compact its log. A follower that lacks the entries then needs a snapshot.
    pub(super) fn shorten_log(&self, host: usize) {
        let Some(process) = self.process(host) else { return };
        let node = &process.node;
        process.within(|_| {
            node.shards().table().shard_ids().for_each(|shard| {
                node.shards()
                    .mailbox(node.shards().table().durable_slot(shard))
                    .send(ShardInput::Replica(ReplicaInput::MakeSnapshot))
            });
        });
    }

    pub(super) fn random_shard(&mut self) -> ShardId {
        let count = self.shard_count();
        ShardId(self.rng.below(count.into()) as u32)
    }

    /// Transfers the leadership of a random shard.
    fn transfer_leadership(&mut self, to: usize) {
        let group = shard_group(self.random_shard());
        let Some(to) = self.process(to).map(|process| process.node.peers().me()) else { return };
        let leads = |process: &&Process| process.node.groups().view(group).is_some_and(|view| view.leading);
        if let Some(leader) = self.processes().find(leads) {
            leader.within(|leader| {
                leader.node.groups().handle(group).with_node(|node, _| node.transfer_leader(group, to))
            });
        }
    }

    /// Ends all faults.
    pub(super) fn end_faults(&mut self) {
        self.faults.is_disabled = true;
        (self.faults.slow_disks, self.faults.slow_links) = (false, false);
        self.blocked_until.iter_mut().flatten().for_each(|until| *until = 0);
        for host in &mut self.hosts {
            host.fs.clear_faults();
            (host.paused_until, host.stalled_until) = (self.now, self.now);
            host.full_until = host.full_until.min(self.now + 1);
            host.start_at = host.start_at.min(self.now);
        }
    }
}
