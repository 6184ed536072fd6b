//! Filters by what messages say, with which a client gets a part of a stream: by properties, and in SQL ("AMQP Filter Expressions Version 1.0").
//!
//! A source names its filters in a map. Those that are in force are in the server's answer ([`Filters::counts`]): others the client gets no word of, and all messages. Properties and
//! SQL exclude each other.

mod expression;
mod operand;
mod properties;
mod sql;

use self::expression::Expression;
use self::properties::Expectations;
use crate::error::{Condition, Error};
use crate::message::Message;
use crate::value::{Described, Value};

/// Names and codes of descriptors.
pub(crate) const PROPERTIES: (&str, u64) = ("amqp:properties-filter", 0x173);
pub(crate) const APPLICATION_PROPERTIES: (&str, u64) = ("amqp:application-properties-filter", 0x174);
pub(crate) const SQL: (&str, u64) = ("amqp:sql-filter", 0x120);
/// The key of a filter in SQL.
const SQL_NAME: &str = "sql-filter";

/// The filters of a source that look at messages.
#[derive(Clone, Debug, Default)]
pub struct Filters {
    wanted: Option<Wanted>,
    /// The keys of those that are in force.
    keys: Vec<Box<str>>,
}

#[derive(Clone, Debug)]
enum Wanted {
    Properties(Vec<Expectations>),
    Sql(Box<Expression>),
}

impl Filters {
    /// Reads the field `filter` of a source. Filters of other kinds are passed over.
    ///
    /// # Errors
    /// An expression in SQL that makes no sense. RabbitMQ passes over it, and its client gets everything.
    pub fn decode(filter: Value<'_>) -> Result<Self, Error> {
        let mut filters = Self::default();
        let Value::Map(asked) = filter else { return Ok(filters) };
        let asked: Vec<(Value<'_>, Value<'_>)> = asked.pairs().collect();
        // Of two that exclude each other the last one counts, as with RabbitMQ.
        for (key, value) in asked.into_iter().rev() {
            if let (Value::Symbol(name), Value::Described(described)) = (key, value)
                && filters.take(name, &described)?
            {
                filters.keys.push(name.into());
            }
        }
        Ok(filters)
    }

    /// Answers whether the filter is in force.
    fn take(&mut self, name: &str, filter: &Described<'_>) -> Result<bool, Error> {
        let Ok(value) = filter.value() else { return Ok(false) };
        let descriptor = filter.descriptor();
        let is = |(symbol, code)| descriptor.text() == Some(symbol) || descriptor == Value::Ulong(code);
        if name == SQL_NAME {
            let (Value::String(text), true, None) = (value, is(SQL), &self.wanted) else { return Ok(false) };
            let parsed = sql::parse(text).map_err(|problem| {
                Error::new(Condition::InvalidField, format!("invalid {SQL_NAME} filter: {problem}"))
            })?;
            self.wanted = Some(Wanted::Sql(Box::new(parsed)));
            return Ok(true);
        }
        let Value::Map(fields) = value else { return Ok(false) };
        let expectations = match () {
            () if is(PROPERTIES) => Expectations::of_properties(fields),
            () if is(APPLICATION_PROPERTIES) => Expectations::of_application(fields),
            () => None,
        };
        let Some(expectations) = expectations else { return Ok(false) };
        match self.wanted.get_or_insert_with(|| Wanted::Properties(Vec::new())) {
            // One for each section.
            Wanted::Properties(all) if all.iter().all(|other| !other.is_like(&expectations)) => {
                all.push(expectations);
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    /// Whether the filter with this key is in force.
    #[must_use]
    pub fn counts(&self, key: Value<'_>) -> bool {
        self.keys.iter().any(|known| Value::Symbol(known) == key)
    }

    /// Whether there is none: the client gets all messages.
    #[must_use]
    pub fn are_none(&self) -> bool {
        self.wanted.is_none()
    }

    /// Whether the client wants a message. `now_ms`: milliseconds since 1970.
    #[must_use]
    pub fn want(&self, message: &Message<'_>, now_ms: i64) -> bool {
        match &self.wanted {
            None => true,
            Some(Wanted::Properties(all)) => all.iter().all(|expectations| expectations.are_met(message)),
            Some(Wanted::Sql(expression)) => expression.is_true(message, now_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::encode;
    use crate::message::section;
    use crate::value::Reader;

    /// A filter: its key, its descriptor, and what writes its value.
    type Asked<'a> = (&'a str, &'a str, &'a dyn Fn(&mut BytesMut));

    /// A source's filters.
    fn filters(all: &[Asked<'_>]) -> Result<Filters, Error> {
        let mut encoded = BytesMut::new();
        encode::map(&mut encoded, |map| {
            for (name, descriptor, value) in all {
                map.write(|out| encode::value(out, Value::Symbol(name)));
                map.write(|out| {
                    out.extend_from_slice(&[0]);
                    encode::value(out, Value::Symbol(descriptor));
                    value(out);
                });
            }
        });
        Filters::decode(Reader::new(&encoded).value().expect("a map"))
    }

    fn sql(text: &str) -> Result<Filters, Error> {
        filters(&[("sql-filter", "amqp:sql-filter", &|out| encode::value(out, Value::String(text)))])
    }

    /// Priority 7, subject `apples`, group `g`, `n` 3, `weight` 2.5, `colour` blue, `ripe` true.
    fn message() -> Vec<u8> {
        let mut out = BytesMut::new();
        encode::composite(&mut out, section::HEADER, |header| {
            header.put(Value::Bool(true)).put(Value::Ubyte(7));
        });
        encode::composite(&mut out, section::PROPERTIES, |fields| {
            fields.put(Value::Ulong(42)).put(Value::Null).put(Value::Null).put(Value::String("apples"));
            (0..6).for_each(|_| _ = fields.put(Value::Null));
            fields.put(Value::String("g")).put(Value::Uint(5));
        });
        encode::descriptor_of(&mut out, section::APPLICATION_PROPERTIES);
        encode::map(&mut out, |map| {
            let key = Value::String;
            map.entry(key("n"), Value::Int(3)).entry(key("weight"), Value::Double(2.5));
            map.entry(key("colour"), Value::String("blue")).entry(key("ripe"), Value::Bool(true));
        });
        encode::descriptor_of(&mut out, section::DATA);
        encode::value(&mut out, Value::Binary(b"x"));
        out.to_vec()
    }

    fn wants(set: &Filters) -> bool {
        let bytes = message();
        set.want(&Message::decode(&bytes).expect("a message"), 1_000)
    }

    #[test]
    fn sql_decides_with_three_values() {
        for (text, expected) in [
            ("n = 3 AND colour = 'blue'", true),
            ("n > 3 OR p.subject LIKE 'app%'", true),
            ("NOT n = 3", false),
            ("missing = 1 OR ripe", true),
            ("missing = 1 OR NOT ripe", false),
            ("NOT (missing = 1)", false),
            ("missing IS NULL AND n IS NOT NULL", true),
            ("colour IN ('red', 'blue')", true),
            ("colour NOT IN ('red', 'blue')", false),
            ("n + 2 * 2 = 7 AND n % 2 = 1 AND n / 2 = 1.5", true),
            ("-n < +1 AND weight >= 2.5E0", true),
            ("n / 0 = 1 OR n % 0 = 1", false),
            ("colour > 3", false),
            ("colour <> 3", true),
            ("header.priority = 7 AND properties.group_sequence != 4 AND p.message_id = 42", true),
            ("a.colour LIKE 'b_ue' AND colour LIKE '%lu%' AND colour NOT LIKE '%r%'", true),
            ("colour LIKE 'b!lue' ESCAPE '!'", true),
            ("colour LIKE 'blu!%' ESCAPE '!'", false),
            ("[colour] = \"blue\" AND application_properties.n = 3", true),
            ("UTC() = 1000 AND colour = 0x626C7565", true),
            ("ripe = TRUE AND (FALSE OR ripe)", true),
            ("n", false),
        ] {
            assert_eq!(wants(&sql(text).expect(text)), expected, "{text}");
        }
    }

    #[test]
    fn sql_that_makes_no_sense_is_refused_with_the_reason() {
        let long = format!("n = {}1", "1+".repeat(150));
        let deep = format!("{}n{}", "(".repeat(150), ")".repeat(150));
        for text in [
            "",
            "n =",
            "n = 3 4",
            "lower(n) = 1",
            "n LIKE 3",
            "p.colour = 1",
            "'open",
            "(n = 1",
            "n IS 3",
            "n = 1 = 1",
            &long,
            &deep,
        ] {
            let error = sql(text).expect_err(text);
            assert_eq!(error.condition, Condition::InvalidField, "{text}");
        }
    }

    #[test]
    fn a_fault_in_sql_is_named_with_its_place() {
        for (text, fault) in [
            ("n = 'größe' TRUE", "at character 13, expected the end of the expression, found TRUE"),
            ("  n = ?", "at character 7, unexpected \"?\""),
            ("3 IS NULL", "at character 3, IS NULL requires a field or property name"),
        ] {
            let error = sql(text).expect_err(text).to_string();
            assert!(error.contains(fault), "{error}");
        }
    }

    #[test]
    fn properties_are_compared_each_with_its_own() {
        let of = |name: &'static str, descriptor: &'static str, value: Value<'static>| {
            let key = if descriptor == PROPERTIES.0 { Value::Symbol(name) } else { Value::String(name) };
            filters(&[("f", descriptor, &|out| encode::map(out, |map| _ = map.entry(key, value)))]).expect("filters")
        };
        for (name, descriptor, value, expected) in [
            ("subject", PROPERTIES.0, Value::String("apples"), true),
            ("subject", PROPERTIES.0, Value::String("&p:app"), true),
            ("subject", PROPERTIES.0, Value::String("&s:app"), false),
            ("message-id", PROPERTIES.0, Value::Ulong(42), true),
            ("n", APPLICATION_PROPERTIES.0, Value::Double(3.0), true),
            ("n", APPLICATION_PROPERTIES.0, Value::String("3"), false),
            ("missing", APPLICATION_PROPERTIES.0, Value::Null, false),
        ] {
            let set = of(name, descriptor, value);
            assert!(!set.are_none() && set.counts(Value::Symbol("f")));
            assert_eq!(wants(&set), expected, "{name} {value:?}");
        }
        let unknown = of("subject", PROPERTIES.0, Value::Uint(1));
        assert!(unknown.are_none() && !unknown.counts(Value::Symbol("f")));
    }
}
