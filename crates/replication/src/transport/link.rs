//! The sending side of an inter-node connection.
//!
//! Messages wait in an outbox that a writer task drains. If the outbox is empty, the sender writes a short message to the
//! socket itself, because most short messages are responses that another node is waiting for. The log thread
//! *corks* the links while it runs the turns of several groups, and then writes each link once.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::IoSlice;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};
use cluster::link::{Outbox, OutboxLimits};
use cluster::wire::{Class, Outgoing};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::AsyncWrite;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::ExchangeBacklog;
use super::handshake::Writer;
use super::send_budget::SendBudget;
use super::socket::Socket;

/// The most bytes that leave the outbox at a time. The [`SendBudget`] of a slow connection is lower.
const WRITE_BYTES: usize = 256 * 1024;
/// The most buffers in one system call.
const MAX_IO_SLICES: usize = 64;
/// The most bytes that a sender writes itself. Copying more would delay it.
const SHORT_BYTES: usize = 4096;
/// The most bytes of Raft entries in the outbox. Further appends are dropped.
const MAX_APPEND_BYTES: usize = 32 << 20;
/// The most bytes of control messages in the outbox. They are small and have priority, so only a stalled connection reaches it.
const MAX_CONTROL_BYTES: usize = 4 << 20;

thread_local! {
    /// While this thread corks: the links that it has to write.
    static CORKED: RefCell<Option<Vec<Arc<Link>>>> = const { RefCell::new(None) };
}

/// The sending side of a link.
pub(crate) struct Link {
    outbox: Mutex<Outbox>,
    /// Locked before `outbox`.
    socket: Mutex<Sending>,
    /// Wakes the writer task.
    ready: Notify,
    /// This node has closed the link.
    closed: AtomicBool,
    /// Held while the receiver handles messages. Their handlers take the locks of the other parts.
    receiving: Mutex<()>,
    /// The bytes of the messages since the last [`Self::take_sent_bytes`].
    sent_bytes: AtomicUsize,
    /// Wakes the tasks in [`Self::wait_for_close`].
    closing: Notify,
    /// No other lock is taken while it is held.
    pub(crate) exchange_backlog: Mutex<ExchangeBacklog>,
    /// Wakes the task that sends the exchange backlog.
    pub(crate) exchange_changed: Notify,
    /// The UUID of the node that opened the connection. It decides between two simultaneous connections.
    pub(crate) initiator: [u8; 16],
}

/// The socket, and the buffers that have left the outbox but are not written yet.
struct Sending {
    /// `None` after the link has ended.
    writer: Option<Writer>,
    /// The socket below `writer`. A simulated connection has none.
    tcp: Option<Arc<Socket>>,
    parts: VecDeque<Bytes>,
    /// The length of `parts` when they left the outbox.
    taken_bytes: usize,
    budget: SendBudget,
    /// The writer task has registered its waker with the socket. A sender must not replace that waker.
    is_awaited: bool,
}

/// Closes the socket when the link's task ends, even if other references to the link remain.
pub(crate) struct CloseOnDrop(pub(crate) Arc<Link>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.socket.lock().writer = None;
    }
}

impl Link {
    pub(crate) fn new(initiator: [u8; 16], writer: Writer) -> Arc<Self> {
        // User messages must not be dropped. The flow control of client connections bounds them.
        let limits = OutboxLimits([MAX_CONTROL_BYTES, MAX_APPEND_BYTES, usize::MAX / 2, 8 << 20]);
        Arc::new(Self {
            outbox: Mutex::new(Outbox::new(limits)),
            socket: Mutex::new(Sending {
                writer: Some(writer),
                tcp: None,
                parts: VecDeque::new(),
                taken_bytes: 0,
                budget: SendBudget::new(Instant::now()),
                is_awaited: false,
            }),
            ready: Notify::new(),
            closed: AtomicBool::new(false),
            receiving: Mutex::default(),
            sent_bytes: AtomicUsize::new(0),
            closing: Notify::new(),
            exchange_backlog: Mutex::default(),
            exchange_changed: Notify::new(),
            initiator,
        })
    }

    /// Applies the [`SendBudget`] to the socket below the writer, now and whenever the budget changes.
    pub(crate) fn set_tcp_socket(&self, tcp: Arc<Socket>) {
        let mut socket = self.socket.lock();
        tcp.limit_unsent(socket.budget.bytes());
        socket.tcp = Some(tcp);
    }

    /// Writes or queues a message. Raft repeats a message that the outbox refuses. A user message of any class is repeated only on the
    /// next link, so its refusal closes this one.
    pub(crate) fn send(self: &Arc<Self>, message: Outgoing) {
        self.send_all([message]);
    }

    /// Like [`Self::send`], with one write for all messages.
    pub(crate) fn send_all(self: &Arc<Self>, messages: impl IntoIterator<Item = Outgoing>) {
        let mut outbox = self.outbox.lock();
        let (was_empty, mut bytes) = (outbox.waiting() == 0, 0);
        for message in messages {
            bytes += message.len();
            let is_user = message.is_user();
            if !outbox.push(message) && is_user && !self.is_closed() {
                tracing::error!(
                    "inter-node message is too large, or the send queue is full; closing the inter-node connection"
                );
                self.close();
            }
        }
        drop(outbox);
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
        let is_corked = CORKED.with_borrow_mut(|corked| {
            let Some(links) = corked else { return false };
            if !links.iter().any(|link| Arc::ptr_eq(link, self)) {
                links.push(Arc::clone(self));
            }
            true
        });
        if !(is_corked || bytes <= SHORT_BYTES && was_empty && self.write_now()) {
            self.ready.notify_one();
        }
    }

    /// Defers the writes of this thread until it calls [`Self::uncork`], which it must do before it waits.
    pub(crate) fn cork() {
        CORKED.with_borrow_mut(|corked| _ = corked.get_or_insert_default());
    }

    /// Writes the deferred messages. A backlog is left to the writer task.
    pub(crate) fn uncork() {
        for link in CORKED.take().unwrap_or_default() {
            if link.waiting() > WRITE_BYTES || !link.write_now() {
                link.ready.notify_one();
            }
        }
    }

    pub(crate) fn take_sent_bytes(&self) -> usize {
        self.sent_bytes.swap(0, Ordering::Relaxed)
    }

    /// Drains the outbox on this thread. Returns `false` if work remains for the writer task.
    fn write_now(&self) -> bool {
        let Some(mut socket) = self.socket.try_lock() else { return false };
        if socket.is_awaited || self.is_closed() {
            return false;
        }
        let mut context = Context::from_waker(Waker::noop());
        matches!(self.poll_socket(&mut socket, &mut context), Poll::Ready(Ok(())))
    }

    /// The bytes in the outbox.
    pub(crate) fn waiting(&self) -> usize {
        self.outbox.lock().waiting()
    }

    /// The bytes of user messages in the outbox.
    pub(crate) fn waiting_user_bytes(&self) -> usize {
        self.outbox.lock().waiting_in(Class::User)
    }

    /// The positions of those bytes among all user bytes of this link.
    pub(crate) fn waiting_user_range(&self) -> Range<u64> {
        let outbox = self.outbox.lock();
        let start = outbox.dequeued_in(Class::User);
        start..start + outbox.waiting_in(Class::User) as u64
    }

    /// The bytes of snapshot messages in the outbox.
    pub(crate) fn waiting_snapshot_bytes(&self) -> usize {
        self.outbox.lock().waiting_in(Class::Bulk)
    }

    /// Whether entries fill half of their share of the outbox.
    pub(crate) fn is_congested(&self) -> bool {
        self.outbox.lock().waiting_in(Class::Append) >= MAX_APPEND_BYTES / 2
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.ready.notify_one();
        self.closing.notify_waiters();
    }

    pub(crate) async fn wait_for_close(&self) {
        let closing = self.closing.notified();
        if !self.is_closed() {
            closing.await;
        }
    }

    /// Permits the receiver to handle messages until it drops the guard. Returns `None` if the link is closed.
    pub(crate) fn begin_receiving(&self) -> Option<MutexGuard<'_, ()>> {
        let guard = self.receiving.lock();
        (!self.is_closed()).then_some(guard)
    }

    /// Closes the link, and waits until its receiver has handled its last message. The caller must hold no lock that a handler takes.
    pub(crate) fn close_and_wait(&self) {
        self.close();
        drop(self.receiving.lock());
    }

    /// The writer task. It runs until the link is closed.
    pub(crate) async fn write(self: Arc<Self>) -> std::io::Result<()> {
        while !self.is_closed() {
            poll_fn(|context| {
                if self.is_closed() {
                    return Poll::Ready(Ok(()));
                }
                let mut socket = self.socket.lock();
                let written = self.poll_socket(&mut socket, context);
                socket.is_awaited = written.is_pending();
                written
            })
            .await?;
            self.ready.notified().await;
        }
        Ok(())
    }

    /// Drains the outbox with vectored writes.
    fn poll_socket(&self, socket: &mut Sending, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        let Sending { writer: Some(writer), tcp, parts, taken_bytes, budget, .. } = socket else {
            return Poll::Ready(Ok(()));
        };
        loop {
            if parts.is_empty() {
                *taken_bytes = self.take_parts(parts, budget.bytes().min(WRITE_BYTES));
            }
            if parts.is_empty() {
                // TLS may have buffered data.
                return Pin::new(writer).poll_flush(context);
            }
            let mut slices = [IoSlice::new(&[]); MAX_IO_SLICES];
            let count = parts.len().min(MAX_IO_SLICES);
            for (slice, part) in slices.iter_mut().zip(&*parts) {
                *slice = IoSlice::new(part);
            }
            let Poll::Ready(mut written) = Pin::new(&mut *writer).poll_write_vectored(context, &slices[..count])?
            else {
                budget.record_blocked(Instant::now());
                return Poll::Pending;
            };
            if written == 0 {
                return Poll::Ready(Err(std::io::ErrorKind::WriteZero.into()));
            }
            while let Some(part) = parts.front_mut()
                && written > 0
            {
                let piece = written.min(part.len());
                part.advance(piece);
                written -= piece;
                if part.is_empty() {
                    parts.pop_front();
                }
            }
            if parts.is_empty()
                && budget.record_write(*taken_bytes, Instant::now())
                && let Some(tcp) = tcp
            {
                tcp.limit_unsent(budget.bytes());
            }
        }
    }

    /// Moves fragments from the outbox to `parts` until they reach `limit` bytes. Returns their length.
    fn take_parts(&self, parts: &mut VecDeque<Bytes>, limit: usize) -> usize {
        let mut outbox = self.outbox.lock();
        let mut bytes = 0;
        while bytes < limit {
            let fragment = outbox.next_fragment(limit);
            if fragment.is_empty() {
                break;
            }
            bytes += fragment.iter().map(Bytes::len).sum::<usize>();
            parts.extend(fragment);
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cluster::link::Inbox;
    use cluster::wire::{NodeStatus, encode_status, encode_user};
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_waits_behind_little_data_on_a_slow_connection() {
        const CHUNK: usize = 10_000;
        let (writer, mut reader) = tokio::io::duplex(CHUNK);
        let link = Link::new([0; 16], Box::new(writer));
        tokio::spawn(Arc::clone(&link).write());
        link.send(encode_user([Bytes::from(vec![0; 4 << 20])], Class::User));
        let (mut inbox, mut chunk, mut received, mut sent_at) = (Inbox::default(), [0; CHUNK], 0, None);
        // One heartbeat at a time is in flight, from the second megabyte on.
        while received < 2 << 20 {
            if received > 1 << 20 && sent_at.is_none() {
                link.send(encode_user([Bytes::new()], Class::Control));
                sent_at = Some(received);
            }
            // The paused clock makes this 1 MB/s.
            tokio::time::advance(Duration::from_millis(10)).await;
            reader.read_exact(&mut chunk).await.unwrap();
            inbox.input(&chunk);
            received += CHUNK;
            assert!(sent_at.is_none_or(|at| received - at < 100_000), "the heartbeat is still queued");
            if inbox.next_message().unwrap().is_some() {
                sent_at = None;
            }
        }
    }

    #[test]
    fn a_refused_user_message_of_the_control_class_closes_the_link() {
        // No writer task runs, so the outbox stays full.
        let link = Link::new([0; 16], Box::new(tokio::io::sink()));
        link.send(encode_user([Bytes::from(vec![0; MAX_CONTROL_BYTES])], Class::Control));
        link.send(encode_status(NodeStatus::default()));
        assert!(!link.is_closed());
        link.send(encode_user([Bytes::new()], Class::Control));
        assert!(link.is_closed());
    }

    #[test]
    fn no_message_is_handled_after_a_link_is_replaced() {
        let (link, is_handled) = (Link::new([0; 16], Box::new(tokio::io::sink())), AtomicBool::new(false));
        std::thread::scope(|scope| {
            let receiving = link.begin_receiving().expect("the link is open");
            scope.spawn(|| {
                link.close_and_wait();
                assert!(is_handled.load(Ordering::SeqCst));
            });
            while !link.is_closed() {
                std::thread::yield_now();
            }
            is_handled.store(true, Ordering::SeqCst);
            drop(receiving);
        });
        assert!(link.begin_receiving().is_none());
    }
}
