//! Temporary files for the evicted bodies of non-durable queues.
//!
//! The files are never synced, and they are deleted at startup. Their format is therefore private to one process. A chunk is its
//! records followed by a CRC32C. A record is seven varints and the bytes of the message.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use queue::{Chunk, LoadedMessage, MessageRef, Release, SpilledMessage, Stamp};
use runtime::MessageMemory;
use storage::fs::File;
use storage::{FileSystem, varint};

/// The subdirectory of the data directory.
pub(crate) const SPILL: &str = "spill";
/// A file takes no more chunks at this size. Compacting a file copies less than half of it in one turn.
const FILE_BYTES: u64 = 16 << 20;
const CRC_BYTES: usize = 4;

/// Deletes the spill files of an earlier process.
///
/// # Errors
/// A file cannot be deleted.
pub fn remove_spill_files(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<()> {
    let dir = data_dir.join(SPILL);
    match fs.list(&dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        files => files?.into_iter().try_for_each(|file| fs.remove(&dir.join(file.name))),
    }
}

/// The spill files of one shard. A chunk keeps its ID when it moves, so its queue does not notice compaction.
pub struct Spill {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    shard: u32,
    /// The chunks that have live messages, by ID.
    chunks: BTreeMap<u64, Extent>,
    /// The files that have such chunks, by number.
    files: BTreeMap<u64, FileUse>,
    /// The file that takes new chunks. It is in `files`.
    current: Option<(u64, Arc<dyn File>)>,
    /// Higher than every chunk ID and file number.
    next_id: u64,
    /// The last write or read has failed. Only the first failure of a series is logged.
    is_failing: bool,
}

#[derive(Clone, Copy, Debug)]
struct Extent {
    file: u64,
    offset: u64,
    length: u64,
    /// The messages that have not been released.
    live: u64,
}

#[derive(Debug, Default)]
struct FileUse {
    bytes: u64,
    /// The length of the chunks in [`Spill::chunks`].
    live_bytes: u64,
    /// Includes the IDs of those chunks.
    chunks: Vec<u64>,
}

impl Spill {
    /// The spill files of a shard in a data directory. Nothing is created before the first write.
    pub fn new(fs: Arc<dyn FileSystem>, data_dir: &Path, shard: u32) -> Self {
        let (dir, chunks, files) = (data_dir.join(SPILL), BTreeMap::new(), BTreeMap::new());
        Self { fs, dir, shard, chunks, files, current: None, next_id: 0, is_failing: false }
    }

    /// Writes messages as one chunk and returns its ID, or `None` if the write failed.
    pub fn write(&mut self, messages: &[SpilledMessage<'_>]) -> Option<u64> {
        let mut out = Vec::with_capacity(messages.iter().map(|it| it.message.len() + 32).sum());
        let first = messages.first()?.sequence.0;
        for SpilledMessage { sequence, message, stamp } in messages {
            let parts = [message.envelope(), message.properties(), message.body_bytes()];
            let priority = stamp.priority.map_or(0, |priority| u64::from(priority) + 1);
            let fields = [sequence.0 - first, stamp.enqueued_at_ms, stamp.ttl_ms.wrapping_add(1), priority];
            fields.into_iter().chain(parts.map(|part| part.len() as u64)).for_each(|it| varint::put(&mut out, it));
            parts.into_iter().for_each(|part| out.extend_from_slice(part));
        }
        out.extend_from_slice(&crc32c::crc32c(&out).to_le_bytes());
        let id = self.take_id();
        let written = self.append(id, &out, messages.len() as u64);
        self.report(written, "cannot write messages of non-durable queues to disk; they remain in memory").map(|()| id)
    }

    /// Reads a chunk as [`queue::Admission::read_chunk`] describes. Its buffer is counted in `memory`.
    pub fn read(&mut self, chunk: &Chunk, memory: &Arc<MessageMemory>) -> Option<Vec<Option<LoadedMessage>>> {
        let read = match self.read_extent(self.chunks[&chunk.file]) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            read => read,
        };
        let bytes = self.report(read, "cannot read messages of non-durable queues; their delivery is delayed")?;
        Some(decode(&memory.hold(bytes), chunk.count).unwrap_or_else(|| {
            let file = self.path(self.chunks[&chunk.file].file);
            tracing::error!(file = %file.display(), "spill file is corrupt or missing; messages of a non-durable queue are lost");
            vec![None; chunk.count as usize]
        }))
    }

    /// Frees the space of messages that have left their queues, and compacts one file if most of the space is unused.
    pub fn release(&mut self, releases: &[Release]) {
        let mut has_freed = false;
        for release in releases {
            let extent = self.chunks.get_mut(&release.file).expect("a chunk is kept until its last release");
            extent.live -= release.messages;
            if extent.live == 0 {
                let extent = *extent;
                self.chunks.remove(&release.file);
                self.free(extent);
                has_freed = true;
            }
        }
        if has_freed {
            let compacted = self.compact();
            self.report(compacted, "cannot compact the spill files of non-durable queues");
        }
    }

    fn compact(&mut self) -> io::Result<()> {
        let (bytes, live) = self.files.values().fold((0, 0), |sum, file| (sum.0 + file.bytes, sum.1 + file.live_bytes));
        if bytes <= 2 * live + 2 * FILE_BYTES {
            return Ok(());
        }
        let current = self.current.as_ref().map(|(number, _)| *number);
        let closed = self.files.iter().filter(|(number, _)| Some(**number) != current);
        let Some((&number, file)) = closed.max_by_key(|(_, file)| file.bytes - file.live_bytes) else { return Ok(()) };
        for id in file.chunks.clone() {
            if let Some(&extent) = self.chunks.get(&id).filter(|extent| extent.file == number) {
                self.append(id, &self.read_extent(extent)?, extent.live)?;
                self.free(extent);
            }
        }
        Ok(())
    }

    fn append(&mut self, id: u64, bytes: &[u8], live: u64) -> io::Result<()> {
        let (number, file) = match self.current.clone().filter(|(number, _)| self.files[number].bytes < FILE_BYTES) {
            Some(current) => current,
            None => {
                let number = self.take_id();
                self.fs.create_dir(&self.dir)?;
                let file = self.fs.create(&self.path(number))?;
                self.files.insert(number, FileUse::default());
                self.current.insert((number, file)).clone()
            }
        };
        let offset = self.files[&number].bytes;
        if let Err(error) = file.write_at(&[IoSlice::new(bytes)], offset) {
            // The part that was written must not take the space that the log needs.
            let _ = file.truncate(offset);
            return Err(error);
        }
        let (length, used) = (bytes.len() as u64, self.files.get_mut(&number).expect("the current file is listed"));
        (used.bytes, used.live_bytes) = (offset + length, used.live_bytes + length);
        used.chunks.push(id);
        self.chunks.insert(id, Extent { file: number, offset, length, live });
        Ok(())
    }

    fn read_extent(&self, extent: Extent) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; extent.length as usize];
        self.fs.open(&self.path(extent.file))?.read_at(&mut bytes, extent.offset)?;
        Ok(bytes)
    }

    /// Deletes the file of an extent if nothing else in it is live.
    fn free(&mut self, extent: Extent) {
        let used = self.files.get_mut(&extent.file).expect("a file with a live chunk is listed");
        used.live_bytes -= extent.length;
        if used.live_bytes == 0 {
            self.files.remove(&extent.file);
            self.current.take_if(|(number, _)| *number == extent.file);
            let removed = self.fs.remove(&self.path(extent.file));
            self.report(removed, "cannot delete a spill file; it is deleted at the next start");
        }
    }

    fn take_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn path(&self, file: u64) -> PathBuf {
        self.dir.join(format!("{}-{file}.spill", self.shard))
    }

    fn report<T>(&mut self, result: io::Result<T>, failure: &'static str) -> Option<T> {
        let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());
        if let (Err(error), false) = (&result, was_failing) {
            tracing::error!(dir = %self.dir.display(), %error, "{failure}");
        }
        result.ok()
    }
}

/// Returns `None` if the chunk is corrupt.
fn decode(bytes: &Bytes, count: u32) -> Option<Vec<Option<LoadedMessage>>> {
    let (records, crc) = bytes.split_last_chunk::<CRC_BYTES>()?;
    if records.is_empty() || crc32c::crc32c(records) != u32::from_le_bytes(*crc) {
        return None;
    }
    let (mut input, mut messages) = (records, vec![None; count as usize]);
    while !input.is_empty() {
        let (index, enqueued_at_ms) = (varint::take_as::<usize>(&mut input)?, varint::take(&mut input)?);
        let ttl_ms = varint::take(&mut input)?.wrapping_sub(1);
        let priority = varint::take(&mut input)?.checked_sub(1).and_then(|priority| u8::try_from(priority).ok());
        let (envelope_bytes, properties_bytes) = (varint::take_as(&mut input)?, varint::take_as(&mut input)?);
        let len = u32::from(envelope_bytes).checked_add(properties_bytes)?.checked_add(varint::take_as(&mut input)?)?;
        let start = u32::try_from(records.len() - input.len()).ok()?;
        input = input.get(len as usize..)?;
        let reference = MessageRef { buffer: 0, start, len, envelope_bytes, properties_bytes };
        let message = reference.resolve(std::slice::from_ref(bytes))?;
        *messages.get_mut(index)? = Some(LoadedMessage { message, stamp: Stamp { enqueued_at_ms, ttl_ms, priority } });
    }
    Some(messages)
}

#[cfg(test)]
mod tests {
    use queue::{Message, Sequence};
    use storage::DiskFs;

    use super::*;

    fn write(spill: &mut Spill, body: &[u8], stamp: Stamp) -> Chunk {
        let message = Message::from_parts(b"\0\x01q", b"\0\0", body);
        let messages = [7, 9].map(|number| SpilledMessage { sequence: Sequence(number), message: &message, stamp });
        Chunk { first: 7, count: 3, file: spill.write(&messages).expect("the disk has room"), ..Chunk::default() }
    }

    fn release(spill: &mut Spill, chunk: &Chunk, messages: u64) {
        spill.release(&[Release { file: chunk.file, bytes: 0, messages, lost: false }]);
    }

    fn disk_bytes(dir: &Path) -> u64 {
        DiskFs.list(&dir.join(SPILL)).unwrap().iter().map(|file| file.bytes).sum()
    }

    #[test]
    fn messages_are_read_with_their_stamps_and_the_file_goes_with_the_last_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut spill = Spill::new(Arc::new(DiskFs), dir.path(), 0);
        for stamp in [Stamp::default(), Stamp { enqueued_at_ms: 5, ttl_ms: 0, priority: Some(255) }] {
            let chunk = write(&mut spill, b"body", stamp);
            release(&mut spill, &chunk, 1);
            let read = spill.read(&chunk, &Arc::default()).unwrap();
            let read: Vec<_> =
                read.iter().map(|it| it.as_ref().map(|it| (it.message.body_bytes(), it.stamp))).collect();
            assert_eq!(read, [Some((&b"body"[..], stamp)), None, Some((&b"body"[..], stamp))]);
            release(&mut spill, &chunk, 1);
            assert_eq!(disk_bytes(dir.path()), 0);
        }
    }

    #[test]
    fn a_few_long_lived_chunks_do_not_keep_their_files() {
        let dir = tempfile::tempdir().unwrap();
        let mut spill = Spill::new(Arc::new(DiskFs), dir.path(), 0);
        let chunks: Vec<_> = (0..200).map(|byte| write(&mut spill, &vec![byte; 256 << 10], Stamp::default())).collect();
        (0..200).filter(|index| index % 20 != 0).for_each(|index| release(&mut spill, &chunks[index], 2));
        assert!(disk_bytes(dir.path()) < 3 * FILE_BYTES, "{}", disk_bytes(dir.path()));
        for index in (0..200).step_by(20) {
            let read = spill.read(&chunks[index], &Arc::default()).unwrap();
            assert_eq!(usize::from(read[2].as_ref().unwrap().message.body_bytes()[9]), index);
        }
    }

    #[test]
    fn corrupt_truncated_and_deleted_files_lose_their_messages_without_a_panic() {
        let damages: [fn(&Path); 3] = [
            |path| DiskFs.open(path).unwrap().write_at(&[IoSlice::new(b"?")], 12).unwrap(),
            |path| DiskFs.open(path).unwrap().truncate(0).unwrap(),
            |path| remove_spill_files(&DiskFs, path.ancestors().nth(2).unwrap()).unwrap(),
        ];
        for damage in damages {
            let dir = tempfile::tempdir().unwrap();
            let mut spill = Spill::new(Arc::new(DiskFs), dir.path(), 0);
            let chunk = write(&mut spill, b"body", Stamp::default());
            damage(&spill.path(spill.chunks[&chunk.file].file));
            assert!(spill.read(&chunk, &Arc::default()).unwrap().iter().all(Option::is_none));
        }
    }
}
