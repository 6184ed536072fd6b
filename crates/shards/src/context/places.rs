//! Which node leads the queues of a shard, and which nodes have them.

use cluster::MemberId;
use durable::shard_group;
use topology::QueueRecord;

use crate::shards::Shards;

/// Where the queues of a shard are.
#[derive(Clone, Debug, Default)]
pub struct Place {
    /// The node that leads, if one is known.
    pub leader: Option<String>,
    /// The nodes that vote.
    pub members: Vec<String>,
    /// Those of them that run.
    pub online: Vec<String>,
}

impl Place {
    fn on(node: &str) -> Self {
        Self { leader: Some(node.to_owned()), members: vec![node.to_owned()], online: vec![node.to_owned()] }
    }
}

impl Shards {
    /// The node that leads a queue, and those that have it.
    pub fn places_of(&self, queue: &QueueRecord) -> (Option<String>, Vec<String>) {
        let place = self.place_of(queue);
        (place.leader, place.members)
    }

    /// Whether a node that runs leads a queue.
    pub fn has_leader(&self, queue: &QueueRecord) -> bool {
        let place = self.place_of(queue);
        place.leader.is_some_and(|leader| place.online.contains(&leader))
    }

    fn place_of(&self, queue: &QueueRecord) -> Place {
        self.places().into_iter().nth(queue.shard as usize).unwrap_or_default()
    }

    /// The place of each shard, in their order.
    pub fn places(&self) -> Vec<Place> {
        let count = self.shard_count() as usize;
        let cluster = self.cluster();
        let nodes = cluster.nodes();
        let name_of = |member: MemberId| nodes.iter().find(|node| node.member == member).map(|node| node.name.clone());
        let mut places = vec![Place::default(); count];
        places[..self.local_shard_count() as usize].fill(Place::on(&cluster.own_record().name));
        for shard in 0..self.settings().durable_shards {
            let Some(view) = cluster.view(shard_group(shard)) else { continue };
            let members = nodes.iter().filter(|node| view.configuration.voters.contains(&node.member));
            places[self.durable_shard(shard) as usize] = Place {
                leader: view.leader.and_then(name_of),
                members: members.clone().map(|node| node.name.clone()).collect(),
                online: members.filter(|node| node.is_running).map(|node| node.name.clone()).collect(),
            };
        }
        for peer in cluster.peers() {
            if let Some(place) = places.get_mut(cluster.transient_shard_of(peer.member) as usize) {
                *place = Place::on(&peer.name);
            }
        }
        places
    }
}
