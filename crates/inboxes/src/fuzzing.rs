//! For the fuzz targets in `fuzz/`: decoders as checks of any bytes.

use bytes::Bytes;

use crate::wire::NodeMessage;

/// Anything that another node of a cluster says about queues: what is read can be written, and is then read again.
///
/// # Panics
/// If it cannot.
pub fn cluster_note(bytes: &[u8]) {
    let Ok(note) = NodeMessage::decode(&Bytes::copy_from_slice(bytes)) else { return };
    assert!(NodeMessage::decode(&note.encode().concat().into()).is_ok(), "{note:?}");
}
