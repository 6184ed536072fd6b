//! Runs the model-based random test against a binary or against running brokers.
//!
//! ```text
//! model [--nodes COUNT] [--partial] [--standby]
//!       [--address HOST:PORT]... [--seed FIRST] [--seeds COUNT] [--seconds LIMIT] [--repeat]
//!       [--timeout SECONDS] [--faults [all|quick|KIND]] [--strict] [--rabbitmq] [--whole-messages]
//!       [--tiny-budget] [--deliver-before-sync] [--keep-going] [--histories DIRECTORY]
//! ```
//!
//! | Option | Meaning |
//! |---|---|
//! | `--nodes` | Starts this many nodes of the binary in `WARRENMQ_BIN`. The default is 1, and a cluster has 3 to 9. |
//! | `--partial` | Keeps three replicas per shard, and adds the faults that move them. More than five nodes imply it. |
//! | `--standby` | Adds a standby to the cluster. |
//! | `--address` | Uses a running node instead, for example RabbitMQ. Repeat the option for each node of a cluster. |
//! | `--seed` | The first seed. The default is random. |
//! | `--seeds`, `--seconds` | The run ends at the first of these limits. The default is 60 seconds. |
//! | `--repeat` | Runs the first seed every time, to reproduce a failure that depends on timing. |
//! | `--timeout` | How long a broker may take to answer or to deliver. The default is 90 seconds. |
//! | `--faults` | Injects process, network, clock and disk faults, and runs the scenarios. Each seed gets new nodes. |
//! | `--faults quick` | Leaves out the slow faults, as CI does. |
//! | `--faults KIND` | Injects one fault of this kind per seed, for example `TornTail`. |
//! | `--strict` | Allows redeliveries in a cluster only after a logged election. Needs an idle machine. |
//! | `--rabbitmq` | Avoids the few sequences that RabbitMQ 4.3 mishandles; `model::Options` lists them. |
//! | `--tiny-budget` | Starts the nodes without memory for message bodies. |
//! | `--deliver-before-sync` | Starts the nodes with `classic_queue.deliver_before_sync`, and permits what that gives up. |
//! | `--whole-messages` | Does not interleave the frames of different messages, which crashes release `41fb3ac`. |
//! | `--keep-going` | Continues after a failing seed, with new nodes. |
//! | `--histories` | Where the histories of failing seeds are written. The default is the temporary directory. |

#![forbid(unsafe_code)]

use std::net::{SocketAddr, ToSocketAddrs};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use warrenmq_tests::model::{self, Brokers, FaultSelection, Options};
use warrenmq_tests::random::fresh_seed;

/// The duration of a run without `--seeds` and `--seconds`.
const DEFAULT_SECONDS: u64 = 60;

#[derive(Default)]
struct Arguments {
    nodes: Option<usize>,
    addresses: Vec<SocketAddr>,
    seed: Option<u64>,
    seeds: Option<u64>,
    seconds: Option<u64>,
    repeat: bool,
    keep_going: bool,
    histories: Option<PathBuf>,
    faults: Option<FaultSelection>,
    options: Options,
}

fn parse(words: impl Iterator<Item = String>) -> Result<Arguments, String> {
    let (mut arguments, mut words) = (Arguments::default(), words.peekable());
    while let Some(option) = words.next() {
        let mut value = || words.next().ok_or_else(|| format!("{option} needs a value"));
        let number = |text: String| text.parse::<u64>().map_err(|_| format!("{option} needs a number, not '{text}'"));
        match option.as_str() {
            "--nodes" => match number(value()?)? {
                count @ (1 | 3..=9) => arguments.nodes = Some(count as usize),
                _ => return Err("--nodes must be 1, or 3 to 9".to_owned()),
            },
            "--address" => {
                let address = value()?.to_socket_addrs().ok().and_then(|mut addresses| addresses.next());
                arguments.addresses.push(address.ok_or("--address needs HOST:PORT")?);
            }
            "--seed" => arguments.seed = Some(number(value()?)?),
            "--seeds" => arguments.seeds = Some(number(value()?)?),
            "--seconds" => arguments.seconds = Some(number(value()?)?),
            "--timeout" => arguments.options.timeout = Duration::from_secs(number(value()?)?),
            "--histories" => arguments.histories = Some(value()?.into()),
            "--partial" => arguments.options.partial = true,
            "--standby" => arguments.options.standby = true,
            "--repeat" => arguments.repeat = true,
            "--rabbitmq" => arguments.options.rabbitmq = true,
            "--tiny-budget" => arguments.options.tiny_budget = true,
            "--deliver-before-sync" => arguments.options.deliver_before_sync = true,
            "--whole-messages" => arguments.options.whole_messages = true,
            "--faults" => {
                let name = words.next_if(|word| !word.starts_with("--"));
                arguments.faults = Some(name.map_or(Ok(FaultSelection::All), |name| name.parse())?);
            }
            "--strict" => arguments.options.strict = true,
            "--keep-going" => arguments.keep_going = true,
            _ => return Err(format!("unknown option '{option}'; tests/examples/model.rs lists the options")),
        }
    }
    if let Some(selection) =
        arguments.faults.filter(|selection| selection.needs_cluster() && arguments.nodes <= Some(1))
    {
        return Err(format!("--faults {selection} needs --nodes 3 or more"));
    }
    arguments.options.partial |= arguments.nodes > Some(5);
    let Options { partial, standby, .. } = arguments.options;
    if partial && arguments.nodes < Some(4) || standby && arguments.nodes < Some(3) {
        return Err("--partial needs --nodes 4 or more, and --standby needs --nodes 3 or more".to_owned());
    }
    if let Some(selection) = arguments.faults.filter(|selection| !selection.suits_replication(partial)) {
        return Err(format!(
            "--faults {selection} {}",
            if partial { "needs full replication" } else { "needs --partial" }
        ));
    }
    Ok(arguments)
}

/// Runs one seed. Returns the brokers for the next seed if it passed.
fn run_seed(arguments: &Arguments, brokers: Option<Brokers>, seed: u64) -> Option<Brokers> {
    let options =
        arguments.faults.map_or(arguments.options, |selection| arguments.options.with_faults(selection, seed));
    let mut brokers =
        brokers.filter(|_| options.faults.is_none()).unwrap_or_else(|| match arguments.addresses.as_slice() {
            [] => Brokers::start(arguments.nodes.unwrap_or(1), options),
            addresses => Brokers::running(addresses.to_vec()),
        });
    let (started, directory) = (Instant::now(), arguments.histories.clone().unwrap_or_else(std::env::temp_dir));
    let Ok(report) = catch_unwind(AssertUnwindSafe(|| model::run(&mut brokers, seed, options))) else {
        let path = directory.join(format!("warrenmq-model-{seed}-{:x}-logs.txt", fresh_seed()));
        match std::fs::write(&path, brokers.logs().join("\n--- next node\n")) {
            Ok(()) => println!("seed {seed}: FAILED, a node did not recover from a fault, logs in {}", path.display()),
            Err(error) => println!("seed {seed}: FAILED, and the logs cannot be written: {error}"),
        }
        return None;
    };
    let history = &report.history;
    if report.violations.is_empty() {
        let (requests, messages, deliveries) =
            (history.requests.len(), history.publishes.len(), history.deliveries.len());
        let (faults, time) = (Vec::from_iter(history.faults.iter().map(|fault| fault.kind)), started.elapsed());
        let size = format!("{requests} requests, {messages} messages, {deliveries} deliveries");
        println!("seed {seed}: ok, {size}, {} claims, faults {faults:?}, {time:.1?}", report.claims);
        return Some(brokers);
    }
    print!("{}", report.summary());
    match report.save(&directory, &brokers) {
        Ok(path) => println!("seed {seed}: FAILED, history in {}", path.display()),
        Err(error) => println!("seed {seed}: FAILED, and the history cannot be written: {error}"),
    }
    None
}

fn main() -> ExitCode {
    let arguments = match parse(std::env::args().skip(1)) {
        Ok(arguments) => arguments,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(2);
        }
    };
    let first = arguments.seed.unwrap_or_else(fresh_seed);
    let seconds = arguments.seconds.or(arguments.seeds.is_none().then_some(DEFAULT_SECONDS));
    println!("first seed: {first}");
    let (started, mut brokers, mut passed, mut failed) = (Instant::now(), None, 0, 0);
    while arguments.seeds.is_none_or(|seeds| passed + failed < seeds)
        && seconds.is_none_or(|seconds| started.elapsed().as_secs() < seconds)
        && (failed == 0 || arguments.keep_going)
    {
        let seed = if arguments.repeat { first } else { first.wrapping_add(passed + failed) };
        // The helpers that control nodes panic when a node has crashed.
        brokers = catch_unwind(AssertUnwindSafe(|| run_seed(&arguments, brokers.take(), seed))).unwrap_or_else(|_| {
            println!("seed {seed}: FAILED, a node crashed or did not start");
            None
        });
        *(if brokers.is_some() { &mut passed } else { &mut failed }) += 1;
    }
    println!("{passed} seeds passed, {failed} failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
