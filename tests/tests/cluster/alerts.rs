//! Evaluates the shipped alert rules with `promtool`, on metrics that are scraped from real nodes during incidents.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use amq_protocol::protocol::confirm;
use serde_json::json;
use warrenmq_tests::clock::FakeClock;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{consume, qos, queue_declare};
use warrenmq_tests::node::binary;
use warrenmq_tests::power::{Failure, environment, shim, skipped};
use warrenmq_tests::{Http, Node, Setup, Wire, With as _, eventually};

use crate::catch_up_and_repair::{CONFIG, declare, files, fill};

const RULES: &str = include_str!("../../../deploy/monitoring/alerts.yml");
/// The number of times that the rules are evaluated in one check.
const STEPS: u64 = 30;
/// Labels that identify the subject of an alert.
const SUBJECT: &str = "alertname, instance, queue";

fn has_promtool() -> bool {
    let is_installed = Command::new("promtool").arg("--version").output().is_ok();
    if !is_installed {
        skipped("no promtool");
    }
    is_installed
}

fn now() -> Duration {
    UNIX_EPOCH.elapsed().expect("the clock is past 1970")
}

/// Scrapes a node until its metrics contain `text`.
#[track_caller]
fn scrape_until(node: &Node, text: &str) -> String {
    let (http, mut metrics) = (Http::told(node, "metrics for Prometheus"), String::new());
    eventually(text, || {
        metrics = http.ask("GET", "/metrics", "").body;
        // A check repeats the scrape for hours, and a starting node does not know the targets of its shards yet.
        metrics.contains(text) && metrics.contains("\nwarrenmq_shard_moves_pending 0")
    });
    metrics
}

fn scrape(node: &Node) -> String {
    scrape_until(node, "\nwarrenmq_has_quorum 1")
}

/// What Prometheus sees of a node during a check.
#[derive(Clone, Copy)]
enum Target<'a> {
    /// Every scrape returns these metrics.
    Up(&'a str),
    /// Every scrape fails.
    Down,
    /// Service discovery removes the target after one scrape of these metrics.
    Removed(&'a str),
}

/// Checks that exactly the `expected` alerts fire after `hours`. Each has a name and labels. `instance` is the target's index.
#[track_caller]
fn assert_alerts(targets: &[Target<'_>], hours: u64, expected: &[(&str, &str)]) {
    let mut input = Vec::new();
    for (instance, target) in targets.iter().enumerate() {
        let (metrics, up, repetition) = match *target {
            Target::Up(metrics) => (metrics, "up 1", format!("+0x{STEPS}")),
            Target::Down => ("", "up 0", format!("+0x{STEPS}")),
            Target::Removed(metrics) => (metrics, "up 1", " stale".to_owned()),
        };
        for line in metrics.lines().chain([up]).filter(|line| !line.starts_with('#')) {
            let (series, value) = line.rsplit_once(' ').expect("a sample");
            let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
            let mut value: f64 = value.parse().expect("a number");
            // The clock of promtool starts at 0.
            if name.ends_with("_timestamp_seconds") && value != 0.0 {
                value -= now().as_secs_f64();
            }
            if RULES.contains(name) && !value.is_nan() {
                let series = format!(r#"{name}{{job="warrenmq",instance="{instance}",{labels}"#);
                input.push(json!({"series": series, "values": format!("{value}{repetition}")}));
            }
        }
    }
    let sample =
        |(name, labels): &(&str, &str)| json!({"labels": format!("{{alertname='{name}',{labels}}}"), "value": 1});
    let check = json!({
        "expr": format!("group by ({SUBJECT}) (ALERTS{{alertstate='firing'}})"),
        "eval_time": format!("{hours}h"),
        "exp_samples": Vec::from_iter(expected.iter().map(sample)),
    });
    let interval = format!("{}m", hours * 60 / STEPS);
    let test = json!({
        "rule_files": ["alerts.yml"],
        "evaluation_interval": interval,
        "tests": [{"interval": interval, "input_series": input, "promql_expr_test": [check]}],
    });
    let directory = tempfile::tempdir().expect("a temporary directory");
    fs::write(directory.path().join("alerts.yml"), RULES).expect("the rules are written");
    fs::write(directory.path().join("test.yml"), test.to_string()).expect("the test is written");
    let output = Command::new("promtool").args(["test", "rules", "test.yml"]).current_dir(&directory).output();
    let output = output.expect("promtool runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

fn fill_queue(node: &Node, queue: &str, count: u64) {
    let mut client = Wire::open(node);
    client.call(queue_declare(queue).with(|m| m.durable = true));
    client.call(confirm::Select::default());
    (0..count).for_each(|_| _ = client.publish("", queue, "x"));
    client.all_confirmed(1..=count);
}

fn consumer_of(node: &Node, queue: &str) -> Wire {
    let mut client = Wire::open(node);
    client.call(qos(1));
    client.call(consume(queue, "tag"));
    client.delivery();
    client
}

#[test]
fn a_backlog_without_a_consumer_fires_among_other_queues() {
    if !has_promtool() {
        return;
    }
    let node = Node::start_with(CONFIG);
    (0..22).for_each(|number| fill_queue(&node, &format!("short-{number}"), 100));
    fill_queue(&node, "unattended", 10_100);
    let _other = consumer_of(&node, "short-0");
    // A scrape omits the queues of a shard that responds late.
    let metrics = scrape_until(&node, "\nrabbitmq_queues 23\n");
    assert_eq!(metrics.matches("\nwarrenmq_queue_messages_without_consumers{").count(), 20);
    assert_alerts(&[Target::Up(&metrics)], 1, &[("WarrenmqNobodyConsumes", "queue='unattended'")]);

    let _consumer = consumer_of(&node, "unattended");
    assert_alerts(&[Target::Up(&scrape_until(&node, "\nrabbitmq_queues 23\n"))], 1, &[]);
}

#[test]
fn an_old_message_without_a_timestamp_property_fires_except_in_a_stream() {
    let Some(clock) = FakeClock::new().filter(|_| has_promtool()) else { return };
    let mut setup = Setup::config("prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\n");
    clock.install(&mut setup);
    let mut node = Node::start_as(setup);
    declare(&node);
    fill(&node, 0..1);
    fill_queue(&node, "unacked", 1);
    node.kill();
    clock.set_error(2 * 3600);
    node.restart();
    fill_queue(&node, "recent", 1);
    let _stuck = consumer_of(&node, "unacked");
    let mut metrics = String::new();
    eventually("both old messages are reported", || {
        metrics = scrape(&node);
        ["queue=\"queue\"", "queue=\"unacked\""].iter().all(|label| metrics.contains(label))
    });
    let expected = ["queue='queue'", "queue='unacked'"].map(|labels| ("WarrenmqOldHeadMessage", labels));
    assert_alerts(&[Target::Up(&metrics)], 1, &expected);
}

#[test]
fn clock_skew_a_lost_majority_and_a_complete_outage_fire() {
    let Some(clock) = FakeClock::new().filter(|_| has_promtool()) else { return };
    let mut cluster = Cluster::start_as(CONFIG, |number, setup| {
        if number == 2 {
            clock.install(setup);
        }
    });
    let scrape_with_skew = |node: &Node, is_skewed: bool| {
        let mut metrics = String::new();
        eventually("the node is connected and has compared its clock", || {
            metrics = scrape(node);
            metrics.contains("\nrabbitmq_unreachable_cluster_peers_count 0")
                && metrics.contains(if is_skewed {
                    "\nwarrenmq_clock_skew_seconds 5"
                } else {
                    "\nwarrenmq_clock_skew_seconds 0"
                })
        });
        metrics
    };
    let healthy = cluster.nodes().map(|node| scrape_with_skew(node, false));
    assert_alerts(&healthy.each_ref().map(|metrics| Target::Up(metrics)), 1, &[]);
    assert_alerts(&[Target::Up(&healthy[0]), Target::Down], 1, &[("WarrenmqTargetDown", "instance='1'")]);

    clock.set_error(550);
    let (wrong, right) = (scrape_with_skew(cluster.node(2), true), scrape_with_skew(cluster.node(0), false));
    assert_alerts(&[Target::Up(&right), Target::Up(&wrong)], 1, &[("WarrenmqClockSkew", "instance='1'")]);

    cluster.kill(2);
    cluster.kill(1);
    scrape_until(cluster.node(0), "\nrabbitmq_unreachable_cluster_peers_count 2");
    let minority = scrape_until(cluster.node(0), "\nwarrenmq_has_quorum 0");
    let expected = ["WarrenmqNoQuorum", "WarrenmqNodeUnreachable"].map(|name| (name, "instance='0'"));
    assert_alerts(&[Target::Up(&minority), Target::Down, Target::Down], 1, &expected);

    assert_alerts(&[Target::Down; 3], 1, &[("WarrenmqClusterDown", "")]);
    assert_alerts(&healthy.each_ref().map(|metrics| Target::Removed(metrics)), 1, &[("WarrenmqClusterDown", "")]);
}

#[test]
fn unrepaired_corruption_fires() {
    if !has_promtool() {
        return;
    }
    let node = Node::start_with(CONFIG);
    declare(&node);
    fill(&node, 0..5);
    let segment = files(&node.data_dir().join("streams"), ".segment").remove(0);
    let segment = fs::File::options().write(true).open(segment).expect("the segment exists");
    segment.write_all_at(b"corrupt", 10_000).expect("the segment is writable");
    node.ctl_fails(&["scrub"]);
    assert_alerts(&[Target::Up(&scrape(&node))], 1, &[("WarrenmqUnrepairedCorruption", "instance='0'")]);
}

#[test]
fn a_frozen_disk_fires() {
    let Some(shim) = shim().filter(|_| has_promtool()) else { return };
    let directory = tempfile::tempdir().expect("a temporary directory");
    let [data, attic, hang] = ["data", "attic", "hang"].map(|name| directory.path().join(name));
    let failure = Failure { after: 0, seed: 1, some: false, delay_us: 0, lies: false };
    let mut environment = environment(shim, &data, &attic, &failure);
    environment.push(("PF_HANG_SYNC".into(), hang.clone().into()));
    let node = Node::start_as(Setup { data_dir: Some(data), environment, ..Setup::config(CONFIG) });
    let mut client = Wire::open(&node);
    client.call(queue_declare("q").with(|m| m.durable = true));
    client.call(confirm::Select::default());
    fs::write(&hang, "").expect("the file is written");
    client.publish("", "q", "x");
    let frozen = scrape_until(&node, "\nwarrenmq_frozen_disk_alarm 1");
    fs::remove_file(&hang).expect("the file exists");
    assert_alerts(&[Target::Up(&frozen)], 1, &[("WarrenmqFrozenDisk", "instance='0'")]);
    scrape_until(&node, "\nwarrenmq_frozen_disk_alarm 0");
}

#[test]
fn an_expiring_certificate_fires_until_it_is_replaced() {
    if !has_promtool() {
        return;
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (file, key) = (directory.path().join("server.pem"), rcgen::KeyPair::generate().expect("a key"));
    let issue = |days: u64| {
        let mut parameters = rcgen::CertificateParams::new(["localhost".to_owned()]).expect("a valid name");
        parameters.not_after = rcgen::date_time_ymd(1970, 1, 1) + now() + Duration::from_secs(days * 86_400);
        let certificate = parameters.self_signed(&key).expect("a certificate");
        fs::write(&file, certificate.pem() + &key.serialize_pem()).expect("the file is written");
    };
    issue(10);
    // The metric must not depend on the HTTP API.
    let node = Node::start_with(&format!(
        "{CONFIG}management.tcp = none\nlisteners.ssl.default = 127.0.0.1:0\nssl_options.certfile = {0}\nssl_options.keyfile = {0}\n",
        file.display()
    ));
    let expiring = scrape_until(&node, "server.pem");
    assert_alerts(&[Target::Up(&expiring)], 1, &[("WarrenmqCertificateExpiring", "instance='0'")]);
    issue(90);
    assert_alerts(&[Target::Up(&scrape(&node))], 1, &[]);
}

#[test]
fn a_missing_or_old_backup_fires() {
    if !has_promtool() {
        return;
    }
    let node = Node::start_with(CONFIG);
    let never = scrape(&node);
    assert_alerts(&[Target::Up(&never)], 30, &[("WarrenmqNoBackup", "")]);

    let mut backup = Command::new(binary());
    backup.args(["backup", "--to"]).arg(node.directory().join("backup")).arg("--data-dir").arg(node.data_dir());
    assert!(backup.output().expect("the binary runs").status.success());
    eventually("the backup is recorded", || !scrape(&node).contains("\nwarrenmq_backup_size_bytes 0"));
    let done = scrape(&node);
    assert_alerts(&[Target::Up(&done), Target::Up(&never)], 24, &[]);
    assert_alerts(&[Target::Up(&done), Target::Up(&never)], 30, &[("WarrenmqBackupTooOld", "")]);
}

#[test]
fn each_alert_links_to_its_runbook_section() {
    let runbook = include_str!("../../../docs/runbook.md");
    let sections: Vec<_> = runbook.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    let rules: Vec<_> = RULES.split("- alert: ").skip(1).filter_map(|rule| rule.split_once('\n')).collect();
    assert_eq!(Vec::from_iter(rules.iter().map(|(name, _)| *name)), sections);
    for (name, rule) in rules {
        assert!(rule.contains(&format!("runbook_url: docs/runbook.md#{}\n", name.to_lowercase())), "{name}");
    }
}
