//! Tokens of OAuth 2 in place of passwords (`auth_backends.N = oauth2`): signed by an issuer whose keys the node fetches.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use amq_protocol::protocol::{AMQPClass, basic, channel, connection};
use rcgen::{KeyPair, PKCS_ED25519, PublicKeyData as _, SigningKey as _};
use serde_json::{Value, json};
use warrenmq_tests::http::{Answer, WITH_API, base64};
use warrenmq_tests::methods::{ack, consume, exchange_declare, qos, queue_declare, queue_delete};
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::wire::Next;
use warrenmq_tests::{Http, Node, Options, WebServer, Wire, With, eventually};

/// Signs tokens, and tells who asks with which key.
pub(crate) struct Issuer {
    key: KeyPair,
    server: WebServer,
    /// The issuer does not answer while a test holds this lock.
    gate: Arc<Mutex<()>>,
}

fn base64url(bytes: impl AsRef<[u8]>) -> String {
    base64(bytes).trim_end_matches('=').replace('+', "-").replace('/', "_")
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs()
}

impl Issuer {
    pub(crate) fn start() -> Issuer {
        let key = KeyPair::generate_for(&PKCS_ED25519).expect("a key");
        let jwk = json!({"kty": "OKP", "crv": "Ed25519", "kid": "k1", "use": "sig", "x": base64url(key.der_bytes())});
        let gate = Arc::new(Mutex::new(()));
        let passed = Arc::clone(&gate);
        let server = WebServer::start(move |question| {
            drop(passed.lock());
            let (path, host) = question.split_once("?from=").unwrap_or((question, ""));
            let host = host.replace("%3A", ":");
            match path {
                "/realm/.well-known/openid-configuration" => {
                    Some(json!({"jwks_uri": format!("http://{host}/keys")}).to_string())
                }
                "/keys" => Some(json!({"keys": [jwk]}).to_string()),
                _ => None,
            }
        });
        Issuer { key, server, gate }
    }

    pub(crate) fn config(&self, more: &str) -> String {
        let address = self.server.address;
        format!(
            "auth_backends.1 = oauth2\nauth_oauth2.resource_server_id = rabbitmq\nauth_oauth2.issuer = http://{address}/realm/\n\
             auth_oauth2.discovery_endpoint_params.from = {address}\n{more}"
        )
    }

    /// A token that counts for so long and has these claims, too.
    pub(crate) fn token(&self, lifetime: Duration, claims: Value) -> &'static str {
        let mut all = json!({"sub": "anna", "aud": "rabbitmq", "exp": now() + lifetime.as_secs()});
        for (name, value) in claims.as_object().expect("an object") {
            all[name] = value.clone();
        }
        all.as_object_mut().expect("an object").retain(|_, value| !value.is_null());
        let header = base64url(json!({"alg": "EdDSA", "kid": "k1"}).to_string());
        let message = format!("{header}.{}", base64url(all.to_string()));
        let signed = base64url(self.key.sign(message.as_bytes()).expect("signed"));
        Box::leak(format!("{message}.{signed}").into_boxed_str())
    }
}

pub(crate) const HOUR: Duration = Duration::from_secs(3600);
pub(crate) const ALL: &str = "rabbitmq.configure:*/* rabbitmq.write:*/* rabbitmq.read:*/*";

pub(crate) fn with(token: &'static str) -> Options {
    let capabilities = &["authentication_failure_close", "consumer_cancel_notify"];
    Options { user: "ignored", password: token, capabilities, ..Options::default() }
}

/// An HTTP request with a token.
pub(crate) fn bearer(node: &Node, token: &str, method: &str, path: &str, body: &str) -> Answer {
    Http { login: None, ..Http::of(node) }.ask_with(method, path, &format!("authorization: Bearer {token}\r\n"), body)
}

fn is_let_in(node: &Node, token: &'static str) -> bool {
    let mut c = Wire::greeted(node);
    c.send_on(0, warrenmq_tests::bytes::start_ok(&with(token)));
    !format!("{:?}", c.frame()).contains("Login was refused")
}

#[test]
fn token_says_who_somebody_is_and_what_it_may_do() {
    let issuer = Issuer::start();
    let node = Node::start_with(&issuer.config("management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = 0\n"));
    let scope = "rabbitmq.configure:%2F/q* rabbitmq.configure:*/x rabbitmq.write:*/x/a.* rabbitmq.tag:management";
    let token = issuer.token(HOUR, json!({ "scope": scope }));
    let mut c = Wire::open_with(&node, &with(token));
    c.call(queue_declare("q1"));
    c.call(exchange_declare("x", "topic"));
    c.publish("x", "a.b", "");
    c.call(queue_declare("q2"));
    c.publish("x", "b", "");
    let close = c.expect::<channel::Close>();
    let text = "ACCESS_REFUSED - write access to topic 'b' in exchange 'x' in vhost '/' refused for user 'anna'";
    assert_eq!(close.reply_text.as_str(), text);

    let forged = format!("{}x", &token[..token.len() - 1]);
    for bad in [
        issuer.token(HOUR, json!({"aud": "other", "scope": ALL})),
        issuer.token(HOUR, json!({"exp": now() - 1, "scope": ALL})),
        Box::leak(forged.into_boxed_str()),
        "guest",
    ] {
        assert!(!is_let_in(&node, bad), "{bad}");
    }
    assert_eq!(issuer.server.asked().len(), 2, "the keys are asked for once: {:?}", issuer.server.asked());

    let http = Http { login: None, ..Http::of(&node) };
    let answer = http.ask_with("GET", "/api/whoami", &format!("authorization: Bearer {token}\r\n"), "");
    assert_eq!((answer.status, &answer.json()["name"]), (200, &json!("anna")), "{answer:?}");
    assert_eq!(http.ask_with("GET", "/api/whoami", "authorization: Bearer x\r\n", "").status, 401);
}

/// A token lifetime that leaves an overloaded machine enough time to connect.
const SHORT: Duration = Duration::from_secs(6);
const CACHED: &str = "auth_backends.1 = cache\nauth_cache.cached_backend = oauth2\nauth_cache.cache_ttl = 600000\n";

fn renew(token: &str) -> connection::UpdateSecret {
    connection::UpdateSecret { new_secret: token.into(), reason: "expires".into() }
}

#[test]
fn an_expired_token_closes_its_connections_unless_it_was_renewed() {
    let issuer = Issuer::start();
    // With the second chain the token only authenticates, and the permissions are the internal ones.
    let chains = [CACHED, "auth_backends.1.authn = oauth2\nauth_backends.1.authz = internal\ndefault_user = anna\n"];
    let nodes = chains.map(|chain| Node::start_with(&issuer.config(&format!("{chain}{WITH_API}{WITH_STREAMS}"))));
    let claims = json!({"scope": format!("{ALL} rabbitmq.tag:administrator")});
    let clients = nodes.each_ref().map(|node| {
        let token = issuer.token(SHORT, claims.clone());
        let (mut consumer, mut renewed) = (Wire::open_with(node, &with(token)), Wire::open_with(node, &with(token)));
        consumer.call(queue_declare("q"));
        consumer.call(consume("q", "c"));
        renewed.send_on(0, renew(issuer.token(HOUR, claims.clone())));
        renewed.expect_on::<connection::UpdateSecretOk>(0);
        assert_eq!(bearer(node, token, "GET", "/api/whoami", "").status, 200);
        (node, token, consumer, renewed, StreamClient::log_in(node, "", token).expect("a valid token"))
    });
    for (node, token, consumer, mut renewed, _stream) in clients {
        consumer.breaks_with(320, "CONNECTION_FORCED - credential expired", (0, 0));
        eventually("the stream connection is closed", || node.log().contains("closing stream connection"));
        eventually("the token is refused over HTTP", || bearer(node, token, "GET", "/api/whoami", "").status == 401);
        renewed.publish("", "q", "after the expiry");
        renewed.has_ready("q", 1);
    }
}

#[test]
fn the_cache_keeps_two_tokens_of_one_subject_apart() {
    let issuer = Issuer::start();
    let node = Node::start_with(&issuer.config(CACHED));
    let open = |scope| Wire::open_with(&node, &with(issuer.token(HOUR, json!({ "scope": scope }))));
    let (mut wide, mut narrow) = (open(ALL), open("rabbitmq.read:*/public"));
    wide.call(queue_declare("orders"));
    narrow.send(queue_delete("orders"));
    assert_eq!(narrow.expect::<channel::Close>().reply_code, 403);
}

#[test]
fn a_token_without_exp_is_accepted_only_if_require_exp_is_false() {
    let issuer = Issuer::start();
    let token = issuer.token(HOUR, json!({"exp": null, "scope": ALL}));
    assert!(!is_let_in(&Node::start_with(&issuer.config("")), token));
    assert!(is_let_in(&Node::start_with(&issuer.config("auth_oauth2.require_exp = false\n")), token));
}

#[test]
fn a_login_with_a_known_key_does_not_wait_for_a_pending_key_fetch() {
    let issuer = Issuer::start();
    let node = Node::start_with(&issuer.config(""));
    let token = issuer.token(HOUR, json!({ "scope": ALL }));
    assert!(is_let_in(&node, token));
    let (_hanging, requests) = (issuer.gate.lock().expect("no panic"), issuer.server.asked().len());
    let header = base64url(json!({"alg": "EdDSA", "kid": "unknown"}).to_string());
    let unknown = format!("{header}{}", &token[token.find('.').expect("a header")..]).leak();
    // The node refuses unknown keys without a request until its minimum interval between fetches has passed.
    let mut waiting = Wire::greeted(&node);
    waiting.send_on(0, warrenmq_tests::bytes::start_ok(&with(unknown)));
    eventually("the node fetches the keys again", || {
        if waiting.comes_within(Duration::from_millis(200)) {
            waiting = Wire::greeted(&node);
            waiting.send_on(0, warrenmq_tests::bytes::start_ok(&with(unknown)));
        }
        issuer.server.asked().len() > requests
    });
    assert!(is_let_in(&node, token));
    assert!(!node.log().contains("oauth2 backend is unavailable"), "the login waited until the fetch had failed");
}

#[test]
fn a_new_token_applies_its_own_scopes() {
    let issuer = Issuer::start();
    let node = Node::start_with(&issuer.config(""));
    let mut elsewhere = Wire::open_with(&node, &with(issuer.token(HOUR, json!({ "scope": ALL }))));
    elsewhere.send_on(0, renew(issuer.token(HOUR, json!({"scope": "rabbitmq.read:other/*"}))));
    assert_eq!(elsewhere.expect_on::<connection::Close>(0).reply_code, 530, "no access to the virtual host");
    let mut c = Wire::open_with(&node, &with(issuer.token(HOUR, json!({ "scope": ALL }))));
    c.call(queue_declare("q"));
    c.call(consume("q", "c"));
    // With less than before: whoever may not read gets no more.
    c.send_on(0, renew(issuer.token(HOUR, json!({"scope": "rabbitmq.write:*/*"}))));
    c.expect_on::<connection::UpdateSecretOk>(0);
    assert_eq!(c.expect::<basic::Cancel>().consumer_tag.as_str(), "c");
    c.send_on(0, renew(issuer.token(HOUR, json!({"sub": "bert", "scope": ALL}))));
    let close = c.expect_on::<connection::Close>(0);
    assert_eq!(close.reply_code, 530, "{close:?}");
}

#[test]
fn deliveries_in_flight_are_requeued_when_a_consumer_loses_its_read_permission() {
    const MESSAGES: u32 = 3000;
    let issuer = Issuer::start();
    let node = Node::start_with(&issuer.config(""));
    let open = || Wire::open_with(&node, &with(issuer.token(HOUR, json!({ "scope": ALL }))));
    let mut owner = open();
    for round in 0..10 {
        let (queue, mut c, mut received) = (format!("q{round}"), open(), 0);
        owner.call(queue_declare(&queue).with(|m| m.durable = true));
        (0..MESSAGES).for_each(|_| _ = owner.publish("", &queue, "job"));
        owner.has_ready(&queue, MESSAGES);
        c.call(qos(20));
        c.call(consume(&queue, "c"));
        loop {
            match c.try_next().expect("the connection stays open") {
                Next::Delivery(message) => {
                    received += 1;
                    c.send(ack(message.method.delivery_tag));
                    if received == 30 + round {
                        c.send_on(0, renew(issuer.token(HOUR, json!({"scope": "rabbitmq.write:*/*"}))));
                    }
                }
                Next::Method(AMQPClass::Basic(basic::AMQPMethod::Cancel(_))) => break,
                Next::Method(_) => {}
            }
        }
        owner.has_ready(&queue, MESSAGES - received);
    }
}

#[test]
fn a_consumer_that_loses_its_read_permission_leaves_the_shared_prefetch_intact() {
    const PREFETCH: u16 = 20;
    let issuer = Issuer::start();
    let node = Node::start_with(&issuer.config(""));
    let open = || Wire::open_with(&node, &with(issuer.token(HOUR, json!({ "scope": ALL }))));
    let (mut owner, mut c) = (open(), open());
    owner.call(queue_declare("q").with(|m| m.durable = true));
    (0..5000).for_each(|_| _ = owner.publish("", "q", "job"));
    owner.has_ready("q", 5000);
    c.call(qos(PREFETCH).with(|m| m.global = true));
    for round in 0..20 {
        c.call(consume("q", "c"));
        let mut received = 0;
        loop {
            match c.try_next().expect("the connection stays open") {
                Next::Delivery(message) => {
                    received += 1;
                    c.send(ack(message.method.delivery_tag));
                    if received == 30 + round {
                        c.send_on(0, renew(issuer.token(HOUR, json!({"scope": "rabbitmq.write:*/*"}))));
                    }
                }
                Next::Method(AMQPClass::Basic(basic::AMQPMethod::Cancel(_))) => break,
                Next::Method(_) => {}
            }
        }
        c.send_on(0, renew(issuer.token(HOUR, json!({ "scope": ALL }))));
        c.expect_on::<connection::UpdateSecretOk>(0);
    }
    c.call(consume("q", "c"));
    for _ in 0..PREFETCH {
        assert!(matches!(c.try_next(), Some(Next::Delivery(_))));
    }
}

#[test]
fn scopes_of_other_forms_have_aliases() {
    let issuer = Issuer::start();
    let more = "auth_oauth2.additional_scopes_key = roles\nauth_oauth2.scope_aliases.developer = rabbitmq.configure:*/dev-*\n\
                auth_oauth2.preferred_username_claims.1 = mail\nauth_oauth2.algorithms.1 = EdDSA\n";
    let node = Node::start_with(&issuer.config(more));
    let token = issuer.token(HOUR, json!({"roles": ["developer"], "mail": "anna@example"}));
    let mut c = Wire::open_with(&node, &with(token));
    c.call(queue_declare("dev-q").with(|m| m.exclusive = true));
    c.send(queue_declare("q"));
    let text = c.expect::<channel::Close>().reply_text.to_string();
    assert!(text.ends_with("refused for user 'anna@example'"), "{text}");
}
