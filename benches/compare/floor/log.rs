//! The floor's log: a preallocated file that is overwritten in a circle, with direct I/O where the file system has it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

const BLOCK_BYTES: usize = 4096;
const FILE_BYTES: usize = 64 << 20;
/// The largest write.
const BUFFER_BYTES: usize = 4 << 20;

pub(crate) struct Log {
    file: File,
    /// Has one spare block, so that it contains an aligned buffer.
    memory: Vec<u8>,
    /// The file offset of the buffer, and the used bytes of the buffer.
    offset: usize,
    filled: usize,
    /// The bytes that were ever appended, and how many of them are synced.
    pub(super) appended: u64,
    pub(super) synced: u64,
}

impl Log {
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        // Not zeros, which a virtual disk may store without writing them.
        const FILLER: u8 = 0x5A;
        std::fs::write(path, vec![FILLER; FILE_BYTES])?;
        File::open(path)?.sync_all()?;
        let file = platform::open_direct(path).or_else(|_| File::options().write(true).open(path))?;
        Ok(Self {
            file,
            memory: vec![FILLER; BUFFER_BYTES + BLOCK_BYTES],
            offset: 0,
            filled: 0,
            appended: 0,
            synced: 0,
        })
    }

    fn buffer_start(&self) -> usize {
        self.memory.as_ptr().addr().wrapping_neg() % BLOCK_BYTES
    }

    pub(super) fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        self.append_with(bytes.len(), |room| {
            let piece;
            (piece, bytes) = bytes.split_at(room.len());
            room.copy_from_slice(piece);
        })
    }

    /// Appends `length` bytes, which `fill` writes piece by piece.
    pub(crate) fn append_with(&mut self, mut length: usize, mut fill: impl FnMut(&mut [u8])) -> io::Result<()> {
        self.appended += length as u64;
        while length > 0 {
            if self.filled == BUFFER_BYTES {
                self.write()?;
            }
            let (start, piece) = (self.buffer_start() + self.filled, length.min(BUFFER_BYTES - self.filled));
            fill(&mut self.memory[start..][..piece]);
            (self.filled, length) = (self.filled + piece, length - piece);
        }
        Ok(())
    }

    /// Writes the buffer, and keeps its partial last block for the next write.
    fn write(&mut self) -> io::Result<()> {
        let (start, whole) = (self.buffer_start(), self.filled - self.filled % BLOCK_BYTES);
        let buffer = &mut self.memory[start..];
        self.file.write_all_at(&buffer[..self.filled.next_multiple_of(BLOCK_BYTES)], self.offset as u64)?;
        buffer.copy_within(whole..self.filled, 0);
        (self.offset, self.filled) = ((self.offset + whole) % (FILE_BYTES - BUFFER_BYTES), self.filled - whole);
        Ok(())
    }

    pub(crate) fn sync(&mut self) -> io::Result<()> {
        if self.synced < self.appended {
            self.write()?;
            self.file.sync_data()?;
            self.synced = self.appended;
        }
        Ok(())
    }
}
