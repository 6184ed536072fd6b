//! Generates random, legal operations. The workload expects nothing of the replies; the checker judges them.
//!
//! The clients concentrate on a few *active* queues, which new queues replace frequently. Each queue thus sees a short
//! and contended history.

mod amqp091;
mod amqp10;

use super::client091::Mode;
use super::clients::Clients;
use super::faults::{Faults, Group, plan};
use super::history::{MILLISECOND, NEVER, Operation, RequestId, Route, Rule, Settlement, Time};
use super::message::{Content, ID_BYTES, MAX_BODY_BYTES};
use super::profile::{Action, Profile};
use super::topology::{Exchange, KEYS, LONG_TTL, QueueId, QueueSpec, QueueType};
use super::transport::{Framing, Phase};
use crate::random::Random;

/// The number of dead-letter queues. They are the first queues of every history.
const DEAD_LETTER_QUEUES: usize = 2;
/// The number of AMQP 1.0 connections in runs that have any.
const AMQP10_CONNECTIONS: usize = 2;
/// The largest number of queues in a run. It bounds the time for draining and deleting them.
const MAX_QUEUES: usize = 40;

/// The time per step while a fault is in progress. The longest fault then takes up about 330 steps.
const STEP_DURING_FAULT: Time = 30 * MILLISECOND;

/// An action on a particular queue that is due at a particular time.
#[derive(Debug)]
struct Race {
    due: Time,
    queue: QueueId,
    action: Action,
}

/// The state of the generator.
pub(super) struct Workload<'a> {
    clients: &'a mut Clients,
    profile: &'a Profile,
    random: Random,
    active: Vec<QueueId>,
    races: Vec<Race>,
    /// Consumers that the clients have asked to end.
    ending: Vec<RequestId>,
}

/// A random item.
fn pick<T>(random: &mut Random, items: impl IntoIterator<Item = T>) -> Option<T> {
    let mut items: Vec<T> = items.into_iter().collect();
    (!items.is_empty()).then(|| items.swap_remove(random.below(items.len() as u64) as usize))
}

impl<'a> Workload<'a> {
    pub(super) fn new(clients: &'a mut Clients, profile: &'a Profile, random: Random) -> Workload<'a> {
        Workload { clients, profile, random, active: Vec::new(), races: Vec::new(), ending: Vec::new() }
    }

    /// Runs the workload until all its requests are answered. Returns `None` if the broker stopped answering.
    pub(super) fn run(mut self, faults: &mut Faults) -> Option<()> {
        self.declare_topology()?;
        let mut schedule = self.schedule_faults();
        let mut step = 0;
        while step < self.profile.steps {
            self.connect(faults);
            let burst = 1 + self.random.below(self.profile.burst);
            for _ in 0..burst {
                if let Some((_, group)) = schedule.pop_if(|(due, _)| *due <= step && !faults.is_active()) {
                    faults.inject(&mut self.clients.history, group);
                }
                let (action, queue) = (self.profile.action(&mut self.random), self.choose_queue());
                self.perform(action, queue);
                step += 1;
            }
            if self.clients.history.observed.iter().any(|violation| violation.rule == Rule::Unanswered) {
                return None;
            }
            if !faults.is_active() {
                self.exchange_frames()?;
                continue;
            }
            // Some requests get no reply until the fault ends, so time paces the workload instead of replies.
            let is_all_down = (0..self.clients.addresses.len()).all(|node| faults.is_down(node));
            let until = if is_all_down { NEVER } else { self.clients.history.now() + burst * STEP_DURING_FAULT };
            if faults.await_recovery(self.clients, until) {
                let (now, queues) = (self.clients.history.now(), DEAD_LETTER_QUEUES..self.clients.history.queues.len());
                self.races.extend(queues.map(|queue| Race { due: now, queue, action: Action::Declare }));
            }
        }
        faults.await_recovery(self.clients, NEVER);
        self.clients.await_replies(0)
    }

    /// The faults of the run, each with the step at which it is due, the last one first.
    fn schedule_faults(&mut self) -> Vec<(u64, Group)> {
        let (random, nodes) = (&mut self.random, self.clients.addresses.len());
        let Profile { small_log, partial, standby, .. } = *self.profile;
        let groups = match self.profile.faults {
            Some(selection) => {
                plan::random_groups(random, plan::Layout { nodes, small_log, partial, standby }, selection)
            }
            None => Vec::from_iter(self.profile.restart.then(|| plan::restart(random, nodes))),
        };
        let mut schedule: Vec<_> =
            groups.into_iter().map(|group| (random.below(self.profile.steps * 3 / 4), group)).collect();
        schedule.sort_by_key(|(due, _)| std::cmp::Reverse(*due));
        schedule
    }

    /// Declares the exchanges and the dead-letter queues.
    fn declare_topology(&mut self) -> Option<()> {
        let index = self.clients.connect091(0, Framing::default())?;
        let Clients { history, amqp091, .. } = &mut *self.clients;
        let mut operations = Vec::from(Exchange::ALL.map(Operation::DeclareExchange));
        operations.push(Operation::BindExchange { source: Exchange::Relay, destination: Exchange::Topic });
        for (queue, kind) in [QueueType::Classic, QueueType::Quorum].into_iter().enumerate() {
            history.queues.push(QueueSpec::for_dead_letters(format!("{}-{queue}", history.prefix), kind));
            operations.push(Operation::Declare { queue, passive: false });
        }
        let number = amqp091[index].open_channel(history, Mode::Confirm);
        for operation in operations {
            amqp091[index].request(history, number, operation, false);
        }
        self.clients.await_replies(0)
    }

    /// Replaces the connections that have ended, and makes sure that there is a queue.
    fn connect(&mut self, faults: &Faults) {
        let nodes = (0..self.clients.addresses.len()).filter(|&node| !faults.is_down(node));
        let Some(node) = pick(&mut self.random, nodes) else { return };
        if self.clients.amqp091.len() < self.profile.connections
            && let Some(index) = self.clients.connect091(node, self.profile.framing)
        {
            self.open_channel(index);
        }
        if self.profile.uses(Action::Amqp10) && self.clients.amqp10.len() < AMQP10_CONNECTIONS {
            self.clients.connect10(node, self.profile.framing);
        }
        if self.active.is_empty() {
            self.perform(Action::NewQueue, 0);
        }
    }

    /// Serves the sockets until the pipeline has room, and starts each race as soon as it is due.
    fn exchange_frames(&mut self) -> Option<()> {
        let deadline = self.clients.history.now() + self.clients.timeout.as_micros() as Time;
        loop {
            self.clients.poll_or_sleep();
            let now = self.clients.history.now();
            let history = &self.clients.history;
            let has_ended = |id: &mut RequestId| {
                let consumer = &history.requests[*id];
                consumer.cancelled.min(history.channels[consumer.channel].closed) != NEVER
            };
            for queue in self.ending.extract_if(.., has_ended).filter_map(|id| history.requests[id].operation.queue()) {
                self.races.extend([Action::Settle, Action::Publish].map(|action| Race { due: now, queue, action }));
            }
            for race in self.races.extract_if(.., |race| race.due <= now).collect::<Vec<_>>() {
                self.perform_on(race.action, race.queue);
            }
            let is_opening = self.clients.amqp091.iter().any(|client| client.phase == Phase::Opening);
            if self.races.is_empty() && !is_opening && self.clients.outstanding().nth(self.profile.pipeline).is_none() {
                return Some(());
            }
            if now > deadline {
                return self.clients.await_replies(0);
            }
        }
    }

    fn perform(&mut self, action: Action, queue: QueueId) {
        match action {
            Action::Amqp10 => self.perform10(queue),
            _ => self.perform091(action, queue),
        };
    }

    /// Usually an active queue, sometimes an older one or a dead-letter queue.
    fn choose_queue(&mut self) -> QueueId {
        match pick(&mut self.random, self.active.iter().copied()) {
            Some(queue) if self.random.percent(92) => queue,
            _ => self.random.below(self.clients.history.queues.len() as u64) as usize,
        }
    }

    /// Adds a queue to the history and makes it active. The connection `creator` owns it if it is exclusive.
    fn new_queue(&mut self, creator: usize) -> Option<QueueId> {
        let (history, random) = (&mut self.clients.history, &mut self.random);
        let queue = Some(history.queues.len()).filter(|&count| count < MAX_QUEUES)?;
        let (kind, dead_letters) = (*random.one_of(self.profile.queue_types), random.below(DEAD_LETTER_QUEUES as u64));
        let mut spec = QueueSpec::random(random, kind, self.profile.arguments, dead_letters as usize);
        spec.owner = (kind == QueueType::Classic && random.percent(self.profile.exclusive)).then_some(creator);
        spec.expires = spec.expires.filter(|&ttl| ttl == LONG_TTL || self.profile.allows_churn(kind));
        let retries = spec.other_arguments.iter().any(|(name, _)| *name == "x-delayed-retry-type");
        let refuses_commits = self.profile.transactions > 0 && spec.overflow.is_some();
        if self.profile.rabbitmq && kind == QueueType::Quorum && (retries || refuses_commits) {
            (spec.max_length, spec.max_bytes) = (None, None);
        }
        if self.profile.rabbitmq && self.profile.transactions > 0 {
            (spec.auto_delete, spec.owner) = (false, None);
        }
        spec.server_named = spec.owner.is_some() && random.percent(30);
        if !spec.server_named {
            spec.name = format!("{}-{queue}", history.prefix);
        }
        history.queues.push(spec);
        if self.active.len() == self.profile.active_queues {
            self.active.remove(0);
        }
        self.active.push(queue);
        if random.percent(self.profile.races) {
            let (now, spread) = (history.now(), random.one_of(&[1, 4, 10]) * MILLISECOND);
            self.races.extend((0..2 + random.below(10)).map(|_| Race {
                due: now + random.below(spread),
                queue,
                action: Action::Declare,
            }));
        }
        Some(queue)
    }

    /// Whether the last request that creates or deletes the queue is a declaration that succeeded.
    fn is_declared(&self, queue: QueueId) -> bool {
        let mut requests =
            self.clients.history.requests.iter().rev().filter(|request| request.operation.queue() == Some(queue));
        let last = requests.find_map(|request| match request.operation {
            Operation::Declare { .. } => (request.answered != NEVER).then_some(true),
            Operation::Delete { .. } => Some(false),
            _ => None,
        });
        last == Some(true)
    }

    /// The queue itself or, in runs with bindings, sometimes an exchange.
    fn route(&mut self, queue: QueueId) -> Option<Route> {
        if self.random.percent(if self.profile.uses(Action::Bind) { 40 } else { 2 }) {
            return Some(Route::Exchange(
                *self.random.one_of(&Exchange::ALL),
                self.random.below(KEYS.len() as u64) as usize,
            ));
        }
        let spec = &self.clients.history.queues[queue];
        (!spec.holds_dead_letters && !spec.name.is_empty()).then_some(Route::Queue(queue))
    }

    fn content(&mut self, route: Route) -> Content {
        let (random, percent) = (&mut self.random, self.profile.properties);
        let most = if random.percent(self.profile.large_bodies) {
            MAX_BODY_BYTES
        } else {
            *random.one_of(&[20, 200, 200, 3000])
        };
        let length = random.below(most as u64) as usize;
        Content {
            length,
            persistent: random.percent(85),
            has_id: length < ID_BYTES || random.percent(percent),
            has_headers: matches!(route, Route::Exchange(Exchange::Headers, _)) || random.percent(percent),
            priority: random.percent(percent).then(|| *random.one_of(&[0, 1, 4, 9])),
            expiration: random.percent(percent / 3).then(|| *random.one_of(&[0, 20, LONG_TTL, LONG_TTL])),
            reply_to: None,
        }
    }

    fn settlement(&mut self) -> Settlement {
        if self.random.percent(self.profile.requeue) {
            return Settlement::Requeue;
        }
        if self.random.percent(15) { Settlement::Reject } else { Settlement::Ack }
    }

    /// Whether a new receiver of the queue works without acknowledgements.
    fn no_ack(&mut self, queue: QueueId) -> bool {
        let spec = &self.clients.history.queues[queue];
        spec.kind != QueueType::Stream && !spec.holds_dead_letters && self.random.percent(self.profile.no_ack)
    }
}
