//! The leader, the voters and the replicas of each shard.

use cluster::MemberId;
use durable::shard_group;
use inboxes::FeatureLevel;
use topology::{QueueRecord, ShardId};

use crate::context::ShardContext;

/// Where the queues of a shard are.
#[derive(Clone, Debug, Default)]
pub struct Place {
    /// The node that leads, if one is known.
    pub leader: Option<String>,
    /// The nodes that vote.
    pub members: Vec<String>,
    /// The voters that are running.
    pub online: Vec<String>,
    /// The number of voters. It includes removed members, which `members` cannot name.
    pub voter_count: usize,
    /// The shard has several voters, and those that run and have no frozen disk are a minority. It can still have a leader.
    pub needs_frozen_disk: bool,
}

impl Place {
    fn on(node: &str) -> Self {
        Self {
            leader: Some(node.to_owned()),
            members: vec![node.to_owned()],
            online: vec![node.to_owned()],
            voter_count: 1,
            needs_frozen_disk: false,
        }
    }
}

impl ShardContext {
    /// Whether reads of a shard use this node's files. During a rolling upgrade, every node has a replica and must use it.
    pub fn reads_locally(&self, shard: ShardId) -> bool {
        self.has_readable_replica(shard) || self.peers().has_member_known_below(FeatureLevel::PARTIAL_REPLICATION)
    }

    /// Like [`Self::reads_locally`], but also true for an outdated replica. A read after a passed barrier needs no more.
    pub fn has_replica(&self, shard: ShardId) -> bool {
        self.groups().has_current_replica(shard) || self.reads_locally(shard)
    }

    /// Whether a replica of this node is far behind its leader.
    pub fn has_outdated_replicas(&self) -> bool {
        self.table().shard_ids().any(|shard| self.outdated_replicas.contains(shard))
    }

    /// Whether this node has a replica of a shard that is not far behind its leader.
    pub(crate) fn has_readable_replica(&self, shard: ShardId) -> bool {
        self.groups().has_current_replica(shard) && !self.outdated_replicas.contains(shard)
    }

    /// Whether a record is that of a stream that this node reads from other nodes.
    pub fn is_remote_stream(&self, record: &QueueRecord) -> bool {
        record.id.is_stream() && record.location.shard().is_some_and(|shard| !self.reads_locally(shard))
    }

    /// The connected nodes with a replica of a shard, the leader first.
    pub fn connected_replicas(&self, shard: ShardId) -> Vec<MemberId> {
        let (leader, configuration) = (self.groups().leader(shard), self.groups().configuration(shard));
        let mut replicas = self.peers().connected();
        replicas.retain(|it| Some(*it) == leader || configuration.as_ref().is_none_or(|known| known.contains(*it)));
        replicas.sort_by_key(|member| Some(*member) != leader);
        replicas
    }

    /// The leader and the voters of a queue.
    pub fn places_of(&self, queue: &QueueRecord) -> (Option<String>, Vec<String>) {
        let place = self.place_of(queue);
        (place.leader, place.members)
    }

    /// Whether a queue has a running leader.
    pub fn has_leader(&self, queue: &QueueRecord) -> bool {
        let Some(shard) = queue.location.shard() else {
            let place = self.place_of(queue);
            return place.leader.is_some_and(|leader| place.online.contains(&leader));
        };
        let peers = self.peers();
        self.groups().leader(shard).is_some_and(|leader| leader == peers.me() || peers.connected().contains(&leader))
    }

    fn place_of(&self, queue: &QueueRecord) -> Place {
        match queue.location.shard() {
            Some(shard) => self.place_of_shard(shard),
            None => self.memory_places().into_iter().nth(self.slot(queue).index()).unwrap_or_default(),
        }
    }

    /// The place of a durable shard. The names are sorted.
    pub fn place_of_shard(&self, shard: ShardId) -> Place {
        let (peers, connected) = (self.peers(), self.peers().connected());
        let voters = self.membership().configuration(shard_group(shard)).voters;
        let voter_count = voters.len();
        let mut voters: Vec<_> =
            voters.into_iter().filter_map(|voter| Some((peers.member_name(voter)?, voter))).collect();
        voters.sort_unstable();
        let online = voters.iter().filter(|(_, voter)| *voter == peers.me() || connected.contains(voter));
        Place {
            // A node that is leaving is no longer a member.
            leader: self.groups().leader(shard).and_then(|it| peers.any_name(it)),
            online: online.map(|(name, _)| name.clone()).collect(),
            members: voters.into_iter().map(|(name, _)| name).collect(),
            voter_count,
            needs_frozen_disk: voter_count > 1 && self.membership().needs_frozen_disk(shard_group(shard)),
        }
    }

    /// The place of each shard, by slot.
    pub fn places(&self) -> Vec<Place> {
        let mut places = self.memory_places();
        for (slot, place) in self.table().slots().zip(&mut places) {
            if let Some(shard) = self.table().shard_id(slot) {
                *place = self.place_of_shard(shard);
            }
        }
        places
    }

    /// Like [`Self::places`], with empty places for the durable shards.
    fn memory_places(&self) -> Vec<Place> {
        let (table, peers) = (self.table(), self.peers());
        let mut places = vec![Place::default(); table.slots().len()];
        places[..table.memory_slots().len()].fill(Place::on(&peers.own_record().name));
        for (slot, owner) in table.remote_owners() {
            places[slot.index()] = Place::on(&peers.name_of(owner).unwrap_or_default());
        }
        places
    }
}
