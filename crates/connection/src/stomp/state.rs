//! The state of a STOMP connection, and the frames that the server writes.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use amqp::{Name, Outbox, Properties};
use queue::Message;
use session::{Refusal, Session};
use stomp::options::AckMode;
use stomp::{FRAME_END, FrameWriter, Heartbeats, Rejection, SUPPORTED_VERSIONS, Version, convert};

use super::receipts::Receipts;
use super::settings::StompSettings;
use super::step::Step;
use super::subscriptions::{self, Subscriptions};
use super::transactions::Transactions;
use crate::protocol::{Phase, Wire};

/// The session channel of every STOMP connection.
pub(super) const CHANNEL: u16 = 1;
/// Separates the consumer tag, the session ID and the delivery tag in a message ID, as in RabbitMQ.
pub(super) const ID_SEPARATOR: &str = "@@";
/// The longest error detail in the log, in bytes. A detail can quote a header of any length.
const MAX_LOGGED_BYTES: usize = 512;

/// Why a frame or a step was not carried out.
#[derive(Debug)]
pub(super) enum Fault {
    /// The frame is invalid. An open connection stays open.
    Invalid(Rejection),
    /// The connection closes.
    Fatal(Rejection),
    /// The session asks for a retry, or refuses and the connection closes.
    Session(session::Error),
}

impl From<Rejection> for Fault {
    fn from(rejection: Rejection) -> Self {
        Self::Invalid(rejection)
    }
}

impl From<session::Error> for Fault {
    fn from(error: session::Error) -> Self {
        Self::Session(error)
    }
}

impl From<Refusal> for Fault {
    fn from(refusal: Refusal) -> Self {
        Self::Session(refusal.into())
    }
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) settings: Arc<StompSettings>,
    pub(super) is_websocket: bool,
    pub(super) version: Version,
    pub(super) heartbeats: Heartbeats,
    pub(super) session_id: String,
    /// The remaining work of the current frame.
    pub(super) steps: VecDeque<Step>,
    /// The first step waits for its reply.
    pub(super) awaits_reply: bool,
    /// The `receipt` header of the frame that the steps belong to, for an ERROR frame.
    pub(super) current_receipt: Option<Box<str>>,
    /// The frame at the start of the input has had its queues declared.
    pub(super) is_frame_prepared: bool,
    /// The current frame is a SEND that was begun without an alarm. It is completed, because its buffer cannot be evicted.
    pub(super) is_send_begun: bool,
    /// The `/queue/` destinations that this connection has declared.
    pub(super) declared: HashSet<Name>,
    pub(super) receipts: Receipts,
    pub(super) subscriptions: Subscriptions,
    pub(super) transactions: Transactions,
}

impl State {
    pub(super) fn new(settings: Arc<StompSettings>, is_websocket: bool) -> Self {
        Self {
            settings,
            is_websocket,
            version: Version::V1_0,
            heartbeats: Heartbeats::default(),
            session_id: String::new(),
            steps: VecDeque::new(),
            awaits_reply: false,
            current_receipt: None,
            is_frame_prepared: false,
            is_send_begun: false,
            declared: HashSet::new(),
            receipts: Receipts::default(),
            subscriptions: Subscriptions::default(),
            transactions: Transactions::default(),
        }
    }

    /// Writes a MESSAGE frame for the subscription with this consumer tag.
    pub(super) fn write_message(
        &mut self,
        outbox: &mut Outbox,
        tag: &str,
        delivery: u64,
        redelivered: bool,
        message: &Message,
        properties: &[u8],
    ) {
        let mode = self.subscriptions.delivered(tag, delivery);
        let id = format!("{tag}{ID_SEPARATOR}{}{ID_SEPARATOR}{delivery}", self.session_id);
        let out = outbox.buffer();
        let start = out.len();
        let mut frame = FrameWriter::new(out, "MESSAGE");
        subscriptions::id_of(tag).into_iter().for_each(|subscription| frame.header("subscription", subscription));
        frame.header("message-id", &id);
        if mode != AckMode::Auto && self.version == Version::V1_2 {
            frame.header("ack", &id);
        }
        frame.plain_header("redelivered", redelivered);
        let (exchange, rest) = short_string(message.envelope());
        convert::write_headers(&mut frame, exchange, short_string(rest).0, Properties::from_raw_trusted(properties));
        if message.body_len() < amqp::COPY_BELOW {
            frame.finish(message.body_bytes());
        } else {
            let out = frame.end_headers(message.body_len());
            if self.is_websocket {
                stomp::announce_frame(out, start, message.body_bytes());
            }
            outbox.bytes(message.body());
            outbox.buffer().extend_from_slice(FRAME_END);
        }
    }
}

/// Everything that the handling of a frame or an output can change.
pub(super) struct Context<'a> {
    pub(super) state: &'a mut State,
    pub(super) session: &'a mut Session,
    pub(super) wire: &'a mut Wire,
}

impl Context<'_> {
    /// Answers a fault. Returns whether the work has to be repeated.
    #[cold]
    pub(super) fn handle_fault(&mut self, fault: Fault, receipt: Option<&str>) -> bool {
        let receipt = receipt.map(|id| ("receipt-id", id));
        match fault {
            Fault::Session(session::Error::Retry(retry)) => {
                self.session.wait(retry);
                return true;
            }
            Fault::Invalid(Rejection { message, detail }) if self.wire.phase == Phase::Running => {
                self.write_error(message, &detail, receipt);
                return false;
            }
            Fault::Invalid(rejection) | Fault::Fatal(rejection) => {
                self.write_error(rejection.message, &rejection.detail, receipt);
            }
            Fault::Session(session::Error::Refused(refusal)) => {
                let exception = refusal.exception();
                self.write_error(&exception.code.name().to_ascii_lowercase(), &exception.reply_text(), receipt);
            }
        }
        self.close();
        false
    }

    /// Releases what the connection holds, without waiting.
    pub(super) fn close(&mut self) {
        self.wire.phase = Phase::Gone;
        self.state.steps.clear();
        self.session.release();
    }

    pub(super) fn write_error(&mut self, message: &str, detail: &str, extra_header: Option<(&str, &str)>) {
        let logged = detail[..detail.floor_char_boundary(MAX_LOGGED_BYTES)].trim_end();
        tracing::warn!(connection = %self.session.log_name(), "STOMP error frame sent: {message}: {logged}");
        let mut frame = FrameWriter::new(self.wire.outbox.buffer(), "ERROR");
        let headers = [("message", message), ("content-type", "text/plain"), ("version", SUPPORTED_VERSIONS)];
        headers.into_iter().chain(extra_header).for_each(|(name, value)| frame.header(name, value));
        frame.finish(detail.as_bytes());
    }

    pub(super) fn write_connected(&mut self) {
        let mut frame = FrameWriter::new(self.wire.outbox.buffer(), "CONNECTED");
        if !self.state.settings.hide_server_info {
            let node = self.session.node().settings();
            frame.header("server", format!("{}/{}", node.product, node.product_version));
        }
        frame.header("session", &self.state.session_id);
        let [send, receive] =
            [self.state.heartbeats.send_secs, self.state.heartbeats.receive_secs].map(|secs| u64::from(secs) * 1000);
        frame.plain_header("heart-beat", format_args!("{send},{receive}"));
        frame.header("version", self.state.version.name());
        frame.finish(b"");
    }

    pub(super) fn write_due_receipts(&mut self) {
        while let Some(id) = self.state.receipts.next_due() {
            let mut frame = FrameWriter::new(self.wire.outbox.buffer(), "RECEIPT");
            frame.header("receipt-id", &*id);
            frame.finish(b"");
        }
    }
}

/// Splits off a string that is preceded by its length.
fn short_string(bytes: &[u8]) -> (&[u8], &[u8]) {
    bytes.split_first().and_then(|(length, rest)| rest.split_at_checked(usize::from(*length))).unwrap_or_default()
}
