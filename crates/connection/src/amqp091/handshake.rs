//! The handshake from `connection.start` to `connection.open-ok` (AMQP 0-9-1 section 2.2.4).

use std::time::Duration;

use amqp::methods::AMQPClass;
use amqp::methods::connection::{AMQPMethod, Open, OpenOk, StartOk, Tune, TuneOk};
use amqp::{
    AMQPValue, Exception, FRAME_MIN_SIZE, FieldTable, FrameDecoder, Method, MethodId, RawValue, ReplyCode, TableWriter,
    encode,
};
use rustc_hash::FxHashMap;
use session::{
    AuthenticationFailure, Credentials, ErrorKind, OpenSpec, Options, Refusal, Session, TimeoutPolicy,
    server_properties,
};

use super::state::{Adapter, Amqp091, Capabilities, Fault};
use crate::protocol::{FALLBACK_FRAME_MAX, Phase, Wire};

/// The protocol extensions that the server supports, by RabbitMQ's names.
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

impl Amqp091 {
    fn new(session: &Session, initial_frame_max: u32, capabilities: Capabilities) -> Self {
        let settings = session.node().settings();
        Self {
            decoder: FrameDecoder::new(initial_frame_max),
            expected: MethodId::CONNECTION_START_OK,
            frame_max: settings.frame_max,
            channel_max: settings.channel_max,
            capabilities,
            properties: FieldTable::default(),
            channels: FxHashMap::default(),
            retrying: None,
            is_out_of_sync: false,
        }
    }

    /// Sends `connection.start` to a client that has asked for this major and minor version.
    pub(crate) fn start(session: &Session, wire: &mut Wire, (major, minor): (u8, u8)) -> Self {
        let (settings, cluster_name) = (session.node().settings(), session.node().cluster_name());
        // A `FieldTable` would sort the names, and the tests of some clients depend on their order.
        let mut properties = TableWriter::new();
        properties.put_table("capabilities", |capabilities| {
            for name in CAPABILITIES.iter().filter(|_| major == 0) {
                capabilities.put(name, RawValue::Bool(true));
            }
        });
        for (name, value) in server_properties(settings, &cluster_name) {
            properties.put(name, RawValue::LongStr(value.as_bytes()));
        }
        encode::start(
            wire.outbox.buffer(),
            major,
            minor,
            &properties.finish(),
            &session.mechanisms().join(" "),
            "en_US",
        );
        Self::new(session, settings.initial_frame_max, Capabilities::default())
    }

    /// The adapter of an open in-process session, whose client supports all extensions.
    pub(crate) fn without_handshake(session: &mut Session, wire: &mut Wire) -> Self {
        let capabilities =
            Capabilities { consumer_cancel_notify: true, connection_blocked: true, authentication_failure_close: true };
        session.set_options(capabilities.options());
        wire.phase = Phase::Running;
        // A shovel forwards stored headers, which can exceed `frame_max`.
        Self::new(session, session.node().settings().frame_max.max(FALLBACK_FRAME_MAX), capabilities)
    }
}

impl Capabilities {
    fn of(properties: &FieldTable) -> Self {
        let has = |name: &str| match properties.inner().get("capabilities") {
            Some(AMQPValue::FieldTable(capabilities)) => {
                capabilities.inner().get(name) == Some(&AMQPValue::Boolean(true))
            }
            _ => false,
        };
        Self {
            consumer_cancel_notify: has("consumer_cancel_notify"),
            connection_blocked: has("connection.blocked"),
            authentication_failure_close: has("authentication_failure_close"),
        }
    }

    fn options(self) -> Options {
        let consumer_timeout =
            if self.consumer_cancel_notify { TimeoutPolicy::CancelConsumer } else { TimeoutPolicy::FailChannel };
        Options { consumer_timeout, ..Options::default() }
    }
}

impl Adapter<'_> {
    /// Handles a method before the connection is open. An unexpected method closes the socket.
    pub(super) fn handshake_method(&mut self, method: Method<'_>) -> Result<(), Fault> {
        let id = method.id();
        let is_expected = id == self.state.expected;
        match method {
            Method::Other(_, AMQPClass::Connection(AMQPMethod::StartOk(m))) if is_expected => self.start_ok(m)?,
            Method::Other(_, AMQPClass::Connection(AMQPMethod::TuneOk(m))) if is_expected => self.tune_ok(&m),
            Method::Other(_, AMQPClass::Connection(AMQPMethod::Open(m))) if is_expected => self.open(&m)?,
            Method::Other(_, AMQPClass::Connection(AMQPMethod::Close(_))) => self.client_closes()?,
            _ => self.fail_handshake(&format!("unexpected method {},{} during the handshake", id.class, id.method)),
        }
        Ok(())
    }

    fn start_ok(&mut self, start_ok: StartOk) -> Result<(), Fault> {
        let StartOk { client_properties, mechanism, response, .. } = start_ok;
        if let Some(AMQPValue::LongString(name)) = client_properties.inner().get("connection_name") {
            self.session.set_name(&String::from_utf8_lossy(name.as_bytes()));
        }
        self.state.capabilities = Capabilities::of(&client_properties);
        self.state.properties = client_properties;
        self.session.set_options(self.state.capabilities.options());
        Ok(self
            .session
            .authenticate(Credentials::Sasl { mechanism: mechanism.as_str(), response: response.as_bytes() })?)
    }

    pub(super) fn authenticated(&mut self, result: Result<(), AuthenticationFailure>) {
        let mechanism = self.session.mechanism();
        match result {
            Ok(()) => {
                let settings = self.session.node().settings();
                let (channel_max, frame_max, heartbeat) =
                    (settings.channel_max, settings.frame_max, settings.heartbeat_secs.get());
                self.send(0, &AMQPClass::Connection(AMQPMethod::Tune(Tune { channel_max, frame_max, heartbeat })));
                self.state.expected = MethodId::CONNECTION_TUNE_OK;
            }
            Err(AuthenticationFailure::Refused(_)) if self.state.capabilities.authentication_failure_close => {
                let text = format!(
                    "Login was refused using authentication mechanism {mechanism}. For details see the broker logfile."
                );
                let exception = Exception::connection(ReplyCode::AccessRefused, text, MethodId::NONE);
                encode::connection_close(self.wire.outbox.buffer(), &exception);
                self.wire.phase = Phase::Gone;
            }
            Err(AuthenticationFailure::Refused(_)) => self.fail_handshake("login refused"),
            Err(_) => {
                self.fail_handshake(&format!(
                    "SASL mechanism {mechanism:?} is not enabled, or its response is malformed"
                ));
            }
        }
    }

    fn tune_ok(&mut self, &TuneOk { channel_max, frame_max, heartbeat }: &TuneOk) {
        let settings = self.session.node().settings();
        let is_within = |value: u32, limit: u32| limit == 0 || (value != 0 && value <= limit);
        if !is_within(channel_max.into(), settings.channel_max.into())
            || !is_within(frame_max, settings.frame_max)
            || (1..FRAME_MIN_SIZE).contains(&frame_max)
        {
            return self.fail_handshake(&format!(
                "the client's channel_max {channel_max} or frame_max {frame_max} is outside the server's limits"
            ));
        }
        self.state.channel_max = channel_max;
        self.state.frame_max = if frame_max == 0 { FALLBACK_FRAME_MAX } else { frame_max };
        self.state.decoder.set_frame_max(self.state.frame_max);
        let heartbeat = Duration::from_secs(heartbeat.into());
        (self.wire.idle_timeout, self.wire.heartbeat_interval) = (heartbeat * 2, heartbeat / 2);
        self.state.expected = MethodId::CONNECTION_OPEN;
    }

    fn open(&mut self, open: &Open) -> Result<(), Fault> {
        let spec = OpenSpec {
            vhost: open.virtual_host.to_string(),
            frame_max: self.state.frame_max,
            channel_max: self.state.channel_max,
            heartbeat_secs: self.wire.idle_timeout.as_secs() / 2,
            client_properties: std::mem::take(&mut self.state.properties),
            ..OpenSpec::default()
        };
        // A retry needs the properties again.
        Ok(self.session.open(&spec).inspect_err(|_| self.state.properties = spec.client_properties.clone())?)
    }

    pub(super) fn opened(&mut self, result: Result<(), Refusal>) {
        match result {
            Ok(()) => {
                self.wire.phase = Phase::Running;
                self.send(0, &AMQPClass::Connection(AMQPMethod::OpenOk(OpenOk {})));
            }
            // Clients try another node after a closed socket, but not after `connection.close`.
            Err(refusal) if refusal.kind() == ErrorKind::NotAccepting => self.wire.phase = Phase::Gone,
            Err(refusal) => self.raise(0, refusal.exception()),
        }
    }
}
