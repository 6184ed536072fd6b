//! Requests to the HTTP API, and imports of definitions.

use warrenmq_tests::http::base64;

use crate::Target;
use crate::exchange::exchange;
use crate::values::Kind::{Any, Exchange, Flag, List, Number, Queue, Record, Table, Text, Word};
use crate::values::{
    BINDING_ARGUMENTS, CONSUMER_ARGUMENTS, EXCHANGE_ARGUMENTS, EXCHANGE_TYPES, Generator, HEADERS, Kind,
    QUEUE_ARGUMENTS, QUEUE_TYPES, Schema, Value, escaped,
};

/// The user `guest` and the virtual host `/` are never changed, because the fuzzer connects with them.
const USER: Kind = Word(&["u0", "u1"]);
const OTHER_VHOST: Kind = Word(&["v0", "v1"]);
const PATTERN: Kind = Word(&[".*", "^q", "^x2", "(a|b)*c", "(?<=a)b", "{username}"]);
const NAME: Kind = Word(&["p0", "p1"]);
const VHOST: Kind = Word(&["/", "/", "/", "v0"]);
const TAGS: Kind = Word(&["management", "monitoring,policymaker", ""]);
/// URIs without a host, which connect to the node itself without a socket.
const URI: Kind = Word(&["amqp://", "amqp://", "amqp:///v0"]);

const POLICY_KEYS: Schema = &[
    ("message-ttl", Number),
    ("expires", Number),
    ("max-length", Number),
    ("max-length-bytes", Number),
    ("overflow", Word(&["drop-head", "reject-publish", "reject-publish-dlx"])),
    ("dead-letter-exchange", Exchange),
    ("dead-letter-routing-key", Queue),
    ("alternate-exchange", Exchange),
    ("delivery-limit", Number),
    ("consumer-timeout", Number),
    ("delayed-retry-min", Number),
    ("max-age", Word(&["1s", "4294967295Y"])),
    ("stream-filter-size-bytes", Number),
    ("federation-upstream", NAME),
    ("federation-upstream-pattern", PATTERN),
    ("ha-params", Any),
];
const PROPERTIES: Schema = &[
    ("headers", Table(HEADERS)),
    ("expiration", Text),
    ("priority", Number),
    ("delivery_mode", Number),
    ("timestamp", Number),
    ("reply_to", Text),
    ("message_id", Text),
];
const SHOVEL: Schema = &[
    ("src-uri", URI),
    ("src-queue", Word(&["q0", "q1"])),
    ("src-consumer-args", Table(CONSUMER_ARGUMENTS)),
    ("src-prefetch-count", Number),
    ("dest-uri", URI),
    ("dest-queue", Word(&["q2", "q3"])),
    ("dest-queue-args", Table(QUEUE_ARGUMENTS)),
    ("dest-add-forward-headers", Flag),
    ("reconnect-delay", Number),
];
const EXCHANGE_SHOVEL: Schema = &[
    ("src-uri", URI),
    ("src-exchange", Word(&["amq.topic"])),
    ("src-exchange-key", Text),
    ("src-delete-after", Number),
    ("dest-uri", URI),
    ("dest-exchange", Word(&["x0"])),
    ("dest-exchange-key", Text),
    ("dest-publish-properties", Table(PROPERTIES)),
];
const UPSTREAM: Schema = &[
    ("uri", Word(&["amqp:///v0"])),
    ("exchange", Exchange),
    ("queue", Queue),
    ("consumer-tag", Text),
    ("max-hops", Number),
    ("expires", Number),
    ("reconnect-delay", Number),
];
const FILTER: Schema = &[
    ("text", Text),
    ("header", Word(&["a", "a=1", "x-death"])),
    ("routing_key", Queue),
    ("after", Number),
    ("before", Text),
    ("reason", Text),
];
const QUERY: Schema = &[
    ("page", Number),
    ("page_size", Number),
    ("name", PATTERN),
    ("use_regex", Flag),
    ("sort", Word(&["name", "arguments", "message_stats.publish_details.rate"])),
    ("columns", Word(&["name,arguments.x-other", "."])),
    ("lengths_age", Number),
    ("lengths_incr", Number),
    ("msg_rates_age", Number),
    ("msg_rates_incr", Number),
    ("from", Number),
    ("count", Number),
    ("payload_bytes", Number),
    ("limit", Number),
    ("q", Text),
    ("text", Text),
    ("after", Number),
    ("download", Text),
];

const QUEUE: Schema = &[("durable", Flag), ("auto_delete", Flag), ("arguments", Table(QUEUE_ARGUMENTS))];
const EXCHANGE: Schema = &[("type", Word(EXCHANGE_TYPES)), ("durable", Flag), ("arguments", Table(EXCHANGE_ARGUMENTS))];
const BINDING: Schema = &[("routing_key", Text), ("arguments", Table(BINDING_ARGUMENTS))];
const POLICY: Schema = &[
    ("pattern", PATTERN),
    ("definition", Table(POLICY_KEYS)),
    ("priority", Number),
    ("apply-to", Word(&["all", "queues"])),
];
const PERMISSIONS: Schema = &[("configure", PATTERN), ("write", PATTERN), ("read", PATTERN), ("exchange", Exchange)];
const USER_FIELDS: Schema = &[("password", Text), ("tags", TAGS)];
const VHOST_FIELDS: Schema =
    &[("description", Text), ("tags", TAGS), ("default_queue_type", QUEUE_TYPES), ("tracing", Flag)];
const PUBLISH: Schema = &[
    ("routing_key", Queue),
    ("properties", Table(PROPERTIES)),
    ("payload", Text),
    ("payload_encoding", Word(&["string", "string", "base64"])),
];
const GET: Schema = &[
    ("count", Number),
    ("truncate", Number),
    ("encoding", Word(&["auto", "base64"])),
    ("ackmode", Word(&["ack_requeue_true", "ack_requeue_false", "reject_requeue_true", "reject_requeue_false"])),
];
const TO: Kind = Record(&[("exchange", Word(&["amq.default", "x0", "x1"])), ("routing_key", Queue)]);
const ACTION: Kind = Word(&["move", "copy", "delete", "return"]);

/// Method, path and fields of the body. A segment in braces is generated.
const REQUESTS: &[(&str, &str, Schema)] = &[
    ("PUT", "queues/{vhost}/{new-queue}", QUEUE),
    ("DELETE", "queues/{vhost}/{new-queue}", &[]),
    ("DELETE", "queues/{vhost}/{queue}/contents", &[]),
    ("POST", "queues/{vhost}/{queue}/get", GET),
    ("POST", "queues/{vhost}/{queue}/messages/actions", &[("action", ACTION), ("to", TO), ("filter", Table(FILTER))]),
    (
        "POST",
        "queues/{vhost}/{queue}/messages/actions",
        &[("action", ACTION), ("to", TO), ("sequences", List(&Number))],
    ),
    ("GET", "queues/{vhost}/{queue}/messages", &[]),
    ("GET", "queues/{vhost}/{queue}/messages", &[]),
    ("GET", "queues/{vhost}/{queue}", &[]),
    ("GET", "queues/quorum/{vhost}/{queue}/status", &[]),
    ("PUT", "exchanges/{vhost}/{new-exchange}", EXCHANGE),
    ("DELETE", "exchanges/{vhost}/{new-exchange}", &[]),
    ("GET", "exchanges/{vhost}/{exchange}", &[]),
    ("POST", "exchanges/{vhost}/{exchange}/publish", PUBLISH),
    ("POST", "exchanges/{vhost}/amq.default/publish", PUBLISH),
    ("POST", "bindings/{vhost}/e/{exchange}/q/{queue}", BINDING),
    ("POST", "bindings/{vhost}/e/{exchange}/e/{new-exchange}", BINDING),
    ("DELETE", "bindings/{vhost}/e/{exchange}/q/{queue}/{text}", &[]),
    ("PUT", "policies/{vhost}/{name}", POLICY),
    ("PUT", "operator-policies/{vhost}/{name}", POLICY),
    ("DELETE", "policies/{vhost}/{name}", &[]),
    ("PUT", "parameters/shovel/{vhost}/{name}", &[("value", Record(SHOVEL))]),
    ("PUT", "parameters/shovel/{vhost}/{name}", &[("value", Record(EXCHANGE_SHOVEL))]),
    ("PUT", "parameters/federation-upstream/%2F/{name}", &[("value", Record(UPSTREAM))]),
    ("DELETE", "parameters/{text}/{vhost}/{name}", &[]),
    ("DELETE", "shovels/vhost/{vhost}/{name}", &[]),
    ("PUT", "global-parameters/{name}", &[("value", Any)]),
    ("DELETE", "global-parameters/{name}", &[]),
    ("PUT", "cluster-name", &[("name", Text)]),
    ("PUT", "users/{user}", USER_FIELDS),
    ("PUT", "users/{user}", &[("password_hash", Text), ("tags", List(&TAGS))]),
    ("DELETE", "users/{user}", &[]),
    ("POST", "users/bulk-delete", &[("users", List(&USER))]),
    ("PUT", "user-limits/{user}/max-channels", &[("value", Number)]),
    ("PUT", "permissions/{vhost}/{user}", PERMISSIONS),
    ("PUT", "topic-permissions/{vhost}/{user}", PERMISSIONS),
    ("DELETE", "topic-permissions/{vhost}/{user}/{exchange}", &[]),
    ("DELETE", "permissions/{other-vhost}/{user}", &[]),
    ("PUT", "vhosts/{other-vhost}", VHOST_FIELDS),
    ("DELETE", "vhosts/{other-vhost}", &[]),
    ("PUT", "vhost-limits/{other-vhost}/max-queues", &[("value", Number)]),
    (
        "PUT",
        "stream/super-streams/{vhost}/{new-exchange}",
        &[("partitions", Word(&["1", "2", "0", "-1"])), ("arguments", Table(QUEUE_ARGUMENTS))],
    ),
    ("PUT", "stream/super-streams/{vhost}/{new-exchange}", &[("binding-keys", Text)]),
    ("DELETE", "stream/super-streams/{vhost}/{new-exchange}", &[]),
    ("DELETE", "connections/{text}", &[]),
    ("GET", "channels/{text}", &[]),
    ("GET", "health/checks/certificate-expiration/{number}/years", &[]),
    ("GET", "health/checks/port-listener/{number}", &[]),
    ("GET", "aliveness-test/{vhost}", &[]),
    ("GET", "{listing}", &[]),
    ("GET", "{listing}", &[]),
    ("GET", "{listing}", &[]),
];
const LISTINGS: &[&str] = &[
    "overview",
    "queues",
    "exchanges",
    "bindings",
    "nodes",
    "vhosts",
    "search",
    "problems",
    "shovels",
    "federation-links",
    "policies",
];

const DEFINITIONS: &[(&str, Schema, Schema)] = &[
    ("queues", &[("vhost", VHOST), ("name", Word(&["q2", "q3", "q4", "q5"]))], QUEUE),
    ("exchanges", &[("vhost", VHOST), ("name", Word(&["x2", "x3", "x4"]))], EXCHANGE),
    (
        "bindings",
        &[("vhost", VHOST), ("source", Exchange), ("destination", Queue), ("destination_type", Word(&["queue"]))],
        BINDING,
    ),
    ("policies", &[("vhost", VHOST), ("name", NAME)], POLICY),
    ("users", &[("name", USER), ("limits", Table(&[("max-connections", Number)]))], USER_FIELDS),
    (
        "vhosts",
        &[("name", OTHER_VHOST), ("metadata", Record(VHOST_FIELDS))],
        &[("limits", Table(&[("max-queues", Number)]))],
    ),
    ("permissions", &[("vhost", VHOST), ("user", USER)], PERMISSIONS),
    ("topic_permissions", &[("vhost", VHOST), ("user", USER)], PERMISSIONS),
    ("global_parameters", &[("name", NAME)], &[("value", Any)]),
    ("parameters", &[("vhost", VHOST), ("name", NAME), ("component", Word(&["shovel"]))], &[("value", Record(SHOVEL))]),
];

/// Generates the word that a placeholder in braces stands for. Other text is returned as it is.
pub(crate) fn fill(g: &mut Generator, placeholder: &str) -> String {
    let kind = match placeholder {
        "{new-queue}" => return g.new_queue(),
        "{new-exchange}" => return g.new_exchange(),
        "{listing}" => return g.pick(LISTINGS).to_owned(),
        // The fuzzer's own virtual host is the only text that is not safe here.
        "{other-vhost}" => return g.value(OTHER_VHOST).word().replace('/', "v0"),
        "{vhost}" => VHOST,
        "{queue}" => Queue,
        "{exchange}" => Exchange,
        "{user}" => USER,
        "{name}" => NAME,
        "{pattern}" => PATTERN,
        "{policy}" => Table(POLICY_KEYS),
        "{shovel}" => Record(SHOVEL),
        "{text}" => Text,
        "{number}" => Number,
        "{any}" => Any,
        literal => return literal.to_owned(),
    };
    g.value(kind).word()
}

/// Returns whether the status is 2xx.
fn send(target: &Target<'_>, method: &str, path: &str, body: &str) -> bool {
    let (login, length) = (base64("guest:guest"), body.len());
    let head =
        format!("host: x\r\nconnection: close\r\nauthorization: Basic {login}\r\ncontent-type: application/json");
    let request = format!("{method} /api/{path} HTTP/1.1\r\n{head}\r\ncontent-length: {length}\r\n\r\n{body}");
    exchange(target.http.address, request.as_bytes(), &[]).starts_with(b"HTTP/1.1 2")
}

pub(crate) fn run(g: &mut Generator, target: &Target<'_>) -> bool {
    let (method, path, fields) = g.pick(REQUESTS);
    let segment = |part: &str| if part.starts_with('{') { escaped(&fill(g, part)) } else { part.to_owned() };
    let path = path.split('/').map(segment).collect::<Vec<_>>().join("/");
    if method == "GET" {
        let query = [g.table(QUERY), g.table(QUERY)].concat();
        let query: Vec<_> =
            query.iter().map(|(name, value)| format!("{}={}", escaped(name), escaped(&value.word()))).collect();
        return send(target, method, &format!("{path}?{}", query.join("&")), "");
    }
    send(target, method, &path, &g.value(Record(fields)).json())
}

pub(crate) fn import(g: &mut Generator, target: &Target<'_>) -> bool {
    let sections = g.some(4, |g| {
        let (section, identity, fields) = g.pick(DEFINITIONS);
        (section.to_owned(), Value::List(g.some(3, |g| Value::Map([g.record(identity), g.record(fields)].concat()))))
    });
    send(target, "POST", g.pick(&["definitions", "definitions", "definitions/v0"]), &Value::Map(sections).json())
}
