//! What waits until another server has said whether the user may.
//!
//! A frame that has changed nothing yet comes again with the answer, as in AMQP 0-9-1. A link that is being made step by step, and a message whose transfers are
//! counted, cannot: their session holds them. Meanwhile nothing more is taken from the client.

use std::borrow::Cow;

use amqp::MethodId;
use amqp10::session::Arrived;
use amqp10::{Condition, Error, Fault as Said};
use auth_backends::Question;
use topology::auth::{Access, Permission, Resource};

use super::attach::Attaching;
use super::{Fault10, Link, error_of};
use crate::channel::Fault;
use crate::session::Session;

/// Something that goes on with an answer.
#[derive(Debug)]
pub(super) struct Held {
    question: Box<Question>,
    what: What,
}

#[derive(Debug)]
pub(super) enum What {
    /// A link whose next step is due.
    Link(Box<Attaching>),
    /// A message, or a request.
    Message(Arrived<'static>),
}

impl Session {
    /// Asks, and goes on with the answer.
    pub(super) fn hold(&mut self, number: u16, question: Box<Question>, what: What) {
        self.conversation(number).held = Some(Held { question: question.clone(), what });
        self.ask(*question);
    }

    /// An answer is there. A client of AMQP 0-9-1 has nothing that would wait for it but its next frame.
    pub(crate) fn go_on_with_held(&mut self, answered: &Question) {
        let Some(amqp10) = &mut self.amqp10 else { return };
        let waits = |held: &mut Held| *held.question == *answered;
        let ready = amqp10
            .conversations
            .iter_mut()
            .filter_map(|(number, conversation)| Some((*number, conversation.held.take_if(waits)?.what)));
        let ready: Vec<(u16, What)> = ready.collect();
        for (number, what) in ready {
            // What went on before may have ended the connection.
            if !self.amqp10().conversations.contains_key(&number) {
                continue;
            }
            match what {
                What::Link(attaching) => self.next_step(number, attaching),
                What::Message(arrived) => {
                    if let Err(fault) = self.take_message(number, &arrived) {
                        self.amqp10_fault(number, fault);
                    }
                }
            }
            self.frame_is_done();
        }
        if self.amqp10().conversations.values().any(|conversation| conversation.held.is_some()) {
            self.stall(0);
        }
    }

    /// Closes the connection of an AMQP 1.0 client whose credential has expired.
    pub(crate) fn close_expired_amqp10(&mut self, reason: &'static str) {
        self.close_with(Error::new(Condition::UnauthorizedAccess, reason));
    }

    /// After a new token: ends the sessions with a link that the user could not attach any more. What only another server knows is asked with
    /// the next message of a sender, and for receivers in `renewal.rs`.
    pub(super) fn end_sessions_with_forbidden_links(&mut self) {
        let Some(amqp10) = &self.amqp10 else { return };
        let refusal = |link: &Link| {
            let checked = match link {
                Link::Sender(sender) => self.authorize(
                    Resource::Exchange(sender.exchange.as_ref()?),
                    Permission::Write,
                    MethodId::BASIC_PUBLISH,
                ),
                Link::Receiver { local, .. } => {
                    let queue = self.vhost().read().find_queue_by_id(self.queue_of(*local)?.0).cloned()?;
                    self.authorize(Resource::Queue(&queue.name), Permission::Read, MethodId::BASIC_CONSUME)
                }
                _ => return None,
            };
            if let Err(Fault::Exception(refusal)) = checked { Some(refusal) } else { None }
        };
        let sessions = amqp10.conversations.iter();
        let forbidden: Vec<_> = sessions
            .filter_map(|(number, session)| Some((*number, session.links.values().find_map(refusal)?)))
            .collect();
        for (number, refusal) in forbidden {
            self.amqp10_fault(number, Fault10::Refused(refusal));
        }
    }

    /// The user of a new token may not read from a queue any more: ends the session that receives from it. `false`: the client speaks AMQP 0-9-1.
    pub(crate) fn end_forbidden_session(&mut self, number: u16, queue: &str) -> bool {
        if self.amqp10.as_ref().is_some_and(|amqp10| amqp10.conversations.contains_key(&number)) {
            let (user, vhost) = (self.user().name(), self.vhost().name());
            let read = Access::Resource(Resource::Queue(queue), Permission::Read);
            let refused = read.refusal(user, vhost, MethodId::BASIC_CONSUME);
            self.amqp10_fault(number, Fault10::from(Said::Session(error_of(&refused))));
        }
        self.amqp10.is_some()
    }
}

/// Keeps a message beyond the frame that it came with.
pub(super) fn keep(arrived: &Arrived<'_>) -> What {
    What::Message(Arrived {
        handle: arrived.handle,
        delivery_id: arrived.delivery_id,
        delivery_tag: Cow::Owned(arrived.delivery_tag.to_vec()),
        settled: arrived.settled,
        message: Cow::Owned(arrived.message.to_vec()),
    })
}
