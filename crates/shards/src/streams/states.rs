//! The positions of a shard's streams, which precede its queues in a snapshot.
//!
//! | bytes | field |
//! |---|---|
//! | 8 | magic `WMQSTRMS` |
//! | 4 | length of what follows, little-endian |
//! | .. | of each stream its identity (varint) and its [`stream::State`] |
//! | 4 | CRC32C of all before |
//!
//! A shard without streams omits this section.

use queue::{QueueId, Shard};
use storage::varint;
use stream::{State, Streams};

const MAGIC: &[u8; 8] = b"WMQSTRMS";
const HEAD_BYTES: usize = MAGIC.len() + 4;

/// The position of each stream.
pub(crate) type StreamStates = Vec<(QueueId, State)>;

/// The streams among the queues of a shard.
pub(crate) fn streams_of(shard: &Shard) -> Vec<QueueId> {
    shard.logged_queues().map(|(queue, _)| queue).filter(|queue| queue.is_stream()).collect()
}

/// The positions of these streams. `None` if one has unwritten chunks, so that its files are behind the log.
pub(crate) fn states_of(streams: &Streams, ids: &[QueueId]) -> Option<StreamStates> {
    let state = |queue: &QueueId| match streams.find(queue.0) {
        Some(stream) => (!stream.has_unwritten()).then(|| (*queue, stream.state())),
        None => Some((*queue, State::default())),
    };
    ids.iter().map(state).collect()
}

/// Prepends the positions to an encoded shard.
pub(crate) fn prepend_states(states: &StreamStates, shard: Vec<u8>) -> Vec<u8> {
    if states.is_empty() {
        return shard;
    }
    let mut out = [MAGIC, &[0; 4][..]].concat();
    for (queue, state) in states {
        varint::put(&mut out, queue.0);
        state.encode(&mut out);
    }
    let length = u32::try_from(out.len() - HEAD_BYTES).expect("the tracking data of a shard is smaller than 4 GiB");
    out[MAGIC.len()..HEAD_BYTES].copy_from_slice(&length.to_le_bytes());
    out.extend_from_slice(&crc32c::crc32c(&out).to_le_bytes());
    out.extend_from_slice(&shard);
    out
}

/// Splits the positions from the rest of a snapshot. `None` if they are corrupt.
pub(crate) fn split_states(bytes: &[u8]) -> Option<(StreamStates, &[u8])> {
    if !bytes.starts_with(MAGIC) {
        return Some((Vec::new(), bytes));
    }
    let length = u32::from_le_bytes(bytes.get(MAGIC.len()..HEAD_BYTES)?.try_into().ok()?) as usize;
    let (head, rest) = bytes.split_at_checked(HEAD_BYTES.checked_add(length)?)?;
    let (crc, shard) = rest.split_first_chunk()?;
    if crc32c::crc32c(head) != u32::from_le_bytes(*crc) {
        return None;
    }
    let (mut input, mut states) = (&head[HEAD_BYTES..], Vec::new());
    while !input.is_empty() {
        states.push((QueueId(varint::take(&mut input)?), State::decode(&mut input)?));
    }
    Some((states, shard))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_decode_to_themselves_and_corruption_is_detected() {
        let states: StreamStates =
            (1..4).map(|id| (QueueId(id).of_stream(), State { next_offset: id * 1000, ..State::default() })).collect();
        let bytes = prepend_states(&states, b"shard".to_vec());
        assert_eq!(split_states(&bytes), Some((states, &b"shard"[..])));
        assert_eq!(split_states(b"shard"), Some((Vec::new(), &b"shard"[..])));
        for at in MAGIC.len()..bytes.len() - 5 {
            let mut bad = bytes.clone();
            bad[at] ^= 4;
            assert_eq!(split_states(&bad), None, "byte {at}");
        }
    }
}
