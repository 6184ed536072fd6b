//! What all nodes know of a stream's publishers and consumers, beside its messages.

use rustc_hash::FxHashMap;
use storage::varint;

/// Longest reference of a publisher or consumer.
pub const MAX_REFERENCE_BYTES: usize = 255;
/// Memory for the publishers of a stream, and the same again for its stored offsets: about 400,000 references of 20 bytes.
/// Beyond it the least recently updated references are evicted.
const MAX_TRACKED_BYTES: usize = 32 * 1024 * 1024;
/// Approximate memory of an entry without its reference. All replicas must evict alike, so it does not depend on the platform.
const ENTRY_BYTES: usize = 64;
/// An eviction sorts all entries, so it frees this much at once.
const EVICTED_BYTES: usize = MAX_TRACKED_BYTES / 16;
/// Nodes that do not negotiate a feature level reject a state with more publishers or more offsets.
const LEGACY_MAX_REFERENCES: usize = 4096;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Known {
    /// By reference: the value, and the number of the change that set it.
    entries: FxHashMap<Box<[u8]>, (u64, u64)>,
    bytes: usize,
}

impl Known {
    fn get(&self, reference: &[u8]) -> Option<u64> {
        self.entries.get(reference).map(|(value, _)| *value)
    }

    fn iter(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.entries.iter().map(|(reference, (value, _))| (&**reference, *value))
    }

    fn set(&mut self, reference: &[u8], value: u64, change: u64) {
        if let Some(entry) = self.entries.get_mut(reference) {
            *entry = (value, change);
            return;
        }
        self.entries.insert(reference.into(), (value, change));
        self.bytes += ENTRY_BYTES + reference.len();
        if self.bytes > MAX_TRACKED_BYTES {
            let evicted = self.evict_while(|known| known.bytes > MAX_TRACKED_BYTES - EVICTED_BYTES);
            tracing::warn!(
                evicted,
                "a stream has too many publisher or consumer names; evicted the least recently used"
            );
        }
    }

    /// Evicts the least recently updated entries, and returns their number. The order is the same on all replicas.
    fn evict_while(&mut self, is_too_large: impl Fn(&Self) -> bool) -> usize {
        let before = self.entries.len();
        let oldest_first: Vec<Box<[u8]>> = self.oldest_first().map(|(reference, _)| reference.into()).collect();
        for reference in oldest_first {
            if !is_too_large(self) {
                break;
            }
            self.entries.remove(&reference);
            self.bytes -= ENTRY_BYTES + reference.len();
        }
        before - self.entries.len()
    }

    fn oldest_first(&self) -> impl Iterator<Item = (&[u8], u64)> {
        let mut entries: Vec<_> = self.entries.iter().collect();
        entries.sort_unstable_by_key(|(_, (_, change))| *change);
        entries.into_iter().map(|(reference, (value, _))| (&**reference, *value))
    }
}

/// Last publishing ids, and offsets that consumers had stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tracking {
    publishers: Known,
    offsets: Known,
    /// Goes up with each change.
    changes: u64,
}

impl Tracking {
    /// The last id of a publisher.
    #[must_use]
    pub fn publisher(&self, reference: &[u8]) -> Option<u64> {
        self.publishers.get(reference)
    }

    /// How far a consumer said that it has read.
    #[must_use]
    pub fn offset(&self, reference: &[u8]) -> Option<u64> {
        self.offsets.get(reference)
    }

    /// All publishers with their last ids.
    pub fn publishers(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.publishers.iter()
    }

    /// All consumers that have said how far they have read, with that.
    pub fn offsets(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.offsets.iter()
    }

    pub(crate) fn set_publisher(&mut self, reference: &[u8], id: u64) {
        self.changes += 1;
        self.publishers.set(reference, id, self.changes);
    }

    /// A consumer says how far it has read.
    pub fn set_offset(&mut self, reference: &[u8], offset: u64) {
        if reference.len() <= MAX_REFERENCE_BYTES {
            self.changes += 1;
            self.offsets.set(reference, offset, self.changes);
        }
    }

    /// Keeps only as many of the newest references as a node without a negotiated feature level accepts.
    pub fn truncate_for_legacy_node(&mut self) {
        for known in [&mut self.publishers, &mut self.offsets] {
            known.evict_while(|known| known.entries.len() > LEGACY_MAX_REFERENCES);
        }
    }
}

/// How far a stream is: what has to be known to go on from there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The offset that the next message gets.
    pub next_offset: u64,
    /// Which of the files on this node count.
    pub generation: u64,
    /// What is known of its users.
    pub tracking: Tracking,
}

impl State {
    /// Appends the state: next offset, generation, then publishers and consumers, each a list of reference and number, the one that changed first in front.
    pub fn encode(&self, out: &mut Vec<u8>) {
        varint::put(out, self.next_offset);
        varint::put(out, self.generation);
        for known in [&self.tracking.publishers, &self.tracking.offsets] {
            varint::put(out, known.entries.len() as u64);
            for (reference, number) in known.oldest_first() {
                varint::put(out, reference.len() as u64);
                out.extend_from_slice(reference);
                varint::put(out, number);
            }
        }
    }

    /// Reads a state off the front. `None`: there is none.
    pub fn decode(input: &mut &[u8]) -> Option<Self> {
        let mut state = Self { next_offset: varint::take(input)?, generation: varint::take(input)?, ..Self::default() };
        for is_publisher in [true, false] {
            for _ in 0..varint::take(input)? {
                let length: usize = varint::take_as(input)?;
                let (reference, rest) = input.split_at_checked(length)?;
                *input = rest;
                let number = varint::take(input)?;
                match is_publisher {
                    true => state.tracking.set_publisher(reference, number),
                    false => state.tracking.set_offset(reference, number),
                }
            }
        }
        Some(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_comes_back_and_a_cut_one_does_not() {
        let mut state = State { next_offset: 300, generation: 2, ..State::default() };
        state.tracking.set_publisher(b"b", 7);
        state.tracking.set_publisher(b"a", 8);
        state.tracking.set_offset(b"a", 9);
        let mut bytes = Vec::new();
        state.encode(&mut bytes);
        assert_eq!(State::decode(&mut &bytes[..]), Some(state));
        assert!((0..bytes.len()).all(|cut| State::decode(&mut &bytes[..cut]).is_none()));
    }

    #[test]
    fn the_least_recently_updated_references_are_evicted_only_at_the_memory_limit() {
        let mut tracking = Tracking::default();
        let name = |number: usize| format!("{number:0192}").into_bytes();
        let capacity = MAX_TRACKED_BYTES / (ENTRY_BYTES + 192);
        (0..capacity).for_each(|number| tracking.set_publisher(&name(number), 1));
        assert_eq!(tracking.publishers().count(), 131_072);
        tracking.set_publisher(&name(0), 2);
        tracking.set_publisher(b"new", 1);
        assert_eq!((tracking.publisher(&name(0)), tracking.publisher(&name(1))), (Some(2), None));
        assert!(tracking.publishers().count() > capacity * 9 / 10);

        tracking.truncate_for_legacy_node();
        assert_eq!((tracking.publishers().count(), tracking.publisher(b"new")), (LEGACY_MAX_REFERENCES, Some(1)));
    }

    #[test]
    fn a_state_keeps_ten_thousand_offsets() {
        let mut state = State::default();
        (0..10_000_u64).for_each(|number| state.tracking.set_offset(&number.to_le_bytes(), number));
        let mut bytes = Vec::new();
        state.encode(&mut bytes);
        assert_eq!(State::decode(&mut &bytes[..]).map(|state| state.tracking.offsets().count()), Some(10_000));
    }
}
