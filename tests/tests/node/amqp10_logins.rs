//! Clients of AMQP 1.0 whose users another server knows: who gets in, what is asked about each link and message, and tokens that expire.

use std::time::Duration;

use serde_json::json;
use warrenmq_tests::methods::{exchange_declare, queue_bind, queue_declare};
use warrenmq_tests::wire10::{Client, NULL, YES, ZERO, contains, list, string};
use warrenmq_tests::{Node, WebServer, Wire};

use crate::auth_http::{ANNA, answer, config};
use crate::auth_oauth2::{ALL, HOUR, Issuer, with};

/// A message whose subject is its routing key.
fn about(subject: &str) -> Vec<u8> {
    [&list(0x73, &[NULL, NULL, NULL, &string(subject)])[..], b"\0\x53\x75\xa0\x01x"].concat()
}

fn outcome(number: u8, code: u8) -> Vec<u8> {
    list(0x15, &[YES, if number == 0 { ZERO } else { b"\x52\x01" }, NULL, YES, &[0, 0x53, code, 0x45]])
}

#[test]
fn links_and_messages_are_asked_about_at_the_server_that_knows_the_user() {
    let server = WebServer::start(answer);
    let node = Node::start_with(&config(&server, ""));
    assert!(Client::log_in(&node, "anna", "wrong").is_none());
    assert!(Client::log_in(&node, "guest", "guest").is_none(), "guest is not known there");
    let mut old = Wire::open_with(&node, &ANNA);
    old.call(queue_declare("q"));
    old.call(exchange_declare("x", "topic"));
    old.call(queue_bind("q", "x", "#"));

    let mut c = Client::log_in(&node, "anna", "right one").expect("let in");
    assert!(c.attach_sender("/exchange/x").starts_with(b"\0\x53\x12"));
    assert!(c.frame().starts_with(b"\0\x53\x13"), "credit");
    assert_eq!(c.transfer(&about("fine")), outcome(0, 0x24));
    assert!(c.attach_receiver("/queues/q").starts_with(b"\0\x53\x12"));
    assert!(c.next(0x14).ends_with(b"\xa0\x01x"));
    let asked = server.asked();
    let read = "/resource?username=anna&vhost=%2F&resource=queue&name=q&permission=read&tags=management";
    assert!(asked.iter().any(|asked| asked == read), "{asked:#?}");
    let ended = c.transfer_as(1, &about("secret"));
    let text = "write access to topic 'secret' in exchange 'x' in vhost '/' refused for user 'anna'";
    assert!(ended.starts_with(b"\0\x53\x17") && contains(&ended, text), "{}", ended.escape_ascii());
}

#[test]
fn queues_of_links_and_of_requests_need_permission_too() {
    let server = WebServer::start(answer);
    let node = Node::start_with(&config(&server, ""));
    let mut c = Client::log_in(&node, "anna", "right one").expect("let in");
    // An address of version 1 declares its queue.
    c.attach_sender("mine");
    assert!(c.frame().starts_with(b"\0\x53\x13"), "credit");
    assert_eq!(c.transfer(b"\0\x53\x75\xa0\x01x"), outcome(0, 0x24));
    assert!(contains(&c.request("PUT", "/queues/theirs", b"\xc1\x01\0"), "201"));

    let mut c = Client::log_in(&node, "anna", "right one").expect("let in");
    let refused = c.attach_sender("secret");
    let refused = if contains(&refused, "refused") { refused } else { c.frame() };
    let text = "configure access to queue 'secret' in vhost '/' refused for user 'anna'";
    assert!(contains(&refused, text), "{}", refused.escape_ascii());
}

#[test]
fn new_token_keeps_a_connection_and_without_one_it_ends() {
    let issuer = Issuer::start();
    let node = Node::start_with(&issuer.config(""));
    let token = |lifetime, scope: &str| issuer.token(lifetime, json!({ "scope": scope }));
    Wire::open_with(&node, &with(token(HOUR, ALL))).call(queue_declare("q"));
    let renew = |c: &mut Client, token: &str| {
        let length = u32::try_from(token.len()).expect("short").to_be_bytes();
        c.request("PUT", "/auth/tokens", &[&b"\xb0"[..], &length, token.as_bytes()].concat())
    };

    let mut short = Client::log_in(&node, "", token(Duration::from_secs(3), ALL)).expect("let in");
    let mut renewed = Client::log_in(&node, "", token(Duration::from_secs(3), ALL)).expect("let in");
    assert!(contains(&renew(&mut renewed, token(HOUR, ALL)), "204"));
    let closed = short.next(0x18);
    assert!(contains(&closed, "amqp:unauthorized-access") && contains(&closed, "credential expired"));
    renewed.attach_sender("/queues/q");
    renewed.next(0x13);
    assert_eq!(renewed.transfer(b"\0\x53\x75\xa0\x01x").get(2), Some(&0x15), "the connection goes on");

    let mut reader = Client::log_in(&node, "", token(HOUR, ALL)).expect("let in");
    reader.attach_receiver("/queues/q");
    assert!(contains(&renew(&mut reader, token(HOUR, "rabbitmq.write:*/*")), "204"));
    assert!(contains(&reader.next(0x17), "read access to queue 'q' in vhost '/' refused for user 'anna'"));

    let mut other = Client::log_in(&node, "", token(HOUR, ALL)).expect("let in");
    let bert = issuer.token(HOUR, json!({"sub": "bert", "scope": ALL}));
    let closed = renew(&mut other, bert);
    assert!(closed.starts_with(b"\0\x53\x18") && contains(&closed, "amqp:unauthorized-access"), "another user's");
}

#[test]
fn a_new_secret_ends_sessions_whose_links_are_not_permitted_any_more() {
    let node = Node::start();
    Wire::open(&node).call(queue_declare("q"));
    let (mut sender, mut receiver) = (Client::begin(&node), Client::begin(&node));
    sender.attach_sender("/queues/q");
    sender.next(0x13);
    receiver.attach_receiver("/queues/q");
    node.ctl_ok(&["set_permissions", "guest", "other", "other", "other"]);
    for client in [&mut sender, &mut receiver] {
        assert!(contains(&client.request("PUT", "/auth/tokens", b"\xa0\x05guest"), "204"));
        assert!(contains(&client.next(0x17), "amqp:unauthorized-access"));
    }
}
