//! `warrenmq ctl`, which is `rabbitmqctl`: commands for operators over a socket in the node's data directory.
//!
//! The binary is each of RabbitMQ's tools under its name ([`tools`]). The client ([`run`]) reads the command line ([`arguments`]), looks the command up
//! ([`commands`]), asks the node over the socket ([`client`]) and prints the answer as `rabbitmqctl` would ([`output`], [`mod@format`], [`status`], [`checks`]), with
//! its exit codes. The node's side ([`server`]) reads one
//! request per connection; it is answered with what `broker::admin` says ([`answers`], [`node_answers`], [`policy_answers`]), by the process itself ([`orders`]), or, while
//! there is no broker that serves clients, with what is known then ([`waiting`]). Who may open the socket may do everything: it belongs to the node's
//! user and nobody else (mode 0600). A command for another node of the cluster (`-n`) is passed on to it ([`elsewhere`]); [`names`] knows whether it is
//! for another. Without a local node, the client connects to the inter-node port of the named one ([`remote`]).
//!
//! Both sides speak lines of JSON. A request is one object: `command`, `arguments` (a list of texts), `options` (an object of texts). If a node is
//! named the command is `on_node`, and the first two arguments are the node and what it is to do. The answer is any number of lines, of which the
//! last has `done` or `error`:
//!
//! | line | meaning |
//! |---|---|
//! | `{"fields":[..]}` | the names of the columns that follow |
//! | `{"row":[..]}` | a row of a listing |
//! | `{"silent":..}` | a node of the cluster that did not answer: its rows are missing |
//! | `{"value":..}` | an answer that is no listing |
//! | `{"done":true}` | that was all |
//! | `{"error":{"kind":..,"text":..}}` | it was not done |

mod answers;
mod arguments;
mod checks;
mod client;
mod columns;
mod commands;
mod cookie_sources;
mod delayed_answers;
mod elsewhere;
mod eval;
mod exit;
mod export;
mod format;
mod help;
mod local;
mod message_answers;
mod names;
mod node_answers;
mod orders;
mod outcome;
mod output;
mod plugins;
mod policy_answers;
mod protocol_answers;
mod reload;
mod remote;
mod report;
mod run_time;
mod secrets;
mod server;
mod shovel_answers;
mod socket;
mod status;
mod stream_answers;
mod tools;
mod transfer;
mod waiting;
mod waits;
mod work_queue_answers;

use std::process::ExitCode;

pub(crate) use names::Names;
pub(crate) use plugins::{enabled as enabled_plugins, file as enabled_plugins_file, missing as missing_plugins};
pub(crate) use run_time::RunTime;
pub(crate) use server::{Control, Listener, NodeFacts, serve_remote};
pub(crate) use tools::{Called, Tool, called_as, known as known_tools};
pub(crate) use transfer::connect as connect_for_transfer;

/// The user that RabbitMQ's tools mean where nobody is named.
const DEFAULT_USER: &str = "guest";
/// The supported TLS versions, under their Erlang names.
const TLS_VERSIONS: [&str; 2] = ["tlsv1.3", "tlsv1.2"];
/// How many lines `log_tail` shows, unless it is told.
const LOG_LINES: &str = "50";

/// Whether `name` is a command of `warrenmq ctl`.
pub(crate) fn is_command(name: &str) -> bool {
    commands::find(name, Tool::Ctl).is_some()
}

/// Runs a command. `program`: how it was called, for messages.
pub(crate) fn run(program: &str, tool: Tool, arguments: &[String]) -> ExitCode {
    output::run(program, tool, arguments)
}
