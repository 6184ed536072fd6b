//! What a node answers about clients of the stream protocol and super streams.

use std::collections::BTreeMap;

use broker::admin::{Admin, Connection, OffsetSpec, Row, STREAM_COPY_FIELDS, Stretch, StretchEnd, SuperStream, to_row};
use broker::memory::parse_size;
use broker::topology::age_ms;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::answers::{Answer, Refusal, Request, listing, only, usage};

/// Partitions of a super stream, unless somebody says.
const PARTITIONS: usize = 3;
/// Seconds of the units of a duration: before the `T`, and behind it.
const DAYS: [(char, u64); 4] = [('Y', 31_536_000), ('M', 2_592_000), ('W', 604_800), ('D', 86_400)];
const TIMES: [(char, u64); 3] = [('H', 3600), ('M', 60), ('S', 1)];

/// Answers a request.
///
/// # Errors
/// What the client is told.
pub(super) async fn answer(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    let vhost = request.vhost();
    let option = |name: &str| request.option(name).ok_or_else(|| usage(format!("--{name} is required")));
    let rows = match request.command.as_str() {
        "add_super_stream" => {
            // Before the keys of that many partitions are built.
            if let Some(count @ 1..) = request.option("partitions").and_then(|count| count.parse().ok()) {
                admin.check_partition_count(count)?;
            }
            admin.add_super_stream(vhost, &super_stream(request)?).await?;
            return Ok(Answer::Done);
        }
        "delete_super_stream" => {
            admin.delete_super_stream(vhost, request.argument(0)?).await?;
            return Ok(Answer::Done);
        }
        "export_stream" => {
            let page = admin.stream_page(vhost, request.argument(0)?, stretch(request)?, request.has("local")).await?;
            return Ok(Answer::Value(
                json!({"messages": page.messages, "first": page.first, "next": page.next, "last": page.last}),
            ));
        }
        "stream_status" if request.has("tracking") => {
            return Ok(tracking_status(&admin.stream_tracking(vhost, request.argument(0)?).await?));
        }
        "stream_status" => {
            return Ok(listing(STREAM_COPY_FIELDS, admin.stream_copies(vhost, request.argument(0)?).await?));
        }
        "list_stream_tracking" => {
            return Ok(tracking(&admin.stream_tracking(vhost, request.argument(0)?).await?, request));
        }
        "reset_offset" => {
            admin.reset_offset(vhost, option("stream")?, option("reference")?).await?;
            return Ok(Answer::Done);
        }
        "restart_stream" => return Ok(Answer::Value(admin.restart_stream(vhost, request.argument(0)?).await?.into())),
        "list_stream_connections" => connections(admin).await,
        "list_stream_publishers" => only(admin.stream_publishers().await, "vhost", vhost),
        "list_stream_consumers" => only(admin.stream_consumers().await, "vhost", vhost),
        "list_stream_consumer_groups" => groups(only(admin.stream_consumers().await, "vhost", vhost)),
        _ => {
            let (stream, reference) = (option("stream")?, option("reference")?);
            let rows = members(only(admin.stream_consumers().await, "vhost", vhost), stream, reference);
            if rows.is_empty() {
                return Err(Refusal { kind: "not_found", text: "The group does not exist".to_owned() });
            }
            if request.command == "activate_stream_consumer" {
                return Ok(Answer::Done);
            }
            rows
        }
    };
    let Answer::Listing(columns, rows, _) = listing(&request.columns()?, rows) else { return Ok(Answer::Done) };
    Ok(Answer::Listing(columns, rows, admin.silent_nodes().to_vec()))
}

/// What a stream remembers, as far as it is asked for.
fn tracking(tracked: &Value, request: &Request) -> Answer {
    const KINDS: [(&str, &str); 2] = [("writer", "writers"), ("offset", "offsets")];
    let wants_all = !KINDS.iter().any(|(kind, _)| request.has(kind));
    let rows = KINDS.into_iter().filter(|(kind, _)| wants_all || request.has(kind)).flat_map(|(kind, key)| {
        let row =
            move |(name, value)| json!({"type": kind, "name": name, "tracking_value": value}).as_object().cloned();
        tracked[key].as_object().into_iter().flatten().filter_map(row)
    });
    listing(&["type", "name", "tracking_value"], rows.collect())
}

/// The same data with the names of `stream_status --tracking`.
fn tracking_status(tracked: &Value) -> Answer {
    let rows = [("sequence", "writers"), ("offset", "offsets")].into_iter().flat_map(|(kind, key)| {
        let row = move |(name, value)| json!({"type": kind, "reference": name, "value": value}).as_object().cloned();
        tracked[key].as_object().into_iter().flatten().filter_map(row)
    });
    listing(&["type", "reference", "value"], rows.collect())
}

async fn connections(admin: &mut Admin) -> Vec<Row> {
    let connections = admin.connections().await.into_iter().filter(|connection| connection.protocol == "stream");
    let row = |connection: Connection| {
        let mut row = to_row(&connection);
        row.insert("conn_name".to_owned(), connection.name.into());
        row.insert("heartbeat".to_owned(), connection.timeout.into());
        row.insert("connection_state".to_owned(), connection.state.into());
        row
    };
    connections.map(row).collect()
}

/// Whether a consumer is one of a group, and of which.
fn group_of(consumer: &Row) -> Option<(String, String)> {
    let properties = &consumer["properties"];
    let is_single = properties["single-active-consumer"] == "true";
    let text = |value: &Value| value.as_str().map(str::to_owned);
    is_single.then_some((text(&consumer["stream"])?, text(&properties["name"])?))
}

fn groups(consumers: Vec<Row>) -> Vec<Row> {
    let mut groups: BTreeMap<(String, String), u64> = BTreeMap::new();
    consumers.iter().filter_map(group_of).for_each(|group| *groups.entry(group).or_default() += 1);
    let row = |((stream, reference), consumers): ((String, String), u64)| {
        let partition = stream.rsplit_once('-').and_then(|(_, number)| number.parse().ok()).unwrap_or(-1_i64);
        let row =
            json!({"stream": stream, "reference": reference, "partition_index": partition, "consumers": consumers});
        row.as_object().cloned().unwrap_or_default()
    };
    groups.into_iter().map(row).collect()
}

fn members(consumers: Vec<Row>, stream: &str, reference: &str) -> Vec<Row> {
    let is_meant = |row: &Row| group_of(row).is_some_and(|(of, name)| of == stream && name == reference);
    let member = |row: Row| {
        let state = if row["active"] == true { "active (connected)" } else { "waiting (connected)" };
        let row = json!({
            "subscription_id": row["subscription_id"], "connection_name": row["connection_details"]["name"], "state": state,
        });
        row.as_object().cloned().unwrap_or_default()
    };
    consumers.into_iter().filter(is_meant).map(member).collect()
}

/// Which messages `export_stream` asks for.
fn stretch(request: &Request) -> Result<Stretch, Refusal> {
    let wrong = |name: &str, text: &str| usage(format!("--{name}: expected an offset, a time or an age, got {text}"));
    let from = match request.option("from") {
        None | Some("first") => OffsetSpec::First,
        Some("last") => OffsetSpec::Last,
        Some(text) => match place(text).ok_or_else(|| wrong("from", text))? {
            StretchEnd::Offset(offset) => OffsetSpec::Offset(offset),
            StretchEnd::Time(ms) => OffsetSpec::Timestamp(ms),
        },
    };
    let to = request.option("to").map(|text| place(text).ok_or_else(|| wrong("to", text))).transpose()?;
    let count = request
        .option("count")
        .map(|text| text.parse().map_err(|_| usage(format!("--count: expected an integer, got {text}"))));
    Ok(Stretch { from, to, count: count.transpose()? })
}

/// An offset, a time as RFC 3339 has it, or how long ago that was.
fn place(text: &str) -> Option<StretchEnd> {
    let ago = |ms: u64| OffsetDateTime::now_utc().unix_timestamp_nanos() / 1_000_000 - i128::from(ms);
    let at = |time: OffsetDateTime| time.unix_timestamp_nanos() / 1_000_000;
    let time = || age_ms(text.as_bytes()).map(ago).or_else(|| OffsetDateTime::parse(text, &Rfc3339).ok().map(at));
    match text.parse() {
        Ok(offset) => Some(StretchEnd::Offset(offset)),
        Err(_) => time().map(|ms| StretchEnd::Time(i64::try_from(ms).unwrap_or(i64::MIN))),
    }
}

/// What `add_super_stream` asks for.
fn super_stream(request: &Request) -> Result<SuperStream, Refusal> {
    let name = request.argument(0)?;
    let keys = request.option("binding-keys").or_else(|| request.option("routing-keys"));
    let keys: Vec<String> = match (keys, request.option("partitions")) {
        (Some(_), Some(_)) => return Err(usage("Specify --partitions or --binding-keys, not both.")),
        (Some(keys), None) => keys.split(',').map(|key| key.trim().to_owned()).collect(),
        (None, number) => {
            let number = number.map_or(Ok(PARTITIONS), str::parse).ok().filter(|number| *number > 0);
            let number = number.ok_or_else(|| usage("The partition number must be greater than 0"))?;
            (0..number).map(|key| key.to_string()).collect()
        }
    };
    let size = |name: &str| {
        let parsed = request.option(name).map(parse_size).transpose();
        parsed.map_err(|_| usage(format!("Invalid value for --{name}, valid example values: 100gb, 50mb")))
    };
    let mut arguments = Row::new();
    let mut put = |name: &str, value: Option<Value>| {
        if let Some(value) = value {
            arguments.insert(name.to_owned(), value);
        }
    };
    put("x-max-length-bytes", size("max-length-bytes")?.map(Value::from));
    put("x-stream-max-segment-size-bytes", size("stream-max-segment-size-bytes")?.map(Value::from));
    let age = request.option("max-age").map(|text| {
        let wrong = "Invalid value for --max-age, the value must be an ISO 8601 duration, e.g. PT10M30S for 10 minutes 30 seconds";
        duration_s(text).ok_or_else(|| usage(wrong)).map(|seconds| Value::from(format!("{seconds}s")))
    });
    put("x-max-age", age.transpose()?);
    put("x-queue-leader-locator", request.option("leader-locator").map(Value::from));
    let nodes = request.option("initial-cluster-size").map(|text| text.parse::<u32>().ok().filter(|nodes| *nodes > 0));
    if nodes == Some(None) {
        return Err(usage("Invalid value for --initial-cluster-size, the value must be positive."));
    }
    put("x-initial-cluster-size", nodes.flatten().map(Value::from));
    Ok(SuperStream { name: name.to_owned(), binding_keys: keys, arguments })
}

/// The seconds of a duration as ISO 8601 has it: `PT10M30S`, `P5DT8H`.
fn duration_s(text: &str) -> Option<u64> {
    let text = text.strip_prefix('P')?;
    let (days, times) = text.split_once('T').map_or((text, None), |(days, times)| (days, Some(times)));
    let sum = sum_of(days, &DAYS)?.checked_add(times.map_or(Some(0), |times| sum_of(times, &TIMES))?)?;
    (sum > 0).then_some(sum)
}

fn sum_of(text: &str, units: &[(char, u64)]) -> Option<u64> {
    let (mut sum, mut rest) = (0_u64, text);
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit())?;
        let unit = rest[end..].chars().next()?;
        let (_, seconds) = units.iter().find(|(known, _)| *known == unit)?;
        sum = sum.checked_add(rest[..end].parse::<u64>().ok()?.checked_mul(*seconds)?)?;
        rest = &rest[end + unit.len_utf8()..];
    }
    Some(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_those_of_iso_8601() {
        for (text, seconds) in [
            ("PT10M30S", Some(630)),
            ("P5DT8H", Some(460_800)),
            ("P1W", Some(604_800)),
            ("PT0S", None),
            ("10m", None),
            ("P5H", None),
            ("PT5", None),
            ("", None),
        ] {
            assert_eq!(duration_s(text), seconds, "{text}");
        }
    }

    #[test]
    fn a_stretch_begins_and_ends_with_an_offset_or_a_time() {
        let stretch = |options: Value| {
            let options = options.as_object().cloned().expect("an object");
            super::stretch(&Request { options, ..Request::default() })
        };
        let all = stretch(json!({})).expect("good");
        assert_eq!((all.from, all.to, all.count), (OffsetSpec::First, None, None));
        let some = stretch(json!({"from": "7", "to": "1970-01-01T00:00:01.5Z", "count": "3"})).expect("good");
        assert_eq!((some.from, some.to, some.count), (OffsetSpec::Offset(7), Some(StretchEnd::Time(1500)), Some(3)));
        let past = stretch(json!({"from": "1h", "to": "50Y"})).expect("good");
        let (OffsetSpec::Timestamp(from), Some(StretchEnd::Time(to))) = (past.from, past.to) else {
            panic!("{past:?}")
        };
        assert!(to < from);
        for bad in [json!({"from": "yesterday"}), json!({"to": "last"}), json!({"count": "-1"})] {
            assert!(stretch(bad.clone()).is_err(), "{bad}");
        }
    }

    #[test]
    fn partitions_have_numbers_or_the_keys_that_are_named() {
        let request = |options: Value| Request {
            command: "add_super_stream".to_owned(),
            arguments: vec!["s".to_owned()],
            options: options.as_object().cloned().expect("an object"),
            ..Request::default()
        };
        let made = super_stream(&request(json!({"max-length-bytes": "20gb", "max-age": "PT1H"}))).expect("good");
        assert_eq!(made.binding_keys, ["0", "1", "2"]);
        assert_eq!(
            Value::from(made.arguments),
            json!({"x-max-length-bytes": 20_000_000_000_u64, "x-max-age": "3600s"})
        );
        let made = super_stream(&request(json!({"binding-keys": "eu, us"}))).expect("good");
        assert_eq!(made.binding_keys, ["eu", "us"]);
        for bad in [
            json!({"binding-keys": "eu", "partitions": "2"}),
            json!({"partitions": "0"}),
            json!({"max-age": "1h"}),
            json!({"max-length-bytes": "much"}),
            json!({"initial-cluster-size": "0"}),
        ] {
            assert!(super_stream(&request(bad.clone())).is_err(), "{bad}");
        }
    }

    #[test]
    fn groups_are_made_of_single_active_consumers() {
        let consumer = |stream: &str, properties: Value, active: bool| {
            json!({"stream": stream, "subscription_id": 1, "properties": properties, "active": active,
                   "connection_details": {"name": "a -> b"}})
            .as_object()
            .cloned()
            .expect("an object")
        };
        let single = json!({"single-active-consumer": "true", "name": "app"});
        let consumers = vec![
            consumer("s-1", single.clone(), true),
            consumer("s-1", single, false),
            consumer("s-1", json!({}), true),
        ];
        let groups = groups(consumers.clone());
        assert_eq!(groups.len(), 1);
        assert_eq!((&groups[0]["consumers"], &groups[0]["partition_index"]), (&2.into(), &1.into()));
        let members = members(consumers, "s-1", "app");
        assert_eq!(members.len(), 2);
        assert_eq!(members[1]["state"], "waiting (connected)");
    }
}
