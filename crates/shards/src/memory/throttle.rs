//! Delays the completion of batches whose target queues [lag](Shard::lags), which slows their publishers down.

use queue::{Admission, Batch, Effect, Op, QueueId, Shard};
use rustc_hash::FxHashSet;

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// Oldest first. The connections' own limits on unfinished batches bound their number.
    delayed: Vec<Delayed>,
}

/// A batch that is applied and not reported as done.
#[derive(Debug)]
struct Delayed {
    connection: u64,
    done: Effect,
    /// The target queues that have lagged ever since.
    queues: FxHashSet<QueueId>,
}

impl Throttle {
    #[inline]
    pub(super) fn apply(
        &mut self,
        shard: &mut Shard,
        batch: Batch,
        host: &mut impl Admission,
        effects: &mut Vec<Effect>,
    ) {
        if !shard.may_lag() {
            return shard.apply(batch, host, effects);
        }
        let (connection, mut queues) = (batch.connection, FxHashSet::default());
        for op in &batch.ops {
            if let Op::Enqueue(enqueue) = op {
                queues.extend(enqueue.targets.as_slice().iter().copied());
            }
        }
        shard.apply(batch, host, effects);
        queues.retain(|queue| shard.lags(*queue));
        if let Some(done) = effects.pop_if(|effect| !queues.is_empty() && matches!(effect, Effect::BatchDone { .. })) {
            self.delayed.push(Delayed { connection, done, queues });
        }
    }

    /// Completes the batches whose queues have caught up.
    pub(super) fn release_due(&mut self, shard: &Shard, effects: &mut Vec<Effect>) {
        let due = self.delayed.extract_if(.., |batch| {
            batch.queues.retain(|queue| shard.lags(*queue));
            batch.queues.is_empty()
        });
        effects.extend(due.map(|batch| batch.done));
    }

    /// Completes the batches of the selected connections.
    pub(super) fn release(&mut self, is_selected: impl Fn(u64) -> bool, effects: &mut Vec<Effect>) {
        effects.extend(self.delayed.extract_if(.., |batch| is_selected(batch.connection)).map(|batch| batch.done));
    }
}
