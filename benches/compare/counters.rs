//! What the kernel counts for a process. A counter whose tool is missing or not permitted is left out.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process};

/// The tracepoints of Linux `perf`, and the counters to which they add.
const TRACEPOINTS: [(&str, &str); 3] = [
    ("raw_syscalls:sys_enter", "system calls"),
    ("syscalls:sys_enter_fdatasync", "syncs"),
    ("syscalls:sys_enter_fsync", "syncs"),
];
/// The fields of `ss`, and their counters.
const SOCKET_FIELDS: [(&str, &str); 2] =
    [("data_segs_out:", "inter-node TCP segments sent"), ("bytes_sent:", "inter-node bytes sent")];

/// The counts of one process in an interval.
#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) seconds: f64,
    pub(crate) events: BTreeMap<&'static str, f64>,
    /// The name and the CPU time in microseconds of each thread, by thread ID. A thread that has exited is missing.
    pub(crate) threads: BTreeMap<u32, (String, f64)>,
}

impl Counts {
    /// The totals since the process started.
    fn read(pid: u32, inter_node_ports: &[u16]) -> Self {
        let mut counts = Self::default();
        for task in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
            let read = |name| fs::read_to_string(task.path().join(name)).unwrap_or_default();
            let nanoseconds = read("schedstat").split(' ').next().and_then(|time| time.parse::<f64>().ok());
            if let (Ok(id), Some(nanoseconds)) = (task.file_name().to_string_lossy().parse(), nanoseconds) {
                counts.threads.insert(id, (read("comm").trim().to_owned(), nanoseconds / 1e3));
            }
            for line in read("status").lines() {
                counts.add("context switches", line.split_once("_ctxt_switches:").map(|(_, count)| count));
            }
        }
        let owner = format!("pid={pid},");
        for socket in sockets(inter_node_ports).unwrap_or_default().lines().filter(|line| line.contains(&owner)) {
            for (field, name) in SOCKET_FIELDS {
                counts.add(name, socket.split_ascii_whitespace().find_map(|word| word.strip_prefix(field)));
            }
        }
        counts
    }

    fn add(&mut self, name: &'static str, count: Option<&str>) {
        if let Some(count) = count.and_then(|count| count.trim().parse::<f64>().ok()) {
            *self.events.entry(name).or_default() += count;
        }
    }

    fn subtract(&mut self, other: &Self) {
        for (name, count) in &mut self.events {
            *count -= other.events.get(name).unwrap_or(&0.0);
        }
        for (id, (_, time)) in &mut self.threads {
            *time -= other.threads.get(id).map_or(0.0, |(_, time)| *time);
        }
    }

    pub(crate) fn cpu_us(&self) -> f64 {
        self.threads.values().map(|(_, time)| time).sum()
    }
}

/// One line for each TCP connection from or to these ports.
fn sockets(ports: &[u16]) -> Option<String> {
    let filter: Vec<_> = ports.iter().map(|port| format!("sport = :{port} or dport = :{port}")).collect();
    let output = (ports.len() > 1).then(|| Command::new("ss").args(["-tinpHO", &filter.join(" or ")]).output())?;
    String::from_utf8(output.ok()?.stdout).ok()
}

/// Counts the events of a process between [`Self::start`] and [`Self::stop`].
pub(crate) struct Counter<'a> {
    pid: u32,
    inter_node_ports: &'a [u16],
    perf: Option<Child>,
    started_at: Instant,
    /// The totals at the start, and after the stop the difference.
    counts: Counts,
}

impl<'a> Counter<'a> {
    /// Attaches `perf`, which takes too long to do while a load runs.
    pub(crate) fn new(pid: u32, inter_node_ports: &'a [u16]) -> Self {
        let events = TRACEPOINTS.map(|(event, _)| event).join(",");
        let mut perf = Command::new("perf");
        perf.env("LC_ALL", "C").args(["stat", "-x,", "--delay=-1", "--control=fd:0,1"]);
        perf.args(["-e", &events, "-p", &pid.to_string()]);
        let perf = perf.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().ok();
        let mut counter = Self { pid, inter_node_ports, perf, started_at: Instant::now(), counts: Counts::default() };
        counter.control("disable");
        counter
    }

    /// Sends a command to `perf`, and waits until it acknowledges or exits.
    fn control(&mut self, command: &str) {
        if let Some(Child { stdin: Some(stdin), stdout: Some(stdout), .. }) = &mut self.perf {
            let sent = stdin.write_all(format!("{command}\n").as_bytes());
            let _ = sent.and_then(|()| BufReader::new(stdout).skip_until(b'\n'));
        }
    }

    pub(crate) fn start(&mut self) {
        self.control("enable");
        self.started_at = Instant::now();
        self.counts = Counts::read(self.pid, self.inter_node_ports);
    }

    pub(crate) fn stop(&mut self) {
        self.control("disable");
        let seconds = self.started_at.elapsed().as_secs_f64();
        let mut counts = Counts { seconds, ..Counts::read(self.pid, self.inter_node_ports) };
        counts.subtract(&self.counts);
        self.counts = counts;
    }

    /// Ends `perf`, and adds its report.
    pub(crate) fn finish(self) -> Counts {
        let mut counts = self.counts;
        let report = self.perf.and_then(|perf| {
            kill_process(Pid::from_child(&perf), Signal::INT).ok()?;
            Some(perf.wait_with_output().ok()?.stderr)
        });
        for line in String::from_utf8_lossy(&report.unwrap_or_default()).lines() {
            if let Some((_, name)) = TRACEPOINTS.iter().find(|(event, _)| line.split(',').nth(2) == Some(event)) {
                counts.add(name, line.split(',').next());
            }
        }
        counts
    }
}
