//! `warrenmq check-config`, `reload_config` and SIGHUP.

use std::fs;
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};
use warrenmq_tests::node::binary;
use warrenmq_tests::{Node, eventually};

/// Checks a configuration in an empty directory. Returns the exit code and the output.
fn check(config: &str, options: &[&str]) -> (i32, String) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    fs::write(directory.path().join("test.conf"), config).expect("written");
    let mut command = Command::new(binary().canonicalize().expect("the binary exists"));
    command.args(["check-config", "--config", "test.conf"]).args(options).current_dir(&directory);
    let output = command.env("RABBITMQ_ERLANG_COOKIE", "a-secret-of-more-than-16-bytes").output().expect("it runs");
    assert_eq!(fs::read_dir(&directory).expect("a directory").count(), 1, "the check creates no files");
    (output.status.code().expect("an exit code"), String::from_utf8(output.stdout).expect("UTF-8"))
}

#[test]
fn the_check_accepts_a_valid_configuration_whose_port_is_in_use() {
    let node = Node::start();
    let config = format!(
        "listeners.tcp.default = {}\nlog.file = node.log\ncluster_formation.classic_config.nodes.1 = rabbit@one\n",
        node.addr()
    );
    let (code, output) = check(&config, &["--strict", "--node-name", "rabbit@one"]);
    assert!(code == 0 && output.starts_with("file: test.conf\n"), "{output}");
}

#[test]
fn an_unknown_key_fails_only_the_strict_check() {
    let (code, output) = check("heartbeet = 5\n", &[]);
    assert!(code == 0 && output.contains("warning: test.conf:1: "), "{output}");
    assert_eq!(check("heartbeet = 5\n", &["--strict"]).0, 1);
}

#[test]
fn the_check_rejects_invalid_values_and_unusable_files() {
    let tls = |prefix: &str| format!("{prefix}.certfile = missing.pem\n{prefix}.keyfile = missing.pem\n");
    let member = "cluster_formation.classic_config.nodes.1 = rabbit@one\n";
    for (config, expected) in [
        ("\nheartbeat = soon\n".to_owned(), "test.conf:2"),
        (format!("listeners.ssl.default = 5671\n{}", tls("ssl_options")), "missing.pem"),
        (format!("management.ssl.port = 15671\n{}", tls("management.ssl")), "missing.pem"),
        (
            format!("{member}cluster.ssl_options.cacertfile = missing.pem\n{}", tls("cluster.ssl_options")),
            "missing.pem",
        ),
        ("cluster.secret_file = missing.secret\n".to_owned(), "missing.secret"),
        ("cluster_formation.classic_config.nodes.1 = rabbit@other\n".to_owned(), "rabbit@other"),
        ("load_definitions = test.conf\n".to_owned(), "load_definitions"),
    ] {
        let (code, output) = check(&config, &["--node-name", "rabbit@one"]);
        let is_reported = output.lines().any(|line| line.starts_with("error: ") && line.contains(expected));
        assert!(code == 1 && is_reported, "{config}\n{output}");
    }
}

fn rewrite(node: &Node, config: &str) {
    let file = query(node, "status")["config_files"][0].as_str().expect("a path").to_owned();
    fs::write(file, config).expect("written");
}

fn query(node: &Node, command: &str) -> Value {
    serde_json::from_str(&node.ctl_ok(&[command, "--formatter", "json"])).expect("JSON")
}

fn has_alarm(node: &Node) -> bool {
    !node.ctl(&["check_local_alarms"]).status.success()
}

#[test]
fn a_reload_applies_thresholds_and_log_levels_and_lists_the_rest() {
    let node = Node::start_with("heartbeat = 30\nchannel_max = 10\n");
    let config = "heartbeat = 10\nchannel_max = 10\ndefault_pass = hunter2\nlog.console.level = debug\n\
                  vm_memory_high_watermark.absolute = 1\n";
    rewrite(&node, config);
    let report = query(&node, "reload_config");
    assert_eq!(report["applied"], json!(["vm_memory_high_watermark", "log.console.level"]));
    assert_eq!(report["restart_required"], json!(["default_pass", "heartbeat"]));
    assert!(has_alarm(&node));
    eventually("debug lines are logged", || node.log().contains("DEBUG"));
    assert!(!node.log().contains("hunter2"));
    assert!(node.ctl_ok(&["reload_config"]).ends_with("Applied: none\nRestart required: default_pass, heartbeat\n"));

    node.ctl_ok(&["stop_app"]);
    node.ctl_ok(&["start_app"]);
    assert!(has_alarm(&node), "the reloaded watermark outlasts start_app");

    // `cluster.lost_after` has its default value, so it changes nothing.
    rewrite(&node, "heartbeat = 30\nchannel_max = 10\ncluster.lost_after = 60000\n");
    assert_eq!(query(&node, "reload_config")["restart_required"], json!([]));
    assert!(!has_alarm(&node));
}

#[test]
fn a_malformed_file_does_not_fail_the_probe_of_a_running_node() {
    let node = Node::start_with("");
    let name = node.ctl_ok(&["eval", "node()."]);
    let name = name.trim().trim_matches('\'');
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("malformed.conf");
    let ping = |name: &str| {
        let mut command = Command::new(binary());
        command.args(["ctl", "ping"]).env("RABBITMQ_CONFIG_FILE", &file).env("WARRENMQ_DATA_DIR", node.data_dir());
        command.env("RABBITMQ_NODENAME", name).output().expect("it runs")
    };
    for content in ["heartbeat: 30", "heartbeat =", "[{rabbit, ["] {
        fs::write(&file, content).expect("written");
        assert!(ping(name).status.success(), "{content}");
        assert!(!ping("another@localhost").status.success(), "{content}");
        assert!(String::from_utf8_lossy(&ping("").stderr).contains("malformed.conf:1"), "{content}");
    }
}

#[test]
fn sighup_reloads_and_keeps_run_time_overrides_of_unchanged_keys() {
    let node = Node::start_with("");
    node.ctl_ok(&["set_vm_memory_high_watermark", "0.9"]);
    rewrite(&node, "disk_free_limit.absolute = 12345\n");
    node.signal(Signal::HUP);
    eventually("the limit is reloaded", || query(&node, "status")["disk_free_limit"] == 12345);
    assert_eq!(query(&node, "status")["vm_memory_high_watermark_setting"], json!({"relative": 0.9}));
    assert!(node.ctl_ok(&["environment"]).contains("12345"));
}

#[test]
fn an_invalid_configuration_is_not_applied_in_part() {
    let node = Node::start_with("");
    rewrite(&node, "vm_memory_high_watermark.absolute = 1\nheartbeat = soon\n");
    let (code, error) = node.ctl_fails(&["reload_config"]);
    assert!(code == 65 && error.contains(":2: heartbeat"), "{code}: {error}");
    assert!(!has_alarm(&node));
}
