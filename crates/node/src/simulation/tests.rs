//! A failing seed is printed; `WARRENMQ_SIM_SEED=n` tells that story alone, `WARRENMQ_SIM_SEEDS=n` that many, and with `WARRENMQ_SIM_LOG=debug` (or another
//! level) its nodes say what they do.

use std::sync::atomic::{AtomicU64, Ordering};

use runtime::clock;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use super::story::run;
use super::world::BEGINNING_MS;

const DEFAULT_SEEDS: u64 = 20;
const THREADS: usize = 2;

/// The time of the story.
struct StoryTime;

impl FormatTime for StoryTime {
    fn format_time(&self, out: &mut Writer<'_>) -> std::fmt::Result {
        write!(out, "{:>6} ms", clock::now_ms().saturating_sub(BEGINNING_MS))
    }
}

pub(super) fn log_if_wanted() {
    if let Ok(level) = std::env::var("WARRENMQ_SIM_LOG") {
        use tracing_subscriber::prelude::*;
        let filter: tracing_subscriber::filter::Targets = level.parse().expect("a level, or targets with levels");
        let log = tracing_subscriber::fmt::layer().with_timer(StoryTime).with_ansi(false).with_test_writer();
        // Another test may have installed it already.
        let _ = tracing_subscriber::registry().with(log).with(filter).try_init();
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect("a number"))
}

#[test]
fn clients_get_what_they_were_promised() {
    let seeds = match number("WARRENMQ_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("WARRENMQ_SIM_SEEDS").unwrap_or(DEFAULT_SEEDS),
    };
    log_if_wanted();
    let next = AtomicU64::new(seeds.start);
    let (confirmed, deliveries, failed) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || failed.load(Ordering::Relaxed) > 0 {
                        return;
                    }
                    match std::panic::catch_unwind(|| run(seed)) {
                        Ok(story) => {
                            confirmed.fetch_add(story.confirmed, Ordering::Relaxed);
                            deliveries.fetch_add(story.deliveries, Ordering::Relaxed);
                        }
                        Err(_) => {
                            failed.fetch_add(1, Ordering::Relaxed);
                            eprintln!("replay with WARRENMQ_SIM_SEED={seed} cargo test -p warrenmq-node simulation");
                        }
                    }
                }
            });
        }
    });
    let (confirmed, deliveries) = (confirmed.into_inner(), deliveries.into_inner());
    eprintln!("{} stories, {confirmed} messages confirmed, {deliveries} deliveries", seeds.end - seeds.start);
    assert_eq!(failed.into_inner(), 0, "the seed is above");
}

#[test]
fn the_same_seed_is_the_same_story() {
    for seed in 0..5 {
        let (one, other) = (run(seed), run(seed));
        let parted_at = one.trace.iter().zip(&other.trace).position(|(one, other)| one != other);
        assert_eq!(parted_at, None, "seed {seed}: from this millisecond on it is another story");
        assert_eq!(one, other);
    }
}
