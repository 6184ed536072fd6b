//! Checks the metadata lease on behalf of a task that removes messages by rule.
//!
//! A valid lease proves that the metadata is current. A lease that has expired on arrival proves only that the metadata includes the
//! changes that completed before the request. The delay since that request has no upper bound.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use inboxes::{ConnectionHandle, MetadataInput, ReplyTo};
use queue::Token;
use replication::MetadataHandle;
use topology::ConnectionId;

/// Finds out how recent this node's metadata is, and requests the lease if it has expired.
///
/// `P` is the caller's position, such as a time or a number of received items.
#[derive(Debug, Default)]
pub struct LeaseCheck<P = ()> {
    /// The receiver of the response to the pending request, and the position at which the request was sent.
    request: Option<(Arc<ConnectionHandle>, P)>,
}

impl<P: Clone> LeaseCheck<P> {
    /// The position as of which the metadata is current: `now` under a valid lease, or else the position of an answered request.
    ///
    /// After `None`, call it again when [`Self::poll_response`] is ready.
    pub fn current_as_of(&mut self, metadata: &MetadataHandle, now: P) -> Option<P> {
        if metadata.is_up_to_date() {
            self.request = None;
            return Some(now);
        }
        let answered = self.take_answered();
        if answered.is_none() {
            self.request(metadata, now);
        }
        answered
    }

    /// Ready when the pending request has been answered.
    pub fn poll_response(&self, context: &mut Context<'_>) -> Poll<()> {
        self.request.as_ref().map_or(Poll::Pending, |(handle, _)| handle.mailbox.poll_ready(context))
    }

    /// Waits for a result of [`Self::current_as_of`]. It is cancellation safe.
    pub async fn wait(&mut self, metadata: &MetadataHandle, now: P) -> P {
        loop {
            if let Some(position) = self.current_as_of(metadata, now.clone()) {
                return position;
            }
            poll_fn(|context| self.poll_response(context)).await;
        }
    }

    /// Removes the pending request if it has been answered, and returns its position.
    fn take_answered(&mut self) -> Option<P> {
        self.request.take_if(|(handle, _)| !handle.mailbox.is_empty()).map(|(_, position)| position)
    }

    /// Requests the lease, unless a request is pending.
    fn request(&mut self, metadata: &MetadataHandle, now: P) {
        if self.request.is_none() {
            let handle = ConnectionHandle::new(ConnectionId(0));
            self.request = Some((Arc::clone(&handle), now));
            metadata.send(MetadataInput::CatchUp(ReplyTo { handle, token: Token(0) }));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Answers the only pending request, and does not extend the lease.
    fn grant_expired_lease(handle: &MetadataHandle) {
        let mut inputs = Vec::new();
        handle.mailbox().take(&mut inputs);
        assert_eq!(inputs.len(), 1);
        let Some(MetadataInput::CatchUp(reply_to)) = inputs.pop() else { panic!("the input is not a lease request") };
        reply_to.answer(Ok(metadata::Applied::Unchanged));
    }

    #[test]
    fn an_expired_lease_covers_only_the_position_of_its_request() {
        let (handle, mut check) = (MetadataHandle::new(tokio::time::Instant::now()), LeaseCheck::<u64>::default());
        assert_eq!(check.current_as_of(&handle, 1), None);
        assert_eq!(check.current_as_of(&handle, 2), None);
        grant_expired_lease(&handle);
        assert_eq!(check.current_as_of(&handle, 3), Some(1));
        assert_eq!(check.current_as_of(&handle, 4), None);
        handle.set_up_to_date_until(Duration::MAX);
        assert_eq!(check.current_as_of(&handle, 5), Some(5));
    }
}
