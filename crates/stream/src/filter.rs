//! Which chunks may have messages that a reader wants: a Bloom filter in front of each.
//!
//! A publisher can say a value of each message, and a reader which values it wants. Of a chunk whose filter has none of them nothing is read but
//! the header. The filter may say yes where the answer is no, so who wants exactly these messages looks at them once more. Bit 0 says that a message
//! has no value. Each other value sets two bits.

/// What a reader wants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FilterSpec {
    /// Messages with one of these values.
    pub values: Vec<Vec<u8>>,
    /// And those that have none.
    pub match_unfiltered: bool,
}

impl FilterSpec {
    /// Whether a chunk with this filter may have something. An empty filter: no message in the chunk has a value.
    pub(crate) fn may_match(&self, filter: &[u8]) -> bool {
        if filter.is_empty() {
            return self.match_unfiltered;
        }
        let has =
            |value: &[u8]| bits_of(value, filter.len()).into_iter().all(|bit| filter[bit / 8] & (1 << (bit % 8)) != 0);
        (self.match_unfiltered && has(b"")) || self.values.iter().any(|value| has(value))
    }
}

/// The filter for these values; the empty one stands for messages that have none. Without any other there is no filter.
pub(crate) fn of_values<'a>(values: impl Iterator<Item = &'a [u8]> + Clone, bytes: u8) -> Vec<u8> {
    if values.clone().all(<[u8]>::is_empty) {
        return Vec::new();
    }
    let mut filter = vec![0; bytes.into()];
    for bit in values.flat_map(|value| bits_of(value, bytes.into())) {
        filter[bit / 8] |= 1 << (bit % 8);
    }
    filter
}

/// The bits of a value in a filter of this size. Files have them, so the function never changes: two halves of the 64 bits of FNV-1a.
fn bits_of(value: &[u8], bytes: usize) -> [usize; 2] {
    if value.is_empty() {
        return [0; 2];
    }
    let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    let hash = value.iter().fold(0xcbf2_9ce4_8422_2325, mix);
    let others = bytes as u64 * 8 - 1;
    [hash >> 32, hash & u64::from(u32::MAX)]
        .map(|half| usize::try_from(half % others).expect("the bit index is within the filter") + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(values: &[&[u8]], match_unfiltered: bool) -> FilterSpec {
        FilterSpec { values: values.iter().map(|value| value.to_vec()).collect(), match_unfiltered }
    }

    #[test]
    fn a_chunk_is_read_for_its_values_and_hardly_for_others() {
        let filter = of_values([&b"eu"[..], b"us"].into_iter(), 16);
        assert!(spec(&[b"eu"], false).may_match(&filter) && spec(&[b"x", b"us"], false).may_match(&filter));
        assert!(!spec(&[], true).may_match(&filter), "all messages have a value");
        let others = (0..1000).filter(|n: &i32| spec(&[n.to_string().as_bytes()], false).may_match(&filter)).count();
        assert!(others < 20, "{others} of 1000");
    }

    #[test]
    fn messages_without_a_value_are_for_those_who_ask_for_them() {
        assert!(of_values([&b""[..]].into_iter(), 16).is_empty());
        assert!(spec(&[b"eu"], true).may_match(&[]) && !spec(&[b"eu"], false).may_match(&[]));
        let mixed = of_values([&b""[..], b"us"].into_iter(), 255);
        assert!(spec(&[b"eu"], true).may_match(&mixed) && !spec(&[b"eu"], false).may_match(&mixed));
    }
}
