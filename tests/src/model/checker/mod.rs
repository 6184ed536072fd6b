//! Decides whether a correct broker can have produced a [`History`].
//!
//! Clients run concurrently, so the history does not determine the broker's state. The checker works with bounds: a
//! queue *must* receive a message only if that holds in every order of the concurrent operations, and *may* receive it
//! if it holds in one. A request without a reply can take effect at any later time. No rule depends on how fast the
//! broker is.

mod deliveries;
mod loss;
mod model;
mod order;
mod requests;
#[cfg(test)]
mod tests;

use super::history::{History, Rule, Violation};
use model::Model;

/// All violations in a history whose queues were drained at the end.
pub fn check(history: &History) -> Vec<Violation> {
    let model = Model::new(history);
    let mut found = check_incomplete(history);
    found.extend(loss::lost_messages(&model));
    found.extend(loss::lost_replies(&model));
    found.extend(requests::overcounts(&model));
    found
}

/// The violations that no later delivery can repair. These are meaningful even if the queues were not drained.
pub fn check_incomplete(history: &History) -> Vec<Violation> {
    let model = Model::new(history);
    let mut found = history.observed.clone();
    found.extend(deliveries::unexpected(&model));
    found.extend(deliveries::duplicates(&model));
    found.extend(order::reordered(&model));
    found.extend(requests::refusals(&model));
    found.extend(requests::undercounts(&model));
    found
}

/// Whether the queues still owe a message, either because it was confirmed or because a queue has counted it.
pub fn awaits_messages(history: &History) -> bool {
    let model = Model::new(history);
    !loss::lost_messages(&model).is_empty() || !requests::overcounts(&model).is_empty()
}

/// Whether a confirmed direct reply has not reached its consumer yet.
pub fn awaits_replies(history: &History) -> bool {
    !loss::lost_replies(&Model::new(history)).is_empty()
}

fn violation(rule: Rule, text: String) -> Violation {
    Violation { rule, text }
}
