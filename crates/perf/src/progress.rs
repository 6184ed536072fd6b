//! What happens in each interval of a run under load: a line on standard error while it lasts, a series in its result.

use std::io::Write as _;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

use crate::load::Course;
use crate::meters::Sums;
use crate::process::Usage;

/// Seconds between two points of the series when no lines of progress are wanted.
const SILENT_INTERVAL_S: f64 = 1.0;

/// The intervals of a run.
pub(crate) struct Progress {
    every_s: f64,
    /// Whether lines are written.
    told: bool,
    confirms: bool,
    started: Instant,
    last: Moment,
    /// Lists of equal length: one value per interval.
    series: Map<String, Value>,
}

/// Sums at the end of an interval.
#[derive(Clone, Copy)]
struct Moment {
    at: Instant,
    published: u64,
    confirmed: u64,
    received: u64,
    cpu_s: Option<f64>,
}

impl Progress {
    /// From now on; `used` is what the broker has used before.
    pub(crate) fn start(course: &Course, started: Instant, used: Option<Usage>) -> Self {
        let interval = course.interval_s;
        Self {
            every_s: if interval == 0.0 { SILENT_INTERVAL_S } else { interval },
            told: interval > 0.0,
            confirms: course.confirms,
            started,
            last: Moment { at: started, published: 0, confirmed: 0, received: 0, cpu_s: used.map(|used| used.cpu_s) },
            series: Map::new(),
        }
    }

    /// Whether an interval is over.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        (now - self.last.at).as_secs_f64() >= self.every_s
    }

    /// Ends an interval, in which these times were measured.
    pub(crate) fn add(
        &mut self,
        now: Instant,
        sums: &Sums,
        latencies: &Histogram<u64>,
        confirms: &Histogram<u64>,
        used: Option<Usage>,
    ) {
        let (last, seconds) = (self.last, (now - self.last.at).as_secs_f64());
        self.last = Moment {
            at: now,
            published: sums.published.load(Relaxed),
            confirmed: sums.confirmed.load(Relaxed),
            received: sums.received.load(Relaxed),
            cpu_s: used.map(|used| used.cpu_s),
        };
        let rate = |after: u64, before: u64| ((after - before) as f64 / seconds).round();
        let published = rate(self.last.published, last.published);
        let received = rate(self.last.received, last.received);
        let confirmed = rate(self.last.confirmed, last.confirmed);
        let at_s = (now - self.started).as_secs_f64();
        let cpu = last.cpu_s.zip(self.last.cpu_s).map(|(before, after)| (after - before) / seconds);

        self.push("at_s", json!((at_s * 1000.0).round() / 1000.0));
        self.push("published", json!(published));
        self.push("received", json!(received));
        self.push_times(["latency_p50_us", "latency_p95_us", "latency_p99_us"], latencies);
        if self.confirms {
            self.push("confirmed", json!(confirmed));
            self.push_times(["confirm_p50_us", "confirm_p95_us", "confirm_p99_us"], confirms);
        }
        if let Some(used) = used {
            self.push("cpu", json!(cpu));
            self.push("rss_bytes", json!(used.rss_bytes));
        }
        if !self.told {
            return;
        }
        let mut line = format!("{at_s:7.1} s  published {published:>9}/s  received {received:>9}/s");
        if !latencies.is_empty() {
            line += &format!("  latency p50/p95/p99 {} µs", percentiles(latencies).map(|us| us.to_string()).join("/"));
        }
        if self.confirms {
            let times = percentiles(confirms).map(|us| us.to_string()).join("/");
            line += &format!("  confirmed {confirmed:>9}/s after {times} µs");
        }
        // No terminal may be listening, which is no reason to end the run.
        let _ = writeln!(std::io::stderr(), "{line}");
    }

    /// All intervals.
    pub(crate) fn series(self) -> Value {
        Value::Object(self.series)
    }

    fn push_times(&mut self, keys: [&str; 3], times: &Histogram<u64>) {
        for (key, us) in keys.into_iter().zip(percentiles(times)) {
            self.push(key, if times.is_empty() { Value::Null } else { json!(us) });
        }
    }

    fn push(&mut self, key: &str, value: Value) {
        if let Value::Array(list) = self.series.entry(key).or_insert_with(|| json!([])) {
            list.push(value);
        }
    }
}

fn percentiles(times: &Histogram<u64>) -> [u64; 3] {
    [0.5, 0.95, 0.99].map(|part| times.value_at_quantile(part))
}
