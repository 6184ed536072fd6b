//! The reasons for which a session takes no input.

use node::Alarms;

use crate::context::Context;
use crate::output::Output;
use crate::publish_window::PublishWindow;
use crate::publishing::Publishing;
use crate::request::AlarmPolicy;

/// What a deadlocked client may publish, as a multiple of the deliveries that wait for it. A result can be larger than its job.
pub const GRACE_FACTOR: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct Backpressure {
    /// The channel whose reply the input waits for.
    awaited_channel: Option<u16>,
    /// The running requests to backends and other nodes that the input waits for.
    background_requests: u32,
    window: PublishWindow,
    /// The client tried to publish during a resource alarm.
    is_blocked: bool,
    /// The bytes that the client may still publish during a memory alarm. It is set until the client has read its deliveries.
    grace_bytes: Option<usize>,
    /// The client hung up while it was blocked. Its remaining input uses the node's allowance for such clients.
    is_disconnected: bool,
    /// The client has hung up, so the socket's receive buffer bounds its remaining input. The publish window does not apply.
    is_input_complete: bool,
    client: ClientState,
}

/// Whether the client has disconnected while its input was paused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ClientState {
    #[default]
    Connected,
    /// The input was paused only briefly. Deliveries that would be lost have stopped, and all remaining input is handled.
    Closed,
    /// Its remaining input is handled, up to the first request that can remove messages or routes.
    Disconnected,
    /// The input has reached such a request.
    Withdrawn,
}

impl Backpressure {
    #[inline]
    pub(crate) fn wants_input(&self, cx: &Context, publishing: &Publishing) -> bool {
        !self.is_waiting() && !self.is_blocked && !self.is_backlogged(cx, publishing) && !cx.responding.is_paused()
    }

    #[inline]
    fn is_waiting(&self) -> bool {
        self.awaited_channel.is_some() || self.background_requests > 0
    }

    #[inline]
    fn is_backlogged(&self, cx: &Context, publishing: &Publishing) -> bool {
        self.window.is_full() && !self.is_input_complete || !publishing.has_room(cx)
    }

    pub(crate) fn await_channel(&mut self, channel: u16) {
        self.awaited_channel = Some(channel);
    }

    /// Resumes the input if the awaited channel has no pending request any more.
    #[inline]
    pub(crate) fn check_channel(&mut self, cx: &mut Context) {
        if self.awaited_channel.take_if(|channel| cx.channels.pending(*channel).is_none()).is_some() {
            cx.emit(Output::Resumed);
        }
    }

    pub(crate) fn begin_background_request(&mut self) {
        self.background_requests += 1;
    }

    pub(crate) fn end_background_request(&mut self, cx: &mut Context) {
        self.background_requests = self.background_requests.saturating_sub(1);
        if self.background_requests == 0 {
            cx.emit(Output::Resumed);
        }
    }

    pub(crate) fn sent(&mut self, bytes: usize, alarms: &Alarms) {
        self.window.sent(bytes, alarms);
        if let Some(grace) = &mut self.grace_bytes {
            *grace = grace.saturating_sub(bytes);
        }
    }

    pub(crate) fn applied(&mut self, bytes: usize, publishing: &mut Publishing) {
        if self.window.applied(bytes) {
            publishing.set_idle();
        }
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Whether the input waits for a reply while a write-ahead log is full. A declaration can then wait indefinitely.
    #[inline]
    pub(crate) fn awaits_full_log(&self, cx: &Context) -> bool {
        self.awaited_channel.is_some() && cx.node.shards().is_log_full()
    }

    /// Blocks the connection if an alarm is in effect. Returns whether it is blocked.
    #[cold]
    pub(crate) fn block(&mut self, cx: &mut Context) -> bool {
        let has_grace = self.grace_bytes.is_some_and(|bytes| bytes > 0) && !cx.node.alarms().is_disk_short();
        let has_grace = has_grace || (self.is_disconnected && cx.node.alarms().admit_disconnected());
        let has_grace = has_grace && !cx.is_at_storage_limit();
        let may_block = cx.options.alarms != AlarmPolicy::Exempt && cx.is_open() && !self.is_blocked && !has_grace;
        if let Some(reason) = cx.block_reason().filter(|_| may_block) {
            self.is_blocked = true;
            cx.emit(Output::Blocked(reason));
            tracing::info!(connection = %cx.log_name(), reason, "publisher blocked by a resource alarm");
        }
        self.is_blocked
    }

    /// Blocks a publisher that backpressure has stopped during an alarm. Its next publish is not read, so that cannot block it.
    #[inline]
    pub(crate) fn block_if_backlogged(&mut self, cx: &mut Context, publishing: &Publishing) {
        if !cx.blocks_publishers() {
            return;
        }
        let is_publishing = cx.options.alarms == AlarmPolicy::Block && publishing.is_active();
        if is_publishing && self.is_backlogged(cx, publishing) || publishing.exceeds_alarm_allowance() {
            self.block(cx);
        }
    }

    /// Whether the memory alarm alone blocks the connection, and it has had no grace since it last read its deliveries.
    pub(crate) fn may_get_grace(&self, cx: &Context) -> bool {
        self.is_blocked && self.grace_bytes.is_none() && !cx.node.alarms().is_disk_short() && !cx.is_at_storage_limit()
    }

    /// Unblocks the connection for a limited number of bytes.
    pub(crate) fn begin_grace(&mut self, unread_bytes: usize) {
        (self.is_blocked, self.grace_bytes) = (false, Some(unread_bytes.saturating_mul(GRACE_FACTOR)));
    }

    #[inline]
    pub(crate) fn end_grace(&mut self) {
        self.grace_bytes = None;
    }

    /// Unblocks the connection of a client that has hung up, if the node's allowance is not used up. Returns whether it has.
    pub(crate) fn unblock_disconnected(&mut self, cx: &Context) -> bool {
        self.is_disconnected = true;
        !cx.is_at_storage_limit() && cx.node.alarms().admit_disconnected() && self.unblock()
    }

    #[inline]
    pub(crate) fn client(&self) -> ClientState {
        self.client
    }

    pub(crate) fn set_client(&mut self, client: ClientState) {
        self.client = client;
    }

    pub(crate) fn set_input_complete(&mut self) {
        self.is_input_complete = true;
    }

    #[inline]
    pub(crate) fn is_disconnected(&self) -> bool {
        self.is_disconnected
    }

    /// Returns whether the connection was blocked.
    pub(crate) fn unblock(&mut self) -> bool {
        std::mem::take(&mut self.is_blocked)
    }
}
