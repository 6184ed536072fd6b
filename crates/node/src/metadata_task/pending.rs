//! Changes that this node has asked for and that are not applied yet.
//!
//! A change is sent again until it is applied, but only while it is still wanted. One that is no longer wanted is *withdrawn*: an empty
//! change takes its number. A copy that a leader has already logged can still take effect.

use std::sync::atomic::Ordering;

use amqp::{Exception, MethodId, ReplyCode};
use bytes::Bytes;
use inboxes::ReplyTo;
use metadata::{Change, ClusterOp, EncodedChange};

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
        self.kept.push_back(Kept { number: self.next, item, reply_to, validity, continues_group: false });
        self.next += 1;
    }

    /// Withdraws what this node concluded as the leader.
    pub(super) fn withdraw_conclusions(&mut self) {
        self.withdraw(|kept| kept.validity == Validity::Term);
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

/// The answer to a change that was withdrawn.
pub(super) fn withdrawn() -> Exception {
    Exception::new(
        ReplyCode::ResourceError,
        "the request was withdrawn because its client disconnected",
        MethodId::NONE,
    )
}
