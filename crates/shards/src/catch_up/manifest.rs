//! The manifest: a replica's snapshot without its messages. A leader sends it to a follower that is too far behind for the log.
//!
//! ```text
//! mark │ count │ per stream: ID, retained messages, bytes (varints) │ the snapshot, as stored (`replica_snapshot.rs`)
//! ```

use bytes::Bytes;
use durable::snapshot::SavedQueue;
use queue::QueueId;
use rustc_hash::FxHashMap;
use storage::varint;
use stream::Streams;

use crate::replica_snapshot::{self, Runs};
use crate::streams::states::StreamStates;

/// The first bytes of a manifest, and what a receiver sends to show that it accepts one. A full transfer starts with a length,
/// for which this value is too large.
pub(crate) const MARK: Bytes = Bytes::from_static(b"\xFE\xFF\xFF\xFF");
/// The limit for the snapshot in a full transfer is the same. It is enough for a million queues.
pub(crate) const MAX_MANIFEST_BYTES: usize = 1 << 30;

pub(crate) struct Manifest {
    /// Sorted by ID.
    pub(crate) queues: Vec<SavedQueue>,
    pub(crate) runs: Runs,
    pub(crate) streams: StreamStates,
    /// The retained messages and bytes of each stream on the leader.
    sizes: FxHashMap<QueueId, (u64, u64)>,
}

impl Manifest {
    pub(crate) fn encode(snapshot: &[u8], streams: &Streams, ids: &[QueueId]) -> Bytes {
        let mut out = MARK.to_vec();
        varint::put(&mut out, ids.len() as u64);
        for id in ids {
            let status = streams.find(id.0).map(|stream| stream.status()).unwrap_or_default();
            [id.0, status.messages, status.bytes].into_iter().for_each(|number| varint::put(&mut out, number));
        }
        out.extend_from_slice(snapshot);
        out.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (input, mut sizes) = (&mut bytes.strip_prefix(&MARK[..])?, FxHashMap::default());
        for _ in 0..varint::take(input)? {
            sizes.insert(QueueId(varint::take(input)?), (varint::take(input)?, varint::take(input)?));
        }
        let (streams, runs, _, mut queues) = replica_snapshot::decode_parts(input)?;
        queues.sort_unstable_by_key(|queue| queue.id);
        let is_valid = queues.is_sorted_by(|a, b| a.id < b.id) && streams.iter().all(|(id, _)| id.is_stream());
        is_valid.then_some(Self { queues, runs, streams, sizes })
    }

    /// The first offset of a stream that the leader retains. `u64::MAX` if the stream was deleted.
    pub(crate) fn first_offset(&self, stream: QueueId) -> u64 {
        let Some((_, state)) = self.streams.iter().find(|(id, _)| *id == stream) else { return u64::MAX };
        self.sizes.get(&stream).map_or(0, |(retained, _)| state.next_offset.saturating_sub(*retained))
    }

    /// An estimate of the size of a stream's newest messages.
    pub(crate) fn bytes_of(&self, stream: QueueId, messages: u64) -> u64 {
        let (retained, bytes) = self.sizes.get(&stream).copied().unwrap_or_default();
        let share = u128::from(bytes) * u128::from(messages.min(retained)) / u128::from(retained.max(1));
        u64::try_from(share).unwrap_or(bytes)
    }
}
