//! One node under test, and the faults that concern only its process and its disk.

use super::proxy::Proxies;
use crate::cluster::free_address;
use crate::random::Random;
use crate::{Http, Node, Setup, node, power};
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The names of the nodes.
pub(super) const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
/// The default of 10 seconds closes connections when an overloaded machine does not schedule the test.
const CONFIG: &str = "handshake_timeout = 600000\n";
/// Log files are preallocated, so only the start of a file is likely to hold data.
const CORRUPTED_PREFIX_BYTES: u64 = 200_000;

static SHIM: LazyLock<PathBuf> = LazyLock::new(|| power::compile_shim("src/model/shim.c", "warrenmq-faults"));

/// A value in the control file of `shim.c`. The discriminant is its position.
#[derive(Clone, Copy)]
pub(super) enum Knob {
    ClockOffsetSeconds,
    SyncDelayMs,
    IsDiskFull,
}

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
    /// Runs `warrenmq ctl` and returns whether it succeeded.
    pub(super) fn ctl(&self, words: &[&str]) -> bool {
        node::ctl_in(&self.data_dir, &node::binary(), &["ctl"], words).status.success()
    }

    /// Removes a stopped node from the cluster. An earlier attempt may have done so after it timed out.
    pub(super) fn forget(&self, name: &str) -> bool {
        let output =
            node::ctl_in(&self.data_dir, &node::binary(), &["ctl"], &["forget_cluster_node", name, "--timeout", "5"]);
        output.status.success() || String::from_utf8_lossy(&output.stderr).contains("not_a_cluster_node")
    }
}

/// The arguments that make a node a member of a cluster.
pub(super) struct Membership<'a> {
    pub(super) listen: SocketAddr,
    pub(super) proxies: &'a Proxies,
    pub(super) secret: &'a Path,
}

/// A node. Its process can have exited.
pub(super) struct Member {
    pub(super) node: Node,
    pub(super) endpoint: Endpoint,
    knobs: File,
}

impl Member {
    /// Starts a node below `directory`, and waits until it is ready. It obeys its knobs only in a run with faults.
    pub(super) fn start(
        directory: &Path,
        name: &str,
        membership: Option<Membership<'_>>,
        options: super::Options,
    ) -> Member {
        let [amqp, stream, stomp, mqtt, address] = [(); 5].map(|()| free_address());
        let (data_dir, knobs_path) = (directory.join(name), directory.join(format!("{name}.faults")));
        let knobs = File::create(&knobs_path).expect("the control file is created");
        knobs.set_len(3 * size_of::<i64>() as u64).expect("the control file is written");
        let early = if options.deliver_before_sync { "classic_queue.deliver_before_sync = true\n" } else { "" };
        let budget = if options.tiny_budget { "body_budget.absolute = 1\n" } else { "" };
        let config = format!(
            "{CONFIG}{early}{budget}stream.listeners.tcp.default = {stream}\nstomp.listeners.tcp.default = {stomp}\n\
             mqtt.listeners.tcp.default = {mqtt}\nmanagement.tcp.ip = {}\nmanagement.tcp.port = {}\n",
            Ipv4Addr::LOCALHOST,
            address.port()
        );
        let mut setup = Setup { config: Some(config), port: amqp.port(), ..Setup::on(&data_dir) };
        setup.environment.push(("RABBITMQ_ENABLED_PLUGINS".into(), "rabbitmq_stomp,rabbitmq_mqtt".into()));
        if let Some(Membership { listen, proxies, secret }) = membership {
            let words = ["--node-name", name, "--cluster-listen", &listen.to_string(), "--peers", &proxies.peers()];
            setup.arguments.extend(words.map(Into::into));
            setup.arguments.extend(["--cluster-secret-file".into(), secret.into()]);
        }
        if options.faults {
            setup.environment.push(("LD_PRELOAD".into(), SHIM.clone().into()));
            setup.environment.push(("WARRENMQ_FAULT_FILE".into(), knobs_path.into()));
        }
        let http = Http { address, login: Some("guest:guest".to_owned()) };
        Member { node: Node::start_as(setup), endpoint: Endpoint { amqp, stream, stomp, mqtt, http, data_dir }, knobs }
    }

    pub(super) fn set(&self, knob: Knob, value: i64) {
        let position = knob as u64 * size_of::<i64>() as u64;
        self.knobs.write_all_at(&value.to_ne_bytes(), position).expect("the control file is written");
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
        let mut files = Vec::new();
        list_files(&self.endpoint.data_dir, &mut files);
        files.sort();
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

/// Adds the path and length of each non-empty file below `directory`.
pub(super) fn list_files(directory: &Path, files: &mut Vec<(PathBuf, u64)>) {
    for entry in fs::read_dir(directory).expect("a directory of the node").flatten() {
        // A running node can delete the file.
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            list_files(&entry.path(), files);
        } else if metadata.is_file() && metadata.len() > 0 {
            files.push((entry.path(), metadata.len()));
        }
    }
}
