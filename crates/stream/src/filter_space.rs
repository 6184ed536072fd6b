//! Fits the chunks of another replica into a corrupt range of a segment.
//!
//! Replicas apply a change of the filter size at different offsets, so the same chunk can have different lengths. A repair must fill the
//! range exactly. It would otherwise overwrite intact chunks, and invalidate the index.

use crate::chunk::Header;

/// The bytes that a corrupt range has for its remaining filters.
#[derive(Debug)]
pub(crate) struct FilterSpace {
    bytes: u64,
    filters: u64,
}

impl FilterSpace {
    /// Measures a range of `range_bytes` that is to receive `chunks` up to `end_offset`. Returns `None` if they fit as they are, or end
    /// too early to tell.
    pub(crate) fn measure(chunks: &[u8], end_offset: u64, range_bytes: u64) -> Option<Self> {
        let (mut total_bytes, mut filter_bytes, mut filters) = (0, 0, 0);
        for header in headers(chunks) {
            total_bytes += header.chunk_bytes();
            filter_bytes += u64::from(header.filter_bytes);
            filters += u64::from(header.filter_bytes > 0);
            if header.next_offset() == end_offset && total_bytes != range_bytes {
                return Some(Self { bytes: range_bytes.checked_sub(total_bytes - filter_bytes)?, filters });
            }
        }
        None
    }

    /// The filter size of the next chunk that has a filter. `known` is the size in its local header, if that is intact.
    pub(crate) fn take(&mut self, known: Option<u8>) -> u8 {
        let share = u8::try_from(self.bytes / self.filters.max(1)).unwrap_or(u8::MAX).max(1);
        let size = known.unwrap_or(share);
        (self.bytes, self.filters) = (self.bytes.saturating_sub(size.into()), self.filters.saturating_sub(1));
        size
    }
}

/// Whether any of these chunks has a filter.
pub(crate) fn has_filter(chunks: &[u8]) -> bool {
    headers(chunks).any(|header| header.filter_bytes > 0)
}

fn headers(mut chunks: &[u8]) -> impl Iterator<Item = Header> {
    std::iter::from_fn(move || {
        let (header, _) = Header::from_disk(chunks)?;
        chunks = chunks.get(usize::try_from(header.chunk_bytes()).ok()?..)?;
        Some(header)
    })
}
