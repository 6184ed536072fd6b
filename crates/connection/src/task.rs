//! The task of a connection: it owns the socket.
//!
//! One turn: take what the mailbox holds, read, hand the gathered ops to the shards, write what is in the outbox. The task
//! sleeps when the socket has nothing, the mailbox is empty and the outbox is written or the socket full.
//!
//! Who has news for a connection and nothing else to do can take it to the socket by itself ([`ServeNow`]): to wake the task would take longer
//! than all the rest. So the task is behind a lock, for which nobody waits but its own runtime.

use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use inboxes::{ConnectionHandle, Event, ServeNow, unmapped};
use node::Node;
use parking_lot::{Mutex, MutexGuard};
use runtime::pool;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::SemaphorePermit;
use tokio::time::Sleep;

use crate::session::{Phase, Session};
use crate::socket::{AtOnce, Socket, Transmit};

/// Turns before other tasks of the thread get their chance, when there is always more to do.
const TURNS_PER_POLL: usize = 16;
/// Reads of a client that sends more than one takes. Two make entries of the log half as many, which gains 4 %; four gain no more.
const READS_PER_TURN: usize = 2;
/// Pieces of the outbox that go into one system call.
const MAX_IO_SLICES: usize = 64;
/// A partial frame of at most this size is kept in a buffer of its own between reads; with more, the read buffer is kept.
const SMALL_REST: usize = 4096;

/// A client that was heard so often stays. Who connects, declares a queue, publishes a few messages and goes is heard less.
const VISIT_POLLS: u32 = 32;

/// A mailbox that held more than this once gives the room back.
const KEEP_EVENTS: usize = 1024;
/// The timer is never set for sooner than this.
const MIN_TICK: Duration = Duration::from_millis(10);

/// Begins to serve a client. The socket belongs to the runtime of the caller.
pub(crate) fn begin(node: &Arc<Node>, mut stream: Socket, peer: SocketAddr) -> Arc<SharedTask> {
    let handle = node.connections().register();
    let mut session = Session::new(Arc::clone(node), Arc::clone(&handle), unmapped(peer), Instant::now());
    session.local = stream.local_addr().map(unmapped);
    if let Socket::Pipe(pipe) = &mut stream {
        session.tls = pipe.tls.take().map(Arc::new);
    }
    let task = Arc::new(SharedTask(Mutex::new(ConnectionTask {
        stream: Some(stream),
        session,
        handle: Arc::clone(&handle),
        input: Vec::new(),
        input_bytes: 0,
        events: Vec::new(),
        timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        timer_phase: None,
        is_in_turn: false,
    })));
    let is_first = handle.task.set(Arc::downgrade(&task) as Weak<dyn ServeNow>).is_ok();
    debug_assert!(is_first, "a connection has one task");
    task
}

/// What a client that has come in does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visit {
    /// It has gone.
    Over,
    /// It has more to say than most that go soon.
    Stays,
}

/// Serves a client on the runtime where it came in, until it has gone or is known to stay. `place` is given back when its connection is open.
pub(crate) async fn visit(task: &SharedTask, place: SemaphorePermit<'_>) -> Visit {
    let (mut place, mut polls) = (Some(place), 0);
    poll_fn(|context| {
        let mut task = task.0.lock();
        if task.poll(context).is_ready() {
            return Poll::Ready(Visit::Over);
        }
        if task.session.phase == Phase::Running {
            place = None;
        }
        polls += 1;
        if polls < VISIT_POLLS { Poll::Pending } else { Poll::Ready(Visit::Stays) }
    })
    .await
}

/// Serves a client until it has gone, on the runtime that this runs on from now on.
pub(crate) async fn stay(task: Arc<SharedTask>) {
    if let Err(error) = task.0.lock().move_here() {
        tracing::error!(%error, "cannot register a client socket for I/O events; closing the connection");
        return;
    }
    poll_fn(|context| task.0.lock().poll(context)).await;
}

/// The task behind its lock.
pub(crate) struct SharedTask(Mutex<ConnectionTask>);

impl ServeNow for SharedTask {
    /// Tells a connection of deliveries and batches at once, on this thread, which has nothing better to do: up to the socket, if that takes it.
    /// Otherwise, or if the connection is at work itself, its task goes on with it.
    fn serve_now(&self, handle: &ConnectionHandle, events: &mut Vec<Event>) {
        let is_free = |task: &MutexGuard<'_, ConnectionTask>| !task.is_in_turn && handle.mailbox.is_empty();
        let Some(mut task) = self.0.try_lock().filter(is_free) else {
            return handle.mailbox.send_all(events);
        };
        // It ends the connection, as on its own task, and not this thread.
        let is_done = catch_unwind(AssertUnwindSafe(|| task.serve(events)));
        drop(task);
        if !matches!(is_done, Ok(true)) {
            handle.mailbox.wake();
        }
    }
}

struct ConnectionTask {
    /// There is none only if no runtime would watch it.
    stream: Option<Socket>,
    session: Session,
    handle: Arc<ConnectionHandle>,
    /// Bytes that were read and not used: a partial frame, or what a waiting channel must not see yet.
    input: Vec<u8>,
    /// How much of `input` is such bytes.
    input_bytes: usize,
    events: Vec<Event>,
    timer: Pin<Box<Sleep>>,
    /// The phase that the timer was set for.
    timer_phase: Option<Phase>,
    /// True between two turns only if one has panicked: then the session cannot be relied on.
    is_in_turn: bool,
}

/// However a connection ends, also by a panic of ours: what it held goes back.
impl Drop for ConnectionTask {
    fn drop(&mut self) {
        // Or the next connection would begin with zeroing a new one.
        pool::put_read(std::mem::take(&mut self.input));
        if self.is_in_turn {
            self.session.abandon();
        } else {
            self.session.end();
        }
    }
}

impl ConnectionTask {
    /// Has the socket and the timer watched by the runtime that this runs on.
    fn move_here(&mut self) -> io::Result<()> {
        if let Some(stream) = self.stream.take() {
            self.stream = Some(stream.move_here()?);
        }
        self.timer.set(tokio::time::sleep(Duration::ZERO));
        self.timer_phase = None;
        Ok(())
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if std::mem::replace(&mut self.is_in_turn, true) {
            return Poll::Ready(());
        }
        let polled = self.turns(context);
        self.is_in_turn = false;
        polled
    }

    fn turns(&mut self, context: &mut Context<'_>) -> Poll<()> {
        for _ in 0..TURNS_PER_POLL {
            self.session.set_now(Instant::now());
            let mut progress = self.take_events();
            progress |= self.take_rest();
            for _ in 0..READS_PER_TURN {
                match self.read(context) {
                    Poll::Ready(Ok(is_full)) => {
                        progress = true;
                        if !is_full {
                            break;
                        }
                    }
                    Poll::Ready(Err(())) => return Poll::Ready(()),
                    Poll::Pending => break,
                }
            }
            self.session.flush();
            match self.write(context) {
                Ok(written) => progress |= written,
                Err(error) => {
                    tracing::debug!(%error, "cannot write to a client");
                    return Poll::Ready(());
                }
            }
            let is_flushed = self.session.outbox.is_empty() && self.is_flushed();
            if self.session.is_gone() && (is_flushed || self.session.gives_output_up()) {
                if let Some(Socket::Tls(tls)) = &mut self.stream {
                    tls.say_goodbye();
                }
                return Poll::Ready(());
            }
            progress |= self.tick(context);
            if !progress && self.handle.mailbox.poll_ready(context).is_pending() {
                return Poll::Pending;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Lets the session know of the time when it wants to. Each phase has its own deadlines.
    fn tick(&mut self, context: &mut Context<'_>) -> bool {
        let mut ticked = false;
        loop {
            let Some(next) = self.session.next_tick() else { return ticked };
            let next = next.max(self.session.now + MIN_TICK).into();
            if self.timer_phase != Some(self.session.phase) || ticked || next < self.timer.deadline() {
                self.timer_phase = Some(self.session.phase);
                self.timer.as_mut().reset(next);
            }
            if self.timer.as_mut().poll(context).is_pending() {
                return ticked;
            }
            self.session.tick();
            ticked = true;
        }
    }

    /// A turn without reading, on behalf of the task. Returns `false` if that has more to do.
    fn serve(&mut self, events: &mut Vec<Event>) -> bool {
        self.is_in_turn = true;
        let wanted_input = self.session.wants_input();
        self.session.set_now(Instant::now());
        self.session.take_events(events);
        self.session.flush();
        let written = self.write_with(&mut AtOnce);
        self.is_in_turn = false;
        let reads_on = self.session.wants_input() && (!wanted_input || self.input_bytes > 0);
        let is_over = written.is_err() || self.session.is_gone();
        let is_timed = match self.session.next_tick() {
            Some(next) => {
                self.timer_phase == Some(self.session.phase)
                    && tokio::time::Instant::from(next) >= self.timer.deadline()
            }
            None => true,
        };
        // What went to the socket may have made room for more: that is for the task's next turn to say.
        let is_said = !self.session.has_staged();
        self.session.outbox.is_empty() && self.is_flushed() && is_said && !reads_on && !is_over && is_timed
    }

    /// Whether nothing waits for room in the socket that is not in the outbox any more.
    fn is_flushed(&self) -> bool {
        self.stream.as_ref().is_none_or(Socket::is_flushed)
    }

    fn take_events(&mut self) -> bool {
        self.handle.mailbox.take(&mut self.events);
        if self.events.is_empty() {
            return false;
        }
        self.session.take_events(&mut self.events);
        if self.events.capacity() > KEEP_EVENTS {
            self.events = Vec::new();
        }
        true
    }

    /// Offers again what the session could not use before.
    fn take_rest(&mut self) -> bool {
        if self.input_bytes == 0 || !self.session.wants_input() {
            return false;
        }
        let used = self.session.input(&self.input[..self.input_bytes]);
        self.keep_rest(used);
        used > 0
    }

    /// Reads once. Returns whether that filled the buffer. `Err`: the connection is over.
    fn read(&mut self, context: &mut Context<'_>) -> Poll<Result<bool, ()>> {
        if !self.session.wants_input() || self.session.is_gone() {
            return Poll::Pending;
        }
        self.make_room();
        let Some(stream) = &mut self.stream else { return Poll::Ready(Err(())) };
        let mut buffer = ReadBuf::new(&mut self.input[self.input_bytes..]);
        let polled = match stream {
            Socket::Plain(stream) => Pin::new(stream).poll_read(context, &mut buffer),
            Socket::Pipe(pipe) => Pin::new(&mut pipe.bytes).poll_read(context, &mut buffer),
            Socket::Tls(tls) => {
                let polled = tls.poll_read(context, &mut buffer);
                if self.session.tls.is_none() {
                    self.session.tls = tls.describe().map(Arc::new);
                }
                polled
            }
        };
        match polled {
            Poll::Ready(Ok(())) => {
                let bytes = buffer.filled().len();
                if bytes == 0 {
                    self.end_of_input();
                    return Poll::Ready(Err(()));
                }
                self.input_bytes += bytes;
                let is_full = self.input_bytes == self.input.len();
                if is_full {
                    self.session.staging.expect(READS_PER_TURN * pool::READ_BYTES);
                }
                self.session.heard();
                ConnectionHandle::count_bytes(&self.handle.received, bytes);
                let used = self.session.input(&self.input[..self.input_bytes]);
                self.keep_rest(used);
                Poll::Ready(Ok(is_full))
            }
            Poll::Ready(Err(error)) => {
                tracing::debug!(%error, "cannot read from a client");
                self.end_of_input();
                Poll::Ready(Err(()))
            }
            Poll::Pending => {
                self.keep_rest(0);
                Poll::Pending
            }
        }
    }

    /// The client has hung up. What an earlier read of this turn brought counts.
    fn end_of_input(&mut self) {
        self.session.flush();
        self.session.end_of_input();
    }

    /// Makes `input` large enough for a read behind what it holds: a whole frame at least.
    fn make_room(&mut self) {
        let frame = self.session.frame_bytes(&self.input[..self.input_bytes]).unwrap_or(0);
        let wanted = frame.max(self.input_bytes + 1);
        if self.input.len() < pool::READ_BYTES || self.input.len() < wanted {
            let mut buffer = pool::take_read();
            if buffer.len() < wanted {
                buffer.resize(wanted, 0);
            }
            buffer[..self.input_bytes].copy_from_slice(&self.input[..self.input_bytes]);
            self.input = buffer;
        }
        debug_assert!(self.input_bytes < self.input.len(), "there is room to read");
    }

    /// Keeps what was not used, in as little memory as it needs.
    fn keep_rest(&mut self, used: usize) {
        self.input.copy_within(used..self.input_bytes, 0);
        self.input_bytes -= used;
        if self.input_bytes <= SMALL_REST && self.input.len() >= pool::READ_BYTES {
            let small = self.input[..self.input_bytes].to_vec();
            pool::put_read(std::mem::replace(&mut self.input, small));
        }
    }

    /// Writes until the outbox is empty or the socket full. Returns whether anything went.
    fn write(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        self.write_with(context)
    }

    fn write_with(&mut self, transmit: &mut impl Transmit) -> io::Result<bool> {
        let Some(stream) = &mut self.stream else { return Err(io::ErrorKind::NotConnected.into()) };
        let mut any = false;
        while !self.session.outbox.is_empty() {
            let mut slices = [IoSlice::new(&[]); MAX_IO_SLICES];
            let count = self.session.outbox.io_slices(&mut slices);
            let written = match stream {
                Socket::Plain(stream) => transmit.send(stream, &slices[..count]),
                Socket::Tls(tls) => tls.write(&slices[..count], transmit),
                Socket::Pipe(pipe) => transmit.send_piped(&mut pipe.bytes, &slices[..count]),
            };
            match written {
                Poll::Ready(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(bytes)) => {
                    self.session.written(bytes);
                    any = true;
                }
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => break,
            }
        }
        // What TLS says by itself, as in its handshake, and what there was no room for before.
        if let Socket::Tls(tls) = stream
            && let Poll::Ready(Err(error)) = tls.flush(transmit)
        {
            return Err(error);
        }
        Ok(any)
    }
}
