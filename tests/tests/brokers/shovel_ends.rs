//! What a shovel needs at its ends: declarations of the configuration, and certificates.

use std::fs;
use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, KeyUsagePurpose};
use warrenmq_tests::methods::queue_declare;
use warrenmq_tests::{Node, Setup, Wire, With, eventually};

/// Writes `ca.pem`, and `NAME.pem` and `NAME.key` for each name.
fn certify(directory: &Path, names: &[&str]) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let key = KeyPair::generate().expect("a key");
    let authority = CertifiedIssuer::self_signed(params, key).expect("a certificate");
    fs::write(directory.join("ca.pem"), authority.pem()).expect("written");
    for name in names {
        let key = KeyPair::generate().expect("a key");
        let params = CertificateParams::new(["localhost".to_owned()]).expect("a name");
        let certificate = params.signed_by(&key, &authority).expect("a certificate");
        fs::write(directory.join(format!("{name}.pem")), certificate.pem()).expect("written");
        fs::write(directory.join(format!("{name}.key")), key.serialize_pem()).expect("written");
    }
}

#[test]
fn a_shovel_of_the_configuration_declares_what_it_needs_and_runs() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("advanced.config");
    let terms = r#"[{rabbitmq_shovel, [{shovels, [{fixed, [
        {source, [{uris, ["amqp://"]},
            {declarations, [{'exchange.declare', [{exchange, <<"x">>}, {type, <<"fanout">>}, durable]}, 'queue.declare',
                            {'queue.bind', [{exchange, <<"x">>}, {queue, <<>>}]}]},
            {queue, <<>>}]},
        {destination, [{uris, ["amqp://"]}, {declarations, [{'queue.declare', [{queue, <<"q">>}, durable]}]},
            {publish_fields, [{exchange, <<>>}, {routing_key, <<"q">>}]}, {publish_properties, [{app_id, <<"moved">>}]}]},
        {ack_mode, on_confirm}, {reconnect_delay, 1}]}]}]}]."#;
    std::fs::write(&file, terms).expect("written");
    let variable = ("RABBITMQ_ADVANCED_CONFIG_FILE".into(), file.into_os_string());
    let node = Node::start_as(Setup { environment: vec![variable], ..Setup::default() });
    eventually("it runs", || {
        let status = node.ctl_ok(&["shovel_status"]);
        status.contains("running") && status.contains("static")
    });
    let mut c = Wire::open(&node);
    c.publish("x", "any", "hello");
    c.has_ready("q", 1);
    let message = c.get("q").expect("a message");
    assert_eq!((message.text(), message.properties.app_id().as_ref().map(|id| id.as_str())), ("hello", Some("moved")));
}

#[test]
fn a_shovel_speaks_tls_at_both_ends_and_shows_its_certificate() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    certify(directory.path(), &["node", "shovel"]);
    let file = |name: &str| directory.path().join(name).display().to_string();
    let config = format!(
        "listeners.ssl.1 = 127.0.0.1:0\nssl_options.cacertfile = {}\nssl_options.certfile = {}\nssl_options.keyfile = {}\n\
         ssl_options.verify = verify_peer\nssl_options.fail_if_no_peer_cert = true\n",
        file("ca.pem"),
        file("node.pem"),
        file("node.key")
    );
    let [from, to] = [Node::start_with(&config), Node::start_with(&config)];
    let node = Node::start();
    let uri = |node: &Node, identity: &str| {
        let line = node.ready_line();
        let address = line.split(' ').zip(line.split(' ').skip(1)).find(|(_, next)| next.starts_with("(TLS)"));
        let port = address.and_then(|(address, _)| address.rsplit(':').next()).expect("an address with TLS");
        format!("amqps://guest:guest@localhost:{port}?cacertfile={}{identity}", file("ca.pem"))
    };
    let mut there = Wire::open(&from);
    there.call(queue_declare("q").with(|m| m.durable = true));
    there.publish("", "q", "hello");
    let mut here = Wire::open(&to);
    here.call(queue_declare("q").with(|m| m.durable = true));
    let define = |identity: &str| {
        let value = format!(
            r#"{{"src-uri": "{}", "src-queue": "q", "dest-uri": "{}", "dest-queue": "q", "reconnect-delay": 0.1}}"#,
            uri(&from, identity),
            uri(&to, identity)
        );
        node.ctl_ok(&["set_parameter", "shovel", "s", &value]);
    };
    define("");
    eventually("it is refused without one", || node.ctl_ok(&["shovel_status"]).contains("terminated"));
    define(&format!("&certfile={}&keyfile={}", file("shovel.pem"), file("shovel.key")));
    eventually("the message comes", || here.take_text("q").as_deref() == Some("hello"));
}

#[test]
fn links_use_the_default_tls_options_of_their_protocol() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    certify(directory.path(), &["node"]);
    let files = |section: &str| {
        let line = |(key, name)| format!("{section}.{key} = {}\n", directory.path().join(name).display());
        [("certfile", "node.pem"), ("keyfile", "node.key"), ("cacertfile", "ca.pem")].map(line)
    };
    // Both clients have a certificate. Only the AMQP 0-9-1 client knows the CA.
    let node = Node::start_with(&format!(
        "listeners.ssl.1 = 127.0.0.1:0\nssl_options.verify = verify_peer\nssl_options.fail_if_no_peer_cert = true\n\
         amqp10_client.ssl_options.verify = verify_none\n{}{}{}",
        files("ssl_options").concat(),
        files("amqp_client.ssl_options").concat(),
        files("amqp10_client.ssl_options")[..2].concat(),
    ));
    let port = node.ready_line().split_once(" (TLS)").and_then(|(start, _)| start.rsplit(':').next());
    let uri = format!("amqps://guest:guest@localhost:{}", port.expect("a TLS port"));
    let mut c = Wire::open(&node);
    for name in ["from", "to"] {
        c.call(queue_declare(name).with(|m| m.durable = true));
    }
    c.publish("", "from", "hello");
    let define = |query: &str| {
        let shovel = serde_json::json!({
            "src-uri": uri, "src-queue": "from",
            "dest-protocol": "amqp10", "dest-uri": format!("{uri}{query}"), "dest-address": "/queues/to",
        });
        node.ctl_ok(&["set_parameter", "shovel", "s", &shovel.to_string()]);
    };
    define("?verify=verify_peer");
    eventually("the URI overrides the default", || node.ctl_ok(&["shovel_status"]).contains("certificate"));
    define("");
    c.has_ready("to", 1);

    node.ctl_ok(&["set_parameter", "federation-upstream", "u", &format!(r#"{{"uri": "{uri}", "queue": "to"}}"#)]);
    node.ctl_ok(&["set_policy", "p", "^federated$", r#"{"federation-upstream": "u"}"#]);
    c.call(queue_declare("federated").with(|m| m.durable = true));
    eventually("the federation link runs", || node.ctl_ok(&["federation_status"]).contains("running"));
}
