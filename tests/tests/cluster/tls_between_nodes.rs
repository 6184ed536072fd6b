//! Links between nodes with TLS: who takes part has a certificate of the cluster's authority, and knows the secret.

use std::fs;
use std::process::Command;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tempfile::TempDir;
use warrenmq_tests::cluster::{Cluster, NAMES};
use warrenmq_tests::methods::queue_declare;
use warrenmq_tests::node::binary;
use warrenmq_tests::{Wire, With, eventually};

/// Certifies nodes.
pub(crate) struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    directory: TempDir,
}

impl Authority {
    pub(crate) fn new() -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        let issuer = CertifiedIssuer::self_signed(params, key).expect("a certificate");
        let directory = tempfile::tempdir().expect("a temporary directory");
        fs::write(directory.path().join("ca.pem"), issuer.pem()).expect("written");
        Authority { issuer, directory }
    }

    /// The configuration of a node that gets a certificate.
    pub(crate) fn certify(&self, node: &str) -> String {
        let key = KeyPair::generate().expect("a key");
        let params = CertificateParams::new([node.to_owned()]).expect("a name");
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        let file = |name: &str| self.directory.path().join(name);
        fs::write(file(&format!("{node}.pem")), certificate.pem()).expect("written");
        fs::write(file(&format!("{node}.key")), key.serialize_pem()).expect("written");
        let line = |key: &str, name: &str| format!("cluster.ssl_options.{key} = {}\n", file(name).display());
        line("cacertfile", "ca.pem")
            + &line("certfile", &format!("{node}.pem"))
            + &line("keyfile", &format!("{node}.key"))
    }
}

#[test]
fn the_cli_of_another_host_needs_a_certificate_too() {
    let authority = Authority::new();
    let cluster = Cluster::start_as("", |number, setup| setup.config = Some(authority.certify(NAMES[number])));
    let arguments = &cluster.setup(0).arguments;
    let secret = &arguments[arguments.iter().position(|word| word == "--cluster-secret-file").expect("a secret") + 1];
    let lists_users = |tls: &str| {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let config = directory.path().join("cli.conf");
        fs::write(&config, format!("{tls}cluster.secret_file = {}\n", secret.display())).expect("written");
        let (_, port) = cluster.address(0).rsplit_once(':').expect("a port");
        let mut command = Command::new(binary());
        command.args(["ctl", "list_users", "-n", &format!("a@localhost:{port}"), "--config"]).arg(config);
        let output = command.arg("--data-dir").arg(directory.path()).output().expect("the binary runs");
        String::from_utf8_lossy(&output.stdout).contains("guest")
    };
    assert!(lists_users(&authority.certify("cli")));
    assert!(!lists_users("") && !lists_users(&Authority::new().certify("cli")));
}

#[test]
fn nodes_take_part_with_a_certificate_of_the_authority_alone() {
    let authority = Authority::new();
    let mut cluster = Cluster::start_as("", |number, setup| setup.config = Some(authority.certify(NAMES[number])));
    let mut client = Wire::open(cluster.node(0));
    client.call(queue_declare("q").with(|m| m.durable = true));
    // Larger than what one TLS record, or one fragment of a link, holds.
    client.publish("", "q", vec![b'x'; 1 << 20]);
    client.has_ready("q", 1);
    cluster.kill(0);
    assert_eq!(Wire::open(cluster.node(2)).take_text("q").map(|text| text.len()), Some(1 << 20));
    cluster.start_missing();
    cluster.is_whole();

    // All know the secret.
    let another = Authority::new();
    for (name, config) in [("d@stranger", another.certify("d").as_str()), ("e@plain", "")] {
        let number = cluster.start_single_with(name, config);
        let node = cluster.node(number);
        node.ctl_ok(&["stop_app"]);
        let (code, said) = node.ctl_fails(&["join_cluster", cluster.address(1)]);
        assert!(code == 69 && said.contains("unable to perform an operation on node"), "{code} {said}");
        assert!(said.contains("TLS") || config.is_empty(), "{said}");
    }
    let number = cluster.start_single_with("f@certified", &authority.certify("f"));
    let node = cluster.node(number);
    node.ctl_ok(&["stop_app"]);
    node.ctl_ok(&["join_cluster", cluster.address(1)]);
    node.ctl_ok(&["start_app"]);
    eventually("it is let in", || node.ctl_ok(&["cluster_status"]).matches("has all data").count() == 4);
}

#[test]
fn a_node_says_which_certificate_it_cannot_use() {
    let authority = Authority::new();
    let config = authority.certify("a");
    fs::write(authority.directory.path().join("a.pem"), "none").expect("written");
    let mut cluster = Cluster::empty();
    let refusal = cluster.refuses_to_start("a@one", &config);
    assert!(refusal.contains("a.pem: no PEM certificate found"), "{refusal}");
    let half: String = config.lines().take(2).map(|line| format!("{line}\n")).collect();
    let refusal = cluster.refuses_to_start("b@two", &half);
    assert!(refusal.contains("requires cluster.ssl_options.cacertfile, .certfile and .keyfile"), "{refusal}");
}

#[test]
fn a_node_with_erlang_distribution_tls_joins_nodes_that_require_tls() {
    let authority = Authority::new();
    let cluster = Cluster::start_as("", |number, setup| {
        let config = authority.certify(NAMES[number]);
        if number > 0 {
            return setup.config = Some(config);
        }
        let file = |name: &str| authority.directory.path().join(name).display().to_string();
        let (ca, certificate, key) = (file("ca.pem"), file("a.pem"), file("a.key"));
        let options = format!("[{{cacertfile, {ca:?}}}, {{certfile, {certificate:?}}}, {{keyfile, {key:?}}}]");
        fs::write(file("tls.config"), format!("[{{server, {options}}}, {{client, {options}}}].")).expect("written");
        let arguments = format!("-proto_dist inet_tls -ssl_dist_optfile {}", file("tls.config"));
        setup.environment.push(("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS".into(), arguments.into()));
    });
    cluster.is_whole();
}
