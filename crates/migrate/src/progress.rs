//! What is shown while messages move: one line that changes on a terminal, and a line now and then in a log.

use std::collections::VecDeque;
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use crate::text::{count, duration, many};

/// How often there is a new line where nobody watches.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The rate is that of the last seconds.
const RATE_WINDOW: Duration = Duration::from_secs(10);

/// How far it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Standing {
    /// Messages that went over.
    pub(crate) moved: u64,
    /// Messages that are still at the old broker.
    pub(crate) left: u64,
    /// Queues that are empty there, and all.
    pub(crate) empty: u64,
    pub(crate) queues: u64,
    /// Queues that are consumed from there.
    pub(crate) consumed: u64,
    /// Clients that are connected there.
    pub(crate) clients: u64,
    /// Why nothing moves, if so.
    pub(crate) trouble: Option<String>,
}

/// Shows it on standard error.
#[derive(Debug)]
pub(crate) struct Progress {
    is_terminal: bool,
    shown_at: Option<Instant>,
    /// Messages that had moved at some times.
    points: VecDeque<(Instant, u64)>,
    last_trouble: Option<String>,
}

impl Progress {
    pub(crate) fn new() -> Self {
        let is_terminal = std::io::stderr().is_terminal();
        Self { is_terminal, shown_at: None, points: VecDeque::new(), last_trouble: None }
    }

    pub(crate) fn show(&mut self, now: Instant, standing: &Standing) {
        while self.points.len() > 1 && self.points[1].0 + RATE_WINDOW < now {
            self.points.pop_front();
        }
        self.points.push_back((now, standing.moved));
        let is_news = standing.trouble.is_some() && standing.trouble != self.last_trouble;
        if !self.is_terminal && !is_news && self.shown_at.is_some_and(|at| now < at + LOG_INTERVAL) {
            return;
        }
        self.shown_at = Some(now);
        self.last_trouble.clone_from(&standing.trouble);
        let line = line(standing, self.rate(now));
        // No terminal has to read it.
        let _ = if self.is_terminal {
            write!(std::io::stderr(), "\r\x1b[K{line}")
        } else {
            writeln!(std::io::stderr(), "{line}")
        };
    }

    /// Ends the line that changes.
    pub(crate) fn end(&mut self) {
        if self.is_terminal && self.shown_at.take().is_some() {
            let _ = writeln!(std::io::stderr());
        }
    }

    /// Messages a second.
    fn rate(&self, now: Instant) -> u64 {
        let Some(&(since, before)) = self.points.front() else { return 0 };
        let moved = self.points.back().map_or(0, |&(_, moved)| moved.saturating_sub(before));
        let milliseconds = u64::try_from(now.duration_since(since).as_millis()).unwrap_or(u64::MAX).max(1);
        moved.saturating_mul(1000) / milliseconds
    }
}

fn line(standing: &Standing, rate: u64) -> String {
    let Standing { moved, left, empty, queues, consumed, clients, trouble } = standing;
    let mut parts = vec![format!("{} moved", count(*moved))];
    if *left > 0 {
        let rest = left.checked_div(rate).map(|seconds| format!(", about {}", duration(seconds.max(1))));
        parts.push(format!("{} remaining at {}/s{}", count(*left), count(rate), rest.unwrap_or_default()));
    }
    parts.push(format!("{} of {} queues drained", count(*empty), count(*queues)));
    if *clients > 0 {
        parts.push(format!(
            "waiting for {} to switch, consuming from {}",
            many(*clients, "client"),
            many(*consumed, "queue")
        ));
    }
    parts.extend(trouble.clone());
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_that_is_left_comes_from_the_last_seconds() {
        let (mut progress, start) = (Progress::new(), Instant::now());
        let mut standing = Standing { left: 9000, queues: 2, ..Standing::default() };
        for second in 0..20 {
            standing.moved = if second < 10 { 0 } else { (second - 9) * 1000 };
            progress.show(start + Duration::from_secs(second), &standing);
        }
        let rate = progress.rate(start + Duration::from_secs(19));
        assert!((900..=1100).contains(&rate), "{rate}");
        assert_eq!(line(&standing, 1000), "10,000 moved; 9,000 remaining at 1,000/s, about 9 s; 0 of 2 queues drained");
    }

    #[test]
    fn what_it_waits_for_is_said() {
        let standing = Standing { moved: 5, empty: 2, queues: 2, consumed: 1, clients: 3, ..Standing::default() };
        let expected = "5 moved; 2 of 2 queues drained; waiting for 3 clients to switch, consuming from 1 queue";
        assert_eq!(line(&standing, 0), expected);
    }
}
