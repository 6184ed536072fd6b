//! Moves the bytes that a stalled shovel cannot send or handle to disk during a memory alarm.
//!
//! The alarm itself can be what stalls the shovel. Its buffers would then keep the alarm set.

use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::time::{Sleep, sleep};

/// How often a stalled buffer checks for a memory alarm.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A temporary file of the node.
pub trait Spool: Send {
    /// Appends the start of `bytes` if the memory alarm is set and the disk has room. Returns the number of appended bytes.
    fn append_during_alarm(&mut self, bytes: &[u8]) -> usize;

    /// Removes the oldest block.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    fn read_block(&mut self) -> io::Result<Vec<u8>>;
}

/// The start of a buffer, if it has moved to disk. The caller keeps the rest of the buffer, the *tail*, and appends to it.
pub(crate) struct SpooledPrefix {
    /// `None` outside of a node.
    spool: Option<Box<dyn Spool>>,
    /// The unsent part of the last block that was read. It precedes the bytes on disk.
    block: Bytes,
    bytes_on_disk: usize,
    /// When the next check is due. It exists only after a stall.
    timer: Option<Pin<Box<Sleep>>>,
}

impl SpooledPrefix {
    pub(crate) fn new(spool: Option<Box<dyn Spool>>) -> Self {
        Self { spool, block: Bytes::new(), bytes_on_disk: 0, timer: None }
    }

    /// The length of the whole buffer.
    #[inline]
    pub(crate) fn len_with(&self, tail: &[u8]) -> usize {
        self.block.len() + self.bytes_on_disk + tail.len()
    }

    /// The next bytes of the whole buffer.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    #[inline]
    pub(crate) fn front<'a>(&'a mut self, tail: &'a [u8]) -> io::Result<&'a [u8]> {
        if let Some(spool) = self.spool.as_mut().filter(|_| self.block.is_empty() && self.bytes_on_disk > 0) {
            self.block = spool.read_block()?.into();
            self.bytes_on_disk -= self.block.len();
        }
        Ok(if self.block.is_empty() { tail } else { &self.block })
    }

    /// Drops this many bytes of [`Self::front`].
    #[inline]
    pub(crate) fn advance(&mut self, tail: &mut BytesMut, bytes: usize) {
        if self.block.is_empty() {
            tail.advance(bytes)
        } else {
            self.block.advance(bytes)
        }
        if self.block.is_empty() {
            // An empty block would keep its allocation.
            self.block = Bytes::new();
        }
    }

    /// Takes the whole buffer.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    pub(crate) fn take_with(&mut self, tail: &mut BytesMut) -> io::Result<BytesMut> {
        let mut whole = BytesMut::new();
        while self.len_with(&[]) > 0 {
            whole.extend_from_slice(self.front(&[])?);
            self.block = Bytes::new();
        }
        whole.unsplit(std::mem::take(tail));
        Ok(whole)
    }

    /// Reports that the buffer cannot be used now. While the tail has bytes, the task is woken regularly to call this again.
    pub(crate) fn poll_stalled(&mut self, context: &mut Context<'_>, tail: &mut BytesMut) {
        let Some(spool) = &mut self.spool else { return };
        while !tail.is_empty()
            && self.timer.get_or_insert_with(|| Box::pin(sleep(CHECK_INTERVAL))).as_mut().poll(context).is_ready()
        {
            self.timer = None;
            if let appended @ 1.. = spool.append_during_alarm(tail) {
                self.bytes_on_disk += appended;
                *tail = BytesMut::from(&tail[appended..]);
            }
        }
    }
}
