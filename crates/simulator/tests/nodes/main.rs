//! The node simulator: runs clusters of complete nodes on one thread, with simulated disks, networks and clocks. Its clients drive the
//! production [`session::Session`].
//!
//! [`scenario::run`] executes the scenario of one seed. A cluster of one or three nodes forms, and clients work during a few seconds of
//! injected faults. The cluster may grow to five nodes or restart node by node. The run panics if a guarantee is violated or the
//! cluster does not recover. A seed always produces the same run.
//!
//! | module | content |
//! |---|---|
//! | `world`, `wire`, `faults` | hosts, inter-node connections and injected faults |
//! | `connection`, `client`, `scripts` | sessions, random clients and scripted clients |
//! | `shard_client` | a client that bypasses the session |
//! | `checker`, `replicas`, `move_checker` | the invariants |
//! | `scenario`, `seeds` | the run of one seed, and the tests that run many |
//! | `partial_replication` | replicas that open and close |
//! | `scaling` | nodes that join, shrink or stay away; added shards, a standby, and the recovery of a shard |
//! | `trials`, `changes_of_leader`, `held_back`, `catch_up_and_repair` | tests that inject a fault at a specific moment |

mod append_batching;
mod catch_up_and_repair;
mod changes_of_leader;
mod checker;
mod client;
mod connection;
mod faults;
mod held_back;
mod move_checker;
mod partial_replication;
mod replicas;
mod scaling;
mod scenario;
mod scripts;
mod seeds;
mod shard_client;
mod trials;
mod wire;
mod world;
