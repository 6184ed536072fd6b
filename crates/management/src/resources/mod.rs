//! What is behind the paths.

pub(crate) mod auth;
pub(crate) mod bindings;
pub(crate) mod browse;
pub(crate) mod connections;
pub(crate) mod definitions;
pub(crate) mod delayed_messages;
pub(crate) mod exchanges;
pub(crate) mod features;
pub(crate) mod federation;
pub(crate) mod health;
pub(crate) mod message_actions;
pub(crate) mod messages;
pub(crate) mod mqtt;
pub(crate) mod nodes;
pub(crate) mod overview;
pub(crate) mod parameters;
pub(crate) mod permissions;
pub(crate) mod problems;
mod queue_details;
pub(crate) mod queues;
pub(crate) mod replicas;
pub(crate) mod shovels;
pub(crate) mod streams;
pub(crate) mod users;
pub(crate) mod vhosts;
pub(crate) mod work_queues;
