//! The index of a segment: where chunks are, one for every [`EVERY_BYTES`], so that an offset or a time is found by reading little.
//!
//! | bytes | field, little-endian |
//! |---|---|
//! | 8 | first offset of the chunk |
//! | 8 | its time, in milliseconds since 1970 |
//! | 8 | its place in the segment |
//! | 4 | CRC32 of these |
//! | 4 | zeros |
//!
//! An index that is damaged, or ends too soon after a crash, costs time and nothing else: from its last good place on the chunks themselves are looked at.

use std::io::{self, IoSlice};
use std::sync::Arc;

use storage::File;

use crate::files::{Files, Name, cannot_replace};

/// Bytes of a segment between two places that the index has, at least.
pub(crate) const EVERY_BYTES: u64 = 64 * 1024;
/// Length of a place.
pub(crate) const PLACE_BYTES: usize = 32;
/// Places that are read at once: far more than a segment of ordinary size has.
const MAX_PLACES: usize = 1 << 20;

/// Where a chunk is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) first_offset: u64,
    pub(crate) timestamp_ms: i64,
    pub(crate) position: u64,
}

impl Place {
    fn encode(&self) -> [u8; PLACE_BYTES] {
        let mut bytes = [0; PLACE_BYTES];
        bytes[..8].copy_from_slice(&self.first_offset.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.timestamp_ms.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.position.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..24]);
        bytes[24..28].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        let is_good = bytes[24..28] == crc32fast::hash(&bytes[..24]).to_le_bytes() && bytes[28..] == [0; 4];
        is_good.then(|| Self { first_offset: number(0), timestamp_ms: number(8).cast_signed(), position: number(16) })
    }

    /// Writes it as the place with this number.
    pub(crate) fn write(&self, index: &dyn File, number: u64) -> io::Result<()> {
        index.write_at(&[IoSlice::new(&self.encode())], number * PLACE_BYTES as u64)
    }
}

/// The places of an index before the end of its segment, up to the first that is not good.
pub(crate) fn read(index: &dyn File, segment_bytes: u64) -> io::Result<Vec<Place>> {
    let bytes = usize::try_from(index.size()?).unwrap_or(usize::MAX).min(MAX_PLACES * PLACE_BYTES);
    let mut buffer = vec![0; bytes];
    let read = index.read_at(&mut buffer, 0)?;
    let mut places: Vec<Place> = Vec::with_capacity(read / PLACE_BYTES);
    for place in buffer[..read].as_chunks::<PLACE_BYTES>().0.iter().map(|bytes| Place::decode(bytes)) {
        let follows = |place: &Place| {
            let last = places.last();
            place.position < segment_bytes
                && last.is_none_or(|last| last.position < place.position && last.first_offset <= place.first_offset)
        };
        match place.filter(follows) {
            Some(place) => places.push(place),
            None => break,
        }
    }
    Ok(places)
}

/// Opens and reads an index. A missing index, or one with a bad block, is replaced by an empty file.
pub(crate) fn open_or_replace(
    files: &Files,
    name: Name,
    segment_bytes: u64,
) -> io::Result<(Arc<dyn File>, Vec<Place>)> {
    let path = files.index(name);
    match files.fs.open(&path).and_then(|file| read(&*file, segment_bytes).map(|places| (file, places))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound || storage::is_read_error(&error) => {
            Ok((files.create(&path).map_err(|error| cannot_replace(&path, error))?, Vec::new()))
        }
        opened => opened,
    }
}
