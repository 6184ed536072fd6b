//! The progress display on standard error.

use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

/// How often the line on a terminal is redrawn.
const TERMINAL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a line is added to a log.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Prints a line to standard error. A closed pipe does not stop the command.
pub(crate) fn report(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// A size such as `1.5 GiB`.
pub(crate) fn size(bytes: u64) -> String {
    match [(30, "GiB"), (20, "MiB"), (10, "KiB")].into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1} {unit}", bytes as f64 / f64::from(1 << shift)),
        None => format!("{bytes} B"),
    }
}

/// The progress of one pass over the messages.
pub(crate) struct Progress {
    action: &'static str,
    total: u64,
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    started: Instant,
    shown: Instant,
    is_quiet: bool,
    is_terminal: bool,
}

impl Progress {
    pub(crate) fn new(action: &'static str, total: u64, is_quiet: bool) -> Self {
        let (now, is_terminal) = (Instant::now(), std::io::stderr().is_terminal());
        Self { action, total, messages: 0, bytes: 0, started: now, shown: now, is_quiet, is_terminal }
    }

    pub(crate) fn add(&mut self, messages: u64, bytes: usize) {
        self.messages = self.messages.saturating_add(messages);
        self.bytes += bytes as u64;
        let interval = if self.is_terminal { TERMINAL_INTERVAL } else { LOG_INTERVAL };
        if self.is_quiet || self.shown.elapsed() < interval {
            return;
        }
        self.shown = Instant::now();
        let Self { action, messages, total, .. } = *self;
        let percent = 100.0 * messages as f64 / total.max(1) as f64;
        let rate = size((self.bytes as f64 / self.seconds()) as u64);
        let line = format!("{action}: {percent:.0}%, {messages} of {total} messages, {}, {rate}/s", size(self.bytes));
        if self.is_terminal {
            let _ = write!(std::io::stderr(), "\r{line}\x1b[K");
        } else {
            report(&line);
        }
    }

    pub(crate) fn seconds(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_terminal && self.shown > self.started {
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
    }
}
