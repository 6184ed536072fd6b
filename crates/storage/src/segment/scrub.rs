//! Verifies segments while they are in use.

use std::path::PathBuf;

use super::{Segments, Shared, load, segment_path};
use crate::{error::StorageError, types::SegmentNumber};

/// One call verifies about this many bytes, so that the caller can limit the rate.
const PART_BYTES: u32 = 1 << 20;

impl Segments {
    /// All segments, oldest first.
    pub fn numbers(&self) -> Vec<SegmentNumber> {
        self.shared.state.read().segments.keys().copied().collect()
    }

    /// The path of a segment.
    pub fn path_of(&self, number: SegmentNumber) -> PathBuf {
        segment_path(&self.shared.dir, number)
    }

    /// Verifies the part of a segment that starts at `offset`. The first part starts at 0, and includes the header and
    /// the index. Returns the end of the part, or `None` if nothing is left or the segment was deleted.
    ///
    /// # Errors
    /// `Damaged` if the file is corrupt, truncated or missing. `Io` if it is temporarily unreadable.
    pub fn verify(&self, number: SegmentNumber, offset: u32) -> Result<Option<u32>, StorageError> {
        match self.shared.verify(number, offset).map_err(|error| self.shared.missing_if_known(number, error)) {
            Err(StorageError::Gone { .. }) => Ok(None),
            Err(error @ StorageError::Damaged(_)) => {
                self.shared.mark_corrupt(number);
                Err(error)
            }
            result => result,
        }
    }
}

impl Shared {
    fn verify(&self, number: SegmentNumber, offset: u32) -> Result<Option<u32>, StorageError> {
        let Some(mut cursor) = self.cursor_over(number)? else { return Ok(None) };
        if offset == 0 {
            let path = segment_path(&self.dir, number);
            let size = self.state.read().segments.get(&number).map_or(0, |segment| segment.bytes);
            let loaded = load(&*self.fs, &path, number, size, self.node)?;
            if let Some(damage) = loaded.damage {
                return Err(StorageError::Damaged(damage.into()));
            }
            if loaded.rebuilt {
                return Err(StorageError::damaged(path, cursor.end.into(), "the index is unreadable"));
            }
        }
        cursor.offset = cursor.offset.max(offset);
        while cursor.offset - offset < PART_BYTES && cursor.next()?.is_some() {}
        Ok((cursor.offset > offset).then_some(cursor.offset))
    }

    /// A corrupt segment is quarantined instead of deleted.
    pub(super) fn mark_corrupt(&self, number: SegmentNumber) {
        if let Some(segment) = self.state.write().segments.get_mut(&number) {
            segment.is_damaged = true;
        }
    }

    /// A segment is unregistered before its file is deleted. A registered segment without a file is therefore corruption.
    pub(super) fn missing_if_known(&self, number: SegmentNumber, error: StorageError) -> StorageError {
        if !matches!(error, StorageError::Gone { .. }) || !self.state.read().segments.contains_key(&number) {
            return error;
        }
        self.mark_corrupt(number);
        StorageError::damaged(segment_path(&self.dir, number), 0, "the file is missing")
    }
}
