//! Verifies log files while the log is in use, and retires corrupt ones.
//!
//! A corrupt frame cannot be rewritten, because its contents exist only on this node. Instead, the log compacts past the
//! file, as if it had exceeded its budget, and then quarantines it.

use std::{collections::BTreeMap, io::ErrorKind, path::PathBuf};

use super::{
    Log, Message, State,
    files::log_path,
    frame::Frame,
    header::{HEADER_BYTES, UnverifiedHeader},
};
use crate::{
    bad_blocks::TolerantReader,
    error::StorageError,
    types::{FileId, FileNumber},
};

impl Log {
    /// The path of a log file.
    pub fn path_of(&self, file: FileNumber) -> PathBuf {
        log_path(&self.shared.dir, file)
    }

    /// Verifies the part of a file that starts at `offset`, bypassing the chunk cache. The first part starts at 0.
    /// Returns the offset of the next part, or `None` at the end or if the file has left the log.
    ///
    /// # Errors
    /// `Damaged` if the file is corrupt, truncated or missing. `Unreadable` or `Io` if a read fails.
    pub fn verify(&self, file: FileNumber, offset: u32) -> Result<Option<u32>, StorageError> {
        match self.verify_part(file, offset) {
            // The file was recycled during the read.
            Err(_) if !self.has_file(file) => Ok(None),
            result => result,
        }
    }

    fn verify_part(&self, number: FileNumber, offset: u32) -> Result<Option<u32>, StorageError> {
        let (header, (start, end)) = {
            let state = self.shared.state.read();
            // The operator already knows about corruption that was accepted at startup.
            let Some(listed) = state.files.get(&number).filter(|file| file.accepted.is_empty()) else {
                return Ok(None);
            };
            let part = if offset == 0 { Some((0, HEADER_BYTES)) } else { listed.chunk(offset) };
            let Some((_, end)) = part else { return Ok(None) };
            (listed.header.clone(), (offset, end))
        };
        let path = self.path_of(number);
        let file = self.shared.fs.open(&path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => StorageError::damaged(&path, 0, "the file is missing"),
            _ => self.shared.open_failed(number, error),
        })?;
        let length = (end - start) as usize;
        let reader = TolerantReader::new(file, &path);
        let bytes = reader.read_up_to(start.into(), length)?;
        if let Some(error) = reader.bad_block() {
            self.shared.note_read_error(number, &error);
            return Err(error);
        }
        if start == 0 {
            let found = UnverifiedHeader::decode(&bytes).ok().and_then(|found| found.verify(&self.shared.identity));
            return match found.is_some_and(|found| (found.number, found.salt) == (number, header.salt)) {
                true => Ok(Some(end)),
                false => Err(StorageError::damaged(path, 0, "the header is unreadable")),
            };
        }
        let mut at = 0;
        while at < length {
            let frame = Frame::decode(bytes.get(at..).unwrap_or_default()).ok().filter(|it| it.header.is_of(&header));
            let Some(frame) = frame else {
                let position = u64::from(start) + at as u64;
                return Err(StorageError::damaged(path, position, "a synced frame failed verification"));
            };
            at += frame.header.frame_length() as usize;
        }
        Ok(Some(end))
    }

    /// Makes compaction due for a corrupt file and all older ones. If it is the newest file, the writer starts another.
    /// Call it again until the file has left the log, because a full disk can prevent the switch.
    pub fn retire(&self, number: FileNumber) {
        {
            let mut state = self.shared.state.write();
            let Some(file) = state.files.get(&number) else { return };
            file.note_damage();
            state.retired = state.retired.max(number);
        }
        self.stop_writing_to(number);
    }

    /// Makes the writer start another file if this one is the newest. A full disk can prevent the switch.
    pub fn stop_writing_to(&self, number: FileNumber) {
        self.shared.inbox.lock().messages.push(Message::Retire(number));
        self.interrupt();
    }

    /// Takes the errors of the files in which a read has met a bad block since the last call.
    pub fn take_read_errors(&self) -> BTreeMap<FileId, StorageError> {
        self.shared.read_errors.take()
    }

    /// The files in which a read has found corruption.
    pub fn corrupt_files(&self) -> Vec<FileNumber> {
        let state = self.shared.state.read();
        state
            .files
            .values()
            .filter(|file| file.is_damaged() && file.accepted.is_empty())
            .map(|it| it.number())
            .collect()
    }
}

impl State {
    /// The size of the files that must leave the log because of [`Log::retire`].
    pub(super) fn retired_bytes(&self) -> u64 {
        self.files.range(..=self.retired).map(|(_, file)| u64::from(file.header.capacity)).sum()
    }
}
