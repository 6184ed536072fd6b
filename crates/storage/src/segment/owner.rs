//! Transfers segments to a new node ID.

use std::{io::IoSlice, path::Path};

use super::{
    format::{SEGMENT_HEADER_BYTES, SegmentHeader},
    parse_name, quarantine_replicated,
};
use crate::{bad_blocks::TolerantReader, error::StorageError, fs::FileSystem};

/// Changes the node ID in the header of every segment in `dir` that belongs to `from`, and quarantines those with an unreadable header. Other files are left for
/// [`Segments::open`](super::Segments::open) to report. The call can be repeated after a crash. A torn header makes its
/// segment corrupt, so other nodes must have the messages.
///
/// # Errors
/// A file cannot be read or written.
pub fn change_owner(fs: &dyn FileSystem, dir: &Path, from: [u8; 16], to: [u8; 16]) -> Result<(), StorageError> {
    fs.create_dir(dir).map_err(StorageError::io("create", dir))?;
    for listed in fs.list(dir).map_err(StorageError::io("list", dir))? {
        if parse_name(&listed.name).is_none() {
            continue;
        }
        let path = dir.join(&listed.name);
        let reader = TolerantReader::open_with_retries(fs, &path, None).map_err(StorageError::io("open", &path))?;
        let (file, bytes) = (reader.file(), reader.read_up_to(0, SEGMENT_HEADER_BYTES)?);
        // If the read error ended, the segment would have the old ID and prevent every start.
        if let Some(damage) = reader.bad_block().as_ref().and_then(|error| error.damage()) {
            quarantine_replicated(fs, &path, damage)?;
            fs.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
            continue;
        }
        // A header that already names `to` may not be synced yet.
        if let Some(header) = SegmentHeader::decode(&bytes).ok().filter(|header| [from, to].contains(&header.node)) {
            let bytes = SegmentHeader { node: to, ..header }.encode();
            let written = file.write_at(&[IoSlice::new(&bytes)], 0).and_then(|()| file.sync());
            written.map_err(StorageError::io("write", &path))?;
        }
    }
    Ok(())
}
