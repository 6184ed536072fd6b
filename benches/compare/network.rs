//! Three WarrenMQ nodes with delays between them and on their disks. Other brokers cannot delay their syncs.

use std::io;
use std::time::Duration;

use crate::broker::{Installed, Kind};
use crate::context::{Context, Figures, bare_sync_us, figure, median, number};
use crate::proxy::measure_round_trip_us;

const BODY_BYTES: usize = 1024;
/// The batched load. Its 1,000 confirms in flight would allow only 50,000 messages per second at 20 ms, so it has more.
const BATCHED: &str = "-c 20000 -q 1000 -A 100";

/// The delays of the `network` workloads.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Delays {
    /// Round-trip time between nodes in `network-confirm`, in microseconds
    #[arg(long, default_value_t = 1000)]
    round_trip_us: u64,
    /// Milliseconds added to every sync in `network-confirm`
    #[arg(long, default_value_t = 2)]
    sync_delay_ms: u32,
    /// Milliseconds added to every sync of the slow follower in `network-confirm`
    #[arg(long, default_value_t = 20)]
    slow_follower_ms: u32,
    /// Round-trip time between nodes in `network-batched`, in microseconds
    #[arg(long, default_value_t = 20_000)]
    long_round_trip_us: u64,
}

/// The latency of a lone confirm, relative to one round trip plus one sync, and with a slow follower.
pub(crate) fn confirm(context: &Context, installed: &Installed) -> io::Result<Figures> {
    if installed.kind != Kind::Warren {
        return Ok(Vec::new());
    }
    let Delays { round_trip_us, sync_delay_ms: delay, slow_follower_ms, .. } = context.sizes.delays;
    let round_trip = Duration::from_micros(round_trip_us);
    let round_trip_us = median(measure_round_trip_us(round_trip)?);
    let sync_us = median(bare_sync_us(&context.parent, BODY_BYTES, Duration::ZERO)?) + f64::from(delay) * 1e3;
    let run = |delays| measure(context, installed, round_trip, delays, "-c 1 -q 10", "/confirm_us/p50");
    let (healthy, slow) = (run([delay; 3])?, run([delay, delay, slow_follower_ms])?);
    Ok(vec![
        figure("round trip, µs", round_trip_us),
        figure("sync, µs", sync_us),
        figure("confirm p50, µs", healthy),
        figure("confirm p50 / (round trip + sync)", healthy / (round_trip_us + sync_us)),
        figure("confirm p50 with a slow follower, µs", slow),
        figure("with a slow follower / without", slow / healthy),
    ])
}

/// The batched rate with a long round trip, relative to loopback without a proxy.
pub(crate) fn batched(context: &Context, installed: &Installed) -> io::Result<Figures> {
    if installed.kind != Kind::Warren {
        return Ok(Vec::new());
    }
    let run = |round_trip| measure(context, installed, round_trip, [0; 3], BATCHED, "/receive_rate");
    let (loopback, delayed) =
        (run(Duration::ZERO)?, run(Duration::from_micros(context.sizes.delays.long_round_trip_us))?);
    Ok(vec![
        figure("messages per second on loopback", loopback),
        figure("messages per second with the round trip", delayed),
        figure("with the round trip / on loopback", delayed / loopback),
    ])
}

/// Starts a cluster, and returns the median of one figure over all rounds.
fn measure(
    context: &Context,
    installed: &Installed,
    round_trip: Duration,
    sync_delays_ms: [u32; 3],
    load: &str,
    path: &str,
) -> io::Result<f64> {
    let configs = sync_delays_ms.map(|delay| format!("message_log.sync_delay = {delay}\n"));
    let cluster = installed.start_cluster(&context.parent, &configs, round_trip)?;
    let load = format!("-z {} -s {BODY_BYTES} -f persistent --durable {load}", context.sizes.seconds);
    let round = |_| number(&context.perf(&cluster.target(), &load)?, path);
    Ok(median((0..context.sizes.rounds).map(round).collect::<io::Result<_>>()?))
}
