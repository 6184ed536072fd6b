//! What a replica remembers in order to apply a repeated request only once. `docs/formats.md` describes the encoding.

use queue::{PublishId, PublishIds};
use rustc_hash::FxHashMap;

const MAGIC: &[u8; 8] = b"WMQREPL1";
/// Replaces [`MAGIC`] if there are publish identifiers.
const MAGIC_WITH_IDS: &[u8; 8] = b"WMQREPL2";
const PAIR_BYTES: usize = 16;

/// The batches and the idempotent publishes that are in a shard's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Runs {
    /// The last batch of each node incarnation.
    pub batches: FxHashMap<u64, u64>,
    /// The recent idempotent publishes.
    pub publishes: PublishIds,
}

impl Runs {
    /// The start of a replica's snapshot, with its checksum.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let has_ids = self.publishes != PublishIds::default();
        let mut out = Vec::from(if has_ids { MAGIC_WITH_IDS } else { MAGIC });
        put_pairs(&mut out, self.batches.iter().map(|(run, last)| (*run, *last)));
        for generation in self.publishes.generations.iter().filter(|_| has_ids) {
            put_pairs(&mut out, generation.iter().map(|id| (id.connection, id.number)));
        }
        out.extend_from_slice(&crc32c::crc32c(&out).to_le_bytes());
        out
    }

    /// Decodes the start of a snapshot, and returns the remaining bytes too. `None`: it is corrupt.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (magic, mut rest) = bytes.split_first_chunk::<8>()?;
        let mut runs = Self { batches: take_pairs(&mut rest)?.collect(), ..Self::default() };
        if magic == MAGIC_WITH_IDS {
            for generation in &mut runs.publishes.generations {
                *generation =
                    take_pairs(&mut rest)?.map(|(connection, number)| PublishId { connection, number }).collect();
            }
        } else if magic != MAGIC {
            return None;
        }
        let checksum = crc32c::crc32c(&bytes[..bytes.len() - rest.len()]);
        Some((runs, rest.strip_prefix(&checksum.to_le_bytes())?))
    }
}

fn put_pairs(out: &mut Vec<u8>, pairs: impl ExactSizeIterator<Item = (u64, u64)>) {
    out.extend_from_slice(&u32::try_from(pairs.len()).expect("the tables have fewer than 2^32 rows").to_le_bytes());
    for (first, second) in pairs {
        out.extend_from_slice(&first.to_le_bytes());
        out.extend_from_slice(&second.to_le_bytes());
    }
}

fn take_pairs<'a>(input: &mut &'a [u8]) -> Option<impl Iterator<Item = (u64, u64)> + use<'a>> {
    let (count, rest) = input.split_first_chunk()?;
    let (pairs, rest) = rest.split_at_checked((u32::from_le_bytes(*count) as usize).checked_mul(PAIR_BYTES)?)?;
    *input = rest;
    let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
    Some(pairs.chunks_exact(PAIR_BYTES).map(move |pair| (number(&pair[..8]), number(&pair[8..]))))
}
