//! Moves the queues of one virtual host. Each round counts messages and consumers on both brokers, then opens and closes lanes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use shovel::{Copying, Inspector, LaneOptions, LaneState, LaneStatus, Lanes, Reading};

use crate::definitions::QUORUM;
use crate::queue::{Lane, Queue};
use crate::side::{CONNECTION_NAME, Side, Sockets};
use crate::streams::Searches;
use crate::way::{Mode, Transfer, Way, way};

/// The maximum number of unconfirmed messages per queue. This many can be duplicated when a broker fails.
const PREFETCH: u16 = 500;
/// The number of queues that share a pair of connections.
const LANES_PER_PAIR: usize = 100;
/// More connection pairs than this do not increase the throughput of typical brokers.
const MAX_PAIRS: usize = 4;
/// The total backlog of the queues that move at once. Further queues wait in alphabetical order, so that the queues of one application
/// finish together. One queue always moves, whatever its length.
const MAX_MOVING_MESSAGES: u64 = 100_000;
/// The delay before a failed lane is reopened.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A connection to each broker, with the lanes of one direction.
#[derive(Debug)]
struct Pair {
    way: Way,
    lanes: Lanes,
    used: usize,
}

/// What all queues of a round have in common.
pub(crate) struct Round<'a> {
    pub(crate) network: &'a Sockets,
    pub(crate) sides: &'a [Side; 2],
    /// Clients have had time to reconnect since a broker was started.
    pub(crate) is_settled: bool,
    /// `--finish`
    pub(crate) is_finishing: bool,
}

/// A virtual host.
#[derive(Debug)]
pub(crate) struct Vhost {
    pub(crate) name: String,
    pub(crate) queues: BTreeMap<String, Queue>,
    /// Whether the source and the target have the virtual host.
    pub(crate) exists: [bool; 2],
    inspectors: [Option<Inspector>; 2],
    /// Lanes refer to pairs by index.
    pairs: Vec<Option<Pair>>,
    searches: Searches,
}

impl Vhost {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            queues: BTreeMap::new(),
            exists: [true; 2],
            inspectors: [None, None],
            pairs: Vec::new(),
            searches: Searches::default(),
        }
    }

    /// Counts all queues and adjusts their lanes.
    ///
    /// # Errors
    /// A broker is unreachable. The next round tries again.
    pub(crate) async fn round(&mut self, round: &Round<'_>) -> anyhow::Result<()> {
        self.read_statuses(round.sides).await;
        self.count(round.network, round.sides).await?;
        while let Some((name, found)) = self.searches.next() {
            let Some(queue) = self.queues.get_mut(&name) else { continue };
            queue.failure = queue.stream.found(found);
            queue.failed_at = queue.failure.is_some().then(Instant::now);
        }
        let is_moving = |queue: &&Queue| queue.lane.as_ref().is_some_and(Lane::is_busy) && !queue.is_stream();
        let mut moving: u64 = self.queues.values().filter(is_moving).map(Queue::left).sum();
        // Queues with a consumer on the target come first.
        let mut names: Vec<String> = self.queues.keys().cloned().collect();
        names.sort_by_key(|name| !self.queues[name].has_consumers(1));
        for name in names {
            if self.queues[&name].is_stream() {
                self.copy_stream(round, &name).await?;
            } else {
                self.move_queue(round, &name, &mut moving).await?;
            }
        }
        Ok(())
    }

    fn queue(&mut self, name: &str) -> &mut Queue {
        self.queues.get_mut(name).expect("the name is from `queues`")
    }

    /// The direction and the mode that a queue needs now.
    fn wanted(&self, round: &Round<'_>, queue: &Queue) -> Option<(Way, Mode)> {
        let counts = [queue.counts[0]?, queue.counts[1]?];
        let unconsumed_for =
            if round.is_settled { queue.consumed_at.map(|at| at.elapsed()) } else { Some(Duration::ZERO) };
        let way = way(counts[0], counts[1], unconsumed_for, round.is_finishing)?;
        // A retry queue stays with the consumers of its messages. Each move would restart the TTL and, on RabbitMQ 4, the retry count.
        let is_consumed_on_source =
            |name| self.queues.get(name).is_some_and(|it: &Queue| it.has_consumers(0) && !it.has_consumers(1));
        let stays_with_consumers =
            !queue.has_consumers(1) && queue.rules.retry_targets.iter().any(is_consumed_on_source);
        // A second reader would break the order that a single active consumer guarantees.
        let is_reserved = queue.rules.has_single_active_consumer && queue.has_consumers(0);
        let waits = !round.is_finishing && (stays_with_consumers || is_reserved);
        if queue.is_abandoned || (way == Way::Over && (queue.hold().is_some() || waits)) {
            return None;
        }
        let [from, to] = way.ends();
        let is_consuming = queue.lane.as_ref().is_some_and(|lane| lane.way == way && lane.has_consumer);
        let destination_bytes = queue.ready_bytes(to);
        let transfer =
            Transfer { rules: &queue.rules, way, from: counts[from], to: counts[to], destination_bytes, is_consuming };
        Some((way, transfer.mode()))
    }

    async fn move_queue(&mut self, round: &Round<'_>, name: &str, moving: &mut u64) -> anyhow::Result<()> {
        let wanted = self.wanted(round, &self.queues[name]);
        let queue = self.queue(name);
        let has_work = wanted.is_some_and(|(_, mode)| !matches!(mode, Mode::Get(budget) if budget.messages == 0));
        let is_busy = queue.lane.as_ref().is_some_and(Lane::is_busy);
        // With a byte limit, the target's size can be unknown until the statistics are refreshed.
        let is_size_known = queue.rules.settings[1].max_bytes.is_none() || queue.ready_bytes(1).is_some();
        queue.is_target_full =
            matches!(wanted, Some((Way::Over, _))) && !has_work && !is_busy && is_size_known && queue.left() > 0;
        let (backlog, is_urgent) = (queue.left(), queue.has_consumers(1));
        let may_start = |way| way == Way::Back || is_urgent || *moving < MAX_MOVING_MESSAGES;
        let is_retry_due = queue.failed_at.is_none_or(|at| at.elapsed() >= RETRY_DELAY);
        match (&mut queue.lane, wanted) {
            (Some(lane), _) if lane.is_closing => return Ok(()),
            (Some(lane), Some((way, mode))) if lane.way == way && lane.has_consumer == (mode == Mode::Consume) => {
                if lane.has_consumer || is_busy || !has_work || !may_start(way) {
                    return Ok(());
                }
            }
            (Some(_), _) => {
                self.close_lane(name).await;
                return Ok(());
            }
            (None, Some((way, mode))) if has_work && is_retry_due && may_start(way) => {
                self.open_lane(round, name, way, if mode == Mode::Consume { Reading::Consume } else { Reading::Get })
                    .await?;
            }
            (None, _) => return Ok(()),
        }
        *moving += backlog;
        if let (Some((_, Mode::Get(budget))), Some(lane)) = (wanted, &mut self.queue(name).lane) {
            lane.status.is_fetching = true;
            let pair = lane.pair;
            if let Some(pair) = &self.pairs[pair] {
                pair.lanes.fetch(name, budget).await;
            }
        }
        Ok(())
    }

    async fn copy_stream(&mut self, round: &Round<'_>, name: &str) -> anyhow::Result<()> {
        let queue = self.queues.get_mut(name).expect("the name is from `queues`");
        let is_retry_due = queue.failed_at.is_none_or(|at| at.elapsed() >= RETRY_DELAY);
        if queue.lane.is_some() || queue.counts.contains(&None) || queue.hold().is_some() || !is_retry_due {
            return Ok(());
        }
        let Some(offset) = queue.stream.resumes_at else {
            self.searches.start(*round.network, round.sides, &self.name, name, &mut queue.stream);
            return Ok(());
        };
        let [from, to] = round.sides.each_ref().map(|side| side.facts.cluster_id.clone());
        self.open_lane(round, name, Way::Over, Reading::Copy(Copying { from, to, offset })).await?;
        self.queue(name).stream.began();
        Ok(())
    }

    async fn open_lane(&mut self, round: &Round<'_>, name: &str, way: Way, reading: Reading) -> anyhow::Result<()> {
        let (index, has_consumer) = (self.pair(round, way).await?, reading != Reading::Get);
        let pair = self.pairs[index].as_mut().expect("`pair` returns a connected pair");
        pair.used += 1;
        pair.lanes.open(name, reading).await;
        self.queue(name).lane =
            Some(Lane { way, pair: index, has_consumer, is_closing: false, status: LaneStatus::default() });
        Ok(())
    }

    async fn close_lane(&mut self, name: &str) {
        let Some(lane) = &mut self.queue(name).lane else { return };
        lane.is_closing = true;
        let index = lane.pair;
        if let Some(pair) = &self.pairs[index] {
            pair.lanes.close(name).await;
        }
    }

    /// Updates the lanes' counters, and removes lanes and pairs that have ended.
    async fn read_statuses(&mut self, sides: &[Side; 2]) {
        let failed: Vec<bool> =
            self.pairs.iter().map(|pair| pair.as_ref().is_some_and(|pair| pair.lanes.has_failed())).collect();
        for (name, queue) in &mut self.queues {
            let Some(lane) = &mut queue.lane else { continue };
            let Some(pair) = &mut self.pairs[lane.pair] else { continue };
            let status = pair.lanes.status(name).unwrap_or_default();
            if status.moved > lane.status.moved {
                queue.failure = None;
            }
            queue.stream.update(&status);
            lane.status = status;
            match &lane.status.state {
                LaneState::Open if !failed[lane.pair] => continue,
                LaneState::Failed(reason) => {
                    (queue.failure, queue.failed_at) = (Some(reason.clone()), Some(Instant::now()));
                    queue.is_abandoned =
                        queue.rules.kind == QUORUM && sides[lane.way.ends()[0]].facts.counts_requeues();
                }
                _ => {}
            }
            queue.end_lane();
            pair.used -= 1;
        }
        for (pair, _) in self.pairs.iter_mut().zip(failed).filter(|(_, has_failed)| *has_failed) {
            if let Some(pair) = pair.take() {
                // If the cause persists, the next connection attempt reports it.
                let _ = pair.lanes.shut_down().await;
            }
        }
    }

    /// Counts the ready messages and the consumers of all queues on both brokers.
    async fn count(&mut self, network: &Sockets, sides: &[Side; 2]) -> anyhow::Result<()> {
        let names: Vec<&str> = self.queues.keys().map(String::as_str).collect();
        let mut counts = Vec::new();
        for ((slot, side), exists) in self.inspectors.iter_mut().zip(sides).zip(self.exists) {
            if !exists {
                counts.push(vec![None; names.len()]);
                continue;
            }
            // An inspector that fails is dropped, and the next round reconnects.
            let mut inspector = match slot.take() {
                Some(connected) => connected,
                None => Inspector::connect(network, &side.quiet_uris(&self.name), CONNECTION_NAME)
                    .await
                    .context(side.name)?,
            };
            counts.push(inspector.counts(&names).await.context(side.name)?);
            *slot = Some(inspector);
        }
        let [source, target] = &counts[..] else { return Ok(()) };
        for ((queue, &source), &target) in self.queues.values_mut().zip(source).zip(target) {
            queue.counts = [source, target];
            // While a lane's consumer starts or stops, this briefly hides one consumer of a client.
            let side = queue.lane.as_ref().filter(|lane| lane.has_consumer).map(|lane| lane.way.ends()[0]);
            if let Some(counts) = side.and_then(|side| queue.counts[side].as_mut()) {
                counts.consumers = counts.consumers.saturating_sub(1);
            }
            queue.before = queue.before.or(source.map(|counts| counts.ready));
            queue.was_consumed_on_target |= queue.has_consumers(1);
            if queue.has_consumers(0) {
                queue.consumed_at = Some(Instant::now());
            }
        }
        Ok(())
    }

    /// The index of a pair with room for a lane. Connects a new pair if needed.
    async fn pair(&mut self, round: &Round<'_>, way: Way) -> anyhow::Result<usize> {
        let wanted = self.queues.len().div_ceil(LANES_PER_PAIR).min(MAX_PAIRS);
        let existing = self.pairs.iter().flatten().filter(|pair| pair.way == way).count();
        let has_room = |pair: &&Pair| pair.way == way && pair.used < pair.lanes.capacity();
        let load = |(index, pair): (usize, &Option<Pair>)| Some((pair.as_ref().filter(has_room)?.used, index));
        let least_used = self.pairs.iter().enumerate().filter_map(load).min();
        if let Some((_, index)) = least_used.filter(|&(used, _)| existing >= wanted || used == 0) {
            return Ok(index);
        }
        let [from, to] = way.ends().map(|side| &round.sides[side]);
        let options = LaneOptions {
            keeps_envelope: to.facts.is_warren && to.has_own_user(),
            keeps_user_id: to.has_own_user(),
            prefetch: PREFETCH,
        };
        let lanes =
            Lanes::connect(round.network, &from.uris(&self.name), &to.uris(&self.name), CONNECTION_NAME, options)
                .await?;
        let index = self.pairs.iter().position(Option::is_none).unwrap_or(self.pairs.len());
        if index == self.pairs.len() {
            self.pairs.push(None);
        }
        self.pairs[index] = Some(Pair { way, lanes, used: 0 });
        Ok(index)
    }

    /// Whether every ready message that can move has moved.
    pub(crate) fn is_drained(&self, is_finishing: bool) -> bool {
        self.queues.values().all(|queue| {
            let is_copied = !queue.is_stream() || queue.stream.is_quiet() || queue.counts.contains(&None);
            let is_empty = queue.is_stuck() || (queue.left() == 0 && is_copied);
            is_empty && (is_finishing || !queue.has_consumers(0)) && !queue.lane.as_ref().is_some_and(Lane::is_busy)
        })
    }

    /// Closes all lanes after their outstanding confirms, and counts the queues a last time.
    pub(crate) async fn shut_down(&mut self, network: &Sockets, sides: &[Side; 2]) -> anyhow::Result<()> {
        let mut result = Ok(());
        for index in 0..self.pairs.len() {
            let Some(pair) = self.pairs[index].take() else { continue };
            let (mut statuses, outcome) = pair.lanes.shut_down().await;
            for (name, queue) in &mut self.queues {
                if let Some(lane) = queue.lane.as_mut().filter(|lane| lane.pair == index) {
                    if let Some(status) = statuses.remove(name) {
                        queue.stream.update(&status);
                        lane.status = status;
                    }
                    queue.end_lane();
                }
            }
            result = result.and(outcome.map_err(anyhow::Error::from));
        }
        self.count(network, sides).await?;
        for inspector in self.inspectors.iter_mut().filter_map(Option::take) {
            inspector.close().await;
        }
        result
    }
}
