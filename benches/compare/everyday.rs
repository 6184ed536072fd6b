//! The everyday loads, and their cost with clients on the leader and behind a load balancer.

use std::io;
use std::time::Instant;

use serde_json::Value;

use crate::broker::Kind;
use crate::context::{Context, Figures, figure, number};
use crate::floor::Log;
use crate::target::Target;

/// The load of the row `4-MiB`, with its message size and its confirms in flight.
const LARGE: Load = Load::Durable("-f persistent -s 4194304 -c 4 -q 4");
const LARGE_BYTES: usize = 4 << 20;
const LARGE_IN_FLIGHT: usize = 4;

/// The name, the description and the load of each row.
pub(crate) const ROWS: &[(&str, &str, Load)] = &[
    ("batched", "the load of `durable`", Load::Durable("-f persistent -s 1024 -c 1000 -q 1000 -A 100")),
    (
        "single-acks",
        "100 confirms in flight, individual acknowledgements",
        Load::Durable("-f persistent -s 1024 -c 100 -q 250"),
    ),
    (
        "durable-fanout",
        "one publisher with 20 confirms in flight, and 50 queues",
        Load::Durable("-f persistent -s 1024 -c 20 -q 100 --fanout --queues 50"),
    ),
    ("one-confirm", "one confirm in flight", Load::Durable("-f persistent -s 1024 -c 1 -q 10")),
    (
        "50-publishers",
        "50 publishers with one confirm in flight each",
        Load::Durable("-f persistent -s 1024 -c 1 -x 50 -y 10 -q 10"),
    ),
    ("prefetch-1", "eight consumers with prefetch 1", Load::Durable("-f persistent -s 1024 -c 10 -y 8 -q 1 -r 20000")),
    (
        "200-queues",
        "200 queues with 20 messages per second each",
        Load::Durable("-f persistent -s 1024 -c 1 -q 10 --queues 200 -r 20"),
    ),
    ("no-confirm", "1,000 messages per second without confirms", Load::Durable("-s 1024 -r 1000 -q 10")),
    ("no-confirm-early", "no confirms, and delivery before the sync", Load::Early("-s 1024 -r 1000 -q 10")),
    ("rpc", "16 B, one request in flight, direct reply-to", Load::Rpc),
    ("64-KiB", "64 KiB persistent", Load::Durable("-f persistent -s 65536 -c 50 -q 50")),
    ("4-MiB", "4 MiB persistent", LARGE),
];

/// The arguments of the load generator.
#[derive(Clone, Copy)]
pub(crate) enum Load {
    Durable(&'static str),
    /// WarrenMQ delivers before the sync, as the peers' classic queues do in any case. The floor cannot.
    Early(&'static str),
    Rpc,
}

/// The result of one run. An RPC call counts as one message.
struct Outcome {
    per_cpu_second: f64,
    rate: f64,
    p50_us: f64,
    p99_us: f64,
}

impl Load {
    pub(crate) fn arguments(self, context: &Context, broker: &Target, seconds: f64) -> String {
        let durable = context.durable(broker);
        match self {
            Self::Early(load) if broker.kind == Kind::Warren => {
                format!("{load} {durable} --queue-args x-deliver-before-sync=true -z {seconds}")
            }
            Self::Durable(load) | Self::Early(load) => format!("{load} {durable} -z {seconds}"),
            Self::Rpc => format!("rpc -z {seconds}"),
        }
    }

    /// The messages per second in a result of the load generator.
    pub(crate) fn rate(self, json: &Value) -> io::Result<f64> {
        number(json, if matches!(self, Self::Rpc) { "/rate" } else { "/receive_rate" })
    }

    fn run(self, context: &Context, broker: &Target) -> io::Result<Outcome> {
        let json = context.perf(broker, &self.arguments(context, broker, context.sizes.seconds))?;
        Ok(Outcome {
            per_cpu_second: number(&json, "/server/messages_per_cpu_s")?,
            rate: self.rate(&json)?,
            p50_us: number(&json, "/latency_us/p50")?,
            p99_us: number(&json, "/latency_us/p99")?,
        })
    }
}

/// All clients connect to the leader.
pub(crate) fn on_leader(context: &Context, broker: &Target, load: Load) -> io::Result<Figures> {
    let outcome = load.run(context, broker)?;
    Ok(vec![
        figure("messages per CPU second", outcome.per_cpu_second),
        figure("messages per second", outcome.rate),
        figure("delivery p50, µs", outcome.p50_us),
        figure("delivery p99, µs", outcome.p99_us),
    ])
}

/// Clients are spread over the nodes. The rotation starts once at each node, so that even a single client is on the leader in one
/// run of three.
pub(crate) fn balanced(context: &Context, broker: &Target, load: Load) -> io::Result<Figures> {
    let run = |broker: &Target| load.run(context, broker);
    let on_leader = run(broker)?;
    let runs = (0..broker.nodes.len()).map(|from| run(&broker.spread(from))).collect::<io::Result<Vec<_>>>()?;
    let mean = |value: fn(&Outcome) -> f64| runs.iter().map(value).sum::<f64>() / runs.len() as f64;
    let cpu_seconds = mean(|run| 1.0 / run.per_cpu_second);
    Ok(vec![
        figure("messages per CPU second", 1.0 / cpu_seconds),
        figure("CPU time relative to clients on the leader", cpu_seconds * on_leader.per_cpu_second),
        figure("messages per second", mean(|run| run.rate)),
        figure("delivery p50, µs", mean(|run| run.p50_us)),
    ])
}

/// The rate of 4 MiB messages relative to the disk's, which is measured before and after. All nodes share that disk.
pub(crate) fn disk_limit(context: &Context, broker: &Target) -> io::Result<Figures> {
    let before = disk_rate(context)?;
    let rate = LARGE.run(context, broker)?.rate;
    let limit = f64::midpoint(before, disk_rate(context)?) / broker.nodes.len() as f64;
    Ok(vec![
        figure("messages per second", rate),
        figure("the disk's limit, messages per second", limit),
        figure("rate / limit", rate / limit),
    ])
}

/// The 4 MiB messages per second that the disk takes if each sync covers all messages in flight, and nothing is copied.
fn disk_rate(context: &Context) -> io::Result<f64> {
    let directory = tempfile::tempdir_in(&context.parent)?;
    let mut log = Log::create(&directory.path().join("log"))?;
    let (began, mut messages) = (Instant::now(), 0);
    while messages == 0 || began.elapsed().as_secs_f64() < context.sizes.seconds / 2.0 {
        log.append_with(LARGE_IN_FLIGHT * LARGE_BYTES, |_| ())?;
        log.sync()?;
        messages += LARGE_IN_FLIGHT;
    }
    Ok(messages as f64 / began.elapsed().as_secs_f64())
}
