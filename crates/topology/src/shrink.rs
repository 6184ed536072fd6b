//! Returns the memory of hash maps after most of their entries were deleted.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};

/// A smaller table is not worth a reallocation.
const MIN_SHRUNK_CAPACITY: usize = 64;

/// Shrinks a map that is at most an eighth full. Call it after each removal; its amortized cost is constant.
pub fn shrink_if_sparse<K: Eq + Hash, V, S: BuildHasher>(map: &mut HashMap<K, V, S>) {
    if map.capacity() > MIN_SHRUNK_CAPACITY.max(8 * map.len()) {
        map.shrink_to(2 * map.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_emptied_map_keeps_a_small_table() {
        let mut map: HashMap<u32, ()> = (0..10_000).map(|key| (key, ())).collect();
        for key in 1..10_000 {
            map.remove(&key);
            shrink_if_sparse(&mut map);
        }
        assert!(map.capacity() <= MIN_SHRUNK_CAPACITY && map.contains_key(&0), "{}", map.capacity());
    }
}
