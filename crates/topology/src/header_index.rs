//! Finds the bindings of a headers exchange that can match a message, so that routing does not try all of them.
//!
//! A [`Key`] is the hash of a header name, alone or with a value. Values that are equal for routing have the same key. The caller
//! still evaluates each candidate, so a hash collision does not change a route.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};

use rustc_hash::FxHashMap;

use super::bindings::BindingId;
use super::headers::{HeaderValue, whole_number};
use super::shrink::shrink_if_sparse;

pub(super) type Key = u64;

/// The part of a value that is hashed.
#[derive(Hash)]
enum Normalized<'a> {
    Bool(bool),
    Whole(i128),
    Text(&'a [u8]),
}

/// Bindings by the keys of which a matching message has at least one.
///
/// Invariant: no key has an empty set.
#[derive(Debug, Default)]
pub(super) struct HeaderIndex {
    /// Peers choose the names and values, so the hash is keyed.
    hasher: RandomState,
    bindings: FxHashMap<Key, BTreeSet<BindingId>>,
}

impl HeaderIndex {
    /// The key that every message has.
    pub(super) const EVERY_MESSAGE: Key = 0;

    /// Returns the key of a condition. For void and for the rare types, it is the key of the name alone.
    pub(super) fn key(&self, name: &[u8], value: &HeaderValue<'_>) -> Key {
        let normalized = match value {
            HeaderValue::Bool(value) => Some(Normalized::Bool(*value)),
            HeaderValue::Str(text) | HeaderValue::Bytes(text) => Some(Normalized::Text(text)),
            other => whole_number(other).map(Normalized::Whole),
        };
        self.hasher.hash_one((name, normalized))
    }

    /// The number of bindings with this key.
    pub(super) fn count(&self, key: Key) -> usize {
        self.bindings.get(&key).map_or(0, BTreeSet::len)
    }

    pub(super) fn insert(&mut self, key: Key, id: BindingId) {
        self.bindings.entry(key).or_default().insert(id);
    }

    pub(super) fn remove(&mut self, key: Key, id: BindingId) {
        if self.bindings.get_mut(&key).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            self.bindings.remove(&key);
            shrink_if_sparse(&mut self.bindings);
        }
    }

    /// Returns the bindings that can match these headers, oldest first.
    pub(super) fn candidates(&self, headers: &[(&[u8], HeaderValue<'_>)]) -> Vec<BindingId> {
        let keys = headers.iter().flat_map(|(name, value)| [self.key(name, value), self.key(name, &HeaderValue::Void)]);
        let sets = keys.chain([Self::EVERY_MESSAGE]).filter_map(|key| self.bindings.get(&key));
        let mut candidates: Vec<BindingId> = sets.flatten().copied().collect();
        candidates.sort_unstable();
        candidates.dedup();
        candidates
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.bindings.is_empty()
    }
}
