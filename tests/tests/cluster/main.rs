//! Three nodes and more: what a cluster does beyond what a node does, and what it survives.
//!
//! One program for all of them: each program is linked by itself, with all that clients need.

mod alerts;
mod amqp10_links;
mod audit;
mod bad_blocks;
mod catch_up_and_repair;
mod clocks;
mod damage_of_clusters;
mod delayed_actions;
mod deleted_stream_files;
mod delivery_flow;
mod discarded;
mod disk_space;
mod erlang_cookie;
mod exchanges_of_clusters;
mod full_restart;
mod health;
mod kubernetes;
mod kubernetes_manifests;
mod long_durations;
mod maintenance;
mod management_of_clusters;
mod members;
mod messages_of_clusters;
mod mqtt;
mod one_history;
mod other_nodes;
mod outages;
mod partitions;
mod peer_discovery;
mod placement;
mod queues_of_clusters;
mod races;
mod recovery;
mod relaxed_validation;
mod shared_prefetch;
mod shovels_of_clusters;
mod stale_decisions;
mod stomp;
mod storage_limit;
mod streams_of_clusters;
mod three_nodes;
mod tls_between_nodes;
mod versions;
mod work_queues;
