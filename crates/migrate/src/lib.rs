//! `warrenmq migrate`: moves a running RabbitMQ to WarrenMQ, or back, while clients switch at their own pace.
//!
//! The command inspects both brokers through their HTTP APIs and prints a plan (`plan.rs`). It copies the definitions
//! (`definitions.rs`) and then moves messages in rounds. Each round determines where a queue's consumers are (`way.rs`)
//! and moves its messages there with [`shovel::Lanes`] (`vhost.rs`). The command keeps no state on disk, so it can be
//! killed and restarted.
//!
//! "Old" means the source and "new" the target. With `--back`, RabbitMQ is the new broker.

#![forbid(unsafe_code)]

mod api;
mod definitions;
mod migration;
mod options;
mod plan;
mod progress;
mod report;
mod side;
mod streams;
mod text;
mod vhost;
mod way;

use std::sync::Arc;

use anyhow::Context as _;
use shovel::TlsOptions;
use tokio_rustls::rustls::ClientConfig;

pub use options::MigrateArgs;

/// Makes of what a URI says of TLS what a client needs. The error is for people.
pub type TlsLoader = fn(&TlsOptions) -> Result<Arc<ClientConfig>, String>;

/// How a migration ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Everything is at the new broker, or this was a dry run.
    Done,
    /// It was stopped, or something did not come over.
    Incomplete,
}

/// Runs the command.
///
/// # Errors
/// It cannot begin or go on, with what to do about it.
pub fn run(args: &MigrateArgs, tls: TlsLoader) -> anyhow::Result<Verdict> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.context("cannot start the runtime")?.block_on(migration::run(args, tls))
}
