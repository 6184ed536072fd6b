//! A broker under test: the real binary on a free port, by default of 127.0.0.1, with a data directory of its own.
//!
//! The binary is found by `WARRENMQ_BIN`, else in the target directory (`checked`, then `release`, then `debug`). Its
//! first lines on standard output are read up to the ready line, which names the real port. The process is killed by
//! its id when the [`Node`] goes; its log is shown when the test failed.

use crate::network::Host;
use crate::{PATIENCE, limits};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::{OnceLock, mpsc};
use std::time::{Duration, Instant, SystemTime};
use tempfile::TempDir;

/// How many of the log's last bytes a failing test shows.
const LOG_TAIL_BYTES: usize = 6_000;
/// Name of the configuration file beside the data directory.
const CONFIG: &str = "warrenmq.conf";
/// Name of the file with what the broker wrote.
const LOG: &str = "log";

/// How a broker is started.
#[derive(Clone, Debug, Default)]
pub struct Setup {
    /// The timeout for the ready line, if it differs from the default.
    pub ready_timeout: Option<Duration>,
    /// The text of its configuration file (`rabbitmq.conf` format), if it has one.
    pub config: Option<String>,
    /// Its data directory; by default one that goes with the [`Node`].
    pub data_dir: Option<PathBuf>,
    /// Its AMQP port. With 0, the system chooses one at each start.
    pub port: u16,
    /// Further arguments.
    pub arguments: Vec<OsString>,
    /// Variables added to its environment.
    pub environment: Vec<(OsString, OsString)>,
    /// The user that it runs as, by number; only root can choose.
    pub uid: Option<u32>,
    /// The binary, in place of the one under test everywhere else.
    pub binary: Option<PathBuf>,
    /// Its place in a network, in place of this machine's 127.0.0.1.
    pub host: Option<Host>,
    /// How many files and sockets it may have open at most.
    pub open_files: Option<u64>,
}

impl Setup {
    /// With a configuration file of this text.
    pub fn config(text: &str) -> Setup {
        Setup { config: Some(text.to_owned()), ..Setup::default() }
    }

    /// On this data directory.
    pub fn on(data_dir: &Path) -> Setup {
        Setup { data_dir: Some(data_dir.to_owned()), ..Setup::default() }
    }
}

/// A broker that ended before it was ready.
#[derive(Debug)]
pub struct Refusal {
    /// How it ended.
    pub status: ExitStatus,
    /// What it wrote to standard error in this run.
    pub stderr: String,
}

impl Refusal {
    /// The one line that says why, without the name of the program before it. Fails the test if the broker said nothing,
    /// panicked, or ended with another status than 1.
    #[track_caller]
    pub fn reason(&self) -> &str {
        let Refusal { status, stderr } = self;
        assert!(!stderr.contains("panicked"), "{stderr}");
        assert_eq!(status.code(), Some(1), "{stderr}");
        let mut reasons = stderr.lines().filter_map(|line| line.strip_prefix("warrenmq: "));
        let reason = reasons.next().unwrap_or_else(|| panic!("no reason was given: {stderr}"));
        assert_eq!(reasons.next(), None, "one line says why");
        reason
    }
}

/// A running broker. Killed when dropped.
pub struct Node {
    process: Child,
    addr: SocketAddr,
    ready_line: String,
    setup: Setup,
    directory: TempDir,
}

impl Node {
    /// Starts a broker with the default configuration and waits until it is ready.
    #[track_caller]
    pub fn start() -> Node {
        Node::start_as(Setup::default())
    }

    /// Starts a broker with `config`, the text of a configuration file (`rabbitmq.conf` format).
    #[track_caller]
    pub fn start_with(config: &str) -> Node {
        Node::start_as(Setup::config(config))
    }

    /// Starts a broker as `setup` says.
    #[track_caller]
    pub fn start_as(setup: Setup) -> Node {
        Node::try_start(setup).unwrap_or_else(|refusal| panic!("the broker does not start: {refusal:?}"))
    }

    /// Starts a broker that may refuse.
    #[track_caller]
    pub fn try_start(setup: Setup) -> Result<Node, Refusal> {
        let directory = tempfile::Builder::new().prefix("warrenmq-test-").tempdir().expect("a temporary directory");
        let (process, addr, ready_line) = run(&directory, &setup)?;
        Ok(Node { process, addr, ready_line, setup, directory })
    }

    /// Kills the broker (SIGKILL) and starts it again on the same data; the address changes.
    #[track_caller]
    pub fn restart(&mut self) {
        let setup = self.setup.clone();
        self.restart_as(setup).unwrap_or_else(|refusal| panic!("the broker does not start again: {refusal:?}"));
    }

    /// `restart`, with another setup from now on. After a refusal no broker is running.
    #[track_caller]
    pub fn restart_as(&mut self, setup: Setup) -> Result<(), Refusal> {
        self.kill();
        self.setup = setup;
        (self.process, self.addr, self.ready_line) = run(&self.directory, &self.setup)?;
        Ok(())
    }

    /// Kills the broker (SIGKILL) and waits for its end.
    pub fn kill(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Whether the broker's process has exited.
    pub fn has_exited(&mut self) -> bool {
        self.process.try_wait().expect("a child can be waited for").is_some()
    }

    /// All that the broker wrote to its standard output and standard error so far, in all its runs.
    pub fn log(&self) -> String {
        read_log(self.directory.path())
    }

    /// The address of the AMQP listener.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// `amqp://guest:guest@ADDR:PORT/%2f`, as client libraries want it.
    pub fn url(&self) -> String {
        format!("amqp://guest:guest@{}/%2f", self.addr)
    }

    /// The line that announced the broker.
    pub fn ready_line(&self) -> &str {
        &self.ready_line
    }

    /// How it was started the last time.
    pub fn setup(&self) -> &Setup {
        &self.setup
    }

    /// The data directory.
    pub fn data_dir(&self) -> PathBuf {
        data_dir(&self.directory, &self.setup)
    }

    /// A directory that goes with the node, for whatever a test needs beside the data directory.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Runs `warrenmq ctl` against the broker.
    #[track_caller]
    pub fn ctl(&self, words: &[&str]) -> Output {
        self.ctl_as(&binary(), &["ctl"], words)
    }

    /// Runs a binary as a client of the broker, with words in front of the others.
    #[track_caller]
    pub fn ctl_as(&self, program: &Path, first: &[&str], words: &[&str]) -> Output {
        ctl_in(&self.data_dir(), program, first, words)
    }

    /// Runs `warrenmq ctl -q`, which must succeed, and answers its output.
    #[track_caller]
    pub fn ctl_ok(&self, words: &[&str]) -> String {
        let output = self.ctl(&[&["-q"], words].concat());
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(0), "ctl {words:?}: {stderr}");
        String::from_utf8(output.stdout).expect("text")
    }

    /// Runs `warrenmq ctl -q`, which must fail: its exit code and what it says.
    #[track_caller]
    pub fn ctl_fails(&self, words: &[&str]) -> (i32, String) {
        let output = self.ctl(&[&["-q"], words].concat());
        let code = output.status.code().expect("it ends by itself");
        assert_ne!(code, 0, "ctl {words:?} succeeds: {}", String::from_utf8_lossy(&output.stdout));
        (code, String::from_utf8(output.stderr).expect("text"))
    }

    /// The id of the broker's process.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// The size of the temporary files in the `spill` directory.
    pub fn spilled_bytes(&self) -> u64 {
        let files = std::fs::read_dir(self.data_dir().join("spill")).into_iter().flatten().flatten();
        files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
    }

    /// Sets the memory watermark.
    #[track_caller]
    pub fn set_watermark(&self, bytes: u64) {
        self.ctl_ok(&["set_vm_memory_high_watermark", "absolute", &bytes.to_string()]);
    }

    /// The broker's process can open no further file or socket until this is done.
    pub fn without_descriptors<T>(&self, meanwhile: impl FnOnce() -> T) -> T {
        limits::limit_open_files(self.process.id(), 0);
        let result = meanwhile();
        limits::limit_open_files(self.process.id(), limits::raise_open_files(4096));
        result
    }

    /// How many files and sockets the broker's process has open.
    pub fn open_files(&self) -> usize {
        limits::open_files(self.process.id())
    }

    /// Resident memory of the broker's process in bytes.
    pub fn resident_bytes(&self) -> u64 {
        limits::resident_bytes(self.process.id())
    }

    /// The highest resident memory since the broker's start, in bytes.
    pub fn peak_resident_bytes(&self) -> u64 {
        limits::peak_resident_bytes(self.process.id())
    }

    /// The size of all message buffers.
    #[track_caller]
    pub fn buffer_bytes(&self) -> u64 {
        let report = self.ctl_ok(&["memory_breakdown", "--formatter", "json"]);
        let report: serde_json::Value = serde_json::from_str(&report).expect("JSON");
        report["binary"]["bytes"].as_u64().expect("the size of the message buffers")
    }

    /// The bytes that the broker's process has read with system calls, or `None` on a system that does not report them.
    pub fn read_bytes(&self) -> Option<u64> {
        let counters = std::fs::read_to_string(format!("/proc/{}/io", self.pid())).ok()?;
        counters.lines().find_map(|line| line.strip_prefix("rchar: "))?.parse().ok()
    }

    /// Sends SIGTERM, the orderly stop.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// The broker does nothing for so long.
    pub fn freeze(&self, time: Duration) {
        self.freeze_while(|| std::thread::sleep(time));
    }

    /// The broker does nothing until this is done: SIGSTOP, then SIGCONT.
    pub fn freeze_while<T>(&self, meanwhile: impl FnOnce() -> T) -> T {
        self.signal(Signal::STOP);
        let result = meanwhile();
        self.signal(Signal::CONT);
        result
    }

    /// Sends a signal. For SIGSTOP, waits until all threads have stopped: on a busy machine, they can run for many milliseconds more.
    pub fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.process.id()).ok().and_then(Pid::from_raw).expect("a process id");
        kill_process(pid, signal).expect("the broker's own process can be signalled");
        if signal == Signal::STOP {
            let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(pid), options).expect("the broker is a child process");
        }
    }

    /// Waits for the broker's process to end.
    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(status) = self.process.try_wait().expect("a child can be waited for") {
                return status;
            }
            assert!(Instant::now() < deadline, "the broker did not end within {PATIENCE:?}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Runs a binary as a client of whoever has the data directory, with words in front of the others.
#[track_caller]
pub(crate) fn ctl_in(data_dir: &Path, program: &Path, first: &[&str], words: &[&str]) -> Output {
    let mut command = Command::new(program);
    command.args(first).arg("--data-dir").arg(data_dir).args(words).stdin(Stdio::null());
    command.output().expect("the client runs")
}

/// A broker that is not ready yet.
pub struct Starting {
    data_dir: PathBuf,
    started: std::thread::JoinHandle<Result<Node, Refusal>>,
}

impl Starting {
    /// Begins to start a broker, which has a data directory.
    #[track_caller]
    pub fn begin(setup: Setup) -> Starting {
        let data_dir = setup.data_dir.clone().expect("it has a data directory");
        Starting { data_dir, started: std::thread::spawn(|| Node::try_start(setup)) }
    }

    /// Runs `warrenmq ctl` against it: the exit code, and all that it says.
    #[track_caller]
    pub fn ctl(&self, words: &[&str]) -> (i32, String) {
        let output = ctl_in(&self.data_dir, &binary(), &["ctl"], words);
        let said = [output.stdout, output.stderr].concat();
        (output.status.code().expect("it ends by itself"), String::from_utf8(said).expect("text"))
    }

    /// Whether [`Self::end`] would return at once.
    pub fn has_ended(&self) -> bool {
        self.started.is_finished()
    }

    /// Waits until it is ready, or has ended.
    #[track_caller]
    pub fn end(self) -> Result<Node, Refusal> {
        self.started.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        let has_panicked = self.log().contains("panicked at");
        if std::thread::panicking() || has_panicked {
            eprintln!("--- the broker's log\n{}---", tail(self.directory.path()));
        }
        // Clients may not have noticed.
        assert!(!has_panicked || std::thread::panicking(), "the broker has panicked");
    }
}

fn data_dir(directory: &TempDir, setup: &Setup) -> PathBuf {
    setup.data_dir.clone().unwrap_or_else(|| directory.path().join("data"))
}

/// Starts the binary and waits for its ready line, or for its end.
#[track_caller]
fn run(directory: &TempDir, setup: &Setup) -> Result<(Child, SocketAddr, String), Refusal> {
    let binary = setup.binary.clone().unwrap_or_else(binary);
    // What is run becomes the broker, with the same process id.
    let mut command = match (&setup.host, setup.open_files) {
        (None, None) => Command::new(&binary),
        (None, Some(open_files)) => {
            let mut command = Command::new("sh");
            command.args(["-c", &format!("ulimit -n {open_files} && exec \"$0\" \"$@\"")]).arg(&binary);
            command
        }
        (Some(host), _) => {
            let mut command = Command::new("ip");
            command.args(["netns", "exec", &host.namespace]).arg(&binary);
            command
        }
    };
    let address = setup.host.as_ref().map_or(Ipv4Addr::LOCALHOST, |host| host.address);
    command
        .args(["server", "--listen", &format!("{address}:{}", setup.port), "--data-dir"])
        .arg(data_dir(directory, setup));
    if let Some(text) = &setup.config {
        let config = directory.path().join(CONFIG);
        fs::write(&config, text).expect("the configuration is written");
        command.arg("--config").arg(config);
    }
    // The user's own Erlang cookie must not become the node's secret.
    command.env("HOME", directory.path());
    command.args(&setup.arguments).envs(setup.environment.iter().cloned());
    if let Some(uid) = setup.uid {
        command.uid(uid).current_dir("/");
    }
    let log = File::options().create(true).append(true).open(directory.path().join(LOG)).expect("a log file");
    let before = read_log(directory.path()).len();
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    command.stderr(log.try_clone().expect("a second handle of the log"));
    let mut process = spawn(&mut command).unwrap_or_else(|error| panic!("{}: {error}", binary.display()));

    let ready = follow_output(&mut process, log);
    match ready.recv_timeout(setup.ready_timeout.unwrap_or(PATIENCE)) {
        Ok((line, addr)) => Ok((process, addr, line)),
        Err(mpsc::RecvTimeoutError::Disconnected) => {
            // Standard output was closed: the process has ended, or is about to.
            let status = process.wait().expect("a child can be waited for");
            Err(Refusal { status, stderr: read_log(directory.path()).split_off(before) })
        }
        Err(mpsc::RecvTimeoutError::Timeout) => {
            let _ = process.kill();
            let status = process.wait();
            panic!("no ready line from the broker ({status:?}); its log:\n{}", tail(directory.path()));
        }
    }
}

/// Copies the broker's standard output into its log, and sends the ready line and its address on. The pipe is read to
/// its end: a broker that blocks on a full pipe would look like a hang of its own.
fn follow_output(process: &mut Child, mut log: File) -> mpsc::Receiver<(String, SocketAddr)> {
    let output = process.stdout.take().expect("standard output is a pipe");
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            if let Some(addr) = ready_address(&line) {
                let _ = sender.send((line.clone(), addr));
            }
            let _ = writeln!(log, "{line}");
        }
    });
    receiver
}

/// The address in `WarrenMQ VERSION ready: AMQP on ADDR:PORT, data in DIR`.
fn ready_address(line: &str) -> Option<SocketAddr> {
    let (_, rest) = line.strip_prefix("WarrenMQ ")?.split_once(" ready: AMQP on ")?;
    rest.split(',').next()?.parse().ok()
}

/// The binary under test.
#[track_caller]
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("WARRENMQ_BIN") {
        return PathBuf::from(path);
    }
    let target = std::env::var_os("CARGO_TARGET_DIR").map(PathBuf::from).unwrap_or_else(|| {
        let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ is in the workspace");
        workspace.join("target")
    });
    let candidates = ["release", "debug"].map(|profile| target.join(profile).join("warrenmq"));
    // The one that was built last is the one that is meant.
    match candidates.iter().max_by_key(|path| modified(path)).filter(|path| path.is_file()) {
        Some(path) => {
            static IS_STALE: OnceLock<bool> = OnceLock::new();
            let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ is in the workspace");
            if *IS_STALE.get_or_init(|| newest_source(&workspace.join("crates")) > modified(path)) {
                eprintln!("{} is older than the sources: cargo does not build it for these tests", path.display());
            }
            path.clone()
        }
        None => panic!(
            "no broker to test: build it with `cargo build`, or name one in WARRENMQ_BIN \
             (looked for {candidates:?})"
        ),
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|file| file.modified()).ok()
}

/// When the source that was changed last was changed.
fn newest_source(directory: &Path) -> Option<SystemTime> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let newest = entries.filter_map(|entry| {
        let path = entry.path();
        match path.extension() {
            _ if path.is_dir() => newest_source(&path),
            Some(extension) if extension == "rs" => modified(&path),
            _ => None,
        }
    });
    newest.max()
}

fn read_log(directory: &Path) -> String {
    String::from_utf8_lossy(&fs::read(directory.join(LOG)).unwrap_or_default()).into_owned()
}

fn tail(directory: &Path) -> String {
    let log = read_log(directory);
    log[log.floor_char_boundary(log.len().saturating_sub(LOG_TAIL_BYTES))..].to_owned()
}

/// Starts a program that this process may have written. A child that another test is starting keeps the file open for writing until it
/// executes its own program, and the kernel refuses to execute the file meanwhile.
fn spawn(command: &mut Command) -> std::io::Result<Child> {
    let mut spawned = Err(ErrorKind::ExecutableFileBusy.into());
    crate::eventually("no process has the program open for writing", || {
        spawned = command.spawn();
        !spawned.as_ref().is_err_and(|error| error.kind() == ErrorKind::ExecutableFileBusy)
    });
    spawned
}
