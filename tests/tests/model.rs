//! The model-based random test without faults, on one node and on three. `tests/src/model/` describes it.
//!
//! `WARRENMQ_MODEL_SEED` sets the first seed, and `WARRENMQ_MODEL_SECONDS` how long each test starts new seeds.

use warrenmq_tests::model::{self, Brokers, Options};

/// The two tests run at the same time, so CI spends about this long on them.
const DEFAULT_SECONDS: u64 = 60;

fn run_seeds(nodes: usize) {
    let mut by_budget = [None, None];
    for seed in model::seeds("WARRENMQ_MODEL_SECONDS", DEFAULT_SECONDS) {
        let options = Options { tiny_budget: model::has_tiny_budget(seed), ..Options::default() };
        let brokers = by_budget[usize::from(options.tiny_budget)].get_or_insert_with(|| Brokers::start(nodes, options));
        model::assert_passes(brokers, seed, options, env!("CARGO_TARGET_TMPDIR").as_ref());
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
