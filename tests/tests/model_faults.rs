//! The model-based random test with faults. It is a program of its own, so that no other test loads the machine.
//!
//! `WARRENMQ_MODEL_SEED` sets the first seed, and `WARRENMQ_MODEL_FAULT_SECONDS` how long the test starts new seeds.
//! Only a run that is longer than the default includes the slow faults and the large clusters. Every third seed lets classic queues
//! deliver before the sync.

use warrenmq_tests::model::{self, Brokers, FaultSelection, Options};
use warrenmq_tests::random::number_from;

const SECONDS_VARIABLE: &str = "WARRENMQ_MODEL_FAULT_SECONDS";
const DEFAULT_SECONDS: u64 = 120;

/// The number of nodes, [`Options::partial`] and [`Options::standby`].
type Layout = (usize, bool, bool);

/// The clusters that consecutive seeds use in turn.
const LAYOUTS: [Layout; 5] =
    [(3, false, false), (1, false, false), (4, true, false), (5, false, false), (3, false, false)];
/// The further clusters of a long run.
const LONG_LAYOUTS: [Layout; 5] =
    [(7, true, true), (9, true, false), (7, true, false), (5, true, true), (3, false, true)];

#[test]
fn random_faults_lose_no_confirmed_message() {
    let is_long = number_from(SECONDS_VARIABLE).is_some_and(|seconds| seconds > DEFAULT_SECONDS);
    let selection = if is_long { FaultSelection::All } else { FaultSelection::Quick };
    let layouts = LAYOUTS.into_iter().chain(LONG_LAYOUTS.into_iter().filter(|_| is_long));
    for (seed, (nodes, partial, standby)) in model::seeds(SECONDS_VARIABLE, DEFAULT_SECONDS).zip(layouts.cycle()) {
        let (deliver_before_sync, tiny_budget) = (seed % 3 == 2, model::has_tiny_budget(seed));
        let options = Options { deliver_before_sync, tiny_budget, partial, standby, ..Options::default() };
        let options = options.with_faults(selection, seed);
        model::assert_passes(&mut Brokers::start(nodes, options), seed, options, env!("CARGO_TARGET_TMPDIR").as_ref());
    }
}
