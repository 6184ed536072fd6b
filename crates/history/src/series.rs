//! What was counted of one thing: its numbers now, and points at several resolutions.
//!
//! A point is only added when a number has changed, and holds until the next one: a thing at rest takes its numbers and nothing else.

use crate::chunk::{Chunk, put, read};
use crate::{LEVELS, Look, MAX_NUMBERS};

/// What a series takes beside its points and numbers, in bytes: its own fields, and its place and name in the map.
const OVERHEAD: usize = 192;
/// What a chunk takes beside its points.
const CHUNK_OVERHEAD: usize = size_of::<Chunk>() + 16;

/// A series.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Series {
    /// When the thing was first looked at, in milliseconds since 1970. Before, nothing was counted.
    born_ms: u64,
    /// When it was last there.
    pub(crate) seen_ms: u64,
    /// Which numbers only grow, a bit for each.
    counters: u64,
    /// The numbers at the last look, with what was lost by restarts.
    last: Box<[u64]>,
    /// What of each counter was lost by restarts of the source that counts: so much more was counted than is said. Empty: nothing.
    lost: Box<[u64]>,
    /// Sorted by level, then by time.
    chunks: Vec<Chunk>,
    /// For which levels something has changed since their last point, a bit for each.
    due: u8,
    /// Numbers or times above have changed since they were written.
    pub(crate) is_new: bool,
}

impl Series {
    pub(crate) fn new(at_ms: u64, values: &[u64], counters: u64) -> Self {
        let last = values.into();
        let (lost, chunks) = (Box::default(), Vec::new());
        Self { born_ms: at_ms, seen_ms: at_ms, counters, last, lost, chunks, due: 0, is_new: true }
    }

    /// What it takes in memory, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let chunks: usize = self.chunks.iter().map(|chunk| CHUNK_OVERHEAD + chunk.bytes()).sum();
        OVERHEAD + (self.last.len() + self.lost.len()) * 8 + chunks
    }

    pub(crate) fn chunks(&mut self) -> &mut [Chunk] {
        &mut self.chunks
    }

    /// Takes the numbers of a look. `levels`: of which resolutions there are to be points. What is not kept any more is told to `gone`.
    pub(crate) fn take(&mut self, look: &Look<'_>, values: &[u64], levels: u8, gone: &mut dyn FnMut(&Chunk)) {
        self.seen_ms = look.at_ms;
        let has_changed = values.len() != self.last.len()
            || (0..values.len()).any(|place| self.value(place, values) != self.last[place]);
        if has_changed {
            self.change(look.at_ms, values, levels);
        }
        let due = self.due & look.due & levels & !1;
        if due != 0 {
            (0..8).filter(|level| due >> level & 1 == 1).for_each(|level| self.add(level, look.at_ms));
            self.due &= !due;
        }
        if has_changed || look.due != 0 {
            self.expire(look.at_ms, levels, gone);
        }
    }

    /// A number as it is kept.
    fn value(&self, place: usize, values: &[u64]) -> u64 {
        values[place].saturating_add(self.lost.get(place).copied().unwrap_or(0))
    }

    #[cold]
    fn change(&mut self, at_ms: u64, values: &[u64], levels: u8) {
        if self.last.len() != values.len() {
            // Another release counts other things.
            *self = Self::new(at_ms, values, self.counters);
            return;
        }
        let is_counter = |place: usize| self.counters >> place & 1 == 1;
        let has_restarted =
            (0..values.len()).any(|place| is_counter(place) && self.value(place, values) < self.last[place]);
        if has_restarted {
            let lost = (0..values.len()).map(|place| match is_counter(place) {
                true => self.last[place].saturating_sub(values[place]).max(self.lost.get(place).copied().unwrap_or(0)),
                false => 0,
            });
            self.lost = lost.collect();
        }
        if self.chunks.is_empty() && levels & 1 == 1 {
            self.chunks.push(Chunk::new(0, self.born_ms, &self.last));
        }
        self.last = (0..values.len()).map(|place| self.value(place, values)).collect();
        (self.due, self.is_new) = (!0, true);
        if levels & 1 == 1 {
            self.add(0, at_ms);
        }
    }

    /// Adds the present numbers to a level.
    fn add(&mut self, level: u8, at_ms: u64) {
        let behind = self.chunks.partition_point(|chunk| chunk.level <= level);
        let width = self.last.len();
        match self.chunks[..behind].last_mut().filter(|chunk| chunk.level == level && !chunk.is_full()) {
            Some(chunk) => {
                let before = chunk.last(width);
                chunk.push(at_ms, &before, &self.last);
            }
            None => self.chunks.insert(behind, Chunk::new(level, at_ms, &self.last)),
        }
    }

    /// Forgets points that are too old, but for the last ones before: they say how things stood at the beginning; and those of levels that are not kept.
    pub(crate) fn expire(&mut self, now_ms: u64, levels: u8, gone: &mut dyn FnMut(&Chunk)) {
        let mut next: Option<(u8, u64)> = None;
        // From the last one on: each has to know when the one behind it begins.
        for place in (0..self.chunks.len()).rev() {
            let chunk = &self.chunks[place];
            let behind = next.filter(|(level, _)| *level == chunk.level).map(|(_, first_ms)| first_ms);
            let is_old = behind.is_some_and(|first_ms| first_ms + LEVELS[usize::from(chunk.level)].reach_ms <= now_ms);
            next = Some((chunk.level, chunk.first_ms));
            if is_old || levels & 1 << chunk.level == 0 {
                gone(chunk);
                self.chunks.remove(place);
            }
        }
    }

    /// How much each number changes in a second, from the look before the last one to the last.
    pub(crate) fn rates(&self, last_ms: u64, before_ms: u64) -> Vec<f64> {
        let finest = self.chunks.iter().take_while(|chunk| chunk.level == 0).last();
        let changed = finest.filter(|chunk| chunk.last_ms == last_ms && last_ms > before_ms);
        let Some(chunk) = changed else { return vec![0.0; self.last.len()] };
        // The point before may be the last of the chunk before.
        let mut before = self.at(&[before_ms]).pop().unwrap_or_default();
        before.resize(self.last.len(), 0);
        debug_assert!(chunk.last_ms >= chunk.first_ms);
        let seconds = (last_ms - before_ms) as f64 / 1000.0;
        self.last.iter().zip(before).map(|(&last, before)| (last as f64 - before as f64) / seconds).collect()
    }

    /// The numbers at these moments, which are in order, the latest first.
    pub(crate) fn at(&self, moments: &[u64]) -> Vec<Vec<u64>> {
        let (Some(&latest), Some(&earliest)) = (moments.first(), moments.last()) else { return Vec::new() };
        let mut points: Vec<(u64, Vec<u64>)> = Vec::new();
        for (place, chunk) in self.chunks.iter().enumerate() {
            // The last one that begins before says how things stood then.
            let behind = self.chunks.get(place + 1).filter(|next| next.level == chunk.level);
            let is_before = behind.is_some_and(|next| next.first_ms <= earliest);
            if chunk.first_ms <= latest && !is_before {
                chunk.each(self.last.len(), |at_ms, values| points.push((at_ms, values.to_vec())));
            }
        }
        points.sort_by_key(|(at_ms, _)| *at_ms);
        let nothing = vec![0; self.last.len()];
        let value = |&moment: &u64| match points.partition_point(|(at_ms, _)| *at_ms <= moment) {
            _ if moment < self.born_ms => nothing.clone(),
            // It has not changed since, as far as is known.
            0 => points.first().map_or_else(|| self.last.to_vec(), |(_, values)| values.clone()),
            behind => points[behind - 1].1.clone(),
        };
        moments.iter().map(value).collect()
    }

    /// All but the points, as it is on disk.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let numbers = [self.born_ms, self.seen_ms, self.counters, self.last.len() as u64, self.lost.len() as u64];
        numbers.iter().chain(&self.last).chain(&self.lost).for_each(|&number| put(&mut out, number));
        out
    }

    /// `None`: these bytes are no series.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let bytes = &mut bytes;
        let (born_ms, seen_ms, counters) = (read(bytes)?, read(bytes)?, read(bytes)?);
        let [last, lost] = [read(bytes)?, read(bytes)?];
        if last > MAX_NUMBERS as u64 || (lost != 0 && lost != last) {
            return None;
        }
        let mut numbers = |count: u64| (0..count).map(|_| read(bytes)).collect::<Option<Box<[u64]>>>();
        let (last, lost) = (numbers(last)?, numbers(lost)?);
        Some(Self { born_ms, seen_ms, counters, last, lost, chunks: Vec::new(), due: !0, is_new: false })
    }

    /// Puts back a chunk that was on disk.
    pub(crate) fn put_back(&mut self, chunk: Chunk) {
        let place = self.chunks.partition_point(|other| (other.level, other.first_ms) < (chunk.level, chunk.first_ms));
        self.chunks.insert(place, chunk);
    }
}
