//! The command line.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;

/// The number of bytes that are read from a password file. The bound matters if the path names a device.
const MAX_PASSWORD_FILE_BYTES: u64 = 64 << 10;

/// `warrenmq migrate`.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "You can interrupt and restart the command at any time. It finishes when the old broker's queues are empty and \
     its clients have disconnected, and then prints a table of all queues.\n\nExit codes: 0 everything was migrated; \
     1 the migration failed; 3 it was interrupted, or something was not migrated."
)]
pub struct MigrateArgs {
    /// RabbitMQ URI: amqp://USER:PASSWORD@HOST:PORT, or amqps:// for TLS; the user must be an administrator
    #[arg(value_name = "URI")]
    old: String,
    /// RabbitMQ's management API [default: http://HOST:15672, with the same user]
    #[arg(long, value_name = "URL")]
    api: Option<String>,
    /// File with the RabbitMQ password, for a URI without one [env: WARRENMQ_MIGRATE_PASSWORD holds the password itself]
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// WarrenMQ URI
    #[arg(long, value_name = "URI", default_value = "amqp://localhost")]
    to: String,
    /// WarrenMQ's management API [default: http://HOST:15672, with the same user]
    #[arg(long, value_name = "URL")]
    to_api: Option<String>,
    /// File with the WarrenMQ password, for a URI without one [env: WARRENMQ_MIGRATE_TO_PASSWORD holds the password itself]
    #[arg(long, value_name = "FILE")]
    to_password_file: Option<PathBuf>,
    /// Print the migration plan and its estimated duration without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Roll back: migrate everything from WarrenMQ to RabbitMQ
    #[arg(long)]
    pub(crate) back: bool,
    /// Do not wait for clients to disconnect: also drain queues that have consumers, and exit when all messages are
    /// moved
    #[arg(long)]
    pub(crate) finish: bool,
    /// At the end, give up when the remaining messages, such as unacknowledged ones, have not decreased for this long
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    drain_timeout: u64,
    /// Migrate only this virtual host; can be repeated
    #[arg(short = 'p', long = "vhost", value_name = "NAME")]
    pub(crate) vhosts: Vec<String>,
}

impl MigrateArgs {
    pub(crate) fn rabbit(&self) -> Endpoint<'_> {
        let (api, password_file) = (self.api.as_deref(), self.password_file.as_deref());
        Endpoint {
            name: "RabbitMQ",
            uri: &self.old,
            api,
            password_file,
            password_variable: "WARRENMQ_MIGRATE_PASSWORD",
        }
    }

    pub(crate) fn warren(&self) -> Endpoint<'_> {
        let (api, password_file) = (self.to_api.as_deref(), self.to_password_file.as_deref());
        Endpoint {
            name: "WarrenMQ",
            uri: &self.to,
            api,
            password_file,
            password_variable: "WARRENMQ_MIGRATE_TO_PASSWORD",
        }
    }

    pub(crate) fn drain_timeout(&self) -> Duration {
        Duration::from_secs(self.drain_timeout)
    }
}

/// The options for one broker.
#[derive(Clone, Copy)]
pub(crate) struct Endpoint<'a> {
    pub(crate) name: &'static str,
    pub(crate) uri: &'a str,
    pub(crate) api: Option<&'a str>,
    password_file: Option<&'a Path>,
    password_variable: &'static str,
}

impl Endpoint<'_> {
    /// The first line of the password file, or else the value of the variable.
    pub(crate) fn password(&self) -> anyhow::Result<Option<String>> {
        let Some(path) = self.password_file else { return Ok(std::env::var(self.password_variable).ok()) };
        let text =
            std::fs::File::open(path).and_then(|file| std::io::read_to_string(file.take(MAX_PASSWORD_FILE_BYTES)));
        let text = text.with_context(|| format!("cannot read the password file {}", path.display()))?;
        let password = text.trim_start_matches('\u{feff}').lines().next().filter(|line| !line.is_empty());
        Ok(Some(password.with_context(|| format!("the password file {} is empty", path.display()))?.to_owned()))
    }
}
