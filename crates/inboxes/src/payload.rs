//! The proposals that a state machine passes to its Raft group.

use bytes::Bytes;

/// An entry to propose. It has two parts, so that its messages need not be copied.
#[derive(Clone, Debug, Default)]
pub struct Payload {
    /// The messages of a batch; empty if they are part of `ops`.
    pub messages: Bytes,
    /// The rest of the entry.
    pub ops: Bytes,
}
