//! Runs the configuration, environment, probes and hooks of `deploy/kubernetes` with processes in network namespaces.

use std::ffi::OsString;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;
use warrenmq_tests::cluster::free_address;
use warrenmq_tests::methods::queue_declare;
use warrenmq_tests::network::Network;
use warrenmq_tests::node::{Starting, binary};
use warrenmq_tests::{Node, PATIENCE, Setup, Wire, With, eventually};
use yaml_rust2::{Yaml, YamlLoader};

use crate::scaling::{assert_all_have, publish_to_all, shards};

const NAMESPACE: &str = "shop";
/// The value of every key of the Secret.
const SECRET: &str = "a-secret-of-more-than-16-bytes";

/// The first object of a manifest.
fn manifest(name: &str) -> Yaml {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/kubernetes").join(name);
    YamlLoader::load_from_str(&fs::read_to_string(path).expect("a manifest")).expect("valid YAML").remove(0)
}

#[track_caller]
fn text(value: &Yaml) -> &str {
    value.as_str().expect("a string")
}

/// Links the image's programs into a directory.
fn install_tools(directory: &Path) {
    for tool in ["warrenmq", "rabbitmq-diagnostics", "rabbitmq-upgrade"] {
        symlink(binary().canonicalize().expect("the binary"), directory.join(tool)).expect("a link");
    }
}

/// Prepares the `command` of a probe, hook or container, with the programs in `tools` on the path.
fn command(owner: &Yaml, tools: &Path) -> Command {
    let words: Vec<&str> = owner["command"].as_vec().expect("a command").iter().map(text).collect();
    let mut command = Command::new(words[0]);
    let path = format!("{}:{}", tools.display(), std::env::var("PATH").expect("PATH is set"));
    command.args(&words[1..]).env("PATH", path);
    command
}

/// A container's variables, expanded as the kubelet does.
fn environment(container: &Yaml, pod_name: &str) -> Vec<(OsString, OsString)> {
    let mut variables: Vec<(&str, String)> = Vec::new();
    for variable in container["env"].as_vec().expect("a list") {
        let value = match (variable["value"].as_str(), variable["valueFrom"]["fieldRef"]["fieldPath"].as_str()) {
            (Some(value), _) => variables
                .iter()
                .fold(value.to_owned(), |value, (name, earlier)| value.replace(&format!("$({name})"), earlier)),
            (None, Some("metadata.name")) => pod_name.to_owned(),
            (None, Some("metadata.namespace")) => NAMESPACE.to_owned(),
            (None, _) => SECRET.to_owned(),
        };
        variables.push((text(&variable["name"]), value));
    }
    variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect()
}

/// The pods of the StatefulSet, with their volumes.
struct StatefulSet {
    manifest: Yaml,
    network: Network,
    directory: TempDir,
    /// The configuration file of the pods that are created next.
    config: String,
}

impl StatefulSet {
    fn new() -> Option<Self> {
        Self::with_hosts(3)
    }

    fn with_hosts(count: u8) -> Option<Self> {
        let directory = tempfile::tempdir().expect("a temporary directory");
        // The test machine's disk may have less free space than the manifest asks for.
        let config =
            text(&manifest("config.yaml")["data"]["warrenmq.conf"]).to_owned() + "disk_free_limit.absolute = 50MB\n";
        let set = Self { manifest: manifest("statefulset.yaml"), network: Network::new(count)?, directory, config };
        set.network.name_hosts(&(0..count.into()).map(|pod| set.host_name(pod)).collect::<Vec<_>>());
        install_tools(set.directory.path());
        Some(set)
    }

    fn container(&self) -> &Yaml {
        &self.manifest["spec"]["template"]["spec"]["containers"][0]
    }

    fn pod_name(&self, pod: usize) -> String {
        format!("{}-{pod}", text(&self.manifest["metadata"]["name"]))
    }

    fn host_name(&self, pod: usize) -> String {
        format!("{}.{}.{NAMESPACE}", self.pod_name(pod), text(&self.manifest["spec"]["serviceName"]))
    }

    fn volume(&self, pod: usize) -> PathBuf {
        self.directory.path().join(self.pod_name(pod))
    }

    fn environment(&self, pod: usize) -> Vec<(OsString, OsString)> {
        environment(self.container(), &self.pod_name(pod))
    }

    fn create_pod(&self, pod: usize) -> Starting {
        Starting::begin(Setup {
            data_dir: Some(self.volume(pod)),
            host: Some(self.network.host(pod)),
            environment: self.environment(pod),
            ..Setup::config(&self.config)
        })
    }

    /// Prepares the command of a pod's probe or hook.
    fn exec(&self, pod: usize, handler: &Yaml) -> Command {
        let mut command = command(&handler["exec"], self.directory.path());
        command.envs(self.environment(pod)).env("WARRENMQ_DATA_DIR", self.volume(pod));
        command
    }

    /// Runs a probe or hook of a pod, and returns whether it succeeded.
    fn passes(&self, pod: usize, handler: &Yaml) -> bool {
        let Some(path) = handler["httpGet"]["path"].as_str() else {
            return self.exec(pod, handler).output().expect("the command runs").status.success();
        };
        let mut ports = self.container()["ports"].as_vec().expect("a list").iter();
        let port = ports.find(|port| port["name"] == handler["httpGet"]["port"]).expect("a named port");
        let port = port["containerPort"].as_i64().and_then(|port| u16::try_from(port).ok()).expect("a port");
        let response = TcpStream::connect((self.network.host(pod).address, port)).and_then(|mut socket| {
            socket.set_read_timeout(Some(PATIENCE))?;
            write!(socket, "GET {path} HTTP/1.0\r\nHost: pod\r\n\r\n")?;
            std::io::read_to_string(socket)
        });
        response.is_ok_and(|response| response.split(' ').nth(1) == Some("200"))
    }

    fn is_ready(&self, pod: usize) -> bool {
        self.passes(pod, &self.container()["readinessProbe"])
    }

    fn await_ready(&self, pods: [Starting; 3]) -> [Node; 3] {
        let nodes = pods.map(|pod| pod.end().expect("the pod starts"));
        eventually("all pods are ready", || (0..3).all(|pod| self.is_ready(pod)));
        nodes
    }
}

#[test]
fn the_manifests_allow_pods_to_start_before_they_have_a_majority() {
    let (set, service) = (manifest("statefulset.yaml"), manifest("services.yaml"));
    assert_eq!(text(&set["spec"]["podManagementPolicy"]), "Parallel");
    assert_eq!(set["spec"]["serviceName"], service["metadata"]["name"]);
    assert_eq!(service["spec"]["selector"], set["spec"]["template"]["metadata"]["labels"]);
    assert_eq!(service["spec"]["publishNotReadyAddresses"], Yaml::Boolean(true));
    let hint = format!("target_cluster_size_hint = {}\n", set["spec"]["replicas"].as_i64().expect("a number"));
    assert!(text(&manifest("config.yaml")["data"]["warrenmq.conf"]).contains(&hint));
}

#[test]
fn pods_form_a_cluster_and_survive_a_full_restart_in_another_order() {
    let Some(set) = StatefulSet::new() else { return };
    let container = set.container();
    let nodes = set.await_ready([2, 1, 0].map(|pod| set.create_pod(pod)));
    nodes[0].ctl_ok(&["add_vhost", "kept"]);

    assert!(set.passes(0, &container["lifecycle"]["preStop"]));
    assert!(!set.is_ready(0), "a drained pod receives no clients");
    drop(nodes);

    let first = set.create_pod(1);
    eventually("the startup probe passes without a majority", || set.passes(1, &container["startupProbe"]));
    assert!(set.passes(1, &container["livenessProbe"]) && !set.is_ready(1));
    for node in set.await_ready([first, set.create_pod(2), set.create_pod(0)]) {
        assert!(node.ctl_ok(&["list_vhosts"]).contains("kept"));
    }
}

#[test]
fn an_added_pod_takes_over_shards_and_returns_them_before_its_removal() {
    const QUEUES: usize = 12;
    let Some(mut set) = StatefulSet::with_hosts(4) else { return };
    set.config += "cluster.replication_factor = 3\nloopback_users = none\n";
    let nodes = set.await_ready([0, 1, 2].map(|pod| set.create_pod(pod)));
    nodes[0].ctl_ok(&["add_user", "guest", "guest"]);
    nodes[0].ctl_ok(&["set_permissions", "guest", ".*", ".*", ".*"]);
    publish_to_all(&nodes[0], QUEUES, "kept");

    set.config = set.config.replace("size_hint = 3", "size_hint = 4");
    let added = set.create_pod(3).end().expect("the pod starts");
    let name = format!("rabbit@{}", set.host_name(3));
    let has_replica = |shard: &Value| shard["replicas"].as_array().expect("a list").iter().any(|it| *it == *name);
    eventually("the added pod is ready, and stores messages", || {
        set.is_ready(3) && shards(&nodes[0]).iter().any(|shard| has_replica(shard) && shard["queues"] != 0)
    });

    for command in [&["shrink", &name][..], &["stop_app"], &["reset"]] {
        added.ctl_ok(command);
    }
    assert!(!set.is_ready(3));
    drop(added);
    eventually("no shard is on the removed pod", || !shards(&nodes[0]).iter().any(has_replica));
    // The remaining pods tolerate a failure again.
    let [failed, survivor, _other] = nodes;
    drop(failed);
    assert_all_have(&survivor, QUEUES, &["kept"]);
}

#[test]
fn a_pod_waits_for_a_missing_one_unless_the_others_are_stopping_too() {
    let Some(set) = StatefulSet::new() else { return };
    let [first, second, _third] = set.await_ready([0, 1, 2].map(|pod| set.create_pod(pod)));
    drop(first);
    let start_hook = |pod| {
        let mut hook = set.exec(pod, &set.container()["lifecycle"]["preStop"]);
        hook.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("the hook runs")
    };
    let mut hook = start_hook(1);
    let mut errors = BufReader::new(hook.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    let attempts = errors.by_ref().filter(|line| line.contains("time is up")).take(2).count();
    assert_eq!(attempts, 2, "the hook waits while the third pod depends on this one");

    // A hook fails if it reaches its timeout.
    let last_hook = start_hook(2);
    assert!(hook.wait().expect("the hook ends").success());
    drop(second);
    assert!(last_hook.wait_with_output().expect("the hook ends").status.success());
}

#[test]
fn an_incomplete_backup_displaces_no_complete_one_and_outlives_the_next_one() {
    let job = manifest("backup.yaml");
    let container = &job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0];
    let [tools, volume] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
    // This mock writes the node's name as the backup. The name's first letter selects the result.
    let mock = r#"warrenmq() {
        case $2$3 in
          verify*) grep -qv ^x "$4" && echo '{"cluster_id":"rabbitmq-cluster-id-0123abcd"}' ;;
          --nodei*) printf "$3" >"$5"; return 3 ;;
          *) printf "$3" >"$5" ;;
        esac
    }
    date() { cat "$CLOCK"; }
    sleep() { echo $(($(date) + 1)) >"$CLOCK.new"; mv "$CLOCK.new" "$CLOCK"; }
    "#;
    let (script, clock) = (format!("{mock}{}", text(&container["command"][2])), tools.path().join("clock"));
    for (time, nodes, status, kept) in [
        ("20", "c1", 0, "c1"),
        ("30", "i1 i2 i3", 3, "c1 i1 i2 i3"),
        ("40", "i4 i5 i6", 3, "c1 i1 i4 i5 i6"),
        ("50", "x c2", 0, "c1 c2 i1"),
        ("60", "i7", 3, "c1 c2 i1 i7"),
        ("70", "c3", 0, "c2 c3 i7"),
        ("10", "c4", 0, "c3 c4"),
    ] {
        fs::write(&clock, time).expect("written");
        let mut job = Command::new("sh");
        job.args(["-c", &script]).current_dir(&volume).envs([("KEEP", "2"), ("NODES", nodes)]).env("CLOCK", &clock);
        assert_eq!(job.status().expect("the script runs").code(), Some(status), "{nodes}");
        let files = fs::read_dir(&volume).expect("a directory").flatten();
        let mut backups: Vec<_> = files.map(|file| fs::read_to_string(file.path()).expect("text")).collect();
        backups.sort();
        assert_eq!(backups.join(" "), kept, "after {nodes}");
    }
}

#[test]
fn the_backup_job_works_without_the_first_pod() {
    let Some(set) = StatefulSet::new() else { return };
    let [first, _others @ ..] = set.await_ready([0, 1, 2].map(|pod| set.create_pod(pod)));
    drop(first);
    let job = manifest("backup.yaml");
    let container = &job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(text(&container["image"]), text(&set.container()["image"]));
    let (script, volume) = (command(container, set.directory.path()), tempfile::tempdir().expect("a directory"));
    let mut job = Command::new("ip");
    job.args(["netns", "exec", &set.network.host(0).namespace]).arg(script.get_program()).args(script.get_args());
    job.envs(script.get_envs().filter_map(|(name, value)| Some((name, value?)))).envs(environment(container, "job"));
    let output = job.current_dir(&volume).output().expect("the script runs");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(fs::read_dir(&volume).expect("a directory").count(), 1);
}

#[test]
fn the_backup_job_keeps_the_newest_backups_and_deletes_none_when_it_fails() {
    let job = manifest("backup.yaml");
    let container = &job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0];
    let [tools, volume] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
    install_tools(tools.path());
    let keep = text(&container["env"][0]["value"]);
    let start = || {
        let (mut setup, address) = (Setup::default(), free_address());
        setup.arguments = ["--cluster-listen", &address.to_string()].map(Into::into).into();
        setup.environment.push(("RABBITMQ_ERLANG_COOKIE".into(), SECRET.into()));
        let node = Node::start_as(setup);
        eventually("the port is open", || TcpStream::connect(address).is_ok());
        (node, format!("rabbit@{address}"))
    };
    let run = |name: &str| {
        let mut command = command(container, tools.path());
        command.current_dir(&volume).envs(environment(container, "job")).env("NODES", name);
        command.output().expect("the script runs")
    };
    let files = || {
        let mut paths: Vec<_> = fs::read_dir(&volume).expect("a directory").flatten().map(|file| file.path()).collect();
        paths.sort();
        paths
    };
    let (mut node, name) = start();
    assert!(run(&name).status.success());
    let first = files().remove(0);
    let (_, cluster) = first.to_str().and_then(|name| name.rsplit_once('-')).expect("a name with the cluster's ID");
    for year in 2001..=2000 + keep.parse::<u32>().expect("a number") {
        fs::write(volume.path().join(format!("warrenmq-{year}0101T021700Z-{cluster}")), "").expect("written");
    }
    fs::remove_file(&first).expect("it exists");
    let mut client = Wire::open(&node);
    client.call(queue_declare("orders").with(|m| m.durable = true));
    client.publish("", "orders", "kept").has_ready("orders", 1);

    let (before, output) = (files(), run(&name));
    assert!(output.status.success(), "{output:?}");
    let after = files();
    let (newest, older) = after.split_last().expect("a backup");
    assert_eq!(older, &before[1..]);

    node.kill();
    assert!(!run(&name).status.success());
    assert_eq!(files(), after);

    let (restored, name) = start();
    assert!(run(&name).status.success());
    assert!(after.iter().all(|file| file.exists()), "an empty cluster displaces no backup");
    let mut restore = Command::new(binary());
    restore.args(["restore", "--from", "-", "--data-dir"]).arg(restored.data_dir());
    let output = restore.stdin(fs::File::open(newest).expect("the backup")).output().expect("the binary runs");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(Wire::open(&restored).take_text("orders").as_deref(), Some("kept"));
}
