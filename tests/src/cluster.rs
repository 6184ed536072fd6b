//! Brokers that are one cluster, or can become one.

use crate::model::proxy::Proxies;
use crate::network::Network;
use crate::{Node, Setup, eventually};
use std::ffi::OsString;
use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use tempfile::TempDir;

/// The nodes' names.
pub const NAMES: [&str; 3] = ["a", "b", "c"];
/// Where nodes that have an address of their own expect each other.
const PORT: u16 = 25672;

/// A cluster of three, to which nodes can be added. They are killed when it goes.
pub struct Cluster {
    /// The nodes; `None`: killed.
    nodes: Vec<Option<Node>>,
    /// Nodes that are being started.
    starting: Vec<Option<JoinHandle<Node>>>,
    setups: Vec<Setup>,
    /// Where the nodes reach each other.
    addresses: Vec<String>,
    directory: TempDir,
}

/// A port where a node can listen, also after it was away: none of those that the system gives to clients meanwhile, and none that another test of this process got.
#[track_caller]
pub fn free_port() -> TcpListener {
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(RandomState::new().hash_one(()) >> 1));
    let ports = (0..1000).map(|_| 10_000 + NEXT.fetch_add(1, Ordering::Relaxed) % 20_000);
    let mut free = ports.filter_map(|port| TcpListener::bind(("127.0.0.1", port as u16)).ok());
    free.next().expect("a free port")
}

/// The address of a [`free_port`], for another process to listen at.
#[track_caller]
pub fn free_address() -> SocketAddr {
    let listener = free_port();
    let address = listener.local_addr().expect("it is bound");
    // A child that another thread has forked shares the socket until its `exec`. Unlike a close, a shutdown frees the port at once.
    TcpStream::from(OwnedFd::from(listener)).shutdown(Shutdown::Both).expect("the socket is listening");
    address
}

impl Cluster {
    /// Starts three nodes, and waits until all are ready.
    #[track_caller]
    pub fn start() -> Cluster {
        Cluster::start_with("")
    }

    /// The same, each with this text as its configuration.
    #[track_caller]
    pub fn start_with(config: &str) -> Cluster {
        Cluster::start_as(config, |_, _| ())
    }

    /// The same; `change` may have other wishes for a node, by its number.
    #[track_caller]
    pub fn start_as(config: &str, change: impl Fn(usize, &mut Setup)) -> Cluster {
        let addresses = NAMES.map(|_| free_address().to_string());
        Cluster::start_at(&addresses, config, change)
    }

    /// Starts three nodes whose links pass through proxies. `change` adjusts each setup.
    #[track_caller]
    pub fn start_with_proxies(config: &str, change: impl Fn(&mut Setup)) -> (Cluster, Proxies) {
        let addresses = NAMES.map(|_| free_address());
        let proxies = Proxies::start_named(&NAMES, addresses.into());
        let cluster = Cluster::start_at(&addresses.map(|it| it.to_string()), config, |_, setup| {
            let flag = setup.arguments.iter().position(|it| it == "--peers").expect("the node has peers");
            setup.arguments[flag + 1] = proxies.peers().into();
            change(setup);
        });
        (cluster, proxies)
    }

    /// Starts one node for each name. Their links pass through proxies.
    #[track_caller]
    pub fn start_named_with_proxies(names: &'static [&'static str], config: &str) -> (Cluster, Proxies) {
        let addresses: Vec<SocketAddr> = names.iter().map(|_| free_address()).collect();
        let (mut cluster, proxies) = (Cluster::empty(), Proxies::start_named(names, addresses.clone()));
        for (name, address) in names.iter().zip(addresses) {
            cluster.add(name, address.to_string(), config, &["--peers", &proxies.peers()]);
        }
        cluster.start_missing();
        (cluster, proxies)
    }

    /// Starts three nodes, each on its own host of a network.
    #[track_caller]
    pub fn start_in(network: &Network) -> Cluster {
        let addresses = [0, 1, 2].map(|number| format!("{}:{PORT}", network.host(number).address));
        // Clients come from elsewhere.
        let config = "loopback_users = none\n";
        Cluster::start_at(&addresses, config, |number, setup| setup.host = Some(network.host(number)))
    }

    #[track_caller]
    fn start_at(addresses: &[String; 3], config: &str, change: impl Fn(usize, &mut Setup)) -> Cluster {
        let mut cluster = Cluster::empty();
        let peers: Vec<String> =
            NAMES.iter().zip(addresses).map(|(name, address)| format!("{name}={address}")).collect();
        for (number, (name, address)) in NAMES.iter().zip(addresses).enumerate() {
            cluster.add(name, address.clone(), config, &["--peers", &peers.join(",")]);
            change(number, &mut cluster.setups[number]);
        }
        cluster.start_missing();
        eventually("each node leads its share", || {
            let status = cluster.status(0);
            let leads = |name| status.lines().any(|line| line.starts_with(&format!("{name}: leads ")));
            NAMES.into_iter().all(leads) && !status.contains("leads 0 ")
        });
        cluster
    }

    /// Starts one node per configuration, named `a`, `b` and so on, and waits until all are ready. `change` adjusts each setup.
    #[track_caller]
    pub fn start_many(configs: &[String], change: impl Fn(&mut Setup)) -> Cluster {
        let nodes: Vec<(char, String)> = ('a'..).zip(configs.iter().map(|_| free_address().to_string())).collect();
        let peers: Vec<String> = nodes.iter().map(|(name, address)| format!("{name}={address}")).collect();
        let mut cluster = Cluster::empty();
        for ((name, address), config) in nodes.into_iter().zip(configs) {
            cluster.add(&name.to_string(), address, config, &["--peers", &peers.join(",")]);
        }
        cluster.setups.iter_mut().for_each(change);
        cluster.start_missing();
        cluster
    }

    /// No nodes yet: only what they share.
    pub fn empty() -> Cluster {
        let directory = tempfile::tempdir().expect("a temporary directory");
        fs::write(directory.path().join("secret"), "nobody else knows this").expect("the secret is written");
        Cluster { nodes: Vec::new(), starting: Vec::new(), setups: Vec::new(), addresses: Vec::new(), directory }
    }

    /// Starts one more node, which knows the secret, but none of the others. Answers its number.
    #[track_caller]
    pub fn start_single(&mut self, name: &str) -> usize {
        self.start_single_with(name, "")
    }

    /// The same, with this text as its configuration.
    #[track_caller]
    pub fn start_single_with(&mut self, name: &str, config: &str) -> usize {
        self.add_single(name, config);
        self.start_missing();
        self.nodes.len() - 1
    }

    /// Like [`Cluster::start_single_with`], but stopped nodes stay stopped.
    #[track_caller]
    pub fn start_one_single(&mut self, name: &str, config: &str) -> usize {
        self.add_single(name, config);
        self.start_one(self.nodes.len() - 1);
        self.nodes.len() - 1
    }

    /// A single node that does not start: what it says.
    #[track_caller]
    pub fn refuses_to_start(&mut self, name: &str, config: &str) -> String {
        self.add_single(name, config);
        let setup = self.setups.last().expect("just added").clone();
        Node::try_start(setup).err().expect("it does not start").reason().to_owned()
    }

    fn add_single(&mut self, name: &str, config: &str) {
        self.add(name, free_address().to_string(), config, &[]);
    }

    fn add(&mut self, name: &str, address: String, config: &str, more: &[&str]) {
        let words = [&["--node-name", name, "--cluster-listen", &address], more].concat();
        let mut arguments: Vec<OsString> = words.into_iter().map(Into::into).collect();
        arguments.extend(["--cluster-secret-file".into(), self.directory.path().join("secret").into_os_string()]);
        let data_dir = Some(self.directory.path().join(name));
        let mut config = config.to_owned();
        if !config.contains("cluster.formation_delay") {
            // The default would add three seconds to every test.
            config += "\ncluster.formation_delay = 0\n";
        }
        if !config.contains("cluster.full_restart_timeout") {
            // Many tests restart only a majority, which would otherwise wait for most of a test's timeout.
            config += "\ncluster.full_restart_timeout = 500\n";
        }
        self.setups.push(Setup { config: Some(config), data_dir, arguments, ..Setup::default() });
        self.addresses.push(address);
        self.nodes.push(None);
        self.starting.push(None);
    }

    /// Where other nodes reach a node.
    pub fn address(&self, number: usize) -> &str {
        &self.addresses[number]
    }

    /// Starts the nodes that are not running, all at the same time, and waits until they are ready.
    #[track_caller]
    pub fn start_missing(&mut self) {
        for number in 0..self.nodes.len() {
            if self.nodes[number].is_none() {
                self.begin_to_start(number);
            }
        }
        (0..self.nodes.len()).for_each(|number| self.await_start(number));
    }

    /// Starts a node that does not run and needs no other, and waits until it is ready.
    #[track_caller]
    pub fn start_one(&mut self, number: usize) {
        self.begin_to_start(number);
        self.await_start(number);
    }

    fn await_start(&mut self, number: usize) {
        if let Some(started) = self.starting[number].take() {
            self.nodes[number] = Some(started.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
    }

    /// Starts a node that may need the others to become ready: [`Cluster::start_missing`] waits for it.
    pub fn begin_to_start(&mut self, number: usize) {
        let setup = self.setups[number].clone();
        self.starting[number].get_or_insert_with(|| thread::spawn(|| Node::start_as(setup)));
    }

    /// A node that runs.
    #[track_caller]
    pub fn node(&self, number: usize) -> &Node {
        self.nodes[number].as_ref().expect("the node runs")
    }

    /// All three, which must run.
    #[track_caller]
    pub fn nodes(&self) -> [&Node; 3] {
        [0, 1, 2].map(|number| self.node(number))
    }

    /// How a node is started.
    pub fn setup(&self, number: usize) -> &Setup {
        &self.setups[number]
    }

    /// The setup of a node's next start.
    pub fn setup_mut(&mut self, number: usize) -> &mut Setup {
        &mut self.setups[number]
    }

    /// Adds a line to the configuration of a node's next starts. It overrides an earlier line with the same key.
    pub fn configure(&mut self, number: usize, line: &str) {
        let config = self.setups[number].config.get_or_insert_default();
        *config += &format!("\n{line}\n");
    }

    /// From its next start on a node runs the binary under test, whatever it ran before.
    pub fn upgrade(&mut self, number: usize) {
        self.setups[number].binary = None;
    }

    /// Kills a node (SIGKILL).
    #[track_caller]
    pub fn kill(&mut self, number: usize) {
        self.nodes[number].take().expect("the node runs").kill();
    }

    /// Stops a node in order (SIGTERM).
    #[track_caller]
    pub fn stop(&mut self, number: usize) {
        let mut node = self.nodes[number].take().expect("the node runs");
        node.terminate();
        assert!(node.wait().success(), "an orderly end");
    }

    /// What a node says of the cluster: who belongs to it, who runs, and who leads and has how much.
    #[track_caller]
    pub fn status(&self, number: usize) -> String {
        let status = self.node(number).ctl_ok(&["cluster_status"]);
        let part = |from: &str, to: &str| {
            let rest = status.split_once(from).map_or("", |(_, rest)| rest);
            rest.split_once(to).map_or(rest, |(part, _)| part).to_owned()
        };
        part("Disk Nodes", "Versions") + &part("Replicas", "Alarms")
    }

    /// Waits until all nodes say the same: that all run and have all data.
    #[track_caller]
    pub fn is_whole(&self) {
        eventually("three nodes that are one", || {
            let status = self.status(0);
            (1..3).all(|number| self.status(number) == status)
                && status.contains("Running Nodes\n\na\nb\nc\n")
                && status.matches("has all data").count() == 3
        });
    }

    /// Waits until no client holds a message, as a node sees it.
    #[track_caller]
    pub fn has_all_back(&self, number: usize) {
        eventually("what clients held is back", || {
            let queues = self.node(number).ctl_ok(&["list_queues", "-s", "messages_unacknowledged", "name"]);
            queues.lines().all(|line| line.starts_with("0\t"))
        });
    }

    /// Waits until a node has been killed by an injected fault.
    #[track_caller]
    pub fn await_crash(&mut self, number: usize) {
        let mut node = self.nodes[number].take().expect("the node runs");
        assert_eq!(node.wait().code(), None, "{}", node.log());
    }

    /// Waits until a node has ended by itself, as one that cannot go on. Answers what it wrote.
    #[track_caller]
    pub fn gives_up(&mut self, number: usize) -> String {
        let mut node = self.nodes[number].take().expect("the node runs");
        assert_eq!(node.wait().code(), Some(1), "{}", node.log());
        node.log()
    }

    /// A node that does not run gets another name and address, which only itself is told of.
    pub fn rename(&mut self, number: usize, name: &str) {
        let address = free_address().to_string();
        let arguments = &mut self.setups[number].arguments;
        let value = |option: &str| 1 + arguments.iter().position(|word| word == option).expect("all nodes have it");
        let places = ["--node-name", "--cluster-listen", "--peers"].map(value);
        let [old_name, old_address, peers] = places.map(|at| arguments[at].to_str().expect("text").to_owned());
        let peers = peers.replace(&format!("{old_name}={old_address}"), &format!("{name}={address}"));
        for (at, value) in places.into_iter().zip([name, &address, &peers]) {
            arguments[at] = value.into();
        }
        self.addresses[number] = address;
    }

    /// Gives a stopped node a list of all nodes with their current addresses.
    pub fn update_peers(&mut self, number: usize, names: &[&str]) {
        let peers: Vec<_> =
            names.iter().zip(&self.addresses).map(|(name, address)| format!("{name}={address}")).collect();
        let arguments = &mut self.setups[number].arguments;
        let option = arguments.iter().position(|word| word == "--peers").expect("the node has a list");
        arguments[option + 1] = peers.join(",").into();
    }

    /// Kills a node, if it runs, and takes its disk away: who comes back under its name is another member.
    #[track_caller]
    pub fn lose_disk(&mut self, number: usize) {
        self.nodes[number] = None;
        let data = self.setups[number].data_dir.as_ref().expect("each has its own");
        fs::remove_dir_all(data).expect("the data directory goes");
    }
}
