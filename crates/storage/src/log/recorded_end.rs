//! A record of how far the log was synced, kept outside of the log's files.
//!
//! Without it, a tail that was overwritten with zeros looks like a log that ends earlier. The record is written after the frames
//! are synced, so it is a lower bound of the end whenever it reaches the disk. An unreadable record proves nothing and is ignored.

use std::{
    io::{self, ErrorKind, IoSlice},
    path::Path,
    sync::Arc,
};

use super::Log;
use crate::{
    codec::Input,
    fs::{File, FileSystem},
    identity::Identity,
    types::FileNumber,
};

const NAME: &str = "end";
const MAGIC: [u8; 8] = *b"WRNMQEND";
const FORMAT: u32 = 1;

/// A position up to which the log is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordedEnd {
    pub(super) file: FileNumber,
    pub(super) offset: u32,
}

impl RecordedEnd {
    /// Reads the record of this node from a log directory.
    pub(super) fn load(fs: &dyn FileSystem, dir: &Path, identity: &Identity) -> Option<Self> {
        let path = dir.join(NAME);
        let bytes = crate::read_checksummed(fs, &path).ok()?;
        if !bytes.starts_with(&MAGIC) {
            // An overwrite in place would keep a bad block.
            let _ = fs.remove(&path);
        }
        let mut fields = Input(bytes.get(16..)?);
        let end = Self { file: FileNumber(fields.u64().ok()?), offset: fields.u32().ok()? };
        bytes.starts_with(&end.encode(identity)).then_some(end)
    }

    fn encode(self, identity: &Identity) -> Vec<u8> {
        let head = [&MAGIC[..], &FORMAT.to_le_bytes()].concat();
        let fields = [&self.file.0.to_le_bytes()[..], &self.offset.to_le_bytes(), &identity.node].concat();
        let crc = crc32c::crc32c_append(crc32c::crc32c(&head), &fields);
        [&head[..], &crc.to_le_bytes(), &fields].concat()
    }
}

/// Writes the record.
#[derive(Default)]
pub(super) struct EndRecorder {
    /// The latest record that is on disk.
    recorded: Option<RecordedEnd>,
    /// The record's file stays open, so that a process without a free descriptor can write it.
    file: Option<Arc<dyn File>>,
}

impl EndRecorder {
    /// Overwrites the record in place, which needs no free space on most file systems.
    fn store(&mut self, end: RecordedEnd, fs: &dyn FileSystem, dir: &Path, identity: &Identity) -> io::Result<()> {
        // The file can have been deleted or replaced since the last record.
        let path = dir.join(NAME);
        let opened = match fs.open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => fs.create(&path),
            opened => opened,
        };
        let file = opened.or_else(|error| self.file.take().ok_or(error))?;
        let file = self.file.insert(file);
        file.write_at(&[IoSlice::new(&end.encode(identity))], 0)?;
        // The kernel can otherwise keep the record in memory for 30 seconds or more.
        file.sync()?;
        if self.recorded.is_none() {
            fs.sync_dir(dir)?;
        }
        self.recorded = Some(end);
        Ok(())
    }
}

impl Log {
    /// Records the end of the log, unless it is unchanged. After a failure, the older record stays.
    pub(super) fn record_end(&self) {
        let mut recorder = self.shared.end_recorder.lock();
        let newest = self.shared.state.read().files.last_key_value().map(|(&file, listed)| (file, listed.end));
        let Some(end) = newest.map(|(file, offset)| RecordedEnd { file, offset }) else { return };
        if recorder.recorded != Some(end)
            && let Err(error) = recorder.store(end, &*self.shared.fs, &self.shared.dir, &self.shared.identity)
        {
            tracing::debug!(%error, "cannot record the end of the write-ahead log");
        }
    }

    /// Records the end of a stopped log, also if an equal record has been deleted meanwhile, and closes the record's file.
    pub(super) fn record_final_end(&self) {
        self.shared.end_recorder.lock().recorded = None;
        self.record_end();
        self.shared.end_recorder.lock().file = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SimFault, SimFs};

    #[test]
    fn the_latest_record_survives_a_power_failure_and_a_lack_of_descriptors() {
        let (dir, identity) = (Path::new("log"), Identity { node: [1; 16], cluster: [0; 16] });
        for seed in 0..20 {
            let fs = SimFs::new(seed);
            let [first, second] = [4096, 8192].map(|offset| RecordedEnd { file: FileNumber(1), offset });
            let mut recorder = EndRecorder::default();
            recorder.store(first, &fs, dir, &identity).unwrap();
            if seed % 2 == 0 {
                fs.fail_after(SimFault::Open, 0);
            }
            recorder.store(second, &fs, dir, &identity).unwrap();
            fs.lose_power();
            assert_eq!(RecordedEnd::load(&fs, dir, &identity), Some(second), "seed {seed}");
        }
    }
}
