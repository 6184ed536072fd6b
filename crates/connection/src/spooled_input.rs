//! Moves the input that a connection cannot handle yet to disk during a memory alarm.
//!
//! The alarm can block a client of which more has been read. A client can also pause within a large frame, whose whole buffer is allocated.
//! Either would keep the alarm set.

use std::io;

use node::Node;

use crate::spooled_prefix::SpooledPrefix;

/// The start of a connection's unhandled input. The connection's buffer has the rest.
#[derive(Debug)]
pub(crate) struct SpooledInput {
    prefix: SpooledPrefix,
    /// The input stays on disk until it has this length.
    needed_bytes: usize,
}

impl SpooledInput {
    pub(crate) fn new(needed_bytes: usize) -> Box<Self> {
        Box::new(Self { prefix: SpooledPrefix::default(), needed_bytes })
    }

    /// Moves `rest` to disk if that is possible, and frees its spare capacity.
    pub(crate) fn spool(&mut self, node: &Node, rest: &mut Vec<u8>) {
        self.prefix.spool_during_alarm(node, rest);
        rest.shrink_to_fit();
    }

    /// Whether the input can be handled, if the connection's buffer has `rest_bytes`.
    pub(crate) fn is_complete(&self, rest_bytes: usize) -> bool {
        self.prefix.bytes() + rest_bytes >= self.needed_bytes
    }

    /// Returns the whole input, or `None` if `rest` is all of it.
    pub(crate) fn restore(&mut self, node: &Node, rest: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let _reserved = node.alarms().reserve(self.prefix.bytes() as u64);
        self.prefix.restore(rest)
    }
}
