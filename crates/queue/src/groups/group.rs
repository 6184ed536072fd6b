//! One message group, and the index entry of one message.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::Arc;

use super::Grouping;
use crate::Rate;
use crate::collections::DeltaQueue;
use crate::rate::Pacer;

/// The position of a group in the index's table. It is reused after the group has ended.
pub(super) type GroupId = u32;

/// The state of a message, as far as it matters to its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// It can be delivered.
    Ready = 1,
    /// It was picked or dropped. It becomes `Pending` when no older ready message precedes it in the backlog.
    Withdrawn,
    /// It is unacknowledged, and counts towards the concurrency.
    Unacked,
    /// It waits for a retry, for dead-lettering or for the commit of its removal, and counts towards the concurrency.
    Pending,
}

impl Progress {
    /// Whether the message counts towards the concurrency of its group.
    pub(super) fn is_in_progress(self) -> bool {
        matches!(self, Self::Unacked | Self::Pending)
    }
}

/// The group of a message, its [`Progress`], and whether it has its own TTL, in four bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Member(NonZeroU32);

impl Member {
    const PROGRESS: u32 = 0b0111;
    const HAS_TTL: u32 = 0b1000;
    const GROUP_SHIFT: u32 = 4;

    pub(super) fn new(group: GroupId, progress: Progress, has_ttl: bool) -> Self {
        let bits = group << Self::GROUP_SHIFT | if has_ttl { Self::HAS_TTL } else { 0 } | progress as u32;
        Self(NonZeroU32::new(bits).expect("no progress is zero"))
    }

    pub(super) fn group(self) -> GroupId {
        self.0.get() >> Self::GROUP_SHIFT
    }

    pub(super) fn has_ttl(self) -> bool {
        self.0.get() & Self::HAS_TTL != 0
    }

    pub(super) fn progress(self) -> Progress {
        match self.0.get() & Self::PROGRESS {
            1 => Progress::Ready,
            2 => Progress::Withdrawn,
            3 => Progress::Unacked,
            _ => Progress::Pending,
        }
    }
}

/// The messages with one key. Each of its ready messages below the frontier is in either `backlog` or `requeued`.
#[derive(Debug, Default)]
pub(super) struct Group {
    /// Empty for the keyless group.
    pub(super) key: Arc<[u8]>,
    /// Its first message is ready. The others can be in any state, or removed.
    pub(super) backlog: DeltaQueue,
    /// Ready messages that are older than those in `backlog`.
    pub(super) requeued: BTreeSet<u64>,
    /// The number of its members for each [`Progress`].
    counts: [u64; 4],
    pub(super) pacer: Pacer,
    /// Its position in the ring; 0 until it becomes eligible after its last delivery.
    pub(super) turn: u64,
    pub(super) is_in_ring: bool,
    /// The time of its rate timer; 0 if it has none.
    pub(super) resumes_at_ms: u64,
    /// Its next message if that has its own TTL, and the time of its expiry timer.
    pub(super) expiry: Option<(u64, u64)>,
}

impl Group {
    pub(super) fn new(key: Arc<[u8]>, pacer: Pacer) -> Self {
        Self { key, pacer, ..Self::default() }
    }

    pub(super) fn count(&self, progress: Progress) -> u64 {
        self.counts[progress as usize - 1]
    }

    pub(super) fn count_mut(&mut self, progress: Progress) -> &mut u64 {
        &mut self.counts[progress as usize - 1]
    }

    pub(super) fn change(&mut self, member: &mut Member, progress: Progress) {
        *self.count_mut(member.progress()) -= 1;
        *self.count_mut(progress) += 1;
        *member = Member::new(member.group(), progress, member.has_ttl());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.counts == [0; 4]
    }

    /// Its oldest ready message.
    pub(super) fn next(&self) -> Option<u64> {
        self.requeued.first().copied().or(self.backlog.first())
    }

    /// Whether it has reached its concurrency.
    pub(super) fn is_blocked(&self, grouping: &Grouping) -> bool {
        let in_progress = self.count(Progress::Unacked) + self.count(Progress::Pending);
        !self.key.is_empty() && grouping.concurrency.is_some_and(|limit| in_progress >= limit.into())
    }

    pub(super) fn rate(&self, grouping: &Grouping) -> Option<Rate> {
        grouping.rate.filter(|_| !self.key.is_empty())
    }
}
