//! The value of [`queue::Enqueue::publish`], by which a shard reports a rejection. 0 means that it is not reported.

/// The low bits hold the publish's number. The remaining bits hold its channel.
pub const PUBLISH_NUMBER_BITS: u32 = 48;
/// Set in the name of a publish that also goes to other shards. It does not fail if its transient queues were lost with their node.
pub(crate) const TOLERATES_LOST_QUEUE: u64 = 1 << (PUBLISH_NUMBER_BITS - 1);

/// Whether the publisher is told if the transient queues of a publish were lost with their node.
pub(crate) fn fails_with_lost_queue(publish: u64) -> bool {
    publish != 0 && publish & TOLERATES_LOST_QUEUE == 0
}
