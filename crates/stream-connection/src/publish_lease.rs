//! Makes publishes wait for the metadata lease, as in the other protocols.
//!
//! A node without the metadata's majority can still have a shard's majority. `recover_shard` can replace that shard, which discards what the
//! node has confirmed meanwhile.

use std::task::{Context, Poll, ready};

use node::Node;
use shards::LeaseCheck;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Unchecked,
    /// A publish is the next frame, so the connection reads nothing further.
    Awaited,
    /// The metadata was current after the last read.
    Checked,
}

/// The lease check for the input that a connection has read.
#[derive(Debug, Default)]
pub(crate) struct PublishLease {
    check: LeaseCheck,
    state: State,
}

impl PublishLease {
    /// New input needs a new check.
    pub(crate) fn begin_input(&mut self) {
        self.state = State::Unchecked;
    }

    /// Whether the publishes in the input may proceed. Otherwise [`Self::poll_response`] is ready when they may.
    pub(crate) fn covers_input(&mut self, node: &Node) -> bool {
        let is_covered = self.state == State::Checked || self.check.current_as_of(node.metadata(), ()).is_some();
        self.state = if is_covered { State::Checked } else { State::Awaited };
        is_covered
    }

    pub(crate) fn is_awaited(&self) -> bool {
        self.state == State::Awaited
    }

    /// Ready once when the awaited lease has arrived.
    pub(crate) fn poll_response(&mut self, context: &mut Context<'_>, node: &Node) -> Poll<()> {
        ready!(self.check.poll_response(context));
        self.covers_input(node);
        Poll::Ready(())
    }
}
