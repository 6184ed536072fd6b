//! The model-based random test, on one node and on three. `tests/src/model/` describes it.
//!
//! `WARRENMQ_MODEL_SEED` sets the first seed, and `WARRENMQ_MODEL_SECONDS` how long each test starts new seeds.
//! `WARRENMQ_MODEL_FAULT_SECONDS` adds a second phase that kills, pauses and partitions nodes.

use std::time::{Duration, Instant};
use warrenmq_tests::model::{self, Brokers, Options};
use warrenmq_tests::random::number_from;

/// The two tests run at the same time, so CI spends about this long on them.
const DEFAULT_SECONDS: u64 = 60;

fn run_phases(nodes: usize) {
    run_seeds(nodes, number_from("WARRENMQ_MODEL_SECONDS").unwrap_or(DEFAULT_SECONDS), Options::default());
    if let Some(seconds) = number_from("WARRENMQ_MODEL_FAULT_SECONDS") {
        run_seeds(nodes, seconds, Options { faults: true, ..Options::default() });
    }
}

fn run_seeds(nodes: usize, seconds: u64, options: Options) {
    let mut brokers = Brokers::start(nodes > 1, options);
    let end = Instant::now() + Duration::from_secs(seconds);
    for seed in number_from("WARRENMQ_MODEL_SEED").unwrap_or(1).. {
        let arguments = format!("--nodes {nodes} --seed {seed}{}", if options.faults { " --faults" } else { "" });
        println!("{arguments}");
        let report = model::run(&mut brokers, seed, options);
        if !report.violations.is_empty() {
            let path = report.save(env!("CARGO_TARGET_TMPDIR").as_ref(), &brokers).expect("the history can be written");
            let repeat = format!("cargo run -p warrenmq-tests --example model -- {arguments} --repeat");
            panic!("{}The history is in {}. To repeat the seed:\n{repeat}", report.summary(), path.display());
        }
        if Instant::now() > end {
            break;
        }
    }
}

#[test]
fn random_clients_lose_nothing_on_one_node() {
    run_phases(1);
}

#[test]
fn random_clients_lose_nothing_on_three_nodes() {
    run_phases(3);
}
