//! What workloads are given: sizes, the load tool, and the machine itself as a measure.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{ChildStderr, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::broker::Kind;
use crate::network::Delays;
use crate::target::Target;

/// Writes of one bare measurement of the disk.
const BARE_SYNCS: usize = 200;
/// Between two looks at the size of a directory.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Sizes of the workloads.
#[derive(Clone, Debug)]
pub(crate) struct Sizes {
    /// Seconds of a run under load.
    pub(crate) seconds: f64,
    pub(crate) rounds: usize,
    pub(crate) backlog: u64,
    pub(crate) queues: u64,
    pub(crate) space: u64,
    /// The duration of the `tail` workload.
    pub(crate) tail_seconds: u64,
    /// Type of RabbitMQ's durable queues. `None` chooses it by the number of nodes.
    pub(crate) rabbit_queue_type: Option<String>,
    pub(crate) delays: Delays,
}

/// One figure of a workload.
#[derive(Clone, Debug)]
pub(crate) struct Figure {
    pub(crate) name: String,
    pub(crate) value: f64,
}

/// Figures in the order in which they are shown.
pub(crate) type Figures = Vec<Figure>;

pub(crate) fn figure(name: &str, value: f64) -> Figure {
    Figure { name: name.to_owned(), value }
}

/// What workloads share.
pub(crate) struct Context {
    /// The binary with the load tool.
    pub(crate) tool: PathBuf,
    /// Where brokers have their directories.
    pub(crate) parent: PathBuf,
    pub(crate) sizes: Sizes,
    /// Parts of the names of the workloads in which other brokers take part. Empty means all.
    pub(crate) compare_in: Vec<String>,
    /// Commands that were run, each once, with placeholders for what differs.
    pub(crate) commands: std::cell::RefCell<Vec<String>>,
}

impl Context {
    /// The load tool with these arguments, against this broker.
    pub(crate) fn tool(&self, broker: &Target, arguments: &[String]) -> Command {
        let line = format!("warrenmq perf {}", arguments.join(" "));
        let mut commands = self.commands.borrow_mut();
        if !commands.contains(&line) {
            commands.push(line);
        }
        let mut command = Command::new(&self.tool);
        command.arg("perf").args(arguments);
        command.args(["--json", "--uri", &broker.uris(), "--connect-timeout", "60"]);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        command
    }

    /// Runs the load generator and returns its JSON result.
    pub(crate) fn perf(&self, broker: &Target, arguments: &str) -> io::Result<Value> {
        self.perf_while(broker, arguments, 0.0, |_| ())
    }

    /// Like [`Self::perf`], and calls `meanwhile` with the pipe that gets a progress line every `interval` seconds.
    pub(crate) fn perf_while(
        &self,
        broker: &Target,
        arguments: &str,
        interval: f64,
        meanwhile: impl FnOnce(&mut ChildStderr),
    ) -> io::Result<Value> {
        let arguments: Vec<String> = arguments.split_ascii_whitespace().map(str::to_owned).collect();
        let mut command = self.tool(broker, &arguments);
        command.args(["-i", &interval.to_string(), "--server-pid", &broker.pids()]);
        let mut child = command.stderr(Stdio::piped()).spawn()?;
        if let Some(progress) = &mut child.stderr {
            meanwhile(progress);
        }
        let output = child.wait_with_output()?;
        let json: Value = serde_json::from_slice(&output.stdout).map_err(|_| {
            io::Error::other(format!(
                "perf {}: {}",
                arguments.join(" "),
                String::from_utf8_lossy(&output.stderr).trim()
            ))
        })?;
        if output.status.success() {
            return Ok(json);
        }
        let told = ["lost", "duplicated_unflagged", "unconfirmed", "errors"].map(|key| format!("{key} {}", json[key]));
        Err(io::Error::other(format!("perf {}: {}", arguments.join(" "), told.join(", "))))
    }

    /// Options for durable queues of this broker.
    pub(crate) fn durable(&self, broker: &Target) -> String {
        let default = if broker.nodes.len() > 1 { "quorum" } else { "classic" };
        match broker.kind {
            Kind::Rabbit => {
                format!("--durable --queue-type {}", self.sizes.rabbit_queue_type.as_deref().unwrap_or(default))
            }
            Kind::Warren | Kind::Lavin | Kind::Floor => "--durable".to_owned(),
        }
    }
}

/// A number in the tool's JSON, by the path to it.
pub(crate) fn number(json: &Value, path: &str) -> io::Result<f64> {
    json.pointer(path).and_then(Value::as_f64).ok_or_else(|| io::Error::other(format!("no {path} in the result")))
}

/// The median, or NaN if there are no values.
pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        count => values[(count - 1) / 2].midpoint(values[count / 2]),
    }
}

/// Times, in microseconds, of overwriting `bytes` of a zeroed file and `fdatasync`, one begun per `pace`: what a confirm of one message costs at
/// least.
pub(crate) fn bare_sync_us(directory: &Path, bytes: usize, pace: Duration) -> io::Result<Vec<f64>> {
    bare_sync_us_while(directory, bytes, pace, |syncs| syncs < BARE_SYNCS)
}

/// Runs [`bare_sync_us`] for as long as `goes_on` returns `true` for the number of samples so far. A stall also counts for each sync that it kept
/// from starting, as it would for each message of a paced publisher.
pub(crate) fn bare_sync_us_while(
    directory: &Path,
    bytes: usize,
    pace: Duration,
    goes_on: impl Fn(usize) -> bool,
) -> io::Result<Vec<f64>> {
    let file = tempfile::tempfile_in(directory)?;
    file.write_all_at(&vec![0; bytes * BARE_SYNCS], 0)?;
    file.sync_all()?;
    let data = vec![0x5A; bytes];
    let mut times = Vec::with_capacity(BARE_SYNCS);
    while goes_on(times.len()) {
        let began = Instant::now();
        file.write_all_at(&data, (times.len() % BARE_SYNCS * bytes) as u64)?;
        file.sync_data()?;
        let finished = Instant::now();
        let is_missed = |start: &Instant| !pace.is_zero() && *start < finished;
        let starts = std::iter::successors(Some(began), |start| Some(*start + pace).filter(is_missed));
        times.extend(starts.map(|start| (finished - start).as_secs_f64() * 1e6));
        std::thread::sleep(pace.saturating_sub(began.elapsed()));
    }
    Ok(times)
}

/// Bytes that a directory takes on disk.
pub(crate) fn disk_bytes(directory: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    // Files come and go while a broker runs.
    let Ok(entries) = fs::read_dir(directory) else { return 0 };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
            Ok(metadata) => metadata.blocks() * 512,
            Err(_) => 0,
        })
        .sum()
}

/// The most that a directory takes on disk while `work` is done.
pub(crate) fn peak_disk_bytes<T>(directory: &Path, work: impl FnOnce() -> T) -> (u64, T) {
    let (peak, done) = (AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Relaxed) {
                peak.fetch_max(disk_bytes(directory), Relaxed);
                std::thread::sleep(LOOK_EVERY);
            }
        });
        let result = work();
        done.store(true, Relaxed);
        (peak.load(Relaxed), result)
    })
}
