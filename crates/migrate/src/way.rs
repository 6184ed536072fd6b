//! Decides in which direction the messages of a queue move, and how they are read.
//!
//! | Consumers on the source | Consumers on the target | Messages move |
//! |---|---|---|
//! | none | any number | to the target, in order |
//! | some | none | to the source, if any were published to the target |
//! | some | some | to the target, as far as the source's consumers do not take them |

use std::time::Duration;

use shovel::{Budget, Counts};

use crate::definitions::CLASSIC;
use crate::safety::Rules;
use crate::settings::{QueueSettings, is_stricter};

/// How long a queue waits for its consumers to reconnect before its messages move.
pub(crate) const GRACE: Duration = Duration::from_secs(10);
/// A backlog of this size is read with a consumer, because `basic.get` would take too long.
const BULK: u32 = 5000;

/// The direction of a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Way {
    /// From the source to the target.
    Over,
    /// From the target to the source.
    Back,
}

impl Way {
    /// The indexes of the broker that the lane reads from and of the one that it publishes to.
    pub(crate) fn ends(self) -> [usize; 2] {
        if self == Self::Over { [0, 1] } else { [1, 0] }
    }
}

/// The direction for one queue. The counts exclude the migration's consumer. `unconsumed_for` is the time since the source last had a
/// consumer, if it ever had one.
pub(crate) fn way(source: Counts, target: Counts, unconsumed_for: Option<Duration>, is_finishing: bool) -> Option<Way> {
    match (source.consumers > 0, target.consumers > 0) {
        _ if is_finishing => Some(Way::Over),
        (_, true) => Some(Way::Over),
        (true, false) => Some(Way::Back),
        (false, false) => unconsumed_for.is_none_or(|time| time >= GRACE).then_some(Way::Over),
    }
}

/// How a lane reads its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Consume,
    /// With `basic.get`, up to this budget. A budget of no messages leaves the lane idle.
    Get(Budget),
}

/// One direction of one queue.
pub(crate) struct Transfer<'a> {
    pub(crate) rules: &'a Rules,
    pub(crate) way: Way,
    pub(crate) from: Counts,
    pub(crate) to: Counts,
    /// The size of the ready messages at the destination, if it is known.
    pub(crate) destination_bytes: Option<u64>,
    /// The queue's lane has a consumer.
    pub(crate) is_consuming: bool,
}

impl Transfer<'_> {
    /// How to read the queue without exceeding a length limit at the destination, where messages would be dropped or rejected.
    ///
    /// A consumer would block a client's exclusive consumer, and cancelling it would delete an auto-delete queue. Classic queues are
    /// therefore read with `basic.get`, unless the backlog is large or the clients have already switched.
    pub(crate) fn mode(&self) -> Mode {
        let Self { rules, from, to, .. } = *self;
        let [origin, destination]: [&QueueSettings; 2] = self.way.ends().map(|side| &rules.settings[side]);
        let room = destination.max_length.map_or(u64::MAX, |limit| limit.saturating_sub(to.ready.into()));
        let bytes = if to.ready == 0 { Some(0) } else { self.destination_bytes };
        let byte_room = destination.max_bytes.map(|limit| bytes.map_or(0, |bytes| limit.saturating_sub(bytes)));
        let fits_bytes = byte_room.is_none()
            || ((to.ready == 0 || self.is_consuming) && !is_stricter(destination.max_bytes, origin.max_bytes));
        let is_bounded = destination.max_length.is_some() || byte_room.is_some();
        let is_bulk = from.ready >= BULK || (self.is_consuming && from.ready > 0);
        let is_live = !is_bounded && to.consumers > 0;
        let prefers_consumer = match rules.kind.as_str() {
            _ if rules.is_auto_delete => false,
            CLASSIC => from.consumers == 0 && self.way == Way::Over && (is_bulk || is_live),
            // A quorum queue with a single active consumer does not support `basic.get`.
            _ => is_bulk || is_live || (from.ready > 0 && (!is_bounded || rules.has_single_active_consumer)),
        };
        if prefers_consumer && u64::from(from.ready) <= room && fits_bytes {
            return Mode::Consume;
        }
        let is_blocked = byte_room == Some(0) || (rules.has_single_active_consumer && rules.kind != CLASSIC);
        Mode::Get(Budget { messages: if is_blocked { 0 } else { room.min(from.ready.into()) }, bytes: byte_room })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(ready: u32, consumers: u32) -> Counts {
        Counts { ready, consumers }
    }

    #[test]
    fn messages_move_to_the_consumers() {
        let (unused, used) = (counts(5, 0), counts(5, 1));
        for (source, target, expected) in
            [(unused, unused, Way::Over), (unused, used, Way::Over), (used, used, Way::Over), (used, unused, Way::Back)]
        {
            assert_eq!(way(source, target, None, false), Some(expected), "{source:?} {target:?}");
            assert_eq!(way(source, target, None, true), Some(Way::Over));
        }
    }

    #[test]
    fn a_consumer_that_reconnects_finds_its_messages() {
        let (unused, recently) = (counts(5, 0), Some(Duration::from_secs(1)));
        assert_eq!(way(unused, unused, recently, false), None);
        assert_eq!(way(unused, unused, Some(GRACE), false), Some(Way::Over));
        assert_eq!(way(unused, counts(0, 1), recently, false), Some(Way::Over), "it has switched");
    }

    fn mode(change: impl Fn(&mut Rules), from: Counts, to: Counts) -> Mode {
        let mut rules = Rules { kind: CLASSIC.to_owned(), ..Rules::default() };
        change(&mut rules);
        Transfer { rules: &rules, way: Way::Over, from, to, destination_bytes: None, is_consuming: false }.mode()
    }

    fn get(messages: u64) -> Mode {
        Mode::Get(Budget { messages, bytes: None })
    }

    #[test]
    fn a_consumer_is_used_only_where_it_harms_no_client() {
        assert_eq!(mode(|_| {}, counts(5, 0), counts(0, 0)), get(5));
        assert_eq!(mode(|_| {}, counts(BULK, 0), counts(0, 0)), Mode::Consume);
        assert_eq!(mode(|_| {}, counts(BULK, 1), counts(0, 1)), get(BULK.into()));
        assert_eq!(mode(|it| it.is_auto_delete = true, counts(BULK, 0), counts(0, 0)), get(BULK.into()));
    }

    #[test]
    fn the_destination_is_filled_only_to_its_limit() {
        assert_eq!(mode(|it| it.settings[1].max_length = Some(10), counts(BULK, 0), counts(7, 0)), get(3));
        let unknown_size = mode(|it| it.settings[1].max_bytes = Some(10), counts(5, 0), counts(1, 0));
        assert_eq!(unknown_size, Mode::Get(Budget { messages: 0, bytes: Some(0) }));
    }
}
