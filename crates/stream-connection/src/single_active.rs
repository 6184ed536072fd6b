//! The single active consumers of this node, and how all nodes agree which of a group is active ([`Groups`]).
//!
//! The node that leads the metadata decides. Another node asks it, again and again, with all that it has: so nothing has to be remembered when another
//! one leads, and an answer that is lost changes nothing. Who decides anew lets nobody begin before all nodes have had the time to say who reads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use durable::METADATA;
use inboxes::Notice;
use node::Node;
use parking_lot::{Mutex, MutexGuard};
use replication::PeerRequest;
use runtime::Mailbox;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::groups::{GroupKey, Groups, Member, Report};
use crate::streaming::Streaming;

/// How often a node asks the one that decides. So long the next consumer may wait when the active one has gone.
const ASK_EVERY: Duration = Duration::from_millis(250);
/// How long an answer may take.
const PATIENCE: Duration = Duration::from_secs(2);
/// A node that was silent for so long has no consumers any more, as far as others are concerned.
const SILENCE: Duration = Duration::from_secs(5);
/// A node that got no answer for so long deactivates its consumers: after [`SILENCE`] others are activated in their place.
const LEASE: Duration = Duration::from_secs(4);

#[derive(Debug)]
struct Own {
    member: Member,
    mailbox: Arc<Mailbox<Notice>>,
    is_reading: bool,
    /// It was told to step down.
    is_leaving: bool,
}

#[derive(Debug, Default)]
struct OwnGroup {
    partition: Option<usize>,
    members: Vec<Own>,
}

#[derive(Debug, Default)]
struct Deciding {
    groups: Groups,
    /// The metadata term to which all this belongs.
    term: u64,
    /// Since when this node decides.
    since: Option<Instant>,
    /// When other nodes were heard of.
    heard: BTreeMap<u64, Instant>,
}

/// What a node knows of single active consumers.
#[derive(Debug, Default)]
pub(crate) struct SingleActive {
    own: Mutex<BTreeMap<GroupKey, OwnGroup>>,
    deciding: Mutex<Deciding>,
    /// When the last answered question was sent, or this node last decided.
    confirmed_at: Mutex<Option<Instant>>,
    changed: Notify,
    asks: AtomicBool,
}

/// Who decides.
enum Decides {
    This,
    Other(cluster::MemberId),
    Nobody,
}

fn who_decides(node: &Node) -> Decides {
    match node.groups().view(METADATA) {
        Some(view) if view.leading => Decides::This,
        Some(view) => view.leader.map_or(Decides::Nobody, Decides::Other),
        None => Decides::Nobody,
    }
}

impl SingleActive {
    /// A consumer comes. It hears of it when it is to be active.
    pub(crate) fn join(
        streaming: &Arc<Streaming>,
        key: &GroupKey,
        partition: Option<usize>,
        member: Member,
        mailbox: &Arc<Mailbox<Notice>>,
    ) {
        let (this, node) = (&streaming.single_active, &streaming.node);
        let own = Own { member, mailbox: Arc::clone(mailbox), is_reading: false, is_leaving: false };
        {
            let mut groups = this.own.lock();
            let group = groups.entry(key.clone()).or_default();
            group.partition = partition;
            group.members.push(own);
        }
        if !this.asks.swap(true, Ordering::AcqRel) {
            tokio::spawn(keep_asking(Arc::downgrade(streaming)));
        }
        this.settle(node, key);
        this.changed.notify_one();
    }

    /// A consumer goes.
    pub(crate) fn leave(&self, node: &Node, key: &GroupKey, member: Member) {
        self.with_group(key, |group| group.members.retain(|own| own.member != member));
        self.settle(node, key);
    }

    /// A consumer has stepped down.
    pub(crate) fn stepped_down(&self, node: &Node, key: &GroupKey, member: Member) {
        self.with_group(key, |group| {
            for own in group.members.iter_mut().filter(|own| own.member == member && own.is_leaving) {
                (own.is_reading, own.is_leaving) = (false, false);
            }
        });
        self.settle(node, key);
    }

    fn with_group(&self, key: &GroupKey, change: impl FnOnce(&mut OwnGroup)) {
        if let Some(group) = self.own.lock().get_mut(key) {
            change(group);
        }
    }

    /// Finds out who is to be active, where this node decides; otherwise the other one is asked.
    fn settle(&self, node: &Node, key: &GroupKey) {
        if !matches!(who_decides(node), Decides::This) {
            return self.changed.notify_one();
        }
        let mut own = self.own.lock();
        let Some(group) = own.get_mut(key) else { return };
        let chosen = {
            let mut deciding = self.deciding(node);
            let may_begin = deciding.may_begin(node);
            deciding.groups.report(own_number(node), key, group.partition, &group.reports(), may_begin)
        };
        group.obey(chosen);
        if group.members.is_empty() {
            own.remove(key);
        }
    }

    /// Asks the node that decides about all groups, and deactivates this node's consumers if it has been unreachable for too long.
    async fn renew(&self, node: &Node) {
        let (asked_at, confirmed_at) = (Instant::now(), *self.confirmed_at.lock());
        let lease_left = || confirmed_at.and_then(|at| LEASE.checked_sub(at.elapsed()));
        let limit = lease_left().map_or(PATIENCE, |left| left.clamp(ASK_EVERY, PATIENCE));
        if let Ok(Some(())) = timeout(limit, self.ask(node)).await {
            *self.confirmed_at.lock() = Some(asked_at);
        } else if lease_left().is_none() {
            self.own.lock().values_mut().for_each(|group| group.obey(None));
        }
    }

    /// `None`: no node has decided.
    async fn ask(&self, node: &Node) -> Option<()> {
        let (keys, groups): (Vec<GroupKey>, Vec<Value>) =
            self.own.lock().iter().map(|(key, group)| (key.clone(), question(key, group))).unzip();
        let member = match who_decides(node) {
            Decides::This => {
                keys.iter().for_each(|key| self.settle(node, key));
                return Some(());
            }
            Decides::Nobody => return None,
            Decides::Other(member) => member,
        };
        let question = json!({"about": "stream_consumers", "node": own_number(node), "groups": groups});
        let answer = node.peers().request(member, PeerRequest::Admin(question.to_string().into())).await?;
        let chosen: Vec<Value> = serde_json::from_slice(&answer).ok()?;
        let mut own = self.own.lock();
        for (key, chosen) in keys.iter().zip(&chosen) {
            if let Some(group) = own.get_mut(key) {
                group.obey(member_of(chosen));
            }
        }
        own.retain(|_, group| !group.members.is_empty());
        Some(())
    }

    /// Another node asks this one. Answers who of each group may be active there; nothing, if this node does not decide.
    pub(crate) fn answer(&self, this: &Node, question: &Value) -> Value {
        let (Decides::This, Some(node), Some(groups)) =
            (who_decides(this), question["node"].as_u64(), question["groups"].as_array())
        else {
            return Value::Null;
        };
        let mut deciding = self.deciding(this);
        deciding.heard.insert(node, Instant::now());
        let may_begin = deciding.may_begin(this);
        let named: Vec<Option<GroupKey>> = groups.iter().map(key_of).collect();
        for gone in deciding.groups.of_node(node) {
            if !named.iter().flatten().any(|key| *key == gone) {
                deciding.groups.report(node, &gone, None, &[], may_begin);
            }
        }
        let chosen = named.iter().zip(groups).map(|(key, group)| {
            let partition = group["partition"].as_u64().and_then(|partition| usize::try_from(partition).ok());
            let reports: Vec<Report> =
                group["members"].as_array().into_iter().flatten().filter_map(report_of).collect();
            let chosen = deciding.groups.report(node, key.as_ref()?, partition, &reports, may_begin)?;
            Some(json!([chosen.connection, chosen.subscription]))
        });
        chosen.collect()
    }

    /// The state for a decision, without what an earlier term left and without the consumers of silent nodes.
    fn deciding(&self, node: &Node) -> MutexGuard<'_, Deciding> {
        let term = node.groups().view(METADATA).map_or(0, |view| view.term.0);
        let mut deciding = self.deciding.lock();
        if deciding.term != term {
            *deciding = Deciding { term, ..Deciding::default() };
        }
        let silent = |heard: &Instant| heard.elapsed() > SILENCE;
        let gone: Vec<u64> = deciding.heard.iter().filter(|(_, heard)| silent(heard)).map(|(node, _)| *node).collect();
        for node in gone {
            deciding.heard.remove(&node);
            deciding.groups.forget_node(node);
        }
        deciding
    }
}

impl Deciding {
    /// Whether all other nodes, if there are any, have had the time to say who reads.
    fn may_begin(&mut self, node: &Node) -> bool {
        let has_waited = self.since.get_or_insert_with(Instant::now).elapsed() > SILENCE;
        has_waited || node.peers().is_single_node()
    }
}

impl OwnGroup {
    fn reports(&self) -> Vec<Report> {
        self.members.iter().map(|own| Report { member: own.member, is_reading: own.is_reading }).collect()
    }

    /// Tells consumers what was decided.
    fn obey(&mut self, chosen: Option<Member>) {
        for own in &mut self.members {
            let is_chosen = chosen == Some(own.member);
            if is_chosen == own.is_reading || own.is_leaving {
                continue;
            }
            (own.is_reading, own.is_leaving) = (true, !is_chosen);
            own.mailbox.send(Notice::SingleActive { subscription: own.member.subscription, is_active: is_chosen });
        }
    }
}

fn own_number(node: &Node) -> u64 {
    node.peers().me().raw()
}

fn question(key: &GroupKey, group: &OwnGroup) -> Value {
    let members = group
        .reports()
        .into_iter()
        .map(|Report { member, is_reading }| json!([member.connection, member.subscription, is_reading]));
    json!({
        "vhost": key.vhost, "stream": key.stream, "name": key.name, "partition": group.partition, "members": members.collect::<Value>(),
    })
}

fn key_of(group: &Value) -> Option<GroupKey> {
    let text = |name: &str| group[name].as_str().map(Box::from);
    Some(GroupKey { vhost: text("vhost")?, stream: text("stream")?, name: text("name")? })
}

fn member_of(value: &Value) -> Option<Member> {
    Some(Member { connection: value[0].as_u64()?, subscription: u8::try_from(value[1].as_u64()?).ok()? })
}

fn report_of(value: &Value) -> Option<Report> {
    Some(Report { member: member_of(value)?, is_reading: value[2].as_bool()? })
}

/// Runs from the first consumer on, for as long as the node does.
async fn keep_asking(streaming: std::sync::Weak<Streaming>) {
    loop {
        let Some(streaming) = streaming.upgrade() else { return };
        let (this, node) = (&streaming.single_active, &streaming.node);
        this.renew(node).await;
        let is_idle = this.own.lock().is_empty();
        let _ = timeout(if is_idle { SILENCE } else { ASK_EVERY }, this.changed.notified()).await;
    }
}
