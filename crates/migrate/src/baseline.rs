//! The definitions that both brokers had in common at the last synchronization.
//!
//! Without this record, an object that only one broker has could be new there or deleted on the other. The baseline is stored in global
//! parameters on WarrenMQ, per RabbitMQ cluster. It contains only truncated hashes. See `docs/formats.md`.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::api::{Api, ApiError};
use crate::definitions::{Definitions, Item, Key};

/// The prefix of the migration's global parameters. Earlier releases stored one parameter of exactly this name after their first run.
pub(crate) const PARAMETER_PREFIX: &str = "warrenmq-migrate";
/// A parameter value is limited to 64 KiB, and an entry takes 16 characters.
const ENTRIES_PER_PARAMETER: usize = 4000;
const ENTRY_BYTES: usize = 12;

type KeyHash = [u8; 8];
type ValueHash = [u8; 4];

fn hash<const N: usize>(text: &str) -> [u8; N] {
    let digest = Sha256::digest(text);
    std::array::from_fn(|index| digest[index])
}

fn key_hash(key: &Key) -> KeyHash {
    hash(&json!([key.section.name(), key.parts]).to_string())
}

/// The baseline for one RabbitMQ cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Baseline {
    entries: BTreeMap<KeyHash, ValueHash>,
    /// The names of its parameters start with this.
    prefix: String,
    /// The values that WarrenMQ has stored, by name.
    stored: BTreeMap<String, String>,
    /// An earlier release has copied the definitions without storing a baseline.
    has_legacy_marker: bool,
}

impl Baseline {
    /// Reads the baseline from WarrenMQ.
    pub(crate) async fn load(warren: &Api, rabbit_cluster_id: &str) -> Result<Self, ApiError> {
        Ok(Self::read(&warren.list("global-parameters").await?, rabbit_cluster_id))
    }

    fn read(parameters: &[Value], cluster_id: &str) -> Self {
        let prefix = format!("{PARAMETER_PREFIX}.{:016x}.", u64::from_be_bytes(hash(cluster_id)));
        let mut baseline = Self { prefix, ..Self::default() };
        for parameter in parameters {
            let name = parameter["name"].as_str().unwrap_or_default();
            baseline.has_legacy_marker |= name == PARAMETER_PREFIX;
            let Some(text) = parameter["value"].as_str().filter(|_| name.starts_with(&baseline.prefix)) else {
                continue;
            };
            // A missing entry is safe: an object without one is never deleted.
            let bytes = BASE64_STANDARD.decode(text).unwrap_or_default();
            let entry = |entry: &[u8; ENTRY_BYTES]| Some((*entry.first_chunk()?, *entry.last_chunk()?));
            baseline.entries.extend(bytes.as_chunks().0.iter().filter_map(entry));
            baseline.stored.insert(name.to_owned(), text.to_owned());
        }
        baseline
    }

    fn parameters(&self) -> BTreeMap<String, String> {
        let bytes: Vec<u8> = self.entries.iter().flat_map(|(key, value)| key.iter().chain(value)).copied().collect();
        let chunks = bytes.chunks(ENTRIES_PER_PARAMETER * ENTRY_BYTES).enumerate();
        chunks.map(|(index, chunk)| (format!("{}{index}", self.prefix), BASE64_STANDARD.encode(chunk))).collect()
    }

    /// Writes the parameters that have changed.
    pub(crate) async fn store(&mut self, warren: &Api) -> Result<(), ApiError> {
        let wanted = self.parameters();
        for (name, value) in wanted.iter().filter(|(name, value)| self.stored.get(*name) != Some(value)) {
            warren.put(&format!("global-parameters/{name}"), &json!({"name": name, "value": value})).await?;
        }
        let obsolete = self.stored.keys().map(String::as_str).filter(|name| !wanted.contains_key(*name));
        for name in obsolete.chain(self.has_legacy_marker.then_some(PARAMETER_PREFIX)) {
            warren.delete(&format!("global-parameters/{name}")).await?;
        }
        (self.stored, self.has_legacy_marker) = (wanted, false);
        Ok(())
    }

    /// After a run of an earlier release, every difference counts as a change that was made on WarrenMQ.
    pub(crate) fn adopt_legacy_run(&mut self, rabbit: &Definitions, warren: &Definitions) {
        if self.has_legacy_marker && self.entries.is_empty() {
            rabbit.iter().filter(|(key, _)| warren.contains(key)).for_each(|(key, item)| self.set(key, item));
        }
    }

    /// Records the objects that are equal on both brokers, and forgets those that neither has.
    pub(crate) fn update(&mut self, [source, target]: [&Definitions; 2]) {
        let existing: BTreeSet<KeyHash> = source.iter().chain(target.iter()).map(|(key, _)| key_hash(key)).collect();
        self.entries.retain(|key, _| existing.contains(key));
        for (key, item) in source.iter() {
            if target.get(key).is_some_and(|other| other.fingerprint == item.fingerprint) {
                self.set(key, item);
            }
        }
    }

    fn set(&mut self, key: &Key, item: &Item) {
        self.entries.insert(key_hash(key), hash(&item.fingerprint));
    }

    pub(crate) fn forget(&mut self, key: &Key) {
        self.entries.remove(&key_hash(key));
    }

    /// Whether both brokers once had the object.
    pub(crate) fn contains(&self, key: &Key) -> bool {
        self.entries.contains_key(&key_hash(key))
    }

    /// Whether the object is unchanged since both brokers had it in common.
    pub(crate) fn matches(&self, key: &Key, item: &Item) -> bool {
        self.entries.get(&key_hash(key)) == Some(&hash(&item.fingerprint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(baseline: &Baseline, cluster: &str) -> Baseline {
        let stored = baseline.parameters().into_iter().map(|(name, value)| json!({"name": name, "value": value}));
        Baseline::read(&stored.collect::<Vec<_>>(), cluster)
    }

    #[test]
    fn a_large_baseline_is_split_and_belongs_to_one_cluster() {
        let users: Vec<Value> = (0..=ENTRIES_PER_PARAMETER).map(|number| json!({"name": number.to_string()})).collect();
        let (all, mut baseline) = (Definitions::read(&json!({"users": users})), Baseline::read(&[], "a"));
        baseline.update([&all, &all]);
        assert_eq!(baseline.parameters().values().map(String::len).collect::<Vec<_>>(), [64_000, 16]);
        assert_eq!(read(&baseline, "a").entries, baseline.entries);
        assert!(read(&baseline, "b").entries.is_empty());
    }

    #[test]
    fn the_stored_format_is_stable() {
        let all =
            Definitions::read(&json!({"users": [{"name": "anna", "password_hash": "x", "tags": ["management"]}]}));
        let baseline = Baseline::read(
            &[json!({"name": "warrenmq-migrate.164cf1ca8391532e.0", "value": "G7obo8FeY0FRNmXQ"})],
            "cluster",
        );
        assert!(all.iter().all(|(key, item)| baseline.matches(key, item)));
    }
}
