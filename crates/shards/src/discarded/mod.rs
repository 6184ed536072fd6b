//! Saves the messages of log entries that a leader is about to replace, in files that `warrenmq restore` imports.
//!
//! Normally such messages were never confirmed. They may have been if another node was restored from an older copy. `saved_replica.rs`,
//! `saved_partial_copy.rs` and `saved_at_recovery.rs` save stored messages in the same format.

pub(crate) mod file;
pub(crate) mod queue_files;
mod shared_file;

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use durable::entry::{self, LogOp};
use durable::{Store, for_each_readable_entry, message_to_exact_json, message_to_json};
use queue::{Message, QueueId, Targets};
use runtime::background;
use serde_json::{Map, Value};
use storage::{FileSystem, GroupId, Index, Log, StorageError};
use stream::{Entry, Record};
use tokio::runtime::Handle;

use self::file::PendingFile;
pub use self::queue_files::directory_bytes;
use self::queue_files::or_empty;
pub use self::shared_file::shared_file_of;
use crate::context::ShardContext;
use crate::streams::convert;

pub(crate) const DIRECTORY: &str = "discarded";
/// Two names of 255 bytes fit into this, with every byte escaped.
const MAX_NAME_FILE_BYTES: u64 = 4096;
/// The extension of the empty file that stands for a queue whose messages did not fit on the disk.
pub const OMITTED_EXTENSION: &str = "omitted";
/// The pause after a failed attempt.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A line of a file.
#[derive(Clone)]
pub(crate) enum Line {
    Message(Message),
    /// A compressed batch of a stream, with the number of its compression method. `restore` cannot import it.
    Compressed(Message, u8),
}

impl Line {
    pub(crate) fn is_compressed(&self) -> bool {
        matches!(self, Self::Compressed(..))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        format!("{}\n", Value::Object(to_json(self))).into_bytes()
    }
}

/// The lines of each file, by queue and by whether they are compressed.
pub(crate) type Files = BTreeMap<(QueueId, bool), Vec<Line>>;

/// Lines in log order, each with its queues.
pub(crate) type RoutedLines = Vec<(Targets, Line)>;

/// Repeats each line for each of its queues.
pub(crate) fn by_queue(lines: RoutedLines) -> Files {
    let mut files = Files::new();
    for (targets, line) in lines {
        for &queue in targets.as_slice() {
            files.entry((queue, line.is_compressed())).or_default().push(line.clone());
        }
    }
    files
}

/// The saved files of a data directory, each with its queue. A file without a queue is a backup of metadata.
#[must_use]
pub fn files(data_dir: &Path) -> Vec<(Option<QueueId>, PathBuf)> {
    let entries = std::fs::read_dir(data_dir.join(DIRECTORY)).into_iter().flatten().flatten();
    let queue_of = |name: &str| match name.rsplit_once('.')? {
        (stem, "json" | OMITTED_EXTENSION | shared_file::MARKER_EXTENSION) => {
            Some(Some(QueueId(stem.split('-').nth(1)?.parse().ok()?)))
        }
        (_, "wmqbackup") => Some(None),
        _ => None,
    };
    let mut files: Vec<_> = entries.filter_map(|it| Some((queue_of(it.file_name().to_str()?)?, it.path()))).collect();
    files.sort();
    files
}

/// Records the name of a queue whose declaration is being discarded. The cluster can give its ID to another queue.
///
/// # Errors
/// The file cannot be written.
pub fn write_name(store: &Store, queue: QueueId, vhost: &str, name: &str) -> Result<(), StorageError> {
    write_file(store, &name_file(queue), [Value::from([vhost, name]).to_string().into_bytes()]).map(drop)
}

/// The virtual host and the name that [`write_name`] has recorded.
#[must_use]
pub fn read_name(data_dir: &Path, queue: QueueId) -> Option<(String, String)> {
    let file = std::fs::File::open(data_dir.join(DIRECTORY).join(name_file(queue))).ok()?;
    serde_json::from_reader(io::BufReader::new(file.take(MAX_NAME_FILE_BYTES))).ok()
}

fn name_file(queue: QueueId) -> String {
    format!("queue-{}.name", queue.0)
}

pub(crate) fn message_file(stem: &str, is_compressed: bool) -> String {
    format!("{stem}{}.json", if is_compressed { "-compressed" } else { "" })
}

/// Answers [`cluster::Event::Superseded`]: runs `write` in the background, and then lets the group continue.
pub fn save(
    context: &ShardContext,
    group: GroupId,
    write: impl Fn(&Store) -> Result<(), StorageError> + Send + 'static,
) {
    let (store, handle, runtime) = (Arc::clone(context.store()), context.groups().handle(group), Handle::current());
    // The replica applies no removals until then, so it may use the reserve of a full disk.
    background::run(move || match store.write_to_shorten(|| write(&store)) {
        Ok(()) => handle.superseded_saved(true),
        Err(error) => {
            tracing::error!(%group, %error, "cannot save data that the cluster lacks; this replica waits until it can");
            runtime.spawn(async move {
                tokio::time::sleep(RETRY_INTERVAL).await;
                handle.superseded_saved(false);
            });
        }
    });
}

/// Saves the messages of these entries of a shard.
pub(crate) fn save_messages(context: &Arc<ShardContext>, group: GroupId, first: Index, last: Index) {
    let shared = Arc::clone(context);
    save(context, group, move |store| {
        let on_error = |error| skip_if_lost(&shared, error);
        write_messages(&**store.fs(), store.dir(), store.log(), group, (first, last), on_error)
    });
}

/// Accepts the loss of a corrupt log entry. No other node has an entry that is about to be replaced, so no repair can help.
///
/// # Errors
/// The error can be transient. That applies to a bad block until `scrub --accept-loss`.
pub fn skip_if_lost(context: &ShardContext, error: StorageError) -> Result<(), StorageError> {
    or_empty(context, Err(error))
}

/// Writes the messages of a range of a shard's entries to one file for each queue, or to a shared one.
/// `on_error` decides whether an unreadable entry is skipped.
///
/// # Errors
/// An entry was not skipped, and the files end before it; or a file cannot be written.
pub fn write_messages(
    fs: &dyn FileSystem,
    data_dir: &Path,
    log: &Log,
    group: GroupId,
    (first, last): (Index, Index),
    on_error: impl FnMut(StorageError) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let term = log.term(group, first).map_or(0, |term| term.0);
    let mut lines = RoutedLines::new();
    let result = read(log, group, (first, last), on_error, &mut lines);
    if fs.free_bytes(data_dir).is_ok_and(|free_bytes| shared_file::is_needed(&lines, free_bytes)) {
        let shared: RoutedLines = lines.extract_if(.., |(_, line)| !line.is_compressed()).collect();
        shared_file::write(fs, data_dir, &format!("{term}-{}-{}", first.0, group.0), &shared)?;
    }
    for ((queue, is_compressed), lines) in by_queue(lines) {
        let name = message_file(&format!("queue-{}-{term}-{}", queue.0, first.0), is_compressed);
        let path = write_atomically(fs, data_dir, &name, lines.iter().map(Line::encode))?;
        tracing::warn!(file = %path.display(), messages = lines.len(), "saved messages that the cluster lacks");
    }
    result
}

/// Adds the messages of a range of entries.
pub(crate) fn read(
    log: &Log,
    group: GroupId,
    range: (Index, Index),
    on_error: impl FnMut(StorageError) -> Result<(), StorageError>,
    lines: &mut RoutedLines,
) -> Result<(), StorageError> {
    for_each_readable_entry(log, group, range, on_error, |stored| {
        for op in entry::decode(&stored.payload).map(|decoded| decoded.ops).unwrap_or_default() {
            let LogOp::Enqueue { targets, message, .. } = op else { continue };
            let Some(message) = message.resolve(std::slice::from_ref(&stored.payload)) else { continue };
            lines.extend(lines_of(&message).into_iter().map(|line| (targets.clone(), line)));
        }
    })
}

/// The messages of a stream's log record, without its compressed batches.
#[must_use]
pub fn unpack_record(record: &Message) -> Vec<Message> {
    let uncompressed = |line| if let Line::Message(message) = line { Some(message) } else { None };
    lines_of(record).into_iter().filter_map(uncompressed).collect()
}

fn lines_of(message: &Message) -> Vec<Line> {
    if !message.is_record() {
        return vec![Line::Message(message.clone())];
    }
    let (data, trailer) = message.record();
    let Some(Record::Append(append)) = Record::decode(data, trailer) else { return Vec::new() };
    append.entries().flat_map(lines_of_entry).collect()
}

pub(crate) fn lines_of_entry(entry: Entry<'_>) -> Vec<Line> {
    let plain = |bytes| Line::Message(convert::take(bytes, "", 0));
    match entry {
        Entry::Message(bytes) => vec![plain(bytes)],
        Entry::Batch(batch) if batch.compression == 0 => batch.messages().map(plain).collect(),
        Entry::Batch(batch) => {
            vec![Line::Compressed(Message::from_parts(b"\0\0", b"\0\0", batch.data), batch.compression)]
        }
    }
}

fn to_json(line: &Line) -> Map<String, Value> {
    match line {
        Line::Message(message) => message_to_exact_json(message),
        Line::Compressed(batch, compression) => {
            let mut object = message_to_json(batch);
            object.insert("compression".to_owned(), compression.to_string().into());
            object
        }
    }
}

/// Writes a file with this name, and returns its path. The file appears whole or not at all.
///
/// # Errors
/// The file cannot be written.
pub fn write_file(
    store: &Store,
    name: &str,
    parts: impl IntoIterator<Item = Vec<u8>>,
) -> Result<PathBuf, StorageError> {
    write_atomically(&**store.fs(), store.dir(), name, parts)
}

fn write_atomically(
    fs: &dyn FileSystem,
    data_dir: &Path,
    name: &str,
    parts: impl IntoIterator<Item = Vec<u8>>,
) -> Result<PathBuf, StorageError> {
    let mut file = PendingFile::create(fs, data_dir, name)?;
    parts.into_iter().try_for_each(|part| file.append(&part))?;
    file.commit()
}
