//! SUBSCRIBE, UNSUBSCRIBE and the resumption of subscriptions. Each filter becomes a list of actions, which run one at a time.

use std::cell::Cell;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use amqp::{AMQPValue, FieldTable, Name};
use inboxes::FeatureLevel;
use metadata::mqtt::{MqttOp, SharedOptions, queue_expiry_ms, session_queues, shared_queue};
use mqtt::topic::{self, SHARED_PREFIX};
use mqtt::{Qos, Reason, RetainHandling, SubscriptionOptions, encode};
use session::{BindingSpec, DeclareMode, QueueSpec, Refusal, Reply, SubscribeSpec};
use topology::auth::{Permission, Resource};
use topology::{DestinationKind, MQTT_ALIAS_ARGUMENT, QueueKind};

use super::subscriptions::{Shared, binding_arguments, binding_options, queue_index};
use super::{Adapter, CHANNEL, REQUEST, Stop, access, mapping, propose};

/// The most shared subscriptions of a session. Each has a durable queue, and a delivery searches them one by one.
const MAX_SHARED: usize = 1000;
/// How long a resumed session waits until its queue has dropped the consumer of the previous connection.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Subscribe,
    Unsubscribe,
    Resume,
}

/// A filter with its new options, or without any if the subscription ends.
type Change = (Box<str>, Option<SubscriptionOptions>);

#[derive(Debug)]
enum Action {
    /// Creates a queue unless it exists.
    Declare(QueueSpec),
    /// Starts the consumer of one of the session's queues, or of the current shared subscription.
    Consume(Name, Option<usize>),
    Cancel(u32),
    /// Starts the consumer of the QoS 1 queue once that has no other, or at this time. The previous connection's messages are then
    /// at its head again.
    AwaitRelease(Name, Instant),
    /// Waits for a change of the session: its QoS 2 exchanges, or the retained messages that new subscriptions have to receive.
    AwaitSave,
    /// A binding, with the key that topic permissions see.
    Bind(BindingSpec, String),
    Unbind(BindingSpec, String),
    /// Checks the permission to delete a queue.
    AuthorizeDeletion(String),
    /// Records the session's membership in the current shared subscription.
    Share(Option<SubscriptionOptions>),
    /// Checks the permissions for a shared subscription, given its filter and permission key.
    AuthorizeJoin(Box<str>, String),
}

/// A SUBSCRIBE, an UNSUBSCRIBE or a resumption in progress.
#[derive(Debug)]
pub(super) struct Request {
    kind: Kind,
    packet_id: u16,
    remaining: VecDeque<Change>,
    results: Vec<Reason>,
    /// The change that the actions belong to, and whether its subscription existed.
    current: Option<(Change, bool)>,
    actions: VecDeque<Action>,
    /// The action whose reply is outstanding.
    running: Option<Action>,
    /// The current change has made the session a member of a shared subscription.
    has_joined: bool,
    /// The first refusal of the current change.
    failure: Option<(Reason, String)>,
    /// The new subscriptions that receive retained messages after the SUBACK.
    retained: Vec<(Box<str>, SubscriptionOptions)>,
    /// The session has recorded `retained`, if it needs to.
    is_retained_saved: bool,
    /// When a deferred request starts.
    start_at: Option<Instant>,
}

impl Request {
    /// Whether the request waits to leave a shared subscription, or to consume the QoS 0 queue without acknowledgement.
    pub(super) fn is_destructive(&self) -> bool {
        matches!(self.running, Some(Action::Share(None) | Action::Consume(_, Some(0))))
    }

    fn new(kind: Kind, packet_id: u16, remaining: VecDeque<Change>) -> Box<Self> {
        let (results, actions, retained) = (Vec::new(), VecDeque::new(), Vec::new());
        Box::new(Self {
            kind,
            packet_id,
            remaining,
            results,
            current: None,
            actions,
            running: None,
            has_joined: false,
            failure: None,
            retained,
            is_retained_saved: false,
            start_at: None,
        })
    }

    pub(super) fn start_at(&self) -> Option<Instant> {
        self.start_at
    }

    /// Pauses the request until the change that was proposed with [`REQUEST`] is applied.
    pub(super) fn await_save(&mut self) {
        self.running = Some(Action::AwaitSave);
    }

    pub(super) fn is_resumption(&self) -> bool {
        self.kind == Kind::Resume
    }

    pub(super) fn subscribe(packet_id: u16, filters: &[(&str, SubscriptionOptions)]) -> Box<Self> {
        Self::new(
            Kind::Subscribe,
            packet_id,
            filters.iter().map(|&(filter, options)| (filter.into(), Some(options))).collect(),
        )
    }

    pub(super) fn unsubscribe(packet_id: u16, filters: &[&str]) -> Box<Self> {
        Self::new(Kind::Unsubscribe, packet_id, filters.iter().map(|&filter| (filter.into(), None)).collect())
    }

    /// Replaces the remaining actions of the current change with those that undo it.
    fn fail(&mut self, reason: Reason, text: String) {
        self.actions.clear();
        // An earlier membership remains, because the last member's departure deletes the backlog.
        if std::mem::take(&mut self.has_joined) {
            self.actions.push_back(Action::Share(None));
        }
        self.failure.get_or_insert((reason, text));
    }
}

impl Adapter<'_> {
    /// Restores the subscriptions of a resumed session from the bindings of its queues, and starts its consumers.
    pub(super) fn resume_subscriptions(&mut self, stored: &metadata::mqtt::Session, was_forced: bool) {
        let peers = self.mqtt.node.peers();
        // The previous connection's node may have failed, or its link to the queue's leader may be slow.
        let may_have_consumer = was_forced || !peers.is_single_node();
        let deadline = self.session.now() + peers.timeouts().scale(RELEASE_TIMEOUT);
        let shared = stored.shared.iter().filter_map(|(filter, options)| {
            Some((filter.clone(), Some(SubscriptionOptions::from_byte(options.flags, options.id).ok()?)))
        });
        let mut request = Request::new(Kind::Resume, 0, shared.collect());
        let (topology, mapping, mut own) = (self.session.vhost().read(), mapping(&self.mqtt.node), Vec::new());
        for (index, name) in session_queues(&self.mqtt.client_id).iter().enumerate() {
            let (Some(queue), Ok(name)) = (topology.find_queue(name), Name::new(name)) else { continue };
            for binding in topology
                .bindings_to_queue(queue.id)
                .filter(|binding| binding.source == mapping.exchange && !binding.is_mqtt_alias())
            {
                let mut filter = String::new();
                mapping.keys.filter(binding.routing_key, &mut filter);
                own.push((filter, binding_options(index, binding.arguments)));
            }
            request.actions.push_back(if may_have_consumer && index == 1 {
                Action::AwaitRelease(name, deadline)
            } else {
                Action::Consume(name, Some(index))
            });
        }
        drop(topology);
        self.mqtt.subscriptions.restore(own);
        for (filter, after) in self.session.vhost().mqtt().retained_cursors(&self.mqtt.client_id).into_iter().flatten()
        {
            // The record also exists for a subscription that has ended, so that it is cleared.
            let progress = self.mqtt.outbound.retained_progress();
            if let Some(options) = self.mqtt.subscriptions.get(filter) {
                progress.begin(filter, after);
                self.mqtt.outbound.add_retained(filter.clone(), options, after);
            }
        }
        self.mqtt.request = Some(request);
    }

    /// Runs the next step of the request.
    pub(super) fn continue_request(&mut self) -> Result<(), Stop> {
        let mut request = self.mqtt.request.take().ok_or(Stop::Later)?;
        let result = if request.running.is_some() {
            Err(Stop::Later)
        } else if let Some(action) = request.actions.pop_front() {
            self.start_action(&mut request, action)
        } else if request.current.is_some() || request.failure.is_some() {
            self.complete_change(&mut request)
        } else if let Some(change) = request.remaining.pop_front() {
            self.plan_change(&mut request, change)
        } else if !std::mem::replace(&mut request.is_retained_saved, true) {
            self.plan_retained_progress(&mut request);
            Ok(())
        } else {
            self.respond(&request);
            request
                .retained
                .into_iter()
                .for_each(|(filter, options)| self.mqtt.outbound.add_retained(filter, options, ""));
            self.send_waiting();
            return Ok(());
        };
        self.mqtt.request = Some(request);
        result
    }

    /// A persistent session must receive its retained messages even if this connection ends first.
    fn plan_retained_progress(&mut self, request: &mut Request) {
        if self.mqtt.farewell.expiry_secs == 0 || !self.mqtt.node.peers().all_support(FeatureLevel::RELAXED_VALIDATION)
        {
            return;
        }
        let (mut is_changed, examined) = (false, Cell::new(0));
        for (filter, options) in &request.retained {
            if options.qos != Qos::AtMostOnce && self.may_have_retained(filter, &examined) {
                self.mqtt.outbound.retained_progress().begin(filter, "");
                is_changed = true;
            }
        }
        if is_changed {
            self.save_retained_progress(Some(REQUEST));
            request.await_save();
        }
    }

    fn respond(&mut self, request: &Request) {
        let (out, Request { packet_id, results, .. }) = (self.wire.outbox.buffer(), request);
        match request.kind {
            Kind::Subscribe => encode::suback(out, self.mqtt.version, *packet_id, results),
            Kind::Unsubscribe => encode::unsuback(out, self.mqtt.version, *packet_id, results),
            Kind::Resume => {}
        }
    }

    fn plan_change(&mut self, request: &mut Request, (filter, options): Change) -> Result<(), Stop> {
        let keys = mapping(&self.mqtt.node).keys;
        let is_shared = filter.starts_with(SHARED_PREFIX);
        let fits = |plain: &&str| {
            keys.fits(plain)
                && !(request.kind == Kind::Subscribe && topic::has_disallowed_character(&filter))
                && !(is_shared && (Name::check(&shared_queue(&filter)).is_err() || filter.contains(['\r', '\n'])))
        };
        let Some(plain) = topic::plain_filter(&filter).filter(fits) else {
            request.results.push(Reason::TOPIC_FILTER_INVALID);
            return Ok(());
        };
        let consumer =
            self.mqtt.subscriptions.shared.iter().find(|shared| shared.filter == filter).map(|it| it.consumer);
        let exists = consumer.is_some() || !is_shared && self.mqtt.subscriptions.get(&filter).is_some();
        let imported = self.imported_filter(&filter).filter(|_| options.is_none());
        if let Some(imported) = &imported {
            self.plan_bindings(request, imported, None, true)?;
        }
        match (options, is_shared) {
            (None, _) if !exists && imported.is_none() => {
                request.results.push(Reason::NO_SUBSCRIPTION_EXISTED);
                return Ok(());
            }
            (Some(_), true) if !exists && self.mqtt.subscriptions.shared.len() >= MAX_SHARED => {
                request.results.push(Reason::QUOTA_EXCEEDED);
                return Ok(());
            }
            (None, true) => {
                request.actions.push_back(Action::AuthorizeDeletion(shared_queue(&filter)));
                request.actions.extend(consumer.map(Action::Cancel).into_iter().chain([Action::Share(None)]));
            }
            (Some(options), true) => {
                let name = Name::new(&shared_queue(&filter))?;
                let (binding, permission_key) = self.binding(&name, plain, None)?;
                // The membership comes first, because it keeps the queue from being deleted.
                if request.kind != Kind::Resume {
                    let authorize = Action::AuthorizeJoin(filter.clone(), permission_key.clone());
                    request.actions.extend([authorize, Action::Share(Some(options))]);
                }
                request.actions.push_back(Action::Declare(queue_spec(&name, self.settings().durable_queue_type, None)));
                // A resumption needs only the permission to read.
                let is_bound = request.kind == Kind::Resume && {
                    let topology = self.session.vhost().read();
                    topology.bindings_with_key(&binding.source, &name, &binding.key).any(|it| !it.is_mqtt_alias())
                };
                if !is_bound {
                    // The alias comes first, because the other binding marks the subscription as complete.
                    let bindings = self.alias_binding(&name, plain)?.into_iter().chain([(binding, permission_key)]);
                    request.actions.extend(bindings.map(|(binding, key)| Action::Bind(binding, key)));
                }
                request.actions.extend((!exists).then_some(Action::Consume(name, None)));
            }
            (options, false) => self.plan_bindings(request, plain, options, exists)?,
        }
        request.current = Some(((filter, options), exists));
        Ok(())
    }

    /// Plans a subscription that is not shared. The new binding is created before the old one is removed, so no message is missed.
    fn plan_bindings(
        &self,
        request: &mut Request,
        filter: &str,
        options: Option<SubscriptionOptions>,
        exists: bool,
    ) -> Result<(), Stop> {
        let [first, second] = session_queues(&self.mqtt.client_id).map(|name| Name::new(&name));
        let names = [first?, second?];
        let mut wanted = None;
        if let Some(options) = options {
            let index = queue_index(options.qos);
            let is_deferred = index == 1 && self.mqtt.deferred.is_some();
            if self.mqtt.subscriptions.queue_consumers[index].is_none() && !is_deferred {
                let (name, expiry_secs) = (&names[index], self.mqtt.farewell.expiry_secs);
                let kind = if index == 1 { self.settings().durable_queue_type } else { QueueKind::Classic };
                let spec = match expiry_secs {
                    0 => QueueSpec { name: name.clone(), exclusive: true, ..QueueSpec::default() },
                    _ => queue_spec(name, kind, queue_expiry_ms(expiry_secs)),
                };
                request.actions.extend([Action::Declare(spec), Action::Consume(name.clone(), Some(index))]);
            }
            let (binding, permission_key) = self.binding(&names[index], filter, Some(options))?;
            wanted = Some((index, topology::values::object(&binding.arguments)));
            request.actions.push_back(Action::Bind(binding, permission_key));
            request
                .actions
                .extend(self.alias_binding(&names[index], filter)?.map(|(alias, key)| Action::Bind(alias, key)));
        }
        for (index, name) in names.iter().enumerate().filter(|_| exists) {
            let alias =
                self.alias_binding(name, filter)?.filter(|_| wanted.as_ref().is_none_or(|wanted| wanted.0 != index));
            let (binding, permission_key) = self.binding(name, filter, None)?;
            let topology = self.session.vhost().read();
            // The alias goes first, because only the other binding makes a resumed session know the subscription.
            let is_bound = |(alias, _): &(BindingSpec, String)| {
                topology.bindings_with_key(&alias.source, name, &alias.key).any(|it| *it.arguments == alias.arguments)
            };
            request.actions.extend(alias.filter(is_bound).map(|(alias, key)| Action::Unbind(alias, key)));
            for old in topology.bindings_with_key(&binding.source, name, &binding.key).filter(|it| !it.is_mqtt_alias())
            {
                // Imported definitions have other integer types. Such a binding can be the same as the wanted one.
                if wanted != Some((index, topology::values::object(old.arguments))) {
                    let old = BindingSpec { arguments: old.arguments.clone(), ..binding.clone() };
                    request.actions.push_back(Action::Unbind(old, permission_key.clone()));
                }
            }
        }
        Ok(())
    }

    fn binding(
        &self,
        queue: &Name,
        filter: &str,
        options: Option<SubscriptionOptions>,
    ) -> Result<(BindingSpec, String), Stop> {
        let (mapping, mut key, mut permission_key) = (mapping(&self.mqtt.node), String::new(), String::new());
        mapping.keys.exact_key(filter, &mut key);
        mapping.keys.routing_key(filter, &mut permission_key);
        let spec = BindingSpec {
            source: Name::new(mapping.exchange)?,
            kind: DestinationKind::Queue,
            destination: queue.clone(),
            key: Name::new(&key)?,
            arguments: options.map(|options| binding_arguments(self.mqtt.version, &key, options)).unwrap_or_default(),
        };
        Ok((spec, permission_key))
    }

    /// The binding through which other protocols reach a filter with a dot. Earlier releases would take it for a subscription.
    fn alias_binding(&self, queue: &Name, filter: &str) -> Result<Option<(BindingSpec, String)>, Stop> {
        let key = mapping(&self.mqtt.node).keys.alias_key(filter);
        let Some(key) = key.filter(|_| self.mqtt.node.peers().all_support(FeatureLevel::RELAXED_VALIDATION)) else {
            return Ok(None);
        };
        let (mut spec, permission_key) = self.binding(queue, filter, None)?;
        spec.key = Name::new(&key)?;
        spec.arguments.insert(MQTT_ALIAS_ARGUMENT.into(), AMQPValue::LongString(filter.into()));
        Ok(Some((spec, permission_key)))
    }

    fn start_action(&mut self, request: &mut Request, action: Action) -> Result<(), Stop> {
        let session = &mut *self.session;
        let result = match &action {
            Action::Declare(spec) if session.vhost().read().find_queue(&spec.name).is_some() => return Ok(()),
            Action::Declare(spec) => session.declare_queue(CHANNEL, spec.clone()),
            // The remaining packets of a client that has disconnected are handled without a consumer.
            Action::Consume(..) if session.has_client_disconnected() => return Ok(()),
            Action::Consume(queue, index) => {
                let spec =
                    SubscribeSpec { queue: queue.clone(), no_ack: *index == Some(0), ..SubscribeSpec::default() };
                session.subscribe(CHANNEL, spec)
            }
            Action::AwaitRelease(name, _) => {
                let spec = QueueSpec { name: name.clone(), mode: DeclareMode::Inspect, ..QueueSpec::default() };
                session.declare_queue(CHANNEL, spec)
            }
            Action::AwaitSave => Ok(()),
            Action::Cancel(consumer) => {
                let tag = session.consumer_tag(*consumer).unwrap_or_default().to_owned();
                session.unsubscribe(CHANNEL, &tag)
            }
            Action::Bind(spec, key) => session.bind_as(CHANNEL, spec.clone(), Some(key)),
            Action::Unbind(spec, key) => session.unbind_as(CHANNEL, spec.clone(), Some(key)),
            Action::AuthorizeDeletion(queue) => {
                match session
                    .check_lease()
                    .and_then(|()| session.authorize(Resource::Queue(queue), Permission::Configure))
                {
                    Ok(()) => return Ok(()),
                    refused => refused,
                }
            }
            Action::AuthorizeJoin(filter, key) => {
                match session.check_lease().and_then(|()| access::check_join(session, filter, key)) {
                    Ok(()) => return Ok(()),
                    refused => refused,
                }
            }
            // The last member that leaves deletes the group's queue.
            Action::Share(None) if session.check_client_connected().is_err() => session.check_client_connected(),
            Action::Share(options) => {
                let Some(((filter, _), _)) = &request.current else { return Ok(()) };
                let options = options.map(|options| SharedOptions { flags: options.to_byte(), id: options.id });
                let (client_id, connection) = (self.mqtt.client_id.clone(), session.handle().id.0);
                request.has_joined = options.is_some()
                    && session.vhost().mqtt().session(&client_id).is_some_and(|it| !it.shared.contains_key(filter));
                propose(
                    session,
                    MqttOp::Share { client_id, connection, filter: filter.clone(), options },
                    Some(REQUEST),
                );
                Ok(())
            }
        };
        match result.map_err(Stop::from) {
            Ok(()) => request.running = Some(action),
            Err(Stop::Failed(reason, text)) => request.fail(reason, text),
            Err(stop) => {
                request.actions.push_front(action);
                return Err(stop);
            }
        }
        Ok(())
    }

    /// The running action has ended. A change of the membership has no [`Reply`].
    pub(super) fn request_replied(&mut self, reply: Result<Option<Reply>, Refusal>) {
        let Some(request) = &mut self.mqtt.request else { return };
        match (request.running.take(), reply.map_err(Stop::from)) {
            (_, Err(Stop::Failed(reason, text))) => request.fail(reason, text),
            (Some(Action::Consume(_, index)), Ok(Some(Reply::Subscribed { consumer: Some(consumer), .. }))) => {
                match (index, &request.current) {
                    (Some(index), _) => self.mqtt.subscriptions.queue_consumers[index] = Some(consumer),
                    (None, Some(((filter, Some(options)), _))) => {
                        self.mqtt.subscriptions.shared.push(Shared {
                            filter: filter.clone(),
                            options: *options,
                            consumer,
                        });
                    }
                    _ => {}
                }
            }
            (Some(Action::AwaitRelease(name, deadline)), Ok(Some(Reply::QueueDeclared { consumers: 1.., .. })))
                if self.session.now() < deadline =>
            {
                let mut deferred = Request::new(Kind::Resume, 0, VecDeque::new());
                deferred.start_at = Some(self.session.now() + RELEASE_POLL_INTERVAL);
                deferred.actions.push_back(Action::AwaitRelease(name, deadline));
                self.mqtt.deferred = Some(deferred);
            }
            (Some(Action::AwaitRelease(name, _)), _) => request.actions.push_front(Action::Consume(name, Some(1))),
            (Some(Action::Cancel(consumer)), _) => {
                self.mqtt.subscriptions.shared.retain(|shared| shared.consumer != consumer)
            }
            _ => {}
        }
    }

    fn complete_change(&mut self, request: &mut Request) -> Result<(), Stop> {
        let current = request.current.take();
        request.has_joined = false;
        if let Some((reason, text)) = request.failure.take() {
            if reason == Reason::SERVER_BUSY {
                // A SUBACK cannot ask the client to try again.
                return Err(Stop::Failed(reason, text));
            }
            request.results.push(reason);
            let is_fatal = match request.kind {
                // The client believes that it is subscribed, so it has to reconnect.
                Kind::Resume => current.is_none() || reason != Reason::NOT_AUTHORIZED,
                _ => reason == Reason::NOT_AUTHORIZED && self.settings().disconnects_unauthorized,
            };
            if is_fatal {
                request.results.extend(request.remaining.iter().map(|_| reason));
                self.respond(request);
                return Err(Stop::Failed(reason, text));
            }
            let (connection, client_id) = (self.session.log_name(), &*self.mqtt.client_id);
            tracing::warn!(connection, client_id, reason = text, "refused an MQTT subscription change");
            return Ok(());
        }
        let Some(((filter, options), existed)) = current else { return Ok(()) };
        request.results.push(options.map_or(Reason::SUCCESS, |options| Reason(options.qos as u8)));
        if filter.starts_with(SHARED_PREFIX) {
            let shared = self.mqtt.subscriptions.shared.iter_mut().find(|shared| shared.filter == filter);
            shared.into_iter().zip(options).for_each(|(shared, options)| shared.options = options);
            return Ok(());
        }
        self.mqtt.subscriptions.set(&filter, options);
        if let Some(imported) = self.imported_filter(&filter).filter(|_| options.is_none()) {
            self.mqtt.subscriptions.set(&imported, None);
        }
        match options.map(|options| (options, options.retain_handling)) {
            Some((options, RetainHandling::Always)) => {
                if existed {
                    // The retained messages of the filter start again.
                    self.mqtt.outbound.remove_retained(&filter);
                    request.retained.retain(|(other, _)| *other != filter);
                }
                request.retained.push((filter, options));
            }
            Some((options, RetainHandling::IfNew)) if !existed => request.retained.push((filter, options)),
            Some(_) => {}
            None => self.mqtt.outbound.remove_retained(&filter),
        }
        Ok(())
    }
}

fn queue_spec(name: &Name, kind: QueueKind, expires_ms: Option<i64>) -> QueueSpec {
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.name().into()));
    if kind == QueueKind::Quorum {
        // Each lost connection counts as a failed delivery, so the default limit would drop the messages of a device on a bad link.
        arguments.insert("x-delivery-limit".into(), AMQPValue::LongLongInt(-1));
    }
    if let Some(ms) = expires_ms {
        arguments.insert("x-expires".into(), AMQPValue::LongLongInt(ms));
    }
    QueueSpec { name: name.clone(), durable: true, arguments, ..QueueSpec::default() }
}
