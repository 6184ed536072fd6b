//! The model-based random test, on one node and on three. `tests/src/model/` describes it.
//!
//! `WARRENMQ_MODEL_SEED` sets the first seed, and `WARRENMQ_MODEL_SECONDS` how long each test starts new seeds.

use std::time::{Duration, Instant};
use warrenmq_tests::model::{self, Brokers, Options};
use warrenmq_tests::random::number_from;

/// The two tests run at the same time, so CI spends about this long on them.
const DEFAULT_SECONDS: u64 = 60;

fn run_seeds(nodes: usize) {
    let first = number_from("WARRENMQ_MODEL_SEED").unwrap_or(1);
    let mut brokers = Brokers::start(nodes > 1);
    let end = Instant::now() + Duration::from_secs(number_from("WARRENMQ_MODEL_SECONDS").unwrap_or(DEFAULT_SECONDS));
    for seed in first.. {
        println!("seed {seed}");
        let report = model::run(&mut brokers, seed, Options::default());
        if !report.violations.is_empty() {
            let path = report.save(env!("CARGO_TARGET_TMPDIR").as_ref(), &brokers).expect("the history can be written");
            let repeat =
                format!("cargo run -p warrenmq-tests --example model -- --nodes {nodes} --seed {seed} --repeat");
            panic!("{}The history is in {}. To repeat the seed:\n{repeat}", report.summary(), path.display());
        }
        if Instant::now() > end {
            break;
        }
    }
}

#[test]
fn random_clients_lose_nothing_on_one_node() {
    run_seeds(1);
}

#[test]
fn random_clients_lose_nothing_on_three_nodes() {
    run_seeds(3);
}
