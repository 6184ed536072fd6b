//! Bytes from the socket that are no whole frame yet, or must wait.

use std::io;
use std::task::{Context, Poll, ready};

use runtime::pool;
use tokio::io::ReadBuf;

use crate::socket::Socket;

/// At most so many bytes are kept between reads in a buffer of their own; with more, the read buffer is kept.
const SMALL_REST: usize = 4096;

/// The bytes.
#[derive(Debug, Default)]
pub(crate) struct Input {
    buffer: Vec<u8>,
    /// Where they begin and end.
    start: usize,
    end: usize,
}

impl Input {
    /// What is there.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.buffer[self.start..self.end]
    }

    /// The first so many are done with.
    pub(crate) fn advance(&mut self, bytes: usize) {
        self.start += bytes;
        debug_assert!(self.start <= self.end, "the length is within the buffer");
    }

    /// Reads once. `needed`: so many bytes the frame at the front has, if that is known. Returns how many came; none is the end.
    pub(crate) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        socket: &mut Socket,
        needed: usize,
    ) -> Poll<io::Result<usize>> {
        self.make_room(needed);
        let mut room = ReadBuf::new(&mut self.buffer[self.end..]);
        ready!(socket.poll_read(context, &mut room))?;
        let bytes = room.filled().len();
        self.end += bytes;
        Poll::Ready(Ok(bytes))
    }

    /// Makes room for a whole frame at least.
    fn make_room(&mut self, needed: usize) {
        let (kept, wanted) = (self.end - self.start, needed.max(self.end - self.start + 1));
        if self.buffer.len() < pool::READ_BYTES || self.buffer.len() < wanted {
            let mut buffer = pool::take_read();
            if buffer.len() < wanted {
                buffer.resize(wanted, 0);
            }
            buffer[..kept].copy_from_slice(self.bytes());
            pool::put_read(std::mem::replace(&mut self.buffer, buffer));
        } else {
            self.buffer.copy_within(self.start..self.end, 0);
        }
        (self.start, self.end) = (0, kept);
    }

    /// Gives the thread's buffer back, if little is in it: an idle connection holds none.
    pub(crate) fn shrink(&mut self) {
        if self.end - self.start <= SMALL_REST && self.buffer.len() >= pool::READ_BYTES {
            let small = self.bytes().to_vec();
            (self.start, self.end) = (0, small.len());
            pool::put_read(std::mem::replace(&mut self.buffer, small));
        }
    }
}
