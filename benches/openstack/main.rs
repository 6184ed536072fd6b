//! An OpenStack region on a broker that runs: `cargo bench -p warrenmq-benches --bench openstack -- --uri URI,URI,URI`.
//!
//! Agents have the queues and habits of oslo.messaging's driver with quorum queues for everything: three connections each (one
//! listens, one takes answers, one publishes), an acknowledgement before the work, publishes that are tried until they are
//! confirmed, a second from a lost connection to the next. Controllers call them, fan out to all, and take their reports.

mod client;
mod link;
mod region;

use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use clap::Parser;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Interval, interval, sleep, timeout};

use link::{ALL_AGENTS, Purpose, Sending, TIMEOUT, keep, publish};
use region::Region;

/// Who calls the agents and fans out to them.
const CONTROLLERS: usize = 3;
/// Connections of an agent, and of a controller.
const CONNECTIONS: usize = 3;
/// How often it is looked whether what is waited for is there.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// An OpenStack region on a broker.
#[derive(Debug, Parser)]
#[command(name = "openstack")]
struct Options {
    /// Nodes of the broker, as amqp://USER:PASSWORD@HOST:PORT/VHOST; connections spread over them
    #[arg(long, value_delimiter = ',', default_value = "amqp://guest:guest@127.0.0.1:5672/%2f")]
    uri: Vec<perf::Uri>,
    /// Agents with three connections and three queues each
    #[arg(long, default_value_t = 600)]
    agents: usize,
    /// Fan-outs to all agents, per second
    #[arg(long, default_value_t = 5.0)]
    fanouts: f64,
    /// Calls to single agents, per second
    #[arg(long, default_value_t = 20.0)]
    calls: f64,
    /// Seconds between two reports of an agent
    #[arg(long, default_value_t = 10.0)]
    report_every: f64,
    /// Bytes of a message
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// Seconds of load
    #[arg(long, default_value_t = 30.0)]
    seconds: f64,
    /// A command for the shell to run under load, which breaks something
    #[arg(long)]
    run: Option<String>,
    /// When to run it, in seconds
    #[arg(long, default_value_t = 10.0)]
    at: f64,
    /// cargo bench says so
    #[arg(long, hide = true)]
    bench: bool,
}

/// An agent or a controller: where it publishes, and where it gets answers.
struct Member {
    sending: Sending,
    answers: String,
}

/// What became of the load of one member.
#[derive(Default)]
struct Done {
    /// Microseconds from a call to its answer.
    call_us: Vec<u64>,
    failed_calls: usize,
    fanouts: Vec<u64>,
    reports: Vec<u64>,
    /// Reports and fan-outs that were not confirmed in time.
    unconfirmed: usize,
}

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    let region = Arc::new(Region::new(options.uri.clone(), options.agents, options.size));
    let members: Vec<Member> = (0..options.agents + CONTROLLERS).map(|number| member(&region, number)).collect();
    let connections = members.len() * CONNECTIONS;
    let began = Instant::now();
    if timeout(TIMEOUT, all_up(&region, connections)).await.is_err() {
        let up = region.up.load(Relaxed);
        println!("{up} of {connections} connections are up after {} s", TIMEOUT.as_secs());
        return ExitCode::FAILURE;
    }
    let agents = options.agents;
    println!("{agents} agents, {connections} connections, all up after {:.1} s", began.elapsed().as_secs_f64());

    let options = Arc::new(options);
    let mut load = JoinSet::new();
    for (number, member) in members.into_iter().enumerate() {
        let (region, options) = (Arc::clone(&region), Arc::clone(&options));
        if number < agents {
            load.spawn(report(region, options, member, number));
        } else {
            let member = Arc::new(member);
            load.spawn(fan_out(Arc::clone(&region), Arc::clone(&options), Arc::clone(&member)));
            load.spawn(call(region, options, member));
        }
    }
    if let Some(command) = &options.run {
        sleep(Duration::from_secs_f64(options.at)).await;
        break_something(&region, command, connections).await;
    }
    let mut all = Done::default();
    while let Some(done) = load.join_next().await {
        let done = done.expect("the load does not panic");
        all.call_us.extend(done.call_us);
        all.failed_calls += done.failed_calls;
        all.fanouts.extend(done.fanouts);
        all.reports.extend(done.reports);
        all.unconfirmed += done.unconfirmed;
    }
    let arrived = async {
        while region.missing_fanouts(&all.fanouts) + region.missing_reports(&all.reports) > 0 {
            sleep(LOOK_EVERY).await;
        }
    };
    // What has not come by then is counted as missing.
    let _ = timeout(TIMEOUT, arrived).await;
    if tell(&region, &options, all) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Starts the connections of an agent or a controller.
fn member(region: &Arc<Region>, number: usize) -> Member {
    let (lent, sending) = watch::channel(None);
    let answers = format!("reply_{number}");
    let listening = if number < region.agents() {
        vec![
            ("agent".to_owned(), Purpose::Call),
            (format!("agent.host-{number}"), Purpose::Call),
            (format!("agent_fanout_{number}"), Purpose::Fanout(number)),
        ]
    } else {
        vec![("reports".to_owned(), Purpose::Report)]
    };
    let consuming = [listening, vec![(answers.clone(), Purpose::Answer)]];
    for (place, queues) in consuming.into_iter().enumerate() {
        let nobody = watch::channel(None).0;
        tokio::spawn(keep(Arc::clone(region), number + place, queues, nobody, sending.clone()));
    }
    tokio::spawn(keep(Arc::clone(region), number + 2, Vec::new(), lent, sending.clone()));
    Member { sending, answers }
}

async fn all_up(region: &Region, connections: usize) {
    while region.up.load(Relaxed) < connections {
        sleep(LOOK_EVERY).await;
    }
}

/// Runs a command, and says how long it took until all that were cut off were back.
async fn break_something(region: &Region, command: &str, connections: usize) {
    let (began, lost) = (Instant::now(), region.lost.load(Relaxed));
    let status = Command::new("sh").args(["-c", command]).status();
    println!("{command}: {}", status.map_or_else(|error| error.to_string(), |status| status.to_string()));
    // A connection that is cut is noticed within some milliseconds.
    sleep(Duration::from_millis(500)).await;
    let back = timeout(TIMEOUT, all_up(region, connections)).await.is_ok();
    let (lost, seconds) = (region.lost.load(Relaxed) - lost, began.elapsed().as_secs_f64());
    println!("{lost} connections lost, {} after {seconds:.1} s", if back { "all back" } else { "not all back" });
}

/// When it is time for the next message of somebody.
struct Beat {
    ticks: Interval,
    end: Instant,
}

impl Beat {
    /// Each of these seconds.
    fn every(seconds: f64, options: &Options) -> Self {
        let end = Instant::now() + Duration::from_secs_f64(options.seconds);
        Self { ticks: interval(Duration::from_secs_f64(seconds)), end }
    }

    /// Waits for the next one. `false` if the load is over.
    async fn next(&mut self) -> bool {
        self.ticks.tick().await;
        Instant::now() < self.end
    }
}

async fn report(region: Arc<Region>, options: Arc<Options>, agent: Member, number: usize) -> Done {
    let mut done = Done::default();
    // Not all at the same time.
    sleep(Duration::from_secs_f64(options.report_every * number as f64 / options.agents as f64)).await;
    let mut beat = Beat::every(options.report_every, &options);
    while beat.next().await {
        let stamp = region.stamp();
        match publish(&region, agent.sending.clone(), "", "reports", stamp, None).await {
            true => done.reports.push(stamp.number),
            false => done.unconfirmed += 1,
        }
    }
    done
}

async fn fan_out(region: Arc<Region>, options: Arc<Options>, controller: Arc<Member>) -> Done {
    let mut done = Done::default();
    let mut beat = Beat::every(CONTROLLERS as f64 / options.fanouts, &options);
    while beat.next().await {
        let stamp = region.stamp();
        match publish(&region, controller.sending.clone(), ALL_AGENTS, "", stamp, None).await {
            true => done.fanouts.push(stamp.number),
            false => done.unconfirmed += 1,
        }
    }
    done
}

async fn call(region: Arc<Region>, options: Arc<Options>, controller: Arc<Member>) -> Done {
    let mut calls = JoinSet::new();
    let mut beat = Beat::every(CONTROLLERS as f64 / options.calls, &options);
    while beat.next().await {
        let (region, controller) = (Arc::clone(&region), Arc::clone(&controller));
        calls.spawn(async move {
            let (began, stamp) = (Instant::now(), region.stamp());
            let answer = region.call(stamp);
            // Some agent, and another one each time.
            let agent = format!("agent.host-{}", stamp.number * 7919 % region.agents() as u64);
            publish(&region, controller.sending.clone(), "", &agent, stamp, Some(&controller.answers)).await;
            let answered = timeout(TIMEOUT, answer).await;
            matches!(answered, Ok(Ok(()))).then(|| began.elapsed().as_micros() as u64)
        });
    }
    let results = calls.join_all().await;
    let call_us: Vec<u64> = results.iter().copied().flatten().collect();
    Done { failed_calls: results.len() - call_us.len(), call_us, ..Done::default() }
}

/// Prints the figures. Whether nothing was lost and no copy came without its mark.
fn tell(region: &Region, options: &Options, all: Done) -> bool {
    let (missing, lost) = (region.missing_fanouts(&all.fanouts), region.missing_reports(&all.reports));
    let copies = region.copies();
    let (answered, failed) = (all.call_us.len(), all.failed_calls);
    println!("calls: {answered} answered, {failed} failed; {}", times(all.call_us));
    let deliveries = all.fanouts.len() * region.agents();
    let (fanouts, rate) = (all.fanouts.len(), deliveries as f64 / options.seconds);
    println!(
        "fan-outs: {fanouts}, {deliveries} deliveries ({rate:.0} per second), {missing} missing; {}",
        times(region.fanout_us())
    );
    println!("reports: {} confirmed, {lost} missing", all.reports.len());
    println!("not confirmed in time: {}", all.unconfirmed);
    println!(
        "copies: {} marked as redelivered, {} of what was published again, {} others",
        copies.marked, copies.published_again, copies.unmarked
    );
    failed + missing + lost + all.unconfirmed + copies.unmarked == 0
}

fn times(mut us: Vec<u64>) -> String {
    us.sort_unstable();
    let at =
        |share: f64| us.get((us.len() as f64 * share) as usize).or(us.last()).copied().unwrap_or(0) as f64 / 1000.0;
    format!("median {:.1} ms, p99 {:.1} ms, longest {:.1} ms", at(0.5), at(0.99), at(1.0))
}
