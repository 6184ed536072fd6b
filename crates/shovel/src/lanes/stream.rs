//! A stream on its way. It is read and not emptied, so nothing at the source says how much of it is at the destination already: each copy has a header that does.
//!
//! The same header tells copies from messages that were published where they are. When a migration goes back, those go along that the other broker has not.

use std::collections::VecDeque;

use amqp::{Properties, PropertiesBuilder, RawValue, TableWriter};

/// The header of a copy: the cluster that it is from, and its offset there.
const COPIED_FROM: &str = "x-copied-from";
/// The header by which a broker says where in a stream a message is, and the argument that says where a consumer begins.
pub(super) const OFFSET: &str = "x-stream-offset";

/// How a stream is to be copied. Clusters are told apart by their ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Copying {
    /// The source.
    pub from: String,
    /// The destination.
    pub to: String,
    /// Where it begins.
    pub offset: u64,
}

/// Where a message is in its stream.
pub(crate) fn offset(properties: Properties<'_>) -> Option<u64> {
    u64::try_from(properties.headers()?.get(OFFSET)?.as_i64()?).ok()
}

/// The offset that a message had in the cluster `from`, if it is a copy from there.
pub(crate) fn offset_at(properties: Properties<'_>, from: &str) -> Option<u64> {
    let copied = properties.headers()?.get(COPIED_FROM)?;
    let (cluster, offset) = copied.as_str()?.rsplit_once('/')?;
    offset.parse().ok().filter(|_| cluster == from)
}

/// What a lane knows of its stream.
#[derive(Debug)]
pub(super) struct StreamLane {
    pub(super) copying: Copying,
    /// Behind the last message that came.
    pub(super) next_offset: u64,
    /// Delivery tags of what was published and is not confirmed. Zero: it is.
    tags: VecDeque<u64>,
    /// Publishes before these.
    confirmed: u64,
}

impl StreamLane {
    pub(super) fn new(copying: Copying) -> Self {
        let next_offset = copying.offset;
        Self { copying, next_offset, tags: VecDeque::new(), confirmed: 0 }
    }

    /// The properties of a message's copy. None: the destination has it, because it came from there.
    pub(super) fn copy(&mut self, delivery_tag: u64, properties: Properties<'_>) -> Option<Vec<u8>> {
        let offset = offset(properties).unwrap_or(self.next_offset);
        self.next_offset = offset + 1;
        if offset_at(properties, &self.copying.to).is_some() {
            return None;
        }
        self.tags.push_back(delivery_tag);
        let mut table = TableWriter::new();
        table.copy_without(properties.headers().unwrap_or_default(), &[OFFSET, COPIED_FROM]);
        table.put(COPIED_FROM, RawValue::LongStr(format!("{}/{offset}", self.copying.from).as_bytes()));
        Some(PropertiesBuilder::from(properties).set_headers_raw(&table.finish()).build())
    }

    /// The delivery tag of the last message that a confirm is about: others may have come in between that were not published. `None`: it says nothing new.
    pub(super) fn delivery_tag(&mut self, number: u64, is_multiple: bool) -> Option<u64> {
        let all = self.tags.len();
        // "All that there are", says the specification of a zero.
        let is_all = number == 0 && is_multiple;
        let count = if is_all { all } else { usize::try_from(number.checked_sub(self.confirmed)?).ok()? };
        let index = count.checked_sub(1).filter(|&index| index < all)?;
        if is_multiple {
            self.confirmed += count as u64;
            return self.tags.drain(..count).rfind(|&tag| tag > 0);
        }
        let tag = std::mem::take(&mut self.tags[index]);
        while self.tags.front() == Some(&0) {
            self.tags.pop_front();
            self.confirmed += 1;
        }
        Some(tag).filter(|&tag| tag > 0)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use topology::values;

    use super::*;

    fn raw(properties: &Value) -> Vec<u8> {
        values::wire_properties(properties.as_object().expect("an object")).expect("valid")
    }

    fn lane() -> StreamLane {
        StreamLane::new(Copying { from: "here".to_owned(), to: "there".to_owned(), offset: 5 })
    }

    #[test]
    fn a_copy_says_where_it_is_from() {
        let (mut lane, message) = (lane(), raw(&json!({"headers": {"a": 1, "x-stream-offset": 7}})));
        let copy = lane.copy(1, Properties::from_raw_trusted(&message)).expect("a copy");
        let copy = Properties::from_raw_trusted(&copy);
        assert_eq!(Value::from(values::properties(copy)), json!({"headers": {"a": 1, "x-copied-from": "here/7"}}));
        assert_eq!((offset_at(copy, "here"), offset_at(copy, "there"), lane.next_offset), (Some(7), None, 8));
    }

    #[test]
    fn what_came_from_the_destination_does_not_go_back() {
        let (mut lane, message) =
            (lane(), raw(&json!({"headers": {"x-copied-from": "there/1", "x-stream-offset": 7}})));
        assert_eq!(lane.copy(1, Properties::from_raw_trusted(&message)), None);
        assert_eq!(lane.next_offset, 8);
    }

    #[test]
    fn confirms_are_counted_by_publishes_and_not_by_deliveries() {
        let mut lane = lane();
        for tag in [2, 3, 5, 8, 9] {
            lane.copy(tag, Properties::default());
        }
        assert_eq!(lane.delivery_tag(2, false), Some(3));
        assert_eq!(lane.delivery_tag(3, true), Some(5), "and what is before");
        assert_eq!(lane.delivery_tag(3, true), None, "nothing new");
        assert_eq!(lane.delivery_tag(4, false), Some(8));
        assert_eq!(lane.delivery_tag(0, true), Some(9));
        assert_eq!(lane.delivery_tag(9, false), None, "never published");
    }
}
