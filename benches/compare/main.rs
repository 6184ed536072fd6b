//! Brokers side by side, on this machine, in the same run: `cargo bench -p warrenmq-benches --bench compare [-- NAME..]`.
//!
//! Absolute rates say more about the machine and what else it does than about a broker; ratios of runs that took turns on
//! it say something. See `benches/README.md`.

mod broker;
mod context;
mod counters;
mod everyday;
mod floor;
mod network;
mod profile;
mod proxy;
mod table;
mod target;
mod workloads;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;

use broker::{Installed, Kind};
use context::{Context, Sizes};
use table::Results;
use target::Target;
use workloads::{Run, Workload};

/// Compares brokers under the same load.
#[derive(Debug, Parser)]
#[command(name = "compare")]
struct Options {
    /// Workloads whose name contains one of these; all without any
    names: Vec<String>,
    /// Brokers whose name contains one of these
    #[arg(long, value_delimiter = ',')]
    brokers: Vec<String>,
    /// Other brokers than WarrenMQ take part only in the workloads whose name contains one of these [default: all]
    #[arg(long, value_delimiter = ',')]
    compare_in: Vec<String>,
    /// Another WarrenMQ binary to compare with, such as the previous release
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Cluster sizes for the runs under load, such as 3,1. Each size gets a table
    #[arg(long, value_delimiter = ',', default_value = "1", value_parser = clap::value_parser!(u8).range(1..=7))]
    nodes: Vec<u8>,
    /// A broker that is already running on this host, leader first. It takes part in the table of its size
    #[arg(long, value_name = "NAME=HOST:PORT@PID,...")]
    running: Vec<Target>,
    #[command(flatten)]
    delays: network::Delays,
    /// Seconds of the workload `tail`; 600 for the full length
    #[arg(long, default_value_t = 20)]
    tail_seconds: u64,
    /// Runs the floor on this port
    #[arg(long, hide = true, requires = "dir")]
    serve_floor: Option<u16>,
    /// The inter-node ports of the floor, leader first
    #[arg(long, hide = true)]
    floor_node: Vec<u16>,
    /// The position of this process among them
    #[arg(long, hide = true, default_value_t = 0)]
    floor_index: usize,
    /// Seconds of each run under load
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Rounds of the runs under load, of which the median is shown
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Messages of the backlog; 5000000 for the full size
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(2..))]
    backlog: u64,
    /// Queues to declare; 100000 for the full size
    #[arg(long, default_value_t = 10_000)]
    queues: u64,
    /// Messages that pass while one is held; 5000000 for the full size
    #[arg(long, default_value_t = 300_000)]
    space: u64,
    /// Type of RabbitMQ's durable queues [default: quorum in a cluster, and the faster classic on one node]
    #[arg(long)]
    rabbit_queue_type: Option<String>,
    /// Where brokers have their data: the disk that is measured [default: the directory for temporary files]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Only say which workloads and brokers there are
    #[arg(long)]
    list: bool,
    /// cargo bench says so
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() -> ExitCode {
    let options = Options::parse();
    if let (Some(port), Some(directory)) = (options.serve_floor, &options.dir) {
        eprintln!(
            "the floor has stopped: {:?}",
            floor::serve(port, directory, &options.floor_node, options.floor_index)
        );
        return ExitCode::FAILURE;
    }
    let Some(binary) = warrenmq() else {
        println!(
            "no warrenmq to compare: build it with `cargo build --release -p warrenmq`, or name one in WARRENMQ_BIN"
        );
        return ExitCode::FAILURE;
    };
    let parent = options.dir.clone().unwrap_or_else(std::env::temp_dir);
    let (mut brokers, missing) = broker::find(&binary, options.baseline.as_deref());
    brokers.retain(|broker| wanted(&options.brokers, broker.name));
    table::machine(&parent);
    for broker in &brokers {
        println!("broker: {}, {}", broker.name, broker.version);
    }
    for broker in &options.running {
        println!("broker: {}, already running on {} node(s)", broker.name, broker.nodes.len());
    }
    for line in &missing {
        println!("not found: {line}");
    }
    let chosen: Vec<_> = workloads::all().filter(|workload| wanted(&options.names, &workload.name)).collect();
    for Workload { name, about, .. } in &chosen {
        println!("workload: {name}: {about}");
    }
    if options.list {
        return ExitCode::SUCCESS;
    }
    let sizes = Sizes {
        seconds: options.seconds,
        rounds: options.rounds.max(1),
        backlog: options.backlog,
        queues: options.queues,
        space: options.space,
        tail_seconds: options.tail_seconds,
        rabbit_queue_type: options.rabbit_queue_type,
        delays: options.delays,
    };
    let context = Context { tool: binary, parent, sizes, compare_in: options.compare_in, commands: Default::default() };
    let mut all = Vec::new();
    for nodes in options.nodes {
        all.extend(run_shared(&context, &brokers, &options.running, nodes.into(), &chosen));
    }
    all.extend(run_whole(&context, &brokers, &chosen));
    println!("\ncommands, each with --uri, --server-pid and --json:");
    for command in context.commands.borrow().iter() {
        println!("  {command}");
    }
    let failed = all.iter().flat_map(|results| &results.rounds).flatten().any(Result::is_err);
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Runs the workloads that share brokers of one size, and prints their table. The rounds are interleaved, so that other load on the
/// machine affects all brokers alike.
fn run_shared(
    context: &Context,
    installed: &[Installed],
    running: &[Target],
    nodes: usize,
    chosen: &[Workload],
) -> Vec<Results> {
    let chosen: Vec<_> = chosen.iter().filter(|workload| workload.run.suits(nodes)).collect();
    if chosen.is_empty() {
        return Vec::new();
    }
    let start = |broker: &Installed| broker.start_cluster(&context.parent, &vec![String::new(); nodes], Duration::ZERO);
    let installed = installed.iter().filter(|broker| nodes == 1 || broker.can_cluster());
    let started: Vec<_> = installed.map(|broker| (broker.name, start(broker))).collect();
    let own = started.iter().map(|(name, broker)| (*name, broker.as_ref().map(|broker| broker.target())));
    let running = running.iter().filter(|broker| broker.nodes.len() == nodes);
    let (names, brokers): (Vec<_>, Vec<_>) = own.chain(running.map(|it| (it.name.as_str(), Ok(it.clone())))).unzip();
    let mut all = Vec::new();
    for Workload { name, run, .. } in chosen {
        eprintln!("{name} on {nodes} node(s) ...");
        let mut rounds = vec![Vec::new(); brokers.len()];
        for _ in 0..context.sizes.rounds {
            // A node whose disk stalled in the previous run has transferred its leaderships.
            for ((_, broker), results) in started.iter().zip(&mut rounds) {
                let error = broker.as_ref().ok().and_then(|broker| broker.wait_until_balanced().err());
                results.extend(error.map(|error| Err(error.to_string())));
            }
            for (broker, results) in brokers.iter().zip(&mut rounds) {
                results.extend(match broker {
                    Ok(broker) if !takes_part(context, broker.kind, name) => None,
                    Ok(broker) => run.round(context, broker).map(|result| result.map_err(|error| error.to_string())),
                    Err(error) => Some(Err(error.to_string())),
                });
            }
        }
        all.push(Results { name: name.clone(), rounds });
    }
    table::table(&format!("{nodes} node(s)"), &names, &all);
    all
}

/// Runs the workloads that start their own brokers, and prints their table.
fn run_whole(context: &Context, brokers: &[Installed], chosen: &[Workload]) -> Vec<Results> {
    let mut all = Vec::new();
    for Workload { name, run, .. } in chosen {
        let Run::Whole(work) = run else { continue };
        eprintln!("{name} ...");
        let once = |broker: &Installed| match broker.kind {
            Kind::Floor if name != "tail" => Vec::new(),
            kind if !takes_part(context, kind, name) => Vec::new(),
            _ => vec![work(context, broker).map_err(|error| error.to_string())],
        };
        all.push(Results { name: name.clone(), rounds: brokers.iter().map(once).collect() });
    }
    if !all.is_empty() {
        table::table("New brokers for each workload", &brokers.iter().map(|it| it.name).collect::<Vec<_>>(), &all);
    }
    all
}

fn takes_part(context: &Context, kind: Kind, workload: &str) -> bool {
    kind == Kind::Warren || wanted(&context.compare_in, workload)
}

fn wanted(names: &[String], name: &str) -> bool {
    names.is_empty() || names.iter().any(|part| name.to_lowercase().contains(&part.to_lowercase()))
}

/// The release binary in the target directory, or the one that `WARRENMQ_BIN` names.
fn warrenmq() -> Option<PathBuf> {
    if let Some(path) = std::env::var_os("WARRENMQ_BIN") {
        return Some(path.into());
    }
    let target = std::env::var_os("CARGO_TARGET_DIR")
        .map_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../target"), PathBuf::from);
    Some(target.join("release/warrenmq")).filter(|path| path.is_file())
}
