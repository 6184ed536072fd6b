//! Thousands of clusters, each with its own faults.
//!
//! A failing seed is printed. `WARRENMQ_SIM_SEED=n` runs only that seed, and `WARRENMQ_SIM_SEEDS=n` sets the number of seeds.

use std::sync::{
    Mutex,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use warrenmq_simulator::{MoveStep, Story, run, run_with_moves};

const DEFAULT_SEEDS: u64 = 250;
/// Enough runs with moves for a crash after every step.
const DEFAULT_MOVING_SEEDS: u64 = 50;
/// Runs with moves have more hosts and take longer, so they get this fraction of `WARRENMQ_SIM_SEEDS`.
const MOVES_DIVISOR: u64 = 20;
const THREADS: usize = 2;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect("a number"))
}

/// Runs a scenario with its default seeds, or with one `divisor`th of the requested ones.
fn run_seeds(scenario: fn(u64) -> Story, default_seeds: u64, divisor: u64) -> Vec<Story> {
    let seeds = match number("WARRENMQ_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("WARRENMQ_SIM_SEEDS").map_or(default_seeds, |seeds| seeds / divisor),
    };
    let (next, has_failed, stories) = (AtomicU64::new(seeds.start), AtomicBool::new(false), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || has_failed.load(Ordering::Relaxed) {
                        return;
                    }
                    match std::panic::catch_unwind(|| scenario(seed)) {
                        Ok(story) => stories.lock().unwrap().push(story),
                        Err(_) => {
                            has_failed.store(true, Ordering::Relaxed);
                            eprintln!("replay with WARRENMQ_SIM_SEED={seed} cargo test -p warrenmq-simulator");
                        }
                    }
                }
            });
        }
    });
    let stories = stories.into_inner().unwrap();
    let runs = stories.len() as u64;
    let applied: u64 = stories.iter().map(|story| story.applied).sum();
    let installed: u64 = stories.iter().map(|story| story.installed).sum();
    eprintln!("{runs} clusters, {applied} entries applied, {installed} snapshots installed");
    assert!(!has_failed.into_inner(), "the seed is above");
    assert!(runs < 100 || (applied > 50 * runs && installed > runs / 10), "the clusters have done too little");
    stories
}

#[test]
fn clusters_survive_what_may_happen_to_them() {
    run_seeds(run, DEFAULT_SEEDS, 1);
}

#[test]
fn moves_keep_their_invariants_with_a_crash_after_every_step() {
    let stories = run_seeds(run_with_moves, DEFAULT_MOVING_SEEDS, MOVES_DIVISOR);
    for step in MoveStep::ALL {
        let runs = stories.iter().filter(|story| story.crashes.contains(&step)).count();
        eprintln!("{runs} clusters had a crash after {step:?}");
        let is_short_run = (stories.len() as u64) < DEFAULT_MOVING_SEEDS;
        assert!(is_short_run || runs > 0, "no crash has followed {step:?}");
    }
}

#[test]
fn the_same_seed_is_the_same_story() {
    for seed in 0..5 {
        for scenario in [run, run_with_moves] {
            let (first, second) = (scenario(seed), scenario(seed));
            assert_eq!(first.fingerprint, second.fingerprint, "seed {seed}");
            assert_eq!(first.applied, second.applied, "seed {seed}");
        }
    }
}
