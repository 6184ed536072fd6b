//! MQTT sessions with an authorization backend that is slow or fails.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, mpsc};

use warrenmq_tests::mqtt::{Client, Connect, Publish, address, kind, packet, start, string};
use warrenmq_tests::stomp::{self, Stomp};
use warrenmq_tests::{Node, WebServer, eventually};

use crate::auth_http;

const SERVER_BUSY: u8 = 0x89;

/// The server authorizes anna, and `guest` is an internal user.
fn start_with(server: &WebServer) -> Node {
    start(&auth_http::config(server, "auth_backends.2 = internal\nmqtt.disconnect_on_unauthorized = false\n"))
}

fn as_anna(connect: Connect) -> Connect {
    connect.login("anna", "right one")
}

#[test]
fn a_takeover_needs_the_permission_for_a_subscription_that_is_added_meanwhile() {
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let server = WebServer::start(move |question| {
        if question.contains("routing_key=public") {
            released.lock().ok()?.recv().ok()?;
        }
        auth_http::answer(question)
    });
    let node = start_with(&server);
    for connect in [Connect::persistent("resumed"), Connect::clean("replaced")] {
        let owner = Connect::persistent(&connect.client_id).to(&node).subscribed("public", 1);
        let mut other = Client::over(address(&node), 5);
        other.send(&as_anna(connect.clone()).bytes());
        eventually("the subscription is being checked", || {
            server.asked().iter().any(|it| it.starts_with("/topic") && it.ends_with(&connect.client_id))
        });
        let mut owner = owner.subscribed("secret", 1);
        release.send(()).expect("the server runs");
        assert_eq!(other.expect(kind::CONNACK)[1], 0x87);
        owner.ping();
    }
}

#[test]
fn a_login_request_names_the_virtual_host() {
    let server = WebServer::start(|question| auth_http::answer(question).filter(|_| question.contains("vhost=%2F")));
    as_anna(Connect::clean("device")).to(&start_with(&server));
    let node = stomp::start(&auth_http::config(&server, ""));
    Stomp::connect(stomp::address(&node)).logged_in("login:anna\npasscode:right one");
}

#[test]
fn a_backend_failure_makes_the_client_repeat_its_request() {
    let server = WebServer::start(|question| auth_http::answer(question).filter(|_| !question.starts_with("/topic")));
    let node = start_with(&server);
    let mut publisher = as_anna(Connect { version: 4, ..Connect::clean("publisher") }).to(&node);
    publisher.send_message(&Publish::new("t", "m", 1));
    assert_eq!(publisher.response(), None);

    let mut subscriber = as_anna(Connect::clean("subscriber")).to(&node);
    subscriber.send(&packet(0x82, &[&[0, 1, 0][..], &string("t"), &[1]].concat()));
    assert_eq!(subscriber.expect(kind::DISCONNECT)[0], SERVER_BUSY);
    assert_eq!(as_anna(Connect::clean("device").will("status", 0)).attempt(address(&node)).1, SERVER_BUSY);
}

#[test]
fn the_backend_decides_about_the_backlog_of_an_ended_subscription() {
    let has_failed = AtomicBool::new(false);
    let server = WebServer::start(move |question| {
        let fails = question.contains("routing_key=old.first") && !has_failed.swap(true, Ordering::SeqCst);
        auth_http::answer(question).filter(|_| !fails)
    });
    let node = start_with(&server);
    let mut device = Connect::persistent("device").to(&node).subscribed("old/#", 1).subscribed("new", 1);
    for topic in ["old/first", "old/secret", "old/last", "new"] {
        device.publish(&Publish::new(topic, "m", 1));
    }
    device.unsubscribe("old/#");
    device.disconnect();

    let resume = || as_anna(Connect::persistent("device")).to(&node);
    assert_eq!(resume().closed(), Some(SERVER_BUSY));
    assert_eq!(resume().texts(3), ["old/first m", "old/last m", "new m"]);
}
