//! Computes an upper bound for the copies of one restored message that can reach a queue.
//!
//! The plan of a restore has no routing keys or headers. The search therefore follows a topic pattern that covers the possible keys, and
//! narrows it at each binding.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use topology::QueueSettings;

use super::forecast::{Forecast, Hop, Routes};
use super::live_routes::has_length_limit;

/// The pattern that matches every routing key.
const ANY_KEY: &str = "#";
/// The most hops that the search follows in a row. It bounds the stack.
const MAX_DEPTH: usize = 64;
/// The most bindings that the searches for one target examine. Dead letter cycles can have exponentially many routes.
const MAX_STEPS: usize = 2_000_000;
/// The same for all targets of a virtual host. The checks of a restore block backups and other restores.
const MAX_TOTAL_STEPS: usize = 100 * MAX_STEPS;
/// After this many steps for one target, the queues with the same dead letter route share one search.
const MAX_SEPARATE_STEPS: usize = 1000;

fn is_pattern(key: &str) -> bool {
    key.split('.').any(|word| matches!(word, "*" | "#"))
}

/// Returns `false` only if no routing key matches both topic patterns.
fn overlap(one: &str, other: &str) -> bool {
    fn agree<'a>(mut one: impl Iterator<Item = &'a str>, mut other: impl Iterator<Item = &'a str>) -> bool {
        loop {
            match (one.next(), other.next()) {
                (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
                (Some(left), Some(right)) if left == right || left == "*" || right == "*" => {}
                _ => return false,
            }
        }
    }
    agree(one.split('.'), other.split('.')) && agree(one.rsplit('.'), other.rsplit('.'))
}

/// The words before the first wildcard, each followed by a dot.
fn literal_part<'a>(words: impl Iterator<Item = &'a str>) -> String {
    words.take_while(|word| !matches!(*word, "*" | "#")).flat_map(|word| [word, "."]).collect()
}

/// Binding keys by their literal start and by their literal end. Two patterns overlap only if, at both ends, one literal part
/// continues the other.
#[derive(Default)]
struct KeyIndex([BTreeMap<String, Vec<String>>; 2]);

impl KeyIndex {
    fn parts(key: &str) -> [String; 2] {
        [literal_part(key.split('.')), literal_part(key.rsplit('.'))]
    }

    fn insert(&mut self, key: &str) {
        for (index, part) in self.0.iter_mut().zip(Self::parts(key)) {
            index.entry(part).or_default().push(key.to_owned());
        }
    }

    /// Returns at least the keys that overlap with `key`. It uses the end of `key` that selects fewer.
    fn candidates(&self, key: &str) -> Vec<&str> {
        let mut fewest: Option<Vec<&[String]>> = None;
        for (index, part) in self.0.iter().zip(Self::parts(key)).filter(|(_, part)| !part.is_empty()) {
            let ends = part.match_indices('.').map(|(at, _)| at + 1).filter(|&end| end < part.len());
            let shorter = std::iter::once(0).chain(ends).filter_map(|end| index.get(&part[..end]));
            let longer = index.range(part.clone()..).take_while(|(other, _)| other.starts_with(part.as_str()));
            let found: Vec<&[String]> = shorter.chain(longer.map(|(_, keys)| keys)).map(Vec::as_slice).collect();
            let count = |groups: &[&[String]]| groups.iter().map(|keys| keys.len()).sum::<usize>();
            if fewest.as_deref().is_none_or(|other| count(&found) < count(other)) {
                fewest = Some(found);
            }
        }
        let groups = fewest.unwrap_or_else(|| self.0[0].values().map(Vec::as_slice).collect());
        groups.into_iter().flatten().map(String::as_str).collect()
    }
}

/// The bindings of an exchange.
#[derive(Default)]
struct Table {
    uses_keys: bool,
    /// A message takes only one of the bindings.
    selects_one: bool,
    alternate: Option<Box<str>>,
    /// The destinations by binding key. Without `uses_keys`, the only key is [`ANY_KEY`].
    destinations: BTreeMap<String, Vec<Hop>>,
    keys: KeyIndex,
    /// The binding keys that have wildcards.
    patterns: KeyIndex,
}

impl Table {
    fn bind(&mut self, key: &str, destination: Hop) {
        let key = if self.uses_keys { key } else { ANY_KEY };
        if !self.destinations.contains_key(key) {
            self.keys.insert(key);
            if is_pattern(key) {
                self.patterns.insert(key);
            }
        }
        self.destinations.entry(key.to_owned()).or_default().push(destination);
    }
}

/// The routes of a virtual host, in the direction of the messages.
pub(super) struct Routing<'a> {
    routes: &'a Routes,
    settings: &'a BTreeMap<&'a str, QueueSettings>,
    tables: BTreeMap<String, Table>,
    /// A restored delayed message can have its own TTL, so it can expire in any queue.
    has_delayed_ttl: bool,
    /// The steps of all searches so far.
    steps: AtomicUsize,
}

impl<'a> Routing<'a> {
    pub(super) fn new(
        forecast: &Forecast,
        routes: &'a Routes,
        settings: &'a BTreeMap<&'a str, QueueSettings>,
        has_delayed_ttl: bool,
    ) -> Self {
        let mut tables = BTreeMap::new();
        for (name, kind, alternate) in forecast.exchange_routing() {
            let uses_keys = matches!(kind.as_str(), "direct" | "topic");
            let selects_one =
                matches!(kind.as_str(), "x-consistent-hash" | "x-modulus-hash" | "x-random" | "x-local-random");
            tables.insert(name.to_owned(), Table { uses_keys, selects_one, alternate, ..Table::default() });
        }
        for (source, key, destination) in routes.bindings() {
            tables.entry(source.to_owned()).or_default().bind(key, destination.clone());
        }
        let mut default = Table { uses_keys: true, ..Table::default() };
        for &name in settings.keys() {
            default.bind(name, Hop::Queue(name.to_owned()));
        }
        tables.insert(String::new(), default);
        Self { routes, settings, tables, has_delayed_ttl, steps: AtomicUsize::new(0) }
    }

    /// Counts the copies that reach any of these queues.
    pub(super) fn copies_to(&self, targets: BTreeSet<Hop>) -> Copies<'_> {
        let upstream = self.routes.leading_to(&targets);
        let steps = if self.steps.load(Ordering::Relaxed) > MAX_TOTAL_STEPS { MAX_STEPS } else { 0 };
        let (known, shared) = Default::default();
        Copies { routing: self, targets, upstream, known, shared, path: Vec::new(), cycles: 0, steps }
    }
}

/// The state of the searches for one set of target queues.
pub(super) struct Copies<'a> {
    routing: &'a Routing<'a>,
    targets: BTreeSet<Hop>,
    /// The hops that lead to a target.
    upstream: BTreeSet<Hop>,
    /// The results by exchange and key pattern, except those that depend on the path because of a cycle.
    known: BTreeMap<(String, &'a str), u64>,
    /// The results of the shared searches, by dead letter exchange and key pattern.
    shared: BTreeMap<(&'a str, &'a str), u64>,
    path: Vec<Hop>,
    /// The number of routes that have ended in a cycle.
    cycles: usize,
    steps: usize,
}

impl<'a> Copies<'a> {
    /// The copies of a message that is restored to a queue or a delayed exchange. The result is at least 1.
    pub(super) fn of(&mut self, source: &Hop) -> u64 {
        let (before, is_target) = (self.steps, self.targets.contains(source));
        // A shared search would count the messages of the only target twice.
        let may_share = before > MAX_SEPARATE_STEPS && !(is_target && self.targets.len() == 1);
        let copies = match source {
            Hop::Queue(name) if may_share => self.search_shared(name).saturating_add(u64::from(is_target)),
            _ => self.follow(source, ANY_KEY),
        };
        self.routing.steps.fetch_add(self.steps - before, Ordering::Relaxed);
        // After an incomplete search, each hop before the targets is assumed to add a copy.
        let minimum = if self.steps > MAX_STEPS { self.upstream.len() as u64 } else { 0 };
        copies.max(minimum).max(1)
    }

    /// The copies of a queue's dead letters. The search starts at its dead letter exchange, so that the result is valid for other queues
    /// too. A route can therefore pass through the queue once, which overestimates the copies in a cycle.
    fn search_shared(&mut self, queue: &str) -> u64 {
        let routing = self.routing;
        let Some(settings) = routing.settings.get(queue) else { return 0 };
        let Some(exchange) = settings.dead_letter_exchange.as_deref() else { return 0 };
        let key = settings.dead_letter_routing_key.as_deref().unwrap_or(ANY_KEY);
        if let Some(&copies) = self.shared.get(&(exchange, key)) {
            return copies;
        }
        let copies = self.follow(&Hop::Exchange(exchange.into()), key);
        self.shared.insert((exchange, key), copies);
        copies
    }

    fn follow(&mut self, hop: &Hop, key: &'a str) -> u64 {
        self.steps += if self.path.len() < MAX_DEPTH { 1 } else { MAX_STEPS };
        // The broker drops a message that returns to a queue without a rejection. Between two queues, it visits an exchange once.
        let is_queue = |hop: &Hop| matches!(hop, Hop::Queue(_));
        if self.path.iter().rev().take_while(|it| is_queue(hop) || !is_queue(it)).any(|it| it == hop) {
            self.cycles += 1;
            return 0;
        }
        let arrived = u64::from(self.targets.contains(hop));
        if self.steps > MAX_STEPS {
            return arrived;
        }
        self.path.push(hop.clone());
        let forwarded = match hop {
            Hop::Queue(name) if self.upstream.contains(hop) => self.dead_letter(name, key),
            Hop::Exchange(name) => self.route(name, key),
            _ => 0,
        };
        self.path.pop();
        forwarded.saturating_add(arrived)
    }

    fn dead_letter(&mut self, queue: &str, key: &'a str) -> u64 {
        let routing = self.routing;
        let Some(settings) = routing.settings.get(queue) else { return 0 };
        let is_source = self.path.len() == 1;
        let has_ttl = routing.has_delayed_ttl || settings.limits.message_ttl_ms.is_some();
        match settings.dead_letter_exchange.as_deref() {
            Some(exchange) if is_source || has_ttl || has_length_limit(&settings.limits) => {
                self.follow(&Hop::Exchange(exchange.into()), settings.dead_letter_routing_key.as_deref().unwrap_or(key))
            }
            _ => 0,
        }
    }

    fn route(&mut self, exchange: &str, key: &'a str) -> u64 {
        let routing = self.routing;
        let Some(table) = routing.tables.get(exchange) else { return 0 };
        let (state, cycles) = ((exchange.to_owned(), key), self.cycles);
        if let Some(&copies) = self.known.get(&state) {
            return copies;
        }
        let mut most = table.alternate.as_deref().map_or(0, |it| self.follow(&Hop::Exchange(it.into()), key));
        // Each case is the most specific binding key that the message matches.
        let mut cases = vec![key];
        if is_pattern(key) {
            cases = table.keys.candidates(key);
            self.steps += cases.len();
            let is_relevant = |hop: &Hop| self.targets.contains(hop) || self.upstream.contains(hop);
            cases.retain(|it| overlap(key, it) && table.destinations[*it].iter().any(is_relevant));
        }
        for case in cases {
            let patterns = if case == ANY_KEY { Vec::new() } else { table.patterns.candidates(case) };
            self.steps += patterns.len();
            if self.steps > MAX_STEPS {
                break;
            }
            let patterns = patterns.into_iter().filter(|it| overlap(case, it));
            let hops: BTreeSet<&Hop> =
                patterns.chain([case]).filter_map(|it| table.destinations.get(it)).flatten().collect();
            let narrowed = if case == ANY_KEY { key } else { case };
            let copies = hops.into_iter().map(|hop| self.follow(hop, narrowed));
            most = most.max(if table.selects_one {
                copies.fold(0, u64::max)
            } else {
                copies.fold(0, u64::saturating_add)
            });
        }
        if self.cycles == cycles {
            self.known.insert(state, most);
        }
        most
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_finds_all_overlapping_keys() {
        let words = ["a", "ab", "", "*", "#"];
        let mut keys = Vec::from_iter(words.map(str::to_owned));
        for _ in 0..2 {
            let longer = Vec::from_iter(keys.iter().flat_map(|key| words.map(|word| format!("{key}.{word}"))));
            keys.extend(longer);
        }
        let mut index = KeyIndex::default();
        for key in &keys {
            index.insert(key);
        }
        for key in &keys {
            let candidates = index.candidates(key);
            for other in keys.iter().filter(|other| overlap(key, other)) {
                assert!(candidates.contains(&other.as_str()), "{key} and {other}");
            }
        }
        assert!(!index.candidates("a.#").contains(&"ab.#") && !index.candidates("#.a").contains(&"#.ab"));
    }
}
