//! Brokers to compare: which are there, and how one is started on free ports with directories of its own, killed and
//! started again on the same data.

use std::fs;
use std::io;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::proxy::Proxy;
use crate::target::Target;

/// How long a broker may take to accept connections.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Between two looks whether it does.
const START_INTERVAL: Duration = Duration::from_millis(1);
/// The pause between two checks of a new cluster's leaders. Each check starts a process.
const BALANCE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a broker may take to end.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Where the Debian package has what runs RabbitMQ without changing the user first.
const RABBIT_LIB: &str = "/usr/lib/rabbitmq";

/// The nodes listen on loopback and hold only generated messages.
const CLUSTER_SECRET: &str = "warrenmq-compare-cluster-secret";
/// Several nodes on one host cannot share the default ports.
const NO_HTTP: &str = "management.tcp.listener = none\nprometheus.tcp.listener = none\n";
/// Keeps glibc from returning the floor's large buffers to the kernel, which would cost page faults for every message.
const FLOOR_TUNABLES: &str = "glibc.malloc.mmap_threshold=33554432:glibc.malloc.trim_threshold=1073741824";

/// Which broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Warren,
    Rabbit,
    Lavin,
    /// See [`crate::floor`].
    Floor,
}

/// A broker that can be started.
#[derive(Clone, Debug)]
pub(crate) struct Installed {
    pub(crate) kind: Kind,
    pub(crate) name: &'static str,
    pub(crate) version: String,
    binary: PathBuf,
}

/// A broker that runs. Ended when dropped, with its directories.
pub(crate) struct Running {
    installed: Installed,
    directory: TempDir,
    port: u16,
    config: String,
    child: Child,
    /// RabbitMQ's name server, our own, so that none stays behind. The first node of a cluster owns it.
    name_server: Option<Child>,
    ports: Ports,
    /// The position of this node in `ports.nodes`.
    index: usize,
    /// The other nodes, if this is the first node of a cluster.
    others: Vec<Running>,
    /// The proxy in front of this node's inter-node port.
    _proxy: Option<Proxy>,
}

/// The ports that all nodes of a cluster know.
#[derive(Clone)]
struct Ports {
    name_server: u16,
    /// The inter-node port of each node.
    nodes: Vec<u16>,
    /// The port to which the other WarrenMQ nodes connect: the same, or that of a proxy.
    advertised: Vec<u16>,
}

/// Brokers that are there, WarrenMQ first; and a line on each that is not.
pub(crate) fn find(warren: &Path, baseline: Option<&Path>) -> (Vec<Installed>, Vec<String>) {
    let (mut found, mut missing) = (Vec::new(), Vec::new());
    let version = |binary: &Path| {
        let output = Command::new(binary).arg("--version").stdin(Stdio::null()).output().ok()?;
        Some(String::from_utf8_lossy(&output.stdout).lines().next()?.trim().to_owned())
    };
    for (name, binary) in std::iter::once(("WarrenMQ", warren)).chain(baseline.map(|binary| ("Baseline", binary))) {
        match version(binary) {
            Some(version) => found.push(Installed { kind: Kind::Warren, name, version, binary: binary.to_owned() }),
            None => missing.push(format!("{name}: {} does not run", binary.display())),
        }
    }
    match rabbit_version() {
        Some(version) => {
            let binary = Path::new(RABBIT_LIB).join("bin/rabbitmq-server");
            found.push(Installed { kind: Kind::Rabbit, name: "RabbitMQ", version, binary });
        }
        None => missing.push("RabbitMQ: the package rabbitmq-server is not installed".to_owned()),
    }
    match version(Path::new("lavinmq")) {
        Some(version) => {
            found.push(Installed { kind: Kind::Lavin, name: "LavinMQ", version, binary: "lavinmq".into() });
        }
        None => missing.push("LavinMQ: no lavinmq on PATH".to_owned()),
    }
    if let Ok(binary) = std::env::current_exe() {
        found.push(Installed { kind: Kind::Floor, name: "Floor", version: "a minimal broker".to_owned(), binary });
    }
    (found, missing)
}

/// From the name of the directory that the package installs.
fn rabbit_version() -> Option<String> {
    if !Path::new(RABBIT_LIB).join("bin/rabbitmq-server").exists() {
        return None;
    }
    fs::read_dir(Path::new(RABBIT_LIB).join("lib")).ok()?.flatten().find_map(|entry| {
        entry.file_name().to_str()?.strip_prefix("rabbitmq_server-").map(|version| format!("rabbitmq {version}"))
    })
}

impl Installed {
    /// The first number in its version.
    fn major_version(&self) -> Option<u32> {
        let digits = |c: char| c.is_ascii_digit();
        let begin = self.version.find(digits)?;
        self.version[begin..].split(|c: char| !digits(c)).next()?.parse().ok()
    }

    /// Starts it under `parent` and waits until it accepts connections. `config` is for WarrenMQ alone.
    pub(crate) fn start(&self, parent: &Path, config: &str) -> io::Result<Running> {
        self.start_cluster(parent, &[config.to_owned()], Duration::ZERO)
    }

    /// Whether [`Self::start_cluster`] can start several nodes. LavinMQ would need etcd.
    pub(crate) fn can_cluster(&self) -> bool {
        self.kind != Kind::Lavin
    }

    /// Starts one node for each of `configs`, and returns the first node, which owns the others. The configurations and `round_trip`,
    /// the delay between nodes, apply only to WarrenMQ.
    pub(crate) fn start_cluster(&self, parent: &Path, configs: &[String], round_trip: Duration) -> io::Result<Running> {
        let nodes: Vec<u16> = configs.iter().map(|_| free_port()).collect::<Result<_, _>>()?;
        let proxy = |port: &u16| (!round_trip.is_zero()).then(|| Proxy::start(*port, round_trip)).transpose();
        let mut proxies: Vec<Option<Proxy>> = nodes.iter().map(proxy).collect::<Result<_, _>>()?;
        let advertised = proxies.iter().zip(&nodes).map(|(proxy, port)| proxy.as_ref().map_or(*port, |it| it.port));
        let ports = Ports { name_server: free_port()?, advertised: advertised.collect(), nodes };
        let mut node = |index: usize| -> io::Result<Running> {
            let directory = tempfile::Builder::new().prefix("warrenmq-compare-").tempdir_in(parent)?;
            let mut epmd = Command::new("epmd");
            epmd.args(["-address", "127.0.0.1", "-port", &ports.name_server.to_string()]).stdin(Stdio::null());
            let mut running = Running {
                installed: self.clone(),
                port: free_port()?,
                child: Command::new("true").spawn()?,
                directory,
                config: configs[index].clone(),
                name_server: (self.kind == Kind::Rabbit && index == 0).then(|| epmd.spawn()).transpose()?,
                ports: ports.clone(),
                index,
                others: Vec::new(),
                _proxy: proxies[index].take(),
            };
            running.launch()?;
            Ok(running)
        };
        let mut first = node(0)?;
        first.others = (1..configs.len()).map(node).collect::<Result<_, _>>()?;
        first.others.iter_mut().try_for_each(Running::wait_until_ready)?;
        first.wait_until_ready()?;
        first.wait_until_balanced()?;
        Ok(first)
    }
}

impl Running {
    /// Where all files of the broker are.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The process that does the work.
    fn pid(&self) -> u32 {
        match self.installed.kind {
            Kind::Rabbit => descendant(self.child.id(), "beam.smp").unwrap_or(self.child.id()),
            Kind::Warren | Kind::Lavin | Kind::Floor => self.child.id(),
        }
    }

    /// The current addresses and processes of all nodes.
    pub(crate) fn target(&self) -> Target {
        let nodes = std::iter::once(self).chain(&self.others);
        Target {
            name: self.installed.name.to_owned(),
            kind: self.installed.kind,
            nodes: nodes.map(|node| (format!("127.0.0.1:{}", node.port), node.pid())).collect(),
            inter_node_ports: self.ports.nodes.clone(),
            spread_from: None,
        }
    }

    /// Starts the process, without waiting.
    pub(crate) fn launch(&mut self) -> io::Result<()> {
        let _ = self.child.wait();
        let dir = self.directory.path();
        let log = fs::File::options().create(true).append(true).open(dir.join("output.log"))?;
        let mut command = Command::new(&self.installed.binary);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let (port, nodes) = (self.port.to_string(), &self.ports.nodes);
        match self.installed.kind {
            Kind::Warren => {
                let config = dir.join("warrenmq.conf");
                let mut text = format!("{NO_HTTP}{}", self.config);
                command.args(["server", "--listen", &format!("127.0.0.1:{port}"), "--config"]).arg(&config);
                if nodes.len() > 1 {
                    let (secret, own) = (dir.join("secret"), nodes[self.index]);
                    fs::write(&secret, CLUSTER_SECRET)?;
                    text += &format!("cluster.listen = 127.0.0.1:{own}\ncluster.secret_file = {}\n", secret.display());
                    let peers = nodes.iter().zip(&self.ports.advertised);
                    let peers: Vec<String> = peers.map(|(name, port)| format!("n{name}=127.0.0.1:{port}")).collect();
                    command.args(["--node-name", &format!("n{own}"), "--peers", &peers.join(",")]);
                }
                fs::write(config, text)?;
                command.arg("--data-dir").arg(dir.join("data"));
            }
            Kind::Rabbit => {
                fs::write(dir.join("enabled_plugins"), "[].\n")?;
                // Since 4.3 it refuses what the transient workloads need, unless told otherwise; before 3.12 it does not know that setting.
                let permit = match self.installed.major_version() {
                    Some(4..) => "deprecated_features.permit.transient_nonexcl_queues = true\n",
                    _ => "",
                };
                let erlang_options =
                    format!("-setcookie {CLUSTER_SECRET} -kernel inet_dist_use_interface {{127,0,0,1}}");
                let mut text = format!("log.console.level = warning\n{permit}");
                for port in nodes.iter().filter(|_| nodes.len() > 1) {
                    text += &format!("cluster_formation.classic_config.nodes.{port} = compare{port}@localhost\n");
                }
                fs::write(dir.join("rabbitmq.conf"), text)?;
                command
                    .env("HOME", dir)
                    .env("ERL_EPMD_PORT", self.ports.name_server.to_string())
                    .env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", erlang_options)
                    .env("RABBITMQ_NODENAME", format!("compare{}@localhost", nodes[self.index]))
                    .env("RABBITMQ_NODE_PORT", &port)
                    .env("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1")
                    .env("RABBITMQ_DIST_PORT", nodes[self.index].to_string())
                    .env("RABBITMQ_MNESIA_BASE", dir.join("data"))
                    .env("RABBITMQ_LOG_BASE", dir.join("log"))
                    .env("RABBITMQ_CONFIG_FILE", dir.join("rabbitmq.conf"))
                    .env("RABBITMQ_CONF_ENV_FILE", dir.join("none"))
                    .env("RABBITMQ_PID_FILE", dir.join("pid"))
                    .env("RABBITMQ_ENABLED_PLUGINS_FILE", dir.join("enabled_plugins"));
            }
            Kind::Lavin => {
                command.arg("--data-dir").arg(dir.join("data")).args(["--bind", "127.0.0.1", "--amqp-port", &port]);
                command.args(["--http-port", &free_port()?.to_string()]);
            }
            Kind::Floor => {
                command.env("GLIBC_TUNABLES", FLOOR_TUNABLES).args(["--serve-floor", &port, "--dir"]).arg(dir);
                command.args(["--floor-index", &self.index.to_string()]);
                command.args(nodes.iter().map(|port| format!("--floor-node={port}")));
            }
        }
        self.child = command.spawn()?;
        Ok(())
    }

    /// Waits until connections are accepted.
    pub(crate) fn wait_until_ready(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        while TcpStream::connect(("127.0.0.1", self.port)).is_err() {
            if let Some(status) = self.child.try_wait()? {
                return Err(io::Error::other(format!("{} ended: {status}\n{}", self.installed.name, self.log_tail())));
            }
            if Instant::now() > deadline {
                return Err(io::Error::other(format!("{} does not listen\n{}", self.installed.name, self.log_tail())));
            }
            std::thread::sleep(START_INTERVAL);
        }
        Ok(())
    }

    /// Waits until all WarrenMQ nodes lead equal shares of the shards. A queue then stays with the node that declares it.
    pub(crate) fn wait_until_balanced(&self) -> io::Result<()> {
        if self.installed.kind != Kind::Warren || self.others.is_empty() {
            return Ok(());
        }
        let deadline = Instant::now() + START_TIMEOUT;
        let mut status = Command::new(&self.installed.binary);
        status.args(["ctl", "--data-dir"]).arg(self.directory().join("data"));
        status.args(["cluster_status", "--formatter", "json"]);
        while Instant::now() < deadline {
            let json: serde_json::Value = serde_json::from_slice(&status.output()?.stdout).unwrap_or_default();
            let nodes = json["nodes"].as_array().into_iter().flatten().filter(|node| node["is_complete"] == true);
            let led: Vec<u64> = nodes.filter_map(|node| node["durable_shards_led"].as_u64()).collect();
            let most = led.iter().copied().max().unwrap_or(0);
            if led.len() == self.ports.nodes.len() && led.iter().all(|count| *count > 0 && count + 1 >= most) {
                return Ok(());
            }
            std::thread::sleep(BALANCE_INTERVAL);
        }
        Err(io::Error::other(format!("the shard leaders were not balanced\n{}", self.log_tail())))
    }

    /// Ends it as a power failure would: at once, without a word.
    pub(crate) fn kill(&mut self) {
        let pid = self.pid();
        send(pid, Signal::KILL);
        self.wait_for_end();
    }

    fn wait_for_end(&mut self) {
        let deadline = Instant::now() + STOP_TIMEOUT;
        while matches!(self.child.try_wait(), Ok(None)) {
            if Instant::now() > deadline {
                send(self.pid(), Signal::KILL);
                let _ = self.child.kill();
                let _ = self.child.wait();
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.directory.path().join("output.log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(10)..].join("\n")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Its data goes with it, so there is no reason to be gentle.
        self.kill();
        if let Some(mut names) = self.name_server.take() {
            let _ = names.kill();
            let _ = names.wait();
        }
    }
}

fn send(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        // It may have ended by itself.
        let _ = kill_process(pid, signal);
    }
}

fn free_port() -> io::Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}

/// The process of that name that `ancestor`, which we started, has started.
fn descendant(ancestor: u32, name: &str) -> Option<u32> {
    let mut parents = Vec::new();
    for entry in fs::read_dir("/proc").ok()?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|pid| pid.parse::<u32>().ok()) else { continue };
        let Ok(stat) = fs::read_to_string(entry.path().join("stat")) else { continue };
        let Some((head, rest)) = stat.rsplit_once(')') else { continue };
        let parent = rest.split_ascii_whitespace().nth(1).and_then(|parent| parent.parse::<u32>().ok());
        let command = head.split_once('(').map_or("", |(_, command)| command);
        parents.push((pid, parent.unwrap_or(0), command.to_owned()));
    }
    let parent_of = |pid: u32| parents.iter().find(|(p, ..)| *p == pid).map(|(_, parent, _)| *parent);
    parents.iter().filter(|(.., command)| command == name).map(|(pid, ..)| *pid).find(|pid| {
        let mut at = *pid;
        while at > 1 {
            if at == ancestor {
                return true;
            }
            at = parent_of(at).unwrap_or(0);
        }
        false
    })
}
