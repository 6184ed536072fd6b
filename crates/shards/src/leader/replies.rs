//! Replies to purges and deletes, which are sent only after their effect is committed.
//!
//! Until then the request stays unanswered at its forwarder. If this leader is replaced first, the forwarder repeats the request, and
//! the next leader evaluates its conditions again.

use queue::{Effect, Op, Reply, Token};

use crate::replica::Replica;

/// Connection, batch number and token of a request.
pub(super) type RequestKey = (u64, u64, Token);

/// A reply that waits for a log entry.
pub(super) struct WithheldReply {
    reply: Effect,
    /// The entry's position among those of this leader; `None` until the entry is closed.
    pub(super) entry: Option<u64>,
}

impl Replica {
    /// Executes an op of a batch. Returns `false` if its reply waits for the log; the op is then passed here again after each commit.
    pub(super) fn execute(&mut self, connection: u64, batch_number: u64, op: &Op) -> bool {
        let (Op::Purge { token: Some(token), .. } | Op::Delete { token: Some(token), .. }, Some(leading)) =
            (op, &mut self.leading)
        else {
            self.shard.execute(connection, op.clone(), &mut self.peers, &mut self.effects);
            return true;
        };
        let key = (connection, batch_number, *token);
        if let Some(withheld) = leading.withheld.get(&key) {
            let is_committed = withheld.entry.is_some_and(|entry| entry <= leading.committed);
            if is_committed {
                self.effects.extend(leading.withheld.remove(&key).map(|withheld| withheld.reply));
            }
            return is_committed;
        }
        let start = self.effects.len();
        self.shard.execute(connection, op.clone(), &mut self.peers, &mut self.effects);
        let is_success =
            |effect: &Effect| matches!(effect, Effect::Reply { reply: Reply::Purged(_) | Reply::Deleted(_), .. });
        let Some(at) = self.effects[start..].iter().position(is_success) else { return true };
        leading.withheld.insert(key, WithheldReply { reply: self.effects.remove(start + at), entry: None });
        leading.has_unlogged_replies = true;
        false
    }
}
