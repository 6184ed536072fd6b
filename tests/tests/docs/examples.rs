//! Runs the commands of the README and the examples of the manual as they are written.
//!
//! The examples use the default ports, so each test runs them in its own network namespace. Creating one needs root.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;
use warrenmq_tests::eventually;
use warrenmq_tests::node::binary;
use warrenmq_tests::power::skipped;

use crate::markdown::{Page, root};

/// Where `cargo run --release` puts the binary. The tests link the binary under test there instead of building it.
const RELEASE_BINARY: &str = "target/release/warrenmq";

/// A working directory that looks like a built checkout, and a network namespace with only a loopback interface.
struct Sandbox {
    directory: TempDir,
    /// Keeps the namespace alive until its standard input closes.
    namespace: Child,
}

/// A shell command in its own process group, like a job in a terminal.
struct Job {
    child: Child,
    log: PathBuf,
}

impl Sandbox {
    /// Returns `None`, and reports a skip, if the namespace cannot be created.
    fn new() -> Option<Sandbox> {
        let mut command = Command::new("sh");
        command.args(["-c", "exec unshare --net sh -c 'ip link set lo up && nsenter --version && exec cat'"]);
        let mut namespace = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("sh runs");
        let is_ready = BufReader::new(namespace.stdout.take().expect("a pipe")).lines().next().is_some();
        let sandbox = Sandbox { directory: tempfile::tempdir().expect("a temporary directory"), namespace };
        if !is_ready {
            skipped("cannot create a network namespace: needs root, unshare, nsenter and ip");
            return None;
        }
        let path = sandbox.directory.path();
        fs::create_dir_all(path.join("target/release")).expect("a directory");
        symlink(binary().canonicalize().expect("the binary exists"), path.join(RELEASE_BINARY)).expect("a link");
        symlink(root().join("deploy"), path.join("deploy")).expect("a link");
        Some(sandbox)
    }

    /// Starts a script. Only `pip install` runs outside the namespace, because it needs the package index.
    fn start(&self, script: &str) -> Job {
        let mut command = Command::new("nsenter");
        if !script.contains("pip install") {
            command.arg(format!("--net=/proc/{}/ns/net", self.namespace.id()));
        }
        let directory = self.directory.path();
        let (output, log) = tempfile::NamedTempFile::new_in(directory).expect("a file").keep().expect("a file");
        let path = format!("{}/target/release:{}", directory.display(), std::env::var("PATH").expect("PATH is set"));
        command.args(["bash", "-e", "-c", script]).current_dir(directory).env("PATH", path).process_group(0);
        command.stdin(Stdio::null()).stderr(File::try_clone(&output).expect("a file")).stdout(output);
        Job { child: command.spawn().expect("nsenter runs"), log }
    }

    /// Runs a script that must succeed, and returns its output.
    #[track_caller]
    fn run(&self, script: &str) -> String {
        // Installing a package can take much longer than `eventually` waits.
        let mut job = self.start(&format!("timeout 300 bash -e -c '{}'", script.replace('\'', r"'\''")));
        let status = job.child.wait().expect("an exit status");
        assert!(status.success(), "{script}\nfailed with {status}:\n{}", job.output());
        job.output()
    }

    /// Starts a single node with the default configuration.
    #[track_caller]
    fn start_node(&self) -> Job {
        let mut node = self.start(RELEASE_BINARY);
        node.wait_for("ready: AMQP on");
        node
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // `wait` closes the standard input.
        let _ = self.namespace.wait();
    }
}

impl Job {
    fn output(&self) -> String {
        fs::read_to_string(&self.log).expect("the log is text")
    }

    fn status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("the process can be polled")
    }

    #[track_caller]
    fn wait_for(&mut self, text: &str) {
        eventually(text, || self.status().is_some() || self.output().contains(text));
        assert!(self.output().contains(text), "exited without printing {text:?}:\n{}", self.output());
    }

    #[track_caller]
    fn wait(&mut self) -> ExitStatus {
        eventually("the command exits", || self.status().is_some());
        self.status().expect("it has exited")
    }

    #[track_caller]
    fn press_ctrl_c(&mut self) {
        kill_process_group(Pid::from_child(&self.child), Signal::INT).expect("the job is running");
        self.wait();
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if self.status().is_none() {
            let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
            let _ = self.child.wait();
        }
    }
}

#[test]
fn readme_commands_and_python_examples_work() {
    let readme = Page::read("README.md");
    let [start, hello, test, manage, cluster, status] = readme.code("sh")[..] else {
        panic!("the README's shell blocks have changed; update this test to run all of them");
    };
    // These two cannot run here: one makes a release build, and the other runs this test.
    assert_eq!([start, test], ["cargo run --release\n", "./test\n"]);
    if !Command::new("python3").args(["-c", "import ensurepip, venv"]).status().is_ok_and(|it| it.success()) {
        return skipped("python3 with the venv module is not installed");
    }
    let Some(sandbox) = Sandbox::new() else { return };

    let mut node = sandbox.start_node();
    let (install, publish) = hello.split_at(hello.find("target/venv/bin/python").expect("the example runs Python"));
    sandbox.run(install);
    assert_eq!(sandbox.run(publish), "Hello, warren\n", "the example prints the message and no warning");
    assert!(sandbox.run(manage).contains("hello\t0\t0"));

    for (page, expected) in [
        ("docs/queues.md", "received: order 17 after expired\n"),
        ("docs/exchanges.md", "received: call Anna\n"),
        ("docs/streams.md", "received: hello at offset 0\n"),
    ] {
        let script = format!("target/venv/bin/python - <<'END'\n{}END\n", Page::read(page).code("python")[0]);
        assert_eq!(sandbox.run(&script), expected, "{page}");
    }
    node.press_ctrl_c();

    let mut nodes = sandbox.start(cluster);
    nodes.wait_for("The cluster is ready");
    eventually("all nodes have all data", || sandbox.run(status).matches("has all data").count() == 3);
    nodes.press_ctrl_c();
}

#[test]
fn local_cluster_script_explains_a_port_conflict() {
    let Some(sandbox) = Sandbox::new() else { return };
    let _node = sandbox.start_node();
    let mut cluster = sandbox.start("deploy/local-cluster.sh");
    assert_eq!(cluster.wait().code(), Some(1));
    let output = cluster.output();
    assert!(output.contains("node one exited") && output.contains("5672"), "{output}");
}

#[test]
fn ctl_examples_of_the_manual_work() {
    let Some(sandbox) = Sandbox::new() else { return };
    let _node = sandbox.start_node();
    for page in ["authentication", "policies", "alarms", "backup", "troubleshooting"] {
        let page = Page::read(format!("docs/{page}.md"));
        let is_ctl = |block: &&str| block.lines().all(|line| line.starts_with("warrenmq ctl "));
        let blocks: Vec<_> = page.code("sh").into_iter().filter(is_ctl).collect();
        assert!(!blocks.is_empty(), "{} has no example", page.path.display());
        for block in blocks {
            sandbox.run(block);
        }
    }
}

#[test]
fn cold_restore_keeps_the_current_data_of_a_mounted_volume() {
    let Some(sandbox) = Sandbox::new() else { return };
    let page = Page::read("docs/backup.md");
    let blocks = page.code("sh").into_iter().filter(|block| block.contains("systemctl"));
    let in_sandbox =
        |block: &str| block.replace("systemctl", "true").replace(" /var/lib/", " ").replace(" /backup/", " ");
    let [backup, restore] = &blocks.map(in_sandbox).collect::<Vec<_>>()[..] else {
        panic!("the cold backup's shell blocks have changed; update this test");
    };
    // Like a terminal, this shell continues after a failed command. The repeated restore must change nothing.
    let output = sandbox.run(&format!(
        "unshare --mount sh 2> errors <<'END'
        mkdir warrenmq && mount -t tmpfs volume warrenmq && echo archived > warrenmq/first
        {backup}
        echo current | tee warrenmq/first > warrenmq/second
        {restore}
        {restore}
        grep -r . warrenmq warrenmq.old | LC_ALL=C sort\nEND"
    ));
    assert_eq!(output, "warrenmq.old/first:current\nwarrenmq.old/second:current\nwarrenmq/first:archived\n");
}

#[test]
fn backup_runbook_works() {
    let Some(sandbox) = Sandbox::new() else { return };
    let page = Page::read("docs/backup.md");
    // The cold backup needs systemd.
    let blocks: Vec<_> = page.code("sh").into_iter().filter(|block| !block.contains("systemctl")).collect();
    let first_restore = blocks.iter().position(|block| block.contains("warrenmq restore")).expect("a restore");
    let counts = || sandbox.run("warrenmq ctl list_queues --silent name messages | sort");

    let mut node = sandbox.start_node();
    sandbox.run(&format!("warrenmq restore --from {}", root().join("tests/data/backup-v1").display()));
    blocks[..first_restore].iter().for_each(|block| drop(sandbox.run(block)));
    node.press_ctrl_c();
    sandbox.run("mv warrenmq-data lost-data");

    let _node = sandbox.start_node();
    sandbox.run(blocks[first_restore]);
    assert_eq!(counts(), "events\t3\norders\t4\n");
    sandbox.run("cp lost-data/log/00000000000000000001.log warrenmq-data/log/00000000000000000000.log.lost");
    blocks[first_restore + 1..].iter().for_each(|block| drop(sandbox.run(block)));
    assert_eq!(counts(), "events\t3\norders\t11\n", "three exported and four salvaged messages were added");
}
