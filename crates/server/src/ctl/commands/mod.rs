//! The commands: their arguments, what they are for, and what is printed before the answer. The words are `rabbitmqctl`'s, which scripts look for.

mod checks;
mod messages;
mod nodes;
mod options;
mod people;
mod plugins;
mod policies;
mod queues;
mod shovels;
mod streams;
mod work_queues;

pub(super) use messages::has_trial;

use super::arguments::CommandLine;
use super::tools::Tool;

/// A command.
#[derive(Debug)]
pub(super) struct Command {
    /// Its name.
    pub(super) name: &'static str,
    /// Its arguments, for the help.
    pub(super) usage: &'static str,
    /// Fewest and most arguments.
    pub(super) arity: (usize, usize),
    /// What it does, for the help.
    pub(super) about: &'static str,
    /// Whether it deletes, stops or changes something: such a command is never suggested.
    pub(super) changes: bool,
    /// Where it can be carried out.
    pub(super) reach: Reach,
    /// Printed before the answer. `{0}` is the first argument, `{vhost}`, `{user}`, `{priority}` and `{node}` what they say.
    banner: &'static str,
}

/// For which nodes a command can be given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// For any node of the cluster, through the one that is asked.
    Cluster,
    /// For the one on this machine: it is about a process here, which may not be connected to others, or about ports as they are reached from here.
    OwnMachine,
    /// For a node that the CLI connects to itself. Its broker may be stopped, so no other node can forward the command.
    Direct,
}

/// A heading of the help, and what stands below it.
pub(super) type Section = (&'static str, &'static [Command]);

const MANY: usize = 100;

/// Shorthand for the tables: a command that changes something.
const fn command(
    name: &'static str,
    usage: &'static str,
    fewest: usize,
    most: usize,
    about: &'static str,
    banner: &'static str,
) -> Command {
    Command { name, usage, arity: (fewest, most), about, changes: true, reach: Reach::Cluster, banner }
}

/// One that looks, or waits, and leaves everything as it is.
const fn query(
    name: &'static str,
    usage: &'static str,
    fewest: usize,
    most: usize,
    about: &'static str,
    banner: &'static str,
) -> Command {
    Command { changes: false, ..command(name, usage, fewest, most, about, banner) }
}

/// Commands of RabbitMQ's tools that are not here, and why.
const ABSENT: &[(&str, &str)] = &[
    ("exec", "WarrenMQ does not use Elixir"),
    ("remote_shell", "WarrenMQ does not use Erlang"),
    ("observer", "WarrenMQ does not use Erlang"),
    ("runtime_thread_stats", "WarrenMQ does not use Erlang"),
    ("message_size_stats", "use the Prometheus histogram rabbitmq_message_size_bytes"),
    ("consume_event_stream", "bind a queue to the exchange amq.rabbitmq.event"),
    ("log_tail_stream", "follow the log file, or the service manager's log"),
    ("force_standalone_khepri_boot", "use `warrenmq recover` after the permanent loss of a majority"),
    ("remove_classic_queue_mirroring_from_policies", "mirroring keys in policies are ignored; see set_policy"),
    ("certificates", "run `openssl x509 -text -in FILE` on ssl_options.certfile; see check_certificate_expiration"),
    ("erlang_cookie_hash", "the cluster secret is never shown or hashed; see erlang_cookie_sources"),
    ("resolver_info", "host names are resolved by the system resolver; see resolve_hostname"),
    ("list_network_interfaces", "run `ip address`"),
    ("enable_auth_attempt_source_tracking", NO_ATTEMPTS),
    ("disable_auth_attempt_source_tracking", NO_ATTEMPTS),
    ("set_channel_interceptor_priorities", "channel interceptors are not supported"),
    ("list_channel_interceptors", "channel interceptors are not supported"),
];
const NO_ATTEMPTS: &str = "authentication attempts are not tracked by source; the log records each failure";

/// The headings of the help for a tool, and the commands below them.
pub(super) fn sections(tool: Tool) -> impl Iterator<Item = &'static Section> {
    let of_tool = match tool {
        Tool::Ctl => &[
            people::SECTIONS,
            policies::SECTIONS,
            queues::SECTIONS,
            work_queues::SECTIONS,
            messages::SECTIONS,
            shovels::SECTIONS,
            streams::SECTIONS,
            nodes::SECTIONS,
            checks::SECTIONS,
        ][..],
        Tool::Diagnostics => &[checks::SECTIONS, nodes::SECTIONS, queues::SECTIONS],
        Tool::Queues => &[queues::SECTIONS, work_queues::SECTIONS, messages::SECTIONS],
        Tool::Streams => &[streams::SECTIONS, queues::SECTIONS],
        Tool::Plugins => &[plugins::SECTIONS],
        Tool::Upgrade => &[nodes::SECTIONS],
    };
    of_tool.iter().copied().flatten()
}

/// All commands that a tool takes: those of its help first. Every tool takes those of `rabbitmqctl`, too.
fn all(tool: Tool) -> impl Iterator<Item = &'static Command> {
    sections(tool).chain(sections(Tool::Ctl)).flat_map(|(_, commands)| *commands)
}

/// The command of this name.
pub(super) fn find(name: &str, tool: Tool) -> Option<&'static Command> {
    all(tool).find(|command| command.name == name)
}

/// The names that begin so, for a shell that completes them.
pub(super) fn starting_with(prefix: &str, tool: Tool) -> impl Iterator<Item = &'static str> {
    let names = sections(tool).flat_map(|(_, commands)| *commands).map(|command| command.name);
    names.filter(move |name| name.starts_with(prefix))
}

/// Why there is no such command, if RabbitMQ has it.
pub(super) fn why_absent(name: &str) -> Option<&'static str> {
    ABSENT.iter().find(|(absent, _)| *absent == name).map(|(_, why)| *why)
}

/// The command whose name is nearest to a word, if one is near and does no harm to an operator who tries it.
pub(super) fn nearest(word: &str, tool: Tool) -> Option<&'static str> {
    const NEAR: usize = 3;
    let harmless = all(tool).filter(|command| !command.changes);
    let candidates = harmless.map(|command| (strsim::levenshtein(word, command.name), command.name));
    candidates.min().filter(|(distance, _)| *distance <= NEAR).map(|(_, name)| name)
}

impl Command {
    const fn direct(self) -> Self {
        Self { reach: Reach::Direct, ..self }
    }

    const fn on_own_machine(self) -> Self {
        Self { reach: Reach::OwnMachine, ..self }
    }

    /// What is printed before the answer.
    pub(super) fn banner(&self, line: &CommandLine, node: &str) -> String {
        let mut out = String::new();
        let mut rest = self.banner;
        // Each place once, from left to right: what an argument says is never expanded again.
        while let Some(start) = rest.find('{') {
            out.push_str(&rest[..start]);
            rest = &rest[start..];
            let found = rest.split_once('}').and_then(|(place, after)| Some((value(&place[1..], line, node)?, after)));
            match found {
                Some((value, after)) => {
                    out.push_str(&value);
                    rest = after;
                }
                None => {
                    out.push('{');
                    rest = &rest[1..];
                }
            }
        }
        out.push_str(rest);
        out
    }
}

/// What stands in a banner in place of a name.
fn value(place: &str, line: &CommandLine, node: &str) -> Option<String> {
    let argument = |place: usize| line.arguments.get(place).map_or("", String::as_str);
    let option = |name: &str, default: &str| line.option(name).unwrap_or(default).to_owned();
    let vhost = line.vhost();
    Some(match place {
        "0" | "1" | "2" => argument(place.parse().ok()?).to_owned(),
        "vhost" => vhost.to_owned(),
        "vhosts" if line.has("global") => "all vhosts".to_owned(),
        "vhosts" => format!("vhost \"{vhost}\""),
        "scope" if line.has("global") => format!("to node {node} (across all vhosts)"),
        "scope" => format!("in vhost {vhost}"),
        "limit" => line.option("limit").filter(|limit| *limit != "0").unwrap_or("all").to_owned(),
        "users" if line.has("global") => "all users".to_owned(),
        "users" => format!("user \"{}\"", line.option("user").unwrap_or(super::DEFAULT_USER)),
        "node" => node.to_owned(),
        "priority" => option("priority", "0"),
        "object_type" => option("object-type", "queue"),
        "number" => option("number", super::LOG_LINES),
        "family" => option("address-family", "ipv4"),
        "tags" => line.arguments.get(1..).unwrap_or_default().join(", "),
        "on_exchange" => line.arguments.get(1).map(|exchange| format!("on \"{exchange}\" ")).unwrap_or_default(),
        "conditions" => {
            let conditions = [("if-unused", "queue is unused"), ("if-empty", "queue is empty")];
            let set = conditions.into_iter().filter(|(flag, _)| line.has(flag)).map(|(_, words)| words);
            match set.collect::<Vec<_>>().join(" and ") {
                words if words.is_empty() => words,
                words => format!("if {words} "),
            }
        }
        "source" => match argument(0) {
            "" => "standard input".to_owned(),
            "-" => "standard output".to_owned(),
            file => format!("a file at \"{file}\""),
        },
        "patience" => option("timeout", "300"),
        "timeout" => {
            let seconds = line.option("timeout").and_then(|text| text.parse().ok()).unwrap_or(60.0_f64);
            format!("{seconds:?} seconds")
        }
        "memory" if argument(0) == "absolute" => format!("{} bytes", argument(1)),
        "memory" => argument(0).to_owned(),
        "disk" if argument(0) == "mem_relative" => format!("{} times the total RAM", argument(1)),
        "disk" => format!("{} bytes", argument(0)),
        "pattern" => line.arguments.first().map_or(".*", String::as_str).to_owned(),
        "plugins" if line.has("all") => "ALL plugins".to_owned(),
        "plugins" => "plugins".to_owned(),
        "plugin_lines" if line.arguments.is_empty() => String::new(),
        "plugin_lines" => format!(":\n{}", line.arguments.join("\n")),
        "which_plugins" if line.arguments.len() == 1 => format!("plugin {} is", argument(0)),
        "which_plugins" => format!("plugins {} are", line.arguments.join(", ")),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(words: &[&str]) -> CommandLine {
        CommandLine::parse(&words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>(), Tool::Ctl).expect("valid")
    }

    #[test]
    fn banners_say_what_is_done_and_expand_nothing_twice() {
        let banner = |words: &[&str]| find(words[0], Tool::Ctl).expect("known").banner(&line(words), "a@b");
        assert_eq!(banner(&["add_user", "{vhost}", "p"]), "Adding user \"{vhost}\" ...");
        assert_eq!(
            banner(&["set_policy", "p", "^q", "{\"max-length\":1}", "-p", "v"]),
            "Setting policy \"p\" for pattern \"^q\" to \"{\"max-length\":1}\" with priority \"0\" for vhost \"v\" ..."
        );
        assert_eq!(banner(&["list_queues"]), "Timeout: 60.0 seconds ...\nListing queues for vhost / ...");
        assert_eq!(
            banner(&["delete_queue", "q", "--if-unused"]),
            "Deleting queue 'q' on vhost '/' if queue is unused ..."
        );
        assert_eq!(banner(&["delete_queue", "q"]), "Deleting queue 'q' on vhost '/' ...");
        assert_eq!(banner(&["set_user_tags", "u", "a", "b"]), "Setting tags for user \"u\" to [a, b] ...");
    }

    #[test]
    fn a_mistyped_command_is_recognised() {
        assert_eq!(nearest("list_quees", Tool::Ctl), Some("list_queues"));
        assert_eq!(nearest("frobnicate", Tool::Ctl), None);
    }

    #[test]
    fn no_command_that_changes_something_is_suggested() {
        for word in ["rest", "stop_ap", "purge_queu", "delete_user", "drian"] {
            let found = nearest(word, Tool::Ctl).and_then(|name| find(name, Tool::Ctl));
            assert!(found.is_none_or(|command| !command.changes), "{word}: {found:?}");
        }
        assert!(find("reset", Tool::Ctl).is_some_and(|command| command.changes));
    }

    #[test]
    fn names_are_unique() {
        for tool in [Tool::Ctl, Tool::Plugins] {
            let mut names: Vec<_> =
                sections(tool).flat_map(|(_, commands)| *commands).map(|command| command.name).collect();
            names.sort_unstable();
            assert!(names.windows(2).all(|pair| pair[0] != pair[1]));
            assert!(names.iter().all(|name| why_absent(name).is_none()), "{names:?}");
        }
    }

    #[test]
    fn every_place_in_a_banner_has_a_value() {
        let line = line(&["x", "a", "b", "c"]);
        for command in sections(Tool::Ctl).chain(sections(Tool::Plugins)).flat_map(|(_, commands)| *commands) {
            let banner = command.banner(&line, "a@b");
            assert!(!banner.contains('{'), "{banner}");
        }
    }
}
