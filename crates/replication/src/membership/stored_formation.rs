//! Stores the state of cluster formation, whose rules are in [`cluster::formation`].
//!
//! | bytes of the snapshot `cluster` | field |
//! |---|---|
//! | 1 | 1: agreed to a proposed cluster; 2: founded it; 3: joined it; 4: recovery from a lost majority is pending; 5: recovered |
//! | .. | 1 and 2: the agreement. 3: the cluster ID, then names and addresses of its nodes, each with a length (1). 4 and 5: the cluster ID, then the IDs that the cluster had before |

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster::formation::{Action, Agreement, Announcement, Formation, Founder, GRACE, Id, Standing};
use cluster::{ClusterError, Configuration, MemberId};
use durable::METADATA;
use parking_lot::Mutex;
use storage::{Log, Snapshots, StorageError};

use crate::peers::Peers;
use crate::settings::ClusterSettings;
use crate::start_error::StartError;
use crate::wire::NodeMessage;

pub(crate) const NAME: &str = "cluster";
const AGREED: u8 = 1;
const FOUNDED: u8 = 2;
const JOINED: u8 = 3;
const RECOVERING: u8 = 4;
const RECOVERED: u8 = 5;
/// Former cluster IDs that are remembered, one for each recovery. Nodes with an older ID are refused without an explanation.
const MAX_FORMER_IDS: usize = 16;
/// The most agreements of other nodes that are kept. There is usually one, or two after a failed attempt.
const MAX_AGREEMENTS: usize = 16;
/// How often a forming node checks for its next action.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The cluster that this node belongs to, or its progress in forming one.
pub struct StoredFormation {
    own: Founder,
    /// The names of the configured founders.
    list: Vec<String>,
    snapshots: Snapshots,
    /// A change of cluster is on disk before it appears here.
    state: Mutex<State>,
    /// The agreements of other nodes. They can name this node as a founder before it has agreed itself.
    agreements: Mutex<Vec<Agreement>>,
    /// A pending request from [`Self::form_without_peers`].
    may_found_alone: AtomicBool,
    /// The last peer that has announced a cluster of which it is the only founder, and that cluster.
    sole_founder: Mutex<Option<(String, Id)>>,
}

enum State {
    Forming(Formation),
    /// `founders` are the initial voters of all groups. The list is empty on a node that joined later.
    Member {
        cluster: Id,
        founders: Vec<Founder>,
        /// The members at the time when this node joined.
        contacts: Contacts,
    },
    /// The sole survivor of a cluster that lost its majority.
    Recovered {
        cluster: Id,
        /// The IDs that the former members still have, newest first.
        former: Vec<Id>,
        /// The former members have not been removed from the Raft groups and the metadata yet.
        is_pending: bool,
    },
}

/// Nodes by name, with their addresses.
pub(crate) type Contacts = Vec<(Box<str>, Box<str>)>;

/// Makes the node of a new data directory join a cluster when it starts.
///
/// # Errors
/// The record cannot be written.
pub fn store_joined(snapshots: &Snapshots, cluster: Id, contacts: &Contacts) -> Result<(), StorageError> {
    let mut bytes = [&[JOINED], &cluster[..]].concat();
    for text in contacts.iter().flat_map(|(name, address)| [name, address]) {
        bytes.push(u8::try_from(text.len()).expect("names and addresses are short"));
        bytes.extend_from_slice(text.as_bytes());
    }
    snapshots.store(NAME, &[bytes.into()]).map(drop)
}

/// Makes a node the sole founder of a cluster.
///
/// # Errors
/// The record cannot be written.
pub fn found_alone(snapshots: &Snapshots, name: &str, node: Id) -> Result<(), StorageError> {
    let agreement = Agreement::of(vec![Founder { name: name.to_owned(), node }]);
    snapshots.store(NAME, &[[&[FOUNDED], &agreement.encode()[..]].concat().into()]).map(drop)
}

/// Whether the node has founded a cluster. It has had a log since then.
#[must_use]
pub fn is_founded(snapshots: &Snapshots) -> bool {
    snapshots.load(NAME).ok().flatten().is_some_and(|loaded| loaded.contents.first() == Some(&FOUNDED))
}

/// Quarantines the record if all its generations are corrupt. It then counts as missing.
///
/// # Errors
/// The files cannot be read or renamed.
pub fn quarantine_if_corrupt(snapshots: &Snapshots) -> Result<(), StorageError> {
    match snapshots.load(NAME) {
        Err(error @ StorageError::Damaged(_)) => {
            tracing::error!(%error, "cluster membership record is corrupt; quarantining it");
            snapshots.set_aside(NAME)
        }
        loaded => loaded.map(drop),
    }
}

fn store_recovered(snapshots: &Snapshots, kind: u8, cluster: Id, former: &[Id]) -> Result<(), StorageError> {
    let record = [Bytes::from([&[kind], &cluster[..], former.as_flattened()].concat())];
    // A corrupt snapshot falls back to the previous one, which must not undo or repeat the recovery.
    snapshots.store(NAME, &record)?;
    snapshots.store(NAME, &record).map(drop)
}

fn read_recovered(bytes: &[u8], is_pending: bool) -> Option<State> {
    let ([cluster, former @ ..], []) = bytes.as_chunks() else { return None };
    Some(State::Recovered { cluster: *cluster, former: former.to_vec(), is_pending })
}

fn read_joined(bytes: &[u8]) -> Option<State> {
    let (cluster, mut rest) = bytes.split_first_chunk()?;
    let mut text = || {
        let (&length, after) = rest.split_first()?;
        let (text, after) = after.split_at_checked(length.into())?;
        rest = after;
        Some(Box::from(std::str::from_utf8(text).ok()?))
    };
    let mut contacts = Vec::new();
    while let Some(name) = text() {
        contacts.push((name, text()?));
    }
    Some(State::Member { cluster: *cluster, founders: Vec::new(), contacts })
}

impl StoredFormation {
    /// Loads the stored state.
    ///
    /// # Errors
    /// The record is corrupt, or is from a later release.
    pub fn load(settings: &ClusterSettings, node: Id, snapshots: Snapshots) -> Result<Self, StorageError> {
        let own = Founder { name: settings.name.clone(), node };
        let list = match &settings.founder {
            Some(founder) => vec![founder.clone()],
            None => settings.peers.iter().map(|(name, _)| name.clone()).collect(),
        };
        let formation = |agreement| {
            State::Forming(Formation::new(own.clone(), list.clone(), agreement).with_delay(formation_delay(settings)))
        };
        let damaged = || StorageError::damaged("snapshots/cluster", 0, "the cluster membership record is unreadable");
        let state = match snapshots.load(NAME)? {
            None => formation(None),
            Some(loaded) => match loaded.contents.split_first() {
                Some((&AGREED, rest)) => formation(Some(Agreement::decode(rest).map_err(|_| damaged())?)),
                Some((&FOUNDED, rest)) => founded(&Agreement::decode(rest).map_err(|_| damaged())?),
                Some((&JOINED, rest)) => read_joined(rest).ok_or_else(damaged)?,
                Some((&kind @ (RECOVERING | RECOVERED), rest)) => {
                    read_recovered(rest, kind == RECOVERING).ok_or_else(damaged)?
                }
                _ => return Err(damaged()),
            },
        };
        let (state, may_found_alone) = (Mutex::new(state), AtomicBool::new(false));
        let (agreements, sole_founder) = Default::default();
        Ok(Self { own, list, snapshots, state, agreements, may_found_alone, sole_founder })
    }

    /// Restores a lost record from its previous generation, or from `log` if the node is the only member. A node that has Raft state
    /// must not take part in formation again, because it could bring that state into another cluster.
    ///
    /// # Errors
    /// The record is lost and cannot be restored.
    pub fn restore_if_lost(&self, log: &Log) -> Result<(), StartError> {
        let members = cluster::stored_members(log, METADATA)?.unwrap_or_default().members();
        let standing = match &*self.state.lock() {
            State::Forming(formation) if !members.is_empty() => formation.announcement().standing,
            _ => return Ok(()),
        };
        let agreement = match standing {
            Standing::Agreed(agreement) => agreement,
            _ if members == [MemberId::of(self.own.node)] => Agreement::of(vec![self.own.clone()]),
            _ => {
                let lost = "the cluster membership record is missing";
                return Err(StorageError::damaged("snapshots/cluster", 0, lost).into());
            }
        };
        tracing::warn!("cluster membership record is lost; restoring it");
        Ok(self.act(Action::Begin(agreement))?)
    }

    /// The cluster ID; zeros during formation.
    pub fn cluster_id(&self) -> Id {
        match &*self.state.lock() {
            State::Forming(_) => [0; 16],
            State::Member { cluster, .. } | State::Recovered { cluster, .. } => *cluster,
        }
    }

    /// The IDs that the cluster had before this node recovered it from a lost majority.
    pub fn former_ids(&self) -> Vec<Id> {
        match &*self.state.lock() {
            State::Recovered { former, .. } => former.clone(),
            _ => Vec::new(),
        }
    }

    /// The cluster ID of the other members. A pending recovery has replaced it on this node.
    pub fn cluster_id_of_members(&self) -> Id {
        self.former_ids().first().copied().filter(|_| self.is_recovering()).unwrap_or_else(|| self.cluster_id())
    }

    /// Whether this node must make itself the only member before it admits other nodes.
    pub fn is_recovering(&self) -> bool {
        matches!(&*self.state.lock(), State::Recovered { is_pending: true, .. })
    }

    /// Makes the next start of this stopped node a recovery. The new cluster ID keeps the former members from replicating with it.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn begin_recovery(self, new_id: Id) -> Result<(), StorageError> {
        // The ID is unknown if the record was lost. No other node has that of a pending recovery.
        let current = (!self.is_forming() && !self.is_recovering()).then(|| self.cluster_id());
        let former: Vec<Id> = current.into_iter().chain(self.former_ids()).take(MAX_FORMER_IDS).collect();
        store_recovered(&self.snapshots, RECOVERING, new_id, &former)
    }

    /// Records that this node has become the only member. Other nodes can join from now on.
    ///
    /// # Errors
    /// The record cannot be written.
    pub(crate) fn end_recovery(&self) -> Result<(), StorageError> {
        let (cluster, former) = (self.cluster_id(), self.former_ids());
        store_recovered(&self.snapshots, RECOVERED, cluster, &former)?;
        *self.state.lock() = State::Recovered { cluster, former, is_pending: false };
        Ok(())
    }

    /// Whether there is no cluster yet.
    pub fn is_forming(&self) -> bool {
        matches!(&*self.state.lock(), State::Forming(_))
    }

    /// Whether this node is the only one of its cluster, as far as its log remembers.
    ///
    /// # Errors
    /// The log's record cannot be read.
    pub fn is_alone(&self, log: &Log) -> Result<bool, ClusterError> {
        let members = cluster::stored_members(log, METADATA)?;
        Ok(self.is_recovering() || members.map_or(self.founders().len(), |members| members.members().len()) == 1)
    }

    /// The nodes that founded the cluster, if this is one of them.
    pub fn founders(&self) -> Vec<(MemberId, String)> {
        match &*self.state.lock() {
            State::Forming(_) => Vec::new(),
            State::Member { founders, .. } => {
                founders.iter().map(|founder| (MemberId::of(founder.node), founder.name.clone())).collect()
            }
            State::Recovered { .. } => vec![(MemberId::of(self.own.node), self.own.name.clone())],
        }
    }

    /// Nodes that are known from the time when this one joined the cluster.
    pub fn contacts(&self) -> Contacts {
        match &*self.state.lock() {
            State::Forming(_) | State::Recovered { .. } => Vec::new(),
            State::Member { contacts, .. } => contacts.clone(),
        }
    }

    /// The cluster that another node announces as its own.
    pub(crate) fn announced_cluster(announcement: &Bytes) -> Option<Id> {
        // The link has authenticated the sender.
        let sender = announcement.get(1..17)?.try_into().ok()?;
        match Announcement::decode(announcement, sender).ok()?.standing {
            Standing::Member(cluster) => Some(cluster),
            _ => None,
        }
    }

    /// Passes this node's formation state to `send`. The state cannot change meanwhile, so an outdated one never follows its successor.
    pub(crate) fn announce<R>(&self, send: impl FnOnce(NodeMessage) -> R) -> R {
        let state = self.state.lock();
        let announcement = match &*state {
            State::Forming(formation) => formation.announcement(),
            State::Member { cluster, .. } | State::Recovered { cluster, .. } => {
                let blank = Formation::new(self.own.clone(), self.list.clone(), None).announcement();
                Announcement { standing: Standing::Member(*cluster), ..blank }
            }
        };
        send(NodeMessage::Formation(announcement.encode().into()))
    }

    /// Handles another node's announcement. Returns `false` if it is malformed.
    pub(crate) fn receive(&self, from: Id, announcement: &Bytes) -> bool {
        let Ok(announcement) = Announcement::decode(announcement, from) else { return false };
        if let Standing::Agreed(agreement) = &announcement.standing {
            let mut agreements = self.agreements.lock();
            if !agreements.contains(agreement) && agreements.len() < MAX_AGREEMENTS {
                agreements.push(agreement.clone());
            }
        }
        if let Standing::Member(cluster) = announcement.standing
            // A node of another cluster also announces itself before it closes the link.
            && [cluster, [0; 16]].contains(&self.cluster_id())
            && Agreement::of(vec![announcement.founder.clone()]).cluster == cluster
        {
            *self.sole_founder.lock() = Some((announcement.founder.name.clone(), cluster));
        }
        if let State::Forming(formation) = &mut *self.state.lock() {
            formation.heard(announcement);
        }
        true
    }

    pub(crate) fn link_down(&self, node: Id) {
        if let State::Forming(formation) = &mut *self.state.lock() {
            formation.lost(node);
        }
    }

    /// Waits until this node is in a cluster. Returns the initial voters of its groups, which are empty for a joining node.
    ///
    /// # Errors
    /// The record cannot be written.
    pub(crate) async fn wait(&self, peers: &Peers) -> Result<Configuration, StorageError> {
        loop {
            let is_alone = self.may_found_alone.swap(false, Ordering::Relaxed) && peers.connected().is_empty();
            let action = match &mut *self.state.lock() {
                State::Member { founders, .. } => {
                    return Ok(Configuration::of_voters(founders.iter().map(|founder| MemberId::of(founder.node))));
                }
                State::Recovered { .. } => return Ok(Configuration::of_voters([peers.me()])),
                State::Forming(formation) => {
                    formation.poll(peers.now()).or_else(|| is_alone.then(|| self.begin_alone(formation))?)
                }
            };
            if let Some(action) = action {
                self.act(action)?;
                self.announce(|state| peers.broadcast(&state));
            } else {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Makes this node the only founder, unless it has agreed to another cluster.
    fn begin_alone(&self, formation: &mut Formation) -> Option<Action> {
        if formation.announcement().standing != Standing::Free {
            return None;
        }
        let agreement = Agreement::of(vec![self.own.clone()]);
        // A peer that connects before the record is stored must not propose a cluster that includes this node.
        formation.agreed(agreement.clone());
        Some(Action::Begin(agreement))
    }

    /// Makes a new node create the cluster without a majority of its listed peers. The request lapses if a peer is
    /// connected. The caller must have established that no peer is running, or two clusters can result.
    pub fn form_without_peers(&self) {
        self.may_found_alone.store(true, Ordering::Relaxed);
    }

    /// Whether [`Self::form_without_peers`] has created the cluster. A node without a list stores an agreement before it founds its
    /// cluster, so its record has a later generation.
    pub fn is_formed_without_peers(&self) -> bool {
        let record = self.snapshots.load(NAME).ok().flatten();
        record.is_some_and(|record| record.generation == 1 && record.contents.first() == Some(&FOUNDED))
    }

    /// The node that has created this cluster alone: this node after [`Self::form_without_peers`], or a peer that has connected in
    /// this run. A recovered cluster has none.
    pub(crate) fn sole_founder(&self) -> Option<String> {
        let peer = self.sole_founder.lock().clone();
        let peer = peer.filter(|(_, cluster)| *cluster == self.cluster_id());
        peer.map(|(name, _)| name).or_else(|| self.is_formed_without_peers().then(|| self.own.name.clone()))
    }

    /// What the founders of a cluster agreed to, if this node is one of them.
    fn founders_of(&self, cluster: Id) -> Option<Agreement> {
        let agreements = self.agreements.lock();
        agreements.iter().find(|it| it.cluster == cluster && it.founders.contains(&self.own)).cloned()
    }

    fn act(&self, action: Action) -> Result<(), StorageError> {
        let store = |kind: u8, rest: &[u8]| self.snapshots.store(NAME, &[[&[kind], rest].concat().into()]);
        match action {
            Action::Agree(agreement) => {
                store(AGREED, &agreement.encode())?;
                if let State::Forming(formation) = &mut *self.state.lock() {
                    formation.agreed(agreement);
                }
            }
            Action::Begin(agreement) => {
                store(FOUNDED, &agreement.encode())?;
                let names: Vec<&str> = agreement.founders.iter().map(|founder| founder.name.as_str()).collect();
                tracing::info!(nodes = names.join(", "), "cluster formed");
                *self.state.lock() = founded(&agreement);
            }
            Action::Join(cluster) if self.founders_of(cluster).is_some() => {
                let agreement = self.founders_of(cluster).expect("the entry was found above");
                return self.act(Action::Begin(agreement));
            }
            Action::Join(cluster) => {
                store(JOINED, &cluster)?;
                tracing::info!("found an existing cluster; requesting to join it");
                *self.state.lock() = State::Member { cluster, founders: Vec::new(), contacts: Vec::new() };
            }
            Action::StartOver(cluster) => {
                // The agreed cluster can no longer form, and this node has no data in it.
                self.snapshots.remove(NAME)?;
                // The members do not repeat their announcements, so a new formation would wait forever.
                return self.act(Action::Join(cluster));
            }
        }
        Ok(())
    }
}

/// A node without peers has listened for its cluster before its start. A sole founder also needs time to contact its peers.
fn formation_delay(settings: &ClusterSettings) -> Duration {
    let configured = Duration::from_millis(settings.formation_delay_ms);
    match settings.founder {
        _ if settings.peers.len() <= 1 => Duration::ZERO,
        Some(_) => configured.max(GRACE),
        None => configured,
    }
}

fn founded(agreement: &Agreement) -> State {
    State::Member { cluster: agreement.cluster, founders: agreement.founders.clone(), contacts: Vec::new() }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_node_that_has_agreed_to_another_cluster_joins_the_existing_one() {
        let snapshots = Snapshots::open(Arc::new(storage::SimFs::new(1)), "snapshots".as_ref(), [7; 16]).unwrap();
        let load = || StoredFormation::load(&ClusterSettings::alone("a"), [7; 16], snapshots.clone()).unwrap();
        let formation = load();
        formation.act(Action::Agree(Agreement::of(vec![formation.own.clone()]))).unwrap();
        formation.act(Action::StartOver([9; 16])).unwrap();
        assert_eq!((formation.cluster_id(), load().cluster_id()), ([9; 16], [9; 16]));
    }

    #[test]
    fn a_recovery_record_has_a_stable_format() {
        let snapshots = Snapshots::open(Arc::new(storage::SimFs::new(1)), "snapshots".as_ref(), [7; 16]).unwrap();
        let load = || StoredFormation::load(&ClusterSettings::alone("a"), [7; 16], snapshots.clone());
        let stored = || snapshots.load(NAME).unwrap().unwrap().contents.to_vec();
        store_joined(&snapshots, [1; 16], &Vec::new()).unwrap();

        load().unwrap().begin_recovery([2; 16]).unwrap();
        assert_eq!(stored(), [&[4][..], &[2; 16], &[1; 16]].concat());
        assert!(load().unwrap().is_recovering());
        load().unwrap().begin_recovery([9; 16]).unwrap();
        assert_eq!(stored(), [&[4][..], &[9; 16], &[1; 16]].concat(), "no other node has the ID of a pending recovery");
        load().unwrap().begin_recovery([2; 16]).unwrap();
        load().unwrap().end_recovery().unwrap();
        load().unwrap().begin_recovery([3; 16]).unwrap();
        load().unwrap().end_recovery().unwrap();
        assert_eq!(stored(), [&[5][..], &[3; 16], &[2; 16], &[1; 16]].concat());
        let recovered = load().unwrap();
        assert!(!recovered.is_recovering());
        assert_eq!((recovered.cluster_id(), recovered.former_ids()), ([3; 16], vec![[2; 16], [1; 16]]));

        snapshots.store(NAME, &[Bytes::from_static(&[5; 20])]).unwrap();
        assert!(load().is_err(), "a truncated ID is corruption");
    }
}
