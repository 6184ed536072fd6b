//! Checksums of small blocks of a log file, which let a reader verify a few bytes without reading their whole frame.
//!
//! The file has one checksum per entry, and it is read in chunks of whole frames. Queues that were published to alternately have a few
//! messages in every chunk, so each queue would read the entire log. The block checksums are computed from a verified chunk. They
//! are kept in memory until the file leaves the log, and take a thousandth of the size that they cover.

use std::{collections::BTreeMap, io, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{
    cache::Chunk,
    fs::{File, read_up_to},
};

/// The bytes that one checksum covers. A smaller read costs the same, because the system call dominates.
const BLOCK_BYTES: usize = 4096;

/// The block checksums of one log file, by the start of their chunk.
#[derive(Debug, Default)]
pub(crate) struct BlockSums(Mutex<BTreeMap<u32, ChunkSums>>);

/// The checksums of a chunk. Its first block begins at `start`, and its last one may be shorter.
#[derive(Clone, Debug)]
pub(crate) struct ChunkSums {
    start: u32,
    length: usize,
    sums: Arc<[u32]>,
}

impl BlockSums {
    /// Records the checksums of a chunk. They replace those of a shorter chunk with the same start.
    pub(crate) fn insert(&self, sums: ChunkSums) {
        self.0.lock().insert(sums.start, sums);
    }

    /// The checksums of the chunk that begins at `start`, if they reach `end`.
    pub(crate) fn get(&self, start: u32, end: u64) -> Option<ChunkSums> {
        self.0.lock().get(&start).filter(|known| end <= u64::from(start) + known.length as u64).cloned()
    }
}

impl ChunkSums {
    /// Computes the checksums of a chunk. A chunk with corrupt parts has none.
    pub(crate) fn of(chunk: &Chunk) -> Option<Self> {
        let sums = || chunk.bytes.chunks(BLOCK_BYTES).map(crc32c::crc32c).collect();
        chunk.spoilt.is_empty().then(|| Self { start: chunk.start, length: chunk.bytes.len(), sums: sums() })
    }

    /// Reads a range within the chunk. Returns `None` if one of its blocks has changed.
    pub(crate) fn read(&self, file: &dyn File, offset: u32, length: u32) -> io::Result<Option<Bytes>> {
        let (from, length) = ((offset - self.start) as usize, length as usize);
        let (first, end) = (from / BLOCK_BYTES, (from + length).div_ceil(BLOCK_BYTES));
        let (skipped, wanted) = (first * BLOCK_BYTES, (end * BLOCK_BYTES).min(self.length) - first * BLOCK_BYTES);
        let bytes = read_up_to(file, u64::from(self.start) + skipped as u64, wanted)?;
        let is_intact = bytes.len() == wanted
            && bytes.chunks(BLOCK_BYTES).map(crc32c::crc32c).eq(self.sums[first..end].iter().copied());
        Ok(is_intact.then(|| Bytes::from(bytes).slice(from - skipped..from - skipped + length)))
    }
}
