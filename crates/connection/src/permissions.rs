//! Authorization on an AMQP connection: [`session::decide`], and a cache of the answers of external backends.
//!
//! Where the node knows, a look at its permissions is all. Where another server does, a method that needs an answer ends with [`Fault::Ask`] before it
//! has done anything; the connection takes nothing more from its client until the answer is there, and then handles the same frame again. So each method
//! asks for all that it needs before it changes something. A publish is special, because its content follows: what it needs is asked for when its method
//! comes ([`Session::ask_ahead`]), and a refusal is told when it is complete, as everywhere.

use std::sync::Arc;
use std::time::{Duration, Instant};

use amqp::{ContentHeader, Exception, MethodId, Properties};
use auth_backends::{Question, Refusal};
use inboxes::Event;
use rustc_hash::FxHashMap;
use session::Decision;
use shards::{sender_selected, split_envelope};
use topology::ExchangeKind;
use topology::auth::{Access, Permission, Resource};

use crate::channel::Fault;
use crate::session::Session;

/// How long a yes of another server counts for a connection, so that it is not asked about each message. Then it is asked again; should it be down, what
/// it said last goes on counting, because a publisher must not depend on two servers.
const ANSWERS_HOLD: Duration = Duration::from_secs(60);
/// Most answers of a connection that are kept: few clients use so many names in turn. The oldest make room.
const MAX_ANSWERS: usize = 64;

/// What another server has said about the user of a connection.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    /// What it may do, and until when that counts.
    allowed: FxHashMap<Question, Instant>,
    /// What was asked for the frame that is being handled. It counts until that is done, however much there is to ask.
    of_frame: FxHashMap<Question, bool>,
    /// The envelope of the last publish that was allowed, and until when that counts.
    last_publish: Option<(Vec<u8>, Instant)>,
    /// Publishes on their way that are refused when they are complete, by channel.
    refused_publishes: FxHashMap<u16, Exception>,
    /// Topic exchanges to which publishes are on their way, by channel.
    topics: FxHashMap<u16, Box<str>>,
    /// A method is handled once more, for which all was asked when it came.
    is_repeated: bool,
    /// The name that the server makes up for a queue, while it is asked about it.
    made_up_name: Option<String>,
}

impl Answers {
    fn get(&self, question: &Question, now: Instant) -> Option<bool> {
        if let Some(answer) = self.of_frame.get(question) {
            return Some(*answer);
        }
        let until = self.allowed.get(question)?;
        (now < *until).then_some(true)
    }

    fn allow(&mut self, question: Question, until: Instant) {
        if self.allowed.len() >= MAX_ANSWERS
            && let Some(oldest) = self.allowed.iter().min_by_key(|(_, until)| **until).map(|(oldest, _)| oldest.clone())
        {
            self.allowed.remove(&oldest);
        }
        self.allowed.insert(question, until);
    }
}

impl Session {
    /// Returns [`Fault::Ask`] if an external backend has to answer first.
    fn is_allowed(&self, vhost: &str, access: Access<'_>) -> Result<bool, Fault> {
        match session::decide(&self.node, self.user(), vhost, access) {
            Decision::Allowed => Ok(true),
            Decision::Refused => Ok(false),
            Decision::Ask(question) => self.answer_to(question),
        }
    }

    /// Fails with the protocol error for refused access.
    pub(crate) fn authorize_in(&self, vhost: &str, access: Access<'_>, method: MethodId) -> Result<(), Fault> {
        match self.is_allowed(vhost, access)? {
            true => Ok(()),
            false => Err(access.refusal(self.user().name(), vhost, method).into()),
        }
    }

    /// Authorizes an operation on a queue or an exchange of the connection's virtual host.
    pub(crate) fn authorize(
        &self,
        resource: Resource<'_>,
        permission: Permission,
        method: MethodId,
    ) -> Result<(), Fault> {
        self.authorize_in(self.vhost().name(), Access::Resource(resource, permission), method)
    }

    /// Authorizes a passive declare, for which any permission on the resource is enough.
    pub(crate) fn authorize_question(&self, resource: Resource<'_>, method: MethodId) -> Result<(), Fault> {
        let vhost = self.vhost().name();
        for permission in [Permission::Configure, Permission::Write, Permission::Read] {
            if self.is_allowed(vhost, Access::Resource(resource, permission))? {
                return Ok(());
            }
        }
        Err(Access::Resource(resource, Permission::Configure).refusal(self.user().name(), vhost, method).into())
    }

    /// Authorizes a binding key. On a topic exchange it needs the topic read permission.
    pub(crate) fn authorize_binding_key(&self, exchange: &str, key: &str, method: MethodId) -> Result<(), Fault> {
        if !self.is_topic(exchange) {
            return Ok(());
        }
        let topic = Access::Topic { exchange, routing_key: key, permission: Permission::Read };
        self.authorize_in(self.vhost().name(), topic, method)
    }

    /// Authorizes a publish. `topic_keys` are its routing keys if the exchange routes by topic, and empty otherwise.
    pub(crate) fn authorize_publish(&self, exchange: &str, topic_keys: &[&str]) -> Result<(), Fault> {
        self.authorize(Resource::Exchange(exchange), Permission::Write, MethodId::BASIC_PUBLISH)?;
        topic_keys.iter().try_for_each(|key| self.authorize_routing_key(exchange, key))
    }

    fn authorize_routing_key(&self, exchange: &str, routing_key: &str) -> Result<(), Fault> {
        let topic = Access::Topic { exchange, routing_key, permission: Permission::Write };
        self.authorize_in(self.vhost().name(), topic, MethodId::BASIC_PUBLISH)
    }

    fn is_topic(&self, exchange: &str) -> bool {
        self.vhost().read().find_exchange(exchange).is_some_and(|found| found.routes_as == ExchangeKind::Topic)
    }

    /// The name that was made up for a queue before another server was asked about it.
    pub(crate) fn kept_name(&mut self) -> Option<String> {
        self.answers.as_mut()?.made_up_name.take()
    }

    /// Another server has to say whether the user may have a queue of this name.
    pub(crate) fn keep_made_up_name(&mut self, name: &str) {
        self.answers.get_or_insert_default().made_up_name = Some(name.to_owned());
    }

    /// Handles a method once more, for which all was asked when it came.
    pub(crate) fn repeat<R>(&mut self, handle: impl FnOnce(&mut Self) -> R) -> R {
        self.set_repeated(true);
        let result = handle(self);
        self.set_repeated(false);
        result
    }

    fn set_repeated(&mut self, is_repeated: bool) {
        if let Some(answers) = &mut self.answers {
            answers.is_repeated = is_repeated;
        }
    }

    /// What the other server has said, or [`Fault::Ask`].
    fn answer_to(&self, question: Question) -> Result<bool, Fault> {
        let answers = self.answers.as_deref();
        match answers.and_then(|answers| answers.get(&question, self.now)) {
            Some(answer) => Ok(answer),
            None if answers.is_some_and(|answers| answers.is_repeated) => Ok(true),
            None => Err(Fault::Ask(Box::new(question))),
        }
    }

    // ---- publishes --------------------------------------------------------------------------------------------------

    /// Asks for all that a publish needs whose method has come, if another server has to be asked.
    #[inline]
    pub(crate) fn ask_ahead(&mut self, number: u16, envelope: &[u8]) -> Result<(), Fault> {
        if self.user().authority().is_some() { self.ask_about_publish(number, envelope) } else { Ok(()) }
    }

    fn ask_about_publish(&mut self, number: u16, envelope: &[u8]) -> Result<(), Fault> {
        let now = self.now;
        let answers = self.answers.get_or_insert_default();
        answers.refused_publishes.remove(&number);
        answers.topics.remove(&number);
        if answers.last_publish.as_ref().is_some_and(|(last, until)| last == envelope && now < *until) {
            return Ok(());
        }
        let (exchange, key) = split_envelope(envelope);
        let (vhost, is_topic) = (Arc::clone(self.vhost()), self.is_topic(exchange));
        let refused = refusal(self.authorize_publish(exchange, is_topic.then_some(key).as_slice()))?;
        let answers = self.answers.get_or_insert_default();
        if is_topic {
            answers.topics.insert(number, exchange.into());
        }
        match refused {
            Some(refused) => _ = answers.refused_publishes.insert(number, refused),
            // Of a topic exchange copies may be asked for, which need its name.
            None if !is_topic => {
                let write = Access::Resource(Resource::Exchange(exchange), Permission::Write);
                let until = answers.allowed.get(&session::question(vhost.name(), write));
                answers.last_publish = until.map(|until| (envelope.to_vec(), *until));
            }
            None => {}
        }
        Ok(())
    }

    /// Asks about the routing keys that the headers of a message add, if another server has to be asked.
    #[inline]
    pub(crate) fn ask_about_copies(&mut self, number: u16, payload: &[u8]) -> Result<(), Fault> {
        match &self.answers {
            Some(answers) if answers.topics.contains_key(&number) => match ContentHeader::decode(payload) {
                Ok(ContentHeader { properties, .. }) => self.ask_about_keys(number, properties),
                // What is wrong with it is said when it is handled.
                Err(_) => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Asks for all that a message needs which is all there, and refuses it.
    pub(crate) fn ask_about_message(
        &mut self,
        number: u16,
        envelope: &[u8],
        properties: Properties<'_>,
    ) -> Result<(), Fault> {
        self.ask_ahead(number, envelope)?;
        self.ask_about_keys(number, properties)?;
        self.refused_publish(number).map_or(Ok(()), |refused| Err(refused.into()))
    }

    fn ask_about_keys(&mut self, number: u16, properties: Properties<'_>) -> Result<(), Fault> {
        let Some(exchange) = self.answers.as_ref().and_then(|answers| answers.topics.get(&number).cloned()) else {
            return Ok(());
        };
        let mut keys = Vec::new();
        if let Some(headers) = properties.headers() {
            for name in ["CC", "BCC"] {
                let _ = sender_selected(headers, name, &mut keys);
            }
        }
        for key in keys {
            if let Some(refused) = refusal(self.authorize_routing_key(&exchange, key))? {
                self.answers.get_or_insert_default().refused_publishes.entry(number).or_insert(refused);
            }
        }
        Ok(())
    }

    /// Why a publish that is complete is refused, if another server said so.
    #[inline]
    pub(crate) fn refused_publish(&mut self, number: u16) -> Option<Exception> {
        self.answers.as_mut()?.refused_publishes.remove(&number)
    }

    // ---- asking -----------------------------------------------------------------------------------------------------

    /// Asks the server that knows the user. Nothing more is taken from the client until it answers.
    #[cold]
    pub(crate) fn ask(&mut self, question: Question) {
        self.stalled = Some(0);
        let (user, handle) = (Arc::clone(self.user()), Arc::clone(&self.handle));
        let asking = async move {
            let answer = session::ask(&user, &question).await;
            handle.mailbox.send(Event::Answer(Box::new((question, answer))));
        };
        in_background(asking);
    }

    /// The answer is there: what asked is handled again.
    pub(crate) fn permission_is_known(&mut self, question: Question, answer: Result<bool, Refusal>) {
        self.unstall(0);
        let left = session::time_to_expiry(self.user());
        let until = self.now + left.map_or(ANSWERS_HOLD, |left| left.min(ANSWERS_HOLD));
        let name = self.log_name();
        let answers = self.answers.get_or_insert_default();
        let is_allowed = answer.unwrap_or_else(|refusal| {
            let goes_on = answers.allowed.contains_key(&question) && left.is_none_or(|left| !left.is_zero());
            let then = if goes_on { "the previously granted permission still applies" } else { "access refused" };
            tracing::error!(connection = name, check = ?question, "authorization check failed: {refusal}; {then}");
            goes_on
        });
        if is_allowed {
            answers.allow(question.clone(), until);
        } else {
            answers.allowed.remove(&question);
        }
        answers.of_frame.insert(question.clone(), is_allowed);
        self.go_on_with_held(&question);
    }

    /// A frame has been handled. What was refused for it is asked anew the next time.
    #[inline]
    pub(crate) fn frame_is_done(&mut self) {
        if let Some(answers) = &mut self.answers
            && !answers.of_frame.is_empty()
        {
            answers.of_frame = FxHashMap::default();
        }
    }
}

/// Separates a refusal, which a publish reports when its content is complete, from a fault that interrupts it.
fn refusal(authorized: Result<(), Fault>) -> Result<Option<Exception>, Fault> {
    match authorized {
        Ok(()) => Ok(None),
        Err(Fault::Exception(refused)) => Ok(Some(refused)),
        Err(fault) => Err(fault),
    }
}

/// Runs a request to an external backend in a task of its own. Does nothing outside a runtime.
pub(crate) fn in_background(request: impl Future<Output = ()> + Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(request);
    }
}
