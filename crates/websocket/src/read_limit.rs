//! Bounds what a client can make the node buffer before the server has answered it.
//!
//! A WebSocket message is buffered as a whole, so the protocol's own limit for unauthenticated clients applies too late.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot::{self, error::TryRecvError};

/// The bytes that are read before the first answer: a login of 1 MiB, and some room for framing.
const MAX_UNANSWERED_BYTES: usize = (1 << 20) + 4096;

/// A socket that limits reads to [`MAX_UNANSWERED_BYTES`] until the server has answered.
///
/// At the limit, a read fails with [`io::ErrorKind::QuotaExceeded`] if the client has not completed a message, because no
/// answer can come. Otherwise the read waits for the answer.
#[derive(Debug)]
pub(crate) struct ReadLimit<T> {
    socket: T,
    remaining: usize,
    received: oneshot::Receiver<()>,
    answered: Option<oneshot::Receiver<()>>,
}

/// The relay reports each event by dropping its sender.
#[derive(Debug)]
pub(crate) struct Progress {
    /// The client has completed a message.
    pub(crate) received: oneshot::Sender<()>,
    /// The server has sent output.
    pub(crate) answered: oneshot::Sender<()>,
}

impl<T> ReadLimit<T> {
    /// Reads are not limited if `max_message_bytes` bounds the buffer already.
    pub(crate) fn new(socket: T, max_message_bytes: usize) -> (Self, Progress) {
        let (received, answered) = (oneshot::channel(), oneshot::channel());
        let limit = Self {
            socket,
            remaining: MAX_UNANSWERED_BYTES,
            received: received.1,
            answered: (max_message_bytes > MAX_UNANSWERED_BYTES).then_some(answered.1),
        };
        (limit, Progress { received: received.0, answered: answered.0 })
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for ReadLimit<T> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.remaining == 0
            && let Some(answered) = &mut this.answered
        {
            if Pin::new(answered).poll(cx).is_pending() {
                if this.received.try_recv() == Err(TryRecvError::Empty) {
                    return Poll::Ready(Err(io::ErrorKind::QuotaExceeded.into()));
                }
                return Poll::Pending;
            }
            this.answered = None;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut this.socket).poll_read(cx, buffer))?;
        this.remaining = this.remaining.saturating_sub(buffer.filled().len() - before);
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

    /// The result of a read beyond the limit, or `None` if it waits.
    fn read_beyond_limit(socket: &mut ReadLimit<tokio::io::Repeat>) -> Option<Result<u8, io::ErrorKind>> {
        let remaining = socket.remaining;
        assert!(socket.read_exact(&mut vec![0; remaining]).now_or_never().is_some());
        Some(socket.read_u8().now_or_never()?.map_err(|error| error.kind()))
    }

    #[test]
    fn reads_after_a_complete_message_wait_for_the_answer() {
        let (mut socket, Progress { received, answered }) = ReadLimit::new(tokio::io::repeat(7), usize::MAX);
        drop(received);
        assert_eq!(read_beyond_limit(&mut socket), None);
        drop(answered);
        assert_eq!(read_beyond_limit(&mut socket), Some(Ok(7)));
    }

    #[test]
    fn an_oversized_first_message_is_refused_without_waiting() {
        let (mut socket, _progress) = ReadLimit::new(tokio::io::repeat(7), usize::MAX);
        assert_eq!(read_beyond_limit(&mut socket), Some(Err(io::ErrorKind::QuotaExceeded)));
    }

    #[test]
    fn a_smaller_message_limit_is_left_to_refuse_the_message() {
        let (mut socket, _progress) = ReadLimit::new(tokio::io::repeat(7), 1 << 20);
        assert_eq!(read_beyond_limit(&mut socket), Some(Ok(7)));
    }
}
