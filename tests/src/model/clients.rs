//! The connections of a run, and the event loop that serves them all on one thread.

use super::history::{ConnectionId, History, Rule};
use super::transport::{Framing, Phase, Transport};
use super::{client10, client091};
use crate::random::Random;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How much longer the event loop sleeps each time that no socket has anything to read or write.
const IDLE_STEP: Duration = Duration::from_micros(250);
/// The longest sleep of the event loop. It leaves the processor to a slow broker.
const MAX_IDLE_SLEEP: Duration = Duration::from_millis(5);
/// How much of one turn of the event loop counts towards a timeout. A longer turn means that the machine is stalled.
const MAX_COUNTED_DELAY: Duration = Duration::from_millis(50);
/// How many unanswered requests a timeout report lists.
const REPORTED_REQUESTS: usize = 10;

/// The open connections and their common history.
pub(super) struct Clients {
    pub(super) history: History,
    pub(super) random: Random,
    /// The AMQP address of each node.
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) amqp091: Vec<client091::Client>,
    pub(super) amqp10: Vec<client10::Client>,
    /// How long the broker may take for something that it must do.
    pub(super) timeout: Duration,
    idle_sleep: Duration,
}

impl Clients {
    pub(super) fn new(history: History, random: Random, addresses: Vec<SocketAddr>, timeout: Duration) -> Clients {
        Clients {
            history,
            random,
            addresses,
            amqp091: Vec::new(),
            amqp10: Vec::new(),
            timeout,
            idle_sleep: Duration::ZERO,
        }
    }

    fn transport(&mut self, node: usize, framing: Framing) -> Option<(ConnectionId, Transport)> {
        let id = self.history.connect(node);
        let transport = Transport::connect(self.addresses[node], self.random.fork(), framing);
        transport
            .map_err(|error| self.history.disconnected(id, error.to_string()))
            .ok()
            .map(|transport| (id, transport))
    }

    /// Opens an AMQP 0-9-1 connection and returns its index in `amqp091`.
    pub(super) fn connect091(&mut self, node: usize, framing: Framing) -> Option<usize> {
        let (id, transport) = self.transport(node, framing)?;
        self.amqp091.push(client091::Client::new(id, transport));
        Some(self.amqp091.len() - 1)
    }

    /// Opens an AMQP 1.0 connection with one session.
    pub(super) fn connect10(&mut self, node: usize, framing: Framing) {
        if let Some((id, transport)) = self.transport(node, framing) {
            let mut client = client10::Client::new(id, transport);
            client.begin();
            self.amqp10.push(client);
        }
    }

    /// The index in `amqp091` of a connection that is still open.
    pub(super) fn find091(&self, id: ConnectionId) -> Option<usize> {
        self.amqp091.iter().position(|client| client.id == id && client.phase != Phase::Closing)
    }

    /// Serves each connection once and drops those that have ended. Returns whether any byte moved.
    pub(super) fn poll(&mut self) -> bool {
        let mut moved = false;
        self.amqp091.iter_mut().for_each(|client| moved |= client.poll(&mut self.history));
        self.amqp10.iter_mut().for_each(|client| moved |= client.poll(&mut self.history));
        self.amqp091.retain(|client| client.phase != Phase::Closed);
        self.amqp10.retain(|client| client.phase != Phase::Closed);
        moved
    }

    /// Like [`Clients::poll`], but sleeps briefly if there was nothing to do.
    pub(super) fn poll_or_sleep(&mut self) {
        self.idle_sleep = if self.poll() { Duration::ZERO } else { MAX_IDLE_SLEEP.min(self.idle_sleep + IDLE_STEP) };
        std::thread::sleep(self.idle_sleep);
    }

    /// A description of each reply that the brokers still owe.
    pub(super) fn outstanding(&self) -> impl Iterator<Item = (&'static str, usize)> {
        let amqp091 = self.amqp091.iter().flat_map(|client| client.outstanding(&self.history));
        amqp091.chain(self.amqp10.iter().flat_map(client10::Client::outstanding))
    }

    /// Serves the connections until `condition` holds. Returns `false` after a timeout without progress.
    ///
    /// Progress is a new minimum of outstanding replies, or the first delivery of a message to a consumer.
    pub(super) fn wait(&mut self, mut condition: impl FnMut(&mut Clients) -> bool) -> bool {
        let (mut waited, mut fewest, mut delivered) = (Duration::ZERO, usize::MAX, self.history.deliveries.len());
        let mut seen = BTreeSet::new();
        while !condition(self) {
            if waited > self.timeout {
                return false;
            }
            let started = Instant::now();
            self.poll_or_sleep();
            waited += started.elapsed().min(MAX_COUNTED_DELAY);
            let mut has_progressed = false;
            for delivery in &self.history.deliveries[std::mem::replace(&mut delivered, self.history.deliveries.len())..]
            {
                has_progressed |= seen.insert((delivery.request, delivery.message));
            }
            let outstanding = self.outstanding().count();
            if has_progressed || outstanding < fewest {
                (waited, fewest) = (Duration::ZERO, fewest.min(outstanding));
            }
        }
        true
    }

    /// Waits until at most `limit` replies are outstanding. Reports them and returns `None` after the timeout.
    pub(super) fn await_replies(&mut self, limit: usize) -> Option<()> {
        if self.wait(|clients| clients.outstanding().nth(limit).is_none()) {
            return Some(());
        }
        let list: Vec<_> =
            self.outstanding().take(REPORTED_REQUESTS).map(|(what, id)| format!("{what} {id}")).collect();
        self.history.report(Rule::Unanswered, format!("no reply within {:?} to {}", self.timeout, list.join(", ")));
        None
    }
}
