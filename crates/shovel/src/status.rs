//! How a shovel is, for listings.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use runtime::clock;
use serde_json::{Map, Value, json};
use time::UtcDateTime;

/// What a shovel does now.
#[derive(Clone, Debug)]
pub(crate) enum State {
    /// It connects.
    Starting,
    /// It moves messages, from the one URI to the other.
    Running { source: String, destination: String },
    /// It ended, and may try again.
    Terminated(String),
}

/// Stands for a number that has no limit.
const UNLIMITED: u64 = u64::MAX;

/// Numbers of the current run. One task counts.
#[derive(Debug)]
pub(crate) struct Progress {
    forwarded: AtomicU64,
    pending: AtomicU64,
    to_settle: AtomicU64,
    to_send: AtomicU64,
    is_blocked: AtomicBool,
}

impl Progress {
    pub(crate) fn show(&self, pending: u64, to_settle: Option<u64>, to_send: Option<u64>) {
        self.pending.store(pending, Relaxed);
        self.to_settle.store(to_settle.unwrap_or(UNLIMITED), Relaxed);
        self.to_send.store(to_send.unwrap_or(UNLIMITED), Relaxed);
    }

    pub(crate) fn forwarded(&self, messages: u64) {
        self.forwarded.store(messages, Relaxed);
    }

    pub(crate) fn blocked(&self, is_blocked: bool) {
        self.is_blocked.store(is_blocked, Relaxed);
    }
}

/// How a shovel is.
#[derive(Debug)]
pub(crate) struct Status {
    /// With the cluster time of its start, which the nodes compare.
    state: Mutex<(State, u64)>,
    pub(crate) progress: std::sync::Arc<Progress>,
}

impl Status {
    pub(crate) fn new() -> Self {
        let progress = Progress {
            forwarded: AtomicU64::new(0),
            pending: AtomicU64::new(0),
            to_settle: AtomicU64::new(UNLIMITED),
            to_send: AtomicU64::new(UNLIMITED),
            is_blocked: AtomicBool::new(false),
        };
        Self { state: Mutex::new((State::Starting, clock::now_ms())), progress: progress.into() }
    }

    pub(crate) fn set(&self, state: State) {
        *self.state.lock() = (state, clock::now_ms());
    }

    /// The `timestamp` of a shovel that is connected.
    pub(crate) fn connected_at(&self) -> Option<String> {
        let (state, since_ms) = &*self.state.lock();
        matches!(state, State::Running { .. }).then(|| date(*since_ms))
    }

    /// Of a link, in the words of RabbitMQ's API.
    pub(crate) fn of_link(&self) -> Map<String, Value> {
        let (state, since_ms) = self.state.lock().clone();
        let fields = match state {
            State::Starting => json!({"status": "starting"}),
            State::Running { source, destination } => {
                json!({"status": "running", "uri": source, "local_connection": destination})
            }
            State::Terminated(reason) => json!({"status": "error", "error": reason}),
        };
        let mut fields = fields.as_object().expect("the JSON object was built above").clone();
        fields.insert("timestamp".to_owned(), date(since_ms).into());
        fields
    }

    /// In the words of RabbitMQ's API, with `timestamp` in UTC. `ends`: what is known of source and destination.
    pub(crate) fn to_json(&self, ends: &Map<String, Value>) -> Map<String, Value> {
        let (state, since_ms) = self.state.lock().clone();
        let number = |number: &AtomicU64| match number.load(Relaxed) {
            UNLIMITED => Value::from("unlimited"),
            number => number.into(),
        };
        let Progress { forwarded, pending, to_settle, to_send, is_blocked } = &*self.progress;
        let mut fields = json!({
            "timestamp": date(since_ms),
            "forwarded": number(forwarded),
            "pending": number(pending),
            "remaining": number(to_settle),
            "remaining_unacked": number(to_send),
        });
        let more = match state {
            State::Starting => json!({"state": "starting"}),
            State::Terminated(reason) => json!({"state": "terminated", "reason": reason}),
            State::Running { source, destination } => {
                let word = if is_blocked.load(Relaxed) { "blocked" } else { "running" };
                let mut more = json!({
                    "state": word,
                    "blocked_status": word,
                    "src_uri": source,
                    "dest_uri": destination,
                    "src_protocol": "amqp091",
                    "dest_protocol": "amqp091",
                });
                more.as_object_mut().expect("the JSON object was built above").extend(ends.clone());
                more
            }
        };
        let fields = fields.as_object_mut().expect("the JSON object was built above");
        fields.extend(more.as_object().expect("the JSON object was built above").clone());
        std::mem::take(fields)
    }
}

/// A time in milliseconds since 1970 as a date.
fn date(ms: u64) -> String {
    let seconds = i64::try_from(ms / 1000).unwrap_or_default();
    let at = UtcDateTime::from_unix_timestamp(seconds).unwrap_or(UtcDateTime::UNIX_EPOCH);
    let (hour, minute, second) = at.as_hms();
    format!("{}-{:02}-{:02} {hour:02}:{minute:02}:{second:02}", at.year(), u8::from(at.month()), at.day())
}

pub(crate) fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shovel_says_what_it_does_as_tools_expect_it() {
        assert_eq!(date(1_766_567_890_123), "2025-12-24 09:18:10");
        let status = Status::new();
        assert_eq!(status.to_json(&Map::new())["state"], "starting");
        status.set(State::Terminated("why".to_owned()));
        assert_eq!(status.to_json(&Map::new())["reason"], "why");
        status.set(State::Running { source: "amqp://a".to_owned(), destination: "amqp://b".to_owned() });
        status.progress.show(3, Some(7), None);
        let row = status.to_json(json!({"src_queue": "q"}).as_object().expect("an object"));
        assert_eq!(
            (&row["state"], &row["src_queue"], &row["dest_uri"]),
            (&json!("running"), &json!("q"), &json!("amqp://b"))
        );
        assert_eq!(
            (&row["pending"], &row["remaining"], &row["remaining_unacked"]),
            (&json!(3), &json!(7), &json!("unlimited"))
        );
        status.progress.blocked(true);
        assert_eq!(status.to_json(&Map::new())["state"], "blocked");
    }
}
