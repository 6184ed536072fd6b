//! The management HTTP API: what tools and people see of a node on port 15672.

use std::net::TcpListener;

use serde_json::json;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{consume, queue_declare};
use warrenmq_tests::{Http, Node, Setup, Wire, eventually};

fn node() -> (Node, Http) {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    (node, http)
}

/// Users with these tags, each with its name as the password.
fn users(http: &Http, users: [(&str, &str); 3]) {
    for (name, tags) in users {
        http.done("PUT", &format!("/api/users/{name}"), &json!({"password": name, "tags": tags}).to_string());
    }
}

#[test]
fn only_users_with_a_tag_for_it_get_in_and_see_what_is_theirs() {
    let (_node, http) = node();
    let nobody = Http { login: None, ..http.clone() }.ask("GET", "/api/whoami", "");
    assert_eq!((nobody.status, nobody.body.as_str()), (401, ""));
    assert!(nobody.header("www-authenticate").is_some_and(|realm| realm.starts_with("basic")));
    let wrong = http.by("guest:wrong").ask("GET", "/api/whoami", "");
    assert_eq!((wrong.status, wrong.header("www-authenticate")), (401, None), "a browser asks by itself");
    users(&http, [("plain", ""), ("own", "management"), ("watcher", "monitoring")]);
    let plain = http.by("plain:plain").ask("GET", "/api/whoami", "");
    assert_eq!((plain.status, plain.reason()), (401, "Not management user".to_owned()));
    http.done("PUT", "/api/vhosts/v", "");
    http.done("PUT", "/api/permissions/v/own", r#"{"configure": "^own", "write": "", "read": ""}"#);
    let own = http.by("own:own");
    assert_eq!(own.get("/api/vhosts")[0]["name"], "v");
    assert_eq!(own.ask("GET", "/api/queues/%2F", "").status, 404, "what a user may not see is not there");
    assert_eq!(own.ask("GET", "/api/nodes", "").reason(), "Not monitor user");
    assert_eq!(own.ask("PUT", "/api/users/x", "{}").reason(), "Not administrator user");
    own.done("PUT", "/api/queues/v/own.q", "{}");
    assert_eq!(own.ask("PUT", "/api/queues/v/other", "{}").reason(), "Access refused.");
    let watcher = http.by("watcher:watcher");
    assert_eq!(watcher.get("/api/vhosts").as_array().map(Vec::len), Some(2));
    assert_eq!(watcher.ask("GET", "/api/users", "").status, 401);
}

#[test]
fn what_is_declared_over_http_is_there_for_clients_and_the_other_way_round() {
    let (node, http) = node();
    let mut client = Wire::open(&node);
    let queue = "/api/queues/%2F/a%2Fb%20%C3%BC";
    assert_eq!(http.ask("PUT", queue, r#"{"durable": true, "arguments": {"x-max-length": 10}}"#).status, 201);
    assert_eq!(http.ask("PUT", queue, r#"{"durable": "true", "arguments": {"x-max-length": 10}}"#).status, 204);
    let other = http.ask("PUT", queue, r#"{"durable": true}"#);
    assert_eq!(other.status, 400);
    assert!(other.reason().starts_with("inequivalent arg 'x-max-length' for queue 'a/b ü'"), "{other:?}");
    client.publish("", "a/b ü", "one");
    client.has_ready("a/b ü", 1);
    client.call(queue_declare("mine"));
    let listed = http.get("/api/queues?columns=name,messages,arguments");
    let expected = json!([
        {"name": "a/b ü", "messages": 1, "arguments": {"x-max-length": 10, "x-queue-type": "classic"}},
        {"name": "mine", "messages": 0, "arguments": {"x-queue-type": "classic"}},
    ]);
    assert_eq!(listed, expected);
    let full = http.ask("DELETE", &format!("{queue}?if-empty=true"), "");
    assert_eq!((full.status, full.reason()), (400, "queue 'a/b ü' in vhost '/' not empty".to_owned()));
    http.done("DELETE", queue, "");
    assert_eq!(http.ask("DELETE", queue, "").status, 404);
}

#[test]
fn bindings_are_found_again_by_the_name_they_were_given() {
    let (_node, http) = node();
    http.done("PUT", "/api/queues/%2F/q", "{}");
    let pair = "/api/bindings/%2F/e/amq.headers/q/q";
    for (key, arguments) in
        [("", json!({})), ("a/b ~%ü", json!({})), ("#", json!({"x-match": "any", "n": 1})), ("", json!({"n": 2}))]
    {
        let made = http.ask("POST", pair, &json!({"routing_key": key, "arguments": arguments}).to_string());
        assert_eq!(made.status, 201, "{made:?}");
        let binding = http.get(pair);
        let binding = binding
            .as_array()
            .expect("a list")
            .iter()
            .find(|one| one["routing_key"] == key && one["arguments"] == arguments);
        let name = binding.expect("it is listed")["properties_key"].as_str().expect("a name").replace('%', "%25");
        let one = http.get(&format!("{pair}/{name}"));
        assert_eq!((&one["routing_key"], &one["arguments"]), (&json!(key), &arguments));
        http.done("DELETE", &format!("{pair}/{name}"), "");
        assert_eq!(http.ask("DELETE", &format!("{pair}/{name}"), "").status, 404);
    }
}

#[test]
fn messages_are_published_and_got_in_all_ways() {
    let (node, http) = node();
    http.done("PUT", "/api/queues/%2F/q", "{}");
    let publish = |payload: &str, encoding: &str| {
        let message = json!({
            "routing_key": "q", "payload": payload, "payload_encoding": encoding,
            "properties": {"headers": {"<script>": [1, "ü"]}, "delivery_mode": 2},
        });
        http.ask("POST", "/api/exchanges/%2F/amq.default/publish", &message.to_string())
    };
    assert_eq!(publish("<b>ü</b>", "string").json(), json!({"routed": true}));
    assert_eq!(publish("/wD+", "base64").json(), json!({"routed": true}));
    assert_eq!(publish("%", "base64").status, 400);
    let get = |mode: &str, count: i64| {
        let wanted = json!({"count": count, "ackmode": mode, "encoding": "auto"}).to_string();
        let answer = http.ask("POST", "/api/queues/%2F/q/get", &wanted);
        assert_eq!(answer.status, 200, "{answer:?}");
        answer.json()
    };
    let both = get("ack_requeue_true", -1);
    assert_eq!(
        (&both[0]["payload"], &both[0]["message_count"], &both[0]["redelivered"]),
        (&json!("<b>ü</b>"), &json!(1), &json!(false))
    );
    assert_eq!(both[0]["properties"], json!({"headers": {"<script>": [1, "ü"]}, "delivery_mode": 2}));
    assert_eq!((&both[1]["payload"], &both[1]["payload_encoding"]), (&json!("/wD+"), &json!("base64")));
    Wire::open(&node).has_ready("q", 2);
    assert_eq!(get("reject_requeue_true", 1)[0]["redelivered"], true);
    assert_eq!(get("ack_requeue_false", 1)[0]["payload"], "<b>ü</b>");
    assert_eq!(get("reject_requeue_false", 5).as_array().map(Vec::len), Some(1));
    assert_eq!(get("ack_requeue_true", 1), json!([]));
    publish("x", "string");
    http.done("DELETE", "/api/queues/%2F/q/contents", "");
    Wire::open(&node).has_ready("q", 0);
}

#[test]
fn counts_and_connections_are_those_of_the_clients() {
    let (node, http) = node();
    let mut client = Wire::open(&node);
    client.call(queue_declare("q"));
    client.call(consume("q", "tag"));
    for body in ["a", "bc", "def"] {
        client.publish("", "q", body);
        client.delivery();
    }
    let queue = http.get("/api/queues/%2F/q");
    let stats = &queue["message_stats"];
    assert_eq!((&stats["publish"], &stats["deliver"], &stats["ack"]), (&json!(3), &json!(3), &json!(0)));
    assert_eq!((&queue["messages_unacknowledged"], &queue["message_bytes_unacknowledged"]), (&json!(3), &json!(6)));
    assert_eq!(queue["consumer_details"][0]["consumer_tag"], "tag");
    let channel = &http.get("/api/channels")[0];
    assert_eq!((&channel["message_stats"]["publish"], &channel["messages_unacknowledged"]), (&json!(3), &json!(3)));
    let overview = http.get("/api/overview");
    assert_eq!(
        (&overview["queue_totals"]["messages"], &overview["object_totals"]["connections"]),
        (&json!(3), &json!(1))
    );
    assert_eq!(overview["message_stats"]["deliver"], 3);
    let connection =
        http.get("/api/connections")[0]["name"].as_str().expect("a name").replace(' ', "%20").replace('>', "%3E");
    let closed =
        http.ask_with("DELETE", &format!("/api/connections/{connection}"), "x-reason: spring cleaning\r\n", "");
    assert_eq!(closed.status, 204);
    client.breaks_with(320, "CONNECTION_FORCED - spring cleaning", (0, 0));
    eventually("the connection is gone", || http.get("/api/connections") == json!([]));
}

#[test]
fn definitions_of_one_node_are_taken_by_another_and_by_other_virtual_hosts() {
    let (_one, http) = node();
    http.done("PUT", "/api/vhosts/v", r#"{"description": "d", "tags": "a,b"}"#);
    http.done("PUT", "/api/queues/v/q", r#"{"durable": true, "arguments": {"x-queue-type": "quorum"}}"#);
    http.done("PUT", "/api/exchanges/v/x", r#"{"type": "topic", "durable": true}"#);
    http.done("POST", "/api/bindings/v/e/x/q/q", r##"{"routing_key": "#"}"##);
    http.done("PUT", "/api/policies/v/p", r#"{"pattern": "^q", "definition": {"max-length": 3}}"#);
    let (_other, second) = node();
    second.done("POST", "/api/definitions", &http.get("/api/definitions").to_string());
    let parts = |http: &Http, vhost: &str| {
        let document = http.get(&format!("/api/definitions/{vhost}"));
        ["queues", "exchanges", "bindings", "policies"].map(|part| document[part].clone())
    };
    assert_eq!(parts(&second, "v"), parts(&http, "v"));
    second.done("PUT", "/api/vhosts/w", "");
    second.done("POST", "/api/definitions/w", &http.get("/api/definitions/v").to_string());
    assert_eq!(parts(&second, "w"), parts(&http, "v"));
    let bad = json!({"policies": [{"vhost": "v", "name": "p", "pattern": "[", "definition": {}}]}).to_string();
    assert_eq!(second.ask("POST", "/api/definitions", &bad).status, 400);
}

#[test]
fn requests_that_make_no_sense_are_refused_and_harm_nobody() {
    let (_node, http) = node();
    let nonsense: [&[u8]; 6] = [
        b"\0\xff\xfe\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET /api/queues/%ff%fe HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n",
        b"POST /api/definitions HTTP/1.1\r\nhost: x\r\ncontent-length: 99999999999999999999\r\n\r\n",
        b"PUT /api/vhosts/v HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\nauthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\nconnection: close\r\n\r\nzz\r\n",
        b"GET /api/whoami HTTP/1.1\r\nhost: x\r\nauthorization: Basic %%%\r\nconnection: close\r\n\r\n",
    ];
    for bytes in nonsense {
        let answer = http.raw(bytes);
        assert!(
            answer.is_empty() || answer.starts_with(b"HTTP/1.1 4") || answer.starts_with(b"HTTP/1.1 5"),
            "{bytes:?}: {answer:?}"
        );
    }
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    let too_large = format!("{{\"description\": \"{}\"}}", "x".repeat(10_000_000));
    let bodies = ["{", "[]", "5", r#""{}""#, r#"{"tags": 5}"#, deep.as_str(), too_large.as_str()];
    for body in bodies {
        assert_eq!(http.ask("PUT", "/api/vhosts/v", body).status, 400, "{}", &body[..body.len().min(40)]);
    }
    let deep = format!("{{\"arguments\": {{\"a\": {}1{}}}}}", "[".repeat(120), "]".repeat(120));
    assert_eq!(http.ask("PUT", "/api/queues/%2F/q", &deep).status, 400);
    assert_eq!(http.get("/api/vhosts").as_array().map(Vec::len), Some(1), "nothing was made");
    assert_eq!(http.get("/api/queues"), json!([]));
}

#[test]
fn health_checks_say_what_is_wrong() {
    let (node, http) = node();
    let nobody = Http { login: None, ..http.clone() };
    assert_eq!(nobody.get("/api/health/checks/ready-to-serve-clients"), json!({"status": "ok"}));
    let port = node.addr().port();
    assert_eq!(http.get(&format!("/api/health/checks/port-listener/{port}"))["status"], "ok");
    let missing = http.ask("GET", "/api/health/checks/port-listener/9", "");
    assert_eq!((missing.status, missing.json()["missing"].clone()), (503, json!(9)));
    node.ctl_ok(&["drain"]);
    assert_eq!(nobody.ask("GET", "/api/health/checks/ready-to-serve-clients", "").status, 503);
}

#[test]
fn the_api_is_where_the_configuration_says() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = taken.local_addr().expect("bound").port();
    let asked = format!("management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {port}\n");
    let refusal = Node::try_start(Setup::config(&asked)).err().expect("the port is taken");
    assert!(refusal.reason().contains("for the management HTTP API"), "{refusal:?}");
    let config = format!("{WITH_API}management.path_prefix = /mq/\nmanagement.cors.allow_origins.1 = https://a.test\n");
    let node = Node::start_with(&config);
    let http = Http::of(&node);
    assert_eq!(http.ask("GET", "/api/whoami", "").status, 404);
    let from = |site: &str| http.ask_with("GET", "/mq/api/whoami", &format!("origin: {site}\r\n"), "");
    assert_eq!(from("https://a.test").header("access-control-allow-origin"), Some("https://a.test"));
    assert_eq!(from("https://b.test").header("access-control-allow-origin"), None);
    // A node with any free port for AMQP has no API unless it is asked for.
    assert!(!Node::start().log().contains("management HTTP API address="));
}

/// On the default listener, `[::]`, it was `[::ffff:127.0.0.1]:PORT`, and tools did not find it by the name that they make.
#[test]
fn a_client_of_ipv4_has_that_address_in_its_name_on_a_listener_of_ipv6() {
    if TcpListener::bind("[::ffff:127.0.0.1]:0").is_err() {
        return warrenmq_tests::power::skipped("no IPv6");
    }
    let port = warrenmq_tests::cluster::free_address().port();
    let arguments = vec!["--listen".into(), format!("[::ffff:127.0.0.1]:{port}").into()];
    let node = Node::start_as(Setup { arguments, ..Setup::default() });
    let shovel = json!({"src-uri": format!("amqp://127.0.0.1:{port}"), "src-queue": "a", "dest-uri": "amqp://"});
    node.ctl_ok(&["set_parameter", "shovel", "client", &shovel.to_string()]);
    let is_named = |name: &str| name.starts_with("127.0.0.1:") && name.ends_with(&format!(" -> 127.0.0.1:{port}"));
    eventually("it is listed", || node.ctl_ok(&["list_connections", "name", "-s"]).lines().any(is_named));
}

#[test]
fn a_description_that_is_not_a_string_is_stored_as_text() {
    let (_node, http) = node();
    http.done("PUT", "/api/vhosts/v", r#"{"description": true}"#);
    assert_eq!(http.get("/api/vhosts/v")["description"], "true");
}
