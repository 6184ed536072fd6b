//! Entries of the metadata's group: changes with who asked for them.
//!
//! | bytes | field of an entry |
//! |---|---|
//! | 1 | 129 |
//! | 8, 8, .. | of each change the run of the node that asked, its number in that run, and the change as everywhere |

use bytes::{Bytes, BytesMut};
use metadata::{Change, Changes, ClusterOp, OpError};
use replication::Payload;

/// The first byte of an entry; no release writes so many formats of other entries.
pub(super) const FORMAT: u8 = 129;

pub(super) fn payload(changes: Vec<u8>) -> Payload {
    Payload { ops: changes.into(), ..Payload::default() }
}

/// A change as it is sent and logged: the run of the node that asks, its number in that run, and the change.
pub(super) fn item(run: u64, number: u64, change: &Change) -> Bytes {
    let mut item = BytesMut::new();
    item.extend_from_slice(&run.to_le_bytes());
    item.extend_from_slice(&number.to_le_bytes());
    change.encode(&mut item);
    item.freeze()
}

/// The changes of an entry, with who asked for them.
pub(super) struct Items<'a>(pub(super) &'a [u8]);

impl<'a> Items<'a> {
    pub(super) fn new(payload: &'a [u8]) -> Result<Self, OpError> {
        match payload.split_first() {
            Some((&FORMAT, rest)) => Ok(Self(rest)),
            Some((&format, _)) => Err(OpError::Newer(format)),
            None => Err(OpError::Length),
        }
    }
}

impl Iterator for Items<'_> {
    type Item = Result<(u64, u64, Change), OpError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let read = || {
            let (run, rest) = self.0.split_first_chunk().ok_or(OpError::Length)?;
            let (number, rest) = rest.split_first_chunk().ok_or(OpError::Length)?;
            let mut changes = Changes(rest);
            let change = changes.next().ok_or(OpError::Length)??;
            Ok((u64::from_le_bytes(*run), u64::from_le_bytes(*number), change, changes.0))
        };
        let item = read();
        self.0 = item.as_ref().map_or(&[], |(.., rest)| *rest);
        Some(item.map(|(run, number, change, _)| (run, number, change)))
    }
}

/// A change that belongs to no virtual host.
pub(super) fn of_nobody(change: ClusterOp) -> Change {
    Change { vhost: "".into(), op: change.into() }
}
