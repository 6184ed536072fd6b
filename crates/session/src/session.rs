//! The requests that adapters make, and the order in which the parts of a session carry them out.

mod disconnect;
mod events;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use amqp::{MethodId, Name, Properties, ReplyCode};
use amqp10::filter::Filters;
use inboxes::{ConnectionHandle, Description, Event, MetadataInput, ProtocolKind};
use metadata::{Happened, Vhost};
use node::Node;
use queue::{Activity, Message, Outcome, PublishIdentity, Token};
use replication::SentTo;
use shards::Record;
use tls::TlsSession;
use topology::auth::{Permission, Resource, User};
use topology::{QueueRecord, strip_crlf};

use crate::backpressure::{Backpressure, ClientState};
use crate::channels::{AfterTurn, Pending};
use crate::consuming::Consuming;
use crate::context::{Context, in_background};
use crate::declaring::{bindings, exchanges, queues};
use crate::error::{Refusal, Result, Retry, Wait};
use crate::login::{self, Login};
use crate::output::{Output, Published, Reply, delivery_cost};
use crate::permissions::Permissions;
use crate::publishing::{self, PublishRun, Publishing};
use crate::request::{
    AddedAnnotations, BindingSpec, Credentials, DeleteQueueSpec, ExchangeSpec, KeyAlias, OpenSpec, Options,
    PublishOptions, QueueSpec, SubscribeSpec, Tags,
};
use crate::{admission, authorization, direct_reply, trace};

// The tokens of connection-level requests to the metadata store. Tokens of channels are smaller.
const QUEUE_NAMES_RELEASED: Token = Token(u64::MAX);
const CAUGHT_UP: Token = Token(u64::MAX - 1);
const ADMITTED: Token = Token(u64::MAX - 2);
/// The token that ends a pause for the requester of a direct reply.
pub(crate) const REQUESTER_READY: Token = Token(u64::MAX - 3);

/// What a graceful close still waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Closing {
    /// The turn whose settlements and detachments the shards are applying.
    turn: Option<u64>,
    /// The deletion of the connection's exclusive queues.
    queue_names: bool,
}

/// A client's session, as a state machine without I/O. See the [crate documentation](crate) for how to drive it.
///
/// A request on a channel that returns `Ok(())` ends with exactly one [`Output::Reply`], unless its documentation says that it has no
/// reply or the channel is closed first. A request that returns an error has no reply.
#[derive(Debug)]
pub struct Session {
    cx: Context,
    login: Login,
    permissions: Permissions,
    publishing: Publishing,
    consuming: Consuming,
    backpressure: Backpressure,
    closing: Closing,
    /// The end of the last pause of the process that this session has seen.
    resumed_at: Duration,
    sent_to: SentTo,
    activity: Activity,
}

/// Creation and inspection.
impl Session {
    /// A session of a client that has not authenticated yet. `local` is the node's end of the socket.
    pub fn new(node: &Arc<Node>, peer: SocketAddr, local: Option<SocketAddr>, now: Instant) -> Self {
        Self::with_handle(node, node.connections().register(), peer, local, now)
    }

    fn with_handle(
        node: &Arc<Node>,
        handle: Arc<ConnectionHandle>,
        peer: SocketAddr,
        local: Option<SocketAddr>,
        now: Instant,
    ) -> Self {
        let cx = Context::new(Arc::clone(node), handle, peer, now);
        Self {
            login: Login::new(local),
            permissions: Permissions::default(),
            publishing: Publishing::new(),
            consuming: Consuming::default(),
            backpressure: Backpressure::default(),
            closing: Closing::default(),
            resumed_at: Duration::ZERO,
            sent_to: SentTo::default(),
            activity: Activity::default(),
            cx,
        }
    }

    /// An open session that listings do not show. The caller has authorized the user's access to the virtual host. Without a user,
    /// the session can only [`publish_internal`](Self::publish_internal).
    pub fn unlisted(
        node: &Arc<Node>,
        user: Option<Arc<User>>,
        vhost: Arc<Vhost>,
        peer: SocketAddr,
        now: Instant,
    ) -> Self {
        let mut session = Self::with_handle(node, ConnectionHandle::new(node.connections().new_id()), peer, None, now);
        if let Some(user) = user {
            let _ = session.cx.handle.acts_for.set(user.name().into());
            session.permissions.set_user(user, now);
        }
        session.cx.vhost = Some(vhost);
        session
    }

    /// An open, listed session of the node itself, such as that of a shovel. The caller has authorized the user's access to the
    /// virtual host, and connection limits do not apply.
    pub fn in_process(node: &Arc<Node>, user: Arc<User>, vhost: Arc<Vhost>, spec: &OpenSpec, now: Instant) -> Self {
        let handle = node.connections().register();
        // The port makes the connection's name unique.
        let port = u16::try_from(handle.id.0 % u64::from(u16::MAX)).expect("the remainder fits 16 bits");
        let mut session = Self::with_handle(node, handle, ([127, 0, 0, 1], port).into(), None, now);
        let info = session.login.info(&session.cx, user.name().trim_start_matches('\0'), "DIRECT", spec);
        node.connections().open().add(&session.cx.handle, info);
        admission::opened(node, &session.cx.handle);
        session.permissions.set_user(user, now);
        session.cx.vhost = Some(vhost);
        session
    }

    /// Sets the label by which listings, logs and events show the client's protocol.
    pub fn set_protocol(&mut self, protocol: ProtocolKind) {
        self.login.set_protocol(protocol);
    }

    /// Sets the client's capabilities.
    pub fn set_options(&mut self, options: Options) {
        self.cx.options = options;
    }

    /// Sets the name that the client gave the connection, for logs.
    pub fn set_name(&mut self, name: &str) {
        self.cx.name = Some(name.into());
    }

    /// Sets the client ID, which topic permissions and the HTTP backend can use. This must precede the authentication.
    pub fn set_client_id(&mut self, client_id: &str) {
        self.set_name(client_id);
        self.login.name_is_client_id();
    }

    /// Records the result of the TLS handshake.
    pub fn set_tls(&mut self, tls: TlsSession) {
        self.login.set_tls(tls);
    }

    /// The TLS session of an encrypted connection.
    #[inline]
    pub fn tls(&self) -> Option<&Arc<TlsSession>> {
        self.login.tls()
    }

    /// The client's end of the socket.
    pub fn peer(&self) -> SocketAddr {
        self.cx.peer
    }

    /// The node's end of the socket.
    pub fn local(&self) -> Option<SocketAddr> {
        self.login.local()
    }

    /// The node.
    #[inline]
    pub fn node(&self) -> &Arc<Node> {
        &self.cx.node
    }

    /// The mailbox and counters that other tasks hold.
    #[inline]
    pub fn handle(&self) -> &Arc<ConnectionHandle> {
        &self.cx.handle
    }

    /// The time of this turn.
    #[inline]
    pub fn now(&self) -> Instant {
        self.cx.now
    }

    /// When the client connected.
    pub fn created_at(&self) -> Instant {
        self.cx.created_at
    }

    /// The connection's name in logs.
    pub fn log_name(&self) -> String {
        self.cx.log_name()
    }

    /// Whether the client has authenticated.
    pub fn is_authenticated(&self) -> bool {
        self.permissions.is_authenticated()
    }

    /// The mechanism of the last authentication attempt.
    pub fn mechanism(&self) -> &str {
        self.login.mechanism()
    }

    /// The user.
    ///
    /// # Panics
    /// The client has not authenticated.
    #[inline]
    pub fn user(&self) -> &Arc<User> {
        self.permissions.user()
    }

    /// The virtual host. Call [`check_lease`](Self::check_lease) before a decision that depends on its topology.
    ///
    /// # Panics
    /// The session has not been opened.
    #[inline]
    pub fn vhost(&self) -> &Arc<Vhost> {
        self.cx.vhost()
    }

    /// The connection's message counters, for adapters with a data path of their own.
    pub fn counters(&mut self) -> &mut metadata::Tally {
        &mut self.cx.counters
    }

    /// The channels and consumers, for listings.
    pub fn describe(&self) -> Description {
        let mut numbers = self.cx.channels.numbers();
        numbers.sort_unstable();
        let mut channels: Vec<_> = numbers.into_iter().filter_map(|it| self.consuming.describe_channel(it)).collect();
        channels.iter_mut().for_each(|channel| self.publishing.describe(channel));
        let (blocked, consumers) = (self.backpressure.is_blocked(), self.consuming.describe_consumers(&self.cx));
        Description { blocked, channels, consumers, ..Description::default() }
    }
}

/// Waiting and backpressure.
impl Session {
    /// Whether the adapter may read and handle more input.
    #[inline]
    pub fn wants_input(&self) -> bool {
        self.backpressure.wants_input(&self.cx, &self.publishing)
    }

    /// Must precede each batch of input. The metadata lease is checked at most once per batch.
    #[inline]
    pub fn begin_input(&mut self) {
        self.cx.begin_input();
    }

    /// Must follow a read while the session wants no input. A lease that was requested before the read does not cover its input.
    pub fn discard_lease_check(&mut self) {
        self.cx.discard_lease_check();
    }

    /// Announces that the turn is likely to publish this many bytes.
    pub fn expect_bytes(&mut self, bytes: usize) {
        self.cx.staging.expect(bytes);
    }

    /// Must follow each frame that was handled completely. Until then, the decisions of an external backend are kept for retries.
    #[inline]
    pub fn end_request(&mut self) {
        self.permissions.end_request();
    }

    /// Stops the input until a request can be repeated.
    #[cold]
    pub fn wait(&mut self, retry: Retry) {
        match retry.0 {
            Wait::Reply(channel) => return self.backpressure.await_channel(channel),
            Wait::Metadata => self.cx.request_lease(CAUGHT_UP),
            Wait::End => self.backpressure.set_client(ClientState::Withdrawn),
            Wait::Backend(question) => {
                let (user, handle) = (Arc::clone(self.user()), Arc::clone(&self.cx.handle));
                in_background(async move {
                    let answer = authorization::ask(&user, &question).await;
                    handle.mailbox.send(Event::Answer(Box::new((*question, answer))));
                });
            }
        }
        self.backpressure.begin_background_request();
    }

    /// Fails with a retry while the channel waits for a reply. An adapter calls this to keep a channel's frames in order.
    #[inline]
    pub fn check_no_reply_pending(&self, channel: u16) -> Result {
        if self.cx.channels.pending(channel).is_some() { Err(Wait::Reply(channel).into()) } else { Ok(()) }
    }

    /// Fails with a retry if this node may not know recent metadata changes. Every request that depends on metadata does this itself.
    #[inline]
    pub fn check_lease(&mut self) -> Result {
        self.cx.check_lease()
    }

    /// Whether a resource alarm or the virtual host's storage limit blocks publishers.
    #[inline]
    pub fn blocks_publishers(&self) -> bool {
        self.cx.blocks_publishers()
    }

    /// The reason for [`Self::blocks_publishers`].
    pub fn block_reason(&self) -> Option<&'static str> {
        self.cx.block_reason()
    }

    /// Blocks the connection if a resource alarm is in effect, and returns whether it is blocked. An adapter calls this before it
    /// handles a publish, and leaves the publish in its input if the result is `true`.
    #[inline]
    pub fn block_on_alarm(&mut self) -> bool {
        self.cx.blocks_publishers() && self.backpressure.block(&mut self.cx)
    }

    /// Whether spooled input should stay on disk because messages fill the memory. Any number of clients can complete a spooled message
    /// at the same time.
    pub fn has_message_excess(&self) -> bool {
        let alarms = self.cx.node.alarms();
        // A client that has disconnected cannot wait, so its message would be discarded.
        alarms.is_memory_short() && alarms.has_message_excess() && !self.backpressure.is_disconnected()
    }

    /// Whether a resource alarm blocks the connection.
    pub fn is_blocked(&self) -> bool {
        self.backpressure.is_blocked()
    }

    /// Whether the input waits for memory or disk space. The caller must then watch the socket for a disconnect.
    #[inline]
    pub fn awaits_resources(&self) -> bool {
        self.backpressure.is_blocked() || self.backpressure.awaits_full_log(&self.cx)
    }

    /// Whether a batch waits for a shard without a majority. The caller must then watch a socket that it does not read for a disconnect.
    #[inline]
    pub fn awaits_unavailable_shard(&self) -> bool {
        let outages = self.cx.node.shards().outages();
        outages.any() && self.cx.turns.open().any(|turn| turn.awaited_shards().any(|shard| outages.contains(shard)))
    }

    /// Whether a message with this routing key and no headers would wait for a shard without a majority.
    pub fn routes_to_unavailable_shard(&self, exchange: &str, key: &str) -> bool {
        let outages = self.cx.node.shards().outages();
        let route = || trace::route_internally(&self.cx, exchange, key, &amqp::PropertiesBuilder::new().build());
        outages.any() && route().shards.iter().any(|(shard, _)| outages.contains(*shard))
    }

    /// The client has hung up. Its remaining input is taken although earlier batches are not done.
    pub fn set_input_complete(&mut self) {
        self.backpressure.set_input_complete();
    }

    /// The client of a blocked connection has hung up. Unblocks the connection if its remaining input may pass the alarm, and returns
    /// whether it has. That input can include acknowledgements and an orderly close.
    pub fn unblock_disconnected(&mut self) -> bool {
        self.consuming.restart_timeouts(&self.cx);
        self.backpressure.unblock_disconnected(&self.cx)
    }

    /// Whether the memory alarm blocks a client whose own unread deliveries may be its cause. A client that reads only between its
    /// publishes then waits for the alarm, and the alarm waits for the client.
    pub fn may_be_deadlocked(&self) -> bool {
        self.backpressure.may_get_grace(&self.cx) && self.unwritten_cost() > ConnectionHandle::OUTSTANDING_HIGH
    }

    /// Lets such a client finish its publishes, so that it reads again.
    pub fn break_deadlock(&mut self) {
        self.backpressure.begin_grace(self.unwritten_cost());
        self.consuming.restart_timeouts(&self.cx);
        self.cx.emit(Output::Unblocked);
    }
}

/// Authentication, authorization and admission.
impl Session {
    /// The SASL mechanisms that the client may use.
    pub fn mechanisms(&self) -> Vec<&'static str> {
        self.login.mechanisms(&self.cx)
    }

    /// Authenticates the client. [`Output::Authenticated`] follows.
    pub fn authenticate(&mut self, credentials: Credentials<'_>) -> Result {
        self.authenticate_for(credentials, None)
    }

    /// Like [`Self::authenticate`], with the virtual host that the client will open. The HTTP backend receives it.
    pub fn authenticate_for(&mut self, credentials: Credentials<'_>, vhost: Option<&str>) -> Result {
        self.cx.check_lease()?;
        if self.login.authenticate(&mut self.cx, &mut self.permissions, credentials, vhost) {
            self.backpressure.begin_background_request();
        }
        Ok(())
    }

    /// Admits an authenticated client to a virtual host. [`Output::Opened`] follows.
    pub fn open(&mut self, spec: &OpenSpec) -> Result {
        self.cx.check_lease()?;
        match self.login.reserve(&self.cx, &self.permissions, spec)? {
            None => self.enter(),
            Some(question) => {
                self.backpressure.begin_background_request();
                self.cx.node.quotas().ask_for_room(question, &self.cx.handle, ADMITTED);
            }
        }
        Ok(())
    }

    fn enter(&mut self) {
        let entered = login::enter(&mut self.cx, &self.login, self.permissions.user());
        self.cx.emit(Output::Opened(entered));
    }

    /// Replaces the user's token. [`Output::SecretUpdated`] follows.
    pub fn update_secret(&mut self, secret: &[u8]) {
        self.backpressure.begin_background_request();
        login::update_secret(&self.cx, self.permissions.user(), secret);
    }

    /// Checks a permission ahead of a request, for protocols that report a missing permission before other errors.
    pub fn authorize(&self, resource: Resource<'_>, permission: Permission) -> Result {
        self.permissions.check(&self.cx, resource, permission, MethodId::NONE)
    }

    /// Checks that the user has any permission on a resource.
    pub fn authorize_any(&self, resource: Resource<'_>) -> Result {
        self.permissions.check_any(&self.cx, resource, MethodId::NONE)
    }

    /// Checks the permissions for a binding.
    pub fn authorize_binding(&self, source: &str, key: &str, destination: Resource<'_>) -> Result {
        self.permissions.check_binding(&self.cx, (source, key), destination, MethodId::NONE)
    }

    /// Checks the topic permission to receive messages with a routing or binding key.
    pub fn authorize_topic_read(&self, exchange: &str, key: &str) -> Result {
        self.permissions.check_topic_read(&self.cx, exchange, key, MethodId::NONE)
    }

    /// Checks the permissions for a publish to a topic exchange.
    pub fn authorize_publish(&self, exchange: &str, key: &str) -> Result {
        self.permissions.check_publish(&self.cx, exchange, &[key])
    }

    /// Checks the `user-id` property ahead of a publish.
    pub fn check_user_id(&self, properties: &Properties<'_>) -> Result<(), Refusal> {
        publishing::check_user_id(self.user(), properties)
    }
}

/// Channels, and the end of the session.
impl Session {
    /// Opens a channel with an unused number other than zero.
    pub fn open_channel(&mut self, channel: u16) -> Result {
        self.cx.check_lease()?;
        let question = self.cx.node.quotas().admit_channel(&self.cx.handle)?;
        self.add_channel(channel);
        match question {
            None => self.cx.reply(channel, Reply::ChannelOpened),
            Some(question) => {
                let token = self.cx.channels.begin(channel, Pending::Change(Box::new(Reply::ChannelOpened)));
                self.cx.node.quotas().ask_for_room(question, &self.cx.handle, token);
            }
        }
        Ok(())
    }

    /// Opens a channel to which no channel limit applies. There is no reply.
    pub fn open_unlimited_channel(&mut self, channel: u16) {
        self.cx.node.connections().open().add_channel(&self.cx.handle);
        self.add_channel(channel);
    }

    fn add_channel(&mut self, channel: u16) {
        self.cx.node.counters().churn.count(Happened::ChannelCreated);
        self.cx.channels.reset(channel);
        self.publishing.add_channel(&self.cx, channel);
        self.consuming.add_channel(&self.cx, channel);
        crate::events::channel_created(&self.cx, channel);
    }

    /// Closes a channel gracefully. The reply follows when its consumers are detached and its settlements are on disk.
    pub fn close_channel(&mut self, channel: u16) -> Result {
        self.cx.channels.check_idle(channel)?;
        let has_published = self.publishing.release_channel(channel);
        let is_detaching = self.consuming.release(&mut self.cx, &[channel]);
        let settled_in = self.consuming.settled_in(&[channel]);
        if has_published || is_detaching || !settled_in.is_empty() {
            self.cx.await_commits(settled_in);
            self.cx.await_turn(channel, AfterTurn::Close);
        } else {
            self.remove_channel(channel);
            self.cx.reply(channel, Reply::ChannelClosed);
        }
        Ok(())
    }

    /// Ends the consumers and the pending request of an open channel after an error. The reply follows when no more deliveries can
    /// arrive. The channel counts as open until [`remove_channel`](Self::remove_channel).
    pub fn release_channel(&mut self, channel: u16) {
        self.publishing.release_channel(channel);
        let is_detaching = self.consuming.release(&mut self.cx, &[channel]);
        self.cx.channels.reset(channel);
        if is_detaching {
            self.cx.await_turn(channel, AfterTurn::Release);
        } else {
            self.cx.reply(channel, Reply::ChannelReleased);
        }
        self.backpressure.check_channel(&mut self.cx);
    }

    /// Removes a channel at once and requeues its unsettled deliveries. There is no reply.
    pub fn remove_channel(&mut self, channel: u16) {
        self.consuming.release(&mut self.cx, &[channel]);
        if self.cx.channels.remove(channel) {
            self.publishing.remove_channel(&self.cx, channel);
            crate::events::channel_closed(&self.cx, channel, self.consuming.remove_channel(channel));
            self.cx.node.counters().churn.count(Happened::ChannelClosed);
            self.cx.node.connections().open().remove_channel(&self.cx.handle);
        }
        self.backpressure.check_channel(&mut self.cx);
    }

    /// Closes the session gracefully. [`Output::Closed`] follows when its settlements are on disk, its consumers are detached and the
    /// names of its exclusive queues are free.
    pub fn close(&mut self) -> Result {
        if let Some(channel) = self.cx.channels.blocking_close() {
            return Err(Wait::Reply(channel).into());
        }
        let settled_in = self.consuming.settled_in(&self.cx.channels.numbers());
        self.closing.queue_names = !self.exclusive_queues().is_empty();
        if self.release_all() || !settled_in.is_empty() {
            self.cx.await_commits(settled_in);
            self.closing.turn = Some(self.cx.turns.current());
        }
        if self.closing.queue_names {
            self.cx.ask_metadata(QUEUE_NAMES_RELEASED, MetadataInput::Barrier);
        }
        self.continue_close();
        Ok(())
    }

    fn continue_close(&mut self) {
        if self.closing == Closing::default() {
            self.cx.emit(Output::Closed);
        }
    }

    /// Removes all channels and deletes the exclusive queues, without waiting. It can be called repeatedly.
    pub fn release(&mut self) {
        self.release_all();
    }

    /// Returns whether any consumer or holder is being detached.
    fn release_all(&mut self) -> bool {
        let channels = self.cx.channels.numbers();
        let is_detaching = self.consuming.release(&mut self.cx, &channels);
        channels.into_iter().for_each(|channel| self.remove_channel(channel));
        self.delete_exclusive_queues();
        self.backpressure.unblock();
        is_detaching
    }

    fn exclusive_queues(&self) -> Vec<Arc<QueueRecord>> {
        self.cx.vhost.as_ref().map(|vhost| vhost.read().exclusive_queues_of(self.cx.handle.id)).unwrap_or_default()
    }

    fn delete_exclusive_queues(&self) {
        // The flag is set first: the metadata task deletes a queue whose declaration is applied after the lookup.
        self.cx.handle.is_released.store(true, Ordering::SeqCst);
        self.exclusive_queues().iter().for_each(|queue| self.cx.delete_own_queue(queue));
    }

    /// Releases everything and unregisters the connection. This must be the last call.
    pub fn end(&mut self) {
        self.release_all();
        self.flush();
        self.cx.node.counters().protocols.close(&self.cx.handle);
        let Context { node, handle, vhost, counters, .. } = &mut self.cx;
        if let Some(vhost) = vhost {
            admission::closed(node, handle);
            let bytes = [&handle.received, &handle.sent].map(|[bytes, _]| bytes.swap(0, Ordering::Relaxed));
            vhost.keep_traffic(bytes, &std::mem::take(counters));
            handle.tally.show(counters);
        }
        self.publishing.unregister(&mut self.cx);
        self.cx.node.connections().unregister(self.cx.handle.id);
    }

    /// Replaces [`end`](Self::end) after a panic, when the state may be inconsistent. The shards find out what the connection held.
    pub fn abandon(&mut self) {
        tracing::error!(connection = %self.cx.peer, "internal error: a connection task panicked; closing the connection");
        self.cx.node.counters().protocols.close(&self.cx.handle);
        self.delete_exclusive_queues();
        self.cx.node.shards().abandon(self.cx.handle.id);
        self.cx.node.connections().unregister(self.cx.handle.id);
    }
}

/// Queues, exchanges and bindings.
impl Session {
    /// Declares a queue.
    pub fn declare_queue(&mut self, channel: u16, spec: QueueSpec) -> Result {
        self.cx.begin_request(channel)?;
        if strip_crlf(&spec.name).starts_with(direct_reply::REPLY_TO_QUEUE) {
            return Ok(direct_reply::declare(&mut self.cx, channel, &strip_crlf(&spec.name))?);
        }
        let declaration = queues::authorize(&self.cx, &mut self.permissions, spec)?;
        let moves_to = queues::moves_here(&self.permissions, &declaration.spec)?.then(|| declaration.spec.name.clone());
        queues::declare(&mut self.cx, channel, Box::new(declaration))?;
        Ok(moves_to.map_or(Ok(()), |queue| self.publishing.move_to(channel, &queue))?)
    }

    /// Removes the ready messages of a queue.
    pub fn purge_queue(&mut self, channel: u16, name: &Name) -> Result {
        self.begin_destructive_request(channel)?;
        queues::purge(&mut self.cx, &self.permissions, channel, name)
    }

    /// Deletes a queue.
    pub fn delete_queue(&mut self, channel: u16, mut spec: DeleteQueueSpec) -> Result {
        self.begin_destructive_request(channel)?;
        spec.name = Name::new(&strip_crlf(&spec.name))?;
        self.permissions.check(&self.cx, Resource::Queue(&spec.name), Permission::Configure, MethodId::QUEUE_DELETE)?;
        Ok(queues::delete(&mut self.cx, channel, Box::new(spec))?)
    }

    /// Deletes a queue if it is exclusive to this connection. There is no reply.
    pub fn delete_exclusive_queue(&mut self, name: &str) {
        let found = self.vhost().read().find_queue(name).cloned();
        if let Some(queue) = found.filter(|queue| queue.exclusive_owner == Some(self.cx.handle.id)) {
            self.cx.delete_own_queue(&queue);
        }
    }

    /// Declares an exchange.
    pub fn declare_exchange(&mut self, channel: u16, mut spec: ExchangeSpec) -> Result {
        self.cx.begin_request(channel)?;
        exchanges::authorize(&self.cx, &self.permissions, &mut spec)?;
        Ok(exchanges::declare(&mut self.cx, channel, spec)?)
    }

    /// Deletes an exchange.
    pub fn delete_exchange(&mut self, channel: u16, name: &Name, if_unused: bool) -> Result {
        self.begin_destructive_request(channel)?;
        exchanges::delete(&mut self.cx, &self.permissions, channel, name, if_unused)
    }

    /// Creates a binding.
    pub fn bind(&mut self, channel: u16, spec: BindingSpec) -> Result {
        self.bind_as(channel, spec, None)
    }

    /// [`bind`](Self::bind), where topic permissions see `permission_key` in place of the binding key, for any exchange type.
    pub fn bind_as(&mut self, channel: u16, spec: BindingSpec, permission_key: Option<&str>) -> Result {
        self.cx.begin_request(channel)?;
        bindings::bind(&mut self.cx, &self.permissions, channel, spec, permission_key)
    }

    /// Removes a binding.
    pub fn unbind(&mut self, channel: u16, spec: BindingSpec) -> Result {
        self.unbind_as(channel, spec, None)
    }

    /// [`unbind`](Self::unbind), where topic permissions see `permission_key` in place of the binding key, for any exchange type.
    pub fn unbind_as(&mut self, channel: u16, spec: BindingSpec, permission_key: Option<&str>) -> Result {
        self.begin_destructive_request(channel)?;
        bindings::unbind(&mut self.cx, &self.permissions, channel, spec, permission_key)
    }
}

/// Publishing and transactions.
impl Session {
    /// Puts the channel into confirm mode: its publishes are numbered from 1 and end with [`Output::Confirms`]. There is no reply.
    pub fn enable_confirms(&mut self, channel: u16) -> Result<(), Refusal> {
        self.publishing.enable_confirms(channel)
    }

    /// Checks the size of a message body, so that an adapter need not buffer one that is too large.
    #[inline]
    pub fn check_body_size(&self, bytes: u64) -> Result<(), Refusal> {
        let max = self.cx.node.settings().max_message_bytes;
        if bytes <= max {
            return Ok(());
        }
        let text = format!("message size {bytes} is larger than configured max size {max}");
        Err(Refusal::new(ReplyCode::PreconditionFailed, text, MethodId::BASIC_PUBLISH))
    }

    /// Publishes a message. There is no reply. After a retry, `record` can be published again; otherwise it has been taken.
    #[inline]
    pub fn publish(&mut self, channel: u16, record: &mut Record, options: PublishOptions) -> Result<Published> {
        self.publish_with(channel, record, options, None, None)
    }

    /// [`publish`](Self::publish) with a second routing key, or with an identity that makes it idempotent. An identity requires
    /// `FeatureLevel::EXACTLY_ONCE`.
    pub fn publish_with(
        &mut self,
        channel: u16,
        record: &mut Record,
        options: PublishOptions,
        alias: Option<KeyAlias<'_>>,
        identity: Option<&PublishIdentity>,
    ) -> Result<Published> {
        self.cx.begin_request(channel)?;
        self.check_body_size(record.parts().2.len() as u64)?;
        let reply_address = || self.consuming.reply_address(channel);
        self.publishing.publish(
            &mut self.cx,
            &mut self.permissions,
            channel,
            record,
            (options, alias, identity),
            reply_address,
        )
    }

    /// Begins the fast path for consecutive small messages. Returns `None` if they need [`publish`](Self::publish).
    #[inline]
    pub fn publish_run<'m>(&mut self, channel: u16) -> Option<PublishRun<'_, 'm>> {
        if self.cx.begin_request(channel).is_err() || self.permissions.is_external() {
            return None;
        }
        self.publishing.run(&mut self.cx, channel)
    }

    /// Publishes a message of the node itself to an internal exchange, without authorization or confirm.
    pub fn publish_internal(&mut self, exchange: &str, key: &str, properties: &[u8], body: &[u8]) {
        trace::publish_internal(&mut self.cx, exchange, key, properties, body);
    }

    /// Makes the channel hold its publishes and settlements until each commit. There is no reply.
    pub fn begin_transactions(&mut self, channel: u16) -> Result<(), Refusal> {
        self.publishing.begin_transactions(channel)?;
        self.consuming.begin_transactions(channel)
    }

    /// Commits the channel's transaction. The settlements follow when the queues have accepted the publishes, so a failure in between
    /// can duplicate a message but cannot lose it.
    pub fn commit(&mut self, channel: u16) -> Result {
        self.cx.begin_request(channel)?;
        if !self.publishing.commit(&mut self.cx, channel)? {
            self.consuming.commit(&mut self.cx, channel);
        }
        self.cx.await_turn(channel, AfterTurn::Commit);
        Ok(())
    }

    /// Drops the publishes of the channel's transaction, and makes its settled deliveries unsettled again. There is no reply.
    pub fn rollback(&mut self, channel: u16) -> Result<(), Refusal> {
        self.publishing.rollback(channel)?;
        self.consuming.rollback(channel)
    }
}

/// Consuming.
impl Session {
    /// Limits the unsettled deliveries of each new consumer of the channel. Zero is unlimited. There is no reply.
    pub fn set_prefetch(&mut self, channel: u16, limit: u32) -> Result<(), Refusal> {
        self.consuming.set_prefetch(&mut self.cx, channel, limit)
    }

    /// Limits the unsettled deliveries of all consumers of the channel together. Zero is unlimited. There is no reply.
    pub fn set_shared_prefetch(&mut self, channel: u16, limit: u32) -> Result<(), Refusal> {
        self.consuming.set_shared_prefetch(&mut self.cx, channel, limit)
    }

    /// Starts a consumer. The reply precedes its first delivery.
    pub fn subscribe(&mut self, channel: u16, spec: SubscribeSpec) -> Result {
        self.begin_destructive_request(channel)?;
        self.consuming.subscribe(&mut self.cx, &self.permissions, channel, spec)
    }

    /// Cancels a consumer. Deliveries in flight precede the reply, and unsettled deliveries stay with the channel.
    pub fn unsubscribe(&mut self, channel: u16, tag: &str) -> Result {
        self.cx.channels.check_idle(channel)?;
        Ok(self.consuming.unsubscribe(&mut self.cx, channel, tag)?)
    }

    /// Ends a consumer at once and requeues its unsettled deliveries. There is no reply.
    pub fn abort_consumer(&mut self, consumer: u32) {
        self.consuming.abort(&mut self.cx, consumer);
    }

    /// Ends the channel's direct reply consumer. There is no reply.
    pub fn abort_reply_consumer(&mut self, channel: u16) {
        self.consuming.abort_reply_consumer(channel);
    }

    /// Resumes a consumer after its credit has changed. There is no reply.
    pub fn resume(&mut self, consumer: u32) {
        self.consuming.resume(&mut self.cx, consumer);
    }

    /// Requests the counts of a consumer's queue. The messages that it can deliver now precede the reply.
    pub fn count(&mut self, channel: u16, consumer: u32) -> Result {
        self.cx.channels.check_idle(channel)?;
        self.consuming.count(&mut self.cx, channel, consumer);
        Ok(())
    }

    /// Fetches one message without a consumer.
    pub fn get(&mut self, channel: u16, queue: &Name, no_ack: bool) -> Result {
        self.begin_destructive_request(channel)?;
        self.consuming.get(&mut self.cx, &self.permissions, channel, queue, no_ack)
    }

    /// Settles deliveries. There is no reply.
    #[inline]
    pub fn settle(&mut self, channel: u16, tags: Tags, outcome: Outcome) -> Result<(), Refusal> {
        self.consuming.settle(&mut self.cx, channel, tags, outcome, None)
    }

    /// Settles the deliveries up to `tag`, or all of them if it is zero. There is no reply. Very many are settled in steps, so that
    /// they do not delay other queues: each step but the last fails with a retry.
    pub fn settle_up_to(&mut self, channel: u16, tag: u64, outcome: Outcome) -> Result {
        if tag == 0 && self.has_client_disconnected() {
            // The request would cover the deliveries since the disconnect. The end of the session requeues all of them.
            return Ok(());
        }
        if !self.consuming.settle_step(&mut self.cx, channel, tag, outcome)? {
            self.cx.await_turn(channel, AfterTurn::Settle);
        }
        self.check_no_reply_pending(channel)
    }

    /// Adds annotations to messages and settles their deliveries. There is no reply.
    pub fn settle_annotated(
        &mut self,
        channel: u16,
        tags: Tags,
        outcome: Outcome,
        added: Option<&AddedAnnotations>,
    ) -> Result<(), Refusal> {
        self.consuming.settle(&mut self.cx, channel, tags, outcome, added)
    }

    /// Requeues all unsettled deliveries of the channel. There is no reply.
    pub fn recover(&mut self, channel: u16) -> Result<(), Refusal> {
        self.consuming.recover(&mut self.cx, channel)
    }

    /// Settles all deliveries of one consumer, which may have been cancelled already. There is no reply.
    pub fn return_deliveries(&mut self, channel: u16, consumer: u32, outcome: Outcome) {
        self.consuming.return_deliveries(&mut self.cx, channel, consumer, outcome);
    }

    /// The tag of a consumer. The consumer of a delivery exists until the adapter's next request or output.
    #[inline]
    pub fn consumer_tag(&self, consumer: u32) -> Option<&str> {
        self.consuming.tag_of(consumer).map(|tag| &**tag)
    }

    /// The queue of a consumer.
    pub fn consumer_queue(&self, consumer: u32) -> Option<Arc<QueueRecord>> {
        self.cx.queue_by_id(self.consuming.queue_of(consumer)?)
    }

    /// The filters of a consumer, if it reads a stream.
    pub fn stream_filters(&self, consumer: u32) -> Option<&Filters> {
        self.consuming.filters_of(consumer)
    }

    /// The address of the channel's direct reply consumer.
    pub fn reply_address(&self, channel: u16) -> Option<&str> {
        self.consuming.reply_address(channel)
    }

    /// The number of the channel's unsettled deliveries.
    pub fn unsettled(&self, channel: u16) -> usize {
        self.consuming.unsettled(channel)
    }

    /// The tag of the channel's next delivery.
    pub fn next_delivery_tag(&self, channel: u16) -> u64 {
        self.consuming.next_tag(channel)
    }

    /// Uses up a delivery tag, for a message that the adapter sends itself.
    pub fn take_delivery_tag(&mut self, channel: u16) -> u64 {
        self.consuming.take_tag(channel)
    }

    /// Records that the adapter holds a delivery of this [cost](crate::delivery_cost) outside its output buffer, for example until the
    /// client's window opens. The delivery keeps counting against the connection's limit.
    pub fn defer_delivery(&mut self, cost: usize) {
        self.consuming.defer(cost);
    }

    /// Records that deferred deliveries of this cost have been moved to the output buffer, or dropped.
    pub fn undefer_deliveries(&mut self, cost: usize) {
        self.consuming.undefer(cost);
    }

    /// The [cost](crate::delivery_cost) of the deliveries and direct replies in the adapter's output buffer.
    #[inline]
    pub fn unwritten_cost(&self) -> usize {
        self.consuming.unwritten_cost()
    }

    /// Records a write to the socket, which makes room for more deliveries. `remaining` bytes are left in the output buffer.
    #[inline]
    pub fn written(&mut self, bytes: usize, remaining: usize) {
        ConnectionHandle::count_bytes(&self.cx.handle.sent, bytes);
        self.consuming.written(&mut self.cx, bytes, remaining);
        if remaining == 0 {
            self.backpressure.end_grace();
        }
    }

    /// Records that the adapter cannot send a direct reply.
    pub fn drop_direct_reply(&mut self, message: &Message, reason: &str) {
        self.consuming.defer(delivery_cost(message));
        self.cx.handle.release(delivery_cost(message));
        self.cx.count_dropped_reply(reason);
    }
}
