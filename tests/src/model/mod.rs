//! A model-based random test of running brokers.
//!
//! One run has three parts. The workload (`workload`) sends random legal operations through raw AMQP 0-9-1 and AMQP 1.0
//! clients (`client091`, `client10`), which record a [`history`]. The audit (`audit`) then counts and drains every
//! queue. Finally the [`checker`] decides whether a correct broker can have produced the history.
//!
//! The seed determines the mix of operations and the random choices, but not the timing of the broker's replies. A
//! failing seed can need several attempts to fail again, so every failure keeps its complete history.

mod audit;
mod brokers;
pub mod checker;
mod client091;
mod client10;
mod clients;
mod codec091;
mod codec10;
mod faults;
pub mod history;
pub mod message;
mod profile;
mod proxy;
pub mod topology;
mod transport;
mod workload;

pub use brokers::Brokers;

use crate::random::{Random, fresh_seed};
use audit::Audit;
use clients::Clients;
use faults::Faults;
use history::{History, Violation};
use profile::Profile;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use workload::Workload;

/// How many violations of one rule a summary lists.
const LISTED_PER_RULE: usize = 3;

/// How runs are judged.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// How long a broker may take to answer a request or to deliver a message that it owes.
    pub timeout: Duration,
    /// Whether to assume that a cluster fails over only when its logs show an election. An overloaded node can also
    /// requeue its consumers' messages without logging it, so a strict run needs an idle machine.
    pub strict: bool,
    /// Whether to kill, pause and partition nodes. Without it, the only fault is a clean restart.
    pub faults: bool,
    /// Whether to avoid the sequences that RabbitMQ 4.3 mishandles:
    ///
    /// - It closes a connection that uses a quorum queue or stream while another one creates or deletes it, or that
    ///   commits a message to any queue in that state.
    /// - It sends `tx.commit-ok` for messages that a full quorum queue has refused.
    /// - A quorum queue with both a length limit and delayed retries can stop responding.
    /// - A quorum queue can keep a closed single active consumer if consumers have different priorities.
    /// - It omits `basic.consume-ok` if `basic.cancel` follows before the reply.
    pub rabbitmq: bool,
}

impl Default for Options {
    fn default() -> Options {
        // Only a failing run waits this long.
        Options { timeout: Duration::from_secs(90), strict: false, faults: false, rabbitmq: false }
    }
}

/// The result of one run.
#[derive(Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The violations. The run passed if there are none.
    pub violations: Vec<Violation>,
    /// Everything that the run recorded.
    pub history: History,
    profile: Profile,
}

impl Report {
    /// The first violations of each rule, one per line.
    pub fn summary(&self) -> String {
        let mut text = String::new();
        for group in self.violations.chunk_by(|a, b| a.rule == b.rule) {
            for violation in group.iter().take(LISTED_PER_RULE) {
                let _ = writeln!(text, "seed {}: {violation}", self.seed);
            }
            if group.len() > LISTED_PER_RULE {
                let _ =
                    writeln!(text, "seed {}: {:?}: {} more", self.seed, group[0].rule, group.len() - LISTED_PER_RULE);
            }
        }
        text
    }

    /// Writes the violations, the history and the brokers' logs to a new file in `directory`.
    pub fn save(&self, directory: &Path, brokers: &Brokers) -> std::io::Result<PathBuf> {
        let path = directory.join(format!("warrenmq-{}.txt", self.history.prefix));
        let violations: String = self.violations.iter().map(|violation| format!("{violation}\n")).collect();
        let logs = brokers.logs().join("\n--- next node\n");
        std::fs::write(&path, format!("{violations}{:?}\n{}--- logs\n{logs}", self.profile, self.history.dump()))?;
        Ok(path)
    }
}

/// Runs the workload of one seed and checks its history. Panics if a node does not recover from a fault.
pub fn run(brokers: &mut Brokers, seed: u64, options: Options) -> Report {
    let mut random = Random::new(seed);
    let profile = Profile::random(&mut random, options);
    let (addresses, logs) = (brokers.addresses(), brokers.logs());
    // The names are unique, so that a run does not see what an earlier run of the same seed left on a broker.
    let mut history = History::new(format!("model-{seed}-{:x}", fresh_seed()));
    history.failover_possible = addresses.len() > 1 && !options.strict;
    let mut clients = Clients::new(history, random.fork(), addresses, options.timeout);

    let workload = Workload::new(&mut clients, &profile, random);
    let finished = std::thread::scope(|scope| workload.run(&mut Faults::start(scope, brokers)));
    let add_faults = |history: &mut History| brokers.review_logs(&logs, options, history);
    let mut violations = match finished.and_then(|()| Audit::drain(&mut clients, add_faults)) {
        Some(mut audit) => {
            // The check precedes the clean-up, because deleting a queue would explain the loss of any of its messages.
            let mut violations = checker::check(audit.history());
            audit.history().observed.clear();
            audit.clean_up();
            violations.append(&mut clients.history.observed);
            violations
        }
        None => {
            add_faults(&mut clients.history);
            checker::check_incomplete(&clients.history)
        }
    };
    violations.extend(brokers.panics());
    violations.sort_by_key(|violation| violation.rule);
    Report { seed, violations, history: clients.history, profile }
}
