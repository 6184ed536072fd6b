//! What waits until another server has said whether the user may.
//!
//! A frame that has changed nothing yet comes again with the answer, as in AMQP 0-9-1. A link that is being made step by step, and a message whose transfers are
//! counted, cannot: their session holds them. Meanwhile nothing more is taken from the client.

use std::borrow::Cow;
use std::time::{Instant, SystemTime};

use amqp::MethodId;
use amqp10::session::Arrived;
use amqp10::{Condition, Error, Fault as Said};
use auth_backends::Question;
use node::logins::Authority;
use topology::auth::{self, Permission, Resource};

use super::attach::Attaching;
use super::{Fault10, Link, error_of};
use crate::channel::Fault;
use crate::session::{Phase, Session};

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

    /// Notes until when the client's token counts, if it has one.
    pub(crate) fn note_end_of_login(&mut self) {
        let expires_at = Authority::of(self.user()).and_then(|authority| authority.identity.expires_at());
        let left = expires_at.map(|at| at.duration_since(SystemTime::now()).unwrap_or_default());
        let ends_at = left.and_then(|left| self.now.checked_add(left));
        if let Some(amqp10) = &mut self.amqp10 {
            amqp10.login_ends_at = ends_at;
        }
    }

    /// When the login of a client of AMQP 1.0 ends. One of 0-9-1 keeps its connection, and may do nothing more on it.
    pub(crate) fn login_ends_at(&self) -> Option<Instant> {
        self.amqp10.as_ref()?.login_ends_at
    }

    /// Ends the connection of a client whose token has expired.
    pub(crate) fn end_login(&mut self) {
        if self.phase == Phase::Running && self.login_ends_at().is_some_and(|at| self.now >= at) {
            self.close_with(Error::new(Condition::UnauthorizedAccess, "credential expired"));
        }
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
            let refused = auth::refused(user, vhost, Resource::Queue(queue), MethodId::BASIC_CONSUME);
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
