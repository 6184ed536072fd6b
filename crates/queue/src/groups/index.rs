//! The groups of a queue, and the order in which they are served. No delivery scans groups or messages.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use super::budget::{Charge, GroupBudget};
use super::group::{Group, GroupId, Member, Progress};
use super::{GroupCounts, Grouping, MAX_GROUP_KEY_BYTES};
use crate::collections::{SequenceMap, SortedSet};
use crate::rate::Pacer;
use crate::{Intervals, Message, Sequence};

/// The frontier stops at a new key while a queue has this many groups. That bounds their memory to about 50 MB.
pub const MAX_GROUPS: usize = 100_000;
/// A queue may have this many groups although the [`GroupBudget`] is used up, so that every queue makes progress.
pub const MIN_GROUPS: usize = 256;
/// The memory of a group without its key and its members, including the spare capacity of the tables.
const GROUP_BYTES: usize = 240;
/// While other groups can be served, a stopped frontier waits for this many to end, so that it does not read a chunk for each.
const RESUME_MARGIN: usize = 1024;
/// The margin is at most this fraction of the group limit.
const MARGIN_DIVISOR: usize = 4;
/// A table of at most this many groups keeps its memory when it becomes empty.
const KEPT_GROUPS: usize = 64;
/// A body is worth caching if it is at most this many sequence numbers behind the next message of its group.
const READ_AHEAD_NUMBERS: u64 = 4096;

/// The index.
#[derive(Debug)]
pub(crate) struct Groups {
    grouping: Grouping,
    /// The time of the turn in milliseconds since the Unix epoch.
    now: u64,
    /// Each live message below this number is a member, unless it has expired.
    pub(super) frontier: u64,
    /// The message at the frontier needs a group beyond [`Self::limit`].
    is_stopped: bool,
    /// Messages from this number on may be in progress without being members. Nothing is delivered while it is set.
    pub(super) unknown_from: Option<u64>,
    /// Members beyond the frontier are not ready, and are in no backlog yet.
    members: SequenceMap<Member>,
    /// A group exists while it has members or a rate timer.
    table: Vec<Option<Group>>,
    /// The empty positions of `table`.
    free: Vec<GroupId>,
    /// Publishers choose the keys, so the hash is keyed.
    by_key: HashMap<Arc<[u8]>, GroupId>,
    /// The total length of the keys.
    key_bytes: usize,
    /// The number of groups that have members.
    occupied: u64,
    /// The eligible groups by their turn.
    ring: SortedSet<(u64, GroupId)>,
    /// No group has a higher turn.
    last_turn: u64,
    rate_timers: SortedSet<(u64, GroupId)>,
    /// The time is 0 until the queue has looked up the deadline.
    expiry_timers: SortedSet<(u64, GroupId)>,
    /// The last message that was dropped because the queue was too long.
    pub(crate) last_dropped: Option<Sequence>,
    /// The key that is being looked up.
    key_buffer: Vec<u8>,
    /// Covers `table` and the keys. `None` until the queue is served by a shard that has a budget.
    charge: Option<Charge>,
}

impl Groups {
    /// An index that covers no message.
    pub(crate) fn new(grouping: Grouping) -> Self {
        Self {
            grouping,
            now: 0,
            frontier: 0,
            is_stopped: false,
            unknown_from: Some(0),
            members: SequenceMap::default(),
            table: Vec::new(),
            free: Vec::new(),
            by_key: HashMap::new(),
            key_bytes: 0,
            occupied: 0,
            ring: SortedSet::default(),
            last_turn: 0,
            rate_timers: SortedSet::default(),
            expiry_timers: SortedSet::default(),
            last_dropped: None,
            key_buffer: Vec::new(),
            charge: None,
        }
    }

    /// Counts the index towards a budget, unless it has one.
    pub(crate) fn join(&mut self, budget: &Arc<GroupBudget>) {
        if self.charge.is_none() {
            self.charge = Some(Charge::new(Arc::clone(budget)));
            self.update_charge();
        }
    }

    fn update_charge(&mut self) {
        if let Some(charge) = &mut self.charge {
            charge.set((self.table.len() * GROUP_BYTES + self.key_bytes) as u64);
        }
    }

    /// The number of groups at which the frontier stops. The empty positions of the table are already charged.
    fn limit(&self) -> usize {
        if self.charge.as_ref().is_none_or(Charge::can_grow) {
            MAX_GROUPS
        } else {
            self.table.len().clamp(MIN_GROUPS, MAX_GROUPS)
        }
    }

    /// Replaces the settings. A new key empties the index.
    pub(crate) fn configure(&mut self, grouping: &Grouping) {
        if self.grouping.key != grouping.key {
            *self = Self::new(grouping.clone());
        } else if self.grouping != *grouping {
            self.grouping = grouping.clone();
            (0..self.table.len() as GroupId).for_each(|id| self.refresh(id));
        }
    }

    /// Empties the index. The groups keep their rate allowances.
    pub(crate) fn clear(&mut self) {
        let old = std::mem::replace(self, Self { now: self.now, ..Self::new(self.grouping.clone()) });
        for (_, id) in old.rate_timers.iter() {
            let id = self.create(Arc::clone(&old.group(id).key), old.group(id).pacer);
            self.refresh(id);
        }
    }

    fn group(&self, id: GroupId) -> &Group {
        self.table[id as usize].as_ref().expect("a group outlives the references to it")
    }

    fn group_mut(table: &mut [Option<Group>], id: GroupId) -> &mut Group {
        table[id as usize].as_mut().expect("a group outlives the references to it")
    }

    fn create(&mut self, key: Arc<[u8]>, pacer: Pacer) -> GroupId {
        let id = self.free.pop().unwrap_or_else(|| {
            self.table.push(None);
            self.table.len() as GroupId - 1
        });
        self.key_bytes += key.len();
        self.by_key.insert(Arc::clone(&key), id);
        self.table[id as usize] = Some(Group::new(key, pacer));
        self.update_charge();
        id
    }

    // ---- members ----------------------------------------------------------------------------------------------------

    pub(crate) fn contains(&self, sequence: Sequence) -> bool {
        self.members.get(sequence.0).is_some()
    }

    /// Whether the frontier waits for groups to end.
    pub(super) fn is_full(&self) -> bool {
        self.is_stopped && {
            let limit = self.limit();
            let margin = if self.ring.len() > 0 { RESUME_MARGIN.min(limit / MARGIN_DIVISOR) } else { 0 };
            self.by_key.len() + margin >= limit
        }
    }

    /// Makes a message a member. Returns `false` if it is not in progress and there is no room for its group.
    pub(super) fn add(&mut self, number: u64, message: &Message, has_ttl: bool, progress: Progress) -> bool {
        self.key_buffer.clear();
        (self.grouping.key.extract)(&self.grouping.key.source, message, &mut self.key_buffer);
        self.key_buffer.truncate(MAX_GROUP_KEY_BYTES);
        let id = match self.by_key.get(&self.key_buffer[..]) {
            Some(&id) => id,
            None if !progress.is_in_progress() && self.by_key.len() >= self.limit() => {
                self.is_stopped = true;
                return false;
            }
            None => self.create(self.key_buffer[..].into(), Pacer::default()),
        };
        let group = Self::group_mut(&mut self.table, id);
        self.occupied += u64::from(group.is_empty());
        *group.count_mut(progress) += 1;
        self.members.insert(number, Member::new(id, progress, has_ttl));
        if progress != Progress::Ready {
            self.refresh(id);
        }
        true
    }

    /// Moves the frontier past a message. No member lies between the two.
    pub(super) fn pass(&mut self, number: u64) {
        (self.frontier, self.is_stopped) = (number + 1, false);
        if let Some(id) = self.members.get(number).map(|member| member.group()) {
            Self::group_mut(&mut self.table, id).backlog.push(number);
            self.refresh(id);
        }
    }

    /// Records the new state of a message.
    pub(crate) fn update(&mut self, Sequence(number): Sequence, mut progress: Progress) {
        let Some(member) = self.members.get_mut(number) else {
            if progress.is_in_progress() {
                self.unknown_from = Some(self.unknown_from.map_or(number, |from| from.min(number)));
            }
            return;
        };
        if progress == Progress::Ready && number >= self.frontier {
            // The scan adds it again. As a member, it would keep a group that cannot drain while the frontier waits for room.
            return self.remove_within(number, number);
        }
        let id = member.group();
        let group = Self::group_mut(&mut self.table, id);
        let has_left_backlog = number < group.backlog.first().unwrap_or(self.frontier);
        if progress == Progress::Withdrawn && (has_left_backlog || member.progress().is_in_progress()) {
            progress = Progress::Pending;
        }
        if progress == Progress::Ready && has_left_backlog {
            group.requeued.insert(number);
        } else {
            group.requeued.remove(&number);
        }
        group.change(member, progress);
        self.refresh(id);
    }

    /// Removes the members in `first..=last`.
    pub(crate) fn remove_within(&mut self, mut first: u64, last: u64) {
        while first <= last
            && let Some(number) = if first == last { Some(first) } else { self.members.first_within(first, last) }
            && let Some(member) = self.members.remove(number)
        {
            let group = Self::group_mut(&mut self.table, member.group());
            group.requeued.remove(&number);
            *group.count_mut(member.progress()) -= 1;
            self.occupied -= u64::from(group.is_empty());
            self.refresh(member.group());
            first = number + 1;
        }
    }

    /// Restores the invariants of a group that has changed: its backlog, its timers, its place in the ring and its existence.
    fn refresh(&mut self, id: GroupId) {
        let Some(Some(group)) = self.table.get_mut(id as usize) else { return };
        while let Some(first) = group.backlog.first() {
            match self.members.get_mut(first) {
                Some(member) if member.progress() == Progress::Ready => break,
                Some(member) if member.progress() == Progress::Withdrawn => group.change(member, Progress::Pending),
                _ => {}
            }
            group.backlog.pop();
        }
        let next = group.next();

        let expiring = next.filter(|&next| self.members.get(next).is_some_and(|member| member.has_ttl()));
        if expiring != group.expiry.map(|(number, _)| number) {
            let old = std::mem::replace(&mut group.expiry, expiring.map(|number| (number, 0)));
            reschedule(&mut self.expiry_timers, id, old.map(|(_, at)| at), expiring.map(|_| 0));
        }

        let resumes_at = Some(group.pacer.next_ms(group.rate(&self.grouping))).filter(|&at| at > self.now);
        let old = std::mem::replace(&mut group.resumes_at_ms, resumes_at.unwrap_or(0));
        reschedule(&mut self.rate_timers, id, Some(old).filter(|&at| at > 0), resumes_at);

        let is_eligible = next.is_some() && resumes_at.is_none() && !group.is_blocked(&self.grouping);
        if is_eligible && group.turn == 0 {
            self.last_turn += 1;
            group.turn = self.last_turn;
        }
        let was_eligible = std::mem::replace(&mut group.is_in_ring, is_eligible);
        reschedule(&mut self.ring, id, was_eligible.then_some(group.turn), is_eligible.then_some(group.turn));

        if group.is_empty() && resumes_at.is_none() {
            self.key_bytes -= group.key.len();
            self.by_key.remove(&group.key);
            self.table[id as usize] = None;
            self.free.push(id);
            if self.by_key.is_empty() && self.table.len() > KEPT_GROUPS {
                (self.table, self.free, self.by_key, self.members) = Default::default();
            }
            self.update_charge();
        }
    }

    // ---- dispatch ---------------------------------------------------------------------------------------------------

    /// The oldest ready message of the first eligible group.
    pub(crate) fn next(&self) -> Option<Sequence> {
        let (_, id) = self.ring.first().filter(|_| self.unknown_from.is_none())?;
        self.group(id).next().map(Sequence)
    }

    /// Ends the turn of the first eligible group. The caller then updates or removes the message that it delivers.
    pub(crate) fn end_turn(&mut self, now: u64, step_ms: u64) {
        let (turn, id) = self.ring.first().expect("only an eligible group delivers");
        self.ring.remove((turn, id));
        self.now = self.now.max(now);
        let group = Self::group_mut(&mut self.table, id);
        (group.turn, group.is_in_ring) = (0, false);
        group.pacer.spend(group.rate(&self.grouping), now, step_ms);
    }

    /// When the next group regains its rate allowance.
    pub(crate) fn next_resume(&self) -> Option<u64> {
        self.rate_timers.first().map(|(at, _)| at)
    }

    /// Resumes one group whose rate timer is due. Returns whether there was one.
    pub(crate) fn resume_one(&mut self, now: u64) -> bool {
        self.now = self.now.max(now);
        let due = self.rate_timers.first().filter(|&(at, _)| at <= now);
        due.inspect(|&(_, id)| self.refresh(id)).is_some()
    }

    /// The earliest expiry timer, and its message.
    pub(crate) fn next_expiry(&self) -> Option<(u64, Sequence)> {
        let (number, at) = self.group(self.expiry_timers.first()?.1).expiry?;
        Some((at, Sequence(number)))
    }

    /// Whether a message has the expiry timer of its group.
    pub(crate) fn is_timed(&self, Sequence(number): Sequence) -> bool {
        let expiry = self.members.get(number).and_then(|member| self.group(member.group()).expiry);
        expiry.is_some_and(|(timed, _)| timed == number)
    }

    /// Moves the timer of [`Self::next_expiry`].
    pub(crate) fn postpone_expiry(&mut self, until_ms: u64) {
        if let Some((old, id)) = self.expiry_timers.first()
            && let Some((_, at)) = &mut Self::group_mut(&mut self.table, id).expiry
        {
            *at = until_ms;
            reschedule(&mut self.expiry_timers, id, Some(old), Some(until_ms));
        }
    }

    /// Whether a ready message waits for one of these removals.
    pub(crate) fn awaits(&self, removed: &Intervals) -> bool {
        let members = removed.runs().iter().flat_map(|&(first, last)| self.members.range(first, last));
        let mut groups = members.map(|(_, member)| self.group(member.group()));
        groups.any(|group| group.next().is_some() && group.is_blocked(&self.grouping))
    }

    /// Whether a message is so far back in its group that a cached body would probably be evicted before its delivery.
    pub(crate) fn is_far_back(&self, Sequence(number): Sequence) -> bool {
        let next = self.members.get(number).and_then(|member| self.group(member.group()).next());
        next.is_some_and(|next| number > next + READ_AHEAD_NUMBERS)
    }

    // ---- observation ------------------------------------------------------------------------------------------------

    /// The number of groups that have messages.
    pub(crate) fn count(&self) -> u64 {
        self.occupied
    }

    /// The groups with the most ready messages.
    pub(super) fn largest(&self, count: usize) -> Vec<GroupCounts> {
        let groups = self.table.iter().flatten().filter(|group| !group.is_empty());
        let mut ranked: Vec<_> =
            groups.map(|it| (Reverse((it.count(Progress::Ready), it.count(Progress::Unacked))), &it.key)).collect();
        if count < ranked.len() {
            ranked.select_nth_unstable(count);
            ranked.truncate(count);
        }
        ranked.sort_unstable();
        let counts =
            |(Reverse((ready, unacked)), key): (_, &Arc<[u8]>)| GroupCounts { key: key.to_vec(), ready, unacked };
        ranked.into_iter().map(counts).collect()
    }

    /// The approximate heap memory in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        /// The usual size of an entry of a backlog.
        const DELTA_BYTES: usize = 2;
        let sets = [&self.ring, &self.rate_timers, &self.expiry_timers].map(SortedSet::memory_bytes);
        self.members.memory_bytes()
            + self.members.len() * DELTA_BYTES
            + self.table.len() * size_of::<Option<Group>>()
            + self.by_key.capacity() * size_of::<(Arc<[u8]>, GroupId)>()
            + self.key_bytes
            + sets.iter().sum::<usize>()
    }
}

/// Moves a group within an ordered set, into it or out of it.
#[inline]
fn reschedule(set: &mut SortedSet<(u64, GroupId)>, id: GroupId, from: Option<u64>, to: Option<u64>) {
    if from == to {
        return;
    }
    if let Some(from) = from {
        set.remove((from, id));
    }
    if let Some(to) = to {
        set.insert((to, id));
    }
}
