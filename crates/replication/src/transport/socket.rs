//! A TCP socket that can move to another runtime while TLS and the two directions of a link use it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

/// Both directions. A half is `None` after its user has been dropped, or after a move has failed.
pub(crate) struct Socket {
    /// Locked before `write`.
    read: Mutex<Option<OwnedReadHalf>>,
    /// With the task that waits for room. A move discards the wakers of the old registration.
    write: Mutex<(Option<OwnedWriteHalf>, Option<Waker>)>,
}

pub(super) struct ReadHalf(Arc<Socket>);
/// Dropping it shuts down the sending direction.
pub(super) struct WriteHalf(Arc<Socket>);

impl Socket {
    pub(super) fn split(stream: TcpStream) -> (Arc<Self>, ReadHalf, WriteHalf) {
        let (read, write) = stream.into_split();
        let socket = Arc::new(Self { read: Mutex::new(Some(read)), write: Mutex::new((Some(write), None)) });
        (Arc::clone(&socket), ReadHalf(Arc::clone(&socket)), WriteHalf(socket))
    }

    /// Registers the socket with the current runtime. The caller must be its reader. After a failure, all reads and writes fail.
    pub(crate) fn move_here(&self) -> io::Result<()> {
        let (mut read, mut write) = (self.read.lock(), self.write.lock());
        if let Some(writer) = write.1.take() {
            writer.wake();
        }
        let (read_half, write_half) = read.take().zip(write.0.take()).ok_or(io::ErrorKind::NotConnected)?;
        let stream = read_half.reunite(write_half).map_err(io::Error::other)?;
        let (read_half, write_half) = TcpStream::from_std(stream.into_std()?)?.into_split();
        (*read, write.0) = (Some(read_half), Some(write_half));
        Ok(())
    }

    /// Limits the unsent data in the kernel's send buffer (`TCP_NOTSENT_LOWAT`). It has no effect on systems other than Linux.
    pub(super) fn limit_unsent(&self, bytes: usize) {
        #[cfg(target_os = "linux")]
        if let Some(half) = &self.write.lock().0 {
            let stream: &TcpStream = half.as_ref();
            // The connection also works without the limit.
            let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(u32::try_from(bytes).unwrap_or(u32::MAX));
        }
        #[cfg(not(target_os = "linux"))]
        let _ = bytes;
    }
}

impl Drop for ReadHalf {
    fn drop(&mut self) {
        *self.0.read.lock() = None;
    }
}

impl Drop for WriteHalf {
    fn drop(&mut self) {
        *self.0.write.lock() = (None, None);
    }
}

impl AsyncRead for ReadHalf {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.0.read.lock().as_mut().ok_or(io::ErrorKind::NotConnected)?).poll_read(context, buffer)
    }
}

impl WriteHalf {
    fn poll<T>(
        &self,
        context: &mut Context<'_>,
        call: impl FnOnce(Pin<&mut OwnedWriteHalf>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let (half, waker) = &mut *self.0.write.lock();
        let polled = call(Pin::new(half.as_mut().ok_or(io::ErrorKind::NotConnected)?), context);
        if polled.is_pending() {
            *waker = Some(context.waker().clone());
        }
        polled
    }
}

impl AsyncWrite for WriteHalf {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll(context, |half, context| half.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll(context, |half, context| half.poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(context, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(context, AsyncWrite::poll_shutdown)
    }
}

/// The receiving direction of a connection, with or without TLS.
pub(crate) struct Reader {
    stream: Box<dyn AsyncRead + Send + Unpin>,
    /// The socket below `stream`. A simulated connection has none.
    pub(crate) socket: Option<Arc<Socket>>,
}

impl Reader {
    pub(crate) fn new(stream: impl AsyncRead + Send + Unpin + 'static, socket: Option<Arc<Socket>>) -> Self {
        Self { stream: Box::new(stream), socket }
    }
}

impl AsyncRead for Reader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_link_limits_the_unsent_data_of_its_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (socket, _read, write) = Socket::split(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        let link = crate::transport::Link::new([0; 16], Box::new(write));
        link.set_tcp_socket(Arc::clone(&socket));
        let write = socket.write.lock();
        let stream: &TcpStream = write.0.as_ref().unwrap().as_ref();
        assert_eq!(socket2::SockRef::from(stream).tcp_notsent_lowat().unwrap() as usize, cluster::link::FRAGMENT_BYTES);
    }

    #[tokio::test]
    async fn a_writer_that_waits_for_room_continues_after_a_move() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (socket, _read, mut write) =
            Socket::split(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        let (mut peer, _) = listener.accept().await.unwrap();
        let sent: Vec<u8> = (0..32_u32 << 20).map(|at| (at % 251) as u8).collect();
        write.write_all(&sent[..1]).await.unwrap();
        socket.write.lock().1 = None;
        let rest = sent[1..].to_vec();
        let writing = tokio::spawn(async move { write.write_all(&rest).await });
        poll_fn(|context| {
            context.waker().wake_by_ref();
            if socket.write.lock().1.is_some() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        socket.move_here().unwrap();
        let mut received = Vec::new();
        let read = tokio::time::timeout(std::time::Duration::from_secs(60), peer.read_to_end(&mut received));
        read.await.expect("the writer was woken").unwrap();
        writing.await.unwrap().unwrap();
        assert!(received == sent);
    }
}
