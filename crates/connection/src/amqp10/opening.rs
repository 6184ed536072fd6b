//! From the first eight bytes to `open`.

use std::time::Duration;

use amqp::FieldTable;
use amqp::methods::connection::Open as OpenMethod;
use amqp10::convert::LastHead;
use amqp10::convert::to_table;
use amqp10::frame::{AMQP_HEADER, FrameDecoder, FrameKind, SASL_HEADER};
use amqp10::opening::{Limits, LoginOutcome, agree, login, login_outcome, offer_mechanisms, opened};
use amqp10::performative::Open;
use bytes::BytesMut;
use rustc_hash::FxHashMap;

use super::{Amqp10, Fault10};
use crate::handshake::server_properties;
use crate::session::{Phase, Session};

/// Names the virtual host in the field `hostname`.
const VHOST_PREFIX: &str = "vhost:";
/// How long a client that was refused waits for the socket's end: long enough to slow down a guesser.
const REFUSAL_DELAY: Duration = Duration::from_millis(2500);
/// Largest frame where the configuration has no limit: it must fit in memory.
pub(crate) const NO_FRAME_MAX: u32 = 16 * 1024 * 1024;

impl Session {
    /// A client begins to speak AMQP 1.0: offers it the ways to log in.
    pub(crate) fn begin_amqp10(&mut self) {
        let settings = self.node.settings();
        let max_frame_size = if settings.frame_max == 0 { NO_FRAME_MAX } else { settings.frame_max };
        let amqp10 = Amqp10 {
            decoder: FrameDecoder { kind: FrameKind::Sasl, max_frame_size },
            container: Box::default(),
            max_frame_size: u32::MAX,
            idle_time: Duration::ZERO,
            is_refused: false,
            conversations: FxHashMap::default(),
            answers: std::collections::VecDeque::new(),
            scratch: BytesMut::new(),
            last_head: LastHead::default(),
        };
        self.amqp10 = Some(Box::new(amqp10));
        self.outbox.buffer().extend_from_slice(&SASL_HEADER);
        let mechanisms = self.offered_mechanisms();
        offer_mechanisms(self.outbox.buffer(), &mechanisms);
        self.phase = Phase::Start;
    }

    /// A client that does not begin with a login, or speaks a later version, is told how to begin.
    pub(crate) fn refuse_amqp10(&mut self) {
        self.outbox.buffer().extend_from_slice(&SASL_HEADER);
        self.phase = Phase::Gone;
    }

    /// The frame of a login.
    pub(super) fn sasl_frame(&mut self, body: &[u8]) {
        let Some((mechanism, response)) = login(body) else {
            return self.refuse_silently("expected a sasl-init frame");
        };
        self.log_in(mechanism, response);
    }

    /// The client's user is known.
    pub(crate) fn let_in_amqp10(&mut self) {
        login_outcome(self.outbox.buffer(), LoginOutcome::Ok);
        self.phase = Phase::Tune;
    }

    /// It is not, or may not come in from there.
    pub(crate) fn refuse_amqp10_login(&mut self) {
        self.refuse_silently("login refused");
        self.amqp10().is_refused = true;
    }

    /// The header behind the login. Returns how many bytes were used; 0: it is not all there.
    pub(super) fn second_header(&mut self, data: &[u8]) -> usize {
        let Some(header) = data.first_chunk::<8>() else { return 0 };
        if *header == AMQP_HEADER {
            self.outbox.buffer().extend_from_slice(&AMQP_HEADER);
            self.amqp10().decoder.kind = FrameKind::Amqp;
            self.phase = Phase::Open;
        } else {
            self.refuse_silently("expected the AMQP 1.0 protocol header after SASL");
        }
        header.len()
    }

    /// Ends a connection that was not open without a word, after a while.
    pub(crate) fn refuse_silently(&mut self, reason: &str) {
        self.drop_later(reason);
        self.phase = Phase::Lingering { until: self.now + REFUSAL_DELAY };
    }

    /// The time of a client that was refused is over: it may be owed an answer.
    pub(crate) fn say_last_words(&mut self) {
        if self.amqp10.as_mut().is_some_and(|amqp10| std::mem::take(&mut amqp10.is_refused)) {
            login_outcome(self.outbox.buffer(), LoginOutcome::Refused);
        }
    }

    pub(super) fn open_connection(&mut self, open: &Open<'_>) -> Result<(), Fault10> {
        let limits = self.limits();
        let agreed = match agree(open, &limits) {
            Ok(agreed) => agreed,
            Err(error) => {
                self.refuse_silently(&error.to_string());
                return Ok(());
            }
        };
        let amqp10 = self.amqp10();
        amqp10.container = open.container_id.into();
        amqp10.max_frame_size = agreed.max_frame_size;
        amqp10.idle_time = agreed.idle_time;
        self.client.name = Some(open.container_id.to_owned());
        self.client.properties = table_of(open);
        self.frame_max = agreed.max_frame_size;
        self.channel_max = agreed.channel_max;
        self.heartbeat = Duration::from_secs(self.node.settings().heartbeat_secs.into());
        let vhost = open.hostname.and_then(|hostname| hostname.strip_prefix(VHOST_PREFIX));
        let vhost = vhost.unwrap_or(&self.node.settings().default_vhost).to_owned();
        // Names that no virtual host can have are not there either.
        let virtual_host = amqp::ShortString::try_new(vhost).unwrap_or_default();
        let opened = self.open_vhost(&OpenMethod { virtual_host });
        // From here on it is the number of sessions that there may be.
        self.channel_max = agreed.channel_max + 1;
        Ok(opened?)
    }

    fn limits(&mut self) -> Limits {
        let idle_time = Duration::from_secs(self.node.settings().heartbeat_secs.into()) / 2;
        let max_frame_size = self.amqp10().decoder.max_frame_size;
        Limits { max_frame_size, channel_max: self.node.settings().amqp10_limits.sessions - 1, idle_time }
    }

    /// The connection is open: says what the server takes, and who it is.
    pub(super) fn connection_opened(&mut self) {
        let (limits, channel_max) = (self.limits(), self.channel_max - 1);
        let (settings, cluster_name) = (self.node.settings(), self.node.cluster_name());
        let mut properties = vec![("node", settings.node_name.as_str())];
        properties.extend(server_properties(settings, &cluster_name));
        opened(self.outbox.buffer(), &cluster_name, &limits, channel_max, &properties);
    }
}

/// What a client says of itself, as listings have it.
fn table_of(open: &Open<'_>) -> FieldTable {
    // The properties are informational, so a client whose properties exceed a limit is listed without them.
    to_table(open.properties).unwrap_or_default().into()
}
