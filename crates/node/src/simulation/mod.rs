//! Clusters of whole nodes on one thread: this crate as it is, with all its tasks, over disks in memory that lose what was not synced, connections
//! that stall and break, and clocks that the story has in its hand.
//!
//! [`run`] tells the story of a seed: a cluster of one or three nodes is formed and queues are declared, then there are some seconds of trouble for nodes and
//! clients, in which the cluster may grow to five or be restarted node by node, then calm; it panics if a client was promised something that is not so, or if the cluster does not come back. The same seed is the same story. What may
//! happen is in `trouble.rs`, what clients do in `client.rs` and `scripts.rs`, what must hold in `checker.rs`. Below the links and the log's threads nothing is made up:
//! `wire.rs` has the network's place, `storage::SimFs` the disk's.

mod catch_up_and_repair;
mod changes_of_leader;
mod checker;
mod client;
mod held_back;
mod replicas;
mod scripts;
mod story;
mod tests;
mod trials;
mod trouble;
mod wire;
mod world;
