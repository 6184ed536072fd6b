//! RabbitMQ's plugins. The supported ones are built in. Most are always enabled; those in [`OPTIONAL`] open listeners, and
//! are enabled only if the enabled plugins file lists them.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::arguments::CommandLine;
use super::client::{AskError, Node};
use super::exit;
use super::format::{Format, atom};
use super::names::{Names, Typed, is_on_this_host};
use super::outcome::Outcome;
use super::output::TIMEOUT;
use crate::config::Environment;

/// Where RabbitMQ's images have the file, and people mount theirs.
const USUAL_FILE: &str = "/etc/rabbitmq/enabled_plugins";
/// Its name in the data directory, if it is nowhere else.
const FILE_NAME: &str = "enabled_plugins";
/// The plugins that are disabled by default.
const OPTIONAL: [&str; 5] =
    ["rabbitmq_mqtt", "rabbitmq_stomp", "rabbitmq_web_amqp", "rabbitmq_web_mqtt", "rabbitmq_web_stomp"];
/// Each plugin with one that it enables implicitly. A plugin precedes its dependency's own row.
const DEPENDENCIES: [(&str, &str); 4] = [
    ("rabbitmq_web_mqtt_examples", "rabbitmq_web_mqtt"),
    ("rabbitmq_web_mqtt", "rabbitmq_mqtt"),
    ("rabbitmq_web_stomp_examples", "rabbitmq_web_stomp"),
    ("rabbitmq_web_stomp", "rabbitmq_stomp"),
];
/// Longest file that is read, in bytes: RabbitMQ has 40 plugins.
const MAX_FILE_BYTES: u64 = 64 * 1024;

/// Whether this version has what a plugin of RabbitMQ does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Has {
    Always,
    /// While it listens for this protocol.
    Listening(&'static str),
    No,
}

/// RabbitMQ's plugins, by name, and two that others made.
const PLUGINS: [(&str, Has); 42] = [
    ("rabbitmq_amqp1_0", Has::Always),
    ("rabbitmq_auth_backend_cache", Has::Always),
    ("rabbitmq_auth_backend_http", Has::Always),
    ("rabbitmq_auth_backend_ldap", Has::Always),
    ("rabbitmq_auth_backend_oauth2", Has::Always),
    ("rabbitmq_auth_mechanism_ssl", Has::Always),
    ("rabbitmq_consistent_hash_exchange", Has::Always),
    ("rabbitmq_delayed_message_exchange", Has::Always),
    ("rabbitmq_event_exchange", Has::Always),
    ("rabbitmq_exchange_federation", Has::Always),
    ("rabbitmq_federation", Has::Always),
    ("rabbitmq_federation_management", Has::Listening("http")),
    ("rabbitmq_federation_prometheus", Has::No),
    ("rabbitmq_jms_topic_exchange", Has::No),
    ("rabbitmq_management", Has::Listening("http")),
    ("rabbitmq_management_agent", Has::Listening("http")),
    ("rabbitmq_message_deduplication", Has::Always),
    ("rabbitmq_mqtt", Has::Listening("mqtt")),
    ("rabbitmq_peer_discovery_aws", Has::Always),
    ("rabbitmq_peer_discovery_common", Has::Always),
    ("rabbitmq_peer_discovery_consul", Has::Always),
    ("rabbitmq_peer_discovery_etcd", Has::Always),
    ("rabbitmq_peer_discovery_k8s", Has::Always),
    ("rabbitmq_prometheus", Has::Listening("http/prometheus")),
    ("rabbitmq_queue_federation", Has::Always),
    ("rabbitmq_random_exchange", Has::Always),
    ("rabbitmq_recent_history_exchange", Has::Always),
    ("rabbitmq_sharding", Has::No),
    ("rabbitmq_shovel", Has::Always),
    ("rabbitmq_shovel_management", Has::Listening("http")),
    ("rabbitmq_shovel_prometheus", Has::No),
    ("rabbitmq_stomp", Has::Listening("stomp")),
    ("rabbitmq_stream", Has::Listening("stream")),
    ("rabbitmq_stream_management", Has::Listening("http")),
    ("rabbitmq_top", Has::No),
    ("rabbitmq_tracing", Has::No),
    ("rabbitmq_trust_store", Has::No),
    ("rabbitmq_web_amqp", Has::Listening("http/web-amqp")),
    ("rabbitmq_web_dispatch", Has::Listening("http")),
    ("rabbitmq_web_mqtt", Has::Listening("http/web-mqtt")),
    ("rabbitmq_web_stomp", Has::Listening("http/web-stomp")),
    ("rabbitmq_web_stomp_examples", Has::No),
];

/// The plugins that a node has, by the protocols for which it listens.
pub(super) fn active(protocols: &[&str]) -> Vec<&'static str> {
    let is_there = |has: Has| match has {
        Has::Always => true,
        // A TLS listener counts too.
        Has::Listening(protocol) => {
            protocols.iter().any(|one| one.trim_end_matches("/ssl").replacen("https", "http", 1) == protocol)
        }
        Has::No => false,
    };
    PLUGINS.into_iter().filter(|(_, has)| is_there(*has)).map(|(name, _)| name).collect()
}

/// The file of enabled plugins of a node with this data directory.
pub(crate) fn file(environment: &Environment, data_dir: &Path) -> PathBuf {
    match environment.enabled_plugins_file() {
        Some(file) => file,
        None if Path::new(USUAL_FILE).is_file() => USUAL_FILE.into(),
        None => data_dir.join(FILE_NAME),
    }
}

/// Those of these plugins that this version does not have, whether or not it listens for them now.
fn missing_of(names: &BTreeSet<String>) -> Vec<&str> {
    let is_there = |name: &str| PLUGINS.into_iter().any(|(known, has)| known == name && has != Has::No);
    names.iter().map(String::as_str).filter(|name| !is_there(name)).collect()
}

/// What the file has that this version does not, for the log of a node that starts.
pub(crate) fn missing(environment: &Environment, data_dir: &Path) -> Option<String> {
    let file = file(environment, data_dir);
    let enabled = match read(&file) {
        Ok(enabled) => enabled,
        Err(text) => return Some(text),
    };
    let missing = missing_of(&enabled);
    let text = || format!("{}: unsupported plugins are ignored: {}", file.display(), missing.join(", "));
    (!missing.is_empty()).then(text)
}

/// The enabled plugins and their dependencies. [`missing`] reports a file that cannot be read.
pub(crate) fn enabled(environment: &Environment, data_dir: &Path) -> BTreeSet<String> {
    with_dependencies(match environment.enabled_plugins() {
        Some("ALL") => PLUGINS.iter().filter(|(_, has)| *has != Has::No).map(|(name, _)| (*name).to_owned()).collect(),
        Some(names) => names.split(',').map(|name| name.trim().to_owned()).collect(),
        None => read(&file(environment, data_dir)).unwrap_or_default(),
    })
}

fn with_dependencies(mut plugins: BTreeSet<String>) -> BTreeSet<String> {
    for (plugin, dependency) in DEPENDENCIES {
        if plugins.contains(plugin) {
            plugins.insert(dependency.to_owned());
        }
    }
    plugins
}

/// Whether a command is one of `rabbitmq-plugins` alone.
pub(super) fn is_command(name: &str) -> bool {
    matches!(name, "list" | "enable" | "disable" | "set" | "is_enabled" | "directories")
}

/// Runs a command of `rabbitmq-plugins`.
pub(super) fn run(command: &str, node: &Node, line: &CommandLine, format: Format) -> Outcome {
    let file = match Environment::of_process() {
        Ok(environment) => {
            line.option("enabled-plugins-file").map_or_else(|| file(&environment, &node.data_dir), PathBuf::from)
        }
        Err(error) => return Outcome::error(exit::DATA, &error.to_string()),
    };
    if command == "directories" {
        let (data, file) = (node.data_dir.display().to_string(), file.display().to_string());
        return Outcome::done(match format.is_json() {
            true => {
                format!("{}\n", json!({"enabled_plugins_file": file, "plugins_dir": "", "plugins_expand_dir": data}))
            }
            // Plugins are in the binary, and need no place to be unpacked.
            false => {
                let binary = std::env::current_exe().unwrap_or_default();
                format!(
                    "Plugin archives directory: {}\nPlugin expansion directory: {data}\nEnabled plugins file: {file}\n",
                    binary.display()
                )
            }
        });
    }
    if matches!(command, "enable" | "disable" | "set") && !line.has("offline") && !uses_file(node, &file) {
        let text = format!(
            "unable to perform an operation on node '{}': {} is the enabled plugins file of another node. Run this \
             command on the target node's host, with its data directory, or use --offline to change this file. The \
             command was not executed",
            node.name,
            file.display()
        );
        return Outcome::error(exit::UNAVAILABLE, &text);
    }
    let enabled = match read(&file) {
        Ok(enabled) => enabled,
        Err(text) => return Outcome::error(exit::DATA, &text),
    };
    let asked = match line.has("offline") {
        true => None,
        false => match node.ask("status", &[], &json!({}), Some(TIMEOUT)) {
            Ok(answer) => answer.value,
            Err(error) if command == "is_enabled" => return Outcome::unanswered(node, error),
            Err(_) => None,
        },
    };
    let running: Option<BTreeSet<String>> = asked.map(|status| names(&status["active_plugins"]));
    let plugins = Plugins { node: &node.name, file: &file, enabled, running };
    match command {
        "list" => plugins.list(line, format),
        "is_enabled" => plugins.check(&line.arguments, format),
        _ => plugins.change(command, line, node),
    }
}

/// Whether the target node uses this enabled plugins file of the local host.
fn uses_file(node: &Node, file: &Path) -> bool {
    if !node.is_named {
        return true;
    }
    let ask = |command| node.ask(command, &[], &json!({}), Some(TIMEOUT));
    // The local node never forwards this query, so its refusal shows that the name belongs to another node.
    match ask("check_port_connectivity") {
        // Nodes on the same host can share the file.
        Err(AskError::Refused { kind, .. }) if kind == "elsewhere" => {
            ask("status").ok().and_then(|answer| answer.value).is_some_and(|status| {
                status["node"].as_str().is_some_and(is_on_this_host)
                    && status["enabled_plugin_file"].as_str().map(Path::new) == Some(file)
            })
        }
        Ok(_) | Err(AskError::Refused { .. }) => true,
        Err(AskError::Unreachable(_) | AskError::Timeout) => {
            Names::one(&node.configured_name).mean(&node.name, Typed::Here)
        }
    }
}

fn names(list: &Value) -> BTreeSet<String> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// What is in the file: one list of atoms. A file that is not there has none.
fn read(path: &Path) -> Result<BTreeSet<String>, String> {
    let text = match text_input::read_file(path, MAX_FILE_BYTES) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        Err(error) => return Err(format!("Could not read enabled plugins file at {}: {error}", path.display())),
    };
    let text: String = text.split(['\n', '\r']).map(|line| line.split('%').next().unwrap_or_default()).collect();
    let list = text.trim().strip_suffix('.').map(str::trim).and_then(|text| text.strip_prefix('[')?.strip_suffix(']'));
    let list =
        list.ok_or_else(|| format!("The file {} contains no list of plugins: expected [a,b].", path.display()))?;
    let names = list.split(',').map(|name| name.trim().trim_matches('\'')).filter(|name| !name.is_empty());
    Ok(names.map(str::to_owned).collect())
}

struct Plugins<'a> {
    node: &'a str,
    file: &'a Path,
    /// What is in the file.
    enabled: BTreeSet<String>,
    /// What the node has; `None`: it was not asked, or does not answer.
    running: Option<BTreeSet<String>>,
}

impl Plugins<'_> {
    /// Plugins that are on, as far as is known.
    fn active(&self) -> BTreeSet<String> {
        self.running.clone().unwrap_or_else(|| active(&[]).into_iter().map(str::to_owned).collect())
    }

    fn list(&self, line: &CommandLine, format: Format) -> Outcome {
        let pattern = line.arguments.first().map_or(".*", String::as_str);
        let Ok(pattern) = broker::auth::Pattern::new(pattern) else {
            return Outcome::error(exit::DATA, "the pattern is not a valid regular expression");
        };
        let active = self.active();
        let is_listed = |name: &str| {
            pattern.matches(name)
                && (!line.has("enabled") || self.enabled.contains(name))
                && (!line.has("implicitly-enabled") || self.enabled.contains(name) || active.contains(name))
        };
        let version = broker::RABBITMQ_VERSION;
        let plugin = |name: &str| {
            let is_running = self.running.is_some() && active.contains(name);
            let state = match () {
                () if self.enabled.contains(name) => "enabled",
                () if active.contains(name) => "implicit",
                () => "not_enabled",
            };
            json!({
                "name": name, "version": version, "running_version": if is_running { version } else { "" },
                "enabled": state, "running": is_running,
            })
        };
        let listed: Vec<Value> =
            PLUGINS.into_iter().filter(|(name, _)| is_listed(name)).map(|(name, _)| plugin(name)).collect();
        let status = if self.running.is_some() { "running" } else { "offline" };
        if format.is_json() {
            let how = if line.has("minimal") { "minimal" } else { "normal" };
            return Outcome::done(format!("{}\n", json!({"status": status, "format": how, "plugins": listed})));
        }
        let mut out = String::new();
        if line.has("minimal") {
            listed.iter().for_each(|plugin| _ = writeln!(out, "{}", plugin["name"].as_str().unwrap_or_default()));
            return Outcome::done(out);
        }
        if !line.has("quiet") && !line.has("silent") {
            let status = match status {
                "running" => format!("* = running on {}", self.node),
                _ => format!("{} is stopped; * (running) status is not available", self.node),
            };
            let _ =
                write!(out, " Configured: E = explicitly enabled; e = implicitly enabled\n | Status: {status}\n |/\n");
        }
        let width = listed.iter().filter_map(|plugin| plugin["name"].as_str()).map(str::len).max().unwrap_or(0);
        for plugin in &listed {
            let enabled = match plugin["enabled"].as_str() {
                Some("enabled") => 'E',
                Some("implicit") => 'e',
                _ => ' ',
            };
            let running = if plugin["running"] == true { '*' } else { ' ' };
            let name = plugin["name"].as_str().unwrap_or_default();
            let _ = writeln!(out, "[{enabled}{running}] {name:width$} {version}");
        }
        Outcome { err: missing_warning(&self.enabled), ..Outcome::done(out) }
    }

    fn check(&self, wanted: &[String], format: Format) -> Outcome {
        let active = self.active();
        let missing: Vec<&str> = wanted.iter().map(String::as_str).filter(|name| !active.contains(*name)).collect();
        let of = |names: &[&str]| match names {
            [name] => format!("Plugin {name} is"),
            names => format!("Plugins {} are", names.join(", ")),
        };
        let node = self.node;
        if missing.is_empty() {
            let text = format!("{} enabled on node {node}", of(&wanted.iter().map(String::as_str).collect::<Vec<_>>()));
            let answer = json!({"result": "ok", "message": text});
            return Outcome::done(if format.is_json() { format!("{answer}\n") } else { format!("{text}\n") });
        }
        let active: Vec<&str> = active.iter().map(String::as_str).collect();
        let text = format!(
            "{} not enabled on node {node}. Enabled plugins and dependencies: {}",
            of(&missing),
            active.join(", ")
        );
        match format.is_json() {
            true => Outcome::failed(exit::UNAVAILABLE, format!("{}\n", json!({"result": "error", "message": text}))),
            false => Outcome::error(exit::UNAVAILABLE, &text),
        }
    }

    /// Rewrites the file, and has a running node apply it.
    fn change(self, command: &str, line: &CommandLine, node: &Node) -> Outcome {
        let known = || PLUGINS.into_iter().map(|(name, _)| name.to_owned());
        let named: BTreeSet<String> =
            if line.has("all") { known().collect() } else { line.arguments.iter().cloned().collect() };
        if named.is_empty() && command != "set" {
            return Outcome::failed(exit::USAGE, "Error (argument validation): not enough arguments.\n");
        }
        let active = self.active();
        let enabled: BTreeSet<String> = match command {
            "enable" => self.enabled.union(&named).cloned().collect(),
            "disable" => self.enabled.difference(&named).cloned().collect(),
            _ => named.clone(),
        };
        let atoms: Vec<String> = enabled.iter().map(|name| atom(name)).collect();
        let is_new = enabled != self.enabled || !self.file.exists();
        // Before the first start of the node its directory is not there.
        let write = || {
            self.file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
            std::fs::write(self.file, format!("[{}].\n", atoms.join(",")))
        };
        if is_new && let Err(error) = write() {
            let text = format!("Could not update enabled plugins file at {}: {error}", self.file.display());
            return Outcome::error(exit::DATA, &text);
        }
        let mut out = match atoms.as_slice() {
            [] => "All plugins have been disabled.\n".to_owned(),
            _ => format!("The following plugins have been configured:\n  {}\n", atoms.join("\n  ")),
        };
        if enabled == self.enabled {
            out.push_str("Plugin configuration unchanged.\n");
        }
        let wanted = with_dependencies(enabled.clone());
        let differs =
            |active: &BTreeSet<String>| OPTIONAL.iter().any(|it| wanted.contains(*it) != active.contains(*it));
        if differs(&active) {
            let ask = |command| node.ask(command, &[], &json!({}), Some(TIMEOUT));
            let status = self.running.as_ref().map(|_| ask("apply_plugins").and_then(|_| ask("status")));
            match status {
                Some(Err(AskError::Refused { kind, text })) if kind == "listeners" => {
                    return Outcome::error(exit::UNAVAILABLE, &text);
                }
                Some(Ok(status)) if !differs(&names(&status.value.clone().unwrap_or_default()["active_plugins"])) => {
                    out.push_str(&format!("Applied the plugin configuration to {}.\n", self.node));
                }
                _ => out.push_str("Offline change; changes will take effect at broker restart.\n"),
            }
        }
        let err = match command {
            "disable" => {
                let kept: Vec<&str> =
                    named.intersection(&active).map(String::as_str).filter(|name| !OPTIONAL.contains(name)).collect();
                let text =
                    format!("WARNING - these plugins are built in and cannot be disabled: {}\n", kept.join(", "));
                if kept.is_empty() { String::new() } else { text }
            }
            _ => missing_warning(&named),
        };
        Outcome { err, ..Outcome::done(out) }
    }
}

/// Says which plugins are not there, if any.
fn missing_warning(wanted: &BTreeSet<String>) -> String {
    match missing_of(wanted).as_slice() {
        [] => String::new(),
        missing => format!("WARNING - plugins currently enabled but missing: {}\n", missing.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_as_people_write_them_are_read() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("enabled_plugins");
        assert_eq!(read(&file), Ok(BTreeSet::new()), "there is none");
        for (text, plugins) in [
            ("[rabbitmq_management,rabbitmq_prometheus].\n", Some(2)),
            ("%% ours\n[ 'rabbitmq_management' ,\n  rabbitmq_top % later\n].", Some(2)),
            ("[].", Some(0)),
            ("[rabbitmq_management]", None),
            ("rabbitmq_management.", None),
            ("", None),
        ] {
            std::fs::write(&file, text).expect("written");
            assert_eq!(read(&file).ok().map(|names| names.len()), plugins, "{text}");
        }
    }

    #[test]
    fn what_listens_decides_what_is_there() {
        assert!(active(&["amqp"]).contains(&"rabbitmq_consistent_hash_exchange"));
        assert!(!active(&["amqp"]).contains(&"rabbitmq_management"));
        assert!(active(&["amqp", "http"]).contains(&"rabbitmq_management"));
        // Before a node runs it listens for nothing.
        assert_eq!(missing_warning(&BTreeSet::from(["rabbitmq_management".to_owned()])), "");
    }
}
