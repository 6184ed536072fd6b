//! A story, from the first start of its nodes to the last message.

use std::hash::Hasher as _;
use std::sync::Arc;

use amqp::{AMQPValue, FieldTable};
use durable::shard_group;
use inboxes::{MetadataInput, ReplyTo};
use metadata::{Change, DeclareQueue, Op};
use queue::QueueId;
use storage::GroupId;

use super::checker::Checker;
use super::client::{Client, Mood, Place};
use super::replicas::{self, Replicas};
use super::scripts::{self, Claims, Round, Step};
use super::world::{Host, Process, SHARDS, World};

/// How long trouble lasts, in milliseconds.
const TROUBLE_MS: u64 = 6000;
/// After that all must be well within this time: longer than a node that fell silent is waited for.
const RECOVERY_MS: u64 = 20_000;
/// Nothing more comes when nothing came for so long.
const QUIET_MS: u64 = 1500;
/// Queues that go with their last consumer.
const PASSING: usize = 4;
/// If there is a queue of this number that lasts, it is soon full, and refuses what is published to it.
pub(super) const SMALL_QUEUE: usize = 1;
pub(super) const SMALL_QUEUE_LENGTH: i32 = 20;
/// Clients at a time.
const CLIENTS: usize = 5;
/// Scripted rounds at a time.
const ROUNDS: usize = 3;

/// What becomes of the cluster in a story.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Course {
    /// It has three nodes from beginning to end.
    Three,
    /// Its only node stays alone.
    Alone,
    /// It has one node, which two others join, and then two more.
    Growth,
    /// An operator restarts each of three nodes, one after the other.
    RollingRestart,
}

impl Course {
    fn of_seed(seed: u64) -> Self {
        match seed % 5 {
            2 => Self::RollingRestart,
            3 => Self::Alone,
            4 => Self::Growth,
            _ => Self::Three,
        }
    }

    /// How many nodes begin the cluster.
    fn founders(self) -> usize {
        if matches!(self, Self::Alone | Self::Growth) { 1 } else { 3 }
    }
}

/// What happened in a story.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) confirmed: u64,
    pub(super) deliveries: u64,
    /// For each millisecond a number that stands for all that had happened by then.
    pub(super) trace: Vec<u64>,
}

pub(super) struct Story {
    pub(super) world: World,
    pub(super) clients: Vec<Client>,
    pub(super) checker: Checker,
    pub(super) places: Vec<Place>,
    pub(super) rounds: Vec<Round>,
    /// The number of the next round's queue.
    next_round: usize,
    pub(super) claims: Claims,
    /// An operator has stopped nodes.
    had_restarts: bool,
    trace: Vec<u64>,
}

/// Tells the story of a seed.
///
/// # Panics
/// If something was not as it must be; the message says what.
pub(super) fn run(seed: u64) -> Summary {
    let course = Course::of_seed(seed);
    let mut world = World::new(seed, course.founders());
    let queues = 1 + world.rng.below(4) as usize;
    let mut story = Story::begin(world, queues);
    let passing: Vec<Place> = (queues..queues + PASSING).map(|number| story.declare(number, true)).collect();
    story.places.extend(passing);
    match course {
        Course::Three | Course::Alone => story.go_through_trouble(TROUBLE_MS),
        Course::Growth => story.grow(),
        Course::RollingRestart => story.restart_each(),
    }
    story.recover();
    story.verify_claims();
    story.see_off();
    let replicas = story.compare_replicas();
    story.drain(&replicas);
    for process in story.world.processes() {
        // A crash during a rewrite leaves a snapshot that names deleted segments. Nothing else is corrupt.
        let integrity = process.broker.shards().integrity();
        assert_eq!(integrity.unrepaired(), []);
        assert!(integrity.repaired().iter().all(|it| it.detail == "the file is missing"), "{:?}", integrity.repaired());
    }
    Summary { confirmed: story.checker.confirmed, deliveries: story.checker.deliveries, trace: story.trace }
}

impl Story {
    /// A cluster is formed, and queues are declared.
    pub(super) fn begin(world: World, queues: usize) -> Self {
        let mut story = Self {
            world,
            clients: Vec::new(),
            checker: Checker::new(queues),
            places: Vec::new(),
            rounds: Vec::new(),
            next_round: scripts::FIRST_QUEUE,
            claims: Claims::new(),
            had_restarts: false,
            trace: Vec::new(),
        };
        story.until(RECOVERY_MS, "no cluster is formed", |story| story.has_all_nodes());
        story.places = (0..queues).map(|number| story.declare(number, false)).collect();
        story
    }

    /// Lets time pass until something is so.
    pub(super) fn until(&mut self, patience: u64, otherwise: &str, mut is_so: impl FnMut(&mut Self) -> bool) {
        let end = self.world.now + patience;
        while !is_so(self) {
            assert!(self.world.now < end, "{otherwise}: {}", self.describe());
            self.step();
        }
    }

    /// A millisecond passes, for nodes and clients.
    pub(super) fn step(&mut self) {
        let Self { world, clients, checker, places, trace, rounds, claims, .. } = self;
        world.step();
        *rounds = std::mem::take(rounds).into_iter().filter_map(|round| round.advance(world, claims)).collect();
        checker.torn_at.clone_from(&world.torn_at);
        let now = world.now;
        clients.retain(|client| {
            let lives = world.process(client.host).is_some_and(|process| Arc::ptr_eq(&process.broker, client.broker()));
            if !lives {
                checker.gone(client.connection());
            }
            lives
        });
        let World { hosts, rng, .. } = world;
        for client in clients.extract_if(.., |client| client.is_dismissed) {
            hosts[client.host].process.as_ref().expect("it lives").within(|_| client.end(false, checker));
        }
        for client in clients {
            let host = &hosts[client.host];
            if host.paused_until > now {
                continue;
            }
            host.process.as_ref().expect("it lives").within(|_| {
                if client.hear_at <= now {
                    client.hear(now, checker);
                }
                if client.act_at <= now {
                    client.act_at = now + client.act(rng, places, now, checker);
                }
            });
        }
        trace.push(world.digest.finish() ^ checker.digest.finish());
        self.check_leads();
    }

    /// Nobody leads beside another: of those that run, one at most is sure to lead a group.
    fn check_leads(&self) {
        let World { hosts, now, .. } = &self.world;
        for group in (0..=SHARDS).map(GroupId) {
            let leads = |host: &&Host| {
                let process = host.process.as_ref().filter(|_| host.paused_until <= *now);
                process.is_some_and(|process| process.within(|process| process.cluster.leads_surely(group)))
            };
            assert!(hosts.iter().filter(leads).count() < 2, "two nodes lead {group}: {}", self.describe());
        }
    }

    fn any_host(&mut self) -> usize {
        self.world.rng.below(self.world.hosts.len() as u64) as usize
    }

    /// A client of a host declares a queue.
    pub(super) fn ask_for_queue(&mut self, host: usize, number: usize, auto_delete: bool, reply_to: Option<ReplyTo>) {
        let mut arguments = FieldTable::default();
        if number == SMALL_QUEUE && !auto_delete {
            arguments.insert("x-max-length".into(), AMQPValue::LongInt(SMALL_QUEUE_LENGTH));
            arguments.insert("x-overflow".into(), AMQPValue::LongString("reject-publish".into()));
        }
        let shard = self.world.rng.below(u64::from(SHARDS)) as u32;
        let declare = DeclareQueue { id: QueueId(0), shard, name: name(number).into(), auto_delete, arguments };
        let change = Change { vhost: "/".into(), op: Op::DeclareQueue(declare) };
        let process = self.world.process(host).expect("all are there");
        process.within(|process| process.broker.cluster().metadata().send(MetadataInput::Change { change, reply_to }));
    }

    /// A new queue, known everywhere.
    pub(super) fn declare(&mut self, number: usize, auto_delete: bool) -> Place {
        let host = self.any_host();
        self.ask_for_queue(host, number, auto_delete, None);
        self.until(RECOVERY_MS, "a queue is not known everywhere", |story| {
            story.world.processes().all(|process| find(process, number).is_some())
        });
        find(self.world.process(0).expect("all are there"), number).expect("just seen")
    }

    /// A millisecond passes in which clients come and go.
    fn step_busily(&mut self) {
        self.step();
        if self.rounds.len() < ROUNDS && self.world.rng.one_in(20) {
            self.rounds.extend(Round::random(&mut self.world, self.next_round));
            self.next_round += 1;
        }
        let Self { world, clients, checker, .. } = self;
        let host = world.rng.below(world.hosts.len() as u64) as usize;
        if clients.len() < CLIENTS
            && let Some(process) = world.process(host).filter(|process| process.is_ready())
        {
            clients.push(process.within(|process| Client::new(host, &process.broker, Mood::Busy)));
        } else if world.rng.one_in(1500) && !clients.is_empty() {
            let client = clients.swap_remove(world.rng.below(clients.len() as u64) as usize);
            let in_panic = world.rng.one_in(4);
            match world.process(client.host) {
                Some(host) => host.within(|_| client.end(in_panic, checker)),
                // It has died in this very millisecond.
                None => checker.gone(client.connection()),
            }
        }
    }

    /// The same until something is so.
    fn busily_until(&mut self, otherwise: &str, is_so: impl Fn(&Self) -> bool) {
        let end = self.world.now + RECOVERY_MS;
        while !is_so(self) {
            assert!(self.world.now < end, "{otherwise}: {}", self.describe());
            self.step_busily();
        }
    }

    fn go_through_trouble(&mut self, ms: u64) {
        self.world.trouble.is_over = false;
        let end = self.world.now + ms;
        let mut trouble_at = self.world.now + 500;
        while self.world.now < end {
            self.step_busily();
            if trouble_at <= self.world.now {
                trouble_at = self.world.now + self.world.make_trouble();
            }
        }
    }

    /// Nodes join the first one, amid trouble.
    fn grow(&mut self) {
        self.go_through_trouble(TROUBLE_MS / 3);
        self.world.open_to_others(0);
        self.restart(0);
        for _ in 0..2 {
            self.busily_until("the first node does not come back", |story| {
                story.world.process(0).is_some_and(Process::is_ready)
            });
            (0..2).for_each(|_| self.world.join(0));
            self.go_through_trouble(TROUBLE_MS / 3);
        }
    }

    /// An operator stops a node, and it starts again.
    fn restart(&mut self, host: usize) {
        self.busily_until("a node does not come back", |story| {
            story.world.process(host).is_some_and(Process::is_ready)
        });
        self.had_restarts = true;
        let process = self.world.process(host).expect("just seen");
        process.within(Process::stop);
        let before = Arc::clone(&process.broker);
        self.busily_until("a node does not stop", |story| {
            story.world.process(host).is_none_or(|process| !Arc::ptr_eq(&process.broker, &before))
        });
    }

    fn restart_each(&mut self) {
        for host in 0..self.world.hosts.len() {
            self.restart(host);
            self.busily_until("a node that was restarted does not do its part", |story| {
                story.has_all_nodes() && story.has_all_leaders()
            });
        }
    }

    fn has_all_nodes(&self) -> bool {
        self.world.processes().filter(|process| process.is_ready()).count() == self.world.hosts.len()
    }

    /// Each durable shard is led by one node.
    fn has_all_leaders(&self) -> bool {
        (0..SHARDS).map(shard_group).all(|group| {
            let leads = |process: &&Process| process.cluster.view(group).is_some_and(|view| view.leading);
            self.world.processes().filter(leads).count() == 1
        })
    }

    /// Everything is mended: all clients get what they are owed, and all nodes are there and agree.
    fn recover(&mut self) {
        self.world.become_calm();
        self.clients.iter_mut().for_each(|client| client.mood = Mood::Finishing);
        self.until(RECOVERY_MS, "not well after all that time of calm", |story| {
            story.clients.iter().all(Client::is_idle) && story.rounds.is_empty() && story.is_well()
        });
        for client in std::mem::take(&mut self.clients) {
            let host = self.world.process(client.host).expect("it lives");
            host.within(|_| client.end(false, &mut self.checker));
        }
    }

    /// Each queue of a scripted round has as many messages as the round has claimed.
    pub(super) fn verify_claims(&mut self) {
        let claims = std::mem::take(&mut self.claims);
        for (&queue, range) in &claims {
            let script = [Step::Count(0, range.clone()), Step::Claim(range.clone())];
            self.rounds.extend(Round::start(&self.world, [0, 0], queue, &script));
        }
        self.until(RECOVERY_MS, "queues are not counted", |story| story.rounds.is_empty());
        let wrong: Vec<_> = claims.iter().filter(|(queue, _)| !self.claims.contains_key(queue)).collect();
        assert!(wrong.is_empty(), "these queues do not have the claimed number of messages: {wrong:?}");
    }

    /// Queues that go with their last consumer are gone, or go with the next one.
    fn see_off(&mut self) {
        let are_gone = |story: &Self, numbers: &[usize]| {
            numbers.iter().all(|&number| story.world.processes().all(|process| find(process, number).is_none()))
        };
        // If all nodes were down, or all but one that has just started, they wait for the next consumer.
        if !self.world.trouble.may_kill() && !self.had_restarts {
            let visited: Vec<usize> = self.checker.visited.iter().copied().collect();
            self.until(RECOVERY_MS, "auto-delete queues stay without consumers", |story| are_gone(story, &visited));
        }
        let host = self.any_host();
        let (passing, lasting): (Vec<Place>, Vec<Place>) = self.places.iter().partition(|place| place.is_passing);
        let client = self.world.process(host).expect("all are there").within(|process| {
            let mut client = Client::new(host, &process.broker, Mood::Finishing);
            passing.iter().for_each(|place| _ = client.consume(*place, 0));
            client
        });
        self.clients.push(client);
        let passing: Vec<usize> = passing.iter().map(|place| place.number).collect();
        self.until(RECOVERY_MS, "auto-delete queues stay after their last consumer", |story| {
            story.clients[0].is_idle() && are_gone(story, &passing)
        });
        let client = self.clients.remove(0);
        self.world.process(host).expect("it lives").within(|_| client.end(false, &mut self.checker));
        self.places = lasting;
    }

    pub(super) fn is_well(&self) -> bool {
        self.has_all_nodes()
            && self.has_all_leaders()
            && (0..SHARDS).map(shard_group).all(|group| {
                let views: Vec<_> = self.world.processes().filter_map(|it| it.cluster.view(group)).collect();
                views.iter().all(|view| (view.applied, view.last) == (views[0].last, views[0].last))
            })
    }

    /// All nodes have the same.
    pub(super) fn compare_replicas(&mut self) -> Replicas {
        let mut all = Vec::new();
        self.until(RECOVERY_MS, "states are not stored", |story| {
            let world = &story.world;
            let process = world.process(0).expect("all are there");
            let applied: Vec<u64> = (0..SHARDS)
                .map(|shard| process.cluster.view(shard_group(shard)).map_or(0, |view| view.applied.0))
                .collect();
            match world.now % 500 {
                // What clients said last may come behind the first state.
                0 => (0..world.hosts.len()).for_each(|host| world.shorten_log(host)),
                250 => all = world.hosts.iter().map(replicas::of).collect(),
                _ => {}
            }
            !all.is_empty() && all.iter().all(|replicas| replicas.applied == applied)
        });
        for other in &all[1..] {
            assert_eq!(all[0], *other, "replicas differ");
        }
        all.remove(0)
    }

    /// One client takes all that is left.
    pub(super) fn drain(&mut self, replicas: &Replicas) {
        let host = self.any_host();
        let process = self.world.process(host).expect("all are there");
        let client = process.within(|process| {
            let mut client = Client::new(host, &process.broker, Mood::Draining);
            self.places.iter().for_each(|place| _ = client.consume(*place, 50));
            client
        });
        self.clients.push(client);
        let mut last = (0, self.world.now);
        self.until(10 * RECOVERY_MS, "there is no end of messages", |story| {
            let count = story.clients[0].taken.len();
            if count != last.0 {
                last = (count, story.world.now);
            }
            story.world.now > last.1 + QUIET_MS
        });
        let client = self.clients.remove(0);
        for place in &self.places {
            let taken = client.taken.iter().filter(|(queue, _)| *queue == place.number);
            let taken: Vec<u64> = taken.map(|(_, message)| *message).collect();
            self.checker.drained(place.number, &taken, &replicas.queues[&place.id]);
        }
        let host = self.world.process(host).expect("it lives");
        host.within(|_| client.end(false, &mut self.checker));
    }

    fn describe(&self) -> String {
        let mut out = format!("at {} ms, {} wires", self.world.now, self.world.wires.len());
        for (index, host) in self.world.hosts.iter().enumerate() {
            out += &format!("\nnode {index}:");
            let Some(process) = &host.process else {
                out += " not running";
                continue;
            };
            out += &format!(" ready {}, linked to {:?}", process.is_ready(), process.cluster.connected());
            for group in (0..=SHARDS).map(storage::GroupId) {
                out += &format!("\n  {group}: {:?}", process.cluster.view(group));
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

/// The queue as a node finds it, if it is there.
pub(super) fn find(process: &Process, number: usize) -> Option<Place> {
    let vhost = process.broker.vhost("/")?;
    let topology = vhost.read();
    let record = topology.find_queue(&name(number))?;
    Some(Place { number, id: record.id, shard: record.shard, is_passing: record.auto_delete })
}
