//! Which of a queue's ready messages goes next.
//!
//! Most messages go in the order in which they came: those at and above the *cursor* need no bookkeeping. All others stand in a *line*
//! (`Machine::line`, `line.rs`), ordered by [`Key`]: those that were handed out and came back, and in a queue with priorities those that have
//! another one than most.
//!
//! Lane 0 is for what came back to a queue that tracks returns, in the order in which it did. Then there is one for each priority, the
//! highest first, in which messages stand by sequence; a queue without priorities has one. In a queue that goes by deadline it is the lane.

use crate::line::Key;
use crate::live::State;
use crate::{Machine, Marks, Order, Sequence, Stamp};

/// The lane of returned messages.
const RETURNED: u64 = 0;

impl Machine {
    /// The lane of messages that say nothing of their priority or time to live.
    fn normal_lane(&self) -> u64 {
        match self.settings.order() {
            Order::Arrival => RETURNED + 1,
            Order::Priority(priorities) => RETURNED + 1 + u64::from(priorities.max - priorities.normal),
            Order::Deadline => u64::MAX,
        }
    }

    fn lane_of(&self, stamp: &Stamp) -> u64 {
        match self.settings.order() {
            Order::Arrival => RETURNED + 1,
            Order::Priority(priorities) => {
                let priority = stamp.priority.map_or(priorities.normal, |priority| priority.min(priorities.max));
                RETURNED + 1 + u64::from(priorities.max - priority)
            }
            Order::Deadline => {
                let ttl = self.settings.rule(|limits| limits.message_ttl_ms);
                stamp.deadline(ttl).map_or(u64::MAX, |deadline| deadline.clamp(RETURNED + 1, u64::MAX - 1))
            }
        }
    }

    /// The next lane of which a message may expire before the head of this one.
    pub(crate) fn lane_after(&self, lane: u64) -> Option<u64> {
        // Where they go by deadline the head is the first, and there may be millions behind it.
        let is_last = self.settings.order() == Order::Deadline && lane != RETURNED;
        if is_last { None } else { lane.checked_add(1) }
    }

    /// Where the message stands, or stood when it was handed out.
    pub(crate) fn key_of(&self, sequence: Sequence, stamp: &Stamp) -> Key {
        match self.returns.get(sequence) {
            Some(returned) => Key { lane: RETURNED, place: returned.turn },
            None => Key { lane: self.lane_of(stamp), place: sequence.0 },
        }
    }

    /// Whether a message with this stamp may go before others that came earlier: it is kept in memory, wherever those are.
    #[must_use]
    pub fn stands_out(&self, stamp: &Stamp) -> bool {
        self.is_whole() || self.has_own_lane(stamp)
    }

    #[inline]
    fn has_own_lane(&self, stamp: &Stamp) -> bool {
        self.settings.order() != Order::Arrival && self.lane_of(stamp) != self.normal_lane()
    }

    /// Whether a chunk with these marks may have such messages.
    fn may_stand_out(&self, marks: Marks) -> bool {
        match self.settings.order() {
            _ if self.is_whole() => true,
            Order::Arrival => false,
            Order::Priority(_) => marks.ranked,
            Order::Deadline => marks.timed || self.settings.rule(|limits| limits.message_ttl_ms).is_some(),
        }
    }

    /// Which cold chunks have messages that go before others on disk, were held back, or leave: these are to be brought back when somebody
    /// begins to lead the queue, the last in this list first. Later ones stay in memory from the start.
    pub(crate) fn chunks_that_stand_out(&self) -> Vec<u64> {
        let known = self.returned().map(|(sequence, _)| sequence).chain(self.leaving().map(|(sequence, _)| sequence));
        let of_returns = known.filter_map(|sequence| self.cold.find(sequence.0));
        // Most backlogs have no such message, and their chunks are not scanned.
        let candidates = self.may_stand_out(self.cold.marks()).then(|| self.cold_chunks());
        let mut firsts: Vec<u64> = candidates
            .into_iter()
            .flatten()
            .filter(|chunk| self.may_stand_out(chunk.marks))
            .chain(of_returns)
            .filter(|chunk| !chunk.is_held())
            .map(|chunk| chunk.first)
            .collect();
        firsts.sort_unstable_by(|a, b| b.cmp(a));
        firsts.dedup();
        firsts
    }

    /// Whether the message, if it is ready, stands in the line.
    pub(crate) fn is_lined(&self, sequence: Sequence, stamp: &Stamp) -> bool {
        sequence < self.cursor || self.returns.get(sequence).is_some() || self.has_own_lane(stamp)
    }

    /// A message has become ready: it gets its place.
    pub(crate) fn line_up(&mut self, sequence: Sequence) {
        let slot = self.live.get(sequence).expect("ready messages are live");
        let (stamp, bytes) = (slot.stamp, slot.message.body_len());
        debug_assert_eq!(slot.state, State::Ready, "only ready messages are queued");
        self.ready += 1;
        self.ready_bytes += bytes as u64;
        if self.is_lined(sequence, &stamp) {
            self.line.insert(self.key_of(sequence, &stamp), sequence);
            if sequence >= self.cursor {
                // From now on the cursor has to see what it passes over.
                self.need_upkeep();
            }
        }
    }

    /// The next message is ready no more.
    pub(crate) fn take_out(&mut self, sequence: Sequence) {
        let next = Sequence(sequence.0 + 1);
        let is_ahead = sequence >= self.live.next_sequence();
        if !self.leave_line(sequence) && !is_ahead {
            self.cursor = next;
        } else if next > self.cursor {
            let timers = self.need_upkeep();
            timers.out_up_to = timers.out_up_to.max(next);
        }
    }

    /// Everything that was ever handed out is below.
    pub(crate) fn out_up_to(&self) -> Sequence {
        self.timers.as_ref().map_or(self.cursor, |timers| timers.out_up_to.max(self.cursor))
    }

    /// A ready message, wherever it stands, is ready no more; its state is still to be changed. Returns whether it stood in the line.
    pub(crate) fn leave_line(&mut self, sequence: Sequence) -> bool {
        let slot = self.live.get(sequence).expect("ready messages are live");
        debug_assert_eq!(slot.state, State::Ready, "only ready messages are dequeued");
        let (stamp, bytes) = (slot.stamp, slot.message.body_len());
        self.forget_ready(sequence, &stamp, bytes)
    }

    /// The same for a message with this stamp and so many bytes of body, which may be gone already.
    pub(crate) fn forget_ready(&mut self, sequence: Sequence, stamp: &Stamp, bytes: usize) -> bool {
        self.ready -= 1;
        self.ready_bytes -= bytes as u64;
        let lined = self.is_lined(sequence, stamp);
        if lined {
            let key = self.key_of(sequence, stamp);
            let was_there = self.line.remove(key, sequence);
            debug_assert!(was_there, "a ready message is queued");
        }
        lined
    }

    /// Puts what the cursor has before and at a message into the line: nobody took them in order.
    pub(crate) fn move_cursor_over(&mut self, sequence: Sequence) {
        while let Some(next) = self.next_fresh().filter(|&next| next <= sequence) {
            let stamp = self.live.get(next).expect("the entry was found above").stamp;
            self.cursor = Sequence(next.0 + 1);
            self.line.insert(self.key_of(next, &stamp), next);
        }
    }

    /// The next message in the order in which they came that was never handed out.
    fn next_fresh(&mut self) -> Option<Sequence> {
        loop {
            let sequence = self.live.next_at(self.cursor)?;
            // Holes, and messages that are not ready or stand in the line, are passed over once, not at every look.
            self.cursor = sequence;
            if self.timers.is_none() {
                return Some(sequence);
            }
            let slot = self.live.get(sequence).expect("the entry was found above");
            if slot.state == State::Ready && !self.is_lined(sequence, &slot.stamp) {
                return Some(sequence);
            }
            self.cursor = Sequence(sequence.0 + 1);
        }
    }

    /// The first ready message of this lane or a later one, and its lane.
    pub(crate) fn head_from(&mut self, lane: u64) -> Option<(u64, Sequence)> {
        let lined = self.line.first_from(lane);
        let normal = self.normal_lane();
        // Of the normal lane those in the line were handed out before, and are older than the others.
        if lane > normal || lined.is_some_and(|(found, _)| found <= normal) {
            return lined;
        }
        self.next_fresh().map(|sequence| (normal, sequence)).or(lined)
    }

    /// The message that goes next, if it is in memory.
    pub(crate) fn next_ready(&mut self) -> Option<Sequence> {
        if self.line.is_empty() {
            return self.next_fresh();
        }
        let (lane, sequence) = self.head_from(RETURNED)?;
        // What is on disk goes before lower priorities.
        (lane <= self.normal_lane() || self.cold_ready() == 0).then_some(sequence)
    }

    /// Whether of the messages that simply follow each other none is ready in memory.
    pub(crate) fn runs_dry(&mut self) -> bool {
        let normal = self.normal_lane();
        self.head_from(normal).is_none_or(|(lane, _)| lane != normal)
    }
}
