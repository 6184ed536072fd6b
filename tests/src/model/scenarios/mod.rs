//! Short client scripts that run next to the random workload while faults are injected.
//!
//! The random workload's checker must tolerate every order of its concurrent operations, so a purge or a policy would
//! explain almost any loss there. A scenario uses its own queues sequentially. It therefore knows exactly which
//! messages must or must not exist, and records that as [claims](claims), which are verified after the last fault.
//!
//! Scenarios use the blocking test clients, which panic on any unexpected reply. During a fault, such a panic only ends
//! the round; the claims made before it remain. After the faults, every scenario must succeed again.

pub(super) mod backup;
mod claims;
mod markers;
mod mqtt;
mod queues;
mod round;
mod stomp;
mod streams;
mod work_queues;

pub(super) use markers::Markers;
pub(super) use round::attempt;

use super::history::{Rule, Violation};
use super::member::Endpoint;
use crate::random::Random;
use claims::Claims;
use round::Round;
use std::sync::OnceLock;
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

/// The number of threads that run rounds.
const WORKERS: usize = 6;
/// A round that was in progress during a fault may still fail this long after the fault has ended.
const RECOVERY_LIMIT: Duration = Duration::from_secs(15);
/// The pause after a failed attempt. It keeps a worker from spinning on a node that is down.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A name and the script of one round.
type Scenario = (&'static str, fn(&mut Round<'_>));

const SCENARIOS: [Scenario; 22] = [
    ("conditional-delete", queues::conditional_delete),
    ("timed-out-command", queues::timed_out_command),
    ("purge", queues::purge),
    ("lifted-limit", queues::lifted_limit),
    ("dead-letter-policy", queues::dead_letter_policy),
    ("long-ttl", queues::long_ttl),
    ("deduplicated-retry", queues::deduplicated_retry),
    ("ordered-group", work_queues::ordered_group),
    ("paused-queue", work_queues::paused_queue),
    ("updated-queue", work_queues::updated_queue),
    ("delayed-action", work_queues::delayed_action),
    ("transaction", queues::transaction),
    ("exclusive-consumer", queues::exclusive_consumer),
    ("exclusive-queue", queues::exclusive_queue),
    ("settled-link", queues::settled_link),
    ("http", queues::http),
    ("stomp", stomp::durable_subscription),
    ("mqtt", mqtt::persistent_session),
    ("mqtt-qos2", mqtt::exactly_once),
    ("mqtt-will", mqtt::will),
    ("stream", streams::deduplication_and_offsets),
    ("backup", backup::interrupted_restore),
];

/// The scenarios of one run.
pub(super) struct Scenarios {
    endpoints: Vec<Endpoint>,
    chosen: Vec<Scenario>,
    claims: Claims,
    /// When the last fault ended.
    healed: OnceLock<Instant>,
}

impl Scenarios {
    /// Chooses a few scenarios, so that each has a round in progress whenever a fault begins.
    pub(super) fn new(endpoints: Vec<Endpoint>, random: &mut Random) -> Scenarios {
        let mut all = SCENARIOS.to_vec();
        let count = if endpoints.is_empty() { 0 } else { 2 + random.below(3) };
        let chosen = (0..count).map(|_| all.swap_remove(random.below(all.len() as u64) as usize)).collect();
        Scenarios { endpoints, chosen, claims: Claims::default(), healed: OnceLock::new() }
    }

    /// Starts the workers. They run until the returned guard is dropped, which marks the end of the faults.
    pub(super) fn start<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        random: &mut Random,
    ) -> Running<'scope> {
        for (worker, &scenario) in self.chosen.iter().cycle().take(WORKERS).enumerate() {
            let random = random.fork();
            scope.spawn(move || self.work(worker, scenario, random));
        }
        Running(&self.healed)
    }

    fn work(&self, worker: usize, (name, script): Scenario, mut random: Random) {
        for number in 0.. {
            let began_healthy = self.healed.get().is_some();
            let id = format!("{name}-{worker}-{number}");
            let mut round = Round::new(id.clone(), &self.endpoints, &self.claims, random.fork());
            match attempt(|| script(&mut round)) {
                Ok(()) if began_healthy => return,
                Ok(()) => {}
                Err(error) if self.healed.get().is_some_and(|healed| healed.elapsed() > RECOVERY_LIMIT) => {
                    return self.claims.report(Rule::Unanswered, format!("{id} failed after the recovery: {error}"));
                }
                Err(_) => thread::sleep(RETRY_INTERVAL),
            }
        }
    }

    /// Lets faults add claims of their own.
    pub(super) fn markers(&self) -> Markers<'_> {
        Markers(&self.claims)
    }

    /// Verifies the claims through a random node. Also returns how many there are.
    pub(super) fn verify(mut self, random: &mut Random, timeout: Duration) -> (usize, Vec<Violation>) {
        if self.endpoints.is_empty() {
            return (0, Vec::new());
        }
        let first = random.below(self.endpoints.len() as u64) as usize;
        self.endpoints.rotate_left(first);
        self.claims.verify(&self.endpoints, timeout)
    }
}

/// Tells the workers to finish when it is dropped, even by a panic.
pub(super) struct Running<'a>(&'a OnceLock<Instant>);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let _ = self.0.set(Instant::now());
    }
}
