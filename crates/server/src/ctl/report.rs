//! `report`: everything about a node that helps an operator who is asked about it, one after the other.

use std::time::Duration;

use serde_json::json;

use super::arguments::CommandLine;
use super::client::{AskError, Node};
use super::columns;
use super::commands::find;
use super::format::Format;
use super::outcome::Outcome;
use super::status;
use super::tools::Tool;

/// What is told of the node, and then of each of its virtual hosts.
const OF_NODE: [&str; 9] = [
    "status",
    "cluster_status",
    "environment",
    "list_connections",
    "list_channels",
    "command_line_arguments",
    "os_env",
    "list_users",
    "list_global_parameters",
];
const OF_VHOST: [&str; 8] = [
    "list_queues",
    "list_exchanges",
    "list_bindings",
    "list_consumers",
    "list_permissions",
    "list_policies",
    "list_operator_policies",
    "list_parameters",
];

/// Asks for all of it. A part that the node does not tell is left out, with the reason.
pub(super) fn report(node: &Node, line: &CommandLine, patience: Option<Duration>) -> Outcome {
    let vhosts = match node.ask("list_vhosts", &[], &json!({}), patience) {
        Ok(answer) => answer.rows,
        Err(error) => return Outcome::unanswered(node, error),
    };
    let mut out = String::new();
    for command in OF_NODE {
        out.push_str(&part(command, None, node, line, patience));
    }
    for vhost in vhosts.iter().filter_map(|row| row.first()?.as_str()) {
        for command in OF_VHOST {
            out.push_str(&part(command, Some(vhost), node, line, patience));
        }
    }
    Outcome::done(out)
}

fn part(command: &str, vhost: Option<&str>, node: &Node, line: &CommandLine, patience: Option<Duration>) -> String {
    let mut line = line.clone();
    if let Some(vhost) = vhost {
        line.options.insert("vhost", vhost.to_owned());
    }
    let columns: Vec<String> = columns::of(command).into_iter().map(str::to_owned).collect();
    let banner = find(command, Tool::Ctl).map(|command| command.banner(&line, &node.name)).unwrap_or_default();
    let said = match node.ask(command, &columns, &json!(line.options), patience) {
        Ok(answer) => match &answer.value {
            Some(value) => status::words(command, node, &line, value),
            None => Format::Table.rows(&answer.fields, &answer.rows, true),
        },
        Err(AskError::Refused { text, .. } | AskError::Unreachable(text)) => format!("{text}\n"),
        Err(AskError::Timeout) => "timed out waiting for the node to respond\n".to_owned(),
    };
    format!("\n{banner}\n{said}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_part_is_a_command() {
        for command in OF_NODE.into_iter().chain(OF_VHOST) {
            assert!(find(command, Tool::Ctl).is_some(), "{command}");
        }
    }
}
