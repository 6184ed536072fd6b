//! Replies to purges and deletes, which are sent only after their effect is committed.
//!
//! Until then the request stays unanswered at its forwarder. If this leader is replaced first, the forwarder repeats the request, and
//! the next leader evaluates its conditions again. A committed request does not run again, because the log has its result.

use durable::{BatchId, BatchResult, BatchResults};
use queue::{Effect, Op, Sequence, Shard, Token};
use rustc_hash::FxHashMap;

use super::{Context, Environment};
use crate::repeated::{removal_result, repeated_reply};

#[derive(Default)]
pub(super) struct WithheldReplies {
    /// By connection, batch and token: the reply, and the entry that it waits for once that is closed.
    replies: FxHashMap<(u64, BatchId, Token), (Effect, Option<u64>)>,
    /// A reply has no entry yet. This is not a property of the open entry, which a large message can close in mid-turn.
    needs_entry: bool,
    /// For the requests that wait while a node is late: the number of the first message that has arrived after them.
    postponed: FxHashMap<(u64, BatchId, Token), Sequence>,
}

impl WithheldReplies {
    /// Notes that these ops of a batch have to wait while a node is late. Only the first call for an op counts.
    pub(super) fn note_wait(&mut self, connection: u64, id: BatchId, ops: &[Op], queues: &Shard) {
        for op in ops {
            if let Op::Purge { queue, token: Some(token) } | Op::Delete { queue, token: Some(token), .. } = *op
                && let Some(machine) = queues.queue(queue)
            {
                self.postponed.entry((connection, id, token)).or_insert(machine.next_sequence());
            }
        }
    }

    /// Executes an op of a batch. Returns `false` if its reply waits for the log; the op is then passed here again after each commit.
    pub(super) fn execute(
        &mut self,
        connection: u64,
        id: BatchId,
        op: &Op,
        committed: u64,
        results: &mut BatchResults,
        cx: &mut Context<'_, impl Environment>,
    ) -> bool {
        let (Op::Purge { token: Some(token), .. } | Op::Delete { token: Some(token), .. }) = op else {
            cx.queues.execute(connection, op.clone(), cx.connections, cx.effects);
            return true;
        };
        let key = (connection, id, *token);
        if let Some((_, entry)) = self.replies.get(&key) {
            let is_committed = entry.is_some_and(|entry| entry <= committed);
            if is_committed {
                cx.effects.extend(self.replies.remove(&key).map(|(reply, _)| reply));
            }
            return is_committed;
        }
        if let Some(reply) = repeated_reply(results, id, connection, op) {
            cx.effects.push(reply);
            return true;
        }
        let (start, postponed_at) = (cx.effects.len(), self.postponed.remove(&key));
        cx.queues.execute_postponed(connection, (op.clone(), postponed_at), cx.connections, cx.effects);
        let mut new_effects = cx.effects.iter().enumerate().skip(start);
        let Some((at, result)) = new_effects.find_map(|(at, it)| Some((at, removal_result(it)?))) else { return true };
        results.record(id, result);
        self.replies.insert(key, (cx.effects.remove(at), None));
        self.needs_entry = true;
        false
    }

    pub(super) fn needs_entry(&self) -> bool {
        self.needs_entry
    }

    /// The results of the replies that have no entry yet.
    pub(super) fn unlogged_results(&self) -> impl Iterator<Item = (BatchId, BatchResult)> {
        let unlogged = self.replies.iter().filter(|(_, (_, entry))| entry.is_none());
        unlogged.filter_map(|((_, id, _), (reply, _))| Some((*id, removal_result(reply)?)))
    }

    /// Makes the new replies wait for the entry `closed`. Drops the committed replies that their connections no longer need.
    pub(super) fn logged(&mut self, closed: u64, committed: u64, is_needed: impl Fn(u64) -> bool) {
        self.needs_entry = false;
        self.replies
            .retain(|(connection, ..), (_, entry)| *entry.get_or_insert(closed) > committed || is_needed(*connection));
    }
}
