//! The command line. What it leaves out comes from the environment, then from the files, then from the defaults (see [`crate::config`]).

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::config::{ListenAddress, LogFormat, LogLevel};
use crate::config_check::CheckArgs;
use crate::recover::RecoverArgs;
use crate::salvage::SalvageArgs;

/// A RabbitMQ-compatible message broker.
#[derive(Debug, Parser)]
#[command(name = "warrenmq", version = broker::admin::build_info::description(), args_conflicts_with_subcommands = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node (the default command).
    Server(ServerArgs),
    /// Validate the configuration without starting a node.
    CheckConfig(CheckArgs),
    /// Administer a running node, with the commands and output of rabbitmqctl (see `warrenmq ctl help`).
    #[command(disable_help_flag = true)]
    Ctl {
        /// The command and its arguments
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<String>,
    },
    /// Run a load test against this or any other broker.
    Perf(Box<perf::PerfArgs>),
    /// Migrate definitions and messages from a running RabbitMQ while clients keep working, or roll back.
    Migrate(migrate::MigrateArgs),
    /// List the messages in corrupt files that a node quarantined, or export them as JSON.
    Salvage(SalvageArgs),
    /// Make a stopped node the only member of its cluster, after the permanent loss of a majority of the nodes.
    Recover(RecoverArgs),
    /// Back up the definitions, messages and streams of a running node or cluster, or verify a backup.
    Backup(backup::BackupArgs),
    /// Restore a backup into a running node or cluster, or import the output of `salvage` or `export_stream`.
    Restore(backup::RestoreArgs),
}

/// How to run a node.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ServerArgs {
    /// Skips the configuration files. The CLI sets this to reach a running node whose files are malformed.
    #[arg(skip)]
    pub skip_config_files: bool,
    /// Configuration file in rabbitmq.conf format; `conf.d/*.conf` files next to it are read afterwards
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Data directory [default: ./warrenmq-data]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Start with a corrupt data directory, discarding the unreadable data and logging what was lost. Refused on a node
    /// that has cluster peers
    #[arg(long)]
    pub accept_damage: bool,
    /// AMQP listener address; can be repeated [default: 5672, all interfaces]
    #[arg(long, value_name = "ADDR:PORT", value_parser = ListenAddress::parse_with_ephemeral)]
    pub listen: Vec<ListenAddress>,
    /// Node name, such as rabbit@host
    #[arg(long, value_name = "NAME", value_parser = crate::config::parse_node_name)]
    pub node_name: Option<String>,
    /// Listener address for inter-node connections
    #[arg(long, value_name = "ADDR:PORT")]
    pub cluster_listen: Option<std::net::SocketAddr>,
    /// Initial cluster members, including this node
    #[arg(long, value_name = "NAME=ADDR:PORT,...", value_delimiter = ',', value_parser = crate::config::parse_peer)]
    pub peers: Vec<(String, String)>,
    /// File with the cluster secret, which must be the same on all nodes
    #[arg(long, value_name = "FILE")]
    pub cluster_secret_file: Option<PathBuf>,
    /// Log level: debug, info, warning, error or none [default: info]
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<LogLevel>,
    /// Log format: text or json [default: text]
    #[arg(long, value_name = "FORMAT")]
    pub log_format: Option<LogFormat>,
}

/// What the process is to do.
#[derive(Debug)]
pub(crate) enum Task {
    /// To be a node.
    Serve(ServerArgs),
    /// To validate a configuration.
    CheckConfig(CheckArgs),
    /// To put load on a broker.
    Perf(Box<perf::PerfArgs>),
    /// To move another broker here.
    Migrate(migrate::MigrateArgs),
    /// To read a file of a data directory.
    Salvage(SalvageArgs),
    /// To recover a cluster from one node.
    Recover(RecoverArgs),
    /// To make or verify a backup.
    Backup(backup::BackupArgs),
    /// To restore a backup.
    Restore(backup::RestoreArgs),
}

impl Cli {
    /// What was asked for, with its arguments, wherever they were given.
    pub(crate) fn into_task(self) -> Task {
        match self.command {
            Some(Command::Server(args)) => Task::Serve(args),
            Some(Command::CheckConfig(args)) => Task::CheckConfig(args),
            Some(Command::Perf(args)) => Task::Perf(args),
            Some(Command::Migrate(args)) => Task::Migrate(args),
            Some(Command::Salvage(args)) => Task::Salvage(args),
            Some(Command::Recover(args)) => Task::Recover(args),
            Some(Command::Backup(args)) => Task::Backup(args),
            Some(Command::Restore(args)) => Task::Restore(args),
            // `ctl` is taken before this is asked, whatever its words are; `--config X ctl` is refused by clap.
            Some(Command::Ctl { .. }) | None => Task::Serve(self.server),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(arguments: &[&str]) -> Result<ServerArgs, clap::Error> {
        match Cli::try_parse_from([&["warrenmq"], arguments].concat())?.into_task() {
            Task::Serve(args) => Ok(args),
            _ => panic!("not a node"),
        }
    }

    #[test]
    fn arguments_mean_the_same_with_and_without_the_command() {
        for command in [&[][..], &["server"]] {
            let args =
                parse(&[command, &["--listen", "127.0.0.1:0", "--listen", "5673", "--node-name", "a@b"]].concat());
            let args = args.expect("valid");
            assert_eq!(args.listen, [ListenAddress::Ip("127.0.0.1:0".parse().unwrap()), ListenAddress::Any(5673)]);
            assert_eq!(args.node_name.as_deref(), Some("a@b"));
        }
        assert!(parse(&[]).expect("valid").listen.is_empty());
        assert!(parse(&["--accept-damage"]).expect("valid").accept_damage && !parse(&[]).expect("valid").accept_damage);
    }

    #[test]
    fn bad_arguments_are_refused() {
        for arguments in [
            &["--listen", "nowhere"][..],
            &["--log-level", "loud"],
            &["--log-format", "xml"],
            &["--node-name", "@"],
            &["x"],
        ] {
            assert!(parse(arguments).is_err(), "{arguments:?}");
        }
    }

    #[test]
    fn definition_of_the_command_line_is_consistent() {
        use clap::CommandFactory as _;
        Cli::command().debug_assert();
    }
}
