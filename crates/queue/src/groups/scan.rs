//! Adding a queue's messages to its group index. Messages on disk are read in bounded steps, and are not cached.

use super::{GroupListing, Groups, Progress};
use crate::host::{Context, Pause};
use crate::slot::State;
use crate::{Admission, LoadedMessage, Machine, Message, Sequence, Stamp};

/// The units of work for finding the key and the group of one message.
const INDEX_UNITS: u32 = 4;

/// The chunk that a scan has read last.
#[derive(Default)]
struct Records {
    /// The sequence number of `messages[0]`.
    first: u64,
    messages: Vec<Option<LoadedMessage>>,
}

impl Records {
    fn covers(&self, number: u64) -> bool {
        (self.first..self.first + self.messages.len() as u64).contains(&number)
    }
}

impl Machine {
    /// The `count` groups with the most ready messages. Returns `None` if the queue does not group its messages.
    #[must_use]
    pub fn message_groups(&self, count: usize) -> Option<GroupListing> {
        let groups = self.groups()?;
        let is_complete = self.first_live_from(groups.frontier).is_none();
        Some(GroupListing { groups: groups.largest(count), group_count: groups.count(), is_complete })
    }

    fn group_index(&mut self) -> &mut Groups {
        self.groups_mut().expect("only a grouped queue is scanned")
    }

    /// Whether the frontier is behind and can advance.
    pub(crate) fn is_indexing_groups(&self) -> bool {
        self.groups().is_some_and(|groups| groups.frontier < self.next.0 && !groups.is_full())
    }

    /// Indexes the newest message while its bytes are at hand, unless the frontier is behind.
    #[inline]
    pub(crate) fn group_new(&mut self, sequence: Sequence, message: &Message, stamp: Stamp, progress: Progress) {
        if let Some(groups) = self.groups_mut().filter(|groups| groups.frontier == sequence.0)
            && groups.add(sequence.0, message, stamp.ttl_ms != Stamp::NO_TTL, progress)
        {
            groups.pass(sequence.0);
        }
    }

    /// Finds the groups of the messages in progress beyond the frontier, so that they count before the next delivery.
    pub(crate) fn group_in_progress<A: Admission>(&mut self, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        let mut records = Records::default();
        while let Some(from) = self.groups().and_then(|groups| Some(groups.unknown_from?.max(groups.frontier))) {
            let next = self.slots.first_within(from, u64::MAX);
            match next {
                Some(number) if self.progress_of(number) != Progress::Ready => {
                    _ = self.add_member(number, &mut records, cx)?
                }
                _ => cx.spend(1)?,
            }
            self.group_index().unknown_from = next.map(|number| number + 1);
        }
        Ok(())
    }

    /// Advances the frontier to the end of the queue, or with `until_eligible` until a group can deliver.
    pub(crate) fn advance_frontier<A: Admission>(
        &mut self,
        until_eligible: bool,
        cx: &mut Context<'_, A>,
    ) -> Result<(), Pause> {
        let mut records = Records::default();
        while self.is_indexing_groups() && !(until_eligible && self.group_index().next().is_some()) {
            let frontier = self.group_index().frontier;
            match self.first_live_from(frontier) {
                Some(number) if !self.add_member(number, &mut records, cx)? => break,
                Some(number) => self.group_index().pass(number),
                None => self.group_index().frontier = self.next.0,
            }
        }
        Ok(())
    }

    /// A settled message of a durable queue is live until its removal is committed.
    fn first_live_from(&self, from: u64) -> Option<u64> {
        let unstored = || self.slots.first_within(from.max(self.stored_below), u64::MAX);
        self.locations.live().first_from(from).or_else(unstored)
    }

    fn progress_of(&self, number: u64) -> Progress {
        match self.slots.get(number).map(|slot| (slot.state, slot.holder)) {
            None if !self.ready.normal.contains(number) => Progress::Withdrawn,
            None | Some((State::Ready, _)) => Progress::Ready,
            Some((State::Held, holder)) if !self.holders.id(holder).is_mover() => Progress::Unacked,
            Some((State::Delayed, _)) => Progress::Pending,
            Some((State::Held | State::Leaving, _)) => Progress::Withdrawn,
        }
    }

    /// Makes a live message a member, unless it is lost. Returns `false` if there is no room for its group.
    fn add_member<A: Admission>(
        &mut self,
        number: u64,
        records: &mut Records,
        cx: &mut Context<'_, A>,
    ) -> Result<bool, Pause> {
        let sequence = Sequence(number);
        // A chunk is finished even after the end of the slice, because the next turn would have to read it again.
        if !records.covers(number) {
            cx.spend(INDEX_UNITS)?;
        }
        if self.group_index().contains(sequence) || !(self.settings.durable || self.contains(sequence)) {
            return Ok(true);
        }
        let cached = self.cached(sequence).zip(self.slots.get(number));
        let mut found = cached.map(|(message, slot)| (message.clone(), slot.stamp()));
        if found.is_none() {
            if !records.covers(number) {
                let chunk = self.locations.find(number).expect("an uncached message has a location");
                *records = Records { first: chunk.first, messages: cx.read(self.id, &chunk)? };
                self.tally.read += records.messages.len() as u64;
            }
            let record = records.messages.get_mut((number - records.first) as usize).and_then(Option::take);
            found = record.map(|loaded| (loaded.message, loaded.stamp));
        }
        let Some((message, stamp)) = found else {
            if self.contains(sequence) {
                self.forget_within(number, number);
                self.locations.remove(number, number, true, cx.releases);
            }
            return Ok(true);
        };
        let progress = self.progress_of(number);
        Ok(self.group_index().add(number, &message, stamp.ttl_ms != Stamp::NO_TTL, progress))
    }
}
