//! Buffers that a thread lends to whichever connection is at work, so that an idle connection holds none.

use std::cell::{Cell, RefCell};

/// One read: large enough to make a system call worth it, small enough to stay in the cache (256 KiB measured slower).
pub const READ_BYTES: usize = 64 * 1024;
/// Buffers a thread keeps: one to read into and one to gather messages in, and a spare.
const KEEP: usize = 3;
/// Buffers that grew beyond this for a large frame are not kept.
const KEEP_BYTES: usize = 4 * READ_BYTES;
/// The largest message buffer that a thread keeps. Larger messages are not copied, so their buffers do not come back.
const KEEP_RECORD_BYTES: usize = 32 * 1024;

thread_local! {
    static READ: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
    static STAGE: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
    static RECORD: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A buffer of at least [`READ_BYTES`] initialised bytes.
pub fn take_read() -> Vec<u8> {
    READ.with_borrow_mut(Vec::pop).unwrap_or_else(|| vec![0; READ_BYTES])
}

/// Gives a read buffer back.
pub fn put_read(buffer: Vec<u8>) {
    if buffer.len() >= READ_BYTES && buffer.len() <= KEEP_BYTES {
        READ.with_borrow_mut(|buffers| {
            if buffers.len() < KEEP {
                buffers.push(buffer);
            }
        });
    }
}

/// An empty buffer with room for what one read brings.
pub fn take_stage() -> Vec<u8> {
    STAGE.with_borrow_mut(Vec::pop).unwrap_or_else(|| Vec::with_capacity(READ_BYTES))
}

/// Gives a gathering buffer back.
pub fn put_stage(mut buffer: Vec<u8>) {
    buffer.clear();
    if buffer.capacity() >= READ_BYTES && buffer.capacity() <= KEEP_BYTES {
        STAGE.with_borrow_mut(|buffers| {
            if buffers.len() < KEEP {
                buffers.push(buffer);
            }
        });
    }
}

/// An empty buffer in which to assemble one message.
#[inline]
pub fn take_record() -> Vec<u8> {
    RECORD.take()
}

/// Returns the buffer of a message that was copied, so that the next message needs no allocation.
#[inline]
pub fn put_record(mut buffer: Vec<u8>) {
    if buffer.capacity() <= KEEP_RECORD_BYTES {
        buffer.clear();
        RECORD.set(buffer);
    }
}
