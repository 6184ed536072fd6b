//! Describes the cluster to which this node may have to hand over its data.

use cluster::formation::Id;

/// A cluster that lists this node as a member or as a configured peer, although this node's data directory does not belong to it.
#[derive(Clone, Debug)]
pub struct FormerCluster {
    /// The member that connected.
    pub node: String,
    /// The cluster has a member with this node's name. Otherwise it may be newer than this node's data.
    pub is_member: bool,
    /// The cluster was recovered from the one that this node was about to join. This node has received no data.
    pub is_recovered: bool,
    /// This node has had peers in the cluster that it leaves, so it can have their messages.
    pub leaves_peers: bool,
    /// This node must leave its provisional cluster first. The founder of that cluster hands over the data.
    pub leaves_first: bool,
    pub(crate) id: Id,
    /// The names and addresses of its nodes.
    pub(crate) contacts: Vec<(Box<str>, Box<str>)>,
    pub(crate) has_met_peers: bool,
    /// The member that connected may have missed this node's removal.
    pub(crate) may_be_outdated: bool,
}
