//! Selects one entry of a sorted map or all of them, so that a lookup and a listing can share their code.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::collections::btree_map::Range;
use std::ops::Bound;

/// Returns the entry with this key, or all entries if the key is `None`.
pub fn one_or_all<'a, K: Borrow<str> + Ord, V>(map: &'a BTreeMap<K, V>, key: Option<&str>) -> Range<'a, K, V> {
    let bound = key.map_or(Bound::Unbounded, Bound::Included);
    map.range::<str, _>((bound, bound))
}
