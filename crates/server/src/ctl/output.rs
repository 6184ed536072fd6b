//! From a command line to what stands on the screen, and an exit code.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use broker::tls::Cipher;
use serde_json::{Value, json};

use super::arguments::CommandLine;
use super::client::{Answer, AskError, Node, Selection};
use super::commands::{Command, Reach, find, has_trial, nearest, starting_with, why_absent};
use super::format::{Format, term};
use super::help::{help, usage as usage_of};
use super::local::{self, Missing};
use super::outcome::{Outcome, print};
use super::status::{self, Unit};
use super::tools::Tool;
use super::{DEFAULT_USER, checks, exit, plugins, report, secrets, waits};
use crate::cli::ServerArgs;
use crate::config::{self, Environment};

/// How long a node may take to answer, unless `--timeout` says otherwise.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for the node's name. The name only labels the output, so an unresponsive node must not double the wait.
const NAME_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may take to start.
pub(super) const STARTUP_TIMEOUT: Duration = Duration::from_secs(300);
/// How long other nodes may take to come back, before one is stopped.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(120);

/// A command that was given.
pub(super) struct Call<'a> {
    /// The program, as it was called.
    program: &'a str,
    tool: Tool,
    /// The command line, for error messages.
    words: &'a [String],
    pub(super) command: &'static Command,
    pub(super) line: CommandLine,
    pub(super) format: Format,
}

/// Runs a command.
pub(super) fn run(program: &str, tool: Tool, words: &[String]) -> ExitCode {
    let outcome = match CommandLine::parse(words, tool) {
        Ok(line) => {
            let file = line.option("file").filter(|_| line.option("printer") == Some("file")).map(PathBuf::from);
            let outcome = command(program, tool, words, line);
            match file {
                Some(file) => local::print_to_file(&file, outcome),
                None => outcome,
            }
        }
        Err(option) => wrong(program, words, &format!("Invalid options for this command:\n{option}"), None),
    };
    print(&outcome.out, &outcome.err);
    ExitCode::from(outcome.code)
}

fn command(program: &str, tool: Tool, words: &[String], line: CommandLine) -> Outcome {
    let name = match line.command.as_deref() {
        None if line.has("version") => return version(Format::Table),
        // As with RabbitMQ's tools, which have not been told what to do.
        None if program.starts_with("rabbitmq") && !line.has("help") => {
            return Outcome::failed(exit::USAGE, help(program, tool, None).out);
        }
        None | Some("help") => return help(program, tool, line.arguments.first().map(String::as_str)),
        Some(name) if line.has("help") => return help(program, tool, Some(name)),
        Some(name) => name,
    };
    let Some(command) = find(name, tool) else {
        let why = why_absent(name).map(|why| format!("This RabbitMQ command is not supported: {why}.\n"));
        let near = || nearest(name, tool).map(|near| format!("Did you mean '{near}'?\n"));
        let why = why.or_else(near).map(|why| format!("\n{why}")).unwrap_or_default();
        let text = format!("\nCommand '{name}' not found.\n{why}\nSee '{program} help'.\n");
        return Outcome::failed(exit::USAGE, text);
    };
    let invalid = |text: &str| wrong(program, words, text, Some(command));
    if let Some(option) = command.refused_option(&line) {
        return invalid(&format!("Invalid options for this command:\n--{option}"));
    }
    let (fewest, most) = command.arity;
    if line.arguments.len() < fewest {
        return invalid("not enough arguments.");
    }
    if line.arguments.len() > most {
        return invalid("too many arguments.");
    }
    let Some(format) = Format::from_name(line.option("formatter").unwrap_or(default_format(command.name))) else {
        return invalid("formatter is not supported");
    };
    if line.option("timeout").is_some_and(|text| text.parse::<f64>().is_err()) {
        return invalid("Invalid options for this command:\n--timeout");
    }
    if Unit::of(&line).is_none() && matches!(command.name, "status" | "memory_breakdown") {
        return invalid(
            "this unit is not supported. Please use one of: bytes, kb, kib, mb, mib, gb, gib, tb, tib, pb, pib",
        );
    }
    let mut call = Call { program, tool, words, command, line, format };
    if command.name == "list_user_limits" && !call.line.has("global") {
        call.line.options.entry("user").or_insert_with(|| DEFAULT_USER.to_owned());
    }
    match local::read(command.name, &mut call.line) {
        Ok(()) => {}
        Err((Missing::Input, text)) => return Outcome::error(exit::DATA, &text),
        Err((Missing::File, text)) => return Outcome { code: exit::DATA, ..call.wrong(&text) },
    }
    if let Some(outcome) = call.without_node() {
        return outcome;
    }
    let node = match node(&call) {
        Ok(node) => node,
        Err(text) => return Outcome::error(exit::UNAVAILABLE, &text),
    };
    // The options are sent to the node.
    call.line.options.remove("erlang-cookie");
    let exports_to_stdout = command.name == "export_definitions" && call.line.arguments[0] == "-";
    let is_quiet = call.line.has("quiet") || call.line.has("silent") || format.is_for_programs() || exports_to_stdout;
    let banner = command.banner(&call.line, &node.name);
    if !is_quiet && !banner.is_empty() {
        // At once: what follows may take its time.
        print(&format!("{banner}\n"), "");
    }
    if call.line.has("dry-run") && !has_trial(command.name) {
        return Outcome::done("");
    }
    let mut outcome = call.carry_out(&node);
    if is_quiet && !format.is_json() && outcome.code == exit::OK && is_remark(command) {
        outcome.out.clear();
    }
    outcome
}

/// How an answer looks if nobody says.
fn default_format(command: &str) -> &'static str {
    match command {
        "quorum_status"
        | "stream_status"
        | "list_stream_tracking"
        | "coordinator_status"
        | "rebalance"
        | "metadata_store_status"
        | "list_deprecated_features"
        | "peek"
        | "list_policies_that_match" => "pretty_table",
        _ => "table",
    }
}

/// Commands whose output is a remark for people.
fn is_remark(command: &Command) -> bool {
    matches!(command.name, "add_user" | "delete_queue" | "import_definitions" | "close_all_connections")
}

fn version(format: Format) -> Outcome {
    let version = broker::RABBITMQ_VERSION;
    Outcome::done(match format.is_json() {
        true => format!("{}\n", json!({"result": "ok", "value": {"version": version}, "version": version})),
        false => format!("{version}\n"),
    })
}

/// Finds the node that a command addresses.
///
/// A malformed file must not fail the liveness probe of a running node, because that node could not start again. Without the
/// files, the default directory can belong to another node. The caller must therefore name the node or its directory.
fn node(call: &Call<'_>) -> Result<Node, String> {
    locate(call, false).or_else(|error| {
        let is_explicit = |node: &Node| node.is_named || call.line.has("data-dir");
        // A remote connection needs the TLS settings of the files.
        let is_running_here = |node: &Node| node.remote.is_none() && node.reported_name(NAME_TIMEOUT).is_some();
        locate(call, true).ok().filter(is_explicit).filter(is_running_here).ok_or(error)
    })
}

fn locate(Call { line, tool, command, .. }: &Call<'_>, skip_config_files: bool) -> Result<Node, String> {
    let environment = Environment::of_process().map_err(|error| error.to_string())?;
    let args = ServerArgs {
        config: line.option("config").map(PathBuf::from),
        data_dir: line.option("data-dir").map(PathBuf::from),
        skip_config_files,
        ..ServerArgs::default()
    };
    let config = config::load_for_tools(&args, &environment).map_err(|error| error.to_string())?;
    let selection = Selection {
        name: line.option("node"),
        has_data_dir: line.has("data-dir"),
        cookie: line.option("erlang-cookie"),
        // The plugin commands change a file of this host.
        may_be_remote: *tool != Tool::Plugins && command.reach != Reach::OwnMachine,
    };
    let mut node = Node::select(&selection, &config, &environment);
    // Under `RABBITMQ_MNESIA_BASE`, each node of this host has a directory with its name.
    let named_args = selection.name.map(|name| ServerArgs { node_name: Some(name.to_owned()), ..args });
    if let Some(Ok(named)) = named_args.map(|args| config::load_for_tools(&args, &environment))
        && named.data_dir != config.data_dir
        && named.data_dir.iter().any(|part| part == named.node_name.as_str())
    {
        let sibling = Node::select(&selection, &named, &environment);
        if sibling.connect_locally().is_ok() {
            node = sibling;
        }
    }
    if !node.is_named {
        let timeout = line.option("timeout").and_then(|text| Duration::try_from_secs_f64(text.parse().ok()?).ok());
        let timeout = timeout.filter(|timeout| !timeout.is_zero()).unwrap_or(NAME_TIMEOUT).min(NAME_TIMEOUT);
        node.name = node.reported_name(timeout).unwrap_or(node.name);
    }
    Ok(node)
}

/// A command line that makes no sense. `command`: the one that is meant, if it is known.
fn wrong(program: &str, words: &[String], text: &str, command: Option<&Command>) -> Outcome {
    let of_command = command.map(|command| usage_of(program, command)).unwrap_or_default();
    let text = format!(
        "Error (argument validation): {text}\nArguments given:\n\t{}\n\nUsage\n\n{of_command}\n",
        words.join(" ")
    );
    Outcome::failed(exit::USAGE, text)
}

impl Call<'_> {
    fn wrong(&self, text: &str) -> Outcome {
        wrong(self.program, self.words, text, Some(self.command))
    }

    /// What needs no node.
    fn without_node(&self) -> Option<Outcome> {
        Some(match self.command.name {
            "version" => version(self.format),
            "hash_password" => local::hash_password(&self.line),
            "list_hashes" => Outcome::done("sha256\nsha512\nmd5\n"),
            "erlang_cookie_sources" => super::cookie_sources::run(&self.line, self.format.is_json()),
            "resolve_hostname" => local::resolve(&self.line),
            "autocomplete" => {
                let prefix = self.line.arguments.first().map_or("", String::as_str);
                Outcome::done(starting_with(prefix, self.tool).map(|name| format!("{name}\n")).collect::<String>())
            }
            "encode" | "decode" | "encrypt_conf_value" | "decrypt_conf_value" => {
                secrets::run(self.command.name, &self.line)
            }
            "list_ciphers" => Outcome::done(secrets::ciphers()),
            "cipher_suites" => {
                Outcome::done(Cipher::all().map(|cipher| format!("{}\n", cipher.openssl_name())).collect::<String>())
            }
            "tls_versions" => Outcome::done(format!("{}\n", super::TLS_VERSIONS.join("\n"))),
            "erlang_version" => Outcome::done("none: WarrenMQ does not use Erlang\n"),
            "force_boot" => Outcome::done(
                "This command does nothing: nodes can start in any order, and serve clients once a majority is running.\n\
                 If a majority of the nodes is permanently lost, run `warrenmq recover` on a stopped surviving node.\n",
            ),
            "rename_cluster_node" | "update_cluster_nodes" => Outcome::done(
                "This command is a no-op, as in RabbitMQ 4.0 and later. See forget_cluster_node and join_cluster.\n",
            ),
            _ => return None,
        })
    }

    fn carry_out(&self, node: &Node) -> Outcome {
        let (command, line) = (self.command, &self.line);
        let seconds = line.option("timeout").and_then(|text| text.parse::<f64>().ok());
        let timeout = seconds.map(|seconds| Duration::try_from_secs_f64(seconds).unwrap_or(STARTUP_TIMEOUT));
        // A zero would be refused by the system.
        let response_timeout = timeout.filter(|timeout| !timeout.is_zero()).or(match command.name {
            "close_all_connections" if line.has("per-connection-delay") => None,
            // The node limits its wait for the moves.
            "shrink" => None,
            "join_cluster" => Some(STARTUP_TIMEOUT),
            _ => Some(TIMEOUT),
        });
        if self.tool == Tool::Plugins && plugins::is_command(command.name) {
            return plugins::run(command.name, node, line, self.format);
        }
        match command.name {
            "await_startup" => {
                return waits::await_startup(command.name, node, line, timeout.unwrap_or(STARTUP_TIMEOUT));
            }
            "wait" => return waits::wait(node, line, timeout.unwrap_or(STARTUP_TIMEOUT)),
            "await_online_quorum_plus_one" => return waits::await_quorum(node, timeout.unwrap_or(QUORUM_TIMEOUT)),
            "await_online_nodes" => return waits::await_nodes(node, line, timeout.unwrap_or(STARTUP_TIMEOUT)),
            "forget_cluster_node" if line.has("offline") => {
                let text = "--offline is not supported, because a membership change needs a quorum. Run this command \
                     without --offline on a running node while a majority of the nodes is running. If a \
                     majority is permanently lost, use `warrenmq recover`";
                return Outcome::error(exit::UNAVAILABLE, text);
            }
            // There are no mirrored queues: whatever was to be said of them is fine, if the node is.
            "await_online_synchronized_mirror" | "check_if_node_is_mirror_sync_critical" => {
                let asked = node.ask("ping", &[], &json!({}), Some(TIMEOUT));
                return asked.map_or_else(|error| Outcome::unanswered(node, error), |_| Outcome::done(""));
            }
            "import_definitions" => return local::import(node, line, timeout),
            "report" => return report::report(node, line, response_timeout),
            // The duration grows with the data, so there is no default timeout.
            "scrub" => {
                let answer = node.ask("scrub", &[], &json!(line.options), timeout.filter(|timeout| !timeout.is_zero()));
                return answer.map_or_else(|error| self.unanswered(node, error), |answer| self.show(node, answer));
            }
            "check_if_node_is_quorum_critical" => {
                let answer = node.ask("endangered", &[], &json!({"details": "true"}), response_timeout);
                return answer.map_or_else(|error| self.unanswered(node, error), |answer| self.show(node, answer));
            }
            "export_stream" => return self.export_stream(node, response_timeout),
            _ => {}
        }
        match node.ask(question(command.name), &line.arguments, &json!(line.options), response_timeout) {
            Ok(answer) => self.show(node, answer),
            Err(error) => self.unanswered(node, error),
        }
    }

    /// What is said when there is no answer.
    pub(super) fn unanswered(&self, node: &Node, error: AskError) -> Outcome {
        let command = self.command;
        match error {
            AskError::Timeout => {
                Outcome::error(exit::TEMPORARY, &format!("operation {} on node {} timed out", command.name, node.name))
            }
            AskError::Unreachable(_) if command.name == "stop" && self.line.has("idempotent") && node.is_stopped() => {
                self.say(node, format!("Node {} is no longer running\n", node.name))
            }
            AskError::Unreachable(why) => Outcome::unreachable(node, &why),
            // Programs are told in JSON who is missing, or there already.
            AskError::Refused { kind, text }
                if self.format.is_json() && matches!(kind.as_str(), "no_such_user" | "already_exists") =>
            {
                let answer = json!({"result": "error", "node": node.name, "message": text.replace('"', "")});
                match self.refused(&kind, &text) {
                    refused if refused.code == exit::OK => self.say(node, refused.out),
                    _ => Outcome::failed(exit::UNAVAILABLE, format!("{answer}\n")),
                }
            }
            AskError::Refused { kind, text } => self.refused(&kind, &text),
        }
    }

    /// What a node refuses, with the exit code that RabbitMQ has for it.
    fn refused(&self, kind: &str, text: &str) -> Outcome {
        let (name, line) = (self.command.name, &self.line);
        let first = line.arguments.first().map_or("", String::as_str);
        match kind {
            "usage" => self.wrong(text),
            // It is gone, as wanted.
            "no_such_user" if matches!(name, "delete_user" | "clear_permissions") => Outcome::done(""),
            "no_such_user" => {
                let has_code = name.ends_with("permissions") && !name.starts_with("list_");
                let has_code =
                    has_code || matches!(name, "change_password" | "set_user_tags" | "set_permissions_globally");
                let code = if has_code { exit::NO_USER } else { exit::UNAVAILABLE };
                Outcome::error(code, &format!("User {first} does not exist"))
            }
            "no_such_vhost" if name == "delete_queue" => Outcome::error(exit::USAGE, "Queue not found"),
            "no_such_vhost"
                if matches!(name, "list_queues" | "list_exchanges" | "list_bindings" | "list_consumers") =>
            {
                Outcome::done(self.format.rows(&[], &[], false))
            }
            "no_such_vhost" if name.contains("permissions") && !name.starts_with("list_") => {
                Outcome::error(exit::UNAVAILABLE, text)
            }
            // What is to be removed from there is not there.
            "no_such_vhost" if name.starts_with("clear_") => Outcome::error(exit::UNAVAILABLE, text),
            "no_such_vhost" => Outcome::failed(exit::DATA, format!("{text}\n")),
            "state" => {
                let Outcome { err, .. } = self.wrong(text);
                Outcome::failed(exit::USAGE, err.replacen("Error (argument validation)", "Error", 1))
            }
            "already_exists" | "itself" => Outcome::error(exit::SOFTWARE, text),
            "login" => Outcome::error(exit::DATA, &format!("Error: failed to authenticate user \"{first}\"\n{text}")),
            "data" => Outcome::error(exit::DATA, text),
            "refused" if name == "delete_vhost" => Outcome::error(exit::DATA, text),
            "invalid" if matches!(name, "add_user" | "add_vhost" | "update_vhost_metadata") => {
                Outcome::error(exit::DATA, text)
            }
            "invalid" if name.contains("polic") || name.contains("parameter") || name.contains("limits") => {
                Outcome::error(exit::UNAVAILABLE, &format!("Validation failed\n\n{text}\n"))
            }
            "not_found" if name == "delete_queue" => Outcome::error(exit::USAGE, "Queue not found"),
            "not_found"
                if matches!(name, "purge_queue" | "quorum_status" | "stream_status" | "reclaim_quorum_memory") =>
            {
                Outcome::error(exit::DATA, "not_found")
            }
            "refused" if matches!(name, "delete_queue" | "enable_feature_flag") => Outcome::error(exit::USAGE, text),
            // Who closes what is listed may come too late.
            "not_found" if name == "close_connection" && first.starts_with('<') => {
                Outcome::done(format!("Nothing to close: {text}\n"))
            }
            _ => Outcome::error(exit::UNAVAILABLE, text),
        }
    }

    /// What the node answered, in words.
    fn show(&self, node: &Node, answer: Answer) -> Outcome {
        let (name, line, format) = (self.command.name, &self.line, self.format);
        let Some(value) = answer.value else {
            if let Some(object) = format.is_json().then(|| listing_as_object(name, &node.name, &answer)).flatten() {
                return Outcome::done(format!("{object}\n"));
            }
            if !answer.fields.is_empty() {
                // As with RabbitMQ, which leaves the names away here.
                let has_names = name != "list_user_topic_permissions" || line.has("table-headers");
                let headers = has_names && !line.has("silent") && !line.has("no-table-headers");
                let missing = |node: &String| format!("Node {node} did not respond, so the output is incomplete\n");
                let err = answer.silent.iter().map(missing).collect();
                let is_for_people = !line.has("quiet") && !line.has("silent") && !format.is_for_programs();
                if name == "problems" && answer.rows.is_empty() && is_for_people && format != Format::Erlang {
                    return Outcome { err, ..Outcome::done("No problems found\n") };
                }
                return Outcome { err, ..Outcome::done(format.rows(&answer.fields, &answer.rows, headers)) };
            }
            if let Some(verdict) = checks::check(name, &node.name, line, &Value::Null) {
                return verdict.show(&node.name, line, format);
            }
            return self.say(node, done(name, line));
        };
        if let Some(verdict) = checks::check(name, &node.name, line, &value) {
            return verdict.show(&node.name, line, format);
        }
        if let Some((answer, text)) = checks::ask(name, &node.name, &value) {
            let json = json!({"result": answer, "message": text});
            return Outcome::done(if format.is_json() { format!("{json}\n") } else { format!("{text}\n") });
        }
        match name {
            "shutdown" | "stop" if line.option("wait") == Some(super::arguments::FALSE) => Outcome::done(""),
            "shutdown" | "stop" => waits::await_stop(node, &value),
            "close_all_connections" | "close_all_user_connections" if !answer.silent.is_empty() => {
                let skipped =
                    |node: &String| format!("Node {node} did not respond, so its connections may still be open\n");
                let err = answer.silent.iter().map(skipped).collect();
                Outcome { err, ..self.show(node, Answer { value: Some(value), silent: Vec::new(), ..answer }) }
            }
            "reload_config" if format.is_json() => Outcome::done(format!("{value}\n")),
            "reload_config" => Outcome::done(super::reload::text(&value)),
            "export_definitions" => local::export(line, &value),
            "memory_breakdown" => {
                Outcome::done(status::memory(&value, Unit::of(line).expect("the value was validated earlier"), format))
            }
            "status" | "cluster_status" | "listeners" | "alarms" | "environment" if format.is_json() => {
                Outcome::done(format!("{}\n", status::json(name, &node.name, &value)))
            }
            "status" | "cluster_status" | "listeners" | "alarms" if format == Format::Erlang => {
                Outcome::done(format!("{}\n", term(&status::json(name, &node.name, &value))))
            }
            "os_env" if format.is_json() => {
                let pairs = value.as_array().into_iter().flatten().filter_map(|line| line.as_str()?.split_once('='));
                let variables: serde_json::Map<_, _> =
                    pairs.map(|(name, value)| (name.to_owned(), value.into())).collect();
                Outcome::done(format!("{}\n", json!({"result": "ok", "node": node.name, "variables": variables})))
            }
            "log_location" if format.is_json() => {
                let paths = status::log_locations(line, &value);
                let answer = json!({"result": "ok", "node_name": node.name, "paths": paths});
                Outcome::done(format!("{answer}\n"))
            }
            "list_user_limits" if format.is_json() => {
                Outcome::done(format!("{}\n", json!({"message": value.to_string()})))
            }
            "eval" | "eval_file" if format.is_json() => {
                Outcome::done(format!("{}\n", json!({"result": "ok", "node": node.name, "value": value["value"]})))
            }
            _ => self.say(node, status::words(name, node, line, &value)),
        }
    }

    /// A sentence, or its JSON.
    fn say(&self, node: &Node, text: String) -> Outcome {
        if !self.format.is_json() {
            return Outcome::done(text);
        }
        let mut answer = json!({"result": "ok", "node": node.name});
        if matches!(self.command.name, "ping" | "authenticate_user" | "delete_queue" | "restart_vhost") {
            answer = json!({"message": text.trim_end()});
        } else if self.command.name == "add_user" {
            answer = json!({"status": "ok", "node": node.name, "message": text.trim_end()});
        } else if !text.is_empty() {
            answer["value"] = text.trim_end().into();
        }
        Outcome::done(format!("{answer}\n"))
    }
}

/// The JSON output of the listings that RabbitMQ wraps in an object.
fn listing_as_object(command: &str, node: &str, answer: &Answer) -> Option<Value> {
    match command {
        "peek" => {
            let pairs =
                answer.rows.iter().filter_map(|row| Some((row.first()?.as_str()?.to_owned(), row.get(1)?.clone())));
            Some(json!({"result": "ok", "message": pairs.collect::<serde_json::Map<_, _>>()}))
        }
        "list_node_auth_attempt_stats" => {
            let object =
                |row: &Vec<Value>| Value::Object(answer.fields.iter().cloned().zip(row.iter().cloned()).collect());
            Some(json!({"result": "ok", "node": node, "attempts": answer.rows.iter().map(object).collect::<Value>()}))
        }
        _ => None,
    }
}

/// What a node is asked for a command: for some it is told everything of which they show a part.
fn question(command: &str) -> &str {
    match command {
        "alarms" | "check_alarms" => "cluster_status",
        "memory_breakdown" | "log_location" => "status",
        other => other,
    }
}

/// What is said when a node has done as it was told, and has nothing to say itself.
fn done(command: &str, line: &CommandLine) -> String {
    let vhost = line.vhost();
    match command {
        "add_user" => "Done. Don't forget to grant the user permissions to some virtual hosts! See 'rabbitmqctl help \
                       set_permissions' to learn more.\n"
            .to_owned(),
        "reset_offset" => "Done\n".to_owned(),
        "authenticate_user" => "Success\n".to_owned(),
        "trace_on" => format!("Trace enabled for vhost {vhost}\n"),
        "trace_off" => format!("Trace disabled for vhost {vhost}\n"),
        _ => String::new(),
    }
}
