//! Kernel events per message on each node, and each thread's share of the node's CPU time.
//!
//! Counting system calls costs CPU time, so these runs are separate from those that compare brokers.

use std::collections::HashMap;
use std::io::{self, Read as _};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::broker::Kind;
use crate::context::{Context, Figures, figure};
use crate::counters::{Counter, Counts};
use crate::everyday::Load;
use crate::target::Target;

/// The load runs for this fraction of the counted time before and after it, so that connecting and declaring are not counted.
const MARGIN: f64 = 0.2;
/// Threads with a smaller percentage of their node's CPU time are not listed.
const MIN_THREAD_PERCENT: f64 = 2.0;

/// All clients connect to the leader.
pub(crate) fn on_leader(context: &Context, broker: &Target, load: Load) -> io::Result<Figures> {
    let (rate, mut nodes) = count(context, broker, load)?;
    // The followers can swap roles between rounds, so they are numbered by their CPU time.
    nodes[1..].sort_by(|a, b| b.cpu_us().total_cmp(&a.cpu_us()));
    let mut figures = Vec::new();
    for (index, counts) in nodes.iter().enumerate() {
        let node = if index == 0 { "leader".to_owned() } else { format!("follower {index}") };
        for (name, count) in [("CPU µs", counts.cpu_us())].into_iter().chain(counts.events.clone()) {
            figures.push(figure(&format!("{node}: {name} per message"), count / (rate * counts.seconds)));
        }
        if broker.kind == Kind::Warren {
            figures.extend(thread_shares(&node, counts));
        }
    }
    let shares = nodes.iter().flat_map(|node| node.threads.values().map(|(_, us)| us / 1e6 / node.seconds));
    figures.push(figure("messages per second", rate));
    figures.push(figure("messages per CPU second of the busiest thread", rate / shares.fold(0.0, f64::max)));
    Ok(figures)
}

/// Clients are spread over the nodes. A single consumer and a single publisher are on different followers.
pub(crate) fn balanced(context: &Context, broker: &Target, load: Load) -> io::Result<Figures> {
    on_leader(context, &broker.spread(1), load)
}

/// Returns the messages per second of one run, and each node's counts for the middle of that run.
fn count(context: &Context, broker: &Target, load: Load) -> io::Result<(f64, Vec<Counts>)> {
    let mut counters: Vec<_> =
        broker.nodes.iter().map(|(_, pid)| Counter::new(*pid, &broker.inter_node_ports)).collect();
    let (seconds, margin) = (context.sizes.seconds, context.sizes.seconds * MARGIN);
    let json =
        context.perf_while(broker, &load.arguments(context, broker, seconds + 2.0 * margin), margin, |progress| {
            match load {
                // This mode reports no progress, and has only three connections to open.
                Load::Rpc => sleep(Duration::from_secs_f64(margin)),
                _ => _ = progress.read_exact(&mut [0]),
            }
            let end = Instant::now() + Duration::from_secs_f64(seconds);
            counters.iter_mut().for_each(Counter::start);
            sleep(end.saturating_duration_since(Instant::now()));
            counters.iter_mut().for_each(Counter::stop);
        });
    let counts = counters.into_iter().map(Counter::finish).collect();
    Ok((load.rate(&json?)?, counts))
}

/// Threads of the same name are numbered by their CPU time.
fn thread_shares(node: &str, counts: &Counts) -> Figures {
    let mut threads: Vec<_> = counts.threads.values().collect();
    threads.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    let mut numbers: HashMap<&str, u32> = HashMap::new();
    let shares = threads.into_iter().map(|(name, time)| {
        let number = numbers.entry(name).and_modify(|number| *number += 1).or_insert(1);
        figure(&format!("{node}: thread {name} {number}, % of CPU time"), 100.0 * time / counts.cpu_us())
    });
    shares.filter(|share| share.value >= MIN_THREAD_PERCENT).collect()
}
