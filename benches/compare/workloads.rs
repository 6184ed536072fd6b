//! The workloads. Those under load share a broker and are run in turns; the others each start their own.

use std::io::{self, BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::broker::{Installed, Kind};
use crate::context::{Context, Figures, bare_sync_us, bare_sync_us_while, disk_bytes, figure, number, peak_disk_bytes};
use crate::everyday::{self, Load, ROWS};
use crate::target::Target;
use crate::{network, profile};

/// Bytes of a body in the workloads about the disk.
const BODY_BYTES: usize = 1024;
/// WarrenMQ's memory for bodies when the backlog is deep.
const SMALL_BUDGET: &str = "body_budget.absolute = 64MB\n";
/// How long a broker is given to clear up before its directory is measured again.
const REST: Duration = Duration::from_secs(3);
/// How long a broker may take from its start to the first delivery.
const FIRST_DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Confirms, prefetch and acknowledgements as in most of the workloads.
const STEADY: &str = "-c 1000 -f persistent -q 1000 -A 100";

/// A workload on a running broker.
pub(crate) type Steady = fn(&Context, &Target) -> io::Result<Figures>;
/// A workload that starts its broker.
pub(crate) type Whole = fn(&Context, &Installed) -> io::Result<Figures>;

/// A measurement of an everyday load.
type View = fn(&Context, &Target, Load) -> io::Result<Figures>;

/// How a workload is run.
#[derive(Clone, Copy)]
pub(crate) enum Run {
    /// In interleaved rounds, on brokers that keep running.
    Steady(Steady),
    /// Like `Steady`, and the floor takes part.
    WithFloor(Steady),
    /// Like `WithFloor`, on clusters of at least this size.
    Everyday(View, Load, usize),
    /// Once for each broker.
    Whole(Whole),
}

impl Run {
    /// Runs one round. Returns `None` if the workload does not apply to this running broker.
    pub(crate) fn round(self, context: &Context, broker: &Target) -> Option<io::Result<Figures>> {
        match self {
            Self::Steady(_) | Self::Everyday(_, Load::Early(_), _) if broker.kind == Kind::Floor => None,
            Self::Steady(work) | Self::WithFloor(work) => Some(work(context, broker)),
            Self::Everyday(view, load, _) => Some(view(context, broker, load)),
            Self::Whole(_) => None,
        }
    }

    /// Whether the workload runs on shared brokers with this many nodes.
    pub(crate) fn suits(self, nodes: usize) -> bool {
        match self {
            Self::Steady(_) | Self::WithFloor(_) => true,
            Self::Everyday(.., least) => nodes >= least,
            Self::Whole(_) => false,
        }
    }
}

pub(crate) struct Workload {
    pub(crate) name: String,
    pub(crate) about: String,
    pub(crate) run: Run,
}

/// Each view of each everyday load, and then the other workloads.
pub(crate) fn all() -> impl Iterator<Item = Workload> {
    let everyday = VIEWS.iter().flat_map(|&(prefix, suffix, view, nodes)| {
        ROWS.iter().map(move |&(name, about, load)| Workload {
            name: format!("{prefix}-{name}"),
            about: format!("{about}{suffix}"),
            run: Run::Everyday(view, load, nodes),
        })
    });
    everyday.chain(OTHERS.iter().map(|&(name, about, run)| Workload { name: name.into(), about: about.into(), run }))
}

/// The prefix of the name, the suffix of the description, the measurement, and the smallest cluster.
const VIEWS: &[(&str, &str, View, usize)] = &[
    ("everyday", "", everyday::on_leader, 1),
    ("balanced", "; clients on all nodes", everyday::balanced, 2),
    ("profile-leader", "; kernel events and threads", profile::on_leader, 1),
    ("profile-spread", "; kernel events and threads, clients on all nodes", profile::balanced, 2),
];

/// The name, the description, and how the workload is run.
const OTHERS: &[(&str, &str, Run)] = &[
    ("disk-limit", "4 MiB persistent, relative to what the disk can sync", Run::WithFloor(everyday::disk_limit)),
    ("durable", "1 KiB persistent, 1,000 confirms open, ack of every 100", Run::Steady(durable)),
    (
        "one-in-flight",
        "1 KiB persistent, one publish open, against a bare fdatasync",
        Run::Steady(|c, b| latency(c, b, "-c 1 -A 100", Duration::ZERO)),
    ),
    (
        "paced",
        "1 KiB persistent, 1,000 a second, each acknowledged, against a bare fdatasync at that pace",
        Run::Steady(|c, b| latency(c, b, "-r 1000 -c 1000 -A 1", Duration::from_millis(1))),
    ),
    (
        "queues-100",
        "100 durable queues, 1 KiB persistent, 100 confirms open, ack of every 10",
        Run::Steady(hundred_queues),
    ),
    ("transient-16", "16 B transient, auto-ack", Run::Steady(|c, b| transient(c, b, 16))),
    ("transient-1k", "1 KiB transient, auto-ack", Run::Steady(|c, b| transient(c, b, 1024))),
    ("fanout-600", "16 B to 600 transient queues by one fanout exchange", Run::Steady(fanout)),
    ("amqp10", "the load of `durable` over AMQP 1.0, relative to AMQP 0-9-1", Run::Steady(amqp10)),
    ("connections", "4 clients that connect, open a channel and close both, again and again", Run::Steady(connections)),
    ("idle", "start; 5,000 connections with a channel that do nothing", Run::Whole(idle)),
    ("backlog", "1 KiB persistent, nobody consumes; SIGKILL; drain", Run::Whole(backlog)),
    ("queues", "durable queues declared by 10 connections; SIGKILL", Run::Whole(queues)),
    (
        "slow-sync",
        "20 publishers with 100 confirms open each, while every fdatasync takes 2 ms longer",
        Run::Whole(slow_sync),
    ),
    ("slow-paced", "1,000 messages per second, while every fdatasync takes 2 ms longer", Run::Whole(slow_paced)),
    (
        "network-confirm",
        "one confirm in flight on three nodes with network and disk delays",
        Run::Whole(network::confirm),
    ),
    ("network-batched", "batched throughput on three nodes with a long round trip", Run::Whole(network::batched)),
    ("tail", "1,000 messages per second for a long time, beside a bare fdatasync", Run::Whole(tail)),
    ("space", "one message stays unacknowledged while others pass", Run::Whole(space)),
];

fn durable(context: &Context, broker: &Target) -> io::Result<Figures> {
    let seconds = context.sizes.seconds;
    let durable = context.durable(broker);
    let json = context.perf(broker, &format!("-z {seconds} -s {BODY_BYTES} {STEADY} {durable}"))?;
    Ok(vec![
        figure("messages per CPU second", number(&json, "/server/messages_per_cpu_s")?),
        figure("messages per second", number(&json, "/receive_rate")?),
        figure("confirm p99, µs", number(&json, "/confirm_us/p99")?),
        figure("bytes written per payload byte", number(&json, "/server/written_per_payload_byte")?),
    ])
}

fn latency(context: &Context, broker: &Target, load: &str, pace: Duration) -> io::Result<Figures> {
    // Before and after: a disk that others use, too, is not the same from second to second.
    let mut bare = bare_sync_us(&context.parent, BODY_BYTES, pace)?;
    let (seconds, durable) = (context.sizes.seconds, context.durable(broker));
    let json = context.perf(broker, &format!("-z {seconds} -s {BODY_BYTES} {load} -f persistent -q 1000 {durable}"))?;
    bare.extend(bare_sync_us(&context.parent, BODY_BYTES, pace)?);
    bare.sort_by(f64::total_cmp);
    let (bare_p50, bare_p99) = (bare[bare.len() / 2], bare[bare.len() * 99 / 100]);
    let (p50, p99) = (number(&json, "/confirm_us/p50")?, number(&json, "/confirm_us/p99")?);
    Ok(vec![
        figure("confirm p50, µs", p50),
        figure("confirm p99, µs", p99),
        figure("bare fdatasync p50, µs", bare_p50),
        figure("bare fdatasync p99, µs", bare_p99),
        figure("confirm p50 / bare p50", p50 / bare_p50),
        figure("confirm p99 / bare p99", p99 / bare_p99),
        figure("messages per CPU second", number(&json, "/server/messages_per_cpu_s")?),
    ])
}

fn amqp10(context: &Context, broker: &Target) -> io::Result<Figures> {
    if broker.kind == Kind::Lavin {
        return Ok(Vec::new());
    }
    let load = format!("-z {} -s {BODY_BYTES} {STEADY} {}", context.sizes.seconds, context.durable(broker));
    let per_cpu = |load: &str| number(&context.perf(broker, load)?, "/server/messages_per_cpu_s");
    let (amqp091, amqp10) = (per_cpu(&load)?, per_cpu(&format!("{load} --protocol amqp10"))?);
    Ok(vec![figure("messages per CPU second", amqp10), figure("relative to AMQP 0-9-1", amqp10 / amqp091)])
}

fn hundred_queues(context: &Context, broker: &Target) -> io::Result<Figures> {
    let (seconds, durable) = (context.sizes.seconds, context.durable(broker));
    let load = format!("-z {seconds} --queues 100 -s {BODY_BYTES} -c 100 -f persistent -q 100 -A 10 {durable}");
    let json = context.perf(broker, &load)?;
    Ok(vec![
        figure("messages per CPU second", number(&json, "/server/messages_per_cpu_s")?),
        figure("messages per second", number(&json, "/receive_rate")?),
    ])
}

fn transient(context: &Context, broker: &Target, size: usize) -> io::Result<Figures> {
    let seconds = context.sizes.seconds;
    let json = context.perf(broker, &format!("-z {seconds} -s {size} --autoack --drain-timeout 30"))?;
    Ok(vec![
        figure("messages per CPU second", number(&json, "/server/messages_per_cpu_s")?),
        figure("messages per second", number(&json, "/receive_rate")?),
    ])
}

fn fanout(context: &Context, broker: &Target) -> io::Result<Figures> {
    let seconds = context.sizes.seconds;
    let json =
        context.perf(broker, &format!("-z {seconds} --fanout --queues 600 --autoack -c 100 --drain-timeout 30"))?;
    Ok(vec![
        figure("deliveries per CPU second", number(&json, "/server/messages_per_cpu_s")?),
        figure("deliveries per second", number(&json, "/receive_rate")?),
    ])
}

fn connections(context: &Context, broker: &Target) -> io::Result<Figures> {
    let json = context.perf(broker, &format!("churn -x 4 -z {}", context.sizes.seconds))?;
    Ok(vec![
        figure("connections per CPU second", number(&json, "/server/messages_per_cpu_s")?),
        figure("connections per second", number(&json, "/rate")?),
    ])
}

fn idle(context: &Context, installed: &Installed) -> io::Result<Figures> {
    let began = Instant::now();
    let broker = installed.start(&context.parent, "")?;
    let start_s = began.elapsed().as_secs_f64();
    let json = context.perf(&broker.target(), "idle --connections 5000 -z 1")?;
    Ok(vec![
        figure("start to first accepted connection, s", start_s),
        figure("memory then, MiB", number(&json, "/server/rss_before_bytes")? / f64::from(1 << 20)),
        figure("memory per connection, KiB", number(&json, "/rss_bytes_per_connection")? / 1024.0),
    ])
}

fn backlog(context: &Context, installed: &Installed) -> io::Result<Figures> {
    let mut broker = installed.start(&context.parent, SMALL_BUDGET)?;
    let (messages, durable) = (context.sizes.backlog, context.durable(&broker.target()));
    let load = format!("-u q -y 0 -C {messages} -s {BODY_BYTES} -c 1000 -f persistent --run-id 1 {durable}");
    let filled = context.perf(&broker.target(), &load)?;
    broker.kill();
    let began = Instant::now();
    broker.launch()?;
    first_delivery(context, &broker.target(), began)?;
    let first_s = began.elapsed().as_secs_f64();
    let rest = messages - 1;
    let drained = context
        .perf(&broker.target(), &format!("-x 0 -u q -p -q 1000 -A 100 -D {rest} --run-id 1 --drain-timeout 30"))?;
    let distinct = number(&drained, "/distinct")?;
    if distinct != rest as f64 {
        return Err(io::Error::other(format!("of {messages} confirmed messages {} came back", distinct + 1.0)));
    }
    let mib = |path: &str| number(&filled, path).map(|bytes| bytes / f64::from(1 << 20));
    let (first, last) = (number(&filled, "/publish_rate_first_tenth")?, number(&filled, "/publish_rate_last_tenth")?);
    Ok(vec![
        figure("publishes per second", number(&filled, "/publish_rate")?),
        figure("rate of the last tenth / first tenth", last / first),
        figure("memory at most, MiB", mib("/server/rss_peak_bytes")?),
        figure("bytes written per payload byte", number(&filled, "/server/written_per_payload_byte")?),
        figure("start to first delivery, s", first_s),
        figure("drained messages per second", number(&drained, "/receive_rate")?),
    ])
}

/// Waits until a message was delivered and acknowledged. While a broker recovers, it may listen and yet refuse.
fn first_delivery(context: &Context, broker: &Target, began: Instant) -> io::Result<()> {
    loop {
        match context.perf(broker, "-x 0 -u q -p -q 1 -D 1 --run-id 1") {
            Ok(json) if number(&json, "/received")? == 1.0 => return Ok(()),
            Ok(_) => {}
            Err(error) if began.elapsed() > FIRST_DELIVERY_TIMEOUT => return Err(error),
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

fn queues(context: &Context, installed: &Installed) -> io::Result<Figures> {
    let mut broker = installed.start(&context.parent, "")?;
    let count = context.sizes.queues;
    // One replicated group per queue is not what anybody does with so many: classic queues, on RabbitMQ.
    let declared = context.perf(&broker.target(), &format!("queue-churn --queues {count} -x 10 --durable --keep"))?;
    broker.kill();
    let began = Instant::now();
    broker.launch()?;
    loop {
        match context.perf(&broker.target(), "queue-churn --queues 1 --durable --keep") {
            Ok(_) => break,
            Err(error) if began.elapsed() > FIRST_DELIVERY_TIMEOUT => return Err(error),
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
    let ready_s = began.elapsed().as_secs_f64();
    let mib = |path: &str| number(&declared, path).map(|bytes| bytes / f64::from(1 << 20));
    Ok(vec![
        figure("declares per second", number(&declared, "/declare/rate")?),
        figure("memory, MiB", mib("/server/rss_bytes")?),
        figure("start to first declare-ok, s", ready_s),
    ])
}

/// Ends the consumer that holds a message.
struct Holder(Child);

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Others have no way to be slowed down.
fn slow_sync(context: &Context, installed: &Installed) -> io::Result<Figures> {
    if installed.kind != Kind::Warren {
        return Ok(Vec::new());
    }
    let broker = installed.start(&context.parent, "message_log.sync_delay = 2\n")?;
    let (seconds, durable) = (context.sizes.seconds, context.durable(&broker.target()));
    let load = format!("-z {seconds} -x 20 -s {BODY_BYTES} -c 100 -f persistent -q 1000 -A 100 {durable}");
    let json = context.perf(&broker.target(), &load)?;
    Ok(vec![
        figure("messages per second", number(&json, "/receive_rate")?),
        figure("confirm p50, µs", number(&json, "/confirm_us/p50")?),
    ])
}

/// The latency in units of one sync, which is the confirm latency of a lone publisher.
fn slow_paced(context: &Context, installed: &Installed) -> io::Result<Figures> {
    if installed.kind != Kind::Warren {
        return Ok(Vec::new());
    }
    let broker = installed.start(&context.parent, "message_log.sync_delay = 2\n")?;
    let load = format!("-z {} -s {BODY_BYTES} -f persistent --durable", context.sizes.seconds);
    let sync_us = number(&context.perf(&broker.target(), &format!("{load} -c 1 -y 0"))?, "/confirm_us/p50")?;
    let delivery_us = number(&context.perf(&broker.target(), &format!("{load} -r 1000 -q 10"))?, "/latency_us/p50")?;
    Ok(vec![
        figure("one sync, µs", sync_us),
        figure("delivery p50, µs", delivery_us),
        figure("delivery p50 / one sync", delivery_us / sync_us),
    ])
}

/// The probe syncs a file of its own during the whole run, so it shows the stalls of the disk.
fn tail(context: &Context, installed: &Installed) -> io::Result<Figures> {
    // Not a multiple of the load's interval, so that the two do not stay in step.
    const PROBE_INTERVAL: Duration = Duration::from_micros(2300);
    let broker = installed.start(&context.parent, "")?;
    let (seconds, durable) = (context.sizes.tail_seconds, context.durable(&broker.target()));
    let (is_running, directory) = (AtomicBool::new(true), broker.directory());
    let (json, probe) = std::thread::scope(|scope| {
        let probe =
            scope.spawn(|| bare_sync_us_while(directory, BODY_BYTES, PROBE_INTERVAL, |_| is_running.load(Relaxed)));
        let json = context
            .perf(&broker.target(), &format!("-z {seconds} -s {BODY_BYTES} -f persistent -r 1000 -q 10 {durable}"));
        is_running.store(false, Relaxed);
        (json, probe.join())
    });
    let (json, mut bare) = (json?, probe.map_err(|_| io::Error::other("the probe panicked"))??);
    bare.sort_by(f64::total_cmp);
    let mut figures = Vec::new();
    for (name, key, permille) in
        [("p50", "p50", 500), ("p99", "p99", 990), ("p99.9", "p999", 999), ("maximum", "max", 1000)]
    {
        figures.push(figure(&format!("delivery {name}, µs"), number(&json, &format!("/latency_us/{key}"))?));
        figures.push(figure(&format!("bare fdatasync {name}, µs"), bare[(bare.len() - 1) * permille / 1000]));
    }
    figures.push(figure("delivery p99.9 / bare p50", number(&json, "/latency_us/p999")? / bare[bare.len() / 2]));
    Ok(figures)
}

fn space(context: &Context, installed: &Installed) -> io::Result<Figures> {
    let broker = installed.start(&context.parent, SMALL_BUDGET)?;
    let (messages, durable) = (context.sizes.space, context.durable(&broker.target()));
    context.perf(&broker.target(), &format!("-u q -y 0 -C 1 -s {BODY_BYTES} -c 1 -f persistent {durable}"))?;
    let _holder = hold(context, &broker.target())?;
    let load = format!("-u q -p -C {messages} -s {BODY_BYTES} {STEADY}");
    let (peak, passed) = peak_disk_bytes(broker.directory(), || context.perf(&broker.target(), &load));
    passed?;
    // Not a measured time: what is asked is whether space comes back at all, soon.
    std::thread::sleep(REST);
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    Ok(vec![
        figure("disk at most, MiB", mib(peak)),
        figure("disk afterwards, MiB", mib(disk_bytes(broker.directory()))),
    ])
}

/// A consumer that takes one message and keeps it; answers when it has it.
fn hold(context: &Context, broker: &Target) -> io::Result<Holder> {
    let arguments = "-x 0 -u q -p -q 1 --hold -z 3600 --drain-timeout 3600 -i 0.05";
    let arguments: Vec<String> = arguments.split(' ').map(str::to_owned).collect();
    let mut child = context.tool(broker, &arguments).stderr(Stdio::piped()).spawn()?;
    let progress = child.stderr.take().ok_or_else(|| io::Error::other("no pipe"))?;
    let holder = Holder(child);
    let mut lines = BufReader::new(progress).lines();
    // Each line of progress says how many were received since the last.
    while let Some(line) = lines.next().transpose()? {
        let received = line.split_once("received").map_or("", |(_, rest)| rest.trim_start());
        if received.starts_with(|digit: char| matches!(digit, '1'..='9')) {
            // Its lines must go somewhere, or it would wait for room in the pipe.
            std::thread::spawn(move || lines.for_each(drop));
            return Ok(holder);
        }
    }
    Err(io::Error::other("the consumer that was to hold a message ended"))
}
