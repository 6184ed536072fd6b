//! The command line.

use clap::Args;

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
    pub(crate) old: String,
    /// RabbitMQ's management API [default: http://HOST:15672, with the same user]
    #[arg(long, value_name = "URL")]
    pub(crate) api: Option<String>,
    /// WarrenMQ URI
    #[arg(long, value_name = "URI", default_value = "amqp://localhost")]
    pub(crate) to: String,
    /// WarrenMQ's management API [default: http://HOST:15672, with the same user]
    #[arg(long, value_name = "URL")]
    pub(crate) to_api: Option<String>,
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
    /// Migrate only this virtual host; can be repeated
    #[arg(short = 'p', long = "vhost", value_name = "NAME")]
    pub(crate) vhosts: Vec<String>,
}
