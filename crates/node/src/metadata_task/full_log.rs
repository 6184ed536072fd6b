//! Applies the [`ChangeAllowance`](crate::ChangeAllowance) to requests. Beyond it, a declaration waits as a publish does, because
//! applications do not expect it to fail. An administrative change fails, so that the operator sees the reason.

use std::sync::atomic::Ordering;

use amqp::{Exception, MethodId, ReplyCode};
use inboxes::ReplyTo;
use metadata::{Change, EncodedChange};

use super::ReplicatedMetadata;
use super::pending::{is_from_user, withdrawn};
use crate::change_allowance::ChangeKind;

impl ReplicatedMetadata {
    /// Proposes, blocks or refuses a group of requested changes as a whole.
    pub(super) fn request(&mut self, group: Vec<(Change, ReplyTo)>) {
        match group.iter().find_map(|(change, reply_to)| self.exhausted_allowance(change, reply_to)) {
            None => self.keep_group(group),
            Some(ChangeKind::Administration) => {
                let text = "the disk of a node is full; only removals are accepted until space is free";
                for (_, reply_to) in group {
                    reply_to.answer(Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::NONE)));
                }
            }
            Some(_) => self.blocked.push(group),
        }
    }

    /// Counts a change against its allowance. Returns its kind if that allowance is used up.
    fn exhausted_allowance(&self, change: &Change, reply_to: &ReplyTo) -> Option<ChangeKind> {
        // The node's own changes are exempt. It could not start without those of `load_definitions`.
        let size = || EncodedChange::new(change).map_or(0, |encoded| encoded.bytes().len());
        ChangeKind::of(&change.op).filter(|kind| is_from_user(reply_to) && !self.allowance.admit(*kind, size))
    }

    /// Withdraws the blocked changes of disconnected clients, and proposes the others if no log is full.
    pub(super) fn resume_blocked(&mut self) {
        let is_abandoned = |group: &mut Vec<(Change, ReplyTo)>| {
            group.first().is_some_and(|(_, reply_to)| reply_to.handle.is_released.load(Ordering::SeqCst))
        };
        for (_, reply_to) in self.blocked.extract_if(.., is_abandoned).flatten() {
            reply_to.answer(Err(withdrawn()));
        }
        if self.allowance.renew() {
            for group in std::mem::take(&mut self.blocked) {
                self.request(group);
            }
        }
    }
}
