//! Entries of the metadata's group: changes with who asked for them.
//!
//! | bytes | field of an entry |
//! |---|---|
//! | 1 | 129 |
//! | 8, 8, .. | of each change the run of the node that asked, its number in that run, and the change as everywhere |

use bytes::Bytes;
use inboxes::Payload;
use metadata::{Change, Changes, ClusterOp, EncodedChange, Op, OpError};

/// The first byte of an entry; no release writes so many formats of other entries.
pub(super) const FORMAT: u8 = 129;

pub(super) fn payload(changes: Vec<u8>) -> Payload {
    Payload { ops: changes.into(), ..Payload::default() }
}

/// A change as it is sent and logged: the run of the node that asks, its number in that run, and the change.
pub(super) fn item(run: u64, number: u64, change: &EncodedChange) -> Bytes {
    [&run.to_le_bytes(), &number.to_le_bytes(), change.bytes()].concat().into()
}

/// An item that changes nothing. It takes the place of a refused change, because the changes of a run apply only without gaps in their numbers.
pub(super) fn placeholder(run: u64, number: u64) -> Bytes {
    item(
        run,
        number,
        &EncodedChange::new(&of_nobody(ClusterOp::Nothing)).expect("the operation has no fields to validate"),
    )
}

/// The items from another node that may be proposed. An earlier release forwards changes that it cannot decode itself once they are committed.
pub(super) fn decodable(forwarded: &Bytes) -> Vec<Bytes> {
    let (mut items, mut start, mut accepted) = (Items(forwarded), 0, Vec::new());
    while let Some(item) = items.next() {
        let end = forwarded.len() - items.0.len();
        match item {
            Err(error) => tracing::error!(%error, "dropped metadata changes from another node that cannot be decoded"),
            Ok((run, number, change)) => {
                if let Op::Cluster(op) = &change.op
                    && let ClusterOp::Rejected { reason } = &**op
                {
                    tracing::warn!("refused a metadata change from another node: {reason}");
                    accepted.push(placeholder(run, number));
                } else {
                    accepted.push(forwarded.slice(start..end));
                }
            }
        }
        start = end;
    }
    accepted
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_proposes_only_what_every_node_can_decode() {
        let good = |number| {
            let change = EncodedChange::new(&of_nobody(ClusterOp::OwnerGone { run: 9 })).expect("valid");
            item(1, number, &change)
        };
        let with_length = |bytes: Vec<u8>| [&(bytes.len() as u32).to_be_bytes(), &bytes[..]].concat();
        let arrays = (0..70).fold(Vec::new(), |inner, _| [b"A".to_vec(), with_length(inner)].concat());
        // Declares the direct exchange `x` in the virtual host `/`.
        let declare = [b"\x01\x01\0/\x01x\0\0".to_vec(), with_length([b"\x01a", &arrays[..]].concat())].concat();
        let numbers = [1_u64.to_le_bytes(), 2_u64.to_le_bytes()].concat();
        let deep = [&numbers[..], &(declare.len() as u32).to_le_bytes(), &declare].concat();
        let forwarded = [&good(1)[..], &deep, &good(3), b"cut off"].concat();
        assert_eq!(decodable(&forwarded.into()), [good(1), placeholder(1, 2), good(3)]);
    }
}
