//! What of a durable queue is on disk only: how messages get there, come back, and are found when their files go.
//!
//! See `cold.rs` for how it is kept. Mostly the first chunk is brought back, when what is in memory runs out; others are when they have
//! messages that go before those (`order.rs`).

use rustc_hash::FxHashMap;

use crate::cold::{Chunk, Release};
use crate::interval_set::IntervalSet;
use crate::live::{Place, Slot, State};
use crate::machine::Paged;
use crate::picking::Pick;
use crate::{Machine, QueueId, Sequence, Settings, Stamp};

impl Machine {
    /// A durable queue as a snapshot has it: `next` is the number of its next message unless `chunks` end later.
    #[must_use]
    pub fn restore(
        id: QueueId,
        settings: Settings,
        next: Sequence,
        handed_out_up_to: Sequence,
        chunks: Vec<Chunk>,
        removed: &[(u64, u64)],
    ) -> Self {
        let mut machine = Self::new(id, settings);
        let first = chunks.first().map_or(next.0, |chunk| chunk.first);
        machine.live.advance_to(Sequence(first));
        machine.cursor = Sequence(first);
        machine.note_handed_out(handed_out_up_to);
        for chunk in chunks {
            machine.cold.push_after_gap(chunk);
        }
        machine.cold.advance_to(next.0);
        for &(first, last) in removed {
            machine.cold.remove(first, last);
        }
        machine
    }

    /// Whether new messages go behind a cold part.
    #[must_use]
    pub fn is_cold(&self) -> bool {
        !self.cold.is_empty()
    }

    /// The chunk that must be brought back before anything can be delivered or got.
    #[must_use]
    pub fn wanted_chunk(&mut self) -> Option<Chunk> {
        if !self.has_more_behind() || self.next_ready().is_some() { None } else { self.cold.front().copied() }
    }

    /// Whether something is ready from the first chunk on: on disk, or in memory behind what movers have on disk.
    pub(crate) fn has_more_behind(&self) -> bool {
        let is_purged = self.cold.front().is_none_or(|chunk| chunk.first < self.purged_up_to);
        self.cold_ready() > 0 || (self.cold.picks.len() > 0 && self.ready > 0 && !is_purged)
    }

    pub(crate) fn cold_ready(&self) -> u64 {
        let purged = self.cold.front().is_some_and(|chunk| chunk.first < self.purged_up_to);
        // While messages come into memory, those among them that are picked are counted out one by one.
        if purged { 0 } else { self.cold.live().saturating_sub(self.cold.picks.len()) }
    }

    /// Puts a message at the end that is on disk only; `skip` is how many its entry brought before. `first` of the chunk is set here.
    pub fn enqueue_cold(&mut self, chunk: Chunk, skip: u32) {
        let first = self.cold.end().unwrap_or(self.live.next_sequence().0);
        if chunk.marks.timed {
            self.need_upkeep();
        }
        self.tally.published += 1;
        self.cold.push(Chunk { first, skip, ..chunk });
    }

    /// The entry at this place brings a message. Returns how many it brought before.
    pub fn count_in_entry(&mut self, file: u64, offset: u32) -> u32 {
        let (last_file, last_offset, count) = self.last_entry;
        let before = if (last_file, last_offset) == (file, offset) { count } else { 0 };
        self.last_entry = (file, offset, before + 1);
        before
    }

    /// Brings the first chunk back. `messages` are all that the entry has for this queue, in order; `None` stands for one that could
    /// not be read and is lost. Returns how many bytes of memory they take.
    pub fn page_in(&mut self, messages: Vec<Option<Paged>>, releases: &mut Vec<Release>) -> u64 {
        let Some(end) = self.cold.end() else { return 0 };
        let Some((chunk, removed)) = self.cold.pop_front() else { return 0 };
        self.live.advance_to(Sequence(chunk.first));
        let bytes = self.take_in(&chunk, &removed, messages, releases);
        self.drop_dead_chunks(releases);
        if self.cold.is_empty() {
            self.live.advance_to(Sequence(end));
        }
        bytes
    }

    /// Brings another chunk than the first back, because of messages in it that go before others. As [`Machine::page_in`].
    pub fn hold(&mut self, chunk: &Chunk, messages: Vec<Option<Paged>>, releases: &mut Vec<Release>) -> u64 {
        let Some(removed) = self.cold.hold(chunk.first) else { return 0 };
        self.take_in(chunk, &removed, messages, releases)
    }

    fn take_in(
        &mut self,
        chunk: &Chunk,
        removed: &IntervalSet,
        messages: Vec<Option<Paged>>,
        releases: &mut Vec<Release>,
    ) -> u64 {
        self.tally.read += messages.len() as u64;
        let (mut bytes, mut alive, mut lost) = (0, 0, false);
        let mut messages = messages.into_iter();
        for sequence in chunk.first..chunk.end() {
            let pick = self.cold.picks.take(sequence);
            match messages.next().flatten() {
                Some(Paged { message, place, stamp }) if !removed.contains(sequence) => {
                    bytes += message.len() as u64;
                    alive += 1;
                    let returned = self.returns.get(Sequence(sequence)).copied();
                    let redelivered = Sequence(sequence) < self.reservation.marked || returned.is_some();
                    if stamp.ttl_ms != Stamp::NO_TTL {
                        self.need_upkeep();
                    }
                    let slot = Slot { message, state: State::Ready, redelivered, stamp, place: Some(place) };
                    self.live.put(Sequence(sequence), slot);
                    match pick {
                        None => {}
                        Some(Pick::With(mover)) => {
                            self.hand_to(mover, Sequence(sequence));
                            continue;
                        }
                        Some(Pick::Settled) => {
                            self.need_upkeep();
                            self.live.get_mut(Sequence(sequence)).expect("the entry was inserted above").state =
                                State::Settled;
                            continue;
                        }
                    }
                    if let Some(reason) = self.returns.leaving(Sequence(sequence)) {
                        // From now on the cursor has to see what it passes over.
                        self.need_upkeep();
                        self.dispose(Sequence(sequence), reason);
                        continue;
                    }
                    self.settle_down(Sequence(sequence));
                    self.refuse_duplicate(Sequence(sequence));
                }
                _ => {
                    lost |= !removed.contains(sequence);
                    if self.live.next_sequence().0 == sequence {
                        self.live.push_hole();
                    }
                }
            }
        }
        // What is not in memory now was removed, or is lost. A segment may have records of removed messages that nobody counted, so this
        // goes by what was counted, not by what was read.
        let gone = u64::from(chunk.records()).saturating_sub(alive);
        if gone > 0 {
            let bytes = u64::from(chunk.bytes).saturating_sub(bytes);
            releases.push(Release { file: chunk.file, bytes, messages: gone, lost });
        }
        bytes
    }

    pub(crate) fn drop_dead_chunks(&mut self, releases: &mut Vec<Release>) {
        if self.cold.is_empty() {
            return;
        }
        if let Some(end) = self.cold.drop_dead_front(releases) {
            self.live.advance_to(Sequence(end));
        }
        self.cold.drop_dead_behind(releases);
    }

    /// The cold part: for snapshots and moves.
    pub fn cold_chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.cold.chunks().filter(|chunk| !chunk.is_held())
    }

    /// The cold chunks that contain `first` or later sequence numbers.
    pub fn cold_chunks_from(&self, first: u64) -> impl Iterator<Item = &Chunk> {
        self.cold.chunks_from(first).filter(|chunk| !chunk.is_held())
    }

    /// Like [`Machine::messages`], from `first` on.
    pub fn messages_from(&self, first: u64) -> impl Iterator<Item = (Sequence, &crate::Message, Option<Place>, Stamp)> {
        self.live.iter_from(first).map(|(sequence, slot)| (sequence, &slot.message, slot.place, slot.stamp))
    }

    /// Runs of numbers of the cold part that are removed.
    pub fn cold_removed(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.cold.removed_runs()
    }

    /// What is alive of a cold chunk, as intervals.
    #[must_use]
    pub fn cold_alive(&self, chunk: &Chunk) -> Vec<(u64, u64)> {
        self.cold.removed().gaps_within(chunk.first, chunk.end() - 1)
    }

    /// The cold chunk with a message, if that is alive and on disk only.
    pub(crate) fn chunk_with(&self, sequence: Sequence) -> Option<Chunk> {
        self.cold.find(sequence.0).filter(|_| !self.cold.removed().contains(sequence.0)).copied()
    }

    /// What lies at places for which `from` says so lies elsewhere now: in `runs`, chunks of segments, sorted, none of which goes
    /// over the end of a cold chunk. `alive` counts the messages found in each segment. Returns how many messages are lost, because
    /// they are cold and in no run.
    pub fn relocate(
        &mut self,
        from: &dyn Fn(Place) -> bool,
        runs: &[Chunk],
        releases: &mut Vec<Release>,
        alive: &mut FxHashMap<u64, u64>,
    ) -> u64 {
        for run in runs {
            for (_, slot) in self.live.within(run.first, run.end()) {
                if slot.place.is_some_and(from) {
                    releases.extend(slot.release());
                    slot.place = Some(Place { file: run.file, offset: 0 });
                    // One that is held for long shall not keep a buffer that others shared with it. Those that wait do so together.
                    if let State::Out(_) = slot.state {
                        slot.message = slot.message.detached();
                    }
                    *alive.entry(run.file).or_default() += 1;
                }
            }
        }
        let mut found = |chunk: &Chunk| {
            if !from(Place { file: chunk.file, offset: chunk.offset }) {
                return None;
            }
            let start = runs.partition_point(|run| run.first < chunk.first);
            let within: Vec<Chunk> = runs[start..].iter().take_while(|run| run.end() <= chunk.end()).copied().collect();
            for run in &within {
                *alive.entry(run.file).or_default() += u64::from(run.records());
            }
            Some(within)
        };
        self.relocate_cold(&mut found, releases)
    }

    fn relocate_cold(
        &mut self,
        found: &mut dyn FnMut(&Chunk) -> Option<Vec<Chunk>>,
        releases: &mut Vec<Release>,
    ) -> u64 {
        let Some(end) = self.cold.end() else { return 0 };
        let lost = self.cold.relocate(found, releases);
        if self.cold.is_empty() {
            self.live.advance_to(Sequence(end));
        } else {
            self.drop_dead_chunks(releases);
        }
        lost
    }

    /// Lets go of cold chunks of which nothing is alive, wherever they are: after a recovery, before anybody counts.
    pub fn forget_dead_chunks(&mut self) {
        let removed = self.cold.removed().clone();
        let dead = |chunk: &Chunk| removed.count_within(chunk.first, chunk.end() - 1) == u64::from(chunk.count);
        self.relocate_cold(&mut |chunk| dead(chunk).then(Vec::new), &mut Vec::new());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConsumerId, Intervals, Message};

    const HOLDER: ConsumerId = ConsumerId { connection: 1, local: 1 };

    fn chunk(count: u32, offset: u32) -> Chunk {
        Chunk { count, bytes: count * 4, file: 1, offset, length: 100, ..Chunk::default() }
    }

    /// The messages of a chunk as they would come back from disk; each body is its sequence number.
    fn read(chunk: &Chunk) -> Vec<Option<Paged>> {
        (chunk.first..chunk.first + u64::from(chunk.count))
            .map(|sequence| {
                let message = Message::from_parts(b"\0\0", b"\0\0", sequence.to_string().as_bytes());
                let place = Place { file: chunk.file, offset: chunk.offset };
                Some(Paged { message, place, stamp: Stamp::default() })
            })
            .collect()
    }

    fn get_all(machine: &mut Machine) -> Vec<u64> {
        let mut got = Vec::new();
        loop {
            while let Some(chunk) = machine.wanted_chunk() {
                machine.page_in(read(&chunk), &mut Vec::new());
            }
            if machine.must_wait() {
                let reserved = machine.take_journal().reserved.expect("it was just asked for");
                machine.note_handed_out(reserved.up_to);
            }
            let Some(reply) = machine.get(HOLDER, false) else { return got };
            let text = String::from_utf8_lossy(reply.message.body_bytes()).into_owned();
            got.push(text.parse().expect("a number"));
            assert_eq!(reply.sequence.0, *got.last().expect("just pushed"));
        }
    }

    #[test]
    fn a_backlog_with_removed_messages_comes_back_without_them_and_in_order() {
        let mut machine = Machine::new(QueueId(1), Settings { durable: true, ..Settings::default() });
        for (count, offset) in [(1, 0), (405, 1000), (114, 2000)] {
            machine.enqueue_cold(chunk(count, offset), 0);
        }
        let even: Intervals = (0..520).step_by(2).map(Sequence).collect();
        machine.remove(&even, &mut Vec::new());
        machine.enqueue_cold(chunk(1, 3000), 0);
        machine.enqueue_cold(chunk(300, 4000), 0);
        let expected: Vec<u64> = (1..520).step_by(2).chain(520..821).collect();
        assert_eq!(machine.counts().ready, expected.len() as u64);
        assert_eq!(get_all(&mut machine), expected);
    }
}
