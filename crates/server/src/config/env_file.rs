//! Parses `rabbitmq-env.conf`, which RabbitMQ runs in a shell. This parser evaluates assignments, quotes and variable
//! references. It executes nothing, and reports the code that it cannot evaluate.
//!
//! Evaluating more syntax can change the name or the data directory of an existing node during an upgrade.

use std::cell::Cell;
use std::path::Path;

use super::file;

/// One statement of the file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    /// The line number, starting at 1.
    pub line: usize,
    /// The variable, or `None` if the statement is not an assignment.
    pub name: Option<String>,
    /// The value, or `None` if it needs a shell.
    pub value: Option<String>,
    /// The source text.
    pub text: String,
    /// The code that can have another effect in a shell. It includes the statements of a sourced file.
    pub shell_code: Vec<String>,
}

/// Parses a file. `variable` looks up the process environment.
pub(super) fn parse(content: &str, variable: &dyn Fn(&str) -> Option<String>) -> Vec<Assignment> {
    let mut scope = Scope { earlier: Vec::new(), variable };
    let mut depth = 0;
    for (line, text) in statements(content) {
        let text = text.trim();
        let exported = text.strip_prefix("export ").map(str::trim_start);
        let text = exported.filter(|rest| !rest.starts_with(EXPANSION_START)).unwrap_or(text);
        if text.is_empty() || text.starts_with('#') {
            continue;
        }
        let is_conditional = depth > 0;
        let named = text.split_once('=').filter(|(name, _)| is_name(name));
        let Some((name, written)) = named else {
            // `export NAME` changes no value.
            if !is_name(text) {
                let shell_code = scope.with_sourced_files(text, is_conditional);
                scope.earlier.push(Assignment { line, name: None, value: None, text: text.to_owned(), shell_code });
            }
            depth = (depth + depth_change(text)).max(0);
            continue;
        };
        let value = word(written, &|name| scope.value(name));
        let shell_code = if is_conditional || value.is_none() {
            vec![text.to_owned()]
        } else if scope.exact_word(written).is_some() {
            Vec::new()
        } else if is_argument_list(name) {
            vec![format!("{name}={}", scope.inexact_arguments(written))]
        } else {
            vec![text.to_owned()]
        };
        scope.earlier.push(Assignment { line, name: Some(name.to_owned()), value, text: text.to_owned(), shell_code });
    }
    scope.earlier
}

/// The first characters of a word that a shell expands, as in `export $(cat FILE)`.
const EXPANSION_START: [char; 3] = ['$', '`', '"'];

/// The variables that a statement can refer to.
struct Scope<'a> {
    earlier: Vec<Assignment>,
    variable: &'a dyn Fn(&str) -> Option<String>,
}

impl Scope<'_> {
    fn value(&self, name: &str) -> Option<String> {
        let latest = self.earlier.iter().rev().find(|statement| statement.name.as_deref() == Some(name));
        latest.map_or_else(|| (self.variable)(name), |assignment| assignment.value.clone())
    }

    /// Whether a shell has the same value for a variable.
    fn is_exact(&self, name: &str) -> bool {
        for statement in self.earlier.iter().rev() {
            if statement.name.as_deref() == Some(name) {
                return statement.shell_code.is_empty();
            }
            if statement.shell_code.iter().any(|code| may_set(code, name)) {
                return false;
            }
        }
        // A shell has variables of its own, such as `HOSTNAME`. `SYS_PREFIX` is empty in RabbitMQ's packages.
        // Scripts append to the lists of Erlang arguments, which are empty by default.
        name == "SYS_PREFIX" || is_argument_list(name) || (self.variable)(name).is_some()
    }

    /// The value of a word, if a shell computes the same value.
    fn exact_word(&self, written: &str) -> Option<String> {
        let is_exact = Cell::new(!written.starts_with('~'));
        let value = word(written, &|name| {
            is_exact.set(is_exact.get() && self.is_exact(name));
            self.value(name)
        });
        value.filter(|_| is_exact.get())
    }

    /// The Erlang flags, with their values, that refer to a variable with an unknown value.
    fn inexact_arguments(&self, written: &str) -> String {
        let mut arguments: Vec<String> = Vec::new();
        for word in written.replace('"', "").split_whitespace() {
            let is_flag = word.strip_prefix(['-', '+']).is_some_and(is_name);
            match arguments.last_mut() {
                Some(argument) if !is_flag => argument.extend([word, " "]),
                _ => arguments.push(format!("{word} ")),
            }
        }
        arguments.retain(|argument| self.exact_word(&format!("\"{argument}\"")).is_none());
        arguments.concat()
    }

    /// Replaces each `source` command with the statements of its file. Nested `source` commands remain.
    fn with_sourced_files(&self, text: &str, is_conditional: bool) -> Vec<String> {
        let is_optional = is_conditional || text.starts_with("if ") || text.contains("&&") || text.contains("||");
        let mut code = Vec::new();
        let mut rest = Vec::new();
        for command in text.split([';', '&', '|']) {
            match self.sourced_file(command, is_optional) {
                Some(content) => code.extend(statements(&content).into_iter().map(|(_, text)| text.trim().to_owned())),
                None => rest.push(command),
            }
        }
        code.retain(|text| !text.starts_with('#'));
        code.push(rest.join(";"));
        code
    }

    /// The content of the file that a command sources, if it is known. A missing optional file is empty.
    fn sourced_file(&self, command: &str, is_optional: bool) -> Option<String> {
        let ("." | "source", argument) = split_command(command) else { return None };
        let path = self.exact_word(argument).filter(|path| path.starts_with('/') && !path.contains(['*', '?', '[']))?;
        let path = Path::new(&path);
        if path.is_file() { file::read(path).ok() } else { (is_optional && !path.try_exists().ok()?).then(String::new) }
    }
}

fn is_argument_list(name: &str) -> bool {
    ["_ARGS", "_OPTS", "FLAGS"].iter().any(|suffix| name.ends_with(suffix))
}

/// Whether a statement can set or unset a variable, with or without the prefix `RABBITMQ_`.
pub(super) fn may_set(text: &str, name: &str) -> bool {
    let is_assigned = text.match_indices(name).any(|(start, _)| {
        let (before, after) = (text[..start].trim_end_matches("RABBITMQ_"), &text[start + name.len()..]);
        !before.ends_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
            && ["=", ":=", "+="].iter().any(|operator| after.starts_with(operator))
    });
    is_assigned
        || commands(text).any(|(command, arguments)| match command {
            "." | "source" | "eval" => true,
            "export" => arguments.trim_start_matches('"').starts_with(EXPANSION_START),
            "read" | "unset" => arguments.contains(name),
            _ => false,
        })
}

/// Whether a statement computes `rabbit@` and the short host name, which is the default node name.
pub(super) fn sets_default_node_name(text: &str, host_name: &str) -> bool {
    let text = text.split(" #").next().unwrap_or_default().replace('"', "");
    let Some(host) = text.trim().trim_start_matches("RABBITMQ_").strip_prefix("NODENAME=rabbit@") else { return false };
    match host {
        "$(hostname -s)" | "`hostname -s`" | "$(hostname --short)" | "`hostname --short`" | "${HOSTNAME%%.*}" => true,
        "$(hostname)" | "`hostname`" => !host_name.contains('.'),
        _ => false,
    }
}

/// The name and the arguments of each command in a statement.
fn commands(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let code = text.split(" #").next().unwrap_or_default();
    code.split([';', '&', '|', ')']).map(split_command)
}

/// Splits a command into its name and its arguments. It skips leading keywords and an assignment to `IFS`.
fn split_command(mut command: &str) -> (&str, &str) {
    loop {
        command = command.trim();
        let (name, arguments) = command.split_once(char::is_whitespace).unwrap_or((command, ""));
        if !matches!(name, "then" | "else" | "do" | "{") && !name.starts_with("IFS=") {
            return (name, arguments.trim_start());
        }
        command = arguments;
    }
}

/// The number of blocks that a statement opens, minus those that it closes.
fn depth_change(text: &str) -> i64 {
    let change = |(command, _)| match command {
        "if" | "case" | "for" | "while" | "until" => 1,
        "fi" | "esac" | "done" | "}" => -1,
        _ => 0,
    };
    let braces = text.split([' ', '\t', ')']).take_while(|word| !word.starts_with('#')).filter(|word| *word == "{");
    commands(text).map(change).chain(braces.map(|_| 1)).sum()
}

/// Splits a file into statements, each with the number of its first line. An open quote or a backslash continues a statement on the next line.
fn statements(content: &str) -> Vec<(usize, String)> {
    let mut statements: Vec<(usize, String)> = Vec::new();
    let (mut quote, mut is_continued) = (None, false);
    for (text, line) in content.lines().zip(1..) {
        match statements.last_mut() {
            Some((_, open)) if is_continued => {
                open.pop();
                open.push_str(text);
            }
            Some((_, open)) if quote.is_some() => open.extend(["\n", text]),
            _ => statements.push((line, text.to_owned())),
        }
        is_continued = false;
        let mut previous = ' ';
        for character in text.chars() {
            match (character, quote) {
                _ if is_continued => is_continued = false,
                ('#', None) if previous.is_whitespace() => break,
                ('\\', None | Some('"')) => is_continued = true,
                ('\'' | '"', None) => quote = Some(character),
                (end, Some(begun)) if end == begun => quote = None,
                _ => {}
            }
            previous = character;
        }
    }
    statements
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// A word as a shell reads it, up to the end of the line. `None`: it has more words, or something to execute.
fn word(written: &str, known: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    let mut value = String::new();
    let mut quote = None;
    let mut rest = written;
    while let Some(character) = rest.chars().next() {
        rest = &rest[character.len_utf8()..];
        match (character, quote) {
            ('\'' | '"', None) => quote = Some(character),
            (end, Some(begun)) if end == begun => quote = None,
            (_, Some('\'')) => value.push(character),
            ('\\', _) => {
                let escaped = rest.chars().next()?;
                rest = &rest[escaped.len_utf8()..];
                // Within quotes a backslash before anything else is one.
                if quote.is_some() && !matches!(escaped, '"' | '\\' | '$' | '`') {
                    value.push('\\');
                }
                value.push(escaped);
            }
            ('`', _) => return None,
            ('$', _) => {
                let (name, after) = match rest.strip_prefix('{') {
                    Some(braced) => braced.split_once('}')?,
                    None => rest
                        .split_at(rest.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).unwrap_or(rest.len())),
                };
                if !is_name(name) {
                    return None;
                }
                value.push_str(&known(name).unwrap_or_default());
                rest = after;
            }
            (' ' | '\t' | ';', None) => {
                let after = rest.trim_start_matches([' ', '\t', ';']);
                return (after.is_empty() || after.starts_with('#')).then_some(value);
            }
            ('&' | '|' | '<' | '>' | '(' | ')', None) => return None,
            _ => value.push(character),
        }
    }
    quote.is_none().then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(line: &str) -> Option<String> {
        let variable = |name: &str| (name == "HOME").then(|| "/root".to_owned());
        let mut found = parse(&format!("BASE=/var\n{line}\n"), &variable);
        let last = found.pop().expect("an assignment");
        assert_eq!((last.line, last.name.as_deref()), (2, Some("A")), "{line}");
        last.value
    }

    #[test]
    fn words_are_read_as_a_shell_reads_them() {
        for (line, expected) in [
            ("A=rabbit@one", "rabbit@one"),
            ("export A=\"x y\" # comment", "x y"),
            ("A='it''s $HOME'", "its $HOME"),
            ("A=$BASE/${HOME}x", "/var//rootx"),
            (r#"A="a\"b\c\$" ;"#, r#"a"b\c$"#),
            ("A=", ""),
            ("A=\"x\n y \\\nz\" # it's", "x\n y z"),
            ("A=x#y", "x#y"),
        ] {
            assert_eq!(value(line).as_deref(), Some(expected), "{line}");
        }
    }

    #[test]
    fn what_only_a_shell_could_tell_has_no_value() {
        for line in ["A=$(cat /secret)", "A=`hostname`", "A=${B:-c}", "A=b c", "A=\"open", "A=b && c", "A=a|b"] {
            assert_eq!(value(line), None, "{line}");
        }
    }

    #[test]
    fn a_fully_qualified_host_name_is_not_the_default_node_name() {
        assert!(sets_default_node_name("NODENAME=rabbit@$(hostname)", "one"));
        assert!(!sets_default_node_name("NODENAME=rabbit@$(hostname)", "one.example"));
    }

    #[test]
    fn other_lines_are_told_by_their_number() {
        let found = parse("# comment\n\nA=1\nexport A\nulimit -n 65536\nif [ -f x ]; then\n", &|_| None);
        let lines: Vec<_> = found.iter().map(|assignment| (assignment.line, assignment.name.as_deref())).collect();
        assert_eq!(lines, [(3, Some("A")), (5, None), (6, None)]);
    }
}
