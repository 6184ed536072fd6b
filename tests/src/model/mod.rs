//! A model-based random test of running brokers.
//!
//! One run has three parts. The workload (`workload`) sends random legal operations through raw AMQP 0-9-1 and AMQP 1.0
//! clients (`client091`, `client10`), which record a [`history`]. The audit (`audit`) then counts and drains every
//! queue. Finally the [`checker`] decides whether a correct broker can have produced the history.
//!
//! A run with faults (`faults`) also runs `scenarios`, which cover policies, deduplication, the stream protocol, the HTTP
//! API and `ctl`.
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
mod member;
pub mod message;
mod placement;
mod profile;
pub mod proxy;
mod scenarios;
pub(crate) mod shim;
pub mod topology;
mod transport;
mod workload;

pub use brokers::Brokers;
pub use faults::plan::FaultSelection;

use crate::random::{Random, fresh_seed, number_from};
use audit::Audit;
use clients::Clients;
use faults::Faults;
use history::{History, Violation};
use profile::Profile;
use scenarios::Scenarios;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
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
    /// The faults to inject. With faults, a run also has scenarios and needs new brokers. Without them, the only fault is a
    /// clean restart.
    pub faults: Option<FaultSelection>,
    /// Whether to avoid the sequences that RabbitMQ 4.3 mishandles:
    ///
    /// - It closes a connection that uses a quorum queue or stream while another one creates or deletes it, or that
    ///   commits a message to any queue in that state.
    /// - It sends `tx.commit-ok` for messages that a full quorum queue has refused.
    /// - A quorum queue with both a length limit and delayed retries can stop responding.
    /// - A quorum queue can keep a closed single active consumer if consumers have different priorities.
    /// - It omits `basic.consume-ok` if `basic.cancel` follows before the reply.
    pub rabbitmq: bool,
    /// Whether to send the frames of each message together. Interleaved frames crash release `41fb3ac`, which hides its
    /// other faults.
    pub whole_messages: bool,
    /// Whether classic queues deliver before the sync. A failover can then duplicate a message without marking it.
    pub deliver_before_sync: bool,
    /// Whether the nodes have no memory for message bodies, so that they evict or spill every message that stays for a moment.
    pub tiny_budget: bool,
    /// Whether the nodes have log files of 1 MiB, so that they switch files, compact and catch up from snapshots during a run.
    pub small_log: bool,
    /// Whether syncs return at once, so that the log threads host connections on any disk. It needs faults. No run cuts the power.
    pub fast_disk: bool,
    /// Whether each shard has three replicas, whatever the number of nodes. It needs at least four nodes.
    pub partial: bool,
    /// Whether the cluster has a standby in addition to its nodes. No client connects to it.
    pub standby: bool,
}

impl Options {
    /// These options, with the faults and the size of the log for a seed.
    #[must_use]
    pub fn with_faults(self, selection: FaultSelection, seed: u64) -> Options {
        Options { faults: Some(selection), small_log: selection.has_small_log(seed), fast_disk: seed % 5 < 3, ..self }
    }
}

/// Whether a seed runs with [`Options::tiny_budget`]. A third of the seeds do, independently of the seed's remainder by three.
pub fn has_tiny_budget(seed: u64) -> bool {
    seed % 3 == seed / 3 % 3
}

impl Default for Options {
    fn default() -> Options {
        // Only a failing run waits this long.
        Options {
            timeout: Duration::from_secs(90),
            strict: false,
            faults: None,
            rabbitmq: false,
            whole_messages: false,
            deliver_before_sync: false,
            tiny_budget: false,
            small_log: false,
            fast_disk: false,
            partial: false,
            standby: false,
        }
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
    /// The number of claims that the scenarios made.
    pub claims: usize,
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
    history.delivers_before_sync = options.deliver_before_sync;
    let mut clients = Clients::new(history, random.fork(), addresses, options.timeout);

    let mut scenario_random = Random::new(!seed);
    let endpoints = if options.faults.is_some() { brokers.endpoints() } else { Vec::new() };
    let scenarios = Scenarios::new(endpoints, &mut scenario_random);
    let workload = Workload::new(&mut clients, &profile, random);
    let finished = std::thread::scope(|scope| {
        let _running = scenarios.start(scope, &mut scenario_random);
        workload.run(&mut Faults::start(scope, brokers, scenarios.markers()))
    });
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
    // Without a majority, every claim would wait for its own timeout.
    let is_running = brokers.crashes().is_empty();
    let verified = is_running.then(|| scenarios.verify(&mut scenario_random, options.timeout));
    let (claims, contradictions) = verified.unwrap_or_default();
    violations.extend(is_running.then(|| brokers.verify_placement(options)).flatten());
    violations.extend(contradictions.into_iter().chain(brokers.crashes()));
    violations.sort_by_key(|violation| violation.rule);
    Report { seed, violations, history: clients.history, claims, profile }
}

/// Consecutive seeds from `WARRENMQ_MODEL_SEED` on, for as many seconds as the environment variable says.
pub fn seeds(seconds_variable: &str, default_seconds: u64) -> impl Iterator<Item = u64> {
    let end = Instant::now() + Duration::from_secs(number_from(seconds_variable).unwrap_or(default_seconds));
    let first = number_from("WARRENMQ_MODEL_SEED").unwrap_or(1);
    (first..).take_while(move |&seed| seed == first || Instant::now() < end)
}

/// Runs one seed. If it finds a violation, saves the history in `directory` and panics.
pub fn assert_passes(brokers: &mut Brokers, seed: u64, options: Options, directory: &Path) {
    let faults = options.faults.map(|selection| format!(" --faults {selection}")).unwrap_or_default();
    let early = if options.deliver_before_sync { " --deliver-before-sync" } else { "" };
    let budget = if options.tiny_budget { " --tiny-budget" } else { "" };
    let partial = if options.partial { " --partial" } else { "" };
    let standby = if options.standby { " --standby" } else { "" };
    let nodes = brokers.addresses().len();
    let arguments = format!("--nodes {nodes}{partial}{standby} --seed {seed}{faults}{early}{budget}");
    println!("{arguments}");
    let report = run(brokers, seed, options);
    if !report.violations.is_empty() {
        let path = report.save(directory, brokers).expect("the history can be written");
        let repeat = format!("cargo run -p warrenmq-tests --example model -- {arguments} --repeat");
        panic!("{}The history is in {}. To repeat the seed:\n{repeat}", report.summary(), path.display());
    }
}
