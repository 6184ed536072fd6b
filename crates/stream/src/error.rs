//! Why a reader gets nothing more.

use std::io;

/// What ends a reader.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The stream was deleted.
    #[error("the stream was deleted")]
    Deleted,
    /// The disk cannot be read at present.
    #[error("cannot read the stream: {0}")]
    Io(#[from] io::Error),
}
