//! Static shovels: `{rabbitmq_shovel, [{shovels, [...]}]}` of `advanced.config`, with the keys of RabbitMQ's guide "Configuring Static Shovels" and those that it has replaced.
//!
//! Each becomes what a runtime parameter would say of it, and the methods that declare what it needs.

use amqp::methods::{AMQPClass, exchange, queue};
use amqp::{AMQPValue, FieldArray, FieldTable};
use serde_json::{Map, Value, json};
use shovel::StaticShovel;

use super::advanced::scalar;
use super::terms::Term;

/// Ends of a shovel, with the prefix of their keys in parameters.
const ENDS: [&str; 2] = ["src", "dest"];

/// Reads the list. An error comes with its line, if it is known.
pub(super) fn read(shovels: &Term) -> Result<Vec<StaticShovel>, (Option<usize>, String)> {
    let Term::List(shovels) = shovels else { return Err((None, "expected a list of shovels".to_owned())) };
    let mut all: Vec<StaticShovel> = Vec::new();
    for shovel in shovels {
        let Term::Tuple(line, parts) = shovel else {
            return Err((None, "expected {NAME, [{source, [...]}, {destination, [...]}]}".to_owned()));
        };
        let refuse = |reason: String| (Some(*line), reason);
        let [name, settings @ Term::List(_)] = parts.as_slice() else {
            return Err(refuse("expected {NAME, [{source, [...]}, {destination, [...]}]}".to_owned()));
        };
        let name = scalar(name).ok_or_else(|| refuse("expected the name of a shovel".to_owned()))?;
        if all.iter().any(|other| other.name == name) {
            return Err(refuse(format!("duplicate shovel name {name}; rename one of the shovels")));
        }
        all.push(shovel_of(&name, settings).map_err(|reason| refuse(format!("shovel {name}: {reason}")))?);
    }
    Ok(all)
}

fn shovel_of(name: &str, settings: &Term) -> Result<StaticShovel, String> {
    let mut shovel = StaticShovel { name: name.to_owned(), value: Value::Null, declarations: [Vec::new(), Vec::new()] };
    let mut value = Map::new();
    for (key, term) in named(settings)? {
        match key.as_str() {
            "source" | "sources" => end(&mut shovel, &mut value, 0, term)?,
            "destination" | "destinations" => end(&mut shovel, &mut value, 1, term)?,
            "ack_mode" => put(&mut value, "ack-mode", text(&key, term)?.replace('_', "-").into()),
            "reconnect_delay" => put(&mut value, "reconnect-delay", plain(term)),
            // Before there were several protocols these were beside the ends.
            "queue" | "prefetch_count" => setting(&mut shovel, &mut value, 0, &key, term)?,
            _ => setting(&mut shovel, &mut value, 1, &key, term)?,
        }
    }
    shovel.value = Value::Object(value);
    shovel.check()?;
    Ok(shovel)
}

fn end(shovel: &mut StaticShovel, value: &mut Map<String, Value>, end: usize, settings: &Term) -> Result<(), String> {
    named(settings)?.into_iter().try_for_each(|(key, term)| setting(shovel, value, end, &key, term))
}

/// Takes a setting of an end.
fn setting(
    shovel: &mut StaticShovel,
    value: &mut Map<String, Value>,
    end: usize,
    key: &str,
    term: &Term,
) -> Result<(), String> {
    let prefixed = |name: &str| format!("{}-{name}", ENDS[end]);
    match (end, key) {
        (_, "protocol") => put(value, &prefixed("protocol"), text(key, term)?.into()),
        (_, "uris" | "brokers" | "broker") => {
            let uris = match term {
                Term::List(uris) => uris.iter().map(|uri| text(key, uri)).collect::<Result<Vec<_>, _>>()?,
                uri => vec![text(key, uri)?],
            };
            put(value, &prefixed("uri"), json!(uris));
        }
        (_, "declarations") => {
            let Term::List(methods) = term else { return Err("declarations: expected a list".to_owned()) };
            shovel.declarations[end] = methods.iter().map(declaration).collect::<Result<_, _>>()?;
        }
        (0, "source_address") | (1, "target_address") => put(value, &prefixed("address"), text(key, term)?.into()),
        (0, "queue") => put(value, "src-queue", text(key, term)?.into()),
        (0, "prefetch_count") => put(value, "src-prefetch-count", plain(term)),
        (0, "delete_after") => put(value, "src-delete-after", plain(term)),
        (0, "consumer_args") => put(value, "src-consumer-args", Value::Object(topology_values(&table(term)?))),
        (
            1,
            "publish_properties"
            | "properties"
            | "application_properties"
            | "message_annotations"
            | "delivery_annotations",
        ) => {
            let properties = named(term)?.into_iter().map(|(name, term)| (name, plain(term)));
            put(value, &prefixed(&key.replace('_', "-")), Value::Object(properties.collect()));
        }
        (1, "publish_fields") => {
            for (field, term) in named(term)? {
                match field.as_str() {
                    "exchange" => put(value, "dest-exchange", text(&field, term)?.into()),
                    "routing_key" => put(value, "dest-exchange-key", text(&field, term)?.into()),
                    _ => return Err(format!("publish_fields: expected exchange or routing_key, not {field}")),
                }
            }
        }
        (1, "add_forward_headers") => put(value, "dest-add-forward-headers", plain(term)),
        (1, "add_timestamp_header") => put(value, "dest-add-timestamp-header", plain(term)),
        _ => return Err(format!("{key} is not a valid shovel {} setting", ["source", "destination"][end])),
    }
    Ok(())
}

fn put(value: &mut Map<String, Value>, key: &str, of: Value) {
    value.insert(key.to_owned(), of);
}

/// The pairs of a list. A name alone stands for `{name, true}`.
fn named(term: &Term) -> Result<Vec<(String, &Term)>, String> {
    const EXPECTED: &str = "expected a list of {name, value}";
    static TRUE: std::sync::LazyLock<Term> = std::sync::LazyLock::new(|| Term::Atom("true".to_owned()));
    let Term::List(items) = term else { return Err(EXPECTED.to_owned()) };
    let pairs = items.iter().map(|item| match item {
        Term::Tuple(_, parts) => match parts.as_slice() {
            [name, value] => scalar(name).map(|name| (name, value)),
            _ => None,
        },
        Term::Atom(name) => Some((name.clone(), &*TRUE)),
        _ => None,
    });
    pairs.map(|pair| pair.ok_or_else(|| EXPECTED.to_owned())).collect()
}

fn text(key: &str, term: &Term) -> Result<String, String> {
    match term {
        // An empty string is an empty list for Erlang.
        Term::List(items) if items.is_empty() => Ok(String::new()),
        term => scalar(term).ok_or_else(|| format!("{key}: expected a string")),
    }
}

/// A value as JSON has it.
fn plain(term: &Term) -> Value {
    match term {
        Term::Atom(word) if word == "true" || word == "false" => (word == "true").into(),
        Term::Atom(text) | Term::Text(text) => text.as_str().into(),
        Term::Integer(number) => (*number).into(),
        Term::Float(number) => (*number).into(),
        Term::List(items) | Term::Tuple(_, items) => items.iter().map(plain).collect(),
    }
}

fn topology_values(table: &FieldTable) -> Map<String, Value> {
    let value = |value: &AMQPValue| match value {
        AMQPValue::Boolean(it) => (*it).into(),
        AMQPValue::LongString(it) => String::from_utf8_lossy(it.as_bytes()).into_owned().into(),
        AMQPValue::LongLongInt(it) => (*it).into(),
        AMQPValue::LongInt(it) => (*it).into(),
        AMQPValue::ShortInt(it) => (*it).into(),
        AMQPValue::Double(it) => (*it).into(),
        _ => Value::Null,
    };
    table.inner().iter().map(|(name, it)| (name.to_string(), value(it))).collect()
}

/// `{'queue.declare', [{queue, <<"q">>}, durable]}`
fn declaration(term: &Term) -> Result<AMQPClass, String> {
    static NOTHING: Term = Term::List(Vec::new());
    let (method, settings) = match term {
        Term::Atom(method) => (method, &NOTHING),
        Term::Tuple(_, parts) => match parts.as_slice() {
            [Term::Atom(method), settings] => (method, settings),
            _ => return Err("declarations: expected {'queue.declare', [...]}".to_owned()),
        },
        _ => return Err("declarations: expected {'queue.declare', [...]}".to_owned()),
    };
    let mut fields = named(settings).map_err(|reason| format!("{method}: {reason}"))?;
    let mut take = |name: &str| {
        let place = fields.iter().position(|(field, _)| field == name)?;
        Some(fields.swap_remove(place).1)
    };
    let _ = (take("ticket"), take("nowait"));
    let arguments = take("arguments").map_or_else(|| Ok(FieldTable::default()), table)?;
    let mut name = |field: &str| {
        let name = take(field).map_or_else(|| Ok(String::new()), |term| text(field, term))?;
        amqp::short_string(&name).map_err(|error| format!("{field}: {error}"))
    };
    let class = match method.as_str() {
        "queue.declare" => {
            let queue = name("queue")?;
            let mut flag = |name: &str| take(name).is_some_and(|term| plain(term) == true);
            let (passive, durable) = (flag("passive"), flag("durable"));
            let (exclusive, auto_delete) = (flag("exclusive"), flag("auto_delete"));
            let declare = queue::Declare { queue, passive, durable, exclusive, auto_delete, nowait: false, arguments };
            AMQPClass::Queue(queue::AMQPMethod::Declare(declare))
        }
        "queue.bind" => {
            let (queue, exchange) = (name("queue")?, name("exchange")?);
            let bind = queue::Bind { queue, exchange, routing_key: name("routing_key")?, nowait: false, arguments };
            AMQPClass::Queue(queue::AMQPMethod::Bind(bind))
        }
        "queue.unbind" => {
            let (queue, exchange) = (name("queue")?, name("exchange")?);
            let unbind = queue::Unbind { queue, exchange, routing_key: name("routing_key")?, arguments };
            AMQPClass::Queue(queue::AMQPMethod::Unbind(unbind))
        }
        "exchange.declare" => {
            let exchange = name("exchange")?;
            let kind = Some(name("type")?).filter(|kind| !kind.as_str().is_empty()).unwrap_or_else(|| "direct".into());
            let mut flag = |name: &str| take(name).is_some_and(|term| plain(term) == true);
            let (passive, durable) = (flag("passive"), flag("durable"));
            let (auto_delete, internal) = (flag("auto_delete"), flag("internal"));
            let nowait = false;
            let declare =
                exchange::Declare { exchange, kind, passive, durable, auto_delete, internal, nowait, arguments };
            AMQPClass::Exchange(exchange::AMQPMethod::Declare(declare))
        }
        "exchange.bind" => {
            let (destination, source) = (name("destination")?, name("source")?);
            let routing_key = name("routing_key")?;
            let bind = exchange::Bind { destination, source, routing_key, nowait: false, arguments };
            AMQPClass::Exchange(exchange::AMQPMethod::Bind(bind))
        }
        "exchange.unbind" => {
            let (destination, source) = (name("destination")?, name("source")?);
            let routing_key = name("routing_key")?;
            let unbind = exchange::Unbind { destination, source, routing_key, nowait: false, arguments };
            AMQPClass::Exchange(exchange::AMQPMethod::Unbind(unbind))
        }
        _ => {
            return Err(format!(
                "declarations: {method} is not supported; use queue.declare, exchange.declare or a bind method"
            ));
        }
    };
    match fields.first() {
        None => Ok(class),
        Some((field, _)) => Err(format!("{method} has no field {field}")),
    }
}

/// `[{<<"x-message-ttl">>, long, 60000}]`
fn table(term: &Term) -> Result<FieldTable, String> {
    const EXPECTED: &str = "arguments: expected {<<\"name\">>, type, value}";
    let Term::List(items) = term else { return Err(EXPECTED.to_owned()) };
    let mut table = FieldTable::default();
    for item in items {
        let parts = if let Term::Tuple(_, parts) = item { parts.as_slice() } else { &[] };
        let [name, Term::Atom(kind), value] = parts else { return Err(EXPECTED.to_owned()) };
        let name = scalar(name).and_then(|name| amqp::short_string(&name).ok()).ok_or(EXPECTED)?;
        let value = typed(kind, value).ok_or_else(|| format!("argument {name}: the value is not of type {kind}"))?;
        table.insert(name, value);
    }
    Ok(table)
}

/// A value with its type, as RabbitMQ's Erlang client has it.
fn typed(kind: &str, term: &Term) -> Option<AMQPValue> {
    let number = || if let Term::Integer(number) = term { Some(*number) } else { None };
    Some(match kind {
        "longstr" | "binary" => AMQPValue::LongString(text("", term).ok()?.into()),
        "bool" => AMQPValue::Boolean(plain(term).as_bool()?),
        "long" => AMQPValue::LongLongInt(number()?),
        "signedint" => AMQPValue::LongInt(number()?.try_into().ok()?),
        "unsignedint" => AMQPValue::LongUInt(number()?.try_into().ok()?),
        "short" => AMQPValue::ShortInt(number()?.try_into().ok()?),
        "unsignedshort" => AMQPValue::ShortUInt(number()?.try_into().ok()?),
        "byte" => AMQPValue::ShortShortInt(number()?.try_into().ok()?),
        "unsignedbyte" => AMQPValue::ShortShortUInt(number()?.try_into().ok()?),
        "double" | "float" => AMQPValue::Double(plain(term).as_f64()?),
        "timestamp" => AMQPValue::Timestamp(number()?.try_into().ok()?),
        "void" => AMQPValue::Void,
        "table" => AMQPValue::FieldTable(table(term).ok()?),
        "array" => {
            let Term::List(items) = term else { return None };
            let item = |item: &Term| match item {
                Term::Tuple(_, parts) => match parts.as_slice() {
                    [Term::Atom(kind), value] => typed(kind, value),
                    _ => None,
                },
                _ => None,
            };
            AMQPValue::FieldArray(FieldArray::from(items.iter().map(item).collect::<Option<Vec<_>>>()?))
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::super::terms::parse_first;
    use super::*;

    fn shovels(source: &str) -> Result<Vec<StaticShovel>, (Option<usize>, String)> {
        read(&parse_first(source).expect("terms").0)
    }

    #[test]
    fn the_example_of_the_guide_is_understood() {
        let source = r#"[{my_first_shovel, [
            {source, [{protocol, amqp091}, {uris, ["amqp://fred:secret@host1.domain/my_vhost", "amqp://john:secret@host2.domain/my_vhost"]},
                {declarations, [
                    {'exchange.declare', [{exchange, <<"my_fanout">>}, {type, <<"fanout">>}, durable]},
                    {'queue.declare', [{arguments, [{<<"x-message-ttl">>, long, 60000}]}]},
                    {'queue.bind', [{exchange, <<"my_fanout">>}, {queue, <<>>}]}]},
                {queue, <<>>}, {prefetch_count, 10}, {consumer_args, [{<<"x-priority">>, short, 5}]}]},
            {destination, [{protocol, amqp091}, {uris, ["amqp://"]}, {declarations, [{'exchange.declare', [{exchange, <<"my_direct">>}]}]},
                {publish_properties, [{delivery_mode, 2}]}, {add_forward_headers, true},
                {publish_fields, [{exchange, <<"my_direct">>}, {routing_key, <<"from_shovel">>}]}]},
            {ack_mode, on_confirm}, {reconnect_delay, 5}]}]"#;
        let [shovel] = &shovels(source).expect("valid")[..] else { panic!("one") };
        let expected = json!({
            "src-protocol": "amqp091", "src-uri": ["amqp://fred:secret@host1.domain/my_vhost", "amqp://john:secret@host2.domain/my_vhost"],
            "src-queue": "", "src-prefetch-count": 10, "src-consumer-args": {"x-priority": 5},
            "dest-protocol": "amqp091", "dest-uri": ["amqp://"], "dest-publish-properties": {"delivery_mode": 2},
            "dest-add-forward-headers": true, "dest-exchange": "my_direct", "dest-exchange-key": "from_shovel",
            "ack-mode": "on-confirm", "reconnect-delay": 5,
        });
        assert_eq!((shovel.name.as_str(), &shovel.value), ("my_first_shovel", &expected));
        assert_eq!([shovel.declarations[0].len(), shovel.declarations[1].len()], [3, 1]);
        let AMQPClass::Exchange(exchange::AMQPMethod::Declare(declare)) = &shovel.declarations[0][0] else {
            panic!("it")
        };
        assert!(declare.durable && declare.kind.as_str() == "fanout" && !declare.nowait);
    }

    #[test]
    fn the_keys_of_old_releases_are_understood_too() {
        let source = r#"[{old, [{sources, [{broker, "amqp://a"}]}, {destinations, [{brokers, ["amqp://b"]}]}, {queue, <<"q">>},
            {ack_mode, no_ack}, {publish_fields, [{routing_key, <<"k">>}]}]}]"#;
        let shovels = shovels(source).expect("valid");
        let expected = json!({"src-uri": ["amqp://a"], "dest-uri": ["amqp://b"], "src-queue": "q", "ack-mode": "no-ack", "dest-exchange-key": "k"});
        assert_eq!(shovels[0].value, expected);
    }

    #[test]
    fn what_makes_no_sense_is_named_with_its_line() {
        let ends = r#"{source, [{uris, ["amqp://"]}, {queue, <<"q">>}]}, {destination, [{uris, ["amqp://"]}]}"#;
        for (more, reason) in [
            ("{ack_mode, sometimes}", "ack-mode should be one of"),
            ("{colour, red}", "colour is not a valid shovel"),
            ("{source, [{declarations, ['basic.publish']}]}", "basic.publish is not supported"),
            ("{source, [{declarations, [{'queue.declare', [{size, 5}]}]}]}", "queue.declare has no field size"),
            ("{source, [{protocol, amqp10}]}", "Key \"src-address\" not found"),
        ] {
            let (line, text) = shovels(&format!("[\n{{s, [{ends}, {more}]}}]")).expect_err(more);
            assert!(line == Some(2) && text.starts_with("shovel s: ") && text.contains(reason), "{text}");
        }
        assert!(shovels("[{s, []}]").is_err() && shovels("[s]").is_err() && shovels("s").is_err());
    }
}
