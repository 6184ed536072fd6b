//! The state of the snapshot transfers in progress.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use raft::eraftpb::Snapshot;
use storage::GroupId;

use crate::{event::SnapshotId, member::MemberId};

/// The largest piece. It bounds the delay of other messages on the link.
pub(super) const PIECE_BYTES: usize = 256 << 10;
/// The most bytes that are sent and not stored yet. It bounds the receiver's memory.
pub(super) const WINDOW_BYTES: u64 = 1 << 20;
/// An unanswered offer or acceptance is repeated after this time.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// No piece is sent again while this many bytes of snapshot messages are in the outbox. Repeated offers alone are smaller.
pub(super) const MIN_BACKLOG_BYTES: usize = 16 << 10;
/// A receiver that answers no offer for this long has probably stopped or closed its replica.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// A transfer without progress is aborted after this time. Raft then starts another.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A receiver that cannot store a snapshot waits this long before it accepts the offer again. Each attempt sends the whole snapshot.
pub(super) const STORE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// An unused snapshot stays on offer this long, for other followers that need one.
pub(super) const OFFER_TTL: Duration = Duration::from_secs(10);

/// The sender's side of a transfer.
#[derive(Debug)]
pub(super) struct Sending {
    pub(super) snapshot: SnapshotId,
    /// The leader's term.
    pub(super) term: u64,
    /// Raft's metadata of the snapshot.
    pub(super) contents: Snapshot,
    /// The receiver has answered the offer.
    pub(super) accepted: bool,
    /// The receiver's description of its data, until the first piece is requested.
    pub(super) have: Option<Bytes>,
    /// The offset of the next piece.
    pub(super) sent: u64,
    /// The bytes that the receiver has acknowledged; at most `sent`.
    pub(super) stored: u64,
    /// The application was asked for the piece at `sent`.
    pub(super) piece_requested: bool,
    /// The last piece is sent.
    pub(super) finished: bool,
    /// The group's preferred leader has changed during the transfer. Leader balancing then does not wait for its end.
    pub(super) is_leader_reassigned: bool,
    /// When the receiver last responded.
    pub(super) active_at: Duration,
    /// When the offer was last sent.
    pub(super) sent_at: Duration,
}

/// The receiver's side of a transfer.
#[derive(Debug)]
pub(super) struct Receiving {
    pub(super) snapshot: SnapshotId,
    pub(super) term: u64,
    pub(super) contents: Snapshot,
    /// The application has accepted the offer, with the description `have`.
    pub(super) accepted: bool,
    pub(super) have: Bytes,
    /// The bytes that were passed to the application.
    pub(super) received: u64,
    /// The bytes that the application has stored; at most `received`.
    pub(super) stored: u64,
    /// The last piece was passed to the application.
    pub(super) complete: bool,
    /// Raft has accepted the snapshot, and its mark is being written to the log.
    pub(super) installing: bool,
    /// When the application reported that it cannot store the snapshot.
    pub(super) failed_at: Option<Duration>,
    /// When the transfer last made progress or was offered.
    pub(super) active_at: Duration,
    /// When the acceptance was last sent.
    pub(super) sent_at: Duration,
}

/// A snapshot that the application keeps available for followers.
#[derive(Debug)]
pub(super) struct Offer {
    pub(super) snapshot: SnapshotId,
    pub(super) used_at: Duration,
}

/// All transfers of this node.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    pub(super) sending: BTreeMap<(GroupId, MemberId), Sending>,
    pub(super) receiving: BTreeMap<GroupId, Receiving>,
    pub(super) offers: BTreeMap<GroupId, Offer>,
    /// When each unanswered `Event::SnapshotWanted` was emitted.
    pub(super) wanted: BTreeMap<GroupId, Duration>,
}
