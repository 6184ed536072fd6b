//! `rabbitmq-env.conf`: variables for RabbitMQ's scripts, which a shell reads there. Here assignments are read, with quotes and names of other variables;
//! nothing is executed.

use std::cell::Cell;

/// What a line says.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    /// Counted from 1.
    pub line: usize,
    /// The variable. `None`: the line is more than an assignment.
    pub name: Option<String>,
    /// Its value. `None`: only a shell could tell.
    pub value: Option<String>,
    /// The text as it is written.
    pub text: String,
    /// A shell would assign the same value. This is `false` in a conditional block, or if the value uses an unknown variable.
    pub is_certain: bool,
}

/// Reads the assignments of a file. `variable` knows those that are set already.
pub(super) fn parse(content: &str, variable: &dyn Fn(&str) -> Option<String>) -> Vec<Assignment> {
    let mut found: Vec<Assignment> = Vec::new();
    let mut depth = 0;
    for (line, text) in statements(content) {
        let text = text.trim();
        let text = text.strip_prefix("export ").map_or(text, str::trim_start);
        if text.is_empty() || text.starts_with('#') {
            continue;
        }
        let is_conditional = depth > 0;
        let named = text.split_once('=').filter(|(name, _)| is_name(name));
        let Some((name, written)) = named else {
            // `export NAME` has said all before.
            if !is_name(text) {
                found.push(Assignment { line, name: None, value: None, text: text.to_owned(), is_certain: false });
            }
            depth = (depth + depth_change(text)).max(0);
            continue;
        };
        let is_certain = Cell::new(!is_conditional && !written.starts_with('~'));
        let known = |name: &str| {
            let before = found.iter().rev().find(|assignment| assignment.name.as_deref() == Some(name));
            // A shell has variables of its own, such as `HOSTNAME`. `SYS_PREFIX` is empty in RabbitMQ's packages.
            // Scripts append to the lists of Erlang arguments, which are empty by default.
            let is_optional = name == "SYS_PREFIX" || name.ends_with("_ARGS");
            let is_known = before.map_or_else(|| is_optional || variable(name).is_some(), |it| it.is_certain);
            is_certain.set(is_certain.get() && is_known);
            before.map_or_else(|| variable(name), |assignment| assignment.value.clone())
        };
        let value = word(written, &known);
        let is_certain = is_certain.get() && value.is_some();
        found.push(Assignment { line, name: Some(name.to_owned()), value, text: text.to_owned(), is_certain });
    }
    found
}

/// Whether a statement can set or unset a variable, directly or by reading another file.
pub(super) fn may_set(text: &str, name: &str) -> bool {
    let runs = |names: &[&str]| commands(text).any(|command| names.contains(&command));
    text.contains(&format!("{name}="))
        || text.contains(&format!("{name}:="))
        || runs(&[".", "source", "eval"])
        || (runs(&["unset"]) && text.contains(name))
}

/// The first word of each command in a statement.
fn commands(text: &str) -> impl Iterator<Item = &str> {
    let code = text.split(" #").next().unwrap_or_default();
    code.split([';', '&', '|', ')'])
        .filter_map(|command| command.split_whitespace().find(|word| !matches!(*word, "then" | "else" | "do")))
}

/// The number of blocks that a statement opens, minus those that it closes.
fn depth_change(text: &str) -> i64 {
    let change = |command| match command {
        "if" | "case" | "for" | "while" | "until" | "{" => 1,
        "fi" | "esac" | "done" | "}" => -1,
        _ => 0,
    };
    commands(text).map(change).sum()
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
    fn other_lines_are_told_by_their_number() {
        let found = parse("# comment\n\nA=1\nexport A\nulimit -n 65536\nif [ -f x ]; then\n", &|_| None);
        let lines: Vec<_> = found.iter().map(|assignment| (assignment.line, assignment.name.as_deref())).collect();
        assert_eq!(lines, [(3, Some("A")), (5, None), (6, None)]);
    }
}
