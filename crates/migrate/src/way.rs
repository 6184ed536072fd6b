//! Which way the messages of a queue go, decided by where its consumers are.
//!
//! ```text
//! consumers at   the old broker   the new one    messages go
//!                nobody           anybody, or    to the new one, in their order
//!                                 nobody
//!                somebody         nobody         back, if some were published at the new one: a consumer that works finds all there
//!                somebody         somebody       to the new one, as far as consumers of the old one have no room for them
//! ```
//! An application may so change over part by part. "Old" is where the migration comes from.

use std::time::Duration;

use shovel::Counts;

/// Consumers that are gone may be back in a moment: until then their queue stays as it is.
pub(crate) const GRACE: Duration = Duration::from_secs(10);

/// From where to where.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Way {
    /// As the migration goes.
    Over,
    /// Against it.
    Back,
}

/// Decides for one queue. Consumers are those of clients. `left`: how long ago the last one at the old broker was seen, if there ever was one. `is_last_call`: nobody is waited for.
pub(crate) fn way(old: Counts, new: Counts, left: Option<Duration>, is_last_call: bool) -> Option<Way> {
    if is_last_call {
        return Some(Way::Over);
    }
    match (old.consumers > 0, new.consumers > 0) {
        (_, true) => Some(Way::Over),
        (true, false) => (new.ready > 0).then_some(Way::Back),
        (false, false) => left.is_none_or(|left| left >= GRACE).then_some(Way::Over),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(ready: u32, consumers: u32) -> Counts {
        Counts { ready, consumers }
    }

    #[test]
    fn messages_go_where_consumers_are() {
        let (nobody, somebody) = (counts(5, 0), counts(5, 1));
        for (old, new, expected) in [
            (nobody, nobody, Some(Way::Over)),
            (nobody, somebody, Some(Way::Over)),
            (somebody, somebody, Some(Way::Over)),
            (somebody, nobody, Some(Way::Back)),
            (somebody, counts(0, 0), None),
        ] {
            assert_eq!(way(old, new, None, false), expected, "{old:?} {new:?}");
            assert_eq!(way(old, new, None, true), Some(Way::Over));
        }
    }

    #[test]
    fn a_consumer_that_connects_again_finds_its_messages() {
        let nobody = counts(5, 0);
        assert_eq!(way(nobody, nobody, Some(Duration::from_secs(1)), false), None);
        assert_eq!(way(nobody, nobody, Some(GRACE), false), Some(Way::Over));
        assert_eq!(
            way(nobody, counts(0, 1), Some(Duration::from_secs(1)), false),
            Some(Way::Over),
            "it has changed over"
        );
    }
}
