//! What a group tells its user.

use bytes::Bytes;
use storage::{Index, Location, StorageError, Term};

use crate::{
    group::LeaseTerm,
    member::{Configuration, MemberId},
};

/// A committed entry: on disk on a majority, and here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// Its place in the order of the group.
    pub index: Index,
    /// The term in which it was proposed. A proposal was committed if index and term are those of its [`Proposed`].
    pub term: Term,
    /// As proposed. Shares the memory of the proposal on the leader, of the received frame elsewhere, and of a piece of the
    /// log after a start: copy what is kept long.
    pub payload: Bytes,
    /// Its end, if it was proposed in two pieces and not read back since; empty else.
    pub tail: Bytes,
    /// Where the payload lies on this node's disk.
    pub location: Location,
}

/// A proposal on its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proposed {
    /// The index that it will have, if it is committed.
    pub index: Index,
    /// Its term.
    pub term: Term,
}

/// What happened in a group, in order.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// Apply these, in order, then call `applied` with `up_to`. Entries without meaning to the user are left out, so
    /// `up_to` may be beyond the last, and `entries` may be empty.
    Committed {
        /// What is to be applied.
        entries: Vec<Committed>,
        /// The state is that of this index when they are applied.
        up_to: Index,
    },
    /// This node leads the group, and all that earlier leaders committed has been handed out. Proposals are taken.
    Leading {
        /// Its term.
        term: Term,
        /// Until when it may deliver. It is prolonged again and again, and ends at once when this node leads no more.
        lease: LeaseTerm,
    },
    /// This node does not lead the group (any more). What it proposed and has not seen committed may or may not be committed
    /// by another leader.
    Following {
        /// The term.
        term: Term,
        /// Who leads, if that is known.
        leader: Option<MemberId>,
    },
    /// A leader may deliver (again): it has a lease, and had none just before.
    Lease,
    /// The group has other members.
    Members(Configuration),
    /// The leader needs a snapshot of the user's state for a member that is far behind: freeze a view of it, and call
    /// `offer_snapshot`.
    SnapshotWanted,
    /// A leader has a snapshot for this member: answer with `accept_snapshot`. Pieces follow as [`Event::SnapshotPiece`].
    SnapshotOffered {
        /// Which one.
        snapshot: SnapshotId,
    },
    /// A piece of a snapshot that comes in. Store it durably beside the state, then call `snapshot_stored`; after the last one
    /// the whole must be durable.
    SnapshotPiece {
        /// Of which one.
        snapshot: SnapshotId,
        /// Bytes before it.
        offset: u64,
        /// The piece.
        bytes: Bytes,
        /// It is the last.
        last: bool,
    },
    /// The snapshot that came in is now the state of the group: it must durably replace the current one. The log has
    /// nothing up to its index any more.
    SnapshotInstalled {
        /// Its last entry.
        index: Index,
        /// That one's term.
        term: Term,
    },
    /// What came in of a snapshot is of no use: remove it.
    SnapshotDropped {
        /// Which one.
        snapshot: SnapshotId,
    },
    /// A member's pieces are wanted: call `snapshot_piece` with what follows, at most so many bytes, until it says enough.
    PieceWanted {
        /// To whom.
        to: MemberId,
        /// Of which one.
        snapshot: SnapshotId,
        /// Bytes of it that have been sent.
        offset: u64,
        /// At most so many.
        max_bytes: usize,
        /// What the receiver already holds, in the user's own words (see `accept_snapshot`); with the first piece only.
        have: Option<Bytes>,
    },
    /// Nothing needs the view of this snapshot any more.
    SnapshotReleased {
        /// Which one.
        snapshot: SnapshotId,
    },
    /// A leader is about to replace these entries from before a restart. The group waits for `superseded_saved`.
    Superseded {
        /// The first of them.
        first: Index,
        /// The last of them.
        last: Index,
    },
    /// The group has stopped on this node, for good.
    Failed(Fault),
}

/// A snapshot, by what it contains and who made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId {
    /// Its last entry.
    pub index: Index,
    /// That one's term.
    pub term: Term,
    /// Who made it.
    pub maker: MemberId,
}

/// Why a group stopped.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Fault {
    /// The log takes nothing more, or cannot be read. The node has to be restarted.
    #[error(transparent)]
    Disk(StorageError),
    /// Entries that this replica acknowledged are gone. The node must come back as a new member.
    #[error("the Raft log ends at entry {last}, but entries up to {needed} were acknowledged")]
    LostLog {
        /// Where its log ends.
        last: Index,
        /// What it had.
        needed: Index,
    },
    /// The member is its own only voter, but the cluster has grown since. It may have committed entries that no other member has.
    #[error(
        "this node was restored from a copy that is older than the other nodes, and has run alone since. Its data is kept. To keep what it \
         has confirmed meanwhile, isolate it from the others, delete the file `dismissed`, start it and run `warrenmq backup`. Then start \
         it with an empty data directory, and run `warrenmq restore --if-exists merge`"
    )]
    RanAlone,
    /// The leader lacks an entry that is committed here, or may be. Disks were restored from backups of different ages.
    #[error(
        "the log of this node diverges from the cluster's at entry {index}: other nodes were restored from older copies and continued without \
         entries that this node has. Its data is kept. If the restored nodes are a minority and no other has continued with them, stop them, restart the others one at a \
         time, and start this one again. Otherwise, to keep the cluster's history, start this node with an empty data directory. \
         To keep this node's history, stop all nodes, copy this data directory, run `warrenmq recover` on this node, and start the others with \
         empty data directories. If that command reports missing queues, see the section 'Restore a cold backup' in the manual first"
    )]
    Diverged {
        /// The first entry that is known to differ.
        index: Index,
    },
    /// A committed change of members cannot be read: written by a newer release, or damage.
    #[error("membership entry {index} is unreadable: it is corrupt, or a newer release wrote it")]
    Unreadable {
        /// Which entry.
        index: Index,
    },
}
