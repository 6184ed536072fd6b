//! Appends to a log file with direct I/O, bypassing the page cache.
//!
//! Direct I/O transfers whole blocks from aligned memory. Each append therefore rewrites the earlier bytes of its first
//! block unchanged, and fills its last block with zeros. The page cache does the same for a buffered write.

use std::{
    io::{self, IoSlice},
    sync::Arc,
};

use platform::DirectBuffer;

use super::writer::CurrentFile;
use crate::{
    fs::{BLOCK_BYTES, File, FileSystem},
    types::FileNumber,
};

const BLOCK: usize = BLOCK_BYTES as usize;
/// The largest single write. The device is idle between two writes, so a large frame should need few of them.
const BUFFER_BYTES: usize = DirectBuffer::BYTES;

/// The direct descriptor of the current file, and the aligned buffer.
#[derive(Default)]
pub(super) struct DirectWriter {
    /// The descriptor is `None` if that file cannot be written directly.
    opened: Option<(FileNumber, Option<Arc<dyn File>>)>,
    buffer: Option<DirectBuffer>,
    /// The buffer begins with the file's partial last block if the file ends here.
    tail_end: Option<u32>,
}

impl DirectWriter {
    /// Appends a frame of `length` bytes. Returns `false` if the caller must write it through the page cache instead.
    pub(super) fn append(
        &mut self,
        fs: &dyn FileSystem,
        file: &CurrentFile,
        parts: &[IoSlice<'_>],
        length: u32,
    ) -> io::Result<bool> {
        if self.opened.as_ref().is_none_or(|(number, _)| *number != file.number) {
            // A lack of support or of descriptors only costs speed.
            self.opened = Some((file.number, fs.open_direct(&file.path).ok()));
            self.tail_end = None;
        }
        let has_tail = self.tail_end.take() == Some(file.end);
        let Some((_, Some(direct))) = &self.opened else { return Ok(false) };
        if (file.end + length).next_multiple_of(BLOCK_BYTES) > file.capacity {
            return Ok(false);
        }
        if self.buffer.is_none() {
            self.buffer = DirectBuffer::new().ok();
        }
        let Some(buffer) = &mut self.buffer else { return Ok(false) };
        let buffer = &mut buffer.as_mut_slice()[..BUFFER_BYTES];
        let tail = file.end as usize % BLOCK;
        let offset = u64::from(file.end) - tail as u64;
        if !has_tail && tail > 0 && file.file.read_at(&mut buffer[..tail], offset).ok() != Some(tail) {
            return Ok(false);
        }
        match write_blocks(&**direct, buffer, tail, offset, parts) {
            Ok(()) => self.tail_end = Some(file.end + length),
            // The device or the file system needs another alignment, or has no direct I/O after all.
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {
                self.opened = Some((file.number, None))
            }
            Err(error) => return Err(error),
        }
        Ok(self.tail_end.is_some())
    }

    /// Closes the descriptor, which would keep a deleted file allocated.
    pub(super) fn close_file(&mut self) {
        self.opened = None;
    }
}

/// Writes the first `filled` bytes of `buffer` and then `parts` at `offset`. Leaves the partial last block at the start
/// of `buffer`.
fn write_blocks(
    file: &dyn File,
    buffer: &mut [u8],
    mut filled: usize,
    mut offset: u64,
    parts: &[IoSlice<'_>],
) -> io::Result<()> {
    for part in parts {
        let mut rest: &[u8] = part;
        while !rest.is_empty() {
            if filled == buffer.len() {
                file.write_at(&[IoSlice::new(buffer)], offset)?;
                (filled, offset) = (0, offset + buffer.len() as u64);
            }
            let piece;
            (piece, rest) = rest.split_at(rest.len().min(buffer.len() - filled));
            buffer[filled..][..piece.len()].copy_from_slice(piece);
            filled += piece.len();
        }
    }
    let end = filled.next_multiple_of(BLOCK);
    buffer[filled..end].fill(0);
    file.write_at(&[IoSlice::new(&buffer[..end])], offset)?;
    buffer.copy_within(filled - filled % BLOCK..filled, 0);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::SimFs;

    #[test]
    fn direct_and_buffered_appends_of_any_length_leave_the_same_bytes() {
        let (fs, path, capacity) = (SimFs::new(1), Path::new("file"), (12 << 20) + 100);
        let handle = fs.create(path).unwrap();
        handle.allocate(capacity.into()).unwrap();
        let mut file = CurrentFile {
            number: FileNumber(1),
            file: handle,
            path: path.into(),
            salt: 0,
            capacity,
            end: 0,
            synced: 0,
        };
        let (mut writer, mut expected) = (DirectWriter::default(), Vec::new());
        let lengths = [8, BLOCK - 8, BLOCK, 24, 100, 16, BUFFER_BYTES - 140, BUFFER_BYTES, 2 * BUFFER_BYTES + 8, 8];
        for (number, length) in lengths.into_iter().enumerate() {
            let bytes: Vec<u8> = (0..length).map(|at| (at % 251 + number) as u8).collect();
            let parts = [IoSlice::new(&bytes[..3]), IoSlice::new(&bytes[3..])];
            if length == 100 {
                file.file.write_at(&parts, file.end.into()).unwrap();
            } else {
                assert!(writer.append(&fs, &file, &parts, length as u32).unwrap(), "append {number}");
            }
            file.end += length as u32;
            expected.extend(bytes);
        }
        let rest = vec![1; (capacity - file.end) as usize];
        let is_written = writer.append(&fs, &file, &[IoSlice::new(&rest)], rest.len() as u32).unwrap();
        assert!(!is_written, "the last block would extend the file");
        expected.resize(capacity as usize, 0);
        assert!(fs.contents(path).unwrap() == expected);
    }
}
