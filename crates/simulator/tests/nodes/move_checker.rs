//! Checks the invariants of moves after each millisecond.
//!
//! 1. A shard has one history per epoch, even when removed replicas return.
//! 2. No copy is deleted while the committed configuration includes it.
//! 3. A change of the voters does not reduce the number of up-to-date voters. A standby never votes.

use std::collections::{BTreeMap, BTreeSet};

use cluster::{Configuration, GroupView, MemberId, epoch_of, has_tombstone};
use durable::shard_group;
use storage::{GroupId, Index, Log, Term};
use topology::ShardId;

use crate::partial_replication::REPLICAS;
use crate::world::World;

/// A replica that lacks at most this many entries is up to date. A leader promotes a learner that lacks 256, and has some in flight.
const MAX_LAG: u64 = 320;
/// The number of a replica's newest committed entries that are compared. It commits fewer in most milliseconds.
const COMPARED_ENTRIES: u64 = 4;

/// A replica on a running node.
struct Replica<'a> {
    member: MemberId,
    view: GroupView,
    log: &'a Log,
}

impl Replica<'_> {
    /// Orders the configurations of a shard.
    fn version(&self) -> (u64, Index) {
        (epoch_of(self.view.term), self.view.configured_at)
    }
}

/// What has been observed of one shard.
#[derive(Default)]
struct Shard {
    leaders: BTreeMap<Term, MemberId>,
    /// The terms of the committed entries, by epoch and index.
    terms: BTreeMap<(u64, u64), Term>,
    /// The newest configuration. A replica applies a configuration only after its commit.
    configuration: Configuration,
    version: (u64, Index),
    /// The members that have stored that configuration, or an earlier one without being removed since.
    holders: BTreeSet<MemberId>,
    /// The end of each member's durable log, as of the last time that it was running.
    log_ends: BTreeMap<MemberId, u64>,
}

#[derive(Default)]
pub(super) struct MoveChecker {
    shards: BTreeMap<ShardId, Shard>,
}

impl MoveChecker {
    /// Returns the first violation.
    pub(super) fn check(&mut self, world: &World) -> Result<(), String> {
        for id in world.shards() {
            self.shards
                .entry(id)
                .or_default()
                .check(world, shard_group(id))
                .map_err(|it| format!("shard {id}: {it}"))?;
        }
        Ok(())
    }

    /// The epoch and the log index of each shard's newest configuration.
    pub(super) fn versions(&self) -> Vec<(u64, Index)> {
        self.shards.values().map(|shard| shard.version).collect()
    }
}

impl Shard {
    fn check(&mut self, world: &World, group: GroupId) -> Result<(), String> {
        let (mut replicas, mut deleted) = (Vec::new(), Vec::new());
        for node in world.processes().map(|process| &process.node) {
            let (member, log) = (node.peers().me(), node.store().log());
            self.log_ends.insert(member, log.status(group).map_or(0, |status| status.last.0));
            if has_tombstone(log, group) {
                deleted.push(member);
            } else if let Some(view) = node.groups().view(group).filter(|view| !view.configuration.is_empty()) {
                replicas.push(Replica { member, view, log });
            }
        }
        for replica in &replicas {
            self.check_history(group, replica)?;
            if replica.version() > self.version {
                self.check_voters(replica)?;
                (self.version, self.configuration) = (replica.version(), replica.view.configuration.clone());
            }
        }
        let Self { holders, configuration, version, .. } = self;
        holders.extend(replicas.iter().filter(|it| it.version() == *version).map(|it| it.member));
        holders.retain(|member| configuration.contains(*member));
        let votes =
            |member: &MemberId| configuration.voters.contains(member) || configuration.outgoing.contains(member);
        // A new learner may have a tombstone until its first snapshot.
        if let Some(member) = deleted.iter().find(|member| holders.contains(member) || votes(member)) {
            return Err(format!("{member:?} has no copy, but is in {configuration:?}"));
        }
        let mut standbys = world.hosts.iter().filter(|host| host.is_standby).filter_map(|host| host.process.as_ref());
        if standbys.any(|process| votes(&process.node.peers().me())) {
            return Err(format!("a standby votes in {configuration:?}"));
        }
        Ok(())
    }

    fn check_history(&mut self, group: GroupId, Replica { member, view, log }: &Replica<'_>) -> Result<(), String> {
        if view.leading && self.leaders.entry(view.term).or_insert(*member) != member {
            return Err(format!("{:?} has two leaders", view.term));
        }
        // Until its writes are complete, the log can contain entries that have been replaced.
        if view.unwritten > 0 {
            return Ok(());
        }
        for index in view.emitted.0.saturating_sub(COMPARED_ENTRIES).max(view.compacted.0) + 1..=view.emitted.0 {
            let Some(term) = log.term(group, Index(index)) else { continue };
            let known = *self.terms.entry((epoch_of(view.term), index)).or_insert(term);
            if known != term {
                return Err(format!(
                    "{member:?} has committed entry {index} of {term:?}, and another one of {known:?}"
                ));
            }
        }
        Ok(())
    }

    /// Checks the change to the replica's configuration. A recovery may reduce the voters.
    fn check_voters(&self, replica: &Replica<'_>) -> Result<(), String> {
        let (epoch, index) = replica.version();
        let is_current = |voter: &&MemberId| self.log_ends.get(voter).is_some_and(|end| end + MAX_LAG >= index.0);
        let (old, new) = (&self.configuration, &replica.view.configuration);
        let [before, after] = [old, new].map(|it| it.voters.iter().filter(is_current).count());
        if epoch == self.version.0 && after < before.min(REPLICAS) {
            return Err(format!(
                "{new:?} has {after} up-to-date voters, and {old:?} had {before}: {:?}",
                self.log_ends
            ));
        }
        Ok(())
    }
}
