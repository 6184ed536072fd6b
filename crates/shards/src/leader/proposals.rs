//! What a leader writes to the log, and what follows when it is committed.

use rustc_hash::FxHashSet;
use std::sync::Arc;

use cluster::{Committed, ProposeError, Proposed};
use queue::{Machine, QueueId};

use super::{DEFER_MS, FULL_LOG_MS, Leading, RETRY_MS, SETTLE_MS};
use crate::replica::Replica;

impl Replica {
    pub(super) fn log_turn(&mut self, now: u64) {
        let Some(leading) = &mut self.leading else { return };
        let journals = &mut leading.journals;
        let is_urgent = &mut leading.is_urgent;
        self.shard.take_journals(|queue, journal| {
            *is_urgent |= journal.is_urgent();
            journals.push((queue, journal));
        });
        // The removals of several time slices would be applied in one turn.
        leading.is_urgent |=
            self.shard.has_unfinished_work() && !leading.journals.is_empty() && !self.shards.is_log_full();
        let settles = !leading.settling.is_empty();
        let is_delivered = |queue: &QueueId| self.shard.queue(*queue).is_some_and(Machine::has_delivered_proposed);
        if !leading.entry.deferred.iter().all(is_delivered) {
            leading.entry.hurry();
        }
        let is_deferring = !leading.entry.deferred.is_empty();
        let waits = settles || is_deferring || !leading.journals.is_empty();
        leading.waiting_since = waits.then(|| leading.waiting_since.unwrap_or(now));
        leading.settle_at = leading.waiting_since.map(|since| {
            match (self.shards.is_log_full(), is_deferring || self.peers.is_inline) {
                (true, _) => since + FULL_LOG_MS,
                (false, true) => since + DEFER_MS,
                (false, false) => since + SETTLE_MS,
            }
        });
        if !leading.is_entry_due() && leading.settle_at.is_none_or(|at| at > now) {
            return;
        }
        (leading.waiting_since, leading.settle_at, leading.is_urgent) = (None, None, false);
        for (queue, journal) in std::mem::take(&mut leading.journals) {
            leading.entry.ops().journal(queue, &journal);
        }
        if std::mem::take(&mut leading.has_unlogged_replies) {
            // An entry is written even if nothing changed: its commit proves that this node was the leader.
            leading.entry.ops();
        }
        leading.close_entry(|bytes| self.shards.memory().hold(bytes));
        // The reply to a connection that has closed is not needed.
        leading.withheld.retain(|(connection, ..), withheld| {
            withheld.entry.get_or_insert(leading.made);
            withheld.entry > Some(leading.committed) || self.peers.has(*connection) || !leading.line.is_empty()
        });
        if settles {
            // If nothing came of them, what was settled before may still be on its way.
            let settling = std::mem::take(&mut leading.settling);
            leading.settled.push_back((leading.made, settling));
            self.complete();
        }
    }

    pub(super) fn propose(&mut self, now: u64) {
        let Some(leading) = &mut self.leading else { return };
        let Leading { entries, proposed, retry_at, held, .. } = leading;
        *retry_at = (!held.is_empty()).then_some(now + FULL_LOG_MS);
        if entries.is_empty() {
            return;
        }
        match self.cluster.propose(self.group, entries, |each| proposed.push_back(each)) {
            // The next leader is told again by those who keep the batches.
            Ok(()) | Err(ProposeError::NotLeader) => {}
            Err(ProposeError::Size) => {
                tracing::error!(
                    shard = self.index,
                    "entry is too large for the write-ahead log; transferring leadership"
                );
                *retry_at = Some(now + RETRY_MS);
            }
            Err(_) => *retry_at = Some(now + RETRY_MS),
        }
    }

    /// An entry was applied.
    pub(crate) fn committed(&mut self, entry: &Committed) {
        let Some(leading) = &mut self.leading else { return };
        let is_own = |next: &mut Proposed| (next.index, next.term) == (entry.index, entry.term);
        if leading.proposed.pop_front_if(is_own).is_some() {
            leading.committed += 1;
            while let Some((_, key)) = leading.settling_later.pop_front_if(|(entry, _)| *entry <= leading.committed) {
                leading.is_urgent |= leading.open.get(&key).is_some_and(|open| open.batch.urgent);
                leading.settling.push(key);
            }
            self.complete();
        }
    }

    /// Finishes what waited for entries that are committed. Who asked behind messages may get some now, and so may consumers: if another node
    /// may lead by now, it waits until that is clear, and the other one is told again what was asked.
    pub(super) fn complete(&mut self) {
        if !self.may_serve() {
            return;
        }
        // A batch that has to wait delays only the later ones of its connection. They stay in the line, before `at`.
        let (mut waiting, mut at) = (FxHashSet::default(), 0);
        while let Some(leading) = &mut self.leading {
            let committed = leading.committed;
            if let Some(&(_, key)) = leading.line.get(at).filter(|(entry, _)| *entry <= committed) {
                let open = leading.open.get_mut(&key).expect("a queued batch is open");
                let (from, number, batch, next_op) = (open.from, open.number, Arc::clone(&open.batch), open.next_op);
                if waiting.contains(&batch.connection) {
                    at += 1;
                    continue;
                }
                if from.is_none_or(|forwarder| !self.peers.forwarders.will_repeat(forwarder, key.0, number))
                    && let Some(next_op) = self.carry_out(from, number, &batch, next_op)
                {
                    // It continues from that op in a later turn.
                    self.open(key).next_op = next_op;
                    waiting.insert(batch.connection);
                    continue;
                }
                self.open(key).is_carried_out = true;
                self.leave_line(at, batch.connection);
                self.finish_part(key);
            } else if let Some((_, keys)) = leading.settled.pop_front_if(|(entry, _)| *entry <= committed) {
                keys.into_iter().for_each(|key| self.finish_part(key));
            } else {
                return;
            }
        }
    }
}
