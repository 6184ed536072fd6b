//! A connection without its socket: drives a session through its protocol adapter, and enforces the timeouts.

use std::io;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use amqp::Outbox;
use inboxes::Event;
use node::Reservation;
use runtime::{STALL_CHECK_INTERVAL, STALL_TIMEOUT};
use session::{Output, Session};
use tokio::net::TcpStream;

use crate::protocol::{CLOSE_TIMEOUT, DEADLOCK_TIMEOUT, Phase, Protocol, Timeout, Wire};
use crate::spooled_input::SpooledInput;
use crate::spooled_output::{OffloadSchedule, SpooledOutput, UNREADABLE_OUTPUT};
use crate::suspended_output::SuspendedOutput;

/// A client is not read while this many bytes of replies, confirms and returns wait for it, so that it cannot cause more of them.
/// Deliveries do not count. They have a limit of their own, and a client may have to finish a publish before it reads them.
const MAX_OUTBOX_BYTES: usize = 8 * 1024 * 1024;
/// The most that is added to that limit for a client that finishes a batch of publishes before it reads their returns.
const MAX_EXTRA_OUTBOX_BYTES: u64 = 256 << 20;
/// The time between an expired send timeout and the close. After a pause of the process, timers fire before the runtime reports that
/// the socket is writable.
const SEND_GRACE_PERIOD: Duration = Duration::from_millis(100);
/// A network partition can stall all connections of a node at once. This limits their checks for a disconnect to 10,000 per second.
const STALL_CHECK_INTERVAL_PER_CONNECTION: Duration = Duration::from_micros(100);
/// A socket with this much unread input may have no room for more. It is a quarter of the default receive window of Linux.
const MIN_FULL_SOCKET_BYTES: u64 = 16 * 1024;

/// The state of the send timeout. It runs while the socket accepts no output.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SendTimeout {
    Stopped,
    Running,
    /// The timeout has expired, and the [`SEND_GRACE_PERIOD`] is running.
    GracePeriod,
}

pub(crate) struct Connection<P> {
    pub(crate) session: Session,
    pub(crate) wire: Wire,
    protocol: P,
    /// When input was last read or handled.
    last_read: Instant,
    /// When the socket last accepted output, or `send_timeout` last changed.
    last_write: Instant,
    send_timeout: SendTimeout,
    /// The client has been silent for a while. It is read despite a full outbox, to find out whether it is alive.
    is_probing: bool,
    /// The client has timed out, so its remaining output is dropped.
    is_timed_out: bool,
    /// When a write failed. Output is discarded from then on, but the input that has arrived is still handled.
    write_failed_at: Option<Instant>,
    /// Raises [`MAX_OUTBOX_BYTES`] until the outbox is empty.
    extra_outbox: Option<Box<Reservation>>,
    /// Exists while a part of the outbox is on disk. The next bytes to write are in memory, unless `suspended` exists.
    spooled: Option<Box<SpooledOutput>>,
    /// Precedes the outbox. Nothing is written while it exists.
    suspended: Option<Box<SuspendedOutput>>,
    offloads: OffloadSchedule,
}

impl<P: Protocol> Connection<P> {
    pub(crate) fn new(session: Session, wire: Wire, protocol: P) -> Self {
        let now = session.now();
        let (last_read, last_write) = (now, now);
        Self {
            session,
            wire,
            protocol,
            last_read,
            last_write,
            send_timeout: SendTimeout::Stopped,
            is_probing: false,
            is_timed_out: false,
            write_failed_at: None,
            extra_outbox: None,
            spooled: None,
            suspended: None,
            offloads: OffloadSchedule::default(),
        }
    }

    #[inline]
    pub(crate) fn wants_input(&self) -> bool {
        self.session.wants_input()
            && !self.session.is_turn_full()
            && self.protocol.wants_input()
            && (!self.is_outbox_full() || self.is_probing)
    }

    #[inline]
    fn is_outbox_full(&self) -> bool {
        let extra = || self.extra_outbox.as_deref().map_or(0, Reservation::bytes);
        let excess = self.wire.outbox.len().checked_sub(MAX_OUTBOX_BYTES + self.session.unwritten_cost());
        excess.is_some_and(|excess| excess as u64 >= extra())
    }

    fn may_extend_outbox(&self) -> bool {
        self.extra_outbox.is_none() && self.is_outbox_full()
    }

    fn extend_outbox(&mut self) {
        let extra = self.session.node().alarms().reserve_spare(MAX_EXTRA_OUTBOX_BYTES);
        tracing::warn!(
            connection = %self.session.log_name(),
            limit_bytes = MAX_OUTBOX_BYTES as u64 + extra.bytes(),
            "the client does not read its returned messages and replies; its input is paused when they reach the limit"
        );
        self.extra_outbox = Some(Box::new(extra));
    }

    /// Whether the socket is to be closed once the outbox is empty.
    pub(crate) fn is_gone(&self) -> bool {
        self.wire.phase == Phase::Gone
    }

    /// Whether the socket is to be closed although output is left.
    pub(crate) fn drops_output(&self) -> bool {
        self.is_gone() && (self.is_timed_out || self.session.now() >= self.last_write + CLOSE_TIMEOUT)
    }

    pub(crate) fn has_write_failed(&self) -> bool {
        self.write_failed_at.is_some()
    }

    /// Drops the output for a socket that cannot be written. It does not count as written, so the consumers pause. Returns `false` if the
    /// remaining input is not worth waiting for.
    pub(crate) fn discard_output(&mut self) -> bool {
        let now = self.session.now();
        let since = *self.write_failed_at.get_or_insert(now);
        (self.wire.outbox, self.spooled, self.suspended) = (Outbox::new(), None, None);
        self.wire.phase == Phase::Running && now < since + CLOSE_TIMEOUT
    }

    pub(crate) fn frame_bytes(&self, data: &[u8]) -> Option<usize> {
        self.protocol.frame_bytes(data)
    }

    /// Prepares to move the unhandled `input` to disk. Returns `None` for input that only waits for the node.
    pub(crate) fn begin_spooling(&self, input: &[u8]) -> Option<Box<SpooledInput>> {
        if self.session.is_blocked() {
            return Some(SpooledInput::new(0));
        }
        if let Some(bytes) = self.frame_bytes(input) {
            return (bytes > input.len()).then(|| SpooledInput::new(bytes));
        }
        let (delimiter, max_bytes) = self.protocol.frame_delimiter(&self.wire)?;
        (!input.contains(&delimiter)).then(|| SpooledInput::delimited(delimiter, max_bytes))
    }

    /// Precedes the restoration of spooled input. Blocks the connection while messages fill the memory, and returns whether it has.
    #[cold]
    pub(crate) fn block_on_message_excess(&mut self) -> bool {
        if !self.session.has_message_excess() {
            return false;
        }
        if !self.session.node().alarms().is_disk_short() {
            self.protocol.offload(self.session.node());
        }
        // Deliveries that remain in memory can be the cause of the alarm, and a blocked client cannot open its window for them.
        self.protocol.movable_bytes() == 0 && self.session.block_on_alarm()
    }

    /// Records a read from the socket.
    pub(crate) fn received(&mut self, bytes: usize) {
        (self.last_read, self.is_probing) = (self.session.now(), false);
        inboxes::ConnectionHandle::count_bytes(&self.session.handle().received, bytes);
    }

    /// Handles frames and returns the number of bytes used. The caller offers the rest again later.
    pub(crate) fn input(&mut self, data: &[u8]) -> usize {
        self.session.begin_input();
        let mut used = 0;
        while used < data.len() && self.wants_input() {
            if matches!(self.wire.phase, Phase::Lingering { .. } | Phase::Gone) {
                return data.len();
            }
            if self.session.node().alarms().is_memory_short()
                && self.protocol.continues_spooled_message(&data[used..])
                && self.block_on_message_excess()
            {
                self.take_outputs();
                break;
            }
            let bytes = self.protocol.input(&mut self.session, &mut self.wire, &data[used..]).unwrap_or_else(|retry| {
                self.session.wait(retry);
                0
            });
            let has_advanced = self.take_outputs();
            if bytes > 0 {
                self.session.end_request();
                (used, self.last_read) = (used + bytes, self.session.now());
            } else if !has_advanced {
                break;
            }
        }
        used
    }

    /// The client has hung up.
    pub(crate) fn end_of_input(&mut self) {
        self.flush();
        if self.wire.phase == Phase::Running {
            tracing::info!(connection = %self.session.log_name(), "client unexpectedly closed TCP connection");
        }
        self.hang_up();
    }

    /// Whether the input can stay unread indefinitely, because it waits for memory, disk space or a shard without a majority.
    #[inline]
    pub(crate) fn needs_disconnect_watch(&self) -> bool {
        self.session.awaits_resources() || self.session.awaits_unavailable_shard() && !self.wants_input()
    }

    /// The client has hung up while the connection [needs a watch](Self::needs_disconnect_watch). Returns whether its remaining input is
    /// still handled.
    pub(crate) fn disconnected_while_blocked(&mut self) -> bool {
        if self.session.awaits_unavailable_shard() {
            self.session.set_input_complete();
        }
        if self.session.unblock_disconnected() || self.wants_input() {
            self.last_read = self.session.now();
            return true;
        }
        tracing::warn!(connection = %self.session.log_name(), "blocked client closed its connection; its unread messages are discarded");
        self.flush();
        self.hang_up();
        false
    }

    /// Whether input waits for something other than an alarm, so that no read can report a disconnect.
    #[inline]
    fn is_input_paused(&self) -> bool {
        !self.wants_input() && !self.session.awaits_resources()
    }

    /// Whether the unhandled input may have waited for [`STALL_TIMEOUT`].
    #[inline]
    pub(crate) fn is_input_stalled(&self) -> bool {
        let is_old = || self.session.now() >= self.last_read + STALL_TIMEOUT;
        match self.wire.phase {
            Phase::Running => (self.is_input_paused() || self.session.has_just_resumed()) && is_old(),
            // The connection can have waited in the listen backlog during a pause.
            Phase::Handshake => is_old() && self.is_input_paused() || self.session.has_just_resumed(),
            Phase::Closing { .. } | Phase::Lingering { .. } | Phase::Gone => false,
        }
    }

    /// Whether consumers would keep getting deliveries if the client had disconnected, because its input is paused.
    #[inline]
    pub(crate) fn hides_disconnect_from_consumers(&self) -> bool {
        self.session.takes_deliveries() && self.wire.phase == Phase::Running && self.is_input_paused()
    }

    /// Sends an early heartbeat to a stalled client whose close could wait behind unsent data, while this node is cut off from the
    /// cluster. A closed socket answers with a reset. A client that has disabled heartbeats may not tolerate one.
    #[cold]
    pub(crate) fn probe_client(&mut self, stream: &TcpStream) {
        let is_allowed = self.wire.phase == Phase::Running && !self.wire.heartbeat_interval.is_zero();
        let is_due = self.wire.outbox.is_empty() && self.session.now() >= self.last_write + STALL_TIMEOUT;
        let may_be_full = || rustix::io::ioctl_fionread(stream).is_ok_and(|bytes| bytes >= MIN_FULL_SOCKET_BYTES);
        if is_allowed && is_due && !self.session.node().metadata().is_up_to_date() && may_be_full() {
            self.protocol.heartbeat(&mut self.wire);
        }
    }

    /// When the socket must be checked for a disconnect, unless the input continues before.
    #[inline]
    fn stall_check_at(&self) -> Option<Instant> {
        if !self.is_input_paused() || self.session.is_draining_input() && !self.protocol.awaits_destructive_request() {
            return None;
        }
        let (now, stalled_at) = (self.session.now(), self.last_read + STALL_TIMEOUT);
        if now < stalled_at {
            return Some(if self.session.takes_deliveries() { now + STALL_CHECK_INTERVAL } else { stalled_at });
        }
        let connections = u32::try_from(self.session.node().connections().count()).unwrap_or(u32::MAX);
        Some(now + STALL_CHECK_INTERVAL.max(STALL_CHECK_INTERVAL_PER_CONNECTION * connections))
    }

    /// The client has hung up while its [input is stalled](Self::is_input_stalled).
    #[cold]
    pub(crate) fn disconnected_while_stalled(&mut self) {
        if self.protocol.awaits_destructive_request() || !self.session.client_disconnected() {
            tracing::warn!(
                connection = %self.session.log_name(),
                "client closed its connection while a request was waiting; the request and its later input are discarded"
            );
            self.flush();
            self.hang_up();
            self.is_timed_out = true;
        }
    }

    /// Handles events from the session's mailbox.
    pub(crate) fn take_events(&mut self, events: &mut Vec<Event>) {
        let was_paused = self.session.was_paused();
        for event in events.drain(..) {
            if let Event::Describe(receiver) = event {
                let mut description = self.session.describe();
                description.closed = !matches!(self.wire.phase, Phase::Handshake | Phase::Running);
                self.protocol.describe(&self.session, &mut description);
                // The receiver may have timed out.
                let _ = receiver.send(description);
            } else if self.protocol.intercept(&mut self.session, &mut self.wire, &event) {
                // The event was meant for the adapter.
            } else if let Event::Deliver(delivery) = &event {
                if let Some(delivered) = self.session.deliver(delivery, was_paused) {
                    self.protocol.deliver(&mut self.session, &mut self.wire, delivered.with_message(&delivery.message));
                }
            } else {
                self.session.event(event, was_paused);
            }
            self.take_outputs();
        }
    }

    /// Returns whether the adapter has [advanced](Protocol::advance).
    #[inline]
    fn take_outputs(&mut self) -> bool {
        let mut has_advanced = false;
        loop {
            while let Some(output) = self.session.next_output() {
                self.output(output);
            }
            if !self.protocol.advance(&mut self.session, &mut self.wire) {
                return has_advanced;
            }
            has_advanced = true;
        }
    }

    fn output(&mut self, output: Output) {
        match (output, self.wire.phase) {
            (Output::Deliver(delivery), _) => {
                self.protocol.deliver(&mut self.session, &mut self.wire, delivery.borrowed())
            }
            (Output::Terminate(_), Phase::Closing { .. }) => {}
            (Output::Terminate(_), Phase::Handshake | Phase::Lingering { .. } | Phase::Gone) => self.hang_up(),
            (output, _) => {
                if matches!(output, Output::Unblocked) {
                    self.last_read = self.session.now();
                }
                self.protocol.output(&mut self.session, &mut self.wire, output);
            }
        }
    }

    /// Releases everything that the connection holds. This must be the last call.
    pub(crate) fn end(&mut self, has_panicked: bool) {
        self.protocol.end(&mut self.session, &mut self.wire, has_panicked);
        if has_panicked { self.session.abandon() } else { self.session.end() }
    }

    fn hang_up(&mut self) {
        self.protocol.hang_up(&mut self.session);
        self.wire.phase = Phase::Gone;
    }

    /// See [`Session::shrink_if_idle`].
    #[inline]
    pub(crate) fn shrink_if_idle(&mut self) -> bool {
        let is_idle = self.session.shrink_if_idle();
        if is_idle {
            self.protocol.shrink();
        }
        is_idle
    }

    /// Ends a turn.
    pub(crate) fn flush(&mut self) {
        self.protocol.end_turn(&mut self.session, &mut self.wire);
        self.session.flush();
        self.take_outputs();
    }

    /// The socket has taken this many bytes of the outbox.
    pub(crate) fn written(&mut self, bytes: usize) {
        self.wire.outbox.advance(bytes);
        (self.last_write, self.send_timeout) = (self.session.now(), SendTimeout::Stopped);
        self.session.written(bytes, self.wire.outbox.len());
        self.take_outputs();
        self.wire.outbox.shrink();
        self.extra_outbox.take_if(|_| self.wire.outbox.is_empty());
        if self.spooled.is_some() {
            self.refill_outbox();
            self.spooled.take_if(|spooled| spooled.is_empty());
        }
    }

    /// The socket accepts no more output for now. This starts the send timeout.
    pub(crate) fn write_blocked(&mut self) {
        if self.wire.send_timeout.is_some() && self.send_timeout == SendTimeout::Stopped {
            (self.last_write, self.send_timeout) = (self.session.now(), SendTimeout::Running);
        }
    }

    fn send_deadline(&self) -> Option<Instant> {
        match self.send_timeout {
            SendTimeout::Stopped => None,
            SendTimeout::Running => self.wire.send_timeout.map(|timeout| self.last_write + timeout),
            SendTimeout::GracePeriod => Some(self.last_write + SEND_GRACE_PERIOD),
        }
    }

    /// When the output moves to disk, unless the client reads before.
    fn offload_at(&self) -> Option<Instant> {
        self.offloads.due_at(self.session.node(), self.last_write, self.unwritten_bytes(), || self.movable_bytes())
    }

    /// Estimates the output in the outbox and in the adapter.
    #[inline]
    fn unwritten_bytes(&self) -> usize {
        self.wire.outbox.len().max(self.session.handle().outstanding.load(Ordering::Relaxed))
    }

    /// Moves large output to disk if memory is short. This follows each write.
    #[inline]
    pub(crate) fn offload_large_output(&mut self) {
        let unwritten_bytes = self.unwritten_bytes();
        if self.offloads.count(self.session.node(), unwritten_bytes) {
            self.offload_if_due();
        }
    }

    fn offload_if_due(&mut self) {
        if self.offload_at().is_some_and(|at| at <= self.session.now()) {
            self.offload();
        }
    }

    fn movable_bytes(&self) -> usize {
        self.movable_outbox_bytes() + self.protocol.movable_bytes()
    }

    fn movable_outbox_bytes(&self) -> usize {
        let bytes = self.wire.outbox.resident_bytes();
        if self.is_suspended() { bytes } else { SpooledOutput::movable_bytes(self.spooled.as_deref(), bytes) }
    }

    fn offload(&mut self) {
        let node = self.session.node();
        self.protocol.offload(node);
        if self.movable_outbox_bytes() > 0 {
            self.spooled.get_or_insert_with(|| SpooledOutput::new(node)).offload(node, &mut [&mut self.wire.outbox]);
            self.spooled.take_if(|spooled| spooled.is_empty());
            if !self.is_suspended() {
                self.refill_outbox();
            }
        }
        self.offloads.record(self.session.now(), self.movable_bytes());
    }

    #[inline]
    pub(crate) fn is_suspended(&self) -> bool {
        self.suspended.is_some()
    }

    /// When unwritten output is suspended, unless the client reads before.
    #[inline]
    pub(crate) fn suspend_at(&self) -> Option<Instant> {
        SuspendedOutput::due_at(self.session.node(), self.last_write)
            .filter(|_| !self.is_suspended() && !self.has_write_failed())
    }

    /// Suspends the output. `encoded` has the bytes that the socket's layers have not sent.
    #[cold]
    pub(crate) fn suspend(&mut self, encoded: &[u8]) {
        self.offload_if_due();
        self.suspended = Some(SuspendedOutput::new(encoded, &mut self.wire.outbox));
    }

    /// Moves suspended output to disk if it is still in memory.
    #[inline]
    pub(crate) fn spool_suspended(&mut self) {
        if let Some(suspended) = &mut self.suspended {
            suspended.spool(self.session.node());
        }
    }

    /// Ends the suspension when the socket has room. After an error, the caller must [discard the output](Self::discard_output).
    #[cold]
    pub(crate) fn poll_resume(&mut self, context: &mut Context<'_>, stream: &TcpStream) -> Poll<io::Result<()>> {
        let Some(suspended) = &mut self.suspended else { return Poll::Ready(Ok(())) };
        let front = ready!(suspended.poll_resume(context, self.session.node(), stream))?;
        self.suspended = None;
        self.wire.outbox.restore_front(front.into());
        self.refill_outbox();
        Poll::Ready(if self.has_write_failed() { Err(io::ErrorKind::InvalidData.into()) } else { Ok(()) })
    }

    /// Takes the bytes that [`Self::suspend`] got from the socket's layers, when the connection ends. Returns `None` if the output is not
    /// suspended or its file is unreadable.
    pub(crate) fn take_suspended(&mut self) -> Option<Vec<u8>> {
        self.suspended.take()?.take_encoded(self.session.node()).ok()
    }

    #[cold]
    fn refill_outbox(&mut self) {
        if let Some(Err(error)) = self.spooled.as_mut().map(|spooled| spooled.refill(&mut self.wire.outbox)) {
            tracing::error!(connection = %self.session.log_name(), %error, "{UNREADABLE_OUTPUT}");
            self.hang_up();
            // The output ends within a frame, so nothing may follow it.
            self.discard_output();
        }
    }

    /// When [`Self::tick`] is due.
    pub(crate) fn next_tick(&self) -> Option<Instant> {
        let give_up_at = self.write_failed_at.map(|since| since + CLOSE_TIMEOUT);
        [self.next_timeout(), self.protocol.next_turn(&self.session, &self.wire), give_up_at, self.offload_at()]
            .into_iter()
            .flatten()
            .min()
    }

    fn next_timeout(&self) -> Option<Instant> {
        match self.wire.phase {
            Phase::Handshake => {
                self.stall_check_at().into_iter().chain([self.session.created_at() + self.wire.handshake_timeout]).min()
            }
            Phase::Running => {
                let intervals = [self.wire.idle_timeout / 8, self.wire.heartbeat_interval / 2];
                let check = intervals.into_iter().filter(|interval| !interval.is_zero()).min();
                [
                    check.map(|interval| self.session.now() + interval),
                    self.session.next_tick(),
                    self.deadlock_at(),
                    self.send_deadline(),
                    self.stall_check_at(),
                ]
                .into_iter()
                .flatten()
                .min()
            }
            Phase::Closing { until } | Phase::Lingering { until } => Some(until),
            Phase::Gone => Some(self.last_write + CLOSE_TIMEOUT),
        }
    }

    fn deadlock_at(&self) -> Option<Instant> {
        (self.session.may_be_deadlocked() || self.may_extend_outbox()).then(|| self.last_write + DEADLOCK_TIMEOUT)
    }

    pub(crate) fn tick(&mut self) {
        let now = self.session.now();
        if self.deadlock_at().is_some_and(|at| at <= now) {
            if self.may_extend_outbox() { self.extend_outbox() } else { self.session.break_deadlock() }
        }
        self.offload_if_due();
        self.session.tick();
        self.take_outputs();
        let is_send_overdue = self.send_deadline().is_some_and(|at| at <= now);
        match self.wire.phase {
            Phase::Handshake if now >= self.session.created_at() + self.wire.handshake_timeout => {
                self.time_out(Timeout::Handshake);
            }
            Phase::Running if self.send_timeout == SendTimeout::Running && is_send_overdue => {
                (self.last_write, self.send_timeout) = (now, SendTimeout::GracePeriod);
            }
            Phase::Running if is_send_overdue => {
                tracing::warn!(connection = %self.session.log_name(), "send timeout: the client does not read; closing the connection");
                self.hang_up();
                self.is_timed_out = true;
            }
            Phase::Running => self.check_heartbeats(now),
            Phase::Closing { until } | Phase::Lingering { until } if now >= until => self.time_out(Timeout::Close),
            _ => {}
        }
    }

    fn check_heartbeats(&mut self, now: Instant) {
        let Wire { idle_timeout, heartbeat_interval, .. } = self.wire;
        let exceeds = |since: Instant, limit: Duration| !limit.is_zero() && now.duration_since(since) >= limit;
        self.is_probing = exceeds(self.last_read, idle_timeout / 2);
        // A client that is not being read is not responsible for its silence.
        if exceeds(self.last_read, idle_timeout) && self.wants_input() {
            self.time_out(Timeout::Idle);
        } else if exceeds(self.last_write, heartbeat_interval) && self.wire.outbox.is_empty() {
            self.protocol.heartbeat(&mut self.wire);
        }
    }

    fn time_out(&mut self, timeout: Timeout) {
        let phase = self.wire.phase;
        self.protocol.timed_out(&mut self.session, &mut self.wire, timeout);
        if self.wire.phase == phase {
            self.hang_up();
            self.is_timed_out = true;
        }
        self.take_outputs();
    }
}
