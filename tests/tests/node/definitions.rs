//! Definitions: what RabbitMQ exported is imported, and what was exported is the same again.

use serde_json::{Value, json};
use warrenmq_tests::bytes::Options;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{exchange_declare, queue_bind, queue_declare};
use warrenmq_tests::{Http, Node, Wire, With};

/// As RabbitMQ 3.8 writes them (tags as text, limits as lists), with what later versions have, and a few things that are not there any more.
fn document() -> Value {
    json!({
        "rabbit_version": "3.8.9",
        "rabbitmq_version": "3.8.9",
        "users": [
            {
                // `test12` with the salt 908DC60A, from RabbitMQ's guide on passwords.
                "name": "old", "password_hash": "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR",
                "hashing_algorithm": "rabbit_password_hashing_sha256", "tags": "administrator,own"
            },
            {"name": "new", "password": "secret", "hashing_algorithm": "rabbit_password_hashing_sha256",
             "tags": ["monitoring"], "limits": {"max-channels": 7}},
            // Without the name of the hash function, with the tag of a time before tags, and with permissions.
            {"name": "older", "password_hash": "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR", "administrator": true,
             "permissions": {"v": {"configure": "^a", "write": "", "read": ""}}},
            {"name": "oldest", "password_hash": "kI3GChNpte2FApYFXScl+0dIluk=", "tags": ""}
        ],
        "vhosts": [
            {"name": "/"},
            {"name": "v", "limits": [{"name": "max-queues", "value": 20}],
             "metadata": {"description": "imported", "tags": ["a"], "default_queue_type": "quorum"}}
        ],
        "permissions": [
            {"user": "old", "vhost": "v", "configure": ".*", "write": ".*", "read": ".*"},
            {"user": "nobody", "vhost": "v", "configure": "", "write": "", "read": ""}
        ],
        "topic_permissions": [{"user": "old", "vhost": "v", "exchange": "amq.topic", "write": "^a", "read": ""}],
        "parameters": [
            {"vhost": "v", "component": "shovel", "name": "s", "value": {"src-protocol": "amqp10"}},
            {"vhost": "v", "component": "operator_policy", "name": "o",
             "value": {"pattern": ".*", "definition": [["max-length", 5]], "priority": 0, "apply-to": "queues"}}
        ],
        "global_parameters": [{"name": "cluster_name", "value": "c"}],
        "policies": [
            {"vhost": "v", "name": "ha", "pattern": "^q", "apply-to": "queues", "priority": 1,
             "definition": {"ha-mode": "all", "queue-mode": "lazy", "max-length": 9}}
        ],
        "queues": [
            {"name": "q1", "vhost": "v", "durable": true, "auto_delete": false, "arguments": {"x-max-length": 10}},
            {"name": "q2", "vhost": "v", "type": "quorum", "durable": true, "auto_delete": false,
             "arguments": {"x-queue-type": "quorum"}},
            {"name": "bad", "vhost": "v", "durable": true, "auto_delete": false, "arguments": {"x-expires": 0}}
        ],
        "exchanges": [
            {"name": "x", "vhost": "v", "type": "topic", "durable": true, "auto_delete": false, "internal": false,
             "arguments": {"alternate-exchange": "amq.fanout"}}
        ],
        "bindings": [
            {"source": "x", "vhost": "v", "destination": "q1", "destination_type": "queue", "routing_key": "a.#",
             "arguments": {"n": 1}},
            {"source": "x", "vhost": "v", "destination": "amq.direct", "destination_type": "exchange",
             "routing_key": "b", "arguments": {}},
            {"source": "x", "vhost": "v", "destination": "missing", "destination_type": "queue", "routing_key": "",
             "arguments": {}}
        ]
    })
}

const OLD: Options =
    Options { user: "old", password: "test12", vhost: "v", capabilities: &[], tune: |tune| tune.heartbeat = 0 };

/// What of the document is there.
fn is_imported(node: &Node) {
    let mut c = Wire::open_with(node, &OLD);
    c.publish("x", "a.1", "routed");
    c.has_ready("q1", 1);
    let users = node.ctl_ok(&["list_users"]);
    assert!(users.contains("old\t[administrator, own]\n") && users.contains("new\t[monitoring]\n"), "{users}");
    assert!(users.contains("older\t[administrator]\n"), "{users}");
    for user in ["older", "oldest"] {
        node.ctl_ok(&["authenticate_user", user, "test12"]);
    }
    assert_eq!(node.ctl_ok(&["list_user_permissions", "older", "-s"]), "v\t^a\t\t\n");
    let vhosts = node.ctl_ok(&["list_vhosts", "name", "description", "tags", "default_queue_type", "-s"]);
    assert!(vhosts.contains("v\timported\t[a]\tquorum\n"), "{vhosts}");
    assert_eq!(node.ctl_ok(&["list_vhost_limits"]), "\n");
    assert_eq!(node.ctl_ok(&["list_vhost_limits", "-p", "v"]), "{\"max-queues\":20}\n");
    assert_eq!(node.ctl_ok(&["list_user_limits", "--user", "new"]), "{\"max-channels\":7}\n");
    let queues = node.ctl_ok(&["list_queues", "-p", "v", "name", "type", "policy", "operator_policy", "-s"]);
    let mut queues: Vec<&str> = queues.lines().collect();
    queues.sort_unstable();
    assert_eq!(queues, ["q1\tclassic\tha\to", "q2\tquorum\t\to"], "quorum queues do not support ha-mode");
    assert_eq!(node.ctl_ok(&["list_topic_permissions", "-p", "v", "-s"]), "old\tamq.topic\t^a\t\n");
    assert_eq!(node.ctl_ok(&["list_global_parameters", "-s"]), "cluster_name\t\"c\"\n");
}

#[test]
fn definitions_are_imported_but_for_what_cannot_be() {
    let mut node = Node::start();
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("definitions.json");
    std::fs::write(&file, format!("\u{FEFF}{}", document())).expect("written");
    let (code, text) = node.ctl_fails(&["import_definitions", file.to_str().expect("text")]);
    assert_eq!(code, 69);
    assert!(text.starts_with("Error:\n3 items were not imported:\n"), "{text}");
    for part in ["permissions 'nobody' in vhost 'v'", "queues 'bad' in vhost 'v'", "bindings 'missing' in vhost 'v'"] {
        assert!(text.contains(part), "{part} is named in {text}");
    }
    is_imported(&node);
    node.restart();
    is_imported_after_restart(&node);
}

/// As [`is_imported`], without a message.
fn is_imported_after_restart(node: &Node) {
    let bindings = node.ctl_ok(&["list_bindings", "-p", "v", "-s"]);
    assert!(bindings.contains("x\texchange\tq1\tqueue\ta.#\t[{\"n\",1}]\n"), "{bindings}");
    assert!(bindings.contains("x\texchange\tamq.direct\texchange\tb\t[]\n"), "{bindings}");
    Wire::open_with(node, &OLD);
}

#[test]
fn exported_definitions_make_the_same_node() {
    let (first, second) = (Node::start(), Node::start());
    let mut c = Wire::open(&first);
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(queue_declare("passing"));
    c.call(queue_declare("mine").with(|m| m.exclusive = true));
    c.call(exchange_declare("x", "fanout").with(|m| m.durable = true));
    c.call(queue_bind("q", "x", "k"));
    first.ctl_ok(&["add_user", "u", "p"]);
    first.ctl_ok(&["set_policy", "p", "^q", r#"{"max-length":3}"#]);
    first.ctl_ok(&["set_vhost_limits", r#"{"max-queues":9}"#]);
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("definitions.json");
    let path = file.to_str().expect("text");
    first.ctl_ok(&["export_definitions", path]);
    let exported: Value = serde_json::from_slice(&std::fs::read(&file).expect("written")).expect("JSON");
    let names: Vec<&str> =
        exported["queues"].as_array().expect("a list").iter().filter_map(|queue| queue["name"].as_str()).collect();
    assert!(names.contains(&"q") && names.contains(&"passing") && !names.contains(&"mine"), "{names:?}");
    second.ctl_ok(&["import_definitions", path]);
    second.ctl_ok(&["import_definitions", path]);
    let mut again: Value = serde_json::from_str(&second.ctl_ok(&["export_definitions", "-"])).expect("JSON");
    let mut exported = exported;
    for document in [&mut exported, &mut again] {
        document["queues"].as_array_mut().expect("a list").sort_by_key(|queue| queue["name"].to_string());
    }
    assert_eq!(again, exported);
}

#[test]
fn definitions_of_the_configuration_come_in_place_of_the_default_user() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("definitions.json");
    std::fs::write(&file, document().to_string()).expect("written");
    let mut node = Node::start_with(&format!("load_definitions = {}\n", file.display()));
    is_imported(&node);
    assert!(!node.ctl_ok(&["list_users"]).contains("guest"));
    node.restart();
    is_imported_after_restart(&node);
}

/// As the management page of RabbitMQ exports one virtual host.
#[test]
fn items_without_a_virtual_host_go_into_the_default_one() {
    let node = Node::start();
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("definitions.json");
    let document = json!({
        "queues": [{"name": "downloads", "durable": true, "auto_delete": false, "arguments": {}}],
        "exchanges": [{"name": "media", "type": "topic", "durable": true, "auto_delete": false, "arguments": {}}],
        "bindings": [{"source": "media", "destination": "downloads", "destination_type": "queue", "routing_key": "d.#"}]
    });
    std::fs::write(&file, document.to_string()).expect("written");
    node.ctl_ok(&["import_definitions", file.to_str().expect("text")]);
    let mut c = Wire::open(&node);
    c.publish("media", "d.1", "here");
    c.has_ready("downloads", 1);
}

#[test]
fn what_is_no_document_changes_nothing() {
    let node = Node::start();
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("definitions.json");
    for bad in ["[]", "{\"users\": 3}", "{", &"[".repeat(100_000)] {
        std::fs::write(&file, bad).expect("written");
        let (code, text) = node.ctl_fails(&["import_definitions", file.to_str().expect("text")]);
        assert!(code == 65 && text.contains("invalid definitions"), "{text}");
    }
    assert_eq!(node.ctl_fails(&["import_definitions", "/nowhere/x.json"]).0, 65);
}

/// RabbitMQ exports the bindings of internal exchanges, but not these.
#[test]
fn bindings_of_exchanges_that_are_not_there_are_left_out() {
    let node = Node::start();
    let file = node.directory().join("definitions.json");
    let binding = r#"{"source": "inner", "vhost": "/", "destination": "amq.topic", "destination_type": "exchange", "routing_key": "", "arguments": {}}"#;
    std::fs::write(&file, format!("{{\"bindings\": [{binding}]}}")).expect("written");
    node.ctl_ok(&["import_definitions", file.to_str().expect("text")]);
}

fn import(node: &Node, document: &Value) {
    Http::of(node).done("POST", "/api/definitions", &document.to_string());
}

#[test]
fn an_imported_queue_lists_the_arguments_that_it_had_on_the_source() {
    let (mut node, copy) = (Node::start_with(WITH_API), Node::start_with(WITH_API));
    let typed = json!({"x-queue-type": "classic"});
    let queues = json!([{"name": "plain", "arguments": {}}, {"name": "typed", "arguments": typed}]);
    import(&node, &json!({"rabbit_version": "3.10.8", "queues": queues}));
    import(&node, &json!({"queues": [{"name": "new"}]}));
    node.terminate();
    node.wait();
    node.restart();
    import(&copy, &Http::of(&node).get("/api/definitions"));
    for http in [&node, &copy].map(Http::of) {
        let arguments = |name: &str| http.get(&format!("/api/queues/%2F/{name}"))["arguments"].clone();
        assert_eq!(["plain", "typed", "new"].map(arguments), [json!({}), typed.clone(), typed.clone()]);
    }
}

#[test]
fn an_imported_queue_gets_the_default_type_if_that_type_accepts_it() {
    let node = Node::start_with(&format!("{WITH_API}default_queue_type = quorum\n"));
    import(&node, &json!({"vhosts": [{"name": "v", "metadata": {"default_queue_type": "classic"}}]}));
    assert_eq!(node.ctl_ok(&["list_vhosts", "-s", "name", "default_queue_type"]), "/\tquorum\nv\tclassic\n");
    let limited = json!({"x-delivery-limit": 3});
    for (version, queue, kind) in [
        ("4.3.0", json!({"name": "plain"}), "quorum"),
        ("4.3.0", json!({"name": "limited", "arguments": limited}), "quorum"),
        ("4.3.0", json!({"name": "other", "vhost": "v"}), "classic"),
        ("4.3.0", json!({"name": "temporary", "auto_delete": true}), "classic"),
        ("4.3.0", json!({"name": "exported", "type": "classic"}), "classic"),
        ("3.10.8", json!({"name": "old"}), "classic"),
        ("3.10.8", json!({"name": "edited", "arguments": limited}), "quorum"),
    ] {
        import(&node, &json!({"rabbit_version": version, "queues": [queue]}));
        let (vhost, name) = (queue["vhost"].as_str().unwrap_or("%2F"), queue["name"].as_str().expect("a name"));
        assert_eq!(Http::of(&node).get(&format!("/api/queues/{vhost}/{name}"))["type"], kind, "{name}");
    }
}

#[test]
fn an_import_keeps_the_protection_tags_and_limits_that_it_omits() {
    let node = Node::start_with(WITH_API);
    let vhosts = |is_protected: bool| json!([{"name": "v", "metadata": {"protected_from_deletion": is_protected}}]);
    let user = json!({"name": "u", "tags": ["protected"], "limits": {"max-connections": 1}});
    import(&node, &json!({"vhosts": vhosts(true), "users": [user]}));
    import(&node, &json!({"vhosts": [{"name": "v"}], "users": [{"name": "u", "limits": {"max-channels": 2}}]}));
    assert!(node.ctl_fails(&["delete_vhost", "v"]).1.contains("protected"));
    let user = Http::of(&node).get("/api/users/u");
    assert_eq!(user["tags"], json!(["protected"]));
    assert_eq!(user["limits"], json!({"max-connections": 1, "max-channels": 2}));
    import(&node, &json!({"vhosts": vhosts(false)}));
    node.ctl_ok(&["delete_vhost", "v"]);
}

#[test]
fn a_sha512_hash_without_its_algorithm_works_through_every_interface() {
    const HASH: &str = "c2FsdPag9wkKIC5LCZbCc/EFFTlYm3n4cZgXJZNxqVzUrXGfZvnfclvoe/oEeRUwp3tDktmGTHu7xqqYqziRkVmy3xo=";
    let node = Node::start_with(&format!("{WITH_API}password_hashing_module = rabbit_password_hashing_sha512\n"));
    node.ctl_ok(&["add_user", "cli", HASH, "--pre-hashed-password"]);
    Http::of(&node).done("PUT", "/api/users/http", &json!({"password_hash": HASH, "tags": ""}).to_string());
    import(&node, &json!({"users": [{"name": "import", "password_hash": HASH, "tags": ""}]}));
    for user in ["cli", "http", "import"] {
        node.ctl_ok(&["authenticate_user", user, "test12"]);
    }
}

/// Imports a topic permission for `guest`, and returns whether the node accepted it.
fn import_topic_permission(http: &Http, write: &Value) -> bool {
    let item = json!({"user": "guest", "vhost": "/", "exchange": "amq.topic", "write": write, "read": ".*"});
    http.ask("POST", "/api/definitions", &json!({"topic_permissions": [item]}).to_string()).status != 400
}

fn can_publish(http: &Http, key: &str) -> bool {
    let message = json!({"properties": {}, "routing_key": key, "payload": "", "payload_encoding": "string"});
    http.ask("POST", "/api/exchanges/%2F/amq.topic/publish", &message.to_string()).status == 200
}

#[test]
fn a_refused_topic_permission_does_not_leave_the_user_unrestricted() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    for invalid in [json!("*.own"), json!("a".repeat(5000)), Value::Null] {
        assert!(can_publish(&http, "other"));
        assert!(!import_topic_permission(&http, &invalid));
        assert!(!can_publish(&http, "other") && !can_publish(&http, ""));
        assert!(import_topic_permission(&http, &json!("^own")));
        assert!(!import_topic_permission(&http, &invalid));
        assert!(can_publish(&http, "own") && !can_publish(&http, "other"), "the stored permission stays");
        node.ctl_ok(&["clear_topic_permissions", "guest"]);
    }
}

#[test]
fn a_hyphen_after_a_character_type_is_a_literal() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    for (pattern, allowed, denied) in [(r"^[\w-.]+$", "a-b.c", "a/b"), (r"^[\d-z]+$", "1-z", "a")] {
        assert!(import_topic_permission(&http, &json!(pattern)), "{pattern}");
        assert!(can_publish(&http, allowed) && !can_publish(&http, denied), "{pattern}");
    }
}

#[test]
fn an_import_drops_no_message_that_its_complete_policies_keep() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    for queue in ["exempt", "expiring"] {
        c.call(queue_declare(queue).with(|m| m.durable = true));
        for _ in 0..5 {
            c.publish("", queue, "body");
        }
        c.has_ready(queue, 5);
    }
    let file = node.directory().join("definitions.json");
    let import = |document: Value| {
        std::fs::write(&file, document.to_string()).expect("written");
        node.ctl_ok(&["import_definitions", file.to_str().expect("text")]);
    };
    let policy = |name: &str, pattern: &str, priority: u8, keys: Value| {
        let mut policy = json!({"name": name, "pattern": pattern, "priority": priority});
        policy["definition"] = keys;
        policy
    };
    let limit = |name: &str, pattern, priority, max: u8| policy(name, pattern, priority, json!({"max-length": max}));
    let with_filler = |first: Value, last: Value| {
        let filler = (0..20).map(|number| limit(&format!("other{number}"), "^other", 4, 1));
        Vec::from_iter([first].into_iter().chain(filler).chain([last]))
    };
    let mut policies = with_filler(limit("all", "^ex", 0, 1), limit("exemption", "^exempt", 5, 100));
    policies.insert(0, policy("park", "^expiring", 5, json!({"message-ttl": 1, "dead-letter-exchange": "dlx"})));
    import(json!({
        "policies": policies,
        "queues": [{"name": "parked"}],
        "exchanges": [{"name": "dlx", "type": "fanout"}],
        "bindings": [{"source": "dlx", "destination": "parked", "destination_type": "queue"}]
    }));
    c.has_ready("parked", 5);
    // A policy of lower priority takes over from the overwritten exemption.
    import(json!({"policies": with_filler(limit("exemption", "^other", 5, 100), limit("new", "^exempt", 3, 100))}));
    c.has_ready("exempt", 5);

    // Two exemptions swap their queues, so either step exposes one queue to the general limit.
    c.call(queue_declare("extra").with(|m| m.durable = true));
    import(json!({"policies": [limit("exemption", "^extra", 5, 100)]}));
    let swapped = with_filler(limit("new", "^extra", 3, 100), limit("exemption", "^exempt", 5, 100));
    std::fs::write(&file, json!({"policies": swapped}).to_string()).expect("written");
    let refused = node.ctl(&["import_definitions", file.to_str().expect("text")]);
    assert!(format!("{refused:?}").contains("in every order"), "{refused:?}");
    assert_eq!(c.ready("exempt"), 5);
}

#[test]
fn an_import_does_not_expose_a_queue_to_a_limit_that_rejects_messages() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    for (name, priority) in [("one", "1"), ("two", "2")] {
        c.call(queue_declare(name).with(|m| m.durable = true));
        node.ctl_ok(&["set_policy", "--priority", priority, name, name, r#"{"max-length":100}"#]);
    }
    node.ctl_ok(&["set_policy", "all", ".*", r#"{"max-length":1,"overflow":"reject-publish"}"#]);
    let exemption = |name: &str, pattern: &str| json!({"name": name, "pattern": pattern, "priority": 1, "definition": {"max-length": 100}});
    let file = node.directory().join("definitions.json");
    let swapped = json!({"policies": [exemption("one", "two"), exemption("two", "one")]});
    std::fs::write(&file, swapped.to_string()).expect("written");
    let refused = node.ctl(&["import_definitions", file.to_str().expect("text")]);
    assert!(format!("{refused:?}").contains("in every order"), "{refused:?}");
}

#[test]
fn an_import_sets_no_limit_whose_exemption_may_be_the_invalid_policy() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.call(queue_declare("exempt").with(|m| m.durable = true));
    c.publish("", "exempt", "first").publish("", "exempt", "second").has_ready("exempt", 2);
    let document = json!({"policies": [
        {"name": "all", "pattern": ".*", "definition": {"max-length": 1}},
        {"name": "exemption", "pattern": "^exempt", "priority": 1, "definition": {"misspelled": 100}}
    ]});
    let file = node.directory().join("definitions.json");
    std::fs::write(&file, document.to_string()).expect("written");
    let refused = node.ctl(&["import_definitions", file.to_str().expect("text")]);
    assert!(format!("{refused:?}").contains("Correct any invalid policy"), "{refused:?}");
    assert_eq!(c.ready("exempt"), 2);
}

#[test]
fn the_limits_of_a_virtual_host_are_exported_as_an_object() {
    let node = Node::start();
    let limits = || {
        let document: serde_json::Value = serde_json::from_str(&node.ctl_ok(&["export_definitions", "-"])).unwrap();
        document["vhosts"][0]["limits"].clone()
    };
    assert_eq!(limits(), json!({}));
    node.ctl_ok(&["set_vhost_limits", r#"{"max-queues": 3}"#]);
    assert_eq!(limits(), json!({"max-queues": 3}));
}
