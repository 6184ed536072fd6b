//! The leader and the voters of each shard, by node name.

use cluster::MemberId;
use topology::QueueRecord;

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
}

impl Place {
    fn on(node: &str) -> Self {
        Self { leader: Some(node.to_owned()), members: vec![node.to_owned()], online: vec![node.to_owned()] }
    }
}

impl ShardContext {
    /// The leader and the voters of a queue.
    pub fn places_of(&self, queue: &QueueRecord) -> (Option<String>, Vec<String>) {
        let place = self.place_of(queue);
        (place.leader, place.members)
    }

    /// Whether a queue has a running leader.
    pub fn has_leader(&self, queue: &QueueRecord) -> bool {
        let place = self.place_of(queue);
        place.leader.is_some_and(|leader| place.online.contains(&leader))
    }

    fn place_of(&self, queue: &QueueRecord) -> Place {
        self.places().into_iter().nth(self.slot(queue).index()).unwrap_or_default()
    }

    /// The place of each shard, by slot.
    pub fn places(&self) -> Vec<Place> {
        let (table, peers, nodes) = (self.table(), self.peers(), self.membership().nodes());
        let name_of = |member: MemberId| nodes.iter().find(|node| node.member == member).map(|node| node.name.clone());
        let mut places = vec![Place::default(); table.slots().len()];
        places[..table.memory_slots().len()].fill(Place::on(&peers.own_record().name));
        for shard in self.table().shard_ids() {
            let Some(view) = self.groups().status(shard) else {
                // A node without a replica knows only the leader.
                let leader = self.groups().leader(shard).and_then(name_of);
                places[table.durable_slot(shard).index()] = leader.as_deref().map(Place::on).unwrap_or_default();
                continue;
            };
            let members = nodes.iter().filter(|node| view.configuration.voters.contains(&node.member));
            places[table.durable_slot(shard).index()] = Place {
                leader: view.leader.and_then(name_of),
                members: members.clone().map(|node| node.name.clone()).collect(),
                online: members.filter(|node| node.is_running).map(|node| node.name.clone()).collect(),
            };
        }
        for (slot, owner) in table.remote_owners() {
            places[slot.index()] = Place::on(&peers.name_of(owner).unwrap_or_default());
        }
        places
    }
}
