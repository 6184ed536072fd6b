//! The scenario of backups and restores.

use super::round::{Publisher, Round};
use crate::methods::queue_purge;
use crate::model::history::Rule;
use crate::model::member::Endpoint;
use crate::node;
use amq_protocol::types::FieldTable;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const MESSAGES: u32 = 6;
/// The messages fill several blocks, so a restore can stop between them.
const PADDING_BYTES: usize = 200_000;
/// A command that a fault delays for longer is killed, as an operator would.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// The latest moment at which a command is killed on purpose.
const MAX_INTERRUPTION_MS: u64 = 150;
const EXIT_INCOMPLETE: i32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A cluster refuses a second restore, so the workers take turns. A backup also pauses compaction.
pub(in crate::model) static TURN: Mutex<()> = Mutex::new(());

/// A restore that reports success has added each message of the backup once, even if earlier attempts were interrupted.
pub(super) fn interrupted_restore(round: &mut Round<'_>) {
    let (mut publisher, _, queue) = round.begin(FieldTable::default());
    let bodies: Vec<_> = (0..MESSAGES).map(|number| format!("<{queue}-{number}>")).collect();
    for body in &bodies {
        publisher.publish("", &queue, format!("{body}{}", " ".repeat(PADDING_BYTES)));
    }
    publisher.all_confirmed(1..=MESSAGES.into());
    let directory = tempfile::tempdir().expect("a temporary directory");
    let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let mut run_twice = |endpoints: [&Endpoint; 2], words: &[&str]| {
        let interruption = Duration::from_millis(round.random.below(MAX_INTERRUPTION_MS));
        run(endpoints[0], words, directory.path(), interruption);
        assert!(run(endpoints[1], words, directory.path(), COMMAND_TIMEOUT), "{} has failed", words[0]);
    };
    run_twice([round.home, round.other], &["backup", "--replace", "--to"]);
    publisher.call(queue_purge(&queue));
    run_twice([round.other; 2], &["restore", "--queue", &queue, "--if-exists", "skip", "--from"]);
    drop(turn);
    round.claims.present(&[&queue], bodies);
    let count = Publisher::open(round.home).ready(&queue);
    if count > MESSAGES {
        round.claims.report(Rule::Duplicate, format!("{queue} has {count} messages after a restore of {MESSAGES}"));
    }
}

/// Runs a command whose last argument is `path`, and kills it after `timeout`. Returns whether it succeeded.
fn run(endpoint: &Endpoint, words: &[&str], path: &Path, timeout: Duration) -> bool {
    let mut command = Command::new(node::binary());
    command.args(words).arg(path).arg("--data-dir").arg(&endpoint.data_dir);
    let (mut child, started) = (command.stderr(Stdio::piped()).spawn().expect("the binary runs"), Instant::now());
    while child.try_wait().expect("it is a child").is_none() && started.elapsed() < timeout {
        std::thread::sleep(POLL_INTERVAL);
    }
    let _ = child.kill();
    // A fault can leave the restore of an earlier round unfinished. A backup reports that, but has the messages of this round.
    // A backup that reports corrupt messages or unavailable queues can lack them.
    let output = child.wait_with_output().expect("it is a child");
    let omits_messages = String::from_utf8_lossy(&output.stderr).contains("the backup lacks");
    output.status.success() || output.status.code() == Some(EXIT_INCOMPLETE) && !omits_messages
}
