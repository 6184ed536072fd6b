//! Bounds what a client can make the node buffer before the server has answered it.
//!
//! A WebSocket message is buffered as a whole, so the protocol's own limit for unauthenticated clients applies too late.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

/// The bytes that are read before the first answer: a login of 1 MiB, and some room for framing.
const MAX_UNANSWERED_BYTES: usize = (1 << 20) + 4096;

/// A socket whose reads pause after [`MAX_UNANSWERED_BYTES`], until the limit is lifted.
#[derive(Debug)]
pub(crate) struct ReadLimit<T> {
    socket: T,
    remaining: usize,
    lifted: Option<oneshot::Receiver<()>>,
}

impl<T> ReadLimit<T> {
    /// Dropping the returned sender lifts the limit.
    pub(crate) fn new(socket: T) -> (Self, oneshot::Sender<()>) {
        let (sender, lifted) = oneshot::channel();
        (Self { socket, remaining: MAX_UNANSWERED_BYTES, lifted: Some(lifted) }, sender)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for ReadLimit<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.remaining == 0
            && let Some(lifted) = &mut self.lifted
        {
            let _ = ready!(Pin::new(lifted).poll(cx));
            self.lifted = None;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
        self.remaining = self.remaining.saturating_sub(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for ReadLimit<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[test]
    fn reads_pause_until_the_limit_is_lifted() {
        let input = vec![0; MAX_UNANSWERED_BYTES + 1];
        let (mut socket, limit) = ReadLimit::new(input.as_slice());
        assert!(socket.read_exact(&mut vec![0; MAX_UNANSWERED_BYTES]).now_or_never().is_some());
        assert!(socket.read_u8().now_or_never().is_none());
        drop(limit);
        assert!(socket.read_u8().now_or_never().is_some_and(|read| read.is_ok()));
    }
}
