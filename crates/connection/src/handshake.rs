//! From the first eight bytes to `connection.open-ok` (AMQP 0-9-1 section 2.2.4 and 4.2.2).

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use amqp::methods::AMQPClass;
use amqp::methods::connection::{AMQPMethod, Open, OpenOk, StartOk, Tune, TuneOk};
use amqp::{
    AMQPValue, Exception, FRAME_MIN_SIZE, FieldTable, Frame, Method, MethodId, PROTOCOL_HEADER, ProtocolHeader,
    RawValue, ReplyCode, TableWriter, encode,
};
use amqp10::frame::SASL_HEADER;
use auth_backends::Attempt;
use inboxes::{ConnectionInfo, Event, ProtocolKind};
use node::Settings;
use session::{Origin, SaslError, admission};
use topology::auth::{Access, LoginError, Mechanism, User};

use crate::channel::Fault;
use crate::permissions::in_background;
use crate::session::{Client, Phase, Session};

/// What clients may rely on. The names are RabbitMQ's; clients look for each of them.
const CAPABILITIES: [&str; 9] = [
    "publisher_confirms",
    "exchange_exchange_bindings",
    "basic.nack",
    "consumer_cancel_notify",
    "connection.blocked",
    "consumer_priorities",
    "authentication_failure_close",
    "per_consumer_qos",
    "direct_reply_to",
];

/// What the server says of itself, in either protocol.
pub fn server_properties<'a>(settings: &'a Settings, cluster_name: &'a str) -> [(&'static str, &'a str); 6] {
    [
        ("cluster_name", cluster_name),
        ("copyright", "Copyright (c) the WarrenMQ authors"),
        ("information", concat!("WarrenMQ ", env!("CARGO_PKG_VERSION"), ". Licensed under the Apache License 2.0")),
        ("platform", "Rust"),
        ("product", &settings.product),
        ("version", &settings.product_version),
    ]
}

impl Session {
    /// Answers the protocol header, once it is there. Returns how many bytes were used.
    pub(crate) fn protocol_header(&mut self, data: &[u8]) -> usize {
        let Some(first) = data.first_chunk::<8>() else {
            if !PROTOCOL_HEADER.starts_with(&data[..data.len().min(4)]) {
                // What cannot become a header is not waited for.
                self.refuse_protocol(ProtocolHeader::Unknown);
                return data.len();
            }
            return 0;
        };
        match ProtocolHeader::classify(first) {
            ProtocolHeader::Amqp091 | ProtocolHeader::Amqp09 => self.start(0, 9),
            ProtocolHeader::Amqp08 => self.start(8, 0),
            ProtocolHeader::Amqp10 if *first == SASL_HEADER => self.begin_amqp10(),
            ProtocolHeader::Amqp10 => {
                tracing::warn!(connection = %self.log_name(), "AMQP 1.0 client did not use SASL, which is required; closing the connection");
                self.refuse_amqp10();
                return data.len();
            }
            // A later version of AMQP.
            ProtocolHeader::Unknown if first.starts_with(b"AMQP\0") && first[5] > 0 => {
                self.refuse_amqp10();
                return data.len();
            }
            other => {
                self.refuse_protocol(other);
                return data.len();
            }
        }
        8
    }

    fn refuse_protocol(&mut self, protocol: ProtocolHeader) {
        let what = match protocol {
            ProtocolHeader::Tls => "received a TLS handshake on a plaintext port",
            ProtocolHeader::Http => "received an HTTP request on the AMQP port",
            _ => "received an unknown protocol header",
        };
        tracing::warn!(connection = %self.log_name(), "bad_header: {what}; closing the connection");
        self.outbox.buffer().extend_from_slice(&PROTOCOL_HEADER);
        self.phase = Phase::Gone;
    }

    fn start(&mut self, version_major: u8, version_minor: u8) {
        let (settings, cluster_name) = (self.node.settings(), self.node.cluster_name());
        // Written by hand: a map would bring the names into another order than the one clients' tests know.
        let mut properties = TableWriter::new();
        properties.put_table("capabilities", |capabilities| {
            for name in CAPABILITIES.iter().filter(|_| version_major == 0) {
                capabilities.put(name, RawValue::Bool(true));
            }
        });
        for (name, value) in server_properties(settings, &cluster_name) {
            properties.put(name, RawValue::LongStr(value.as_bytes()));
        }
        let mechanisms = self.offered_mechanisms().join(" ");
        encode::start(self.outbox.buffer(), version_major, version_minor, &properties.finish(), &mechanisms, "en_US");
        self.phase = Phase::Start;
    }

    /// The names of the mechanisms that the client may use.
    pub(crate) fn offered_mechanisms(&self) -> Vec<&'static str> {
        self.origin().mechanisms(self.node.settings()).into_iter().map(Mechanism::name).collect()
    }

    fn origin(&self) -> Origin<'_> {
        let protocol = if self.amqp10.is_some() { ProtocolKind::Amqp10 } else { ProtocolKind::Amqp091 };
        Origin { protocol, peer: self.peer, local: self.local, tls: self.tls.as_deref() }
    }

    /// A frame before the connection is open. Only the method that is due is taken; for anything else the socket is dropped.
    pub(crate) fn handshake_frame(&mut self, frame: Frame<'_>) -> Result<(), Fault> {
        let method = Method::decode(frame.payload)?;
        match (self.phase, method) {
            (Phase::Start, Method::Other(_, AMQPClass::Connection(AMQPMethod::StartOk(m)))) => self.start_ok(m),
            (Phase::Tune, Method::Other(_, AMQPClass::Connection(AMQPMethod::TuneOk(m)))) => {
                self.tune_ok(&m);
                Ok(())
            }
            (Phase::Open, Method::Other(_, AMQPClass::Connection(AMQPMethod::Open(m)))) => self.open_vhost(&m),
            (_, Method::Other(_, AMQPClass::Connection(AMQPMethod::Close(_)))) => {
                self.client_closes();
                Ok(())
            }
            (_, other) => {
                let MethodId { class, method } = other.id();
                self.drop_later(&format!("unexpected method {class},{method} during the handshake"));
                Ok(())
            }
        }
    }

    fn start_ok(&mut self, start_ok: StartOk) -> Result<(), Fault> {
        self.client = Client::from_properties(start_ok.client_properties);
        self.log_in(start_ok.mechanism.as_str(), start_ok.response.as_bytes());
        Ok(())
    }

    /// Logs a client in, in either protocol.
    pub(crate) fn log_in(&mut self, mechanism: &str, response: &[u8]) {
        let attempt = self.origin().attempt(self.node.settings(), mechanism, response);
        self.mechanism = mechanism.into();
        match attempt {
            Ok(attempt) if self.node.settings().auth_backends.is_some() => self.ask_for_login(attempt),
            Ok(attempt) => {
                let login = session::log_in_internally(&self.node, &attempt, self.peer.ip());
                self.logged_in(&attempt.user, login);
            }
            Err(SaslError::Certificate(refused)) => self.logged_in("", Err(refused)),
            Err(SaslError::UnsupportedMechanism | SaslError::MalformedResponse) => {
                let reason = format!("SASL mechanism {mechanism:?} is not enabled, or its response is malformed");
                if self.amqp10.is_some() { self.refuse_silently(&reason) } else { self.drop_later(&reason) }
            }
        }
    }

    /// Authenticates with the external backends in a task. The connection reads no input until the result arrives.
    fn ask_for_login(&mut self, attempt: Attempt) {
        self.stalled = Some(0);
        let (node, handle, peer) = (Arc::clone(&self.node), Arc::clone(&self.handle), self.peer.ip());
        in_background(async move {
            let login = session::log_in(&node, &attempt, peer).await;
            handle.mailbox.send(Event::LoggedIn(Box::new((attempt.user, login))));
        });
    }

    /// The external backends have answered.
    pub(crate) fn login_is_known(&mut self, claimed: &str, login: Result<Arc<User>, LoginError>) {
        self.unstall(0);
        if self.phase == Phase::Start {
            self.logged_in(claimed, login);
        }
    }

    /// `claimed` is the user name that the client sent.
    fn logged_in(&mut self, claimed: &str, login: Result<Arc<User>, LoginError>) {
        self.origin().record_login(&self.node, &self.log_name(), &self.mechanism, claimed, &login);
        let Ok(user) = login else {
            let mechanism = std::mem::take(&mut self.mechanism);
            return if self.amqp10.is_some() { self.refuse_amqp10_login() } else { self.refuse_login(&mechanism) };
        };
        self.set_user(user);
        if self.amqp10.is_some() {
            return self.let_in_amqp10();
        }
        let settings = self.node.settings();
        let tune = Tune {
            channel_max: settings.channel_max,
            frame_max: settings.frame_max,
            heartbeat: settings.heartbeat_secs,
        };
        self.send(0, AMQPClass::Connection(AMQPMethod::Tune(tune)));
        self.phase = Phase::Tune;
    }

    fn refuse_login(&mut self, mechanism: &str) {
        if !self.client.authentication_failure_close {
            return self.drop_later("login refused");
        }
        let text = format!(
            "Login was refused using authentication mechanism {mechanism}. For details see the broker logfile."
        );
        let exception = Exception::connection(ReplyCode::AccessRefused, text, MethodId::NONE);
        amqp::encode::connection_close(self.outbox.buffer(), &exception);
        self.phase = Phase::Gone;
    }

    fn tune_ok(&mut self, tune_ok: &TuneOk) {
        let settings = self.node.settings();
        let in_limit = |value: u32, limit: u32| limit == 0 || (value != 0 && value <= limit);
        let frame_max_is_small = tune_ok.frame_max != 0 && (tune_ok.frame_max as usize) < FRAME_MIN_SIZE as usize;
        if !in_limit(u32::from(tune_ok.channel_max), u32::from(settings.channel_max))
            || !in_limit(tune_ok.frame_max, settings.frame_max)
            || frame_max_is_small
        {
            let (channel_max, frame_max) = (tune_ok.channel_max, tune_ok.frame_max);
            return self.drop_later(&format!(
                "the client's channel_max {channel_max} or frame_max {frame_max} is outside the server's limits"
            ));
        }
        self.channel_max = tune_ok.channel_max;
        // Even without a limit a frame must fit in memory.
        const NO_FRAME_MAX: u32 = 16 * 1024 * 1024;
        self.frame_max = if tune_ok.frame_max == 0 { NO_FRAME_MAX } else { tune_ok.frame_max };
        self.decoder.set_frame_max(self.frame_max);
        self.heartbeat = Duration::from_secs(u64::from(tune_ok.heartbeat));
        self.phase = Phase::Open;
    }

    pub(crate) fn open_vhost(&mut self, open: &Open) -> Result<(), Fault> {
        let name = open.virtual_host.as_str();
        admission::find_vhost(&self.node, name)?;
        self.authorize_in(name, Access::Vhost(self.peer.ip()), MethodId::CONNECTION_OPEN)?;
        let user = Arc::clone(self.user());
        let info = self.info(user.name(), name);
        match admission::reserve(&self.node, &self.handle, info)? {
            None => self.opened(),
            Some(question) => {
                self.wait_for_room(question);
                Ok(())
            }
        }
    }

    /// There is room for the connection: its client may begin.
    pub(crate) fn opened(&mut self) -> Result<(), Fault> {
        let info = self.handle.info.get().expect("set by the reservation");
        let vhost = admission::enter(&self.node, self.user(), info)?;
        if self.node.is_closed_to_clients() {
            self.phase = Phase::Gone;
            return Ok(());
        }
        admission::opened(&self.node, &self.handle);
        self.vhost = Some(vhost);
        self.phase = Phase::Running;
        self.send(0, AMQPClass::Connection(AMQPMethod::OpenOk(OpenOk {})));
        Ok(())
    }
}

impl Session {
    /// What others see of the connection while it is open.
    fn info(&mut self, user: &str, vhost: &str) -> ConnectionInfo {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        ConnectionInfo {
            user: user.into(),
            vhost: vhost.into(),
            peer: self.peer,
            local: self.local,
            tls: self.tls.clone(),
            mechanism: self.mechanism.clone(),
            container: self.amqp10.as_ref().and(self.client.name.as_deref()).map(Box::from),
            protocol: self.origin().protocol,
            frame_max: self.frame_max,
            channel_max: self.channel_max,
            heartbeat_secs: self.heartbeat.as_secs(),
            client_properties: std::mem::take(&mut self.client.properties),
            connected_at_ms: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
        }
    }
}

impl Client {
    fn from_properties(properties: FieldTable) -> Self {
        let text = |name: &str| match properties.inner().get(name) {
            Some(AMQPValue::LongString(value)) => Some(String::from_utf8_lossy(value.as_bytes()).into_owned()),
            _ => None,
        };
        let capability = |name: &str| match properties.inner().get("capabilities") {
            Some(AMQPValue::FieldTable(capabilities)) => {
                matches!(capabilities.inner().get(name), Some(AMQPValue::Boolean(true)))
            }
            _ => false,
        };
        Self {
            name: text("connection_name"),
            consumer_cancel_notify: capability("consumer_cancel_notify"),
            connection_blocked: capability("connection.blocked"),
            authentication_failure_close: capability("authentication_failure_close"),
            properties,
        }
    }
}
