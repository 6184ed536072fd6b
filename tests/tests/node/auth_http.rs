//! Users whom a server knows that is asked over HTTP (`auth_backends.N = http`): logins, permissions, what is kept, and what happens without it.

use amq_protocol::protocol::{AMQPClass, basic, channel, connection};
use amq_protocol::types::{AMQPValue, FieldArray};
use warrenmq_tests::methods::{exchange_declare, get, publish, queue_bind, queue_declare, table, text};
use warrenmq_tests::wire::Payload;
use warrenmq_tests::{Http, Node, Options, WebServer, Wire, With, eventually};

/// The lines that name the server.
pub(crate) fn config(server: &WebServer, more: &str) -> String {
    let paths = ["user", "vhost", "resource", "topic"];
    let paths = paths.map(|name| format!("auth_http.{name}_path = http://{}/{name}\n", server.address));
    format!("auth_backends.1 = http\n{}{more}", paths.concat())
}

/// Lets anna in, into `/`, and lets her do anything but what has `secret` in it.
pub(crate) fn answer(question: &str) -> Option<String> {
    let is_anna = question.contains("username=anna");
    let is_allowed = match question.split(['?', ' ']).next()? {
        "/user" if question.contains("password=right+one") => return Some("allow management\n".to_owned()),
        "/user" => false,
        "/vhost" => question.contains("vhost=%2F&"),
        _ => !question.contains("secret"),
    };
    Some(if is_anna && is_allowed { "allow" } else { "deny because I say so" }.to_owned())
}

pub(crate) const ANNA: Options = Options {
    user: "anna",
    password: "right one",
    vhost: "/",
    capabilities: &["authentication_failure_close", "consumer_cancel_notify"],
    tune: |_| (),
};

/// What a login comes to: the text of the refusal, or nothing.
fn refusal(node: &Node, options: &Options) -> Option<String> {
    let mut c = Wire::greeted(node);
    c.send_on(0, warrenmq_tests::bytes::start_ok(options));
    match c.frame() {
        (0, Payload::Method(AMQPClass::Connection(connection::AMQPMethod::Tune(_)))) => None,
        (0, Payload::Method(AMQPClass::Connection(connection::AMQPMethod::Close(close)))) => {
            Some(close.reply_text.to_string())
        }
        other => panic!("neither let in nor refused: {other:?}"),
    }
}

#[test]
fn user_of_another_server_may_do_what_that_says() {
    let server = WebServer::start(answer);
    let node = Node::start_with(&config(&server, ""));
    assert!(refusal(&node, &Options { password: "wrong", ..ANNA }).expect("refused").starts_with("ACCESS_REFUSED"));
    assert!(refusal(&node, &Options::default()).is_some(), "guest is not known there");
    eventually("the log says who refused and why", || node.log().contains("http: denied: because I say so"));

    let mut c = Wire::open_with(&node, &ANNA);
    c.call(queue_declare("q"));
    // The server's own name is asked about once, and is the same in the answer.
    let name = c.call(queue_declare("")).queue.to_string();
    assert!(name.starts_with("amq.gen-"), "{name}");
    assert_eq!(server.asked().iter().filter(|asked| asked.contains("amq.gen-")).count(), 1);
    for body in ["one", "two", "three"] {
        c.publish("", "q", body);
    }
    c.send(get("q").with(|m| m.no_ack = true));
    assert_eq!(c.message::<basic::GetOk>().text(), "one");
    let asked = server.asked();
    let of_default =
        "/resource?username=anna&vhost=%2F&resource=exchange&name=amq.default&permission=write&tags=management";
    assert_eq!(asked.iter().filter(|asked| *asked == of_default).count(), 1, "{asked:#?}");
    assert!(asked.contains(&"/vhost?username=anna&vhost=%2F&ip=127.0.0.1&tags=management".to_owned()), "{asked:#?}");

    c.send(queue_declare("secret"));
    let close = c.expect::<channel::Close>();
    assert_eq!(close.reply_code, 403);
    assert_eq!(
        close.reply_text.as_str(),
        "ACCESS_REFUSED - configure access to queue 'secret' in vhost '/' refused for user 'anna'"
    );
}

#[test]
fn topics_and_copies_are_asked_about_before_a_message_is_routed() {
    let server = WebServer::start(answer);
    let node = Node::start_with(&config(&server, "auth_http.http_method = post\n"));
    let mut c = Wire::open_with(&node, &ANNA);
    c.call(exchange_declare("x", "topic"));
    c.call(queue_declare("q"));
    c.call(queue_bind("q", "x", "#"));
    c.publish("x", "fine", "a");
    let copies = |key: &str| {
        let keys = FieldArray::from(vec![text(key)]);
        amq_protocol::protocol::BasicProperties::default().with_headers(table([("CC", AMQPValue::FieldArray(keys))]))
    };
    c.publish_with(publish("x", "fine"), copies("too"), b"b");
    assert_eq!(c.call(queue_declare("q").with(|m| m.passive = true)).message_count, 2);
    let topic = "/topic username=anna&vhost=%2F&resource=topic&name=x&permission=write&tags=management&routing_key=too";
    assert!(server.asked().iter().any(|asked| asked.starts_with(topic)), "{:#?}", server.asked());
    c.publish_with(publish("x", "fine"), copies("secret"), b"c");
    let close = c.expect::<channel::Close>();
    assert_eq!(
        close.reply_text.as_str(),
        "ACCESS_REFUSED - write access to topic 'secret' in exchange 'x' in vhost '/' refused for user 'anna'"
    );
}

#[test]
fn without_the_server_nobody_new_comes_in_and_others_go_on() {
    let server = WebServer::start(answer);
    let node = Node::start_with(&config(&server, "auth_backends.2 = internal\n"));
    let mut c = Wire::open_with(&node, &ANNA);
    c.call(queue_declare("q"));
    c.publish("", "q", "before");
    assert_eq!(c.call(queue_declare("q")).message_count, 1);
    server.stop();
    c.publish("", "q", "after");
    assert_eq!(c.call(queue_declare("q")).message_count, 2, "what was said before counts on");
    assert!(refusal(&node, &ANNA).is_some());
    let url = format!("http backend is unavailable: http://{}/user: ", server.address);
    eventually("the log says which and why", || node.log().contains(&url));
    // The next backend is asked.
    drop(Wire::open(&node));
    c.send(queue_declare("new"));
    assert_eq!(c.expect::<channel::Close>().reply_code, 403);
}

#[test]
fn cached_answers_are_not_asked_for_again() {
    let server = WebServer::start(answer);
    let cache = "auth_backends.1 = cache\nauth_cache.cached_backend = http\nauth_cache.cache_ttl = 600000\n";
    let node = Node::start_with(&config(&server, cache));
    for _ in 0..3 {
        let mut c = Wire::open_with(&node, &ANNA);
        c.call(queue_declare("q"));
        c.close();
    }
    assert_eq!(server.asked().len(), 3, "a login, a virtual host and a queue: {:#?}", server.asked());
    assert!(refusal(&node, &Options { password: "wrong", ..ANNA }).is_some());
}

#[test]
fn permissions_may_be_the_nodes_own() {
    let server = WebServer::start(answer);
    let config = config(&server, "").replace("auth_backends.1 = http\n", "");
    let node = Node::start_with(&format!("auth_backends.1.authn = http\nauth_backends.1.authz = internal\n{config}"));
    assert!(refusal(&node, &ANNA).is_some(), "she is not known here");
    node.ctl_ok(&["add_user", "anna", "another"]);
    node.ctl_ok(&["set_permissions", "anna", "^q", ".*", ".*"]);
    let mut c = Wire::open_with(&node, &ANNA);
    c.call(queue_declare("q"));
    c.send(queue_declare("other"));
    assert_eq!(c.expect::<channel::Close>().reply_code, 403);
    assert!(server.asked().iter().all(|asked| asked.starts_with("/user?")));
}

#[test]
fn http_api_lets_the_same_users_in() {
    let server = WebServer::start(answer);
    let node = Node::start_with(&config(&server, "management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = 0\n"));
    let http = Http::of(&node).by("anna:right one");
    let whoami = http.get("/api/whoami");
    assert_eq!((&whoami["name"], &whoami["is_internal_user"]), (&"anna".into(), &false.into()));
    http.done("PUT", "/api/queues/%2F/q", "{}");
    assert_eq!(http.get("/api/queues").as_array().map(Vec::len), Some(1));
    assert_eq!(http.ask("PUT", "/api/queues/%2F/secret", "{}").status, 401);
    assert_eq!(http.by("anna:wrong").ask("GET", "/api/whoami", "").status, 401);
}

#[test]
fn a_client_receives_the_reason_of_a_denial_if_disclosure_is_enabled() {
    let server = WebServer::start(answer);
    let cached = "auth_http.authorization_failure_disclosure = true\nauth_backends.1 = cache\n\
                  auth_cache.cached_backend = http\nauth_cache.cache_refusals = true\n";
    let node = Node::start_with(&config(&server, cached));
    // The second denial comes from the cache.
    for _ in 0..2 {
        let mut client = Wire::open_with(&node, &ANNA);
        client.send(queue_declare("secret"));
        let text = client.expect::<channel::Close>().reply_text.to_string();
        assert!(
            text.ends_with("refused for user 'anna' by backend rabbit_auth_backend_http: because I say so"),
            "{text}"
        );
    }
    let text = refusal(&node, &Options { password: "wrong", ..ANNA }).expect("refused");
    assert!(!text.contains("because"), "authentication failures have no reason: {text}");
}
