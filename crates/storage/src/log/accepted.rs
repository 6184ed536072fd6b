//! Damage that an operator accepted: later starts pass over it without being told again, and refuse what is new.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 8 | magic `WRNMQACC` |
//! | 8 | 4 | format version |
//! | 12 | 4 | CRC32C of bytes 0..12 and 16.. |
//! | 16 | 12 each | file number u64, offset at which the damage begins u32 (0: the file as a whole) |

use std::{collections::BTreeSet, io::ErrorKind, path::Path};

use crate::{
    codec::{Input, set},
    error::StorageError,
    fs::FileSystem,
    types::FileNumber,
};

const NAME: &str = "accepted-damage";
/// An empty file. It exists from a change of the log that hides its corruption until the acceptance is stored.
pub(super) const PENDING_NAME: &str = "accepting-damage";
const MAGIC: [u8; 8] = *b"WRNMQACC";
const FORMAT: u32 = 1;
const HEADER_BYTES: usize = 16;

/// Where damage begins that was accepted.
pub(super) type Accepted = BTreeSet<(FileNumber, u32)>;

/// Reads what was accepted before. A list that is damaged itself accepts nothing.
pub(super) fn load(fs: &dyn FileSystem, dir: &Path) -> Result<Accepted, StorageError> {
    let path = dir.join(NAME);
    let bytes = match crate::read_checksummed(fs, &path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Accepted::new()),
        Err(error) => return Err(StorageError::io("read", path)(error)),
    };
    let accepted = decode(&bytes);
    if accepted.is_none() {
        tracing::warn!(file = %path.display(), "cannot read the record of accepted corruption; --accept-damage is required again");
    }
    Ok(accepted.unwrap_or_default())
}

/// Makes the list durable, and removes the [marker](PENDING_NAME).
pub(super) fn store(fs: &dyn FileSystem, dir: &Path, accepted: &Accepted) -> Result<(), StorageError> {
    let mut bytes = vec![0; HEADER_BYTES];
    set(&mut bytes, 0, MAGIC);
    set(&mut bytes, 8, FORMAT.to_le_bytes());
    for (file, offset) in accepted {
        bytes.extend_from_slice(&file.0.to_le_bytes());
        bytes.extend_from_slice(&offset.to_le_bytes());
    }
    let crc = checksum(&bytes);
    set(&mut bytes, 12, crc.to_le_bytes());
    let (path, aside) = (dir.join(NAME), dir.join(format!("{NAME}.new")));
    match fs.remove(&aside) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(StorageError::io("remove", aside)(error)),
        _ => {}
    }
    let written = fs.create(&aside).and_then(|file| {
        file.write_at(&[std::io::IoSlice::new(&bytes)], 0)?;
        file.sync()?;
        fs.rename(&aside, &path)?;
        fs.sync_dir(dir)?;
        match fs.remove(&dir.join(PENDING_NAME)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| fs.sync_dir(dir)),
        }
    });
    written.map_err(StorageError::io("write", path))
}

/// Creates the [marker](PENDING_NAME) durably.
pub(super) fn mark_pending(fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
    let path = dir.join(PENDING_NAME);
    match fs.create(&path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(StorageError::io("create", path)(error)),
        _ => fs.sync_dir(dir).map_err(StorageError::io("sync", dir)),
    }
}

/// Whether the [marker](PENDING_NAME) exists.
pub(super) fn is_pending(fs: &dyn FileSystem, dir: &Path) -> Result<bool, StorageError> {
    Ok(fs.list(dir).map_err(StorageError::io("list", dir))?.iter().any(|file| file.name == PENDING_NAME))
}

fn decode(bytes: &[u8]) -> Option<Accepted> {
    let mut input = Input(bytes);
    let (magic, format, crc) = (input.array::<8>().ok()?, input.u32().ok()?, input.u32().ok()?);
    if magic != MAGIC || format != FORMAT || crc != checksum(bytes) {
        return None;
    }
    let mut accepted = Accepted::new();
    while !input.0.is_empty() {
        accepted.insert((FileNumber(input.u64().ok()?), input.u32().ok()?));
    }
    Some(accepted)
}

fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[HEADER_BYTES..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SimFs;

    #[test]
    fn what_was_accepted_is_known_later_unless_the_list_is_damaged() {
        let (fs, dir) = (SimFs::new(1), Path::new("log"));
        fs.create_dir(dir).unwrap();
        assert!(load(&fs, dir).unwrap().is_empty());
        let accepted = Accepted::from([(FileNumber(1), 4096), (FileNumber(7), 0)]);
        for _ in 0..2 {
            store(&fs, dir, &accepted).unwrap();
            assert_eq!(load(&fs, dir).unwrap(), accepted);
        }
        fs.damage(&dir.join(NAME), 20, 1);
        assert!(load(&fs, dir).unwrap().is_empty());
    }
}
