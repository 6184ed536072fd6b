//! What is counted of a region: who is connected, what was confirmed, what came, and how long it took.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use perf::Uri;
use tokio::sync::{Semaphore, oneshot};

/// Connections that are opened at the same time.
const OPENING: usize = 64;

/// The first 16 bytes of each body, two big-endian numbers: which message it is, and when it was sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stamp {
    pub(crate) number: u64,
    /// Microseconds since the run began.
    sent_us: u64,
}

impl Stamp {
    /// A body of so many bytes, and 16 at least.
    pub(crate) fn body(self, bytes: usize) -> Vec<u8> {
        let mut body = [self.number.to_be_bytes(), self.sent_us.to_be_bytes()].concat();
        body.resize(bytes.max(body.len()), b'x');
        body
    }

    pub(crate) fn read(body: &[u8]) -> Option<Self> {
        let (number, rest) = body.split_first_chunk()?;
        let (sent_us, _) = rest.split_first_chunk()?;
        Some(Self { number: u64::from_be_bytes(*number), sent_us: u64::from_be_bytes(*sent_us) })
    }
}

/// The messages that came to one consumer.
#[derive(Default)]
struct Received {
    numbers: HashSet<u64>,
    /// Those that came more than once: the number, and whether the copy said `redelivered`.
    copies: Vec<(u64, bool)>,
}

/// Copies of messages, by where they come from.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    /// They say that they may have been delivered before.
    pub(crate) marked: usize,
    /// Their publisher had no confirm and published once more.
    pub(crate) published_again: usize,
    /// There is no excuse for these.
    pub(crate) unmarked: usize,
}

/// A region that runs.
pub(crate) struct Region {
    /// The nodes of the broker.
    pub(crate) uris: Vec<Uri>,
    /// Size of a body, in bytes.
    pub(crate) size: usize,
    /// Connections that are up, with all that they declare and consume.
    pub(crate) up: AtomicUsize,
    /// Connections that were lost.
    pub(crate) lost: AtomicU64,
    pub(crate) gate: Semaphore,
    began: Instant,
    next: AtomicU64,
    /// Calls that wait for their answer.
    open_calls: Mutex<HashMap<u64, oneshot::Sender<()>>>,
    /// By agent; the last one is for the reports.
    received: Vec<Mutex<Received>>,
    published_again: Mutex<HashSet<u64>>,
    fanout_us: Mutex<Vec<u64>>,
}

fn held<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Region {
    pub(crate) fn new(uris: Vec<Uri>, agents: usize, size: usize) -> Self {
        Self {
            uris,
            size,
            up: AtomicUsize::new(0),
            lost: AtomicU64::new(0),
            gate: Semaphore::new(OPENING),
            began: Instant::now(),
            next: AtomicU64::new(0),
            open_calls: Mutex::default(),
            received: (0..=agents).map(|_| Mutex::default()).collect(),
            published_again: Mutex::default(),
            fanout_us: Mutex::default(),
        }
    }

    pub(crate) fn agents(&self) -> usize {
        self.received.len() - 1
    }

    fn now_us(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }

    /// The stamp of a new message.
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp { number: self.next.fetch_add(1, Relaxed), sent_us: self.now_us() }
    }

    /// A message had no confirm and is published once more: copies of it are its publisher's.
    pub(crate) fn publishes_again(&self, stamp: Stamp) {
        held(&self.published_again).insert(stamp.number);
    }

    /// What tells a caller that the answer to this message came.
    pub(crate) fn call(&self, stamp: Stamp) -> oneshot::Receiver<()> {
        let (answered, answer) = oneshot::channel();
        held(&self.open_calls).insert(stamp.number, answered);
        answer
    }

    pub(crate) fn answered(&self, stamp: Stamp) {
        if let Some(caller) = held(&self.open_calls).remove(&stamp.number) {
            // Nobody waits any more when the call took too long, which is counted there.
            let _ = caller.send(());
        }
    }

    pub(crate) fn fanned_out(&self, agent: usize, stamp: Stamp, redelivered: bool) {
        held(&self.fanout_us).push(self.now_us().saturating_sub(stamp.sent_us));
        self.receive(agent, stamp, redelivered);
    }

    pub(crate) fn reported(&self, stamp: Stamp, redelivered: bool) {
        self.receive(self.agents(), stamp, redelivered);
    }

    fn receive(&self, place: usize, stamp: Stamp, redelivered: bool) {
        let mut received = held(&self.received[place]);
        if !received.numbers.insert(stamp.number) {
            received.copies.push((stamp.number, redelivered));
        }
    }

    /// How many of these fan-outs have not come, over all agents.
    pub(crate) fn missing_fanouts(&self, confirmed: &[u64]) -> usize {
        self.received[..self.agents()].iter().map(|received| missing(&held(received), confirmed)).sum()
    }

    /// How many of these reports have not come.
    pub(crate) fn missing_reports(&self, confirmed: &[u64]) -> usize {
        missing(&held(&self.received[self.agents()]), confirmed)
    }

    pub(crate) fn copies(&self) -> Copies {
        let (mut copies, published_again) = (Copies::default(), held(&self.published_again));
        for received in &self.received {
            for (number, redelivered) in &held(received).copies {
                match (redelivered, published_again.contains(number)) {
                    (true, _) => copies.marked += 1,
                    (false, true) => copies.published_again += 1,
                    (false, false) => copies.unmarked += 1,
                }
            }
        }
        copies
    }

    /// Microseconds from the publish of a fan-out to each delivery.
    pub(crate) fn fanout_us(&self) -> Vec<u64> {
        held(&self.fanout_us).clone()
    }
}

fn missing(received: &Received, confirmed: &[u64]) -> usize {
    confirmed.iter().filter(|number| !received.numbers.contains(number)).count()
}
