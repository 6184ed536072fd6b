//! What a protocol adapter implements, and the connection state that it shares with its task.

use std::time::{Duration, Instant};

use amqp::Outbox;
use inboxes::{Description, Event};
use node::Node;
use queue::Message;
use session::{Delivered, Output, Retry, Session};

/// How long a client may take to answer a close, to hang up after it, or to read the last output.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// A client that cannot publish, and that has taken none of its output for this long, is taken to be stuck in a publish.
pub(crate) const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// The frame size limit that applies when the configuration sets none, because a frame must fit in memory.
pub(crate) const FALLBACK_FRAME_MAX: u32 = 16 * 1024 * 1024;

/// Translates between one wire protocol and a [`Session`]. It does no I/O.
pub(crate) trait Protocol: Send + 'static {
    /// Handles the first frame of `data`, which is not empty, and returns the number of bytes that it used. Zero means that the frame
    /// is incomplete, or that the session is blocked. After a [`Retry`], the same frame is offered again.
    fn input(&mut self, session: &mut Session, wire: &mut Wire, data: &[u8]) -> Result<usize, Retry>;

    /// The size of the frame at the start of `data`, if it is known and permitted. The read buffer grows to hold it.
    fn frame_bytes(&self, data: &[u8]) -> Option<usize>;

    /// The byte that ends a frame of unknown size, and the size limit of such a frame.
    fn frame_delimiter(&self, _wire: &Wire) -> Option<(u8, usize)> {
        None
    }

    /// Whether the frame at the start of `data` continues a message that the adapter has moved to disk. It is called during a memory
    /// alarm, when such a frame may have to wait for memory.
    fn continues_spooled_message(&self, _data: &[u8]) -> bool {
        false
    }

    /// Whether the adapter can take another frame. While it cannot, the socket is not read.
    fn wants_input(&self) -> bool {
        true
    }

    /// Whether the adapter waits for a request of its own that can remove messages. It is withdrawn if the client disconnects meanwhile.
    fn awaits_destructive_request(&self) -> bool {
        false
    }

    /// Continues a frame that needs several requests, and returns whether it made one. It is called after all outputs are taken.
    fn advance(&mut self, _session: &mut Session, _wire: &mut Wire) -> bool {
        false
    }

    /// Encodes a delivery.
    fn deliver(&mut self, session: &mut Session, wire: &mut Wire, delivery: Delivered<&Message>);

    /// Handles any other output of the session. [`Output::Terminate`] arrives only in [`Phase::Running`].
    fn output(&mut self, session: &mut Session, wire: &mut Wire, output: Output);

    /// Encodes a heartbeat.
    fn heartbeat(&mut self, wire: &mut Wire);

    /// Logs a timeout and encodes what the client is told. Unless this starts a close, the socket is closed afterwards.
    fn timed_out(&mut self, session: &mut Session, wire: &mut Wire, timeout: Timeout);

    /// Adds protocol-specific details to a listing.
    fn describe(&self, _session: &Session, _description: &mut Description) {}

    /// Sees each event before the session does. Returns `true` if the event was meant for the adapter alone.
    #[inline]
    fn intercept(&mut self, _session: &mut Session, _wire: &mut Wire, _event: &Event) -> bool {
        false
    }

    /// Completes the adapter's work of this turn, before the session's ops are sent to the shards.
    #[inline]
    fn end_turn(&mut self, _session: &mut Session, _wire: &mut Wire) {}

    /// When the adapter needs a turn even without input or events.
    #[inline]
    fn next_turn(&self, _session: &Session, _wire: &Wire) -> Option<Instant> {
        None
    }

    /// The length of the deliveries that wait in the adapter for the client's window, and that [`Self::offload`] would move.
    fn movable_bytes(&self) -> usize {
        0
    }

    /// Moves those deliveries to disk if there is room.
    fn offload(&mut self, _node: &Node) {}

    /// Frees unused buffers, because the connection is mostly idle.
    fn shrink(&mut self) {}

    /// The connection ends without a close of the protocol.
    fn hang_up(&mut self, session: &mut Session) {
        session.release();
    }

    /// The last call, just before the session ends. After a panic, the state of both can be inconsistent.
    fn end(&mut self, _session: &mut Session, _wire: &mut Wire, _has_panicked: bool) {}
}

/// A deadline that the client has missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timeout {
    /// [`Wire::handshake_timeout`].
    Handshake,
    /// [`Wire::idle_timeout`].
    Idle,
    /// The end of [`Phase::Closing`] or [`Phase::Lingering`].
    Close,
}

/// The life cycle of a connection.
///
/// ```text
/// Handshake ─▶ Running ──server closes──▶ Closing ───▶ Gone
///                 └──────client closes──▶ Lingering ─▶ Gone
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Handshake,
    Running,
    /// The server has sent a close and waits for the client's answer.
    Closing {
        until: Instant,
    },
    /// Input is discarded until the client hangs up.
    Lingering {
        until: Instant,
    },
    /// The socket is closed as soon as the outbox is empty.
    Gone,
}

/// The output, phase and timeouts of a connection. The adapter sets them and the task acts on them.
#[derive(Debug)]
pub(crate) struct Wire {
    pub(crate) outbox: Outbox,
    pub(crate) phase: Phase,
    /// How long after connecting the client must reach [`Phase::Running`].
    pub(crate) handshake_timeout: Duration,
    /// The protocol's own handshake timeout, while `handshake_timeout` is that of the TLS handshake.
    timeout_after_tls: Option<Duration>,
    /// How long the client may be silent. Zero is unlimited.
    pub(crate) idle_timeout: Duration,
    /// How long the server may be silent before it sends a heartbeat. Zero disables heartbeats.
    pub(crate) heartbeat_interval: Duration,
    /// How long the socket may accept no output.
    pub(crate) send_timeout: Option<Duration>,
}

impl Wire {
    pub(crate) fn new(handshake_timeout: Duration) -> Self {
        let (idle_timeout, heartbeat_interval) = (Duration::ZERO, Duration::ZERO);
        Self {
            outbox: Outbox::new(),
            phase: Phase::Handshake,
            handshake_timeout,
            timeout_after_tls: None,
            idle_timeout,
            heartbeat_interval,
            send_timeout: None,
        }
    }

    /// Gives the TLS handshake a timeout of its own. The protocol's timeout starts at [`Self::finish_tls_handshake`].
    pub(crate) fn limit_tls_handshake(&mut self, timeout: Duration) {
        self.timeout_after_tls = Some(std::mem::replace(&mut self.handshake_timeout, timeout));
    }

    /// `elapsed` is the time since the client connected.
    pub(crate) fn finish_tls_handshake(&mut self, elapsed: Duration) {
        if let Some(timeout) = self.timeout_after_tls.take() {
            self.handshake_timeout = elapsed + timeout;
        }
    }

    /// Ends a failed handshake without a response. The delay slows down password guessing.
    pub(crate) fn fail_handshake(&mut self, session: &Session, reason: &str, delay: Duration) {
        tracing::warn!(connection = %session.log_name(), reason, "AMQP handshake failed; closing the connection");
        self.phase = Phase::Lingering { until: session.now() + delay };
    }
}
