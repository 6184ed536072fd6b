//! The task that owns a client's socket, for every protocol.
//!
//! In one turn, it handles the mailbox, reads, sends the staged ops to the shards, and writes the outbox. It sleeps when none of these
//! makes progress.
//!
//! An otherwise idle thread that has events for a connection may run a turn itself ([`ServeNow`]), because waking the task would take
//! longer. The task is therefore behind a lock, for which only its own runtime ever waits.
//!
//! A connection starts on the acceptor's thread and moves to the workers. While it has light durable [`Traffic`], the log thread hosts it.

use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use inboxes::{ConnectionHandle, Event, ServeNow};
use parking_lot::{Mutex, MutexGuard};
use replication::{Guest, LogHost, Traffic};
use runtime::{DisconnectWatch, is_read_closed, pool};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::SemaphorePermit;
use tokio::time::Sleep;

use crate::connection::Connection;
use crate::protocol::{Phase, Protocol};
use crate::socket::{AtOnce, Socket, Transmit};
use crate::spooled_input::SpooledInput;

/// The turns after which a busy connection yields to other tasks.
const TURNS_PER_POLL: usize = 16;
/// The reads per turn from a client that fills the buffer. Two halve the number of log entries, which gains 4 %. Four gain no more.
const READS_PER_TURN: usize = 2;
/// The pieces of the outbox per system call.
const MAX_IO_SLICES: usize = 64;
/// Unhandled input up to this size is copied to a small buffer between reads, so that the read buffer returns to its pool.
const SMALL_REST: usize = 4096;
/// A frame of this size is read by itself.
const LARGE_FRAME_BYTES: usize = pool::READ_BYTES / 2;
/// A larger read buffer counts against the watermark before it is allocated, and is freed after its frame.
const OVERSIZED_BYTES: usize = 4 * pool::READ_BYTES;
/// What is read beyond a large frame: enough for the small frames that usually precede the next large one, and for its header.
const LOOKAHEAD_BYTES: usize = 1024;
/// The most unhandled input that is read from a blocked WebSocket client. At most [`pool::READ_BYTES`] of it are in memory.
const MAX_READ_AHEAD_BYTES: usize = 4 * pool::READ_BYTES;
/// The polls after which a connection counts as long-lived. A client that connects, declares, publishes and leaves needs fewer.
const BRIEF_POLLS: u32 = 32;
/// An event buffer that has grown beyond this capacity is freed. A connection without heartbeats has no tick that would free it.
const KEEP_EVENTS: usize = 16;
/// The shortest interval of the timer.
const MIN_TICK: Duration = Duration::from_millis(10);

/// The task behind its lock.
pub(crate) struct SharedTask<P: Protocol>(Mutex<ConnectionTask<P>>);

impl<P: Protocol> SharedTask<P> {
    /// The socket belongs to the caller's runtime.
    pub(crate) fn new(connection: Connection<P>, socket: Socket) -> Arc<Self> {
        let handle = Arc::clone(connection.session.handle());
        let task = Arc::new(Self(Mutex::new(ConnectionTask {
            stream: Some(socket),
            connection,
            input: Vec::new(),
            input_bytes: 0,
            spooled_input: None,
            events: Vec::new(),
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            timer_phase: None,
            watch: None,
            is_in_turn: false,
            has_ended: false,
            traffic: Traffic::default(),
        })));
        let is_first = handle.task.set(Arc::downgrade(&task) as Weak<dyn ServeNow>).is_ok();
        debug_assert!(is_first, "a connection has one task");
        task
    }

    /// Serves the client until it disconnects or turns out to be long-lived, and returns whether it has disconnected. `permit` is
    /// released after the handshake.
    pub(crate) async fn run_briefly(&self, permit: SemaphorePermit<'_>) -> bool {
        let (mut permit, mut polls, host) = (Some(permit), 0, self.log_host());
        poll_fn(|context| {
            let mut task = self.0.lock();
            if task.poll(context).is_ready() {
                return Poll::Ready(true);
            }
            if task.connection.wire.phase == Phase::Running {
                permit = None;
            }
            polls += 1;
            if polls < BRIEF_POLLS && !host.admits(&mut *task) { Poll::Pending } else { Poll::Ready(false) }
        })
        .await
    }

    /// Moves the socket to the current runtime, and serves the client until it disconnects.
    pub(crate) async fn run(self: Arc<Self>) {
        self.log_host().serve(&self).await;
    }

    fn log_host(&self) -> Arc<LogHost> {
        Arc::clone(self.0.lock().connection.session.node().groups().log_host())
    }
}

impl<P: Protocol> AsRef<Mutex<ConnectionTask<P>>> for SharedTask<P> {
    fn as_ref(&self) -> &Mutex<ConnectionTask<P>> {
        &self.0
    }
}

impl<P: Protocol> ServeNow for SharedTask<P> {
    /// Handles the events and writes the output on the calling thread. The task takes over if it is busy, or if the socket is full.
    fn serve_now(&self, handle: &ConnectionHandle, events: &mut Vec<Event>) {
        let is_free = |task: &MutexGuard<'_, ConnectionTask<P>>| !task.is_in_turn && handle.mailbox.is_empty();
        let Some(mut task) = self.0.try_lock().filter(is_free) else {
            return handle.mailbox.send_all(events);
        };
        // A panic ends the connection, not this thread.
        let is_done = catch_unwind(AssertUnwindSafe(|| task.serve(events)));
        drop(task);
        if !matches!(is_done, Ok(true)) {
            handle.mailbox.wake();
        }
    }
}

pub(crate) struct ConnectionTask<P: Protocol> {
    /// `None` only if moving it to another runtime has failed.
    stream: Option<Socket>,
    connection: Connection<P>,
    /// Input that is not handled yet: a partial frame, or frames that wait for a reply.
    input: Vec<u8>,
    /// The used length of `input`.
    input_bytes: usize,
    /// Precedes `input`.
    spooled_input: Option<Box<SpooledInput>>,
    events: Vec<Event>,
    timer: Pin<Box<Sleep>>,
    /// The phase that the timer was set for.
    timer_phase: Option<Phase>,
    /// Exists while an alarm or a shard without a majority blocks the connection.
    watch: Option<Box<DisconnectWatch>>,
    /// This stays set after a panic, when the session may be inconsistent.
    is_in_turn: bool,
    has_ended: bool,
    traffic: Traffic,
}

/// Releases what the connection holds, also after a panic.
impl<P: Protocol> Drop for ConnectionTask<P> {
    fn drop(&mut self) {
        // This spares the next connection from zeroing a new buffer.
        pool::put_read(std::mem::take(&mut self.input));
        if let Some(Socket::Web(web)) = &mut self.stream
            && !self.is_in_turn
            && let Some(unsent) = self.connection.take_suspended()
        {
            web.resume_for_close(unsent);
        }
        self.connection.end(self.is_in_turn);
    }
}

impl<P: Protocol> Guest for ConnectionTask<P> {
    fn move_here(&mut self) {
        self.stream = self.stream.take().and_then(|stream| {
            let log = |error: &io::Error| {
                tracing::error!(%error, "cannot register a client socket for I/O events; closing the connection");
            };
            stream.move_here().inspect_err(log).ok()
        });
        self.timer.set(tokio::time::sleep(Duration::ZERO));
        self.timer_phase = None;
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.has_ended || std::mem::replace(&mut self.is_in_turn, true) {
            return Poll::Ready(());
        }
        let polled = self.turns(context);
        (self.is_in_turn, self.has_ended) = (false, polled.is_ready());
        self.shrink_if_idle();
        self.traffic.end_poll(self.connection.session.take_sent_to());
        polled
    }

    /// The socket of a WebSocket would stay with the workers.
    fn is_movable(&self) -> bool {
        !matches!(self.stream, Some(Socket::Web(_)))
    }

    fn traffic(&mut self) -> &mut Traffic {
        &mut self.traffic
    }
}

impl<P: Protocol> ConnectionTask<P> {
    fn turns(&mut self, context: &mut Context<'_>) -> Poll<()> {
        for turn in 0..TURNS_PER_POLL {
            self.connection.session.set_now(Instant::now());
            self.check_stalled_client();
            let mut progress = self.take_events();
            if !self.check_blocked_client() {
                return Poll::Ready(());
            }
            let Ok(has_used_rest) = self.take_rest() else { return Poll::Ready(()) };
            progress |= has_used_rest;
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
            progress |= self.connection.session.is_blocked() && self.read_ahead(context);
            let wanted_input = self.connection.wants_input();
            self.connection.flush();
            // A turn that sends nothing to a shard ends at once, so no event follows for the input that waited for it.
            progress |= !wanted_input && self.connection.wants_input();
            // The adapter can make a request after the flush.
            progress |= self.connection.session.has_staged_ops();
            match self.write(context) {
                Ok(written) => progress |= written,
                Err(error) => {
                    tracing::debug!(%error, "cannot write to a client");
                    progress |= !self.connection.wire.outbox.is_empty() || self.connection.is_suspended();
                    if !self.connection.discard_output() {
                        return Poll::Ready(());
                    }
                }
            }
            self.connection.offload_large_output();
            self.suspend_stalled_output();
            if self.connection.is_gone() && (self.is_flushed() || self.connection.drops_output()) {
                if let Some(Socket::Tls(tls)) = self.stream.as_mut().filter(|_| !self.connection.is_suspended()) {
                    tls.say_goodbye();
                }
                return Poll::Ready(());
            }
            progress |= self.is_watch_outdated();
            // Most polls have one turn that makes progress, and one that precedes the sleep. Only the second needs the timer.
            if !progress || turn > 0 {
                progress |= self.tick(context);
            }
            if !progress && self.connection.session.handle().mailbox.poll_ready(context).is_pending() {
                self.spool_input();
                return Poll::Pending;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Checks for a disconnect behind stalled input. This precedes the events of a turn, because they can resume that input.
    #[inline]
    fn check_stalled_client(&mut self) {
        let is_stalled = self.connection.is_input_stalled();
        if !is_stalled && !self.connection.hides_disconnect_from_consumers() {
            return;
        }
        let Some(stream) = self.stream.as_ref().and_then(Socket::tcp) else { return };
        match (is_read_closed(stream), is_stalled) {
            (true, true) => self.connection.disconnected_while_stalled(),
            (true, false) => self.connection.session.stop_deliveries(),
            (false, true) => self.connection.probe_client(stream),
            (false, false) => {}
        }
    }

    /// Watches a blocked connection for a disconnect, which no read can report. Returns `false` if the connection is over.
    fn check_blocked_client(&mut self) -> bool {
        let (Some(stream), now) = (&mut self.stream, self.connection.session.now()) else { return true };
        if !self.connection.needs_disconnect_watch() {
            if let Some((watch, stream)) = self.watch.take().zip(stream.tcp()) {
                watch.end(stream);
            }
            return true;
        }
        let watch = self.watch.get_or_insert_with(|| Box::new(DisconnectWatch::new(now)));
        let is_closed = watch.take_due(now) && stream.is_closed(watch);
        !is_closed || self.connection.disconnected_while_blocked()
    }

    /// Whether the connection has been blocked or unblocked since [`Self::check_blocked_client`].
    fn is_watch_outdated(&self) -> bool {
        self.stream.is_some() && self.watch.is_some() != self.connection.needs_disconnect_watch()
    }

    /// Runs the connection's timeouts that are due, and sets the timer for the next one.
    fn tick(&mut self, context: &mut Context<'_>) -> bool {
        let mut ticked = false;
        loop {
            let next_check = self.watch.as_deref().map(DisconnectWatch::next_check);
            let deadlines = [self.connection.next_tick(), next_check, self.suspend_at()];
            let Some(next) = deadlines.into_iter().flatten().min() else { return ticked };
            let next = next.max(self.connection.session.now() + MIN_TICK).into();
            if self.timer_phase != Some(self.connection.wire.phase) || ticked || next < self.timer.deadline() {
                self.timer_phase = Some(self.connection.wire.phase);
                self.timer.as_mut().reset(next);
            }
            if self.timer.as_mut().poll(context).is_pending() {
                return ticked;
            }
            self.connection.tick();
            ticked = true;
        }
    }

    /// A turn without reading, on another thread. Returns `false` if the task has to continue it.
    fn serve(&mut self, events: &mut Vec<Event>) -> bool {
        self.is_in_turn = true;
        let wanted_input = self.connection.wants_input();
        self.connection.session.set_now(Instant::now());
        self.check_stalled_client();
        self.connection.take_events(events);
        self.connection.flush();
        let written = self.write(&mut AtOnce);
        self.shrink_if_idle();
        self.is_in_turn = false;
        let reads_on = self.connection.wants_input() && (!wanted_input || self.input_bytes > 0);
        let is_over = written.is_err() || self.connection.is_gone();
        let is_timed = match self.connection.next_tick() {
            _ if self.is_watch_outdated() => false,
            Some(next) => {
                self.timer_phase == Some(self.connection.wire.phase)
                    && tokio::time::Instant::from(next) >= self.timer.deadline()
            }
            None => true,
        };
        // The write may have resumed consumers, which needs another turn.
        let is_sent = !self.connection.session.has_staged_ops();
        self.is_flushed() && is_sent && !reads_on && !is_over && is_timed
    }

    /// Whether the TCP socket has taken all output.
    fn is_flushed(&self) -> bool {
        self.connection.wire.outbox.is_empty()
            && !self.connection.is_suspended()
            && self.stream.as_ref().is_none_or(Socket::is_flushed)
    }

    /// When the output is suspended, unless the client reads before.
    fn suspend_at(&self) -> Option<Instant> {
        self.connection.suspend_at().filter(|_| !self.is_flushed())
    }

    /// Frees all output buffers of a client that does not read during a memory alarm. This follows a write, so the task is woken when the
    /// socket has room.
    fn suspend_stalled_output(&mut self) {
        if self.suspend_at().is_some_and(|at| at <= self.connection.session.now())
            && let Some(stream) = &mut self.stream
        {
            self.connection.suspend(&stream.suspend());
        }
        self.connection.spool_suspended();
    }

    /// Ensures that a mostly idle connection keeps no buffers, and that a busy one rarely allocates.
    fn shrink_if_idle(&mut self) {
        if self.connection.shrink_if_idle() {
            self.events.shrink_to_fit();
            self.connection.session.handle().mailbox.shrink();
        }
    }

    fn take_events(&mut self) -> bool {
        self.connection.session.handle().mailbox.take(&mut self.events);
        if self.events.is_empty() {
            return false;
        }
        self.traffic.count_handover();
        self.connection.take_events(&mut self.events);
        if self.events.capacity() > KEEP_EVENTS {
            self.events = Vec::new();
        }
        true
    }

    /// Offers the unhandled input again. Returns whether any was used. `Err`: the connection is over.
    fn take_rest(&mut self) -> Result<bool, ()> {
        // This also runs without input, so that the end of a wait for metadata does not apply to input that arrives much later.
        if !self.connection.wants_input() {
            return Ok(false);
        }
        if self.input.is_empty() && self.spooled_input.is_none() {
            self.connection.session.begin_input();
            return Ok(false);
        }
        self.offer_input()
    }

    /// Passes the unhandled input to the connection. Returns whether any was used. `Err`: the connection is over.
    #[inline]
    fn offer_input(&mut self) -> Result<bool, ()> {
        let (connection, rest) = (&mut self.connection, &self.input[..self.input_bytes]);
        let restorable = self.spooled_input.take_if(|it| it.is_complete(rest) && !connection.block_on_message_excess());
        if let Some(mut spooled) = restorable {
            self.restore_input(&mut spooled)?;
        }
        let offered_bytes = if self.spooled_input.is_some() { 0 } else { self.input_bytes };
        let used = self.connection.input(&self.input[..offered_bytes]);
        self.keep_rest(used);
        Ok(used > 0)
    }

    /// Frees the read buffer of a sleeping connection during a memory alarm.
    fn spool_input(&mut self) {
        let (session, input) = (&self.connection.session, &self.input[..self.input_bytes]);
        let alarms = session.node().alarms();
        if self.input.len() <= SMALL_REST || !alarms.is_memory_short() || alarms.is_disk_short() {
            return;
        }
        // Input that stays in memory keeps its buffer, which each read would otherwise have to allocate again.
        if alarms.reserve_input_space(input.len() as u64).is_none() {
            return;
        }
        if self.spooled_input.is_none() {
            self.spooled_input = self.connection.begin_spooling(input);
        }
        if let Some(spooled) = &mut self.spooled_input {
            self.input.truncate(self.input_bytes);
            spooled.spool(session.node(), &mut self.input);
            self.input_bytes = self.input.len();
        }
    }

    #[cold]
    fn restore_input(&mut self, spooled: &mut SpooledInput) -> Result<(), ()> {
        match spooled.restore(self.connection.session.node(), &self.input[..self.input_bytes]) {
            Ok(Some(whole)) => (self.input_bytes, self.input) = (whole.len(), whole),
            Ok(None) => {}
            Err(error) => {
                tracing::error!(connection = %self.connection.session.log_name(), "{error}; closing the connection");
                self.connection.end_of_input();
                return Err(());
            }
        }
        Ok(())
    }

    /// Reads once. Returns whether that filled the buffer. `Err`: the connection is over.
    fn read(&mut self, context: &mut Context<'_>) -> Poll<Result<bool, ()>> {
        if !self.connection.wants_input() || self.connection.is_gone() {
            return Poll::Pending;
        }
        // This avoids borrowing a buffer for a read that cannot succeed.
        if let Some(Socket::Plain(stream)) = &self.stream
            && self.input.is_empty()
            && stream.poll_read_ready(context).is_pending()
        {
            return Poll::Pending;
        }
        let end = self.make_room();
        let Some(stream) = &mut self.stream else { return Poll::Ready(Err(())) };
        let mut buffer = ReadBuf::new(&mut self.input[self.input_bytes..end]);
        let polled = match stream {
            Socket::Plain(stream) => Pin::new(stream).poll_read(context, &mut buffer),
            Socket::Web(web) => web.poll_read(context, &mut buffer),
            Socket::Tls(tls) => {
                let polled = tls.poll_read(context, &mut buffer);
                if self.connection.session.tls().is_none()
                    && let Some(tls) = tls.describe()
                {
                    self.connection.session.set_tls(tls);
                    self.connection.wire.finish_tls_handshake(self.connection.session.created_at().elapsed());
                }
                polled
            }
        };
        match polled {
            Poll::Ready(Ok(())) => {
                let bytes = buffer.filled().len();
                if bytes == 0 {
                    self.connection.end_of_input();
                    return Poll::Ready(Err(()));
                }
                self.input_bytes += bytes;
                let is_full = self.input_bytes == end;
                if is_full {
                    self.connection.session.expect_bytes(READS_PER_TURN * pool::READ_BYTES);
                }
                self.connection.received(bytes);
                self.traffic.count(bytes);
                Poll::Ready(self.offer_input().map(|_| is_full))
            }
            Poll::Ready(Err(error)) => {
                tracing::debug!(%error, "cannot read from a client");
                self.connection.end_of_input();
                Poll::Ready(Err(()))
            }
            Poll::Pending => {
                self.keep_rest(0);
                Poll::Pending
            }
        }
    }

    /// Reads from a blocked WebSocket client without handling its messages, because its ping and close frames follow them. Returns whether
    /// the input has grown. [`Self::check_blocked_client`] notices the end of the input.
    #[cold]
    fn read_ahead(&mut self, context: &mut Context<'_>) -> bool {
        let Some(Socket::Web(web)) = &mut self.stream else { return false };
        let unhandled_bytes = self.spooled_input.as_deref().map_or(0, SpooledInput::spooled_bytes) + self.input_bytes;
        if unhandled_bytes >= MAX_READ_AHEAD_BYTES {
            return false;
        }
        let alarms = self.connection.session.node().alarms();
        let can_spool = || !alarms.is_disk_short() && alarms.reserve_input_space(pool::READ_BYTES as u64).is_some();
        let max_resident_bytes = if !alarms.is_memory_short() || can_spool() { pool::READ_BYTES } else { SMALL_REST };
        let room = max_resident_bytes.saturating_sub(self.input_bytes).min(MAX_READ_AHEAD_BYTES - unhandled_bytes);
        let (mut buffer, mut bytes) = (pool::take_read(), 0);
        if room > 0 {
            let mut read = ReadBuf::new(&mut buffer[..room]);
            let _ = web.poll_read_ahead(context, &mut read);
            bytes = read.filled().len();
        }
        if bytes > 0 {
            self.input = [&self.input[..self.input_bytes], &buffer[..bytes]].concat();
            self.input_bytes += bytes;
            self.connection.received(bytes);
            self.connection.session.discard_lease_check();
        }
        pool::put_read(buffer);
        let resident_bytes = self.input_bytes;
        self.spool_input();
        bytes > 0 || self.input_bytes < resident_bytes
    }

    /// Makes `input` large enough for another read, and for the whole current frame. Returns where the read ends.
    fn make_room(&mut self) -> usize {
        let starts_frame = self.spooled_input.is_none();
        let frame =
            starts_frame.then(|| self.connection.frame_bytes(&self.input[..self.input_bytes])).flatten().unwrap_or(0);
        // A read stops soon after a large frame, so that little of the next frame has to be moved to the front of the buffer.
        let is_large = frame >= LARGE_FRAME_BYTES && frame > self.input_bytes;
        let wanted = if is_large { frame + LOOKAHEAD_BYTES } else { frame.max(self.input_bytes + 1) };
        if self.input.len() < pool::READ_BYTES || self.input.len() < wanted {
            let mut buffer = pool::take_read();
            if buffer.len() < wanted {
                // The buffer doubles for a frame of unknown size.
                let size = if frame == 0 { wanted.next_power_of_two() } else { wanted };
                // Many clients can begin a large message between two regular checks of the memory.
                let _reserved =
                    (size > OVERSIZED_BYTES).then(|| self.connection.session.node().alarms().reserve(size as u64));
                buffer.resize(size, 0);
            }
            buffer[..self.input_bytes].copy_from_slice(&self.input[..self.input_bytes]);
            self.input = buffer;
        }
        debug_assert!(self.input_bytes < self.input.len(), "there is room to read");
        // An alarm can block the next frame, and whatever was read after it then stays in memory until the alarm clears.
        if wanted <= SMALL_REST && self.connection.session.node().alarms().block_publishers() {
            return SMALL_REST;
        }
        if is_large { wanted } else { self.input.len().min(self.input_bytes + pool::READ_BYTES) }
    }

    /// Keeps the unhandled input in as little memory as possible.
    fn keep_rest(&mut self, used: usize) {
        self.input.copy_within(used..self.input_bytes, 0);
        self.input_bytes -= used;
        // An alarm can block the next frame for long, and a buffer that has grown would prolong the alarm.
        let is_oversized = used > 0 && self.input.len() > OVERSIZED_BYTES && self.input_bytes < pool::READ_BYTES;
        if is_oversized || self.input_bytes <= SMALL_REST && self.input.len() >= pool::READ_BYTES {
            let small = self.input[..self.input_bytes].to_vec();
            pool::put_read(std::mem::replace(&mut self.input, small));
        }
    }

    /// Writes until the outbox is empty or the socket is full. Returns whether anything was written.
    fn write(&mut self, transmit: &mut impl Transmit) -> io::Result<bool> {
        let Some(stream) = self.stream.as_mut().filter(|_| !self.connection.has_write_failed()) else {
            return Err(io::ErrorKind::NotConnected.into());
        };
        let mut any = self.connection.is_suspended();
        if any {
            let tcp = stream.tcp().ok_or(io::ErrorKind::NotConnected)?;
            let Poll::Ready(resumed) = transmit.in_task(|context| self.connection.poll_resume(context, tcp)) else {
                if !self.connection.wire.outbox.is_empty() {
                    self.connection.write_blocked();
                }
                return Ok(false);
            };
            stream.resume(resumed.is_ok());
            resumed?;
        }
        while !self.connection.wire.outbox.is_empty() {
            let mut slices = [IoSlice::new(&[]); MAX_IO_SLICES];
            let count = self.connection.wire.outbox.io_slices(&mut slices);
            let written = match stream {
                Socket::Plain(stream) => transmit.send(stream, &slices[..count]),
                Socket::Tls(tls) => tls.write(&slices[..count], transmit),
                Socket::Web(web) => transmit.in_task(|context| web.poll_write(context, &slices[..count])),
            };
            match written {
                Poll::Ready(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(bytes)) => {
                    self.connection.written(bytes);
                    self.traffic.count(bytes);
                    any = true;
                }
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => {
                    self.connection.write_blocked();
                    break;
                }
            }
        }
        // TLS and WebSocket have output of their own, and may hold bytes for which the socket had no room.
        let flushed = match stream {
            Socket::Plain(_) => return Ok(any),
            Socket::Tls(tls) => tls.flush(transmit),
            Socket::Web(web) => transmit.in_task(|context| web.poll_flush(context)),
        };
        if let Poll::Ready(Err(error)) = flushed { Err(error) } else { Ok(any) }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::mqtt::Mqtt;

    /// The next size class of the allocator costs each device 512 bytes more.
    #[test]
    fn the_task_of_an_mqtt_connection_fits_into_2_kib() {
        let reference_counts = 2 * size_of::<usize>();
        let bytes = size_of::<SharedTask<Mqtt>>() + reference_counts;
        assert!(bytes <= 2048, "{bytes} bytes");
    }
}
