//! Settling deliveries, immediately or at the commit of a transaction.

use amqp::{MethodId, ReplyCode};
use metadata::Counted;
use queue::Outcome;

use super::state::Consuming;
use super::unacked::Unacked;
use crate::context::Context;
use crate::error::Refusal;
use crate::request::{AddedAnnotations, Tags};

/// The most deliveries that one step of a cumulative settlement removes. A shard applies and logs them in a few milliseconds.
const SETTLEMENT_STEP: u64 = 16 * 1024;

impl Consuming {
    #[inline]
    pub(crate) fn settle(
        &mut self,
        cx: &mut Context,
        number: u16,
        tags: Tags,
        outcome: Outcome,
        added: Option<&AddedAnnotations>,
    ) -> Result<(), Refusal> {
        let unacked = &mut self.channel(number)?.unacked;
        let unknown =
            |tag| Refusal::new(ReplyCode::PreconditionFailed, format!("unknown delivery tag {tag}"), MethodId::NONE);
        let (first, last) = match tags {
            Tags::One(tag) => {
                let taken = unacked.take(tag).ok_or_else(|| unknown(tag))?;
                return self.settle_taken(cx, number, &[taken], outcome, added);
            }
            Tags::UpTo(0) => (0, u64::MAX),
            Tags::UpTo(tag) if unacked.contains(tag) => (0, tag),
            Tags::UpTo(tag) => return Err(unknown(tag)),
            Tags::Range(first, last) => (first, last),
        };
        while let Some(mut taken) = self.channel(number)?.unacked.take_some(first, last) {
            if outcome == Outcome::Ack {
                // The order of acknowledgements is irrelevant, and consecutive ones of a consumer become a single op.
                taken.sort_by_key(|delivery| delivery.consumer);
            }
            self.settle_taken(cx, number, &taken, outcome, added)?;
        }
        Ok(())
    }

    /// Settles the oldest of the deliveries up to `tag`; zero means all. Returns whether none is left. If some are, the channel's next
    /// request must be the same call.
    pub(crate) fn settle_step(
        &mut self,
        cx: &mut Context,
        number: u16,
        tag: u64,
        outcome: Outcome,
    ) -> Result<bool, Refusal> {
        let channel = self.channel(number)?;
        // Requeued messages must all return before the next delivery, so their queue does that in steps.
        let has_steps = channel.unacked.len() as u64 > SETTLEMENT_STEP
            && matches!(outcome, Outcome::Ack | Outcome::Discard)
            && channel.uncommitted.is_none();
        let last = match channel.settling_up_to.take() {
            Some(last) => last,
            // Deliveries that arrive between the steps are not covered.
            None if has_steps && tag == 0 => channel.next_tag - 1,
            None if has_steps && channel.unacked.contains(tag) => tag,
            None => return self.settle(cx, number, Tags::UpTo(tag), outcome, None).map(|()| true),
        };
        let oldest = channel.unacked.iter().next().filter(|_| has_steps);
        let end = oldest.map_or(last, |oldest| last.min(oldest.tag + SETTLEMENT_STEP - 1));
        channel.settling_up_to = (end < last).then_some(last);
        self.settle(cx, number, Tags::Range(0, end), outcome, None).map(|()| end == last)
    }

    #[inline]
    fn settle_taken(
        &mut self,
        cx: &mut Context,
        number: u16,
        taken: &[Unacked],
        outcome: Outcome,
        added: Option<&AddedAnnotations>,
    ) -> Result<(), Refusal> {
        let channel = self.channel(number)?;
        if let Some(added) = added {
            annotate(cx, taken, added);
        }
        if outcome == Outcome::Ack {
            by_queue(taken).for_each(|run| channel.counters.of(run[0].queue).add(Counted::Ack, run.len() as u64));
            cx.counters.add(Counted::Ack, taken.len() as u64);
        }
        match &mut channel.uncommitted {
            Some(uncommitted) => uncommitted.push((outcome, taken.to_vec())),
            None => self.stage(cx, number, outcome, taken),
        }
        if outcome == Outcome::Ack {
            self.count_by_queue_type(cx, taken);
        }
        Ok(())
    }

    /// Counts acknowledgements with one lookup for each run of deliveries from the same queue.
    #[inline]
    fn count_by_queue_type(&self, cx: &Context, acknowledged: &[Unacked]) {
        for run in by_queue(acknowledged) {
            let kind = match self.consumers.get(&run[0].consumer) {
                Some(consumer) => consumer.queue_kind,
                // A fetched message, or one of a cancelled consumer.
                None => cx.queue_by_id(run[0].queue).map_or(topology::QueueKind::Classic, |record| record.kind),
            };
            cx.handle.consumed.add(kind, Counted::Ack, run.len() as u64);
        }
    }

    /// Requeues all unsettled deliveries of a channel, also inside a transaction.
    pub(crate) fn recover(&mut self, cx: &mut Context, number: u16) -> Result<(), Refusal> {
        while let Some(taken) = self.channel(number)?.unacked.take_some(0, u64::MAX) {
            self.stage(cx, number, Outcome::Requeue, &taken);
        }
        Ok(())
    }

    /// Returns the unsettled deliveries of one consumer to their queue, and forgets their tags.
    pub(crate) fn return_deliveries(&mut self, cx: &mut Context, number: u16, consumer: u32, outcome: Outcome) {
        let Ok(channel) = self.channel(number) else { return };
        channel.unacked.take_all(consumer).for_each(|delivery| stage_ops(cx, outcome, &[delivery]));
    }

    fn stage(&mut self, cx: &mut Context, number: u16, outcome: Outcome, settled: &[Unacked]) {
        let Ok(channel) = self.channel(number) else { return };
        for entry in by_queue(settled).map(|run| &run[0]) {
            let is_logged = cx.node.shards().table().is_durable(entry.shard) && !entry.queue.is_stream();
            if is_logged && !channel.settled_in.contains(&entry.shard) {
                channel.settled_in.push(entry.shard);
            }
        }
        if channel.limiter.is_some() {
            // A delivery that timed out keeps its place until now, because the client may still have been working on it.
            // The resumes precede the settlements, which also make the shards visit these queues.
            let places = channel.prefetched(settled.iter());
            self.return_shared_prefetch(cx, number, places);
        }
        self.credit_streams(cx, settled);
        stage_ops(cx, outcome, settled);
    }

    /// Any settlement lets a stream consumer with a prefetch receive one more message.
    #[inline]
    fn credit_streams(&mut self, cx: &mut Context, settled: &[Unacked]) {
        let mut entries = settled.iter().filter(|entry| entry.queue.is_stream()).peekable();
        while let Some(entry) = entries.next() {
            if let Some(stream) = self.consumers.get_mut(&entry.consumer).and_then(|it| it.stream.as_mut()) {
                stream.settled();
            }
            if entries.peek().is_none_or(|next| next.consumer != entry.consumer) {
                self.read_stream(cx, entry.consumer);
            }
        }
    }

    pub(crate) fn begin_transactions(&mut self, number: u16) -> Result<(), Refusal> {
        self.channel(number)?.uncommitted.get_or_insert_default();
        Ok(())
    }

    fn take_uncommitted(&mut self, number: u16) -> Vec<(Outcome, Vec<Unacked>)> {
        self.channel(number)
            .ok()
            .and_then(|channel| channel.uncommitted.as_mut())
            .map(std::mem::take)
            .unwrap_or_default()
    }

    /// Stages the settlements of the channel's transaction. Returns whether there were any.
    pub(crate) fn commit(&mut self, cx: &mut Context, number: u16) -> bool {
        let uncommitted = self.take_uncommitted(number);
        uncommitted.iter().for_each(|(outcome, entries)| self.stage(cx, number, *outcome, entries));
        !uncommitted.is_empty()
    }

    /// Makes the deliveries that the channel's transaction has settled unsettled again.
    pub(crate) fn rollback(&mut self, number: u16) -> Result<(), Refusal> {
        let unsettled = self.take_uncommitted(number).into_iter().flat_map(|(_, entries)| entries).collect();
        self.channel(number)?.unacked.restore(unsettled);
        Ok(())
    }
}

/// The runs of consecutive deliveries from one queue.
#[inline]
fn by_queue(entries: &[Unacked]) -> impl Iterator<Item = &[Unacked]> {
    entries.chunk_by(|one, next| one.queue == next.queue)
}

/// The deliveries whose queues wait for an outcome. A stream keeps its messages regardless.
#[inline]
fn held_by_queues(entries: &[Unacked]) -> impl Iterator<Item = &Unacked> {
    entries.iter().filter(|entry| !entry.is_returned() && !entry.queue.is_stream())
}

#[inline]
pub(super) fn stage_ops(cx: &mut Context, outcome: Outcome, entries: &[Unacked]) {
    let is_next = |one: &Unacked, next: &Unacked| {
        next.sequence.0.wrapping_sub(one.sequence.0) == 1
            && (one.queue, one.consumer, one.is_returned()) == (next.queue, next.consumer, next.is_returned())
    };
    for run in entries.chunk_by(is_next) {
        if let Some(first) = held_by_queues(&run[..1]).next() {
            let (consumer, last) = (cx.consumer_id(first.consumer), run[run.len() - 1].sequence);
            cx.staging.settle_run(first.shard, first.queue, consumer, outcome, first.sequence..=last);
        }
    }
}

fn annotate(cx: &mut Context, entries: &[Unacked], added: &AddedAnnotations) {
    let entries: Vec<_> = held_by_queues(entries).collect();
    for of_queue in entries.chunk_by(|one, next| one.queue == next.queue) {
        let sequences = of_queue.iter().map(|entry| entry.sequence).collect();
        cx.staging.annotate(of_queue[0].shard, of_queue[0].queue, sequences, added.annotations.clone(), added.until_ms);
    }
}
