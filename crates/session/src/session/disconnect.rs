//! A client that has disconnected while its input was stalled, for example during a network partition.
//!
//! The client may have reconnected elsewhere, and queues may have confirmed further messages since. Its publishes and settlements are
//! still handled. Nothing that can remove those later messages is done on its behalf.

use std::time::Duration;

use super::Session;
use crate::backpressure::ClientState;
use crate::error::{Result, Wait};

impl Session {
    /// Records the disconnect, and stops the deliveries that would be lost. Returns `false` if the caller must end the
    /// connection, because the client's pending or next request can remove messages or routes. A [`flush`](Self::flush) must follow.
    pub fn client_disconnected(&mut self) -> bool {
        // A resumed MQTT session subscribes before the client's first packet is handled. Its adapter decides about that.
        if self.backpressure.client() == ClientState::Withdrawn
            || self.cx.channels.await_destructive_request(!self.login.is_mqtt())
        {
            return false;
        }
        if !self.is_draining_input() {
            tracing::info!(connection = %self.cx.log_name(), "client closed its connection while its input was stalled");
            self.backpressure.set_client(ClientState::Disconnected);
            self.consuming.detach_lossy(&mut self.cx, true);
        }
        true
    }

    /// Whether the session has consumers, and its client is not known to have disconnected.
    #[inline]
    pub fn takes_deliveries(&self) -> bool {
        self.consuming.has_consumers() && !self.has_client_disconnected()
    }

    /// Whether the client is known to have disconnected. Nothing may then settle a delivery that it cannot have received.
    #[inline]
    pub fn has_client_disconnected(&self) -> bool {
        self.backpressure.client() != ClientState::Connected
    }

    /// Stops the deliveries that would be lost, because the client has disconnected behind input which is not stalled yet.
    /// A [`flush`](Self::flush) must follow.
    #[cold]
    pub fn stop_deliveries(&mut self) {
        self.backpressure.set_client(ClientState::Closed);
        self.consuming.detach_lossy(&mut self.cx, false);
    }

    /// Fails with a retry that never resumes if the client has [disconnected](Self::client_disconnected).
    #[inline]
    pub fn check_client_connected(&self) -> Result {
        match self.backpressure.client() {
            ClientState::Connected | ClientState::Closed => Ok(()),
            ClientState::Disconnected | ClientState::Withdrawn => Err(Wait::End.into()),
        }
    }

    /// Whether the client has [disconnected](Self::client_disconnected), and its remaining input can continue.
    #[inline]
    pub fn is_draining_input(&self) -> bool {
        self.backpressure.client() == ClientState::Disconnected
    }

    /// Whether this node has just resumed from a pause, so that input can be much older than it appears.
    pub fn has_just_resumed(&self) -> bool {
        let mut never = Duration::ZERO;
        self.cx.node.peers().resumed_from_pause(&mut never)
    }

    /// The checks before a request that can remove messages or routes.
    #[inline]
    pub(super) fn begin_destructive_request(&mut self, channel: u16) -> Result {
        self.check_client_connected()?;
        self.cx.begin_request(channel)
    }
}
