//! What waits for the socket: frames, and parts of files that go from the disk's cache to the socket without a look at them.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::os::fd::AsFd as _;
use std::task::{Context, Poll, ready};

use amqp::Outbox;
use bytes::{Bytes, BytesMut};
use connection::{SpooledOutput, SuspendedOutput, UNREADABLE_OUTPUT};
use node::Node;
use stream::ChunkRef;
use tokio::io::Interest;
use tokio::net::TcpStream;

use crate::socket::Socket;

/// Pieces of an outbox that go into one system call.
const MAX_IO_SLICES: usize = 64;
/// Data of chunks below this many bytes is copied: a system call for it alone would cost more.
const COPY_BELOW: u32 = 32 * 1024;

/// The data of a chunk.
#[derive(Debug)]
pub(crate) enum ChunkData {
    Read(Bytes),
    /// It goes to the socket without having been in the memory of the process.
    InFile(ChunkRef),
}

impl ChunkData {
    /// Of a chunk that goes to this socket. With TLS all has to be read.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub(crate) fn of(chunk: &ChunkRef, socket: &Socket) -> io::Result<Self> {
        let is_large = chunk.header().data_bytes >= COPY_BELOW && chunk.data().is_none();
        if is_large && matches!(socket, Socket::Plain(_)) && chunk.file().is_some() {
            return Ok(Self::InFile(chunk.clone()));
        }
        chunk.read().map(Self::Read)
    }
}

/// The data of a chunk, in its file.
#[derive(Debug)]
struct FilePart {
    chunk: ChunkRef,
    position: u64,
    left: usize,
}

/// What waits, in the order in which it goes out.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// Each outbox goes out before the file beside it, and both before the last outbox. `None`: the file's data was moved to the outbox.
    parts: VecDeque<(Outbox, Option<FilePart>)>,
    last: Outbox,
    /// Bytes of all parts.
    part_bytes: usize,
    /// Exists while parts of the outboxes are in a temporary file, in the order of the outboxes.
    spooled: Option<Box<SpooledOutput>>,
    /// Precedes all outboxes. Nothing is written while it exists.
    suspended: Option<Box<SuspendedOutput>>,
}

impl Output {
    /// Where frames are appended.
    pub(crate) fn buffer(&mut self) -> &mut BytesMut {
        self.last.buffer()
    }

    /// Appends the data of a chunk, whose header is there.
    pub(crate) fn data(&mut self, data: ChunkData) {
        match data {
            ChunkData::Read(bytes) => self.last.bytes(bytes),
            ChunkData::InFile(chunk) => {
                let before = std::mem::take(&mut self.last);
                let (position, left) = (chunk.position(), chunk.header().data_bytes as usize);
                self.part_bytes += before.len() + left;
                self.parts.push_back((before, Some(FilePart { chunk, position, left })));
            }
        }
    }

    /// Whether the output keeps a segment file open.
    pub(crate) fn has_files(&self) -> bool {
        self.parts.iter().any(|(_, file)| file.is_some())
    }

    /// Reads the unsent data of deleted segments into memory. A client that does not read would keep their disk space allocated.
    ///
    /// # Errors
    /// A segment is unreadable.
    pub(crate) fn release_deleted_files(&mut self) -> io::Result<()> {
        for (outbox, file) in &mut self.parts {
            let Some(part) = file.as_ref().filter(|part| part.chunk.is_file_deleted()) else { continue };
            let data = part.chunk.read()?;
            outbox.bytes(data.slice(data.len() - part.left..));
            *file = None;
        }
        Ok(())
    }

    /// Bytes that wait.
    pub(crate) fn len(&self) -> usize {
        self.part_bytes + self.last.len() + self.suspended.as_deref().map_or(0, SuspendedOutput::bytes)
    }

    /// The number of bytes that [`Self::offload`] would move.
    pub(crate) fn movable_bytes(&self) -> usize {
        let outboxes = self.parts.iter().map(|(outbox, _)| outbox).chain([&self.last]);
        let resident_bytes = outboxes.skip(self.first_movable()).map(Outbox::resident_bytes).sum();
        if self.is_suspended() {
            resident_bytes
        } else {
            SpooledOutput::movable_bytes(self.spooled.as_deref(), resident_bytes)
        }
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.suspended.is_some()
    }

    /// Takes the next bytes from the socket's TLS layer and the first outbox.
    pub(crate) fn suspend(&mut self, socket: &mut Socket) {
        self.suspended = Some(self.change_first(|outbox| SuspendedOutput::new(&socket.take_unsent(), outbox)));
    }

    /// Moves suspended output to disk if it is still in memory.
    pub(crate) fn spool_suspended(&mut self, node: &Node) {
        if let Some(suspended) = &mut self.suspended {
            suspended.spool(node);
        }
    }

    /// Changes the first outbox, and keeps `part_bytes` correct.
    fn change_first<T>(&mut self, change: impl FnOnce(&mut Outbox) -> T) -> T {
        let Some((outbox, _)) = self.parts.front_mut() else { return change(&mut self.last) };
        self.part_bytes -= outbox.len();
        let result = change(outbox);
        self.part_bytes += outbox.len();
        result
    }

    /// The index of the last outbox with offloaded bytes. Those of an earlier outbox would be read in the wrong order.
    fn first_movable(&self) -> usize {
        let has_offloaded = |outbox: &Outbox| outbox.resident_bytes() < outbox.len();
        if has_offloaded(&self.last) {
            return self.parts.len();
        }
        self.parts.iter().rposition(|(outbox, _)| has_offloaded(outbox)).unwrap_or(0)
    }

    /// Moves the output in memory to disk, if there is room.
    pub(crate) fn offload(&mut self, node: &Node) {
        let first = self.first_movable();
        let outboxes = self.parts.iter_mut().map(|(outbox, _)| outbox).chain([&mut self.last]);
        self.spooled
            .get_or_insert_with(|| SpooledOutput::new(node))
            .offload(node, &mut Vec::from_iter(outboxes.skip(first)));
        self.spooled.take_if(|spooled| spooled.is_empty());
    }

    /// Writes as much as the socket takes. Returns how many bytes went.
    ///
    /// # Errors
    /// The socket's.
    pub(crate) fn write(&mut self, context: &mut Context<'_>, node: &Node, socket: &mut Socket) -> io::Result<usize> {
        if let Some(suspended) = &mut self.suspended {
            let Poll::Ready(front) = suspended.poll_resume(context, node, socket.tcp())? else { return Ok(0) };
            self.suspended = None;
            self.change_first(|outbox| outbox.restore_front(front.into()));
        }
        let mut written = 0;
        while self.len() > 0 {
            match self.write_some(context, socket) {
                Poll::Ready(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(bytes)) => written += bytes,
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => break,
            }
        }
        if let Poll::Ready(Err(error)) = socket.poll_flush(context) {
            return Err(error);
        }
        if self.len() == 0 {
            self.last.shrink();
        }
        Ok(written)
    }

    fn write_some(&mut self, context: &mut Context<'_>, socket: &mut Socket) -> Poll<io::Result<usize>> {
        if let Some(spooled) = &mut self.spooled {
            let first = self.parts.front_mut().map_or(&mut self.last, |(outbox, _)| outbox);
            spooled.refill(first).inspect_err(|error| tracing::error!(%error, "{UNREADABLE_OUTPUT}"))?;
            self.spooled.take_if(|spooled| spooled.is_empty());
        }
        let Some((outbox, file)) = self.parts.front_mut() else {
            return write_outbox(context, socket, &mut self.last);
        };
        let written = match file.as_mut() {
            Some(part) if outbox.is_empty() => ready!(write_file(context, socket, part))?,
            Some(_) => ready!(write_before_file(context, socket, outbox))?,
            None => ready!(write_outbox(context, socket, outbox))?,
        };
        if outbox.is_empty() && file.as_ref().is_none_or(|part| part.left == 0) {
            self.parts.pop_front();
        }
        self.part_bytes -= written;
        Poll::Ready(Ok(written))
    }
}

fn write_outbox(context: &mut Context<'_>, socket: &mut Socket, outbox: &mut Outbox) -> Poll<io::Result<usize>> {
    let mut slices = [IoSlice::new(&[]); MAX_IO_SLICES];
    let count = outbox.io_slices(&mut slices);
    let written = ready!(socket.poll_write(context, &slices[..count]))?;
    outbox.advance(written);
    Poll::Ready(Ok(written))
}

/// The header of a chunk waits in the kernel for its data: a packet of its own would wake the client for nothing.
fn write_before_file(context: &mut Context<'_>, socket: &mut Socket, outbox: &mut Outbox) -> Poll<io::Result<usize>> {
    let Socket::Plain(stream) = &*socket else { return write_outbox(context, socket, outbox) };
    let mut slices = [IoSlice::new(&[]); MAX_IO_SLICES];
    let count = outbox.io_slices(&mut slices);
    let send = || platform::send_before_file(stream.as_fd(), &slices[..count]);
    let written = ready!(when_writable(context, stream, send))?;
    outbox.advance(written);
    Poll::Ready(Ok(written))
}

/// Makes a system call that writes, as soon as the socket takes something.
fn when_writable(
    context: &mut Context<'_>,
    stream: &TcpStream,
    mut send: impl FnMut() -> io::Result<usize>,
) -> Poll<io::Result<usize>> {
    loop {
        ready!(stream.poll_write_ready(context))?;
        match stream.try_io(Interest::WRITABLE, &mut send) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            written => return Poll::Ready(written),
        }
    }
}

fn write_file(context: &mut Context<'_>, socket: &mut Socket, part: &mut FilePart) -> Poll<io::Result<usize>> {
    let Socket::Plain(stream) = &*socket else { return Poll::Ready(Err(io::ErrorKind::Unsupported.into())) };
    let file = part.chunk.file().ok_or(io::ErrorKind::Unsupported)?;
    let send = || platform::send_file(stream.as_fd(), file, &mut part.position, part.left);
    let written = ready!(when_writable(context, stream, send))?;
    part.left -= written;
    // With nothing the file is shorter than the chunk says: the client would wait for ever.
    Poll::Ready(if written == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(written) })
}
