//! `warrenmq perf`: a load generator for any broker that supports AMQP 0-9-1, AMQP 1.0, MQTT or the stream protocol.
//!
//! Every message carries a run ID, a publisher ID, a sequence number and a timestamp (`message`). The tool uses them to
//! count lost, duplicated and reordered messages and to measure latency. It also measures RPC, connection churn, queue
//! churn and idle connections.
//!
//! Each connection is one task (`drive`) around a `drive::Role`. `publisher` and `consumer` are state machines on top
//! of the `amqp` codec. Messages are encoded once and patched, and reads and writes are batched, so that the tool uses
//! less CPU than the broker.
//!
//! The tool knows only the broker's address and, to measure CPU time and memory, its process IDs.

#![forbid(unsafe_code)]

mod alarm;
mod amqp10;
mod channels;
mod chart;
mod churn;
mod consumer;
mod content;
mod drive;
mod error;
mod html;
mod link;
mod load;
mod message;
mod meters;
mod mqtt_load;
mod options;
mod process;
mod progress;
mod publisher;
mod report;
mod rpc;
mod setup;
mod stream;
mod stream_protocol;
mod tracker;
mod uri;
mod wire;

use std::io::Write as _;

use anyhow::Context as _;
pub use error::Error;
pub use options::PerfArgs;
pub use process::Usage;
pub use report::Verdict;
pub use uri::Uri;

use options::{CommonArgs, Mode};
use report::Outcome;

/// Runs what the command line asks for and prints the result on standard output.
///
/// # Errors
/// Options that do not fit together, and what keeps a run from starting. What goes wrong during a run is in its result
/// and in the [`Verdict`].
pub fn run(args: PerfArgs) -> anyhow::Result<Verdict> {
    let mode = args.mode.unwrap_or(Mode::Load(Box::new(args.load)));
    let common = match &mode {
        Mode::Load(args) => &args.common,
        Mode::Rpc(args) => &args.common,
        Mode::Churn(args) => &args.common,
        Mode::QueueChurn(args) => &args.common,
        Mode::Idle(args) => &args.common,
        Mode::Stream(args) => &args.common,
        Mode::Mqtt(args) => &args.common,
    };
    let (json, html, runtime) = (common.json, common.html.clone(), runtime(common)?);
    let outcome: Outcome = runtime.block_on(async move {
        Ok::<_, anyhow::Error>(match mode {
            Mode::Load(args) => {
                args.check().map_err(anyhow::Error::msg)?;
                load::run(&args).await?.outcome()
            }
            Mode::Rpc(args) => rpc::run(args).await?,
            Mode::Churn(args) => churn::connections(&args).await?,
            Mode::QueueChurn(args) => churn::queues(&args).await?,
            Mode::Idle(args) => churn::idle(&args).await?,
            Mode::Stream(args) => stream_protocol::run(&args).await?.outcome(),
            Mode::Mqtt(args) => mqtt_load::run(&args).await?.outcome(),
        })
    })?;
    if let Some(path) = html {
        std::fs::write(&path, html::page(&outcome.json)).with_context(|| format!("cannot write {}", path.display()))?;
    }
    let mut stdout = std::io::stdout();
    let text = if json { format!("{}\n", outcome.json) } else { outcome.text };
    stdout.write_all(text.as_bytes())?;
    stdout.flush()?;
    Ok(outcome.verdict)
}

fn runtime(common: &CommonArgs) -> std::io::Result<tokio::runtime::Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    // The broker wants some of the machine, too.
    match common.threads.unwrap_or((cores / 2).max(1)) {
        0 | 1 => tokio::runtime::Builder::new_current_thread().enable_all().build(),
        threads => tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build(),
    }
}
