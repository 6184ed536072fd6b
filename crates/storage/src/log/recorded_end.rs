//! A record of how far the log was synced, kept outside of the log's files.
//!
//! Without it, a tail that was overwritten with zeros looks like a log that ends earlier. The record is written after the frames
//! are synced, so it is a lower bound of the end whenever it reaches the disk. An unreadable record proves nothing and is ignored.

use std::{
    io::{self, ErrorKind, IoSlice},
    path::Path,
};

use super::Log;
use crate::{codec::Input, fs::FileSystem, identity::Identity, types::FileNumber};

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

    /// Overwrites the record in place, which needs no free space on most file systems.
    fn store(self, fs: &dyn FileSystem, dir: &Path, identity: &Identity, is_first: bool) -> io::Result<()> {
        let path = dir.join(NAME);
        let file = match fs.open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => fs.create(&path)?,
            file => file?,
        };
        file.write_at(&[IoSlice::new(&self.encode(identity))], 0)?;
        // The kernel can otherwise keep the record in memory for 30 seconds or more.
        file.sync()?;
        if is_first { fs.sync_dir(dir) } else { Ok(()) }
    }
}

impl Log {
    /// Records the end of the log, unless `recorded` has it already. After a failure, the older record stays.
    pub(super) fn record_end(&self, recorded: &mut Option<RecordedEnd>) {
        let newest = self.shared.state.read().files.last_key_value().map(|(&file, listed)| (file, listed.end));
        let Some(end) = newest.map(|(file, offset)| RecordedEnd { file, offset }) else { return };
        if *recorded != Some(end) {
            match end.store(&*self.shared.fs, &self.shared.dir, &self.shared.identity, recorded.is_none()) {
                Ok(()) => *recorded = Some(end),
                Err(error) => tracing::debug!(%error, "cannot record the end of the write-ahead log"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SimFs;

    #[test]
    fn the_latest_record_survives_a_power_failure() {
        let (dir, identity) = (Path::new("log"), Identity { node: [1; 16], cluster: [0; 16] });
        for seed in 0..20 {
            let fs = SimFs::new(seed);
            let [first, second] = [4096, 8192].map(|offset| RecordedEnd { file: FileNumber(1), offset });
            first.store(&fs, dir, &identity, true).unwrap();
            second.store(&fs, dir, &identity, false).unwrap();
            fs.lose_power();
            assert_eq!(RecordedEnd::load(&fs, dir, &identity), Some(second), "seed {seed}");
        }
    }
}
