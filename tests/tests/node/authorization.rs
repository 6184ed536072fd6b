//! Authorization of the HTTP API, message actions and shovels, for internal and external users.

use amq_protocol::protocol::basic;
use serde_json::{Value, json};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{connection_open, exchange_declare, queue_bind, queue_declare, table, text};
use warrenmq_tests::{Http, Node, Options, WebServer, Wire, With, eventually};

use crate::auth_http;
use crate::auth_oauth2::{ALL, HOUR, Issuer, bearer};

const EVERYTHING: [&str; 3] = [".*"; 3];
const INTERNAL_TOO: &str = "auth_backends.2 = internal\n";

/// Creates a user with configure, write and read patterns in one virtual host, or with no permissions.
fn user(http: &Http, name: &str, tags: &str, permissions: Option<(&str, [&str; 3])>) -> Http {
    http.done("PUT", &format!("/api/users/{name}"), &json!({"password": "p", "tags": tags}).to_string());
    if let Some((vhost, [configure, write, read])) = permissions {
        let patterns = json!({"configure": configure, "write": write, "read": read});
        http.done("PUT", &format!("/api/permissions/{vhost}/{name}"), &patterns.to_string());
    }
    http.by(&format!("{name}:p"))
}

/// The route table as the API reference shows it: method, path, tag and virtual host permission.
fn routes(http: &Http) -> Vec<[String; 4]> {
    let page = http.ask("GET", "/api/index.html", "").body;
    let rows = page.lines().filter_map(|line| line.strip_prefix("<tr><td>")?.strip_suffix("</td></tr>"));
    rows.map(|row| row.split("</td><td>").map(str::to_owned).collect::<Vec<_>>().try_into().expect("4 cells")).collect()
}

#[test]
fn every_route_refuses_users_without_its_tag_or_its_virtual_host_permission() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    http.done("PUT", "/api/queues/%2F/it", "{}");
    let tags = ["", "management", "policymaker", "monitoring"];
    let insiders = tags.map(|tag| (tag, user(&http, &format!("in-{tag}"), tag, Some(("%2F", EVERYTHING)))));
    let outsider = user(&http, "outsider", "policymaker", None);
    let monitor = user(&http, "monitor", "monitoring", None);
    let administrator = user(&http, "administrator", "administrator", None);
    let powerless = user(&http, "powerless", "administrator", Some(("%2F", [""; 3])));
    let routes = routes(&http);
    assert!(routes.len() > 150, "{routes:?}");
    for [method, route, tag, permission] in routes.iter().filter(|[_, _, tag, _]| tag != "none") {
        let segment = |segment| match segment {
            "{vhost}" => "%2F",
            parameter if parameter.starts_with('{') => "it",
            fixed => fixed,
        };
        let path = route.split('/').map(segment).collect::<Vec<_>>().join("/");
        let refuses = |client: &Http, status: u16, error: &str| {
            let answer = client.ask(method, &path, "{}");
            let is_refused = answer.status == status && answer.body.contains(error);
            assert!(is_refused, "{method} {route} as {:?}: {answer:?}", client.login);
        };
        refuses(&Http { login: None, ..http.clone() }, 401, "");
        for (_, client) in insiders.iter().filter(|(own, _)| own.is_empty() || (tag != "management" && own != tag)) {
            refuses(client, 401, "not_authorised");
        }
        // The error of a hidden virtual host differs from that of a missing object.
        let hidden = r#"{"error":"not_found","reason":"Not Found"}"#;
        if route.contains("{vhost}") && ["management", "policymaker"].contains(&tag.as_str()) {
            refuses(&outsider, 404, hidden);
        }
        let exempts_monitors = permission.contains("monitoring");
        if route.contains("{vhost}") && ["management", "monitoring"].contains(&tag.as_str()) && !exempts_monitors {
            refuses(&monitor, 404, hidden);
        }
        match permission.as_str() {
            "access" => refuses(&administrator, 404, hidden),
            "configure on the queue" | "read on the queue" | "read on the exchange" => {
                [&administrator, &powerless].iter().for_each(|client| refuses(client, 401, "refused"))
            }
            "as for the AMQP operation" => assert!(administrator.ask(method, &path, "{}").status >= 400, "{route}"),
            _ => {}
        }
    }
}

#[test]
fn shovels_and_federation_links_are_changed_by_policymakers_of_their_virtual_host() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    http.done("PUT", "/api/vhosts/other", "");
    let shovel = json!({"value": {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}});
    http.done("PUT", "/api/parameters/shovel/%2F/s", &shovel.to_string());
    http.done("PUT", "/api/parameters/federation-upstream/%2F/up", r#"{"value": {"uri": "amqp:///other"}}"#);
    http.done(
        "PUT",
        "/api/policies/%2F/p",
        r#"{"pattern": "^amq.fanout$", "definition": {"federation-upstream": "up"}}"#,
    );
    eventually("both are listed", || {
        http.get("/api/federation-links") != json!([]) && http.get("/api/shovels") != json!([])
    });
    let monitor = user(&http, "monitor", "monitoring", Some(("other", EVERYTHING)));
    for listing in ["shovels", "shovels/%2F", "federation-links", "federation-links/%2F", "search?q=amq.fanout"] {
        assert!(!monitor.get(&format!("/api/{listing}")).to_string().contains(r#""vhost":"/""#), "{listing}");
    }
    let id = http.get("/api/federation-links")[0]["id"].as_str().expect("an id").to_owned();
    let restart = |vhost: &str| format!("/api/federation-links/vhost/{vhost}/{id}/any/restart");
    let stranger = user(&http, "stranger", "policymaker", Some(("other", EVERYTHING)));
    assert_eq!(stranger.ask("DELETE", &restart("other"), "").status, 404);
    let owner = user(&http, "owner", "policymaker", Some(("%2F", EVERYTHING)));
    owner.done("DELETE", &restart("%2F"), "");
    owner.done("DELETE", "/api/shovels/vhost/%2F/s", "");
}

#[test]
fn the_examples_of_a_dry_run_need_the_read_permission() {
    let node = Node::start_with(WITH_API);
    let (http, mut client) = (Http::of(&node), Wire::open(&node));
    client.call(queue_declare("q"));
    client.publish("", "q", "card 4111").has_ready("q", 1);
    http.ask("POST", "/api/queues/%2F/q/messages/actions", r#"{"action": "delete", "filter": {}, "dry_run": true}"#);
    let reader = user(&http, "reader", "monitoring", Some(("%2F", ["", "", "^q$"])));
    eventually("a reader sees the payload", || reader.get("/api/message-actions").to_string().contains("4111"));
    let writer = user(&http, "writer", "administrator", Some(("%2F", [".*", ".*", ""])));
    let listed = writer.get("/api/message-actions");
    let single = writer.get(&format!("/api/message-actions/{}", listed[0]["id"].as_str().expect("an id")));
    assert!(!format!("{listed}{single}").contains("4111"), "{listed}{single}");
}

#[test]
fn only_an_administrator_browses_or_pauses_an_exclusive_queue() {
    let node = Node::start_with(WITH_API);
    let (http, mut owner) = (Http::of(&node), Wire::open(&node));
    owner.call(queue_declare("x").with(|m| m.exclusive = true));
    owner.publish("", "x", "private").has_ready("x", 1);
    let other = user(&http, "other", "monitoring", Some(("%2F", EVERYTHING)));
    let dry_run = r#"{"action": "delete", "filter": {}, "dry_run": true}"#;
    for (method, route, body) in [
        ("GET", "messages", ""),
        ("POST", "messages/actions", dry_run),
        ("PUT", "pause", ""),
        ("PUT", "resume", ""),
        ("GET", "groups", ""),
    ] {
        let path = format!("/api/queues/%2F/x/{route}");
        let answer = other.ask(method, &path, body);
        assert!(answer.status == 400 && answer.body.contains("is exclusive"), "{route}: {answer:?}");
        assert!(!http.ask(method, &path, body).body.contains("is exclusive"), "{route}");
    }
    eventually("the dry run has its example", || http.get("/api/message-actions").to_string().contains("private"));
    assert!(!other.get("/api/message-actions").to_string().contains("private"));
}

#[test]
fn a_login_ends_with_its_user_but_not_with_a_password_change() {
    let node = Node::start_with(WITH_API);
    let (http, options) = (Http::of(&node), Options { user: "u", password: "p", ..Options::default() });
    let create = || user(&http, "u", "", Some(("%2F", EVERYTHING)));
    create();
    let [mut changed, mut deleted] = [(); 2].map(|()| Wire::tuned(&node, &options));
    http.done("PUT", "/api/users/u", r#"{"password": "new", "tags": ""}"#);
    changed.call_on(0, connection_open("/"));
    http.done("DELETE", "/api/users/u", "");
    create();
    deleted.send_on(0, connection_open("/"));
    deleted.breaks_with(530, "NOT_ALLOWED - access to vhost '/' refused for user 'u'", (10, 40));
}

#[test]
fn a_returned_message_needs_the_topic_permission_of_its_original_routing_key() {
    let node = Node::start_with(WITH_API);
    let (http, mut client) = (Http::of(&node), Wire::open(&node));
    let dead_letters = [("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("dead"))];
    client.call(queue_declare("dead"));
    client.call(queue_declare("q").with(|m| m.arguments = table(dead_letters)));
    client.call(queue_bind("q", "amq.topic", "#"));
    for key in ["private", "public"] {
        client.publish("amq.topic", key, key).has_ready("q", 1);
        let tag = client.get("q").expect("a message").method.delivery_tag;
        client.send(basic::Reject { delivery_tag: tag, requeue: false });
    }
    client.has_ready("dead", 2);
    let operator = user(&http, "operator", "management", Some(("%2F", EVERYTHING)));
    let topics = r#"{"exchange": "amq.topic", "write": "^public$", "read": ".*"}"#;
    http.done("PUT", "/api/topic-permissions/%2F/operator", topics);
    let answer = operator.ask("POST", "/api/queues/%2F/dead/messages/actions", r#"{"action": "return", "filter": {}}"#);
    assert_eq!(answer.status, 200, "{answer:?}");
    eventually("the action ends", || http.get("/api/message-actions")[0]["state"] == "done");
    assert_eq!([client.take_text("q"), client.take_text("dead")], [Some("public".into()), Some("private".into())]);
}

#[test]
fn a_super_stream_needs_the_permissions_of_its_bindings_and_respects_the_partition_limit() {
    let node = Node::start_with(&format!("{WITH_API}stream.max_super_stream_partitions = 2\n"));
    let (http, path) = (Http::of(&node), "/api/stream/super-streams/%2F/s");
    for patterns in [[".*", "", ".*"], [".*", ".*", ""], ["", ".*", ".*"]] {
        let builder = user(&http, "builder", "management", Some(("%2F", patterns)));
        assert_eq!(builder.ask("PUT", path, r#"{"partitions": 1}"#).status, 401, "{patterns:?}");
    }
    for body in [r#"{"partitions": 3}"#, r#"{"binding-keys": "a,b,c"}"#] {
        assert_eq!(http.ask("PUT", path, body).reason(), "The partition number must be between 1 and 2");
    }
    assert!(node.ctl_fails(&["add_super_stream", "s", "--binding-keys", "a,b,c"]).1.contains("between 1 and 2"));
    http.done("PUT", path, r#"{"partitions": 2}"#);
}

#[test]
fn an_external_user_moves_messages_with_its_own_topic_permissions() {
    let issuer = Issuer::start();
    let node = Node::start_with(&issuer.config(&format!("{INTERNAL_TOO}{WITH_API}")));
    let (http, mut client) = (Http::of(&node), Wire::open(&node));
    let routes_by_topic = table([("x-delayed-type", text("topic"))]);
    client.call(exchange_declare("x", "x-delayed-message").with(|m| m.arguments = routes_by_topic));
    client.call(queue_declare("from"));
    client.call(queue_declare("to"));
    client.call(queue_bind("to", "x", "#"));
    client.publish("", "from", "m").has_ready("from", 1);
    // The token's subject is `guest`, the name of an internal user with all permissions.
    let scope = "rabbitmq.tag:management rabbitmq.read:*/from rabbitmq.write:*/x/public.*";
    let token = issuer.token(HOUR, json!({"sub": "guest", "scope": scope}));
    let moved = |key: &str| -> Value {
        let action = json!({"action": "move", "filter": {}, "to": {"exchange": "x", "routing_key": key}});
        let mut action =
            bearer(&node, token, "POST", "/api/queues/%2F/from/messages/actions", &action.to_string()).json();
        let path = format!("/api/message-actions/{}", action["id"].as_str().expect("an id"));
        eventually("the action ends", || {
            action = http.get(&path);
            action["state"] != "running"
        });
        action
    };
    assert!(moved("private")["failed"].to_string().contains("access to topic 'private'"));
    client.has_ready("from", 1);
    assert_eq!(moved("public.a")["done"], 1);
    client.has_ready("to", 1);
}

#[test]
fn an_external_user_defines_shovels_and_virtual_hosts_but_not_as_its_internal_namesake() {
    let issuer = Issuer::start();
    let node = Node::start_with(&issuer.config(&format!("{INTERNAL_TOO}{WITH_API}")));
    let token = |tag: &str| issuer.token(HOUR, json!({"sub": "guest", "scope": format!("{ALL} rabbitmq.tag:{tag}")}));
    let define = |uri: &str| {
        let shovel = json!({"value": {"src-uri": uri, "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}});
        bearer(&node, token("policymaker"), "PUT", "/api/parameters/shovel/%2F/s", &shovel.to_string()).status
    };
    assert_eq!((define("amqp://guest@"), define("amqp://")), (400, 201));
    assert_eq!(bearer(&node, token("administrator"), "PUT", "/api/vhosts/new", "").status, 201);
    assert_eq!(Http::of(&node).get("/api/vhosts/new/permissions"), json!([]));
}

#[test]
fn the_local_end_of_a_shovel_authenticates_with_the_configured_backends() {
    let server = WebServer::start(auth_http::answer);
    let node = Node::start_with(&auth_http::config(&server, ""));
    let mut client = Wire::open_with(&node, &auth_http::ANNA);
    client.call(queue_declare("from").with(|m| m.durable = true));
    client.call(queue_declare("to").with(|m| m.durable = true));
    client.publish("", "from", "m");
    let shovel =
        json!({"src-uri": "amqp://anna:right%20one@", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to"});
    node.ctl_ok(&["set_parameter", "shovel", "s", &shovel.to_string()]);
    client.has_ready("to", 1);
}

#[test]
fn configured_restrictions_and_response_headers_apply() {
    let settings = "management.restrictions.operator_policy_changes.disabled = true\nmanagement.hsts.policy = max-age=60\n\
                    management.restrictions.quorum_queue_replica_operations.disabled = true\n\
                    management.headers.frame_options = DENY\nmanagement.require_auth_for_api_reference = true\n";
    let node = Node::start_with(&format!("{WITH_API}{settings}"));
    let (http, policy) = (Http::of(&node), json!({"pattern": "", "definition": {"max-length": 1}}));
    assert_eq!(http.ask("PUT", "/api/operator-policies/%2F/p", &policy.to_string()).status, 405);
    assert_eq!(
        http.ask("PUT", "/api/parameters/operator_policy/%2F/p", &json!({"value": policy}).to_string()).status,
        405
    );
    for (method, route) in [
        ("POST", "%2F/q/replicas/add"),
        ("DELETE", "%2F/q/replicas/delete"),
        ("POST", "replicas/on/n/grow"),
        ("DELETE", "replicas/on/n/shrink"),
    ] {
        assert_eq!(http.ask(method, &format!("/api/queues/quorum/{route}"), "{}").status, 405, "{route}");
    }
    assert_eq!(http.ask("GET", "/api/index.html", "").status, 404);
    let page = http.ask("GET", "/", "");
    assert_eq!(
        (page.header("strict-transport-security"), page.header("x-frame-options")),
        (Some("max-age=60"), Some("deny"))
    );
}
