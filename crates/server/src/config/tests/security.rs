//! A security setting is honoured, or the node does not start.

use super::*;

const TLS_ONLY: &str = "listeners.tcp = none\nlisteners.ssl.default = 5671\nssl_options.certfile = /c.pem\n";
const ERL_ARGS: &str = "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS";

/// The plaintext listeners beside AMQP: management, Prometheus, streams and inter-node.
fn plaintext(main: &str, plugins: &[&str], has_cookie: bool) -> Vec<String> {
    let mut config = config(main);
    restrict_default_listeners(&mut config, &plugins.iter().map(ToString::to_string).collect(), has_cookie);
    let http = config.management.at.listen.into_iter().chain(config.prometheus.at.listen);
    let all = http.chain(config.stream.listeners).chain(config.cluster.standby.map(ListenAddress::Ip));
    all.map(|address| address.to_string().replace(" of all interfaces", "")).collect()
}

/// Loads `rabbitmq-env.conf` and `advanced.config` with these contents. `DIR` stands for the directory, which also has `tls.config`.
fn with_files(env_file: &str, advanced: &str, tls_options: &str) -> Result<Config, String> {
    let directory = directory("", &[]);
    let path = |name: &str| directory.path().join(name).display().to_string();
    for (name, content) in [("env", env_file), ("advanced.config", advanced), ("tls.config", tls_options)] {
        fs::write(path(name), content.replace("DIR/", &path(""))).expect("written");
    }
    let environment = Environment::of(&[("RABBITMQ_CONF_ENV_FILE", &path("env"))]);
    load(&args_for(&directory), &environment).map(|loaded| loaded.config).map_err(|error| error.to_string())
}

#[test]
fn a_tls_only_node_opens_only_the_plaintext_ports_that_are_asked_for() {
    assert_eq!(plaintext("", &[], false), ["port 15672", "port 15692", "port 5552", "0.0.0.0:25672"]);
    assert_eq!(plaintext(TLS_ONLY, &["rabbitmq_stream"], false), [""; 0]);
    assert_eq!(plaintext(&format!("{TLS_ONLY}prometheus.tcp.port = 9\n"), &[], true), ["port 9", "0.0.0.0:25672"]);
}

#[test]
fn default_listeners_use_the_addresses_of_the_amqp_listeners() {
    let main = "listeners.tcp.1 = 127.0.0.1:5672\n";
    assert_eq!(
        plaintext(main, &[], false),
        ["127.0.0.1:15672", "127.0.0.1:15692", "127.0.0.1:5552", "127.0.0.1:25672"]
    );
    let main = format!("{main}listeners.tcp.2 = 192.0.2.1:5672\ndistribution.listener.interface = 192.0.2.2\n");
    let expected = ["port 15672", "192.0.2.1:15692", "192.0.2.1:5552", "127.0.0.1:5552", "192.0.2.2:25672"];
    assert_eq!(plaintext(&main, &["rabbitmq_management"], false), expected);
}

#[test]
fn addresses_in_erlang_terms_restrict_their_listeners() {
    let advanced =
        "[{kernel, [{inet_dist_use_interface, {127,0,0,2}}]}, {rabbit, [{tcp_listeners, [{{127,0,0,3}, 5672}]}]},
        {rabbitmq_stream, [{tcp_listeners, []}]}, {rabbitmq_management, [{tcp_config, [{ip, {127,0,0,4}}]}]}].";
    let config = with_files("", advanced, "").expect("valid");
    assert_eq!(config.cluster.listen.to_string(), "127.0.0.2:25672");
    assert_eq!((listeners(&config), config.stream.listeners), (vec!["127.0.0.3:5672".to_owned()], Vec::new()));
    assert_eq!(config.management.at.listen, ListenAddress::parse("127.0.0.4:15672").ok());
    let config = with_files(&format!("{ERL_ARGS}='-kernel inet_dist_use_interface {{0,0,0,0, 0,0,0,1}}'"), "", "");
    assert_eq!(config.expect("valid").cluster.listen.to_string(), "[::1]:25672");
}

#[test]
fn erlang_distribution_tls_selects_the_inter_node_certificates() {
    let env_file = format!(
        "{ERL_ARGS}=+K\n{ERL_ARGS}=\"${ERL_ARGS} true\n  -proto_dist inet_tls\n  -ssl_dist_optfile DIR/tls.config\"\n"
    );
    let options = r#"[{server, [{cacertfile, "/ca"}, {certfile, "/s"}, {keyfile, "/k"}, {password, "p"}, {verify, verify_peer}]},
        {client, [{certfile, "/c"}, {customize_hostname_check, [{match_fun, public_key:pkix_verify_hostname_match_fun(https)}]}]}]."#;
    let tls = with_files(&env_file, "", options).expect("valid").cluster.tls.from_erlang.expect("TLS");
    assert_eq!([tls.server.authority, tls.server.certificate, tls.server.key], ["/ca", "/s", "/k"].map(Path::new));
    assert_eq!([tls.client.authority, tls.client.certificate, tls.client.key], ["/ca", "/c", "/c"].map(Path::new));
    assert_eq!((tls.server.password.as_deref(), tls.client.password), (Some("p"), None));

    let inline = format!("{ERL_ARGS}='-proto_dist inet6_tls -ssl_dist_opt server_certfile /s server_cacertfile /ca'");
    let tls = with_files(&inline, "", "").expect("valid").cluster.tls.from_erlang.expect("TLS");
    assert_eq!(tls.client, tls.server);

    for options in ["", "[{server, [{certfile, \"/s\"}]}].", "[{server, [{crl_check, true}]}].", "nonsense("] {
        let error = with_files(&env_file, "", options).expect_err(options);
        assert!(error.contains("-proto_dist inet_tls") && error.contains("cluster.ssl_options"), "{error}");
    }
}

#[test]
fn a_security_setting_that_would_have_no_effect_prevents_the_start() {
    for line in [
        "ssl_options.verfy = verify_peer",
        "ssl_option.fail_if_no_peer_cert = true",
        "management.ssl.signature_algs.1 = ed25519",
        "cluster.ssl_options.crl_check = true",
        "auth_ldap.use_starttsl = true",
        "prometheus.authentication.enable = true",
        "stream.listener.tcp = none",
        "listener.tcp = none",
        "stomp.listener.tcp = none",
        "web_mqtt.ssl.verfy = verify_peer",
        "trust_store.directory = /etc/trusted",
    ] {
        assert!(refused(line).contains("main.conf:1: "), "{line}");
    }
    for line in ["management.ssl.idle_timeout = 1", "management.listener.server.compress = true"] {
        assert_eq!(loaded(line).warnings.len(), 1, "{line}");
    }
    assert!(with_files("", "[{rabbit, [{ssl_options, [{verify_fun, {my, check}}]}]}].", "").is_err());
    for line in ["NODE_IP_ADDRESS=$(hostname -i)", "SERVER_ERL_ARGS=\"-pa `erl` -proto_dist inet_tls\""] {
        assert!(with_files(line, "", "").expect_err(line).contains("shell code"), "{line}");
    }
}
