//! Consensus: Raft groups over the node's write-ahead log, the inter-node protocol, and membership.
//!
//! This crate knows groups, entries and peers, but not queues, AMQP or a runtime. Its types are state machines that
//! take events and return actions. A driver (the broker or the simulator) owns the sockets, the clock and the log
//! writer. The Raft algorithm comes from the `raft` crate, and `group/` adds what that crate leaves to its user.
//!
//! # Groups
//!
//! A node is a member of the metadata group (0) and of one group per durable shard. Only a group's leader accepts
//! proposals ([`Node::propose`]). It sends an entry to its followers and its own disk in parallel. The entry is
//! *committed* when a majority has synced it. Every member then passes it to the application in log order, with its
//! location on disk ([`Event::Committed`]).
//!
//! A leader may deliver messages without a round trip while it holds the lease ([`LeaseTerm`], [`Node::lease_until`]).
//! `group/lease.rs` explains why no other leader can act meanwhile.
//!
//! # The driver
//!
//! The driver owns the [`Node`]. It calls a method for each pending input, calls [`Node::turn`] once, and performs the
//! returned actions.
//!
//! | Input | Call |
//! |---|---|
//! | [`Node::deadline`] is reached | [`Node::tick`] |
//! | A peer connects, disconnects or sends a message | [`Node::link_up`], [`Node::link_down`], [`Node::receive`] |
//! | The log reports a [`storage::Completion`] | [`Node::written`], [`Node::write_failed`] |
//! | The entries of a [`Fetch`] have been read | [`Node::fetched`] |
//! | The application proposes, applies or stores a snapshot | [`Node::propose`], [`Node::applied`], [`Node::compact`] |
//!
//! | Field of [`Outputs`] | Action |
//! |---|---|
//! | `sends` | Queue in the peer's [`link::Outbox`], in order; drop what does not fit |
//! | `events` | Pass to the groups' applications, in order |
//! | `fetches` | Call [`storage::Log::entries`] on another thread, then [`Node::fetched`] |
//! | `user` | Handle what a peer encoded with [`wire::encode_user`] |
//!
//! The node submits log writes itself. Time is a `Duration` on one monotonic clock, which is also used for leases.
//!
//! # The application
//!
//! `crates/simulator/src/process.rs` is a small, complete example.
//!
//! 1. Load the snapshot at index `applied` and open the group ([`GroupStart`]). A group of one elects itself
//!    immediately.
//! 2. On [`Event::Committed`], apply the entries and call [`Node::applied`]. After a restart, the entries that follow
//!    the snapshot arrive in the same way.
//! 3. On [`Event::Leading`], all entries of earlier terms have been passed on. Start proposing, and deliver while the
//!    lease holds. On [`Event::Following`], stop both. Clients resend uncommitted batches to the next leader, which
//!    deduplicates them by number.
//! 4. Periodically store a snapshot and call [`Node::compact`]. Keep some earlier entries, so that a follower can catch
//!    up after a short absence.
//! 5. On [`Event::SnapshotWanted`], send the snapshot in pieces. The receiver stores it next to its own and switches at
//!    [`Event::SnapshotInstalled`]. If it crashes in between, its log starts after the received snapshot, and it must
//!    open the group with that one.
//!
//! ```
//! use std::{path::Path, sync::{Arc, Mutex}, time::Duration};
//! use cluster::{Config, Configuration, Event, GroupStart, MemberId, Node};
//! use storage::{Completion, GroupId, Index, Log, LogOptions, Placed, SimFs, StorageError, Ticket, Written};
//! # use warrenmq_cluster as cluster;
//!
//! /// Collects the log writer's reports for the driver.
//! #[derive(Default)]
//! struct Reports(Mutex<Vec<(GroupId, Ticket, Vec<Placed>)>>);
//! impl Completion for Reports {
//!     fn written(&self, written: Written<'_>) {
//!         self.0.lock().unwrap().push((written.group, written.up_to, written.placed.to_vec()));
//!     }
//!     fn failed(&self, _: GroupId, _: Ticket, error: &StorageError) {
//!         panic!("{error}");
//!     }
//! }
//!
//! let identity = storage::Identity { node: [7; 16], cluster: [0; 16] };
//! let reports = Arc::new(Reports::default());
//! let completion = Arc::clone(&reports) as Arc<dyn Completion>;
//! let disk = Arc::new(SimFs::new(1));
//! let (log, mut writer, _) = Log::open(disk, Path::new("log"), identity, LogOptions::default(), completion)?;
//!
//! // A single node is a group of one.
//! let (me, group, mut now) = (MemberId::of(identity.node), GroupId(0), Duration::ZERO);
//! let bootstrap = Some(Configuration::of_voters([me]));
//! let start = GroupStart { group, applied: Index(0), bootstrap, accept_damage: false, force_sole_voter: false };
//! let mut node = Node::open(me, Config::default(), log, &[start], now)?;
//!
//! let mut applied = Vec::new();
//! while applied.is_empty() {
//!     now += Duration::from_millis(1);
//!     node.tick(now);
//!     for (group, event) in node.turn(now).events {
//!         match event {
//!             Event::Leading { .. } => _ = node.propose(group, bytes::Bytes::from_static(b"hello")).unwrap(),
//!             Event::Committed { entries, up_to } => {
//!                 applied.extend(entries.into_iter().map(|entry| entry.payload));
//!                 node.applied(group, up_to);
//!             }
//!             _ => {}
//!         }
//!     }
//!     // In the broker, the writer has its own thread.
//!     writer.turn();
//!     for (group, up_to, placed) in std::mem::take(&mut *reports.0.lock().unwrap()) {
//!         node.written(group, up_to, &placed, now);
//!     }
//! }
//! assert_eq!(applied, ["hello"]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Membership
//!
//! A member is a data directory, and its ID comes from the directory's UUID ([`MemberId::of`]). A node that loses its
//! disk is therefore a new member. [`Node::set_members`] sets the desired voters, and the leader adds new members as
//! learners first. A member whose log has lost acknowledged entries is detected ([`ClusterError::LogShortened`],
//! [`Fault::LostLog`]). It must stop and rejoin empty, as a new member.
//!
//! # Out of scope
//!
//! Sockets and tasks, the assignment of queues to groups, the forwarding of batches (which uses `user` messages), and
//! the contents of snapshots.

mod config;
mod error;
mod event;
pub mod formation;
mod group;
mod input;
pub mod link;
mod logger;
mod member;
mod node;
pub mod placement;
pub mod wire;

pub use config::{Config, scale_timeout};
pub use error::{ClusterError, ProposeError};
pub use event::{Committed, Event, Fault, Proposed, SnapshotId};
#[doc(hidden)]
pub use group::fuzz_records;
pub use group::{
    AckMark, AssignedReplicas, AwaitedVoters, EpochMembers, FIRST_INDEX, Fetch, GroupCounts, GroupStart, LeaseTerm,
    MAX_EPOCH, PROPOSED_TAG, Position, Removal, StartRisk, StoredEnd, TermStart, Tombstone, epoch_of, first_term,
    has_tombstone, stored_members,
};
pub use input::Malformed;
pub use member::{Configuration, ConfigurationChange, MAX_MEMBERS, MemberChange, MemberId};
pub use node::{GroupView, LockedGroup, Node, Outputs};
