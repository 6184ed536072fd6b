//! The help: commands by subject, and what each does.

use std::fmt::Write as _;

use super::columns;
use super::commands::{Command, find, sections};
use super::exit;
use super::outcome::Outcome;
use super::tools::Tool;

/// Options of all commands, and what they mean.
const OPTIONS: &str = "\
General options

   -n, --node <node>         target cluster node
   -p, --vhost <vhost>       virtual host (default: /)
   -q, --quiet               suppress informational messages
   -s, --silent              suppress informational messages and table headers
   -t, --timeout <seconds>   operation timeout
   --formatter <format>      table, pretty_table, csv, json, json_stream or erlang
   --data-dir <directory>    data directory of the local node (default: from the configuration)
";

/// Width of the names of commands, in characters. A few are longer, and push aside what stands next to them.
const COLUMN: usize = 36;

/// The help for a command, or for all that a tool can do.
pub(super) fn help(program: &str, tool: Tool, of: Option<&str>) -> Outcome {
    match of {
        None => Outcome::done(overview(program, tool)),
        Some(name) => match find(name, tool) {
            Some(command) => Outcome::done(of_command(program, command)),
            None => Outcome::failed(exit::USAGE, format!("Command '{name}' not found.\n")),
        },
    }
}

fn overview(program: &str, tool: Tool) -> String {
    let mut text = format!(
        "\nUsage\n\n{program} [--node <node>] [--data-dir <directory>] [--timeout <seconds>] [--quiet] <command> \
         [<arguments>]\n\nAvailable commands:\n"
    );
    for (title, commands) in sections(tool) {
        let _ = write!(text, "\n{title}:\n\n");
        for command in *commands {
            let _ = writeln!(text, "   {:COLUMN$}  {}", command.name, command.about);
        }
    }
    let _ = write!(text, "\n{OPTIONS}\nUse '{program} help <command>' to learn more about a specific command\n");
    text
}

fn of_command(program: &str, command: &Command) -> String {
    let mut text = format!("\nUsage\n\n{}\n\n{}.\n", usage(program, command), command.about);
    let columns = columns::of(command.name);
    if !columns.is_empty() {
        let _ = writeln!(text, "\n<column> is one of {}", columns.join(", "));
    }
    let _ = write!(text, "\n{OPTIONS}");
    text
}

/// A command with its arguments.
pub(super) fn usage(program: &str, command: &Command) -> String {
    format!("{program} {} {}", command.name, command.usage).trim_end().to_owned()
}
