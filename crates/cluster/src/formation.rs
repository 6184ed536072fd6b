//! Cluster formation: the nodes of a configured list agree, once, on the first members.
//!
//! Each node sends its state in an [`Announcement`] to every connected node. A node without a cluster accepts one [`Agreement`]:
//!
//! - Its own proposal, which names itself and all connected nodes of the list. It proposes only if they are a majority of the list, have
//!   the same list, and have neither a cluster nor an agreement. The node with the first name proposes, after its
//!   [delay](Formation::with_delay). It waits at least [`GRACE`] while the list is incomplete.
//! - The agreement of another node, if it names this node as a founder.
//!
//! A node stores its agreement ([`Action::Agree`]) before it announces it. The cluster exists when a majority of the list has the same
//! agreement, and the nodes then open their groups ([`Action::Begin`]). Two majorities of one list share a node, so at most one cluster
//! forms. A late node, or one with an empty disk, joins that cluster ([`Action::Join`]). A node that has agreed to a different cluster
//! has no data yet, and discards its agreement before it joins ([`Action::StartOver`]).
//!
//! If the list has one name, that node forms the cluster and all others join it. The caller can also let a node of a longer list
//! begin alone, outside these rules, once it has established that no other listed node is running.
//!
//! A node that already has its groups skips formation. An existing cluster restarts from its logs, in any order.

use std::{collections::BTreeMap, time::Duration};

use sha2::{Digest, Sha256};

use crate::{
    input::{Input, Malformed},
    member::MAX_MEMBERS,
};

/// UUID of a node or a cluster.
pub type Id = [u8; 16];

/// How long the proposer waits for the other nodes once it has a majority. They then need no membership change to join.
pub const GRACE: Duration = Duration::from_secs(3);

const VERSION: u8 = 1;
const MAX_NAME_BYTES: usize = 255;

/// A first member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Founder {
    /// Its name in the list.
    pub name: String,
    /// Its UUID.
    pub node: Id,
}

/// The cluster that a node has agreed to form. The node stores it, and adopts the cluster's ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Agreement {
    /// The cluster's ID.
    pub cluster: Id,
    /// Its first members, sorted by name.
    pub founders: Vec<Founder>,
}

/// A node's formation state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It has no cluster.
    Free,
    /// It has an agreement, and does not know yet whether a majority has the same.
    Agreed(Agreement),
    /// It is a member of this cluster.
    Member(Id),
}

/// The state that a node sends to the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// The sender.
    pub founder: Founder,
    /// The digest of its configured node list.
    pub list: [u8; 32],
    /// Its formation state.
    pub standing: Standing,
}

/// The caller's next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Store this durably, and call [`Formation::agreed`].
    Agree(Agreement),
    /// The cluster exists. Open the groups with these members, and store this node's membership. This ends formation.
    Begin(Agreement),
    /// A cluster exists without this node. Open the groups without members, and wait to be added. This ends formation.
    Join(Id),
    /// A different cluster has formed. Discard the stored agreement, and continue as for [`Action::Join`].
    StartOver(Id),
}

/// A node that has no groups yet.
#[derive(Debug)]
pub struct Formation {
    own: Founder,
    /// The configured names, sorted.
    list: Vec<String>,
    /// The digest of `list`.
    digest: [u8; 32],
    standing: Standing,
    /// The latest announcement of each connected node.
    heard: BTreeMap<Id, Announcement>,
    /// When a majority of the list became ready for a proposal.
    majority_since: Option<Duration>,
    /// The caller has received [`Action::Agree`], and has not stored the agreement yet.
    asked: bool,
    /// See [`Self::with_delay`].
    delay: Duration,
}

impl Formation {
    /// Starts formation. The node's own name is added to the list. `agreement` is the one that it stored before a restart.
    pub fn new(own: Founder, mut list: Vec<String>, agreement: Option<Agreement>) -> Formation {
        if !list.contains(&own.name) {
            list.push(own.name.clone());
        }
        list.sort_unstable();
        list.dedup();
        let digest = digest(list.iter().map(String::as_bytes));
        let standing = agreement.map_or(Standing::Free, Standing::Agreed);
        Formation {
            own,
            list,
            digest,
            standing,
            heard: BTreeMap::new(),
            majority_since: None,
            asked: false,
            delay: Duration::ZERO,
        }
    }

    /// Delays this node's proposal even if the list is complete. The listed nodes may have lost their disks, and belong to a cluster that
    /// has further members. Those need time to connect.
    #[must_use]
    pub fn with_delay(mut self, delay: Duration) -> Formation {
        self.delay = delay;
        self
    }

    /// The announcement for every connected node. Send it again whenever it changes.
    pub fn announcement(&self) -> Announcement {
        Announcement { founder: self.own.clone(), list: self.digest, standing: self.standing.clone() }
    }

    /// Records the announcement of another node.
    pub fn heard(&mut self, announcement: Announcement) {
        self.heard.insert(announcement.founder.node, announcement);
    }

    /// Forgets a node whose connection has closed.
    pub fn lost(&mut self, node: Id) {
        self.heard.remove(&node);
    }

    /// Reports that the agreement of [`Action::Agree`] is on disk.
    pub fn agreed(&mut self, agreement: Agreement) {
        self.standing = Standing::Agreed(agreement);
        self.asked = false;
    }

    /// Returns the next step, if one is due.
    pub fn poll(&mut self, now: Duration) -> Option<Action> {
        if let Some(cluster) = self.others(|other| match &other.standing {
            Standing::Member(cluster) => Some(*cluster),
            _ => None,
        }) {
            return Some(match &self.standing {
                Standing::Agreed(agreement) if agreement.cluster == cluster => Action::Begin(agreement.clone()),
                Standing::Agreed(_) => Action::StartOver(cluster),
                _ => Action::Join(cluster),
            });
        }
        match &self.standing {
            Standing::Agreed(agreement) => {
                let same = self.heard.values().filter(|other| {
                    matches!(&other.standing, Standing::Agreed(theirs) if theirs == agreement)
                        && self.list.contains(&other.founder.name)
                });
                let enough = self.is_majority(1 + same.count());
                enough.then(|| Action::Begin(agreement.clone()))
            }
            Standing::Free if !self.asked => {
                let agreement = self.agreement_of_another().or_else(|| self.proposal(now))?;
                self.asked = true;
                Some(Action::Agree(agreement))
            }
            _ => None,
        }
    }

    fn others<T>(&self, see: impl FnMut(&Announcement) -> Option<T>) -> Option<T> {
        self.heard.values().find_map(see)
    }

    fn is_majority(&self, count: usize) -> bool {
        count > self.list.len() / 2
    }

    fn agreement_of_another(&self) -> Option<Agreement> {
        self.others(|other| match &other.standing {
            Standing::Agreed(agreement)
                if other.list == self.digest
                    && agreement.founders.contains(&self.own)
                    && agreement.founders.iter().all(|founder| self.list.contains(&founder.name))
                    && self.is_majority(agreement.founders.len())
                    && *agreement == Agreement::of(agreement.founders.clone()) =>
            {
                Some(agreement.clone())
            }
            _ => None,
        })
    }

    fn proposal(&mut self, now: Duration) -> Option<Agreement> {
        let present: Vec<&Announcement> =
            self.heard.values().filter(|other| self.list.contains(&other.founder.name)).collect();
        let all_free = present.iter().all(|other| other.standing == Standing::Free && other.list == self.digest);
        let mut founders: Vec<Founder> = present.iter().map(|other| other.founder.clone()).collect();
        founders.push(self.own.clone());
        founders.sort_unstable();
        // A duplicate name is a configuration error, which the operator must correct.
        let unique = founders.windows(2).all(|pair| pair[0].name != pair[1].name);
        if !all_free || !unique || !self.is_majority(founders.len()) || founders.len() > MAX_MEMBERS {
            self.majority_since = None;
            return None;
        }
        let since = *self.majority_since.get_or_insert(now);
        let delay = if founders.len() == self.list.len() { self.delay } else { self.delay.max(GRACE) };
        let due = now.saturating_sub(since) >= delay;
        (due && founders[0] == self.own).then(|| Agreement::of(founders))
    }
}

impl Agreement {
    /// The agreement of these founders. The cluster's ID is a digest of their names and IDs.
    pub fn of(mut founders: Vec<Founder>) -> Agreement {
        founders.sort_unstable();
        let parts = founders.iter().flat_map(|founder| [founder.name.as_bytes(), &founder.node[..]]);
        let digest = digest(parts);
        Agreement { cluster: storage::identity::uuid(*digest.first_chunk().expect("32 bytes")), founders }
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.cluster);
        out.push(u8::try_from(self.founders.len()).expect("at most MAX_MEMBERS"));
        self.founders.iter().for_each(|founder| founder.put(out));
    }

    fn get(input: &mut Input<'_>) -> Result<Agreement, Malformed> {
        let cluster = input.array()?;
        let count = usize::from(input.u8()?);
        if count > MAX_MEMBERS {
            return Err(Malformed("too many members"));
        }
        let founders = (0..count).map(|_| Founder::get(input)).collect::<Result<_, _>>()?;
        Ok(Agreement { cluster, founders })
    }

    /// Encodes the stored form.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        self.put(&mut out);
        out
    }

    /// Decodes the stored form.
    ///
    /// # Errors
    /// The bytes are malformed, or have a later version.
    pub fn decode(bytes: &[u8]) -> Result<Agreement, Malformed> {
        let mut input = Input::new(bytes);
        if input.u8()? != VERSION {
            return Err(Malformed("unknown version"));
        }
        let agreement = Agreement::get(&mut input)?;
        input.end()?;
        Ok(agreement)
    }
}

impl Founder {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.node);
        let name = &self.name.as_bytes()[..self.name.len().min(MAX_NAME_BYTES)];
        out.push(u8::try_from(name.len()).expect("at most 255"));
        out.extend_from_slice(name);
    }

    fn get(input: &mut Input<'_>) -> Result<Founder, Malformed> {
        let node = input.array()?;
        let length = usize::from(input.u8()?);
        let name = std::str::from_utf8(input.take(length)?).map_err(|_| Malformed("name is not UTF-8"))?;
        Ok(Founder { name: name.to_owned(), node })
    }
}

impl Announcement {
    /// Encodes the wire form.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        self.founder.put(&mut out);
        out.extend_from_slice(&self.list);
        match &self.standing {
            Standing::Free => out.push(0),
            Standing::Agreed(agreement) => {
                out.push(1);
                agreement.put(&mut out);
            }
            Standing::Member(cluster) => {
                out.push(2);
                out.extend_from_slice(cluster);
            }
        }
        out
    }

    /// Decodes an announcement that the node `from` has sent.
    ///
    /// # Errors
    /// The bytes are malformed, or describe another node.
    pub fn decode(bytes: &[u8], from: Id) -> Result<Announcement, Malformed> {
        let mut input = Input::new(bytes);
        if input.u8()? != VERSION {
            return Err(Malformed("unknown version"));
        }
        let founder = Founder::get(&mut input)?;
        let list = input.array()?;
        let standing = match input.u8()? {
            0 => Standing::Free,
            1 => Standing::Agreed(Agreement::get(&mut input)?),
            2 => Standing::Member(input.array()?),
            _ => return Err(Malformed("unknown formation state")),
        };
        input.end()?;
        if founder.node != from {
            return Err(Malformed("announcement is for another node"));
        }
        Ok(Announcement { founder, list, standing })
    }
}

fn digest<'a>(parts: impl Iterator<Item = &'a [u8]>) -> [u8; 32] {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hash.finalize().into()
}

#[cfg(test)]
mod tests;
