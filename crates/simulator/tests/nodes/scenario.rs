//! A scenario, from the first start of its nodes to the final checks.

use std::collections::BTreeSet;
use std::hash::Hasher as _;
use std::sync::Arc;

use amqp::{AMQPValue, FieldTable};
use cluster::epoch_of;
use durable::shard_group;
use inboxes::{MetadataInput, ReplyTo};
use metadata::{Change, DeclareQueue, Op};
use queue::QueueId;
use storage::GroupId;
use topology::ShardId;

use crate::checker::Checker;
use crate::client::{Client, Mode, QueueRef};
use crate::move_checker::MoveChecker;
use crate::replicas::{self, Replicas};
use crate::scripts::{self, Claims, Round, Step};
use crate::world::{Host, Process, SHARDS, World};

/// How long faults are injected, in milliseconds.
pub(super) const FAULTS_MS: u64 = 6000;
/// The time that the cluster has to recover. It is longer than the timeout for a silent node.
pub(super) const RECOVERY_MS: u64 = 20_000;
/// The queues count as empty after this long without a delivery.
const QUIET_MS: u64 = 1500;
/// A wiped node never returns as the same member. The messages that its clients held are requeued within this time.
const REQUEUE_MS: u64 = 10_500;
/// The mean time between two moves of a replica.
const MOVE_INTERVAL_MS: u64 = 500;
const AUTO_DELETE_QUEUES: usize = 4;
/// The permanent queue with this number has a length limit, and rejects publishes when it is full.
pub(super) const SMALL_QUEUE: usize = 1;
pub(super) const SMALL_QUEUE_LENGTH: i32 = 20;
/// The queue with this number is a stream. Random scenarios have fewer queues.
pub(super) const STREAM: usize = 9;
/// The number of concurrent random clients.
const CLIENTS: usize = 5;
/// The number of concurrent scripted rounds.
const ROUNDS: usize = 3;

/// How the cluster changes during a scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// The cluster has three nodes throughout.
    ThreeNodes,
    /// The cluster is a single node throughout.
    SingleNode,
    /// A single node grows to three nodes and then to five.
    Growth,
    /// An operator restarts three nodes, one at a time.
    RollingRestart,
    /// Five nodes keep three replicas of each shard, and an operator moves them.
    MovingReplicas,
    /// Four nodes keep three replicas of each shard. A standby and a fifth node join, shards are added, and nodes shrink or stay away.
    Scaling,
}

impl Plan {
    fn of_seed(seed: u64) -> Self {
        match seed % 5 {
            2 => Self::RollingRestart,
            3 => Self::SingleNode,
            4 => Self::Growth,
            _ => Self::ThreeNodes,
        }
    }

    /// A world with the initial nodes.
    pub(super) fn world(self, seed: u64) -> World {
        let nodes = match self {
            Self::SingleNode | Self::Growth => 1,
            Self::ThreeNodes | Self::RollingRestart => 3,
            Self::Scaling => 4,
            Self::MovingReplicas => 5,
        };
        let mut world = World::new(seed, nodes);
        match self {
            Self::MovingReplicas => world.enable_partial_replication(),
            Self::Scaling => world.enable_replacement(),
            _ => {}
        }
        world
    }
}

/// The statistics of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) confirmed: u64,
    pub(super) deliveries: u64,
    pub(super) retries: u64,
    /// For each millisecond, a hash of everything that had happened until then.
    pub(super) trace: Vec<u64>,
}

pub(super) struct Scenario {
    pub(super) world: World,
    pub(super) clients: Vec<Client>,
    pub(super) checker: Checker,
    pub(super) queues: Vec<QueueRef>,
    pub(super) rounds: Vec<Round>,
    /// The number of the next round's queue.
    next_round: usize,
    pub(super) claims: Claims,
    /// An operator has stopped nodes.
    pub(super) had_restarts: bool,
    pub(super) moves: MoveChecker,
    trace: Vec<u64>,
}

/// Runs the scenario of a seed.
///
/// # Panics
/// A guarantee is violated, or the cluster does not recover.
pub(super) fn run(seed: u64) -> Summary {
    run_plan(seed, Plan::of_seed(seed))
}

pub(super) fn run_plan(seed: u64, plan: Plan) -> Summary {
    let mut world = plan.world(seed);
    let queues = 1 + world.rng.below(4) as usize;
    let mut scenario = Scenario::begin(world, queues);
    let auto_delete: Vec<QueueRef> =
        (queues..queues + AUTO_DELETE_QUEUES).map(|number| scenario.declare(number, true)).collect();
    scenario.queues.extend(auto_delete);
    match plan {
        Plan::ThreeNodes | Plan::SingleNode => scenario.inject_faults(FAULTS_MS, |_| {}),
        Plan::MovingReplicas => scenario.inject_faults(FAULTS_MS, World::move_random_replica),
        Plan::Scaling => scenario.scale(),
        Plan::Growth => scenario.grow(),
        Plan::RollingRestart => scenario.restart_each(),
    }
    scenario.recover();
    if let Some(wiped_at) = scenario.world.faults.wiped_at {
        scenario.pass((wiped_at + REQUEUE_MS).saturating_sub(scenario.world.now));
    }
    let placement = scenario.world.is_partial().then(|| scenario.await_stable_placement());
    scenario.verify_claims();
    scenario.verify_auto_delete();
    // The messages of a node's closed clients return to their queues only when its half-open connections have been replaced.
    scenario.until(RECOVERY_MS, "the connections are not stable", |it| it.world.has_stable_links());
    let replicas = scenario.compare_replicas();
    scenario.drain(&replicas);
    scenario.verify_closed_replicas();
    if let Some(placement) = placement {
        assert_eq!(scenario.placement(), placement, "replicas have moved without a fault or an operation");
    }
    for process in scenario.world.processes() {
        // A crash during a rewrite leaves a snapshot that names deleted segments. Nothing else is corrupt.
        let integrity = process.node.shards().integrity();
        assert_eq!(integrity.unrepaired(), []);
        assert!(integrity.repaired().iter().all(|it| it.detail == "the file is missing"), "{:?}", integrity.repaired());
    }
    let Checker { confirmed, deliveries, retries, .. } = scenario.checker;
    Summary { confirmed, deliveries, retries, trace: scenario.trace }
}

impl Scenario {
    /// Forms a cluster and declares this many permanent queues.
    pub(super) fn begin(world: World, queues: usize) -> Self {
        let mut scenario = Self {
            world,
            clients: Vec::new(),
            checker: Checker::new(queues),
            queues: Vec::new(),
            rounds: Vec::new(),
            next_round: scripts::FIRST_QUEUE,
            claims: Claims::new(),
            had_restarts: false,
            moves: MoveChecker::default(),
            trace: Vec::new(),
        };
        scenario.until(RECOVERY_MS, "no cluster is formed", |scenario| scenario.has_all_nodes());
        scenario.queues = (0..queues).map(|number| scenario.declare(number, false)).collect();
        scenario
    }

    /// Advances the time until the condition holds. Panics with `otherwise` after the timeout.
    pub(super) fn until(&mut self, timeout_ms: u64, otherwise: &str, mut condition: impl FnMut(&mut Self) -> bool) {
        let end = self.world.now + timeout_ms;
        while !condition(self) {
            assert!(self.world.now < end, "{otherwise}: {}", self.describe());
            self.step();
        }
    }

    /// Advances nodes and clients by one millisecond.
    pub(super) fn step(&mut self) {
        let Self { world, clients, checker, queues, trace, rounds, claims, .. } = self;
        world.step();
        *rounds = std::mem::take(rounds).into_iter().filter_map(|round| round.advance(world, claims)).collect();
        checker.torn_at.clone_from(&world.torn_at);
        checker.leader_changed_at = world.leader_changed_at;
        let now = world.now;
        clients.retain(|client| {
            let is_running = client.connection.process(world).is_some();
            if !is_running {
                checker.gone(client.connection.id());
            }
            is_running
        });
        let World { hosts, rng, .. } = world;
        let process_of = |client: &Client| hosts[client.host()].process.as_ref().expect("the node is running");
        for client in clients.iter_mut().filter(|client| hosts[client.host()].paused_until <= now) {
            process_of(client).within(|_| {
                if client.act_at <= now {
                    client.act_at = now + client.act(rng, queues, now, checker);
                }
                client.turn(now, checker);
            });
        }
        for client in clients.extract_if(.., |client| client.is_closed()) {
            process_of(&client).within(|_| client.end(checker));
        }
        trace.push(world.digest.finish() ^ checker.digest.finish());
        self.check_leader_leases();
        if self.world.is_partial()
            && let Err(violation) = self.moves.check(&self.world)
        {
            panic!("{violation}: {}", self.describe());
        }
    }

    /// At most one running node holds the leader lease of each group in each epoch.
    fn check_leader_leases(&self) {
        let World { hosts, now, .. } = &self.world;
        for group in (0..=self.world.shard_count()).map(GroupId) {
            let led_epoch = |host: &Host| {
                let process = host.process.as_ref().filter(|_| host.paused_until <= *now)?;
                let groups = process.node.groups();
                process.within(|_| groups.has_lease(group)).then(|| groups.view(group).map(|it| epoch_of(it.term)))
            };
            let mut epochs = BTreeSet::new();
            let is_unique = hosts.iter().filter_map(led_epoch).all(|epoch| epochs.insert(epoch));
            assert!(is_unique, "two nodes lead {group}: {}", self.describe());
        }
    }

    /// Proposes a queue on a random shard, directly to a host's metadata task.
    pub(super) fn propose_queue(&mut self, host: usize, number: usize, auto_delete: bool, reply_to: Option<ReplyTo>) {
        let mut arguments = FieldTable::default();
        if number == SMALL_QUEUE && !auto_delete {
            arguments.insert("x-max-length".into(), AMQPValue::LongInt(SMALL_QUEUE_LENGTH));
            arguments.insert("x-overflow".into(), AMQPValue::LongString("reject-publish".into()));
        }
        if number == STREAM {
            arguments.insert("x-queue-type".into(), AMQPValue::LongString("stream".into()));
        }
        let shard = self.world.rng.below(u64::from(SHARDS)) as u32;
        let declare =
            DeclareQueue { id: QueueId(0), shard: ShardId(shard), name: name(number).into(), auto_delete, arguments };
        let change = Change { vhost: "/".into(), op: Op::DeclareQueue(declare) };
        let process = self.world.process(host).expect("all nodes are running");
        process.within(|process| process.node.metadata().send(MetadataInput::Change { change, reply_to }));
    }

    /// Creates a queue, and waits until every node has it.
    pub(super) fn declare(&mut self, number: usize, auto_delete: bool) -> QueueRef {
        let host = self.world.serving_host();
        self.propose_queue(host, number, auto_delete, None);
        self.until(RECOVERY_MS, "a queue does not reach every node", |scenario| {
            scenario.world.processes().all(|process| find(process, number).is_some())
        });
        find(self.world.process(0).expect("all nodes are running"), number).expect("the wait has just ended")
    }

    /// Advances by one millisecond, in which random clients and scripted rounds may start and end.
    fn step_under_load(&mut self) {
        self.step();
        if self.rounds.len() < ROUNDS && self.world.rng.one_in(20) {
            self.rounds.extend(Round::random(&mut self.world, self.next_round));
            self.next_round += 1;
        }
        let host = self.world.serving_host();
        let Self { world: World { hosts, rng, .. }, clients, checker, .. } = self;
        if clients.len() < CLIENTS
            && let Some(process) = hosts[host].process.as_ref().filter(|process| process.is_ready())
        {
            let new = if rng.one_in(3) { Client::unlisted } else { Client::connect };
            clients.push(process.within(|process| new(host, process, Mode::Random)));
        } else if rng.one_in(1000) && !clients.is_empty() {
            let index = rng.below(clients.len() as u64) as usize;
            let process =
                hosts[clients[index].host()].process.as_ref().expect("`step` removes clients of stopped nodes");
            process.within(|_| match rng.below(6) {
                0 => clients.swap_remove(index).abandon(checker),
                1..=3 => clients.swap_remove(index).end(checker),
                _ => clients[index].close(),
            });
        }
    }

    /// Ends the connection of a client whose node is running.
    pub(super) fn end_client(&mut self, client: Client) {
        let process = self.world.process(client.host()).expect("the node is running");
        process.within(|_| client.end(&mut self.checker));
    }

    /// Advances the time under load until the condition holds.
    pub(super) fn under_load_until(&mut self, otherwise: &str, condition: impl Fn(&Self) -> bool) {
        let end = self.world.now + RECOVERY_MS;
        while !condition(self) {
            assert!(self.world.now < end, "{otherwise}: {}", self.describe());
            self.step_under_load();
        }
    }

    /// With partial replication, `operate` runs at random times in between.
    pub(super) fn inject_faults(&mut self, ms: u64, mut operate: impl FnMut(&mut World)) {
        self.world.faults.is_disabled = false;
        let end = self.world.now + ms;
        let mut fault_at = self.world.now + 500;
        while self.world.now < end {
            self.step_under_load();
            if self.world.is_partial() && self.world.rng.one_in(MOVE_INTERVAL_MS) {
                operate(&mut self.world);
            }
            if fault_at <= self.world.now {
                fault_at = self.world.now + self.world.inject_fault();
            }
        }
    }

    /// Adds nodes to a single node while faults are injected.
    fn grow(&mut self) {
        self.inject_faults(FAULTS_MS / 3, |_| {});
        self.world.open_to_others(0);
        self.restart(0);
        for _ in 0..2 {
            self.under_load_until("the first node does not restart", |scenario| {
                scenario.world.process(0).is_some_and(Process::is_ready)
            });
            (0..2).for_each(|_| self.world.join(0));
            self.inject_faults(FAULTS_MS / 3, |_| {});
        }
    }

    /// Shuts a node down gracefully. It restarts by itself.
    fn restart(&mut self, host: usize) {
        self.under_load_until("a node does not restart", |scenario| {
            scenario.world.process(host).is_some_and(Process::is_ready)
        });
        self.had_restarts = true;
        let process = self.world.process(host).expect("the wait has just ended");
        process.within(Process::stop);
        let before = Arc::clone(&process.node);
        self.under_load_until("a node does not stop", |scenario| {
            scenario.world.process(host).is_none_or(|process| !Arc::ptr_eq(&process.node, &before))
        });
    }

    fn restart_each(&mut self) {
        for host in 0..self.world.hosts.len() {
            self.restart(host);
            self.under_load_until("a restarted node does not rejoin", |scenario| {
                scenario.has_all_nodes() && scenario.has_all_leaders()
            });
        }
    }

    fn has_all_nodes(&self) -> bool {
        self.world.processes().filter(|process| process.is_ready()).count() == self.world.hosts.len()
    }

    /// Whether each durable shard has exactly one leader.
    fn has_all_leaders(&self) -> bool {
        self.world.shards().map(shard_group).all(|group| {
            let leads = |process: &&Process| process.node.groups().view(group).is_some_and(|view| view.leading);
            self.world.processes().filter(leads).count() == 1
        })
    }

    /// Ends the faults, and waits until every request is answered and all nodes have converged.
    fn recover(&mut self) {
        self.world.end_faults();
        self.clients.iter_mut().for_each(Client::finish);
        self.until(RECOVERY_MS, "the cluster does not recover", |scenario| {
            scenario.clients.iter().all(Client::is_idle) && scenario.rounds.is_empty() && scenario.is_healthy()
        });
        std::mem::take(&mut self.clients).into_iter().for_each(|client| self.end_client(client));
    }

    /// Checks that the queue of each scripted round has the number of messages that the round claimed.
    pub(super) fn verify_claims(&mut self) {
        let claims = std::mem::take(&mut self.claims);
        for (&queue, range) in &claims {
            let script = [Step::Count(0, range.clone()), Step::Claim(range.clone())];
            self.rounds.extend(Round::start(&self.world, [0, 0], queue, &script));
        }
        self.until(RECOVERY_MS, "queues are not counted", |scenario| scenario.rounds.is_empty());
        let wrong: Vec<_> = claims.iter().filter(|(queue, _)| !self.claims.contains_key(queue)).collect();
        assert!(wrong.is_empty(), "these queues do not have the claimed number of messages: {wrong:?}");
    }

    /// Checks that each auto-delete queue has been deleted, or is deleted with its next consumer.
    fn verify_auto_delete(&mut self) {
        let are_deleted = |scenario: &Self, numbers: &[usize]| {
            numbers.iter().all(|&number| scenario.world.processes().all(|process| find(process, number).is_none()))
        };
        // A queue waits for its next consumer if all nodes were down, or all except one that had just started.
        if !self.world.faults.may_kill() && !self.had_restarts {
            let visited: Vec<usize> = self.checker.visited.iter().copied().collect();
            self.until(RECOVERY_MS, "auto-delete queues stay without consumers", |scenario| {
                are_deleted(scenario, &visited)
            });
        }
        let host = self.world.serving_host();
        let (auto_delete, permanent): (Vec<QueueRef>, Vec<QueueRef>) =
            self.queues.iter().partition(|queue| queue.auto_delete);
        let client = self.world.process(host).expect("all nodes are running").within(|process| {
            let mut client = Client::connect(host, process, Mode::Finishing);
            auto_delete.iter().for_each(|queue| _ = client.consume(*queue, 0));
            client
        });
        self.clients.push(client);
        let auto_delete: Vec<usize> = auto_delete.iter().map(|queue| queue.number).collect();
        self.until(RECOVERY_MS, "auto-delete queues stay after their last consumer", |scenario| {
            scenario.clients[0].is_idle() && are_deleted(scenario, &auto_delete)
        });
        let client = self.clients.remove(0);
        self.end_client(client);
        self.queues = permanent;
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.has_all_nodes()
            && self.has_all_leaders()
            && self.world.are_replicas_in_place()
            && self.world.shards().map(shard_group).all(|group| {
                let views: Vec<_> = self.world.processes().filter_map(|it| it.node.groups().view(group)).collect();
                views.iter().all(|view| (view.applied, view.last) == (views[0].last, views[0].last))
            })
    }

    /// Checks that the snapshots of all nodes are equal, and returns their content.
    pub(super) fn compare_replicas(&mut self) -> Replicas {
        let mut all = Vec::new();
        self.until(RECOVERY_MS, "the snapshots are not written", |scenario| {
            let world = &scenario.world;
            let applied =
                |shard| world.processes().find_map(|it| it.node.groups().status(shard)).map(|it| it.applied.0);
            let applied: Vec<u64> = world.shards().filter_map(applied).collect();
            match world.now % 500 {
                // The last ops of the clients may follow the first snapshot.
                0 => (0..world.hosts.len()).for_each(|host| world.shorten_log(host)),
                250 => all = (0..world.hosts.len()).map(|rank| replicas::of(world, rank)).collect(),
                _ => {}
            }
            !all.is_empty() && all.iter().all(|replicas| replicas.applied == applied)
        });
        for other in &all[1..] {
            assert_eq!(all[0], *other, "replicas differ");
        }
        all.remove(0)
    }

    /// Consumes all remaining messages with one client, and checks them.
    pub(super) fn drain(&mut self, replicas: &Replicas) {
        let host = self.world.serving_host();
        let process = self.world.process(host).expect("all nodes are running");
        let client = process.within(|process| {
            let mut client = Client::connect(host, process, Mode::Draining);
            self.queues.iter().for_each(|queue| _ = client.consume(*queue, 50));
            client
        });
        self.clients.push(client);
        let mut last = (0, self.world.now);
        self.until(10 * RECOVERY_MS, "the deliveries do not end", |scenario| {
            let count = scenario.clients[0].taken.len();
            if count != last.0 {
                last = (count, scenario.world.now);
            }
            scenario.world.now > last.1 + QUIET_MS
        });
        let client = self.clients.remove(0);
        for queue in &self.queues {
            let taken = client.taken.iter().filter(|(number, _)| *number == queue.number);
            let taken: Vec<u64> = taken.map(|(_, message)| *message).collect();
            self.checker.drained(queue.number, &taken, &replicas.queues[&queue.id]);
        }
        self.end_client(client);
    }

    fn describe(&self) -> String {
        let mut out = format!("at {} ms, {} wires", self.world.now, self.world.wires.len());
        for (index, host) in self.world.hosts.iter().enumerate() {
            out += &format!("\nnode {index}:");
            let Some(process) = &host.process else {
                out += " not running";
                continue;
            };
            out += &format!(" ready {}, linked to {:?}", process.is_ready(), process.node.peers().connected());
            out += &format!(", {:?}", process.node.peers().me());
            out += &format!("\n  records: {:?}", process.node.membership().shard_map().rules().shards);
            for group in (0..=self.world.shard_count()).map(GroupId) {
                out += &format!("\n  {group}: {:?}", process.node.groups().view(group));
            }
        }
        for client in &self.clients {
            out += &format!("\n{client:?}");
        }
        out
    }
}

pub(super) fn name(number: usize) -> String {
    format!("queue {number}")
}

/// Looks a queue up in a node's metadata.
pub(super) fn find(process: &Process, number: usize) -> Option<QueueRef> {
    let vhost = process.node.vhost("/")?;
    let topology = vhost.read();
    let record = topology.find_queue(&name(number))?;
    Some(QueueRef { number, id: record.id, shard: process.node.shards().slot(record), auto_delete: record.auto_delete })
}
