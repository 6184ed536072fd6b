//! The queue of a group's writes that the log has not completed.
//!
//! Each Raft `Ready` becomes one atomic write of entries and hard state, with the messages that must wait for it.
//! Writes that a full disk refuses are submitted again under new tickets, so that a late result of the first attempt is
//! ignored.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use raft::eraftpb::Message;
use storage::{Admission, GroupId, Location, Log, Operation, Placed, Submission, Ticket};

use super::disk::Disk;

/// With this many incomplete writes, periodic messages add no further ones. The queue would otherwise grow for as long as a disk is frozen.
const BACKLOG_WRITES: usize = 32;

/// One atomic write.
#[derive(Default)]
pub(crate) struct Write {
    /// Increases with each write. A retry keeps it.
    pub(crate) id: u64,
    /// The ticket of the current attempt. `None` if the write is empty or waits for a retry.
    pub(crate) ticket: Option<Ticket>,
    /// The number of its `Ready`, if it has one.
    pub(crate) ready: Option<u64>,
    pub(crate) operations: Vec<Operation>,
    /// The messages to send when it is on disk.
    pub(crate) messages: Vec<Message>,
    /// The index and the term of a snapshot that replaces the log.
    pub(crate) restored: Option<(u64, u64)>,
    /// The write can wait for a later sync.
    pub(crate) lazy: bool,
    /// The time from which its latency is measured. It allows for the size of the writes.
    pub(crate) due: Duration,
}

impl Write {
    /// Whether its duration is a sample of the disk latency.
    fn is_timed(&self) -> bool {
        !self.operations.is_empty() && !self.lazy
    }
}

/// A [`Write`] that is on disk.
pub(crate) struct Done {
    pub(crate) id: u64,
    pub(crate) ready: Option<u64>,
    pub(crate) messages: Vec<Message>,
    pub(crate) restored: Option<(u64, u64)>,
    /// The index and the location of each entry.
    pub(crate) placed: Vec<(u64, Location)>,
}

/// The incomplete writes. They complete in the order of their IDs.
pub(crate) struct Writes {
    group: GroupId,
    disk: Arc<Disk>,
    queue: VecDeque<Write>,
    next_id: u64,
    next_ticket: u64,
    /// The disk is full. Nothing is submitted until [`Writes::retry`].
    blocked: bool,
    /// Set from a refusal until the log has space again. All writes may then use the log's reserve, because the entries
    /// that free space are queued behind the refused ones.
    uses_reserve: bool,
}

impl Writes {
    pub(crate) fn new(group: GroupId, disk: Arc<Disk>) -> Writes {
        Writes { group, disk, queue: VecDeque::new(), next_id: 1, next_ticket: 1, blocked: false, uses_reserve: false }
    }

    /// The queue for a group that has discarded its `refused` writes. It reuses none of their tickets, and may use the
    /// reserve.
    pub(crate) fn after(refused: &Writes) -> Writes {
        Writes {
            next_ticket: refused.next_ticket,
            uses_reserve: true,
            ..Writes::new(refused.group, Arc::clone(&refused.disk))
        }
    }

    /// The size of the queued entries.
    pub(crate) fn entry_bytes(&self) -> usize {
        self.queue.iter().flat_map(|write| &write.operations).map(entry_bytes).sum()
    }

    /// The id that the next write will have.
    pub(crate) fn next_id(&self) -> u64 {
        self.next_id
    }

    /// Queues a write, and submits it unless the queue is blocked.
    pub(crate) fn add(&mut self, log: &Log, mut write: Write, now: Duration) {
        write.id = self.next_id;
        self.next_id += 1;
        write.due = self.disk.submit(write.operations.iter().map(entry_bytes).sum(), now);
        if !self.blocked {
            self.submit(log, &mut write);
        }
        self.queue.push_back(write);
    }

    fn submit(&mut self, log: &Log, write: &mut Write) {
        if write.operations.is_empty() {
            return;
        }
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        write.ticket = Some(ticket);
        // Votes, compactions and configurations may always use the log's reserve.
        let critical =
            self.uses_reserve || !write.operations.iter().any(|operation| matches!(operation, Operation::Append(_)));
        let operations = write.operations.clone();
        log.submit(Submission { group: self.group, ticket, critical, lazy: write.lazy, operations });
    }

    /// Removes and returns the writes up to a ticket that is on disk.
    pub(crate) fn written(&mut self, up_to: Ticket, placed: &[Placed], now: Duration) -> Vec<Done> {
        let mut placed = placed.iter();
        let mut done = Vec::new();
        while let Some(front) = self.queue.front() {
            let on_disk = match front.ticket {
                Some(ticket) => ticket <= up_to,
                None => front.operations.is_empty(),
            };
            if !on_disk {
                break;
            }
            let write = self.queue.pop_front().expect("the entry was checked above");
            if write.is_timed() {
                self.disk.took(now.saturating_sub(write.due));
            }
            let appends = write.operations.iter().filter(|operation| matches!(operation, Operation::Append(_))).count();
            let places = placed.by_ref().take(appends).map(|placed| (placed.index.0, placed.location)).collect();
            done.push(Done {
                id: write.id,
                ready: write.ready,
                messages: write.messages,
                restored: write.restored,
                placed: places,
            });
        }
        done
    }

    /// Removes and returns the leading writes that have no operations.
    pub(crate) fn take_empty(&mut self) -> Vec<Done> {
        self.written(Ticket(0), &[], Duration::ZERO)
    }

    /// Records a refusal. Returns `false` if the ticket is stale or the queue is already blocked.
    pub(crate) fn refused(&mut self, ticket: Ticket) -> bool {
        let ours = self.queue.iter().any(|write| write.ticket == Some(ticket));
        let is_new = ours && !self.blocked;
        if is_new {
            (self.blocked, self.uses_reserve) = (true, true);
            // The log also refuses all later submissions of the group.
            self.queue.iter_mut().filter(|write| write.ticket >= Some(ticket)).for_each(|write| write.ticket = None);
        }
        is_new
    }

    /// Resubmits the refused writes.
    pub(crate) fn retry(&mut self, log: &Log) {
        self.uses_reserve &= self.blocked || log.admission() == Admission::CriticalOnly;
        if !self.blocked {
            return;
        }
        self.blocked = false;
        log.resume(self.group);
        let mut queue = std::mem::take(&mut self.queue);
        for write in queue.iter_mut().filter(|write| write.ticket.is_none()) {
            self.submit(log, write);
        }
        self.queue = queue;
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked
    }

    /// Whether the log has refused a write, and no earlier write is still in progress.
    pub(crate) fn are_all_refused(&self) -> bool {
        self.blocked && self.queue.iter().all(|write| write.ticket.is_none())
    }

    /// Whether the log has been short of space since its last refusal.
    pub(crate) fn uses_reserve(&self) -> bool {
        self.uses_reserve
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn is_backlogged(&self) -> bool {
        self.queue.len() >= BACKLOG_WRITES
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether a queued write has entries or a snapshot.
    pub(crate) fn has_entries(&self) -> bool {
        let log = |operation: &Operation| matches!(operation, Operation::Append(_) | Operation::SnapshotMark { .. });
        self.queue.iter().any(|write| write.operations.iter().any(log))
    }

    /// Whether a queued write replaces the log with a snapshot.
    pub(crate) fn has_snapshot(&self) -> bool {
        self.queue.iter().any(|write| write.restored.is_some())
    }

    /// How long the oldest write is overdue.
    pub(crate) fn late_by(&self, now: Duration) -> Duration {
        let oldest = self.queue.iter().find(|write| write.is_timed());
        oldest.map_or(Duration::ZERO, |write| now.saturating_sub(write.due))
    }
}

fn entry_bytes(operation: &Operation) -> usize {
    if let Operation::Append(entry) = operation { entry.payload_bytes() } else { 0 }
}
