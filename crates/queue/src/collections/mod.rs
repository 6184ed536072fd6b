//! Containers whose memory per element stays small with millions of messages.

mod block_deque;
mod delta_queue;
mod interval_set;
mod sequence_map;
mod sorted_set;

pub(crate) use delta_queue::DeltaQueue;
pub(crate) use interval_set::IntervalSet;
pub(crate) use sequence_map::SequenceMap;
pub(crate) use sorted_set::SortedSet;
