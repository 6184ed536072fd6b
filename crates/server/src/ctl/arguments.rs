//! The command line of `rabbitmqctl`: options anywhere, as `--name value` or `--name=value`, and the rest in order.

use std::collections::BTreeMap;

use super::tools::Tool;

/// Options with a value, by each of their names.
const WITH_VALUE: &[(&str, &str)] = &[
    ("-n", "node"),
    ("--node", "node"),
    ("-p", "vhost"),
    ("--vhost", "vhost"),
    ("-t", "timeout"),
    ("--timeout", "timeout"),
    ("--formatter", "formatter"),
    ("--priority", "priority"),
    ("--apply-to", "apply-to"),
    ("-d", "description"),
    ("--description", "description"),
    ("--tags", "tags"),
    ("--default-queue-type", "default-queue-type"),
    ("--user", "user"),
    ("--pid", "pid"),
    ("-P", "pid"),
    ("--format", "format"),
    ("--per-connection-delay", "per-connection-delay"),
    ("--limit", "limit"),
    ("--config", "config"),
    ("--data-dir", "data-dir"),
    ("--erlang-cookie", "erlang-cookie"),
    ("--printer", "printer"),
    ("--file", "file"),
    ("--enabled-plugins-file", "enabled-plugins-file"),
    ("--plugins-dir", "plugins-dir"),
    ("--rabbitmq-home", "rabbitmq-home"),
    ("--aliases-file", "aliases-file"),
    ("--script-name", "script-name"),
    ("--vhost-pattern", "vhost-pattern"),
    ("--queue-pattern", "queue-pattern"),
    ("--membership", "membership"),
    ("--unit", "unit"),
    ("--within", "within"),
    ("--address", "address"),
    ("--address-family", "address-family"),
    ("--number", "number"),
    ("-N", "number"),
    ("--object-type", "object-type"),
    ("--hashing-algorithm", "hashing-algorithm"),
    ("--queue-timeout", "queue-timeout"),
    ("--cipher", "cipher"),
    ("--hash", "hash"),
    ("--iterations", "iterations"),
    ("--preferred-leader-node", "preferred-leader-node"),
    ("--from", "from"),
    ("--to", "to"),
    ("--sequences", "sequences"),
    ("--generation", "generation"),
    ("--to-exchange", "to-exchange"),
    ("--to-routing-key", "to-routing-key"),
    ("--count", "count"),
    ("--payload-bytes", "payload-bytes"),
    ("--state", "state"),
    ("--text", "text"),
    ("--exchange", "exchange"),
    ("--routing-key", "routing-key"),
    ("--header", "header"),
    ("--reason", "reason"),
    ("--after", "after"),
    ("--before", "before"),
    ("--message-id", "message-id"),
    ("--correlation-id", "correlation-id"),
    ("--due-after", "due-after"),
    ("--due-before", "due-before"),
    ("--delay", "delay"),
    ("--partitions", "partitions"),
    ("--binding-keys", "binding-keys"),
    ("--routing-keys", "routing-keys"),
    ("--max-length-bytes", "max-length-bytes"),
    ("--max-age", "max-age"),
    ("--stream-max-segment-size-bytes", "stream-max-segment-size-bytes"),
    ("--leader-locator", "leader-locator"),
    ("--initial-cluster-size", "initial-cluster-size"),
    ("--stream", "stream"),
    ("--reference", "reference"),
];

/// Options without one.
const FLAGS: &[(&str, &str)] = &[
    ("-q", "quiet"),
    ("--quiet", "quiet"),
    ("-s", "silent"),
    ("--silent", "silent"),
    ("-l", "longnames"),
    ("--longnames", "longnames"),
    ("--no-table-headers", "no-table-headers"),
    ("--table-headers", "table-headers"),
    ("--dry-run", "dry-run"),
    ("--accept-loss", "accept-loss"),
    ("--help", "help"),
    ("-h", "help"),
    ("--global", "global"),
    ("--online", "online"),
    ("--offline", "offline"),
    ("--local", "local"),
    ("--disc", "disc"),
    ("--across-all-vhosts", "across-all-vhosts"),
    ("-e", "if-empty"),
    ("--if-empty", "if-empty"),
    ("-u", "if-unused"),
    ("--if-unused", "if-unused"),
    ("--skip-if-unchanged", "skip-if-unchanged"),
    ("--pre-hashed-password", "pre-hashed-password"),
    ("--protected-from-deletion", "protected-from-deletion"),
    ("--all", "all"),
    ("-a", "all"),
    ("--used", "used"),
    ("--offset", "offset"),
    ("--writer", "writer"),
    ("--force", "force"),
    ("--only-down", "only-down"),
    ("--wait", "wait"),
    ("--idempotent", "idempotent"),
    ("--by-source", "by-source"),
    ("--tracking", "tracking"),
    ("--pad-to-header", "pad-to-header"),
    ("-V", "verbose"),
    ("--verbose", "verbose"),
    ("-o", "opt-in"),
    ("--opt-in", "opt-in"),
    ("--experimental", "opt-in"),
    ("--errors-only", "errors-only"),
    ("--list-commands", "list-commands"),
    ("--details", "details"),
    ("--print-stacktrace", "print-stacktrace"),
    ("-?", "help"),
    ("--version", "version"),
];

/// Flags that mean something else to `rabbitmq-plugins`, or nothing to others.
const OF_PLUGINS: &[(&str, &str)] = &[
    ("-e", "implicitly-enabled"),
    ("--implicitly-enabled", "implicitly-enabled"),
    ("-E", "enabled"),
    ("--enabled", "enabled"),
    ("-m", "minimal"),
    ("--minimal", "minimal"),
    ("-v", "verbose"),
];

/// An option's spelling and its name.
type Spelling = (&'static str, &'static str);

/// Options that have a value for one command, and are flags otherwise.
const WITH_VALUE_FOR_COMMAND: &[(&str, Spelling)] = &[
    ("check_port_connectivity", ("-a", "address")),
    ("resolve_hostname", ("-a", "address-family")),
    ("update_vhost_metadata", ("--protected-from-deletion", PROTECTED)),
];

/// The flag that `true` or `false` may follow as a separate word.
const PROTECTED: &str = "protected-from-deletion";

/// What a flag is that was given.
const TRUE: &str = "true";
/// What it is after `--no-flag` and `--flag=false`.
pub(super) const FALSE: &str = "false";

/// A word such as `-5` or `-1.5` is a positional argument.
fn is_negative_number(word: &str) -> bool {
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    word.strip_prefix('-').is_some_and(|number| number.splitn(2, '.').all(is_digits))
}

/// What the meaning of an option depends on.
#[derive(Clone, Copy)]
struct Syntax {
    tool: Tool,
    /// The command's entry in [`WITH_VALUE_FOR_COMMAND`].
    with_value: Option<Spelling>,
}

/// A command line, taken apart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CommandLine {
    /// The first word that is no option.
    pub(super) command: Option<String>,
    /// The words after it.
    pub(super) arguments: Vec<String>,
    /// By name; of flags the value is `true`. Of two the later counts.
    pub(super) options: BTreeMap<&'static str, String>,
}

impl CommandLine {
    /// Takes a command line apart.
    ///
    /// # Errors
    /// An option that is not known, or lacks its value, as it stands there.
    pub(super) fn parse(words: &[String], tool: Tool) -> Result<Self, String> {
        // Options can precede the command, so the command is known only after the line has been parsed.
        let for_command = WITH_VALUE_FOR_COMMAND.iter().find_map(|&(command, with_value)| {
            let line = Self::parse_as(words, Syntax { tool, with_value: Some(with_value) }).ok()?;
            // Otherwise, the word after the flag is the virtual host or another option.
            let is_value = |value| matches!(value, TRUE | FALSE) && !line.arguments.is_empty();
            let fits = line.command.as_deref() == Some(command) && line.option(PROTECTED).is_none_or(is_value);
            fits.then_some(line)
        });
        for_command.map_or_else(|| Self::parse_as(words, Syntax { tool, with_value: None }), Ok)
    }

    fn parse_as(words: &[String], syntax: Syntax) -> Result<Self, String> {
        let mut line = Self::default();
        let mut words = words.iter();
        let mut only_words = false;
        while let Some(word) = words.next() {
            if only_words || !word.starts_with('-') || word == "-" || is_negative_number(word) {
                line.put_word(word);
            } else if word == "--" {
                only_words = true;
            } else if !word.starts_with("--") && word.len() > 2 {
                line.put_short_options(word, &mut words, syntax).map_err(|_| word.clone())?;
            } else {
                line.put_option(word, &mut words, syntax)?;
            }
        }
        Ok(line)
    }

    fn put_word(&mut self, word: &str) {
        match self.command {
            None => self.command = Some(word.to_owned()),
            Some(_) => self.arguments.push(word.to_owned()),
        }
    }

    /// Adds a group of one-letter options, such as `-qs`. Only the last one can have a value.
    fn put_short_options<'a>(
        &mut self,
        word: &str,
        words: &mut impl Iterator<Item = &'a String>,
        syntax: Syntax,
    ) -> Result<(), String> {
        let mut letters = word.chars().skip(1).peekable();
        while let Some(letter) = letters.next() {
            let option = format!("-{letter}");
            match letters.peek() {
                Some(_) => self.put_option(&option, &mut std::iter::empty(), syntax)?,
                None => self.put_option(&option, words, syntax)?,
            }
        }
        Ok(())
    }

    fn put_option<'a>(
        &mut self,
        word: &str,
        words: &mut impl Iterator<Item = &'a String>,
        syntax: Syntax,
    ) -> Result<(), String> {
        let (name, value) = match word.split_once('=') {
            Some((name, value)) if name.starts_with("--") => (name, Some(value)),
            _ => (word, None),
        };
        let find = |known: &[(&'static str, &'static str)]| {
            known.iter().find(|(spelling, _)| *spelling == name).map(|(_, meaning)| *meaning)
        };
        // `--no-wait` is `--wait` with the other meaning, unless there is a flag of this name.
        let negated = word.strip_prefix("--no-").map(|positive| format!("--{positive}"));
        let of_tool = if syntax.tool == Tool::Plugins { OF_PLUGINS } else { &[] };
        let negated = FLAGS.iter().chain(of_tool).find(|(spelling, _)| Some(*spelling) == negated.as_deref());
        if let Some(flag) = find(of_tool).filter(|_| value.is_none()) {
            self.options.insert(flag, TRUE.to_owned());
        } else if let Some(option) = find(syntax.with_value.as_slice()).or_else(|| find(WITH_VALUE)) {
            let value = value.map(str::to_owned).or_else(|| words.next().cloned()).ok_or_else(|| word.to_owned())?;
            self.options.insert(option, value);
        } else if let Some(flag) = find(FLAGS).filter(|_| value.is_none_or(|value| matches!(value, TRUE | FALSE))) {
            self.options.insert(flag, value.unwrap_or(TRUE).to_owned());
        } else if let Some((_, flag)) = negated {
            self.options.insert(flag, FALSE.to_owned());
        } else {
            return Err(word.to_owned());
        }
        Ok(())
    }

    /// An option's value.
    pub(super) fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    /// Whether a flag is set.
    pub(super) fn has(&self, flag: &str) -> bool {
        self.option(flag).is_some_and(|value| value != FALSE)
    }

    /// The virtual host that is meant.
    pub(super) fn vhost(&self) -> &str {
        self.option("vhost").unwrap_or("/")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(words: &[&str]) -> Result<CommandLine, String> {
        CommandLine::parse(&words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>(), Tool::Ctl)
    }

    #[test]
    fn options_stand_anywhere_and_in_both_forms() {
        let line = parse(&["-q", "-n", "a@b", "set_policy", "-p", "v", "name", "--priority=3", ".*", "{}"]).unwrap();
        assert_eq!(line.command.as_deref(), Some("set_policy"));
        assert_eq!(line.arguments, ["name", ".*", "{}"]);
        assert_eq!((line.vhost(), line.option("priority"), line.has("quiet")), ("v", Some("3"), true));
    }

    #[test]
    fn words_behind_two_dashes_are_no_options() {
        let line = parse(&["add_user", "--", "-u", "-p"]).unwrap();
        assert_eq!(line.arguments, ["-u", "-p"]);
        assert_eq!(line.vhost(), "/");
    }

    #[test]
    fn unknown_options_and_missing_values_are_refused() {
        assert_eq!(parse(&["list_users", "--nonsense"]), Err("--nonsense".to_owned()));
        assert_eq!(parse(&["list_users", "-p"]), Err("-p".to_owned()));
        assert_eq!(parse(&["list_users", "--quiet=3"]), Err("--quiet=3".to_owned()));
        assert_eq!(parse(&["list", "-m"]), Err("-m".to_owned()), "it is for plugins alone");
    }

    #[test]
    fn flags_can_be_taken_back() {
        let line = parse(&["shutdown", "--no-wait", "--quiet=false", "--no-table-headers"]).unwrap();
        assert_eq!((line.has("wait"), line.option("wait")), (false, Some("false")));
        assert!(!line.has("quiet") && line.has("no-table-headers"));
    }
}
