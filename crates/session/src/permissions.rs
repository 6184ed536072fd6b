//! The user of a session, and a cache of the decisions of its external authorization backend.
//!
//! A check that needs the backend fails with a retry. Each request therefore runs all of its checks before it changes anything.

use std::sync::Arc;
use std::time::{Duration, Instant};

use amqp::MethodId;
use auth_backends::{Question, Verdict};
use rustc_hash::FxHashMap;
use topology::ExchangeKind;
use topology::auth::{Access, Permission, Resource, User};

use crate::authorization::{Decision, decide, denied, question, time_to_expiry};
use crate::context::Context;
use crate::error::{Refusal, Result, Wait};

/// How long a backend's permission is cached, so that it is not asked for every message. If the backend is down after that, the
/// permission still applies: a publisher must not depend on two servers.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// The number of cached permissions per connection. Few clients alternate between more names. The oldest entry is evicted.
const MAX_CACHED: usize = 64;

#[derive(Debug, Default)]
struct Cache {
    /// Granted permissions, with their expiry.
    granted: FxHashMap<Question, Instant>,
    /// All decisions for the current request, however many it needs. `None`: the backend failed.
    of_request: FxHashMap<Question, Option<Verdict>>,
    /// The envelope of the last permitted publish, with its expiry.
    last_publish: Option<(Vec<u8>, Instant)>,
    /// The generated name of a queue that the backend is being asked about.
    generated_name: Option<String>,
}

/// The authenticated user and its permissions.
#[derive(Debug, Default)]
pub(crate) struct Permissions {
    user: Option<Arc<User>>,
    expires_at: Option<Instant>,
    cache: Option<Box<Cache>>,
}

impl Permissions {
    /// Sets the user, and forgets what an earlier token permitted.
    pub(crate) fn set_user(&mut self, user: Arc<User>, now: Instant) {
        let expires_at = time_to_expiry(&user).and_then(|left| now.checked_add(left));
        *self = Self { user: Some(user), expires_at, cache: None };
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.user.is_some()
    }

    #[inline]
    pub(crate) fn user(&self) -> &Arc<User> {
        self.user.as_ref().expect("requests follow authentication")
    }

    /// Whether an external backend authorizes the user.
    #[inline]
    pub(crate) fn is_external(&self) -> bool {
        self.user().authority().is_some()
    }

    /// When the user's credential expires.
    #[inline]
    pub(crate) fn expires_at(&self) -> Option<Instant> {
        self.expires_at
    }

    fn is_allowed(&self, cx: &Context, vhost: &str, access: Access<'_>) -> Result<bool> {
        let question = match decide(&cx.node, self.user(), vhost, access) {
            Decision::Allowed => return Ok(true),
            Decision::Refused => return Ok(false),
            Decision::Ask(question) => question,
        };
        let cached = self.cache.as_ref().and_then(|cache| {
            let is_granted = || cache.granted.get(&question).is_some_and(|until| cx.now < *until).then_some(true);
            cache.of_request.get(&question).map(|decision| *decision == Some(Verdict::Allowed)).or_else(is_granted)
        });
        cached.ok_or_else(|| Wait::Backend(Box::new(question)).into())
    }

    pub(crate) fn check_in(&self, cx: &Context, vhost: &str, access: Access<'_>, operation: MethodId) -> Result {
        if self.is_allowed(cx, vhost, access)? {
            return Ok(());
        }
        Err(self.refusal(vhost, access, operation).into())
    }

    fn refusal(&self, vhost: &str, access: Access<'_>, operation: MethodId) -> Refusal {
        let decision = self.cache.as_ref().and_then(|cache| cache.of_request.get(&question(vhost, access)));
        let reason = if let Some(Some(Verdict::Denied(reason))) = decision { reason.as_deref() } else { None };
        let is_unverified = decision == Some(&None) || time_to_expiry(self.user()).is_some_and(|left| left.is_zero());
        denied(self.user(), vhost, access, operation).with_backend_reason(reason).with_unverified(is_unverified)
    }

    /// Authorizes an operation on a queue or an exchange.
    pub(crate) fn check(
        &self,
        cx: &Context,
        resource: Resource<'_>,
        needed: Permission,
        operation: MethodId,
    ) -> Result {
        self.check_in(cx, cx.vhost().name(), Access::Resource(resource, needed), operation)
    }

    /// Authorizes a passive declaration, for which any permission on the resource is enough.
    pub(crate) fn check_any(&self, cx: &Context, resource: Resource<'_>, operation: MethodId) -> Result {
        let vhost = cx.vhost().name();
        for permission in [Permission::Configure, Permission::Write, Permission::Read] {
            if self.is_allowed(cx, vhost, Access::Resource(resource, permission))? {
                return Ok(());
            }
        }
        Err(self
            .refusal(vhost, Access::Resource(resource, Permission::Configure), operation)
            .with_unverified(false)
            .into())
    }

    /// Authorizes a binding. The key of a binding to a topic exchange needs the topic read permission.
    pub(crate) fn check_binding(
        &self,
        cx: &Context,
        (exchange, routing_key): (&str, &str),
        destination: Resource<'_>,
        operation: MethodId,
    ) -> Result {
        self.check(cx, destination, Permission::Write, operation)?;
        self.check(cx, Resource::Exchange(exchange), Permission::Read, operation)?;
        if is_topic(cx, exchange) { self.check_topic_read(cx, exchange, routing_key, operation) } else { Ok(()) }
    }

    /// Checks the topic read permission, even if the exchange does not exist or does not route by topic.
    pub(crate) fn check_topic_read(
        &self,
        cx: &Context,
        exchange: &str,
        routing_key: &str,
        operation: MethodId,
    ) -> Result {
        let topic = Access::Topic { exchange, routing_key, permission: Permission::Read };
        self.check_in(cx, cx.vhost().name(), topic, operation)
    }

    /// Authorizes a publish. `topic_keys` are its routing keys if topic permissions apply, and empty otherwise.
    pub(crate) fn check_publish(&self, cx: &Context, exchange: &str, topic_keys: &[&str]) -> Result {
        self.check(cx, Resource::Exchange(exchange), Permission::Write, MethodId::BASIC_PUBLISH)?;
        topic_keys.iter().try_for_each(|routing_key| {
            let topic = Access::Topic { exchange, routing_key, permission: Permission::Write };
            self.check_in(cx, cx.vhost().name(), topic, MethodId::BASIC_PUBLISH)
        })
    }

    /// Authorizes a publish of a user with an external backend. `keys` returns all routing keys of the message. With `has_topic`, topic
    /// permissions apply to them for any exchange type.
    pub(crate) fn check_external_publish<'a>(
        &mut self,
        cx: &Context,
        envelope: &[u8],
        has_topic: bool,
        keys: impl FnOnce() -> Vec<&'a str>,
    ) -> Result {
        let last = self.cache.as_ref().and_then(|cache| cache.last_publish.as_ref());
        if last.is_some_and(|(last, until)| last == envelope && cx.now < *until) {
            return Ok(());
        }
        let (exchange, _) = shards::split_envelope(envelope);
        if has_topic || is_topic(cx, exchange) {
            return self.check_publish(cx, exchange, &keys());
        }
        self.check_publish(cx, exchange, &[])?;
        let write = question(cx.vhost().name(), Access::Resource(Resource::Exchange(exchange), Permission::Write));
        let cache = self.cache.get_or_insert_default();
        cache.last_publish = cache.granted.get(&write).map(|until| (envelope.to_vec(), *until));
        Ok(())
    }

    /// Keeps a generated queue name until the declaration is repeated with the backend's decision about it.
    pub(crate) fn keep_generated_name(&mut self, name: &str) {
        self.cache.get_or_insert_default().generated_name = Some(name.to_owned());
    }

    pub(crate) fn take_generated_name(&mut self) -> Option<String> {
        self.cache.as_mut()?.generated_name.take()
    }

    /// Records the backend's decision.
    pub(crate) fn decided(
        &mut self,
        cx: &Context,
        question: Question,
        answer: Result<Verdict, auth_backends::Refusal>,
    ) {
        let left = time_to_expiry(self.user());
        let cache = self.cache.get_or_insert_default();
        let is_answered = answer.is_ok();
        let verdict = answer.unwrap_or_else(|failure| {
            let still_applies = cache.granted.contains_key(&question) && left.is_none_or(|left| !left.is_zero());
            let then = if still_applies { "the previously granted permission still applies" } else { "access refused" };
            tracing::error!(connection = cx.log_name(), check = ?question, "authorization check failed: {failure}; {then}");
            still_applies.into()
        });
        let is_allowed = verdict == Verdict::Allowed;
        cache.granted.remove(&question);
        if is_allowed {
            if cache.granted.len() >= MAX_CACHED
                && let Some((oldest, _)) = cache.granted.iter().min_by_key(|(_, until)| **until)
            {
                cache.granted.remove(&oldest.clone());
            }
            cache.granted.insert(question.clone(), cx.now + left.map_or(CACHE_TTL, |left| left.min(CACHE_TTL)));
        }
        cache.of_request.insert(question, (is_allowed || is_answered).then_some(verdict));
    }

    /// Forgets the backend's refusals, so that the next request asks again.
    #[inline]
    pub(crate) fn end_request(&mut self) {
        if let Some(cache) = &mut self.cache
            && !cache.of_request.is_empty()
        {
            cache.of_request = FxHashMap::default();
        }
    }
}

fn is_topic(cx: &Context, exchange: &str) -> bool {
    cx.vhost().read().find_exchange(exchange).is_some_and(|found| found.routes_as == ExchangeKind::Topic)
}
