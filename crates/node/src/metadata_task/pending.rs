//! Changes that this node has asked for and that are not applied yet.
//!
//! A change is sent again until it is applied, but only while it is still wanted. One that is no longer wanted is *withdrawn*: an empty
//! change takes its number. A copy that a leader has already logged can still take effect.
//!
//! A change names its virtual host only by name, and was authorized when it was requested. It is therefore withdrawn when its user or
//! its virtual host is deleted. The leader ignores the changes that a node has sent before it applied such a deletion.

use std::sync::atomic::Ordering;

use amqp::{Exception, MethodId, ReplyCode};
use bytes::Bytes;
use cluster::MemberId;
use inboxes::{FeatureLevel, ReplyTo};
use metadata::admin::Gone;
use metadata::{Change, ClusterOp, EncodedChange, Op};
use replication::NodeMessage;
use storage::Index;
use tokio::time::Instant;

use super::ReplicatedMetadata;
use super::items::{item, of_nobody, placeholder};

/// A larger group of changes is split into several entries. Followers buffer a whole entry, and routing waits while it is applied.
const MAX_GROUP_BYTES: usize = 4 << 20;

/// How long a change is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Validity {
    /// For as long as its requester, if it has one, waits for the answer.
    Requested,
    /// For the current term: this node concluded it as the leader, from its own view of the other nodes.
    Term,
    Withdrawn,
}

/// A change that was not applied yet.
pub(super) struct Kept {
    pub(super) number: u64,
    pub(super) item: Bytes,
    pub(super) reply_to: Option<ReplyTo>,
    pub(super) validity: Validity,
    /// The virtual host of a user's request, which can be empty. `None` for a barrier, a membership change and an internal change.
    vhost: Option<Box<str>>,
    /// It belongs to the group of the previous change.
    continues_group: bool,
}

impl ReplicatedMetadata {
    /// Asks for a change.
    pub(super) fn keep(&mut self, change: &Change, reply_to: Option<ReplyTo>) {
        let fenced = reply_to.as_ref().and_then(|reply_to| self.fence_mqtt_request(change, &reply_to.handle));
        self.keep_as(fenced.as_ref().unwrap_or(change), reply_to, Validity::Requested);
    }

    /// Asks for changes that share one log entry.
    pub(super) fn keep_group(&mut self, group: Vec<(Change, ReplyTo)>) {
        self.in_one_entry(|task| group.into_iter().for_each(|(change, reply_to)| task.keep(&change, Some(reply_to))));
    }

    /// Makes the changes that `request` asks for share one log entry.
    pub(super) fn in_one_entry(&mut self, request: impl FnOnce(&mut Self)) {
        let (first, gathered) = (self.kept.len(), self.gathered.len());
        request(self);
        if self.kept.len() > first + 1 {
            self.kept.range_mut(first + 1..).for_each(|kept| kept.continues_group = true);
            self.gathered.truncate(gathered);
            self.gather_from(first);
        }
    }

    /// Gathers the pending changes from this position, with one element for each group.
    fn gather_from(&mut self, first: usize) {
        let mut items: Vec<u8> = Vec::new();
        for kept in self.kept.range(first..) {
            if !items.is_empty() && (!kept.continues_group || items.len() >= MAX_GROUP_BYTES) {
                self.gathered.push(std::mem::take(&mut items).into());
            }
            items.extend_from_slice(&kept.item);
        }
        if !items.is_empty() {
            self.gathered.push(items.into());
        }
    }

    /// Asks for a change that is valid only while this node remains the leader.
    pub(super) fn conclude(&mut self, op: ClusterOp) {
        self.conclude_change(&of_nobody(op));
    }

    /// [`Self::conclude`] for a change in a virtual host.
    pub(super) fn conclude_change(&mut self, change: &Change) {
        self.keep_as(change, None, Validity::Term);
    }

    fn keep_as(&mut self, change: &Change, reply_to: Option<ReplyTo>, validity: Validity) {
        let vhost = reply_to.as_ref().filter(|it| is_revocable(change, it)).map(|_| change.vhost.clone());
        let change = match EncodedChange::new(change) {
            Ok(change) => change,
            Err(error) => {
                match reply_to {
                    Some(reply_to) => reply_to.answer(Err(error)),
                    None => tracing::error!(%error, "refused an invalid metadata change"),
                }
                return;
            }
        };
        let item = item(self.peers.incarnation(), self.next, &change);
        self.gathered.push(item.clone());
        self.kept.push_back(Kept { number: self.next, item, reply_to, validity, vhost, continues_group: false });
        self.next += 1;
    }

    /// Withdraws what this node concluded as the leader.
    pub(super) fn withdraw_conclusions(&mut self) {
        self.withdraw(|kept| kept.validity == Validity::Term);
    }

    /// Withdraws the requests of a user or a virtual host that the entry at `index` has deleted. A snapshot can have deleted any of them.
    pub(super) fn withdraw_after_deletion(&mut self, index: Index, gone: Option<&Gone>) {
        self.last_deletion = index;
        let is_affected = |vhost: &str, reply_to: &ReplyTo| match gone {
            Some(Gone::Vhost(name)) => *vhost == **name,
            Some(Gone::User(name)) => *reply_to.handle.user() == **name,
            None => is_from_user(reply_to),
        };
        self.withdraw(|kept| {
            kept.vhost.as_ref().zip(kept.reply_to.as_ref()).is_some_and(|(vhost, it)| is_affected(vhost, it))
        });
        let is_obsolete =
            |group: &mut Vec<(Change, ReplyTo)>| group.iter().any(|(change, it)| is_affected(&change.vhost, it));
        for (_, reply_to) in self.blocked.extract_if(.., is_obsolete).flatten() {
            reply_to.answer(Err(withdrawn()));
        }
        if !self.leads && !self.kept.is_empty() {
            // The leader may have ignored the other changes.
            self.gathered.clear();
            self.send_again_at = Some(Instant::now());
        }
    }

    /// Sends changes to the leader.
    pub(super) fn forward(&self, leader: MemberId, changes: Bytes) {
        let is_fenced = self.kept.iter().any(|kept| kept.vhost.is_some() && kept.validity != Validity::Withdrawn)
            && self.peers.peer_supports(leader, FeatureLevel::FENCED_CHANGES);
        let message = match is_fenced {
            true => NodeMessage::FencedChanges { applied: self.state.applied.0, changes },
            false => NodeMessage::Changes(changes),
        };
        self.peers.send(leader, &message);
    }

    /// Sends the changes again that are still wanted.
    pub(super) fn send_all_again(&mut self) {
        self.withdraw(|kept| kept.reply_to.as_ref().is_some_and(|it| it.handle.is_released.load(Ordering::SeqCst)));
        self.gather_from(0);
    }

    fn withdraw(&mut self, is_obsolete: impl Fn(&Kept) -> bool) {
        let run = self.peers.incarnation();
        for kept in self.kept.iter_mut().filter(|kept| kept.validity != Validity::Withdrawn && is_obsolete(kept)) {
            kept.item = placeholder(run, kept.number);
            kept.validity = Validity::Withdrawn;
        }
    }
}

/// Whether a deletion of a user or a virtual host can make a request obsolete.
fn is_revocable(change: &Change, reply_to: &ReplyTo) -> bool {
    !change.vhost.is_empty() || matches!(change.op, Op::Admin(_)) && is_from_user(reply_to)
}

/// Whether a client or an operator has made a request. The node makes its own, for example for `load_definitions`.
pub(super) fn is_from_user(reply_to: &ReplyTo) -> bool {
    reply_to.handle.info.get().is_some() || reply_to.handle.acts_for.get().is_some()
}

/// The answer to a change that was withdrawn.
pub(super) fn withdrawn() -> Exception {
    Exception::new(
        ReplyCode::ResourceError,
        "the request was withdrawn because its client disconnected, or its user or vhost may have been deleted",
        MethodId::NONE,
    )
}
