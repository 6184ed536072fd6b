//! Saves messages that have many queues in one file, if a copy for each queue could fill the disk.
//!
//! Each line lists the IDs of its queues, as the output of `salvage` does. An empty *marker* file stands for each queue.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::Value;
use storage::{FileSystem, StorageError};
use topology::ShardId;

use super::{Line, RoutedLines, to_json, write_atomically};

pub(super) const MARKER_EXTENSION: &str = "shared";
/// The size of a line without its message: the field names and the usual properties.
const LINE_OVERHEAD_BYTES: u64 = 256;
/// The repetitions of one shard may take the free space divided by this. All shards can save at once, and JSON is larger than a message.
const FREE_SPACE_DIVISOR: u64 = 4 * ShardId::MAX_COUNT as u64;

/// Whether one file for each queue would repeat too many bytes.
pub(super) fn is_needed(lines: &RoutedLines, free_bytes: u64) -> bool {
    let repeated = lines.iter().map(|(targets, Line::Message(message) | Line::Compressed(message, _))| {
        (targets.as_slice().len() as u64).saturating_sub(1) * (message.len() as u64 + LINE_OVERHEAD_BYTES)
    });
    repeated.sum::<u64>() > free_bytes / FREE_SPACE_DIVISOR
}

/// Writes the file, and then its markers. `position` identifies the log entries.
pub(super) fn write(
    fs: &dyn FileSystem,
    data_dir: &Path,
    position: &str,
    lines: &RoutedLines,
) -> Result<(), StorageError> {
    let encoded = lines.iter().map(|(targets, line)| {
        let mut object = to_json(line);
        object.insert("queues".to_owned(), targets.as_slice().iter().map(|queue| queue.0).collect());
        format!("{}\n", Value::Object(object)).into_bytes()
    });
    let path = write_atomically(fs, data_dir, &file_name(position), encoded)?;
    for queue in lines.iter().flat_map(|(targets, _)| targets.as_slice()).collect::<BTreeSet<_>>() {
        write_atomically(fs, data_dir, &format!("queue-{}-{position}.{MARKER_EXTENSION}", queue.0), [])?;
    }
    tracing::warn!(file = %path.display(), messages = lines.len(), "saved messages that the cluster lacks");
    Ok(())
}

fn file_name(position: &str) -> String {
    format!("shared-{position}.jsonl")
}

/// The file with the messages of a marker. `None` if the path is no marker.
#[must_use]
pub fn shared_file_of(marker: &Path) -> Option<PathBuf> {
    let stem = marker.file_name()?.to_str()?.strip_suffix(MARKER_EXTENSION)?.strip_suffix('.')?;
    Some(marker.with_file_name(file_name(stem.splitn(3, '-').nth(2)?)))
}
