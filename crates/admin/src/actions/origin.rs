//! Where a dead letter came from first, as its headers say.

use amqp::{Properties, RawTable, RawValue};
use dead_letter::death::DEATHS;

/// The queue in which a message died first, and how it had come there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) queue: String,
    pub(super) exchange: String,
    pub(super) routing_keys: Vec<String>,
}

impl Origin {
    /// `None`: it is no dead letter. In `x-death` the newest death comes first, and one that happens again moves to the front; `x-first-death-queue`
    /// stays as it is.
    pub(super) fn of(properties: &[u8]) -> Option<Self> {
        let headers = Properties::from_raw_trusted(properties).headers()?;
        let RawValue::Array(deaths) = headers.get(DEATHS)? else { return None };
        let tables = deaths.iter().filter_map(|death| match death {
            RawValue::Table(table) => Some(table),
            _ => None,
        });
        let deaths: Vec<RawTable<'_>> = tables.collect();
        let text = |table: &RawTable<'_>, name: &str| table.get(name)?.as_str().map(str::to_owned);
        let first = text(&headers, "x-first-death-queue");
        let of_first = deaths.iter().rfind(|death| first.is_some() && text(death, "queue") == first);
        let death = of_first.or(deaths.last())?;
        let routing_keys = match death.get("routing-keys") {
            Some(RawValue::Array(keys)) => keys.iter().filter_map(|key| key.as_str()).map(str::to_owned).collect(),
            _ => Vec::new(),
        };
        // Longer ones are not the server's: names and keys are short strings.
        let is_short = |text: &String| text.len() <= usize::from(u8::MAX);
        let origin =
            Self { queue: text(death, "queue")?, exchange: text(death, "exchange").unwrap_or_default(), routing_keys };
        let is_possible = [&origin.queue, &origin.exchange].into_iter().chain(&origin.routing_keys).all(is_short);
        is_possible.then_some(origin)
    }
}

#[cfg(test)]
mod tests {
    use amqp::{PropertiesBuilder, TableWriter};

    use super::*;

    #[test]
    fn the_first_death_says_where_a_letter_came_from() {
        let mut table = TableWriter::new();
        table.put_array(DEATHS, |deaths| {
            for (queue, exchange) in [("parking", "retry"), ("orders", "shop"), ("other", "x")] {
                deaths.put_table(|death| {
                    death.put("queue", RawValue::LongStr(queue.as_bytes()));
                    death.put("exchange", RawValue::LongStr(exchange.as_bytes()));
                    death.put_array("routing-keys", |keys| keys.put(RawValue::LongStr(b"new")));
                });
            }
        });
        let without = table.finish();
        let origin = |headers: &[u8]| Origin::of(&PropertiesBuilder::new().set_headers_raw(headers).build());
        assert_eq!(origin(&without).map(|origin| origin.queue), Some("other".to_owned()));
        let mut table = TableWriter::new();
        table.put("x-first-death-queue", RawValue::LongStr(b"orders"));
        table.copy_without(RawTable::new(&without), &[]);
        let expected =
            Origin { queue: "orders".to_owned(), exchange: "shop".to_owned(), routing_keys: vec!["new".to_owned()] };
        assert_eq!(origin(&table.finish()), Some(expected));
        assert_eq!(Origin::of(&[0, 0]), None);
    }
}
