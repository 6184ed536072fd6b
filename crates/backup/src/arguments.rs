//! The command lines of `warrenmq backup` and `warrenmq restore`.

use std::num::NonZeroU32;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::protocol::IfExists;

/// Connects to a node's control socket and starts a command of [`crate::protocol`].
pub type Connect = fn(&NodeArgs, &str) -> anyhow::Result<UnixStream>;

/// The options that select the node.
#[derive(Debug, Default, Args)]
pub struct NodeArgs {
    /// The node's name, such as rabbit@host. A node on another host needs the cluster secret [default: as for `warrenmq ctl`]
    #[arg(long, short = 'n', value_name = "NAME")]
    pub node: Option<String>,
    /// The data directory of the running node [default: as for `warrenmq ctl`]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// The configuration file that names the data directory
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// The arguments of `warrenmq backup`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct BackupArgs {
    #[command(subcommand)]
    pub(crate) command: Option<BackupCommand>,
    /// A directory (incremental), an existing file or a name that ends in .wmqbackup (one file), or - for standard output
    #[arg(long, value_name = "PATH", required = true)]
    pub to: Option<PathBuf>,
    /// Copy all messages, including those that the directory already has
    #[arg(long)]
    pub(crate) full: bool,
    /// Replace a backup of another cluster, an unreadable or more complete backup, or a file that is not a backup
    #[arg(long)]
    pub(crate) replace: bool,
    /// Copy at most so many MiB per second
    #[arg(long, value_name = "MIB")]
    pub(crate) max_rate: Option<NonZeroU32>,
    /// Print no progress and no summary
    #[arg(long, short)]
    pub(crate) quiet: bool,
    #[command(flatten)]
    pub(crate) node: NodeArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Check a backup and list its contents. No node is needed.
    Verify {
        /// A backup directory or file, the output of `salvage --json` or `export_stream`, or - for standard input
        path: PathBuf,
        /// Print the contents as JSON
        #[arg(long)]
        json: bool,
    },
}

/// The arguments of `warrenmq restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// A backup directory or file, the output of `salvage --json` or `export_stream`, or - for standard input
    #[arg(long, value_name = "PATH")]
    pub(crate) from: PathBuf,
    /// Restore only this virtual host; can be repeated
    #[arg(long, short = 'p', value_name = "NAME")]
    pub(crate) vhost: Vec<String>,
    /// Restore only this queue or stream; can be repeated. For JSON input: the queue that receives the messages
    #[arg(long, value_name = "NAME")]
    pub(crate) queue: Vec<String>,
    /// What to do with a queue or stream that already has messages [default: fail; append for JSON input]
    #[arg(long, value_name = "ACTION")]
    pub(crate) if_exists: Option<IfExists>,
    /// For JSON input with the messages of several queues: import only those of the queue with this ID
    #[arg(long, value_name = "NUMBER")]
    pub(crate) source_queue: Option<u64>,
    /// Also import the messages that `salvage` marked as damaged
    #[arg(long)]
    pub(crate) include_damaged: bool,
    /// Restore shovels and federation links stopped, so that the node takes no messages from other brokers
    #[arg(long, conflicts_with = "no_links")]
    pub(crate) stop_links: bool,
    /// Leave out shovels and federation upstreams
    #[arg(long)]
    pub(crate) no_links: bool,
    /// Leave out users and permissions, so that no access returns that was revoked after the backup
    #[arg(long)]
    pub(crate) no_users: bool,
    /// Check the backup and the node, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Print no progress and no summary
    #[arg(long, short)]
    pub(crate) quiet: bool,
    #[command(flatten)]
    pub(crate) node: NodeArgs,
}
