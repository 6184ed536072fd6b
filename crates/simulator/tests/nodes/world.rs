//! The world: machines with disks and clocks, the nodes on them, connections between these, and time.
//!
//! Each node has a runtime of its own with the one thread that there is, and lives a millisecond after the other. Whatever its tasks have to do in that
//! millisecond they do; then the runtime's clock goes on, for it is idle. To kill a node is to drop its runtime.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use cluster::link::{Role, Secret};
use durable::Store;
use node::placement::PlacementSettings;
use node::{Node, Settings, log_options};
use replication::{ClusterSettings, StartError, store_joined};
use runtime::simulated;
use storage::{SimFs, SimRng};
use tokio::runtime::{Builder, Runtime};
use topology::ShardId;

use crate::checker::MAX_TRANSIT_MS;
use crate::faults::Faults;
use crate::wire::Wire;

/// The initial number of durable shards.
pub(super) const SHARDS: u32 = 2;
/// Shorter than in the product, so that more happens in a scenario.
const ELECTION_TIMEOUT_MS: u64 = 500;
/// So often a node looks for nodes to which it has no link.
const CONNECT_INTERVAL_MS: u64 = 100;
/// A log of small files has something to do.
const LOG_FILE_BYTES: u32 = 512 * 1024;
/// On the disk of each machine.
const DATA_DIR: &str = "data";
/// When scenarios begin, in milliseconds since 1970.
pub(super) const BEGINNING_MS: u64 = 1_700_000_000_000;

/// The machines that there can be.
const NAMES: [&str; 6] = ["one", "two", "three", "four", "five", "six"];
/// How long the clients of a node that stops in order are waited for.
const STOP_PATIENCE: Duration = Duration::from_millis(500);

/// A machine: what outlives a node.
pub(super) struct Host {
    pub(super) fs: SimFs,
    /// The nodes that its own begins a cluster with. `None`: it is alone, and no other can reach it.
    peers: Option<Vec<(String, String)>>,
    pub(super) process: Option<Process>,
    /// In a third of the seeds, its node has no memory for message bodies.
    body_budget_bytes: Option<u64>,
    pub(super) placement: PlacementSettings,
    /// `cluster.lost_after`.
    pub(super) lost_after_ms: u64,
    /// `cluster.standby`.
    pub(super) is_standby: bool,
    /// Its clock is so far ahead, in milliseconds.
    ahead_ms: u64,
    /// Then its node is started.
    pub(super) start_at: u64,
    /// Until then the node is stopped, and its disk does nothing.
    pub(super) paused_until: u64,
    pub(super) stalled_until: u64,
    /// Until then its disk has no free space.
    pub(super) full_until: u64,
    write_at: u64,
    pub(super) connect_at: u64,
}

impl Host {
    fn new(peers: Option<Vec<(String, String)>>, rng: &mut SimRng) -> Self {
        Self {
            fs: SimFs::new(rng.next_u64()),
            peers,
            process: None,
            body_budget_bytes: None,
            placement: PlacementSettings::default(),
            lost_after_ms: 60_000,
            is_standby: false,
            ahead_ms: rng.below(100),
            start_at: rng.below(50),
            paused_until: 0,
            stalled_until: 0,
            full_until: 0,
            write_at: 0,
            connect_at: 0,
        }
    }
}

/// A node that runs.
pub(super) struct Process {
    pub(super) node: Arc<Node>,
    writer: storage::Writer,
    /// It serves clients.
    is_ready: Arc<AtomicBool>,
    /// It was told to stop and has, or it has failed.
    has_stopped: Arc<AtomicBool>,
    pub(super) clock: Rc<simulated::Clock>,
    /// When its system clock is corrected.
    pub(super) clock_wrong_until: u64,
    /// Names the node in the log.
    span: tracing::Span,
    lived_until: u64,
    runtime: Runtime,
}

impl Process {
    fn start(host: &Host, index: usize, run: u64, now: u64) -> Self {
        let runtime =
            Builder::new_current_thread().enable_time().start_paused(true).build().expect("no thread is needed");
        let guard = runtime.enter();
        let span = tracing::error_span!("node", index);
        let named = span.clone().entered();
        let clock = simulated::Clock::new(BEGINNING_MS + host.ahead_ms + now);
        simulated::set_clock(Some(&clock));
        let (node, writer) = match assemble(host, settings(host, index), run) {
            Ok(assembled) => assembled,
            Err(error) => panic!("node {index} does not start: {error}"),
        };
        let is_ready = Arc::new(AtomicBool::new(false));
        let (waiting, ready) = (Arc::clone(&node), Arc::clone(&is_ready));
        runtime.spawn(async move {
            match waiting.ready().await {
                Ok(()) => ready.store(true, Ordering::Release),
                // Its disk lost power meanwhile.
                Err(error) => tracing::error!(%error, "not ready"),
            }
        });
        let has_stopped = Arc::new(AtomicBool::new(false));
        let (failing, failed) = (Arc::clone(&node), Arc::clone(&has_stopped));
        runtime.spawn(async move {
            let reason = failing.shards().failure().wait().await;
            tracing::error!(reason, "the node exits");
            failed.store(true, Ordering::Release);
        });
        simulated::set_clock(None);
        drop((guard, named));
        Self { node, writer, is_ready, has_stopped, clock, clock_wrong_until: 0, span, lived_until: now, runtime }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Acquire)
    }

    /// An operator stops it: it hands over what it leads, and lets go of its clients.
    pub(super) fn stop(&self) {
        let (node, has_stopped) = (Arc::clone(&self.node), Arc::clone(&self.has_stopped));
        self.runtime.spawn(async move {
            node.stop(STOP_PATIENCE).await;
            node.shards().flush().await;
            has_stopped.store(true, Ordering::Release);
        });
    }

    /// The durable shards that this node believes it leads.
    fn led_shards(&self) -> Vec<ShardId> {
        let groups = self.node.groups();
        groups.table().shard_ids().filter(|&shard| groups.status(shard).is_some_and(|view| view.leading)).collect()
    }

    /// Does something as if it were one of the node's tasks.
    pub(super) fn within<R>(&self, act: impl FnOnce(&Self) -> R) -> R {
        let _guard = (self.runtime.enter(), self.span.enter());
        simulated::set_clock(Some(&self.clock));
        let result = act(self);
        simulated::set_clock(None);
        result
    }

    /// Its tasks do what they have to do until then.
    fn live(&mut self, now: u64) {
        let due = now - std::mem::replace(&mut self.lived_until, now);
        if self.clock_wrong_until <= now {
            self.clock.set_error(0);
        }
        let _named = self.span.enter();
        simulated::set_clock(Some(&self.clock));
        self.runtime.block_on(async {
            if due > 1 {
                // It was stopped, and finds itself later.
                tokio::time::advance(Duration::from_millis(due - 1)).await;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        });
        simulated::set_clock(None);
    }

    /// What was submitted to the log is on disk afterwards.
    fn write(&mut self) {
        let _guard = (self.runtime.enter(), self.span.enter());
        simulated::set_clock(Some(&self.clock));
        let log = self.node.store().log();
        // As the maintenance thread does, this also looks for space while the disk is full.
        if (self.writer.turn() == storage::log::Turn::Worked
            || log.admission() == storage::log::Admission::CriticalOnly)
            && let Err(error) = log.maintain()
        {
            tracing::error!(%error, "the log cannot be maintained");
        }
        simulated::set_clock(None);
    }
}

fn assemble(host: &Host, settings: Settings, run: u64) -> Result<(Arc<Node>, storage::Writer), StartError> {
    let (fs, options) = (Arc::new(host.fs.clone()), log_options(&settings));
    let (store, writer, _) = Store::open(fs, &settings.data_dir, options)?;
    let cluster = settings.cluster.clone().unwrap_or_else(|| ClusterSettings::alone(&settings.node_name));
    Ok((Node::assemble(settings, &cluster, store, run, tokio::sync::mpsc::channel(1).0)?, writer))
}

fn settings(host: &Host, index: usize) -> Settings {
    let name = NAMES[index].to_owned();
    let cluster = host.peers.clone().map(|peers| ClusterSettings {
        name: name.clone(),
        listen: Some(nowhere()),
        alternate_port: None,
        address: name.clone(),
        lost_after_ms: host.lost_after_ms,
        uses_discovery: false,
        formation_delay_ms: 0,
        full_restart_timeout_ms: 1000,
        tls: None,
        peers,
        founder: None,
        secret_file: "not read".into(),
        election_timeout_ms: ELECTION_TIMEOUT_MS,
        is_standby: host.is_standby,
    });
    Settings {
        node_name: name,
        data_dir: DATA_DIR.into(),
        body_budget_bytes: host.body_budget_bytes,
        log_file_bytes: LOG_FILE_BYTES,
        log_budget_bytes: u64::from(LOG_FILE_BYTES) * 4,
        // Catch-up lasts long enough for faults to interrupt it, and scrubs race with compaction.
        integrity: shards::IntegritySettings {
            catch_up_bytes_per_second: 256 << 10,
            scrub_bytes_per_second: 0,
            scrub_interval: Duration::from_secs(3),
        },
        // As in a cluster: where clients find a queue stays the same when it grows.
        shards: 1,
        durable_shards: SHARDS,
        placement: host.placement.clone(),
        cluster,
        ..Settings::default()
    }
}

fn nowhere() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 0).into()
}

thread_local! {
    static PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// A task that panics is only gone, for its runtime: here it ends the scenario.
fn notice_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            PANICKED.set(true);
            before(panic);
        }));
    });
}

/// Everything but clients.
pub(super) struct World {
    pub(super) rng: SimRng,
    /// Milliseconds since the scenario began.
    pub(super) now: u64,
    pub(super) hosts: Vec<Host>,
    pub(super) wires: Vec<Wire>,
    /// What is sent from one to the other waits until then.
    pub(super) blocked_until: Vec<Vec<u64>>,
    pub(super) faults: Faults,
    /// By host: the last moment at which a leader may not have known of its clients, and may have given others what they had.
    pub(super) torn_at: Vec<u64>,
    /// By pair of hosts: the last time at which their running nodes were disconnected.
    apart_at: BTreeMap<(usize, usize), u64>,
    /// By host: the shards that it led in the last step.
    led_shards: Vec<Vec<ShardId>>,
    /// The last moment at which a node began or ceased to lead a shard.
    pub(super) leader_changed_at: u64,
    /// All that was written to wires, in short.
    pub(super) digest: DefaultHasher,
    secret: Secret,
}

impl World {
    /// A world of so many machines, whose nodes begin a cluster together; one alone can be reached by no other.
    pub(super) fn new(seed: u64, count: usize) -> Self {
        notice_panics();
        PANICKED.set(false);
        let mut rng = SimRng::new(seed);
        let faults = Faults::draw(&mut rng);
        let peers = NAMES[..count].iter().map(|name| (name.to_string(), name.to_string())).collect();
        let peers: Option<Vec<_>> = (count > 1).then_some(peers);
        let body_budget_bytes = (seed % 3 == 1).then_some(0);
        let hosts: Vec<Host> =
            (0..count).map(|_| Host { body_budget_bytes, ..Host::new(peers.clone(), &mut rng) }).collect();
        let mut work = SimRng::new(rng.next_u64());
        simulated::begin(move || Duration::from_millis(if work.one_in(8) { work.below(150) } else { work.below(4) }));
        let blocked_until = vec![vec![0; hosts.len()]; hosts.len()];
        let secret = Secret::new(b"known to all nodes of the scenario");
        Self {
            rng,
            now: 0,
            wires: Vec::new(),
            blocked_until,
            faults,
            torn_at: vec![0; hosts.len()],
            apart_at: BTreeMap::new(),
            led_shards: Vec::new(),
            leader_changed_at: 0,
            digest: DefaultHasher::new(),
            hosts,
            secret,
        }
    }

    pub(super) fn process(&self, host: usize) -> Option<&Process> {
        self.hosts[host].process.as_ref()
    }

    pub(super) fn processes(&self) -> impl Iterator<Item = &Process> {
        self.hosts.iter().filter_map(|host| host.process.as_ref())
    }

    /// A random host that is not a standby.
    pub(super) fn serving_host(&mut self) -> usize {
        let hosts: Vec<usize> = (0..self.hosts.len()).filter(|host| !self.hosts[*host].is_standby).collect();
        hosts[self.rng.below(hosts.len() as u64) as usize]
    }

    /// The number of durable shards that the hosts are configured with. The cluster may not have added all of them yet.
    pub(super) fn shard_count(&self) -> u32 {
        self.hosts.iter().filter_map(|host| host.placement.shards).fold(SHARDS, u32::max)
    }

    /// The ids of those shards.
    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        ShardId::all(self.shard_count())
    }

    /// The running hosts on which the Raft group of a shard is open.
    pub(super) fn replica_hosts(&self, shard: ShardId) -> Vec<usize> {
        let is_open = |host: &usize| self.process(*host).is_some_and(|it| it.node.groups().status(shard).is_some());
        (0..self.hosts.len()).filter(is_open).collect()
    }

    /// A millisecond passes.
    pub(super) fn step(&mut self) {
        self.now += 1;
        let Self { wires, rng, faults, blocked_until, now, digest, .. } = self;
        for wire in wires.iter_mut() {
            let hosts = wire.hosts;
            let delay = |bytes: usize| {
                (hosts, bytes).hash(digest);
                faults.network_delay(rng)
            };
            wire.carry(*now, |from, to| blocked_until[from][to] > *now, delay);
        }
        wires.retain(|wire| !wire.is_over());
        for host in 0..self.hosts.len() {
            self.live(host);
        }
        self.look_at_links();
    }

    fn live(&mut self, index: usize) {
        let now = self.now;
        let host = &mut self.hosts[index];
        if host.full_until == now {
            host.fs.set_capacity(u64::MAX);
        }
        if host.process.is_none() && host.start_at.max(host.full_until) <= now {
            let run = self.rng.next_u64().max(1);
            host.process = Some(Process::start(host, index, run, now - 1));
            (host.write_at, host.connect_at) = (now, now + index as u64 * CONNECT_INTERVAL_MS);
        }
        let Some(process) = host.process.as_mut().filter(|_| host.paused_until <= now) else { return };
        process.live(now);
        assert!(!PANICKED.get(), "a task of node {index} panicked");
        if host.write_at <= now && host.stalled_until <= now {
            process.write();
            host.write_at = now + self.faults.disk_delay(&mut self.rng);
        }
        if host.fs.is_without_power() {
            return self.crash(index, true);
        }
        if host.process.as_ref().is_some_and(|process| process.has_stopped.load(Ordering::Acquire)) {
            return self.crash(index, false);
        }
        if host.connect_at <= now {
            host.connect_at = now + CONNECT_INTERVAL_MS / 2 + self.rng.below(CONNECT_INTERVAL_MS);
            (0..self.hosts.len()).for_each(|other| self.connect(index, other));
        }
    }

    /// A node connects to another as [`replication::Driver::run_links`] does.
    fn connect(&mut self, from: usize, to: usize) {
        let is_blocked = |from: usize, to: usize| self.blocked_until[from][to] > self.now;
        if from == to || is_blocked(from, to) || is_blocked(to, from) {
            return;
        }
        let (Some(maker), Some(taker)) = (self.process(from), self.process(to)) else { return };
        let is_known = maker.node.peers().connected().contains(&taker.node.peers().me());
        // The other one may try at the same time.
        let is_tried = self.wires.iter().any(|wire| wire.is_open() && wire.hosts == [from, to]);
        if is_known || is_tried {
            return;
        }
        let (wire, [made, taken]) = Wire::new([from, to]);
        for (process, socket, role) in [(maker, made, Role::Connector), (taker, taken, Role::Listener)] {
            let (driver, secret) = (Arc::clone(process.node.driver()), self.secret.clone());
            process.runtime.spawn(async move {
                driver.link_over(socket, role, secret).await;
            });
        }
        self.wires.push(wire);
    }

    /// Whether all running nodes have been connected for a round trip. A connection that its peer refuses does not last that long.
    pub(super) fn has_stable_links(&self) -> bool {
        self.apart_at.values().all(|at| at + 2 * MAX_TRANSIT_MS < self.now)
    }

    /// Records leader changes, and when nodes were paused or disconnected from a leader.
    fn look_at_links(&mut self) {
        let led_by = |host| self.process(host).map(Process::led_shards).unwrap_or_default();
        let led_shards: Vec<_> = (0..self.hosts.len()).map(led_by).collect();
        let is_blocked = |from: usize, to: usize| self.blocked_until[from][to] >= self.now;
        let knows = |one: &Process, other: &Process| one.node.peers().connected().contains(&other.node.peers().me());
        let is_apart = |&(host, other): &(usize, usize)| {
            let (Some(process), Some(peer)) = (self.process(host), self.process(other)) else { return false };
            is_blocked(host, other) || is_blocked(other, host) || !knows(process, peer) || !knows(peer, process)
        };
        let hosts = 0..self.hosts.len();
        let pairs = hosts.clone().flat_map(|host| hosts.clone().map(move |other| (host, other)));
        let apart: Vec<_> = pairs.filter(|(host, other)| host != other).filter(is_apart).collect();
        self.apart_at.extend(apart.into_iter().map(|pair| (pair, self.now)));
        // A node with a half-open connection refuses a new one, which looks established to its peer until the close arrives.
        let is_torn_from = |other: usize, apart_at: u64| {
            let is_elected = self.led_shards.get(other) != Some(&led_shards[other]);
            !led_shards[other].is_empty() && self.now <= apart_at + if is_elected { MAX_TRANSIT_MS } else { 0 }
        };
        let disconnected = self.apart_at.iter().filter(|((_, other), at)| is_torn_from(*other, **at));
        let paused = hosts.filter(|host| self.hosts[*host].paused_until >= self.now);
        let torn: Vec<usize> = disconnected.map(|((host, _), _)| *host).chain(paused).collect();
        if led_shards != self.led_shards {
            (self.led_shards, self.leader_changed_at) = (led_shards, self.now);
        }
        torn.into_iter().for_each(|host| self.torn_at[host] = self.now);
    }

    /// Other nodes can reach one that was alone, from its next start on.
    pub(super) fn open_to_others(&mut self, index: usize) {
        self.hosts[index].peers = Some(Vec::new());
    }

    /// There is one more machine, whose node joins the cluster of another one that runs, as an operator has it do.
    pub(super) fn join(&mut self, other: usize) {
        let host = self.joining_host(self.hosts.len(), other);
        self.hosts.push(host);
        self.torn_at.push(self.now);
        self.blocked_until.iter_mut().for_each(|others| others.push(0));
        self.blocked_until.push(vec![0; self.hosts.len()]);
    }

    /// A machine dies and loses its disk. A new node with the same name joins the cluster of `other`, which runs.
    pub(super) fn wipe(&mut self, index: usize, other: usize) {
        self.crash(index, true);
        self.hosts[index] = self.joining_host(index, other);
    }

    fn joining_host(&mut self, index: usize, other: usize) -> Host {
        let member = self.process(other).expect("it runs");
        let (cluster, contacts) =
            (member.node.membership().formation().cluster_id(), vec![(NAMES[other].into(), NAMES[other].into())]);
        let (placement, lost_after_ms) = (self.hosts[other].placement.clone(), self.hosts[other].lost_after_ms);
        let host = Host { start_at: self.now, placement, lost_after_ms, ..Host::new(Some(Vec::new()), &mut self.rng) };
        let options = log_options(&settings(&host, index));
        let (store, ..) = Store::open(Arc::new(host.fs.clone()), DATA_DIR.as_ref(), options).expect("its disk is new");
        store_joined(store.snapshots(), cluster, &contacts).expect("its disk is whole");
        drop(store);
        host.fs.kill_process();
        host
    }

    /// A node dies, alone or with its machine. Of the former its peers hear at once.
    pub(super) fn crash(&mut self, index: usize, power: bool) {
        let host = &mut self.hosts[index];
        let Some(process) = host.process.take() else { return };
        // Whoever is killed does not tidy up.
        host.fs.clear_faults();
        host.fs.lose_power_after(0);
        drop(process);
        if power {
            host.fs.lose_power();
            self.wires.iter_mut().for_each(|wire| wire.fall_silent(index));
        } else {
            host.fs.kill_process();
        }
        host.start_at = self.now + self.faults.restart_delay(&mut self.rng);
        host.paused_until = self.now;
    }
}
