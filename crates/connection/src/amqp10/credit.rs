//! What a client takes, and what it is told when it wants to know how a link is.

use std::time::{Duration, Instant};

use amqp10::performative::Flow;
use amqp10::session::Credit;
use queue::{ConsumerId, Counts, Op};

use super::{Activity, Asked, Fault10, Link};
use crate::channel::Pending;
use crate::session::Session;

/// How long messages are waited for that a queue has, when a client wants all that is there: the log may have to say first that they go out.
const DRAIN_PATIENCE: Duration = Duration::from_secs(1);

/// A client wants to know how a link is, or all that there is for it now.
#[derive(Debug)]
pub(super) struct Drain {
    credit: Credit,
    /// Until when messages are waited for.
    until: Instant,
}

impl Activity {
    /// Answers what the client is to hear, if that is news.
    fn learn(&mut self, is_active: bool) -> Option<bool> {
        if matches!(*self, Self::Untold) || *self == Self::Known(is_active) {
            return None;
        }
        *self = Self::Known(is_active);
        Some(is_active)
    }
}

impl Session {
    pub(super) fn flow(&mut self, number: u16, flow: &Flow) -> Result<(), Fault10> {
        let conversation = self.conversation(number);
        if let Some(credit) = conversation.talk.flow(flow)? {
            conversation.talk.set_limit(credit.handle, credit.limit);
            match conversation.links.get(&credit.handle) {
                Some(Link::Receiver { local, credit: of_link, activity, .. }) => {
                    of_link.set_limit(credit.limit);
                    let (local, is_first) = (*local, *activity == Activity::Unknown);
                    self.resume_link(local);
                    if credit.drain || credit.echo || is_first {
                        let until = self.now + DRAIN_PATIENCE;
                        self.ask_queue(number, local, Drain { credit, until });
                    }
                }
                Some(Link::Answers { .. } | Link::Replies) if credit.drain || credit.echo => {
                    // There is nothing that would wait.
                    let talk = &mut conversation.talk;
                    if credit.drain {
                        talk.give_up(credit.handle, talk.credit(credit.handle));
                    }
                    talk.tell_link(credit.handle, 0, credit.drain, None);
                }
                _ => {}
            }
        }
        self.pump(number);
        Ok(())
    }

    /// A message that counted against the credit of a link went back to its queue.
    pub(crate) fn return_credit(&mut self, local: u32) {
        let Some(amqp10) = &self.amqp10 else { return };
        let links = amqp10.conversations.values().flat_map(|conversation| conversation.links.values());
        let mut credits = links.filter_map(|link| match link {
            Link::Receiver { local: other, credit, .. } if *other == local => Some(credit),
            _ => None,
        });
        if let Some(credit) = credits.next() {
            credit.give_back();
            self.resume_link(local);
        }
    }

    fn resume_link(&mut self, local: u32) {
        self.read_stream(local);
        if let Some((queue, shard)) = self.queue_of(local) {
            let consumer = ConsumerId { connection: self.handle.id.0, local };
            self.staging.op(shard, Op::Resume { queue, consumer });
        }
    }

    /// Asks a queue how many messages it has. What it can deliver comes before the answer.
    fn ask_queue(&mut self, number: u16, local: u32, drain: Drain) {
        let Some((queue, shard)) = self.queue_of(local) else { return };
        self.conversation(number).asked = Some(Asked::Drain(drain));
        let token = self.pend(number, Pending::Count { local });
        self.staging.op(shard, Op::Count { queue, token });
    }

    /// A queue said how many messages it has; `None`: it is gone.
    pub(crate) fn queue_counted(&mut self, number: u16, local: u32, counts: Option<Counts>) {
        if !self.amqp10().conversations.contains_key(&number) {
            return;
        }
        let Some(Asked::Drain(drain)) = self.conversation(number).asked.take() else { return };
        let (handle, is_draining) = (drain.credit.handle, drain.credit.drain);
        let (now, id) = (Instant::now(), ConsumerId { connection: self.handle.id.0, local });
        let Some(Link::Receiver { credit, .. }) = self.conversation(number).links.get(&handle) else { return };
        let ready = counts.map_or(0, |counts| counts.ready);
        let is_served = counts.is_some_and(|counts| counts.active.is_none_or(|active| active == id));
        let is_coming = ready > 0 && credit.left() > 0 && is_served && now < drain.until;
        if is_draining && !is_coming {
            let given_up = credit.give_up();
            self.conversation(number).talk.give_up(handle, given_up);
            // A leader on another node learns the credit from this op.
            self.resume_link(local);
        }
        // Of what was handed out before that some may be on its way.
        let is_behind = is_draining && self.conversation(number).talk.credit(handle) > 0 && now < drain.until;
        if (is_draining && is_coming) || is_behind {
            return self.ask_queue(number, local, drain);
        }
        let available = if is_served { u32::try_from(ready).unwrap_or(u32::MAX) } else { 0 };
        let conversation = self.conversation(number);
        let news = match conversation.links.get_mut(&handle) {
            Some(Link::Receiver { activity, .. }) => activity.learn(is_served),
            _ => None,
        };
        conversation.talk.tell_link(handle, available, is_draining, news);
        self.pump(number);
    }

    /// A consumer is the single active one of its queue now, or is it no more. A client of AMQP 0-9-1 is not told.
    pub(crate) fn consumer_activity(&mut self, local: u32, is_active: bool, ready: u64) {
        let Some(amqp10) = &mut self.amqp10 else { return };
        let Some(consumer) = self.consumers.get(&local) else { return };
        let (number, Ok(handle)) = (consumer.channel, consumer.tag.parse::<u32>()) else { return };
        let Some(conversation) = amqp10.conversations.get_mut(&number) else { return };
        let Some(Link::Receiver { activity, .. }) = conversation.links.get_mut(&handle) else { return };
        if let Some(is_active) = activity.learn(is_active) {
            let available = u32::try_from(ready).unwrap_or(u32::MAX);
            conversation.talk.tell_link(handle, available, false, Some(is_active));
            self.pump(number);
        }
    }
}
