//! The queues of one virtual host on their way: in rounds it is looked what both brokers have and who consumes where, and lanes are opened and closed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use shovel::{Copying, Counts, Inspector, LaneState, LaneStatus, Lanes, Manner};

use crate::plan::STREAM;
use crate::side::{CONNECTION_NAME, Side, Sockets};
use crate::streams::{Sought, StreamState, found};
use crate::way::{Way, way};

/// Messages of a queue that are on their way at most: so many may come twice when a broker dies.
const PREFETCH: u16 = 500;
/// Queues that share two connections.
const LANES_PER_PAIR: usize = 100;
/// Pairs of connections: more of them use no more of a processor's cores than the brokers have for it.
const MAX_PAIRS: usize = 4;
/// Messages in queues that move at once. When there are so many, what comes later in the alphabet waits: so the first queues are soon done, and those of an application
/// together. One queue always moves, however long it is.
const AT_ONCE: u64 = 100_000;
/// After a lane has failed.
const TRY_AGAIN: Duration = Duration::from_secs(5);

/// A queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct Queue {
    /// `classic`, `quorum` or `stream`, as the old broker has it.
    pub(crate) kind: String,
    /// Messages at the old broker when it was first looked at.
    pub(crate) before: Option<u32>,
    /// What the old and the new broker have, with consumers of clients only. `None`: it is not there.
    pub(crate) counts: [Option<Counts>; 2],
    /// Messages that went over, and back, in lanes that are closed.
    moved: [u64; 2],
    again: u64,
    lane: Option<Lane>,
    /// When a consumer was last seen at the old broker.
    consumed_at: Option<Instant>,
    failed_at: Option<Instant>,
    /// Why its last lane ended.
    pub(crate) trouble: Option<String>,
    stream: StreamState,
}

/// Where a queue's messages are on their way.
#[derive(Clone, Copy, Debug)]
struct Lane {
    way: Way,
    /// A place in [`Vhost::pairs`].
    pair: usize,
    is_closing: bool,
    /// What it has done.
    moved: u64,
    again: u64,
    open: u64,
}

impl Queue {
    /// Messages that went over and back.
    pub(crate) fn moved(&self) -> [u64; 2] {
        let mut moved = self.moved;
        if let Some(lane) = &self.lane {
            moved[lane.way as usize] += lane.moved;
        }
        moved
    }

    /// Messages that may have come twice.
    pub(crate) fn again(&self) -> u64 {
        self.again + self.lane.map_or(0, |lane| lane.again)
    }

    fn is_stream(&self) -> bool {
        self.kind == STREAM
    }

    /// Messages that only the old broker has.
    pub(crate) fn left(&self) -> u64 {
        if self.is_stream() {
            return self.stream.left(self.counts[0].map_or(0, |counts| counts.ready.into()));
        }
        let on_their_way = self.lane.filter(|lane| lane.way == Way::Over).map_or(0, |lane| lane.open);
        self.counts[0].map_or(0, |counts| counts.ready.into()) + on_their_way
    }

    /// Clients consume from it at the old broker.
    pub(crate) fn has_old_consumers(&self) -> bool {
        self.counts[0].is_some_and(|counts| counts.consumers > 0)
    }

    fn ended(&mut self, lane: Lane) {
        self.moved[lane.way as usize] += lane.moved;
        self.again += lane.again;
        self.lane = None;
        self.stream.ended();
    }
}

/// Two connections with the lanes on them, for one way.
#[derive(Debug)]
struct Pair {
    way: Way,
    lanes: Lanes,
    used: usize,
}

/// A virtual host.
#[derive(Debug)]
pub(crate) struct Vhost {
    pub(crate) name: String,
    pub(crate) queues: BTreeMap<String, Queue>,
    inspectors: [Option<Inspector>; 2],
    /// Places stay as they are: lanes refer to them.
    pairs: Vec<Option<Pair>>,
    sought: Sought,
}

impl Vhost {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            queues: BTreeMap::new(),
            inspectors: [None, None],
            pairs: Vec::new(),
            sought: Sought::default(),
        }
    }

    /// Looks at all queues and has messages go where they should.
    ///
    /// `is_settled`: clients have had the time to connect since the brokers were started.
    ///
    /// # Errors
    /// A broker cannot be reached: the next round tries again.
    pub(crate) async fn round(
        &mut self,
        network: &Sockets,
        sides: &[Side; 2],
        is_settled: bool,
        is_last_call: bool,
    ) -> anyhow::Result<()> {
        self.take_statuses().await;
        self.count(network, sides).await?;
        while let Some((name, offset)) = self.sought.next() {
            let Some(queue) = self.queues.get_mut(&name) else { continue };
            queue.trouble = found(&mut queue.stream, offset);
            queue.failed_at = queue.trouble.is_some().then(Instant::now);
        }
        let moves = |queue: &&Queue| queue.lane.is_some() && !queue.is_stream();
        let mut busy: u64 = self.queues.values().filter(moves).map(Queue::left).sum();
        // A consumer that waits at the new broker is served first.
        let is_waited_for = |queue: &Queue| queue.counts[1].is_some_and(|counts| counts.consumers > 0);
        let (first, then): (Vec<_>, Vec<_>) = self.queues.iter().partition(|(_, queue)| is_waited_for(queue));
        let names: Vec<(String, bool)> = first
            .into_iter()
            .map(|(name, _)| (name.clone(), true))
            .chain(then.into_iter().map(|(name, _)| (name.clone(), false)))
            .collect();
        for (name, is_urgent) in names {
            let queue = self.queues.get_mut(&name).expect("the queue's name was listed above");
            let [Some(old), Some(new)] = queue.counts else { continue };
            let left = if is_settled { queue.consumed_at.map(|at| at.elapsed()) } else { Some(Duration::ZERO) };
            let wanted = if queue.is_stream() { Some(Way::Over) } else { way(old, new, left, is_last_call) };
            match queue.lane {
                Some(lane) if lane.is_closing || Some(lane.way) == wanted => {}
                Some(mut lane) => {
                    lane.is_closing = true;
                    queue.lane = Some(lane);
                    if let Some(pair) = &self.pairs[lane.pair] {
                        pair.lanes.close(&name).await;
                    }
                }
                None => {
                    let Some(way) = wanted else { continue };
                    let waits = queue.failed_at.is_some_and(|at| at.elapsed() < TRY_AGAIN);
                    let messages = if way == Way::Over && !queue.is_stream() { u64::from(old.ready) } else { 0 };
                    if waits || (messages > 0 && busy >= AT_ONCE && !is_urgent) {
                        continue;
                    }
                    let begins_at = queue.stream.begins_at;
                    if queue.is_stream() && begins_at.is_none() {
                        self.sought.seek(*network, sides, &self.name, &name, &mut queue.stream);
                        continue;
                    }
                    busy += messages;
                    let place = self.pair(network, sides, way).await?;
                    let pair = self.pairs[place].as_mut().expect("the entry was found above");
                    pair.used += 1;
                    match begins_at {
                        Some(offset) => {
                            let [from, to] = [&sides[0], &sides[1]].map(|side| side.facts.cluster_id.clone());
                            pair.lanes.copy(&name, Copying { from, to, offset }).await;
                        }
                        None => pair.lanes.open(&name).await,
                    }
                    let queue = self.queues.get_mut(&name).expect("the entry was checked above");
                    queue.lane = Some(Lane { way, pair: place, is_closing: false, moved: 0, again: 0, open: 0 });
                    queue.stream.began();
                }
            }
        }
        Ok(())
    }

    /// Notes what lanes have done, and forgets those that have ended.
    async fn take_statuses(&mut self) {
        let mut failed = BTreeSet::new();
        for (place, pair) in self.pairs.iter().enumerate() {
            failed.extend(pair.as_ref().filter(|pair| pair.lanes.has_failed()).map(|_| place));
        }
        for (name, queue) in &mut self.queues {
            let Some(mut lane) = queue.lane else { continue };
            let Some(pair) = &mut self.pairs[lane.pair] else { continue };
            let Some(status) = pair.lanes.status(name) else {
                // It has not begun.
                if failed.contains(&lane.pair) {
                    queue.lane = None;
                }
                continue;
            };
            queue.stream.take(&status);
            let LaneStatus { state, moved, again, open, .. } = status;
            (lane.moved, lane.again, lane.open) = (moved, again, open);
            queue.lane = Some(lane);
            if moved > 0 {
                queue.trouble = None;
            }
            match state {
                LaneState::Open if !failed.contains(&lane.pair) => continue,
                LaneState::Failed(reason) => {
                    queue.trouble = Some(reason);
                    queue.failed_at = Some(Instant::now());
                }
                _ => {}
            }
            queue.ended(lane);
            pair.used -= 1;
        }
        for place in failed {
            if let Some(pair) = self.pairs[place].take() {
                // Why does not matter: if it lasts, connecting again says it.
                let _ = pair.lanes.end().await;
            }
        }
    }

    /// Asks both brokers what queues have.
    async fn count(&mut self, network: &Sockets, sides: &[Side; 2]) -> anyhow::Result<()> {
        let names: Vec<&str> = self.queues.keys().map(String::as_str).collect();
        let mut counts = Vec::new();
        for (inspector, side) in self.inspectors.iter_mut().zip(sides) {
            let connected = match inspector.take() {
                Some(connected) => connected,
                None => {
                    let uris = side.quiet_uris(&self.name);
                    Inspector::connect(network, &uris, CONNECTION_NAME).await.context(side.name)?
                }
            };
            // One whose connection has ended is not kept.
            let connected = inspector.insert(connected);
            match connected.counts(&names).await {
                Ok(found) => counts.push(found),
                Err(error) => {
                    *inspector = None;
                    return Err(error).context(side.name);
                }
            }
        }
        let [old, new] = &counts[..] else { return Ok(()) };
        for ((queue, &old), &new) in self.queues.values_mut().zip(old).zip(new) {
            queue.counts = [old, new];
            // The lane's own consumer is none of a client. One that is just beginning or ending may be counted or not: then it looks for a moment as if there were fewer.
            let from = queue.lane.map(|lane| usize::from(lane.way == Way::Back));
            if let Some(counts) = from.and_then(|side| queue.counts[side].as_mut()) {
                counts.consumers = counts.consumers.saturating_sub(1);
            }
            queue.before = queue.before.or(old.map(|counts| counts.ready));
            if queue.has_old_consumers() {
                queue.consumed_at = Some(Instant::now());
            }
        }
        Ok(())
    }

    /// A pair of connections with room for a lane.
    async fn pair(&mut self, network: &Sockets, sides: &[Side; 2], way: Way) -> anyhow::Result<usize> {
        let of_way = |pair: &&Option<Pair>| pair.as_ref().is_some_and(|pair| pair.way == way);
        let wanted = self.queues.len().div_ceil(LANES_PER_PAIR).min(MAX_PAIRS);
        let all = self.pairs.iter().filter(of_way).count();
        let has_room = |pair: &Pair| pair.way == way && pair.used < pair.lanes.capacity();
        let free = |(place, pair): (usize, &Option<Pair>)| Some((pair.as_ref().filter(|it| has_room(it))?.used, place));
        let least = self.pairs.iter().enumerate().filter_map(free).min();
        if let Some((_, place)) = least.filter(|&(used, _)| all >= wanted || used == 0) {
            return Ok(place);
        }
        let (from, to) = match way {
            Way::Over => (&sides[0], &sides[1]),
            Way::Back => (&sides[1], &sides[0]),
        };
        let manner = Manner {
            keeps_envelope: to.facts.is_warren && to.may_impersonate(),
            keeps_user_id: to.may_impersonate(),
            prefetch: PREFETCH,
        };
        let (from, to) = (from.uris(&self.name), to.uris(&self.name));
        let lanes = Lanes::connect(network, &from, &to, CONNECTION_NAME, manner).await?;
        let place = self.pairs.iter().position(Option::is_none).unwrap_or(self.pairs.len());
        if place == self.pairs.len() {
            self.pairs.push(None);
        }
        self.pairs[place] = Some(Pair { way, lanes, used: 0 });
        Ok(place)
    }

    /// Whether all that the old broker had is at the new one.
    pub(crate) fn is_over(&self, is_last_call: bool) -> bool {
        self.queues.values().all(|queue| {
            let is_on_its_way = queue.lane.is_some_and(|lane| lane.way == Way::Back || lane.open > 0);
            let is_used = queue.has_old_consumers() && !is_last_call;
            let is_copied = !queue.is_stream() || queue.stream.is_quiet() || queue.counts.contains(&None);
            queue.left() == 0 && is_copied && !is_used && !is_on_its_way
        })
    }

    /// Ends all lanes in order, so that nothing comes twice, and looks a last time.
    pub(crate) async fn end(&mut self, network: &Sockets, sides: &[Side; 2]) -> anyhow::Result<()> {
        let mut ended = Ok(());
        for place in 0..self.pairs.len() {
            let Some(pair) = self.pairs[place].take() else { continue };
            let (statuses, outcome) = pair.lanes.end().await;
            for (name, queue) in &mut self.queues {
                if let Some(mut lane) = queue.lane.filter(|lane| lane.pair == place) {
                    if let Some(status) = statuses.get(name) {
                        (lane.moved, lane.again) = (status.moved, status.again);
                    }
                    queue.ended(lane);
                }
            }
            ended = ended.and(outcome.map_err(anyhow::Error::from));
        }
        self.count(network, sides).await?;
        ended
    }
}
