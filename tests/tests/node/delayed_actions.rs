//! Listing, deleting and rescheduling the messages of a delayed exchange.

use serde_json::json;
use warrenmq_tests::delayed::{ACTIONS, HOUR, MESSAGES, act, schedule, waiting};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::{Http, Node, Wire, eventually};

#[test]
fn actions_reach_every_range_and_survive_a_crash() {
    let mut node = Node::start_with(WITH_API);
    let delays = [59_000, 400_000, HOUR, 5 * HOUR, 20 * HOUR, 500 * HOUR];
    schedule(
        &node,
        ["cancel", "postpone", "release"].iter().flat_map(|kind| delays.map(|ms| (format!("{kind}-{ms}"), ms))),
    );
    let http = Http::of(&node);
    let before = waiting(&http, "count=2");
    assert_eq!(before.len(), 18);
    let due = before["cancel-3600000"];
    assert_eq!(waiting(&http, &format!("text=cancel&due_after={due}")).len(), 4);
    assert_eq!(waiting(&http, &format!("text=cancel&due_before={due}")).len(), 2);

    let preview = act(&http, &json!({"action": "delete", "filter": {"message_id": "cancel-3600000"}, "dry_run": true}));
    assert_eq!(json!([preview["matched"], preview["done"], preview["examples"][0]["due"]]), json!([1, 0, due]));
    assert!(preview["examples"][0].get("sequence").is_none());
    assert_eq!(act(&http, &json!({"action": "delete", "filter": {"text": "cancel"}}))["done"], 6);
    assert_eq!(
        act(&http, &json!({"action": "reschedule", "filter": {"text": "postpone"}, "delay": 2 * HOUR}))["done"],
        6
    );
    let postponed = waiting(&http, "text=postpone");
    assert!(postponed.len() == 6 && postponed.values().all(|new| (due + HOUR..due + 2 * HOUR).contains(new)));

    node.kill();
    node.restart();
    let (http, mut client) = (Http::of(&node), Wire::open(&node));
    assert_eq!(act(&http, &json!({"action": "reschedule", "filter": {"text": "release"}, "delay": 0}))["done"], 6);
    client.has_ready("due", 6);
    while let Some(message) = client.get("due") {
        assert!(message.text().starts_with("release") && message.method.routing_key.as_str() == "key");
        assert_eq!(message.properties.message_id(), &Some(message.text().into()));
    }
    assert_eq!(waiting(&http, ""), postponed);
}

#[test]
fn a_message_that_becomes_due_during_an_action_is_either_counted_or_routed() {
    const COUNT: i64 = 3000;
    for request in
        [json!({"action": "delete", "filter": {}}), json!({"action": "reschedule", "filter": {}, "delay": HOUR})]
    {
        let node = Node::start_with(WITH_API);
        schedule(&node, (1..=COUNT).map(|number| (number.to_string(), 1 + number % 1000)));
        let http = Http::of(&node);
        let done = act(&http, &request)["done"].as_i64().expect("a number");
        let remaining = if request["action"] == "delete" { 0 } else { done };
        eventually("the others are routed", || http.get("/api/exchanges/%2F/later")["messages_delayed"] == remaining);
        assert_eq!(i64::from(Wire::open(&node).ready("due")), COUNT - done);
    }
}

#[test]
fn invalid_and_unauthorized_requests_change_nothing() {
    let node = Node::start_with(WITH_API);
    schedule(&node, [("secret", HOUR)]);
    let http = Http::of(&node);
    let before = waiting(&http, "");
    for query in ["from=7", "from=6-0", "count=x", "state=ready", "after=1", "due_after=soon"] {
        assert_eq!(http.ask("GET", &format!("{MESSAGES}?{query}"), "").status, 400, "{query}");
    }
    for request in [
        json!({"action": "delete"}),
        json!({"action": "move", "filter": {}}),
        json!({"action": "delete", "filter": {"before": 1}}),
        json!({"action": "delete", "filter": {"message_id": ""}}),
        json!({"action": "delete", "filter": {}, "delay": 1}),
        json!({"action": "delete", "filter": {}, "sequences": [0]}),
        json!({"action": "reschedule", "filter": {}}),
        json!({"action": "reschedule", "filter": {}, "delay": -1}),
    ] {
        assert_eq!(http.ask("POST", ACTIONS, &request.to_string()).status, 400, "{request}");
    }
    let delete = r#"{"action": "delete", "filter": {}}"#;
    for (exchange, status) in [("amq.direct", 400), ("amq.default", 400), ("missing", 404)] {
        assert_eq!(http.ask("GET", &MESSAGES.replace("later", exchange), "").status, status);
        assert_eq!(http.ask("POST", &ACTIONS.replace("later", exchange), delete).status, status);
    }
    act(&http, &json!({"action": "delete", "filter": {}, "dry_run": true}));
    http.done("PUT", "/api/users/u", r#"{"password": "p", "tags": "monitoring"}"#);
    for (write, read, status) in [("", "^later$", 200), (".*", "", 401)] {
        http.done(
            "PUT",
            "/api/permissions/%2F/u",
            &json!({"configure": ".*", "write": write, "read": read}).to_string(),
        );
        let user = http.by("u:p");
        assert_eq!((user.ask("GET", MESSAGES, "").status, user.ask("POST", ACTIONS, delete).status), (status, 401));
        assert_eq!(user.get("/api/message-actions").to_string().contains("secret"), status == 200);
    }
    assert_eq!(waiting(&http, ""), before);
}

#[test]
fn the_cli_selects_messages_by_id() {
    let node = Node::start();
    schedule(&node, [("a", HOUR), ("b", HOUR), ("c", HOUR)]);
    for options in [&[][..], &["--message-id", ""], &["--text", "a", "--after", "1"]] {
        assert_eq!(node.ctl_fails(&[&["delete_delayed_messages", "later"][..], options].concat()).0, 64);
    }
    assert_eq!(node.ctl_fails(&["reschedule_delayed_messages", "later"]).0, 64);
    node.ctl_ok(&["delete_delayed_messages", "later", "--due-after", "0", "--dry-run"]);
    node.ctl_ok(&["delete_delayed_messages", "later", "--message-id", "a"]);
    node.ctl_ok(&["reschedule_delayed_messages", "later", "--message-id", "b", "--delay", "0"]);
    Wire::open(&node).has_ready("due", 1);
    assert_eq!(node.ctl_ok(&["list_delayed_messages", "later", "message_id", "--silent"]), "c\n");
}
