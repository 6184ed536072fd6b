//! Clients of AMQP 1.0: another language for the same conversation.
//!
//! The rules of that language are in the crate `amqp10`. Here a session of it is a [`Channel`](crate::channel::Channel), a link on which the client receives is a
//! consumer, and what it sends is published as `basic.publish` would publish it. So permissions, limits, routes, confirms, dead letters, alarms and whatever
//! else a queue or exchange does are the same for all clients, and written once.
//!
//! What handlers answer in the words of 0-9-1 ([`Session::send`]) and what they refuse comes to [`Session::take_answers`], which says it in those of 1.0. The
//! channel waits as long as it would in 0-9-1, so there is one question at a time.
//!
//! `opening.rs` logs in, `attach.rs` finds out what addresses mean, `publish.rs`, `deliver.rs` and `credit.rs` move messages, `management.rs` declares. Where another server knows
//! what the user may do, `held.rs` keeps what has to wait for that.

mod attach;
mod credit;
pub(crate) mod deliver;
mod describe;
mod detach;
mod held;
mod management;
pub(crate) mod opening;
mod publish;
mod requests;
mod stream_filters;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use amqp::methods::{AMQPClass, channel, connection};
use amqp::{Exception, ReplyCode};
use amqp10::convert::LastHead;
use amqp10::frame::{Frame, FrameDecoder};
use amqp10::performative::{Performative, Transfer};
use amqp10::session::Session as Talk;
use amqp10::{Condition, Error, Fault as Said};
use auth_backends::Question;
use bytes::BytesMut;
use inboxes::LinkCredit;
use rustc_hash::FxHashMap;

use self::attach::Attaching;
use self::credit::Drain;
use self::detach::Detaching;
use self::held::Held;
use self::management::Request;
use self::publish::{Published, Sender};
use crate::channel::{ChannelState, Fault};
use crate::confirms::Confirms;
use crate::session::{Phase, Session};

/// What only connections of AMQP 1.0 have.
#[derive(Debug)]
pub(crate) struct Amqp10 {
    decoder: FrameDecoder,
    /// The name of the client.
    container: Box<str>,
    /// Largest frame that the client takes, in bytes.
    max_frame_size: u32,
    /// The client wants to hear something at least so often; zero: it does not care.
    idle_time: Duration,
    /// A login was refused: the client is told when it has waited long enough.
    is_refused: bool,
    /// By number of their channels.
    conversations: FxHashMap<u16, Conversation>,
    /// What handlers said, in their words, and for which channel.
    answers: VecDeque<(u16, Result<AMQPClass, Fault>)>,
    /// Where small things are encoded.
    scratch: BytesMut,
    last_head: LastHead,
}

/// A session and what its links are for.
#[derive(Debug)]
struct Conversation {
    talk: Talk,
    links: BTreeMap<u32, Link>,
    /// Names and addresses of links, for listings.
    named: BTreeMap<u32, (Box<str>, Box<str>)>,
    /// Messages whose outcome is not known, in the order of their numbers among the channel's publishes.
    published: VecDeque<Published>,
    /// The number of the first of these.
    first_published: u64,
    asked: Option<Asked>,
    /// What goes on when another server has said whether the user may.
    held: Option<Held>,
}

/// What a client knows of whether a consumer is the one that gets messages. It is told when it first wants some, and whenever that changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Activity {
    /// It hears nothing of that: only quorum queues say it, as with RabbitMQ.
    Untold,
    /// It does not know yet.
    Unknown,
    Known(bool),
}

/// What a link is for.
#[derive(Debug)]
enum Link {
    /// The client sends messages.
    Sender(Sender),
    /// The client receives messages from a queue.
    Receiver { local: u32, credit: Arc<LinkCredit>, temporary: Option<Box<str>>, activity: Activity },
    /// The client receives answers of others that no queue keeps.
    Replies,
    /// The client sends requests.
    Requests { name: Box<str> },
    /// It gets the answers.
    Answers { name: Box<str> },
}

/// What a session waits for.
#[derive(Debug)]
enum Asked {
    Link(Box<Attaching>),
    Request(Box<Request>),
    Drain(Drain),
    Detach(Detaching),
}

/// The channel of a session: 0 is the connection in 0-9-1, and a session here.
fn channel_of(session: u16) -> u16 {
    session + 1
}

/// What went wrong, in the words of AMQP 1.0.
fn error_of(exception: &Exception) -> Error {
    let condition = match exception.code {
        ReplyCode::AccessRefused => Condition::UnauthorizedAccess,
        ReplyCode::NotFound | ReplyCode::InvalidPath => Condition::NotFound,
        ReplyCode::ResourceLocked => Condition::ResourceLocked,
        ReplyCode::PreconditionFailed if is_queue_limit(exception) => Condition::ResourceLimitExceeded,
        ReplyCode::PreconditionFailed => Condition::PreconditionFailed,
        ReplyCode::NotAllowed => Condition::NotAllowed,
        ReplyCode::ResourceError | ReplyCode::ContentTooLarge => Condition::ResourceLimitExceeded,
        ReplyCode::NotImplemented => Condition::NotImplemented,
        ReplyCode::SyntaxError => Condition::InvalidField,
        ReplyCode::FrameError => Condition::FramingError,
        _ => Condition::InternalError,
    };
    if exception.code == ReplyCode::ConnectionForced {
        return Error::new(condition, format!("Connection forced: {:?}", exception.text));
    }
    Error::new(condition, &*exception.text)
}

// AMQP 0-9-1 has one reply code for errors that AMQP 1.0 tells apart. These functions test only the start of the text, which no name
// that a client chooses can influence.

/// Whether a declare exceeded the queue limit of the virtual host or the cluster.
fn is_queue_limit(exception: &Exception) -> bool {
    exception.code == ReplyCode::PreconditionFailed && exception.text.starts_with("cannot declare queue ")
}

/// Whether the user lacks a permission. Other causes of `ACCESS_REFUSED` are reserved names and exclusive consumers.
fn is_missing_permission(exception: &Exception) -> bool {
    let starts = ["configure access to ", "write access to ", "read access to "];
    exception.code == ReplyCode::AccessRefused && starts.iter().any(|start| exception.text.starts_with(start))
}

impl From<Exception> for Fault10 {
    fn from(exception: Exception) -> Self {
        Self::Refused(exception)
    }
}

/// Why something that a client of AMQP 1.0 asked for is not done.
#[derive(Debug)]
enum Fault10 {
    /// A rule of the protocol, or of addresses, is broken.
    Said(Said),
    /// The server refuses it. Where that ends depends on what was asked.
    Refused(Exception),
    /// Nothing was done: another server has to say first whether the user may.
    Ask(Box<Question>),
}

impl From<Said> for Fault10 {
    fn from(fault: Said) -> Self {
        Self::Said(fault)
    }
}

impl From<Fault> for Fault10 {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Exception(exception) => Self::Refused(exception),
            Fault::Drop(text) => Self::Said(Said::Connection(Error::new(Condition::DecodeError, text))),
            Fault::Ask(question) => Self::Ask(question),
        }
    }
}

/// A refusal of rights ends the session, as with RabbitMQ.
fn rights<T>(checked: Result<T, Fault>) -> Result<T, Fault10> {
    checked.map_err(|fault| match fault {
        Fault::Exception(exception) => Said::Session(error_of(&exception)).into(),
        fault => fault.into(),
    })
}

impl Session {
    /// What only connections of AMQP 1.0 have. Its handlers are called for those only.
    fn amqp10(&mut self) -> &mut Amqp10 {
        self.amqp10.as_mut().expect("the connection uses AMQP 1.0")
    }

    fn conversation(&mut self, number: u16) -> &mut Conversation {
        self.amqp10().conversations.get_mut(&number).expect("the frame's session exists")
    }

    /// A session and where it writes.
    fn talk(&mut self, number: u16) -> (&mut Talk, &mut BytesMut) {
        let conversation = self.amqp10.as_mut().and_then(|amqp10| amqp10.conversations.get_mut(&number));
        let conversation = conversation.expect("the frame's session exists");
        (&mut conversation.talk, self.outbox.buffer())
    }

    /// Takes bytes behind the first header, as [`Session::input`] does.
    pub(crate) fn amqp10_input(&mut self, data: &[u8], mut is_sure: bool) -> usize {
        let mut used = 0;
        while self.wants_input() {
            let rest = &data[used..];
            match self.phase {
                Phase::Lingering { .. } | Phase::Gone | Phase::Closing { deaf: true, .. } => return data.len(),
                Phase::Tune => match self.second_header(rest) {
                    0 => break,
                    bytes => {
                        used += bytes;
                        continue;
                    }
                },
                _ => {}
            }
            match self.amqp10().decoder.decode(rest) {
                Ok(None) => break,
                Ok(Some((frame, bytes))) => {
                    if self.must_wait_for_answer(&frame) {
                        break;
                    }
                    if !is_sure && self.depends_on_metadata(&frame) {
                        is_sure = self.node.cluster().is_up_to_date();
                        if !is_sure {
                            self.catch_up();
                            break;
                        }
                    }
                    if let Err(question) = self.amqp10_frame(frame) {
                        // The frame comes again with the answer.
                        self.ask(*question);
                        break;
                    }
                    used += bytes;
                    self.frame_is_done();
                    self.take_answers();
                }
                Err(error) => {
                    self.close_with(error);
                    if let Phase::Closing { deaf, .. } = &mut self.phase {
                        *deaf = true;
                    }
                }
            }
        }
        used
    }

    /// A session that waits for an answer takes no frame before it has it.
    fn must_wait_for_answer(&mut self, frame: &Frame<'_>) -> bool {
        let number = channel_of(frame.channel.min(self.node.settings().amqp10_limits.sessions));
        let waits =
            self.phase == Phase::Running && self.channels.get(&number).is_some_and(|channel| channel.pending.is_some());
        if waits {
            self.stall(number);
        }
        waits
    }

    /// Whether it depends on users, exchanges, queues or bindings what becomes of a frame. What settles or only makes room does not.
    fn depends_on_metadata(&self, frame: &Frame<'_>) -> bool {
        match self.phase {
            Phase::Start | Phase::Open => true,
            Phase::Running if !frame.body.is_empty() => !matches!(
                Performative::decode(frame.body),
                Ok((
                    Performative::Flow(_)
                        | Performative::Disposition(_)
                        | Performative::Detach(_)
                        | Performative::End
                        | Performative::Close,
                    _
                ))
            ),
            _ => false,
        }
    }

    /// Handles a frame. `Err`: nothing was done, because another server has to say first whether the user may.
    fn amqp10_frame(&mut self, frame: Frame<'_>) -> Result<(), Box<Question>> {
        if frame.body.is_empty() {
            // The client is alive.
            return Ok(());
        }
        let number = channel_of(frame.channel.min(self.node.settings().amqp10_limits.sessions));
        let result = match self.phase {
            Phase::Start => {
                self.sasl_frame(frame.body);
                Ok(())
            }
            Phase::Closing { .. } => {
                if matches!(Performative::decode(frame.body), Ok((Performative::Close, _))) {
                    self.phase = Phase::Gone;
                }
                Ok(())
            }
            Phase::Running
                if frame.channel < self.channel_max
                    && self.amqp10.as_ref().is_some_and(|amqp10| amqp10.conversations.contains_key(&number))
                    && let Some((transfer, payload)) = Transfer::decode_usual(frame.body) =>
            {
                self.transfer(number, &transfer, payload)
            }
            phase => Performative::decode(frame.body).map_err(Fault10::from).and_then(|(performative, payload)| {
                match performative {
                    Performative::Open(open) if phase == Phase::Open => self.open_connection(&open),
                    Performative::Close => {
                        self.client_closes();
                        // Behind its answer nothing more is said.
                        self.amqp10().conversations.clear();
                        Ok(())
                    }
                    _ if phase != Phase::Running => {
                        self.refuse_silently("expected an open frame");
                        Ok(())
                    }
                    performative => self.session_frame(frame.channel, performative, payload),
                }
            }),
        };
        match result {
            Err(Fault10::Ask(question)) => return Err(question),
            Err(fault) => self.amqp10_fault(number, fault),
            Ok(()) => {}
        }
        Ok(())
    }

    fn session_frame(&mut self, session: u16, performative: Performative<'_>, payload: &[u8]) -> Result<(), Fault10> {
        let max = self.channel_max - 1;
        if session > max {
            let text = format!("channel number ({session}) exceeds maximum channel number ({max})");
            return Err(Said::Connection(Error::new(Condition::FramingError, text)).into());
        }
        let number = channel_of(session);
        if let Performative::Begin(begin) = &performative {
            let handle_max = self.node.settings().amqp10_limits.links - 1;
            if self.amqp10().conversations.contains_key(&number) {
                let text = format!("session {session} has already begun");
                return Err(Said::Session(Error::new(Condition::IllegalState, text)).into());
            }
            let is_closed = self.node.alarms().block_publishers();
            let amqp10 = self.amqp10();
            let talk = Talk::new(session, begin, handle_max, amqp10.max_frame_size, is_closed);
            let conversation = Conversation {
                talk,
                links: BTreeMap::new(),
                named: BTreeMap::new(),
                published: VecDeque::new(),
                first_published: 1,
                asked: None,
                held: None,
            };
            amqp10.conversations.insert(number, conversation);
            if let Err(Fault::Exception(exception)) = self.open_channel(number) {
                return Err(Said::Connection(error_of(&exception)).into());
            }
            return Ok(());
        }
        if !self.amqp10().conversations.contains_key(&number) {
            // It ended meanwhile, and what was on its way to it means nothing.
            return Ok(());
        }
        match performative {
            Performative::Attach(attach) => self.attach(number, &attach),
            Performative::Transfer(transfer) => self.transfer(number, &transfer, payload),
            Performative::Flow(flow) => self.flow(number, &flow),
            Performative::Disposition(disposition) => self.disposition(number, &disposition),
            Performative::Detach(detach) => self.detach_link(number, detach.handle, detach.closed),
            Performative::End => {
                self.end_links(number);
                self.client_closes_channel(number);
                Ok(())
            }
            Performative::Open(_) | Performative::Begin(_) | Performative::Close => {
                let text = "unexpected second open frame";
                Err(Said::Connection(Error::new(Condition::IllegalState, text)).into())
            }
        }
    }

    /// Something cannot be done: ends what has to end.
    fn amqp10_fault(&mut self, number: u16, fault: Fault10) {
        match fault {
            Fault10::Said(Said::Link(handle, error)) if self.amqp10().conversations.contains_key(&number) => {
                tracing::warn!(connection = %self.log_name(), channel = number, handle, %error, "detached an AMQP 1.0 link with an error");
                self.forget_link(number, handle);
                let (talk, out) = self.talk(number);
                talk.fail(handle, &error, out);
            }
            Fault10::Said(Said::Link(_, error) | Said::Session(error)) => self.end_session(number, &error),
            Fault10::Said(Said::Connection(error)) => self.close_with(error),
            Fault10::Refused(exception) if self.phase != Phase::Running => self.refuse_silently(&exception.to_string()),
            Fault10::Refused(exception) => self.end_session(number, &error_of(&exception)),
            Fault10::Ask(question) => {
                tracing::error!(check = ?question, "internal error: an authorization result is missing; closing the connection");
                self.close_with(Error::new(Condition::InternalError, ""));
            }
        }
    }

    /// Ends a session with an error.
    fn end_session(&mut self, number: u16, error: &Error) {
        tracing::warn!(connection = %self.log_name(), channel = number, %error, "ended an AMQP 1.0 session with an error");
        self.end_links(number);
        self.release_channel(number);
        self.forget_channel(number);
        self.amqp10().conversations.remove(&number);
        Talk::end(number - 1, Some(error), self.outbox.buffer());
    }

    /// Ends the connection with an error.
    fn close_with(&mut self, error: Error) {
        if self.phase != Phase::Running {
            return self.refuse_silently(&error.to_string());
        }
        tracing::warn!(connection = %self.log_name(), %error, "Error on AMQP connection: closing the AMQP 1.0 connection");
        self.release_everything();
        self.amqp10().conversations.clear();
        amqp10::opening::close(self.outbox.buffer(), Some(&error));
        self.phase = Phase::Closing { until: self.close_deadline(), deaf: false };
    }

    /// Nothing was heard of the client for too long. `false`: it speaks AMQP 0-9-1, and is told nothing.
    pub(crate) fn close_idle(&mut self) -> bool {
        if self.amqp10.is_some() {
            let text = "no frame received from client within idle timeout threshold";
            self.close_with(Error::new(Condition::ResourceLimitExceeded, text));
        }
        self.amqp10.is_some()
    }

    /// An exception ends the connection. `false`: the client speaks AMQP 0-9-1.
    pub(crate) fn close_amqp10(&mut self, exception: &Exception) -> bool {
        let is_amqp10 = self.amqp10.is_some();
        if is_amqp10 {
            self.close_with(error_of(exception));
        }
        is_amqp10
    }

    /// Keeps what a handler said until it is done. Answers it if the client speaks AMQP 0-9-1, and is to be told so.
    pub(crate) fn keep_answer(&mut self, channel: u16, answer: AMQPClass) -> Option<AMQPClass> {
        match &mut self.amqp10 {
            None => Some(answer),
            Some(amqp10) => {
                amqp10.answers.push_back((channel, Ok(answer)));
                None
            }
        }
    }

    /// The same of what it refused.
    pub(crate) fn keep_fault(&mut self, channel: u16, fault: Fault) -> Option<Fault> {
        match &mut self.amqp10 {
            None => Some(fault),
            Some(amqp10) => {
                amqp10.answers.push_back((channel, Err(fault)));
                None
            }
        }
    }

    /// Says in the words of AMQP 1.0 what handlers have said.
    pub(crate) fn take_answers(&mut self) {
        while let Some((number, answer)) = self.amqp10.as_mut().and_then(|amqp10| amqp10.answers.pop_front()) {
            let result = match answer {
                Ok(AMQPClass::Connection(connection::AMQPMethod::OpenOk(_))) => {
                    self.connection_opened();
                    Ok(())
                }
                Ok(AMQPClass::Connection(connection::AMQPMethod::UpdateSecretOk(_))) => {
                    self.token_taken();
                    self.end_sessions_with_forbidden_links();
                    Ok(())
                }
                Ok(AMQPClass::Connection(connection::AMQPMethod::CloseOk(_))) => {
                    amqp10::opening::close(self.outbox.buffer(), None);
                    Ok(())
                }
                // A session that ended meanwhile hears nothing more, but for the answer to its end.
                Ok(AMQPClass::Channel(channel::AMQPMethod::CloseOk(_))) => {
                    self.amqp10().conversations.remove(&number);
                    Talk::end(number - 1, None, self.outbox.buffer());
                    Ok(())
                }
                _ if number > 0 && !self.amqp10().conversations.contains_key(&number) => Ok(()),
                Ok(AMQPClass::Channel(channel::AMQPMethod::OpenOk(_))) => {
                    // Outcomes of messages are confirms.
                    self.open(number).confirms = Some(Box::new(Confirms::new()));
                    let (talk, out) = self.talk(number);
                    talk.begun(out);
                    Ok(())
                }
                Ok(answer) => self.answer_asked(number, Ok(answer)),
                Err(Fault::Exception(exception)) if number > 0 => self.answer_asked(number, Err(exception)),
                Err(fault) => Err(fault.into()),
            };
            if let Err(fault) = result {
                self.amqp10_fault(number, fault);
            }
        }
    }

    fn answer_asked(&mut self, number: u16, answer: Result<AMQPClass, Exception>) -> Result<(), Fault10> {
        match self.conversation(number).asked.take() {
            Some(Asked::Link(attaching)) => self.go_on_attaching(number, attaching, answer),
            Some(Asked::Request(request)) => self.answer_request(number, *request, answer),
            Some(Asked::Detach(detaching)) => {
                self.consumer_detached(number, &detaching);
                Ok(())
            }
            Some(Asked::Drain(_)) | None => answer.map(|_| ()).map_err(Fault10::from),
        }
    }

    /// Forgets a link, and what the server does for it. Returns whether it was there.
    fn forget_link(&mut self, number: u16, handle: u32) -> bool {
        let conversation = self.conversation(number);
        let Some(cost) = conversation.talk.forget(handle) else { return false };
        let link = conversation.links.remove(&handle);
        conversation.named.remove(&handle);
        self.unwritten_deliveries += cost;
        let temporary = match link {
            Some(Link::Receiver { local, temporary, .. }) => {
                self.end_consumer(number, local);
                temporary
            }
            Some(Link::Sender(sender)) => sender.temporary,
            Some(Link::Replies) => {
                self.end_replies(number);
                None
            }
            _ => None,
        };
        if let Some(queue) = temporary {
            self.delete_temporary(&queue);
        }
        true
    }

    /// Forgets all links of a session that ends.
    fn end_links(&mut self, number: u16) {
        let Some(conversation) = self.amqp10().conversations.get(&number) else { return };
        let handles: Vec<u32> = conversation.links.keys().copied().collect();
        for handle in handles {
            self.forget_link(number, handle);
        }
        if let Some(channel) = self.channels.get_mut(&number).filter(|channel| channel.state == ChannelState::Open) {
            // A link that waited for an answer hears nothing more.
            channel.pending = None;
            self.unstall(number);
        }
        self.conversation(number).asked = None;
    }

    /// The memory or disk alarm was raised or cleared: sessions take messages or not.
    pub(crate) fn alarm_for_sessions(&mut self) {
        let is_alarmed = self.node.alarms().block_publishers();
        let Some(amqp10) = &mut self.amqp10 else { return };
        for conversation in amqp10.conversations.values_mut() {
            conversation.talk.set_closed(is_alarmed, self.outbox.buffer());
        }
    }

    /// How often the client wants to hear something.
    pub(crate) fn amqp10_beat(&self) -> Option<Duration> {
        let idle_time = self.amqp10.as_ref()?.idle_time;
        // Half of it, so that a beat that is late is still in time.
        (!idle_time.is_zero()).then_some(idle_time / 2)
    }

    /// How many bytes the frame at the front of the input has, if that can be seen.
    pub(crate) fn frame_bytes(&self, data: &[u8]) -> Option<usize> {
        match &self.amqp10 {
            None => self.decoder.needed(data),
            Some(amqp10) => amqp10.decoder.needed(data),
        }
    }
}
