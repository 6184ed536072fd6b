//! Until when nodes may rely on what they know of the metadata, and which changes all of them have.

use std::time::Duration;

use cluster::MemberId;
use inboxes::Progress;
use metadata::Applied;
use replication::NodeMessage;
use storage::Index;
use tokio::time::Instant;

use super::ReplicatedMetadata;
use super::leases::Durations;

/// It has expired on arrival, but includes the operations of the microsecond in which it was requested.
const STANDBY_LEASE: Duration = Duration::from_micros(2);

impl ReplicatedMetadata {
    /// The election timeouts that the members have published, as of the applied metadata.
    pub(super) fn election_timeouts(&self) -> impl Iterator<Item = Duration> {
        let published = self.placement.stored.election_timeouts();
        published.filter(|(member, _)| self.state.nodes.contains_key(&member.raw())).map(|(_, timeout)| timeout)
    }

    /// The lease durations as of the applied metadata.
    pub(super) fn lease_durations(&self) -> Durations {
        Durations::new(self.peers.election_timeout(), self.election_timeouts())
    }

    pub(super) fn tell_leader(&self, progress: Progress) {
        if let Some(leader) = self.leader {
            self.peers.send(leader, &NodeMessage::Progress(progress));
        }
    }

    /// The leader is another one, or may have missed something.
    pub(super) fn greet_leader(&mut self) {
        self.lease.forget_request();
        self.tell_leader(Progress::Applied(self.state.applied.0));
    }

    pub(super) fn progress(&mut self, from: MemberId, progress: Progress) {
        match progress {
            Progress::Applied(index) => {
                self.compaction.heard(from, Index(index));
                if self.leads {
                    self.note_holder(from, Index(index));
                    // A node that catches up after a partition may have missed the announcement, and its clients wait for it.
                    if Index(index) <= self.known_to_all {
                        let known = Progress::KnownToAll(self.known_to_all.0);
                        self.peers.send(from, &NodeMessage::Progress(known));
                    }
                }
            }
            Progress::LeaseRequest { asked_at_us, applied } if self.leads => {
                self.note_holder(from, Index(applied));
                self.holders.record_request(from, Duration::from_micros(asked_at_us));
            }
            // The leader can answer a request of this node's previous process, whose clock had run for longer.
            Progress::Lease { asked_at_us, .. } if Duration::from_micros(asked_at_us) > self.peers.now() => {}
            Progress::Lease { asked_at_us, applied } if self.leader == Some(from) => {
                self.lease.record_grant(Duration::from_micros(asked_at_us), Index(applied));
            }
            // This stays true after a change of leader, and may arrive before this node knows the leader.
            Progress::KnownToAll(index) => self.answers.give(Index(index)),
            // The message is from or for a former leader.
            _ => {}
        }
    }

    /// A standby serves no clients. It gets answers to its requests for a lease, but no change waits for it.
    fn note_holder(&mut self, member: MemberId, applied: Index) {
        match self.peers.is_standby(member) {
            true => self.holders.remove(member),
            false => self.holders.record_applied(member, applied),
        }
    }

    /// When [`Self::look_after_leases`] has something to do without being told.
    pub(super) fn lease_deadline(&self) -> Option<Instant> {
        let now = self.peers.now();
        let at = if self.leads {
            self.holders.deadline(self.state.applied, now)
        } else {
            self.leader.and_then(|_| self.lease.deadline(now, self.lease_durations().held))
        };
        at.map(|at| Instant::now() + at.saturating_sub(now))
    }

    pub(super) fn look_after_leases(&mut self) {
        let (now, applied) = (self.peers.now(), self.state.applied);
        let Durations { held, awaited } = self.lease_durations();
        if self.leads {
            let is_asked = self.holders.has_requests() || self.lease.is_awaited();
            if is_asked && self.group.has_lease() {
                for (member, asked_at) in self.holders.grant(now, awaited) {
                    let asked_at_us = u64::try_from(asked_at.as_micros()).unwrap_or(u64::MAX);
                    let granted = Progress::Lease { asked_at_us, applied: applied.0 };
                    self.peers.send(member, &NodeMessage::Progress(granted));
                }
                self.serve(Duration::MAX);
            }
            let others = self.state.nodes.keys().copied().filter_map(MemberId::from_raw).chain(self.peers.leaving());
            let me = self.peers.me();
            let known =
                self.holders.known_to_all(applied, others.filter(|it| *it != me && !self.peers.is_standby(*it)), now);
            if known > self.known_to_all {
                self.known_to_all = known;
                self.peers.broadcast(&NodeMessage::Progress(Progress::KnownToAll(known.0)));
            }
            self.answers.give(known);
            return;
        }
        // No change waits for a standby, so its lease covers only what preceded the request.
        let is_standby = self.shards.membership().wants_standby() || self.peers.is_standby(self.peers.me());
        let valid_for = if is_standby { STANDBY_LEASE } else { held };
        if let Some(until) = self.lease.activate(applied, valid_for, || self.group.matches_leader()) {
            self.shards.metadata().set_up_to_date_until(until);
            self.serve(until);
        }
        if self.leader.is_some() && self.lease.should_request(now, held, || self.shards.metadata().take_relied_on()) {
            let asked_at_us = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
            self.tell_leader(Progress::LeaseRequest { asked_at_us, applied: applied.0 });
        }
    }

    /// Lets those go on who waited for a lease.
    pub(super) fn serve(&mut self, until: Duration) {
        let served = self.lease.take_ready(until);
        if !served.is_empty() {
            served.into_iter().for_each(|reply_to| reply_to.answer(Ok(Applied::Unchanged)));
            self.shards.wake_for_lease();
        }
    }
}
