//! Checks the metadata lease on behalf of a task that removes messages by rule.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use inboxes::{ConnectionHandle, MetadataInput, ReplyTo};
use queue::Token;
use replication::MetadataHandle;
use topology::ConnectionId;

/// Finds out whether this node's metadata is current, and requests the lease if it is not.
#[derive(Debug, Default)]
pub struct LeaseCheck {
    /// Receives the response to the pending request.
    request: Option<Arc<ConnectionHandle>>,
    /// The pending request follows one whose lease had expired on arrival.
    is_repeated: bool,
}

impl LeaseCheck {
    /// Whether the metadata is current. After `false`, call it again when [`Self::poll_response`] is ready. Shards are woken instead.
    ///
    /// A lease that has expired on arrival proves nothing, because a network partition may have delayed it. Two in a row are
    /// accepted, so that a node with a slow connection makes progress.
    pub fn is_current(&mut self, metadata: &MetadataHandle) -> bool {
        let is_answered = self.request.take_if(|handle| !handle.mailbox.is_empty()).is_some();
        if metadata.is_up_to_date() || (is_answered && self.is_repeated) {
            self.request = None;
            return true;
        }
        if self.request.is_none() {
            self.is_repeated = is_answered;
            let handle = Arc::clone(self.request.insert(ConnectionHandle::new(ConnectionId(0))));
            metadata.send(MetadataInput::CatchUp(ReplyTo { handle, token: Token(0) }));
        }
        false
    }

    /// Ready when the pending request has been answered.
    pub fn poll_response(&self, context: &mut Context<'_>) -> Poll<()> {
        self.request.as_ref().map_or(Poll::Pending, |handle| handle.mailbox.poll_ready(context))
    }

    /// Waits until the metadata is current. It is cancellation safe.
    pub async fn wait(&mut self, metadata: &MetadataHandle) {
        while !self.is_current(metadata) {
            poll_fn(|context| self.poll_response(context)).await;
        }
    }
}
