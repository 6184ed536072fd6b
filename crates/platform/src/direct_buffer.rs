//! Aligned memory for direct I/O.

use std::io;

use memmap2::MmapMut;

/// A buffer that is one huge page if the system provides that. The kernel then pins one page for a write, and the device gets one segment.
#[derive(Debug)]
pub struct DirectBuffer(MmapMut);

impl DirectBuffer {
    /// The size and the alignment of the buffer.
    pub const BYTES: usize = 2 << 20;

    /// Allocates a buffer of zeros.
    ///
    /// # Errors
    /// The system has no memory.
    pub fn new() -> io::Result<Self> {
        // Twice the size contains an aligned buffer. The rest is never touched.
        let memory = MmapMut::map_anon(2 * Self::BYTES)?;
        // A kernel without transparent huge pages refuses, which only costs speed.
        #[cfg(target_os = "linux")]
        let _ = memory.advise(memmap2::Advice::HugePage);
        Ok(Self(memory))
    }

    /// The buffer.
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        let start = self.0.as_ptr().addr().wrapping_neg() % Self::BYTES;
        &mut self.0[start..][..Self::BYTES]
    }
}
