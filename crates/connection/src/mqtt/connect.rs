//! From CONNECT to CONNACK, and the end of a connection.

use std::time::{Duration, Instant};

use amqp::{AMQPValue, FieldTable};
use base64::Engine as _;
use bytes::Bytes;
use inboxes::{FeatureLevel, ProtocolKind};
use metadata::mqtt::{Fence, MAX_CLIENT_ID_BYTES, MqttOp, Owner, PacketIds, Will};
use mqtt::{Ack, AckKind, Connect, Property, Reason, Version, encode, topic};
use node::ChangeKind;
use runtime::clock;
use session::{Confirm, Credentials, ErrorKind, OpenSpec, Output, Refusal, Session};

use super::access::{self, Checks};
use super::exactly_once::{ExactlyOnce, Origin};
use super::progress::ProgressTracker;
use super::takeover::{QUIET_PERIOD, fenced};
use super::wills::{self, next_output};
use super::{Adapter, CANCEL_WILL, CHANNEL, CLAIM, Phase, RECEIVE_MAXIMUM, Stop, key_mapping, propose, queue_history};
use crate::protocol;

/// How long the previous connection of a client may take to store its state, and how long its will may take to be published.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the cluster may take to hand over a session, or to confirm the last messages of a connection.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest interval at which a waiting connection reads the replicated state.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Authenticate,
    Open,
    Authorize,
    /// The socket is read until this time. A client that has given up this CONNECT may have a newer session, which the claim would end.
    WatchSocket(Instant),
    Claim,
    /// The response to the previous step is outstanding.
    AwaitResponse,
    /// This connection has been evicted and is storing its state.
    AwaitRelease(u64),
    AwaitWill,
}

/// A password or token, which must not appear in logs.
struct Secret(Vec<u8>);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

/// A CONNECT in progress.
#[derive(Debug)]
pub(super) struct Connecting {
    step: Step,
    /// When the connection began to wait for its predecessor or for a will.
    waiting_since: Instant,
    poll_at: Option<Instant>,
    /// `None` means the client's certificate.
    password: Option<(String, Secret)>,
    spec: OpenSpec,
    clean_start: bool,
    is_assigned: bool,
    force: bool,
    /// The time of the first claim. A session that had not expired by then is resumed, however long the takeover lasts.
    claimed_at_ms: Option<u64>,
    /// [`Step::WatchSocket`] has passed.
    is_watched: bool,
    will: Option<Will>,
    checks: Checks,
}

impl Connecting {
    pub(super) fn poll_at(&self) -> Option<Instant> {
        self.poll_at
    }

    pub(super) fn watches_socket(&self) -> bool {
        matches!(self.step, Step::WatchSocket(_))
    }

    /// Whether the CONNECT is about to close another connection, or to delete or shorten a session.
    pub(super) fn is_disruptive(&self) -> bool {
        self.is_watched && !matches!(self.step, Step::AwaitWill)
    }

    /// More packets follow the CONNECT. They are handled even if the client has closed its socket, unless the CONNECT has stalled.
    pub(super) fn end_watch(&mut self) {
        if self.watches_socket() {
            self.step = Step::Claim;
        }
    }

    /// Schedules the next look at the replicated state. Returns `false` if the takeover has timed out.
    fn keep_waiting(&mut self, now: Instant) -> bool {
        let waited = now.duration_since(self.waiting_since);
        self.poll_at = (waited < TAKEOVER_TIMEOUT).then(|| now + (waited / 4).min(MAX_POLL_INTERVAL));
        self.poll_at.is_some()
    }
}

fn refused(reason: Reason, text: impl Into<String>) -> Stop {
    Stop::Failed(reason, text.into())
}

fn random_client_id() -> Result<Box<str>, Stop> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| refused(Reason::SERVER_UNAVAILABLE, error.to_string()))?;
    Ok(base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(bytes).into())
}

impl Adapter<'_> {
    /// Validates a CONNECT and starts to process it.
    pub(super) fn connect(&mut self, body: &[u8]) -> Result<(), Stop> {
        self.mqtt.version = Connect::version(body)?;
        let level = match self.mqtt.version {
            Version::V31 => 3,
            Version::V311 => 4,
            Version::V5 => 5,
        };
        self.session.set_protocol(ProtocolKind::Mqtt { level, websocket: self.mqtt.is_websocket });
        let connect = Connect::decode(body)?;
        // Global parameters select the virtual host.
        self.session.check_lease()?;
        if !self.mqtt.node.peers().all_support(FeatureLevel::MQTT) {
            let text = "MQTT is unavailable until all nodes of the cluster have been upgraded";
            return Err(refused(Reason::SERVER_UNAVAILABLE, text));
        }
        self.identify(&connect)?;
        self.negotiate(&connect)?;
        let (vhost, password) = self.credentials(&connect)?;
        let now = self.session.now();
        self.mqtt.phase = Phase::Connecting(Box::new(Connecting {
            step: Step::Authenticate,
            waiting_since: now,
            poll_at: None,
            password,
            spec: self.open_spec(&connect, vhost),
            clean_start: connect.clean_start,
            is_assigned: connect.client_id.is_empty(),
            force: false,
            claimed_at_ms: None,
            is_watched: false,
            will: connect.will.map(|will| self.stored_will(&will)).transpose()?,
            checks: Checks::default(),
        }));
        Ok(())
    }

    fn identify(&mut self, connect: &Connect<'_>) -> Result<(), Stop> {
        let invalid = |text| Err(refused(Reason::CLIENT_IDENTIFIER_NOT_VALID, text));
        let id = connect.client_id;
        if id.is_empty() && !connect.clean_start && self.mqtt.version != Version::V5 {
            return invalid("a persistent session needs a client ID");
        }
        if id.len() > MAX_CLIENT_ID_BYTES || id.contains(['\r', '\n']) {
            return invalid("the client ID is longer than 233 bytes or contains a line break");
        }
        let certificate = self.session.tls().and_then(|tls| tls.certificate.as_ref());
        if let Some((certificate, source)) = certificate.zip(self.settings().client_id_from)
            && tls::login_name(certificate, source).as_deref() != Some(id)
        {
            return invalid("the client ID does not match the certificate (mqtt.ssl_cert_client_id_from)");
        }
        self.mqtt.client_id = if id.is_empty() { random_client_id()? } else { id.into() };
        self.session.set_client_id(&self.mqtt.client_id);
        Ok(())
    }

    fn negotiate(&mut self, connect: &Connect<'_>) -> Result<(), Stop> {
        let settings = &self.mqtt.node.settings().mqtt;
        let mut expiry_secs = if connect.clean_start || self.mqtt.version == Version::V5 { 0 } else { u32::MAX };
        self.mqtt.outbound.limit_window(settings.prefetch);
        for property in connect.properties.iter() {
            match property {
                Property::SessionExpiry(secs) => expiry_secs = secs,
                Property::ReceiveMaximum(max) => self.mqtt.outbound.limit_window(max),
                Property::MaximumPacketSize(max) => self.mqtt.outbound.limit_packets(max),
                Property::TopicAliasMaximum(max) => {
                    self.mqtt.outbound.allow_aliases(max.min(settings.topic_alias_maximum))
                }
                Property::AuthenticationMethod(_) => {
                    return Err(refused(Reason::BAD_AUTHENTICATION_METHOD, "enhanced authentication is not supported"));
                }
                _ => {}
            }
        }
        self.mqtt.farewell.expiry_secs = expiry_secs.min(settings.max_session_expiry_secs);
        self.wire.idle_timeout = Duration::from_millis(u64::from(connect.keep_alive_secs) * 1500);
        Ok(())
    }

    /// The virtual host, and the user name and password unless the certificate authenticates the client.
    fn credentials(&self, connect: &Connect<'_>) -> Result<(String, Option<(String, Secret)>), Stop> {
        let (node, settings) = (self.mqtt.node.settings(), self.settings());
        let mapped = |parameter: &str, key: &str| {
            Some(self.mqtt.node.directory().parameters().get("", "", parameter)?.get(key)?.as_str()?.to_owned())
        };
        let certificate = self.session.tls().and_then(|tls| tls.certificate.as_ref());
        let certified =
            certificate.filter(|_| settings.certificate_login).and_then(|it| tls::login_name(it, node.login_name));
        let (vhost, password) = match (connect.user, connect.password, certified) {
            (Some(user), Some(password), _) => {
                let (vhost, user) = user.rsplit_once(':').map_or((None, user), |(vhost, user)| (Some(vhost), user));
                (vhost.map(str::to_owned), Some((user.to_owned(), Secret(password.to_vec()))))
            }
            (None, None, Some(name)) => (mapped("mqtt_default_vhosts", &name), None),
            (None, None, None) if settings.allows_anonymous => {
                let (user, password) = node.logins.anonymous.clone();
                (None, Some((user, Secret(password.into_bytes()))))
            }
            (None, None, None) => {
                let text = "the client sent no credentials, and mqtt.allow_anonymous is false";
                return Err(refused(Reason::BAD_USER_NAME_OR_PASSWORD, text));
            }
            _ => return Err(refused(Reason::BAD_USER_NAME_OR_PASSWORD, "the user name or the password is missing")),
        };
        let by_port = || mapped("mqtt_port_to_vhost_mapping", &self.session.local()?.port().to_string());
        Ok((vhost.or_else(by_port).unwrap_or_else(|| settings.vhost.clone()), password))
    }

    fn open_spec(&self, connect: &Connect<'_>, vhost: String) -> OpenSpec {
        let mut client_properties = FieldTable::default();
        client_properties.insert("client_id".into(), AMQPValue::LongString((*self.mqtt.client_id).into()));
        OpenSpec {
            vhost,
            heartbeat_secs: connect.keep_alive_secs.into(),
            client_properties,
            max_connections: self.settings().max_connections.map(|max| ("mqtt.max_connections", max)),
            ..OpenSpec::default()
        }
    }

    fn stored_will(&self, will: &mqtt::Will<'_>) -> Result<Will, Stop> {
        let mqtt::Message { topic, qos, retain, properties, payload } = will.message;
        if !key_mapping(self.settings()).fits(topic) {
            return Err(refused(Reason::TOPIC_NAME_INVALID, "the will topic is longer than 255 bytes"));
        }
        if topic::has_disallowed_character(topic) {
            return Err(refused(Reason::TOPIC_NAME_INVALID, "the will topic has a control character"));
        }
        let [properties, payload] = [properties.raw(), payload].map(Bytes::copy_from_slice);
        Ok(Will {
            exchange: self.settings().exchange.as_str().into(),
            topic: topic.into(),
            message: metadata::mqtt::Message { qos: qos as u8, properties, payload },
            retain,
            delay_secs: will.delay_secs,
        })
    }

    /// Checks the permissions for what the session contains now.
    fn authorize_session(&mut self, is_owner: bool) -> Result<(), Stop> {
        let Phase::Connecting(connecting) = &mut self.mqtt.phase else { return Err(Stop::Later) };
        let (session, client_id) = (&*self.session, &*self.mqtt.client_id);
        let (clean_start, expiry_secs) = (connecting.clean_start, self.mqtt.farewell.expiry_secs);
        let result = connecting.checks.run(session, || {
            let mut all = access::requirements(session, client_id, clean_start, expiry_secs);
            all.retain(|requirement| !is_owner || requirement.is_for_reading());
            all
        });
        if let Err(session::Error::Retry(_)) = result {
            // The backend is asked once per subscription, so the timeout applies to each response.
            self.wire.handshake_timeout = session.now().duration_since(session.created_at()) + CLUSTER_TIMEOUT;
            connecting.poll_at = None;
        }
        Ok(result?)
    }

    /// Runs the next step of the CONNECT.
    pub(super) fn continue_connect(&mut self) -> Result<(), Stop> {
        // The claim applies only to the session whose permissions were checked.
        let mut checked = Fence::NoSession;
        if matches!(&self.mqtt.phase, Phase::Connecting(it) if matches!(it.step, Step::Authorize | Step::Claim)) {
            checked = Fence::current(&self.session.vhost().mqtt(), &self.mqtt.client_id);
            self.authorize_session(false)?;
        }
        let Phase::Connecting(connecting) = &mut self.mqtt.phase else { return Err(Stop::Later) };
        let (now, session) = (self.session.now(), &mut *self.session);
        connecting.step = match connecting.step {
            Step::AwaitResponse => return Err(Stop::Later),
            Step::Authenticate => {
                let credentials = match &connecting.password {
                    Some((user, Secret(password))) => Credentials::Password { user, password },
                    None => Credentials::Certificate,
                };
                session.authenticate_for(credentials, Some(&connecting.spec.vhost))?;
                Step::AwaitResponse
            }
            Step::Open => match session.open(&connecting.spec) {
                Err(session::Error::Refused(refusal)) => return Err(open_refused(session, &connecting.spec, &refusal)),
                result => result.map(|()| Step::AwaitResponse)?,
            },
            Step::Authorize => {
                if let Some(will) = &connecting.will {
                    match session.authorize_publish(&will.exchange, &will_key(session, will)) {
                        Err(session::Error::Refused(refusal)) if !refusal.is_unverified() => {
                            tracing::warn!(
                                connection = session.log_name(),
                                reason = refusal.text(),
                                "discarded an MQTT will"
                            );
                            connecting.will = None;
                        }
                        result => result?,
                    }
                }
                access::check_limits(session, &self.mqtt.client_id, connecting.will.as_ref())?;
                session.open_unlimited_channel(CHANNEL);
                session.enable_confirms(CHANNEL)?;
                connecting.waiting_since = now;
                self.wire.handshake_timeout = now.duration_since(session.created_at()) + CLUSTER_TIMEOUT;
                Step::Claim
            }
            Step::WatchSocket(until) if now < until => return Err(Stop::Later),
            Step::WatchSocket(_) => Step::Claim,
            Step::Claim
                if !connecting.is_watched
                    && !self.mqtt.farewell.is_claimed
                    && !is_admitted(session, &self.mqtt.client_id, connecting) =>
            {
                (connecting.waiting_since, connecting.poll_at) = (now, Some(now + MAX_POLL_INTERVAL));
                return Err(Stop::Later);
            }
            Step::Claim
                if !connecting.is_watched
                    && is_disruptive(session, &self.mqtt.client_id, connecting, self.mqtt.farewell.expiry_secs) =>
            {
                (connecting.is_watched, connecting.poll_at) = (true, Some(now + QUIET_PERIOD));
                Step::WatchSocket(now + QUIET_PERIOD)
            }
            Step::Claim => {
                if connecting.is_watched {
                    // A stale CONNECT would take over the session from the client's later connection, or clear it.
                    session.check_client_connected()?;
                }
                // The claim cancels that will. If this CONNECT then fails, only its own will can report that the client is offline.
                if has_delayed_will(session, &self.mqtt.client_id) {
                    self.mqtt.farewell.will_key = connecting.will.as_ref().map(|will| will_key(session, will).into());
                }
                let op = MqttOp::Connect {
                    client_id: self.mqtt.client_id.clone(),
                    owner: Owner { connection: session.handle().id.0, node: self.mqtt.node.peers().owner_node() },
                    clean_start: connecting.clean_start,
                    force: connecting.force,
                    expiry_secs: self.mqtt.farewell.expiry_secs,
                    will: connecting.will.clone(),
                    now_ms: *connecting.claimed_at_ms.get_or_insert_with(clock::now_ms),
                };
                self.mqtt.history.is_imported =
                    !connecting.clean_start && queue_history::is_imported(session, &self.mqtt.client_id);
                propose(session, fenced(session, &self.mqtt.client_id, checked, op), Some(CLAIM));
                if self.mqtt.history.is_imported {
                    queue_history::save(session, &self.mqtt.client_id, self.mqtt.history);
                }
                if self.mqtt.farewell.expiry_secs > 0 || connecting.will.is_some() {
                    record_user(session, &self.mqtt.client_id);
                }
                (self.mqtt.farewell.is_claimed, connecting.poll_at) = (true, None);
                Step::AwaitResponse
            }
            Step::AwaitRelease(connection) => {
                let owner = session.vhost().mqtt().session(&self.mqtt.client_id).and_then(|session| session.owner);
                let owner = owner.filter(|owner| owner.connection == connection);
                if owner.is_some_and(|owner| !self.mqtt.node.peers().has_ended(owner.node))
                    && connecting.keep_waiting(now)
                {
                    return Err(Stop::Later);
                }
                connecting.force = owner.is_some();
                Step::Claim
            }
            Step::AwaitWill => {
                let pending = session
                    .vhost()
                    .mqtt()
                    .pending_wills_of(&self.mqtt.client_id)
                    .next()
                    .map(|(id, it)| (id, it.will.clone()));
                let Some((connection, will)) = pending else { return self.accept() };
                if connecting.keep_waiting(now) {
                    return Err(Stop::Later);
                }
                // After the CONNACK, the will would report a connected client as offline.
                let relayed = wills::relay(session, &(self.mqtt.client_id.clone(), connection, will));
                if let Some(number) = relayed.map_err(Stop::Retry)? {
                    self.mqtt.inbound.published = number;
                }
                let op = MqttOp::WillPublished { client_id: self.mqtt.client_id.clone(), connection };
                propose(session, op, Some(CANCEL_WILL));
                Step::AwaitResponse
            }
        };
        Ok(())
    }

    pub(super) fn authenticated(&mut self, is_accepted: bool) {
        match &mut self.mqtt.phase {
            Phase::Connecting(connecting) if is_accepted => connecting.step = Step::Open,
            _ => self.fail(Reason::BAD_USER_NAME_OR_PASSWORD, "authentication failed"),
        }
    }

    pub(super) fn opened(&mut self, result: Result<(), Refusal>) {
        let Phase::Connecting(connecting) = &mut self.mqtt.phase else { return };
        match result.map_err(|refusal| open_refused(self.session, &connecting.spec, &refusal)) {
            Ok(()) => connecting.step = Step::Authorize,
            Err(stop) => self.stop(stop),
        }
    }

    pub(super) fn will_cancelled(&mut self) {
        if let Phase::Connecting(connecting) = &mut self.mqtt.phase {
            connecting.step = Step::AwaitWill;
        }
    }

    /// The claim was refused, because the session changed while it was in flight.
    pub(super) fn claim_again(&mut self) {
        if let Phase::Connecting(connecting) = &mut self.mqtt.phase {
            (connecting.step, connecting.waiting_since) = (Step::Claim, self.session.now());
            (connecting.force, connecting.is_watched) = (false, false);
        }
    }

    /// The claim has been applied. It has either taken the session or evicted its owner.
    pub(super) fn claimed(&mut self) {
        let Phase::Connecting(connecting) = &mut self.mqtt.phase else { return };
        let owner = self.session.vhost().mqtt().session(&self.mqtt.client_id).and_then(|session| session.owner);
        connecting.step = match owner.map(|owner| owner.connection) {
            Some(connection) if connection == self.session.handle().id.0 => {
                connecting.waiting_since = self.session.now();
                Step::AwaitWill
            }
            Some(connection) => Step::AwaitRelease(connection),
            None => Step::Claim,
        };
    }

    /// Loads the session and sends CONNACK.
    fn accept(&mut self) -> Result<(), Stop> {
        self.authorize_session(true)?;
        let Phase::Connecting(connecting) = &self.mqtt.phase else { return Err(Stop::Later) };
        let connection = self.session.handle().id.0;
        let stored = self.session.vhost().mqtt().session(&self.mqtt.client_id).cloned();
        let stored = stored.filter(|stored| stored.owner.is_some_and(|owner| owner.connection == connection));
        let stored =
            stored.ok_or_else(|| refused(Reason::SERVER_UNAVAILABLE, "another connection took over the session"))?;
        let (settings, mut properties) = (self.settings(), Vec::new());
        Property::SessionExpiry(self.mqtt.farewell.expiry_secs).encode(&mut properties);
        Property::ReceiveMaximum(RECEIVE_MAXIMUM).encode(&mut properties);
        Property::TopicAliasMaximum(settings.topic_alias_maximum).encode(&mut properties);
        Property::MaximumPacketSize(settings.max_packet_bytes).encode(&mut properties);
        if connecting.is_assigned {
            Property::AssignedClientId(&self.mqtt.client_id).encode(&mut properties);
        }
        let was_forced = connecting.force;
        self.mqtt.farewell.will_key = connecting.will.as_ref().map(|will| will_key(self.session, will).into());
        self.session.set_prefetch(CHANNEL, self.mqtt.outbound.window().into())?;
        self.load_queue_history();
        // The client must subscribe again after the loss of a subscription. Its queues keep their messages.
        let is_present = stored.is_resumed && !self.mqtt.has_lost_subscriptions;
        encode::connack(self.wire.outbox.buffer(), self.mqtt.version, Reason::SUCCESS, is_present, &properties);
        (self.mqtt.phase, self.wire.phase, self.mqtt.farewell.is_loaded) =
            (Phase::Connected, protocol::Phase::Running, true);
        self.mqtt.farewell.began_during_restore = self.mqtt.node.has_restore_record();
        self.resume_exchanges(stored.packet_ids.clone());
        if stored.is_resumed {
            self.mqtt.farewell.is_resumed = true;
            self.resume_subscriptions(&stored, was_forced);
        }
        Ok(())
    }

    /// Continues the QoS 2 exchanges of earlier connections.
    fn resume_exchanges(&mut self, mut packet_ids: PacketIds) {
        let mut exchanges = self.session.vhost().mqtt().exchanges().of(&self.mqtt.client_id).cloned();
        if self.mqtt.has_lost_subscriptions {
            // Without Session Present, the client reuses its packet identifiers for new messages.
            packet_ids = PacketIds::default();
            exchanges.iter_mut().for_each(|it| it.progress.pending = Box::default());
        }
        self.mqtt.tracks_progress = exchanges.is_some()
            || self.mqtt.farewell.expiry_secs > 0 && self.mqtt.node.peers().all_support(FeatureLevel::EXACTLY_ONCE);
        let progress = exchanges.as_ref().map(|it| ProgressTracker::resumed(&it.progress, self.settings().prefetch));
        if progress.is_some() || packet_ids != PacketIds::default() {
            self.mqtt.exactly_once = Some(Box::new(ExactlyOnce::resumed(&packet_ids, progress)));
        }
        if self.mqtt.has_lost_subscriptions {
            self.exactly_once().changed(None);
        }
        for &packet_id in &packet_ids.released {
            self.mqtt.outbound.resume_released(packet_id);
            self.send_ack(Ack { kind: AckKind::Release, packet_id, reason: Reason::SUCCESS });
        }
        exchanges.into_iter().flat_map(|it| it.assigned).for_each(|assignment| self.resume_assigned(assignment));
        self.load_interrupted();
    }

    pub(super) fn disconnect(&mut self, reason: Reason, expiry_secs: Option<u32>) -> Result<(), Stop> {
        if let Some(secs) = expiry_secs {
            if secs > 0 && self.mqtt.farewell.expiry_secs == 0 {
                return Err(mqtt::Error::protocol("DISCONNECT cannot make a session persistent").into());
            }
            if access::may_set_expiry(self.session, &self.mqtt.client_id, secs)? {
                self.mqtt.farewell.expiry_secs = secs.min(self.settings().max_session_expiry_secs);
            }
        }
        if reason == Reason::SUCCESS {
            self.mqtt.farewell.will_key = None;
        }
        self.close();
        Ok(())
    }

    /// Releases the replicated session, if the connection has claimed it.
    pub(super) fn release_claim(&mut self) {
        if let Some(op) = self.disconnect_op() {
            propose(self.session, op, None);
        }
    }

    /// The consumers are detached first, so that the next connection finds their messages in the queue.
    pub(super) fn release_claim_and_session(&mut self) {
        self.settle_shared();
        self.session.release();
        self.session.flush();
        self.release_claim();
    }

    /// Another node may publish the will, so it could overtake the last messages of this connection.
    pub(super) fn will_awaits_confirms(&self) -> bool {
        self.mqtt.farewell.will_key.is_some() && self.session.has_unconfirmed()
    }

    /// The connection is gone.
    pub(super) fn finish(&mut self) {
        self.close();
        self.publish_all_held();
        self.settle_acknowledged();
        let unconfirmed = self.mqtt.inbound.unconfirmed_exactly_once();
        if (unconfirmed.is_empty() || self.mqtt.farewell.expiry_secs == 0) && !self.will_awaits_confirms() {
            return self.release_claim_and_session();
        }
        self.settle_shared();
        let Some(mut op) = self.disconnect_op() else { return };
        // The client will send these messages again. They must count as received if, and only if, their queues accept them.
        self.mqtt.subscriptions.consumers().for_each(|consumer| self.session.abort_consumer(consumer));
        // The task ends the substitute, which has no state.
        let substitute = Session::new(&self.mqtt.node, self.session.peer(), None, self.session.now());
        let mut session = std::mem::replace(self.session, substitute);
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return session.end() };
        runtime.spawn(async move {
            let accepted = tokio::time::timeout(CLUSTER_TIMEOUT, accepted(&mut session, unconfirmed)).await;
            if let MqttOp::Disconnect { packet_ids: Some(ids), .. } = &mut op {
                ids.received = ids.received.iter().copied().chain(accepted.unwrap_or_default()).collect();
            }
            session.end();
            propose(&session, op, None);
        });
    }

    fn disconnect_op(&mut self) -> Option<MqttOp> {
        std::mem::take(&mut self.mqtt.farewell.is_claimed).then_some(())?;
        self.save_retained_progress(None);
        self.save_interrupted(None);
        if self.saves_progress() {
            self.propose_save(None);
        }
        // An internal permission can have been revoked since CONNECT. An expired token does not suppress the will.
        let is_allowed = |key: &str| {
            self.session.user().authority().is_some()
                || self.session.authorize_publish(&self.settings().exchange, key).is_ok()
        };
        let publishes_will = self.mqtt.farewell.will_key.as_deref().is_some_and(is_allowed);
        let abandoned: Vec<u16> = self.mqtt.outbound.unrepeatable_exactly_once().collect();
        let state = self.exactly_once();
        let is_assigned = |id: &u16| matches!(state.unreceived.get(id), Some((_, Origin::Assigned)));
        state.released.extend(abandoned.into_iter().filter(|id| !is_assigned(id)));
        let packet_ids = state.packet_ids();
        Some(MqttOp::Disconnect {
            client_id: self.mqtt.client_id.clone(),
            connection: self.session.handle().id.0,
            publishes_will,
            had_queues: self.mqtt.subscriptions.has_queues(),
            expiry_secs: self.mqtt.farewell.expiry_secs,
            packet_ids: self.mqtt.farewell.is_loaded.then_some(packet_ids),
            now_ms: clock::latest_ms(),
        })
    }
}

/// Whether the write-ahead logs have room for another connection. Otherwise it waits until its handshake timeout.
fn is_admitted(session: &Session, client_id: &str, connecting: &Connecting) -> bool {
    let has_queue =
        !connecting.clean_start && session.vhost().mqtt().session(client_id).is_some_and(|it| it.had_queues);
    let kind = if has_queue { ChangeKind::MqttSubscriber } else { ChangeKind::MqttConnection };
    let will = connecting.will.as_ref();
    let size = || will.map_or(0, |will| will.topic.len() + will.message.properties.len() + will.message.payload.len());
    session.node().change_allowance().admit(kind, size)
}

/// Whether a claim would close a connection, delete a session or shorten its expiry interval.
fn is_disruptive(session: &Session, client_id: &str, connecting: &Connecting, expiry_secs: u32) -> bool {
    let state = session.vhost().mqtt();
    state
        .session(client_id)
        .is_some_and(|it| connecting.clean_start || it.owner.is_some() || expiry_secs < it.expiry_secs)
}

/// Whether the client's current connection, or an earlier one, has a will that a new connection can cancel.
fn has_delayed_will(session: &Session, client_id: &str) -> bool {
    let state = session.vhost().mqtt();
    let current = state.session(client_id).and_then(|it| it.will.as_deref());
    state.pending_wills_of(client_id).map(|(_, pending)| &pending.will).chain(current).any(|will| will.delay_secs > 0)
}

/// Ties a session and its will to their user. A user of an external backend is unrelated to an internal user of the same name.
fn record_user(session: &Session, client_id: &str) {
    if session.user().authority().is_none() && session.node().peers().all_support(FeatureLevel::EXACTLY_ONCE) {
        let (connection, user) = (Some(session.handle().id.0), session.user().name().into());
        propose(session, MqttOp::SetUser { client_id: client_id.into(), connection, user }, None);
    }
}

fn will_key(session: &Session, will: &Will) -> String {
    let mut key = String::new();
    key_mapping(&session.node().settings().mqtt).routing_key(&will.topic, &mut key);
    key
}

fn open_refused(session: &Session, spec: &OpenSpec, refusal: &Refusal) -> Stop {
    let reason = match refusal.kind() {
        _ if session.node().vhost(&spec.vhost).is_none() => Reason::BAD_USER_NAME_OR_PASSWORD,
        ErrorKind::PermissionDenied => Reason::NOT_AUTHORIZED,
        ErrorKind::NotAllowed => Reason::QUOTA_EXCEEDED,
        _ => Reason::SERVER_UNAVAILABLE,
    };
    refused(reason, refusal.text())
}

/// Waits for all confirms. Returns which of these publishes, given by number and packet identifier, were accepted.
async fn accepted(session: &mut Session, mut unconfirmed: Vec<(u64, u16)>) -> Vec<u16> {
    let mut accepted = Vec::new();
    while !unconfirmed.is_empty() || session.has_unconfirmed() {
        let Output::Confirms { confirms, .. } = next_output(session).await else { continue };
        for confirm in confirms {
            let (Confirm::Ack { tag, multiple } | Confirm::Nack { tag, multiple }) = confirm;
            let covered = unconfirmed.extract_if(.., |(number, _)| *number == tag || multiple && *number < tag);
            accepted.extend(covered.filter(|_| matches!(confirm, Confirm::Ack { .. })).map(|(_, packet_id)| packet_id));
        }
    }
    accepted
}
