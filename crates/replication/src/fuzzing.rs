//! Entry points for the fuzz targets in `fuzz/`.

use bytes::Bytes;

use crate::wire::NodeMessage;

/// Checks that an inter-node message that decodes can be encoded and decoded again.
///
/// # Panics
/// If it cannot.
pub fn cluster_note(bytes: &[u8]) {
    let Ok(message) = NodeMessage::decode(&Bytes::copy_from_slice(bytes)) else { return };
    assert!(NodeMessage::decode(&message.encode().concat().into()).is_ok(), "{message:?}");
}
