//! One node under test, and the faults that concern only its process and its disk.

use super::proxy::Proxies;
use super::shim::Shim;
use crate::cluster::free_address;
use crate::random::Random;
use crate::{Http, Node, Setup, eventually, node};
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Output;

/// The names of the nodes. A name without a host would differ between a node with a list of peers and one without.
pub(super) const NAMES: [&str; 10] = [
    "a@localhost",
    "b@localhost",
    "c@localhost",
    "d@localhost",
    "e@localhost",
    "f@localhost",
    "g@localhost",
    "h@localhost",
    "i@localhost",
    "j@localhost",
];
/// The default of 10 seconds closes connections when an overloaded machine does not schedule the test.
const CONFIG: &str = "handshake_timeout = 600000\n";
/// See [`super::Options::small_log`]. The low limit of free space lets a small disk fill up.
const SMALL_LOG: &str = "message_log.file_size = 1MiB\nmessage_log.budget = 2MiB\ndisk_free_limit.absolute = 3MB\n";
/// See [`super::Options::partial`]. Half of the faults last long enough to start moves, and the longest ones cancel moves.
const PARTIAL: &str = "cluster.replication_factor = 3\ncluster.replace_after = 3000\ncluster.lost_after = 5000\n";
/// Log files are preallocated, so only the start of a file is likely to hold data.
const CORRUPTED_PREFIX_BYTES: u64 = 200_000;

/// How clients reach a node. The addresses do not change when it restarts.
#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    pub(super) amqp: SocketAddr,
    pub(super) stream: SocketAddr,
    pub(super) stomp: SocketAddr,
    pub(super) mqtt: SocketAddr,
    pub(super) http: Http,
    pub(super) data_dir: PathBuf,
}

impl Endpoint {
    /// Chooses free ports.
    fn new(data_dir: PathBuf) -> Endpoint {
        let [amqp, stream, stomp, mqtt, address] = [(); 5].map(|()| free_address());
        Endpoint { amqp, stream, stomp, mqtt, http: Http { address, login: Some("guest:guest".to_owned()) }, data_dir }
    }

    /// The configuration of all listeners except that of AMQP.
    fn listeners(&self) -> String {
        let Endpoint { stream, stomp, mqtt, http, .. } = self;
        format!(
            "stream.listeners.tcp.default = {stream}\nstomp.listeners.tcp.default = {stomp}\n\
             mqtt.listeners.tcp.default = {mqtt}\nmanagement.tcp.ip = {}\nmanagement.tcp.port = {}\n",
            Ipv4Addr::LOCALHOST,
            http.address.port()
        )
    }

    /// Runs a subcommand of `warrenmq` on the node's data directory.
    pub(super) fn run(&self, command: &str, words: &[&str]) -> Output {
        node::ctl_in(&self.data_dir, &node::binary(), &[command], words)
    }

    /// Runs `warrenmq ctl` and returns whether it succeeded.
    pub(super) fn ctl(&self, words: &[&str]) -> bool {
        self.run("ctl", words).status.success()
    }

    /// Waits until this node reports that all `nodes` have all data.
    pub(super) fn await_replicas(&self, nodes: usize) {
        eventually("all nodes have all data", || nodes == 1 || self.current_nodes() == nodes);
    }

    /// The number of nodes that have all data of their shards, according to this node.
    pub(super) fn current_nodes(&self) -> usize {
        String::from_utf8_lossy(&self.run("ctl", &["cluster_status"]).stdout).matches("has all data").count()
    }

    /// Removes a stopped node from the cluster. An earlier attempt may have done so after it timed out.
    pub(super) fn forget(&self, name: &str) -> bool {
        let output = self.run("ctl", &["forget_cluster_node", name, "--timeout", "5"]);
        output.status.success() || String::from_utf8_lossy(&output.stderr).contains("not_a_cluster_node")
    }
}

/// The arguments that make a node a member of a cluster.
pub(super) struct Membership<'a> {
    pub(super) listen: SocketAddr,
    pub(super) proxies: &'a Proxies,
    pub(super) secret: &'a Path,
    pub(super) is_standby: bool,
}

/// A node. Its process can have exited.
pub(super) struct Member {
    pub(super) node: Node,
    pub(super) endpoint: Endpoint,
    /// The node loads it only in a run with faults.
    pub(super) shim: Shim,
    /// The file with the cluster's secret.
    pub(super) secret: Option<PathBuf>,
}

impl Member {
    /// Starts a node below `directory`, and waits until it is ready.
    pub(super) fn start(
        directory: &Path,
        name: &str,
        membership: Option<Membership<'_>>,
        options: super::Options,
    ) -> Member {
        let (endpoint, shim) = (Endpoint::new(directory.join(name)), Shim::new());
        let early = if options.deliver_before_sync { "classic_queue.deliver_before_sync = true\n" } else { "" };
        let budget = if options.tiny_budget { "body_budget.absolute = 1\n" } else { "" };
        let log = if options.small_log { SMALL_LOG } else { "" };
        let direct = if options.fast_disk { "message_log.direct_io = false\n" } else { "" };
        let partial = if options.partial { PARTIAL } else { "" };
        let standby = if membership.as_ref().is_some_and(|it| it.is_standby) { "cluster.standby = true\n" } else { "" };
        let config = format!("{CONFIG}{early}{budget}{log}{direct}{partial}{standby}{}", endpoint.listeners());
        let mut setup = Setup { config: Some(config), port: endpoint.amqp.port(), ..Setup::on(&endpoint.data_dir) };
        let secret = membership.as_ref().map(|membership| membership.secret.to_owned());
        setup.environment.push(("RABBITMQ_ENABLED_PLUGINS".into(), "rabbitmq_stomp,rabbitmq_mqtt".into()));
        if let Some(Membership { listen, proxies, secret, .. }) = membership {
            let words = ["--node-name", name, "--cluster-listen", &listen.to_string(), "--peers", &proxies.peers()];
            setup.arguments.extend(words.map(Into::into));
            setup.arguments.extend(["--cluster-secret-file".into(), secret.into()]);
        }
        if options.faults.is_some() {
            shim.attach(&mut setup);
            setup.environment.extend(options.fast_disk.then(|| ("WARRENMQ_FAULT_FAST_DISK".into(), "1".into())));
        }
        Member { node: Node::start_as(setup), endpoint, shim, secret }
    }

    /// A setup of this node without a list of peers, and with client ports that the workload does not know.
    pub(super) fn unlisted_setup(&self) -> (Setup, Endpoint) {
        let (mut setup, endpoint) = (self.node.setup().clone(), Endpoint::new(self.endpoint.data_dir.clone()));
        let peers = setup.arguments.iter().position(|word| word == "--peers").expect("the node is in a cluster");
        setup.arguments.drain(peers..peers + 2);
        setup.config = setup.config.map(|config| config.replace(&self.endpoint.listeners(), &endpoint.listeners()));
        setup.port = endpoint.amqp.port();
        (setup, endpoint)
    }

    /// Stops the node gracefully.
    pub(super) fn stop(&mut self) {
        self.node.terminate();
        assert!(self.node.wait().success(), "the node did not stop cleanly");
    }

    /// Kills the node and deletes its data directory.
    pub(super) fn wipe(&mut self) {
        self.node.kill();
        fs::remove_dir_all(&self.endpoint.data_dir).expect("the data directory is deleted");
    }

    /// Kills the node, flips bits in some of its files, and starts it. The node may refuse to start.
    pub(super) fn corrupt(&mut self, random: &mut Random) {
        self.node.kill();
        let files = list_files(&self.endpoint.data_dir);
        for _ in 0..=random.below(4) {
            let (path, length) = random.one_of(&files);
            let file = File::options().read(true).write(true).open(path).expect("a file of the node");
            let (position, mut byte) = (random.below(CORRUPTED_PREFIX_BYTES.min(*length)), [0]);
            file.read_exact_at(&mut byte, position).expect("a position within the file");
            file.write_all_at(&[byte[0] ^ 1 << random.below(8)], position).expect("a position within the file");
        }
        let _ = self.node.restart_as(self.node.setup().clone());
    }
}

/// The path and length of each non-empty file below `directory`, sorted by path.
pub(super) fn list_files(directory: &Path) -> Vec<(PathBuf, u64)> {
    let mut files = Vec::new();
    // A running node can delete any file or directory.
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            files.extend(list_files(&entry.path()));
        } else if metadata.is_file() && metadata.len() > 0 {
            files.push((entry.path(), metadata.len()));
        }
    }
    files.sort();
    files
}
