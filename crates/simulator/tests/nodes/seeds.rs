//! Runs many seeds, and prints a seed that fails.
//!
//! `WARRENMQ_SIM_SEED=n` runs one seed, and `WARRENMQ_SIM_SEEDS=n` runs that many. `WARRENMQ_SIM_LOG=debug`, or another level, shows
//! the logs of the nodes. `WARRENMQ_NODE_SIM_SEEDS` overrides the number of seeds for this simulator alone.

use std::sync::atomic::{AtomicU64, Ordering};

use runtime::clock;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use crate::scenario::{Plan, Summary, run, run_plan};
use crate::world::BEGINNING_MS;

const DEFAULT_SEEDS: u64 = 20;
/// A run with five nodes takes longer.
const DEFAULT_MOVING_SEEDS: u64 = 4;
/// A run with six nodes and four shards takes longer still.
const DEFAULT_SCALING_SEEDS: u64 = 2;
const THREADS: usize = 2;

/// Formats the time since the start of the scenario.
struct SimulatedTime;

impl FormatTime for SimulatedTime {
    fn format_time(&self, out: &mut Writer<'_>) -> std::fmt::Result {
        write!(out, "{:>6} ms", clock::now_ms().saturating_sub(BEGINNING_MS))
    }
}

pub(super) fn log_if_wanted() {
    if let Ok(level) = std::env::var("WARRENMQ_SIM_LOG") {
        use tracing_subscriber::prelude::*;
        let filter: tracing_subscriber::filter::Targets = level.parse().expect("a level, or targets with levels");
        let log = tracing_subscriber::fmt::layer().with_timer(SimulatedTime).with_ansi(false).with_test_writer();
        // Another test may have installed it already.
        let _ = tracing_subscriber::registry().with(log).with(filter).try_init();
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect("a number"))
}

#[test]
fn clients_get_what_they_were_promised() {
    run_seeds(DEFAULT_SEEDS, run);
}

#[test]
fn the_guarantees_hold_while_replicas_move() {
    run_seeds(DEFAULT_MOVING_SEEDS, |seed| run_plan(seed, Plan::MovingReplicas));
}

#[test]
fn the_guarantees_hold_while_the_cluster_scales() {
    run_seeds(DEFAULT_SCALING_SEEDS, |seed| run_plan(seed, Plan::Scaling));
}

/// In this seed, a member refuses a snapshot that the leader also sends to a closed replica.
#[test]
fn a_transfer_to_a_closed_replica_does_not_delay_a_new_one() {
    run_plan(12, Plan::MovingReplicas);
}

/// In this seed, a node leads a shard while it is still starting. The nodes without a replica must learn that in time.
#[test]
fn a_starting_node_announces_the_shards_that_it_leads() {
    run_plan(17, Plan::Scaling);
}

/// In this seed, a leader deletes an empty queue before its metadata has applied the declaration.
#[test]
fn a_late_declaration_does_not_recreate_a_deleted_queue() {
    run_plan(1004, Plan::MovingReplicas);
}

fn run_seeds(default_seeds: u64, run: fn(u64) -> Summary) {
    let seeds = match number("WARRENMQ_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("WARRENMQ_NODE_SIM_SEEDS").or_else(|| number("WARRENMQ_SIM_SEEDS")).unwrap_or(default_seeds),
    };
    log_if_wanted();
    let next = AtomicU64::new(seeds.start);
    let [confirmed, deliveries, retries, failed] = [0; 4].map(AtomicU64::new);
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || failed.load(Ordering::Relaxed) > 0 {
                        return;
                    }
                    match std::panic::catch_unwind(|| run(seed)) {
                        Ok(summary) => {
                            confirmed.fetch_add(summary.confirmed, Ordering::Relaxed);
                            deliveries.fetch_add(summary.deliveries, Ordering::Relaxed);
                            retries.fetch_add(summary.retries, Ordering::Relaxed);
                        }
                        Err(_) => {
                            failed.fetch_add(1, Ordering::Relaxed);
                            eprintln!("replay with WARRENMQ_SIM_SEED={seed} cargo test -p warrenmq-simulator --test nodes seeds");
                        }
                    }
                }
            });
        }
    });
    let [confirmed, deliveries, retries, failed] = [confirmed, deliveries, retries, failed].map(AtomicU64::into_inner);
    let runs = seeds.end - seeds.start;
    eprintln!("{runs} scenarios, {confirmed} messages confirmed, {deliveries} deliveries, {retries} retries");
    assert_eq!(failed, 0, "the seed is above");
    let did_work = confirmed > 500 * runs && deliveries > 500 * runs && retries > runs;
    assert!(runs < DEFAULT_SEEDS || did_work, "the clients did too little for the checks to be meaningful");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    (0..5).for_each(|seed| assert_repeatable(seed, run));
}

#[test]
fn the_same_seed_gives_the_same_run_while_the_cluster_scales() {
    assert_repeatable(0, |seed| run_plan(seed, Plan::Scaling));
}

fn assert_repeatable(seed: u64, run: fn(u64) -> Summary) {
    let (one, other) = (run(seed), run(seed));
    let diverged_at = one.trace.iter().zip(&other.trace).position(|(one, other)| one != other);
    assert_eq!(diverged_at, None, "seed {seed}: the runs differ from this millisecond on");
    assert_eq!(one, other);
}
