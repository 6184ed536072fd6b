//! The sysctl format of `rabbitmq.conf`: `key = value` on a line, `#` begins a comment.
//!
//! As RabbitMQ reads it: a key is words with dots in between, a dot that belongs to a word is written `\.`; a value is the rest of the
//! line up to a `#`, without the spaces around it. A value in single quotes may have a `#` in it (RabbitMQ 3.13 and later), and one between `'''` line
//! ends. `include PATH` stands for the lines of other files. Of two lines with the same key the later counts.

use std::path::Path;

use super::{ConfigError, Place};

/// Largest file in bytes that is read: a configuration of this size is a mistake, such as a log or a device.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// A setting as it stands in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    /// Where.
    pub place: Place,
    /// The words of the key.
    pub key: Vec<String>,
    /// The value; never empty unless in quotes.
    pub value: String,
    /// Whether a `#` cut the value short without a space in front of it: `pass#word`.
    pub cut: bool,
}

impl Entry {
    /// The key as it is written.
    pub(super) fn key_text(&self) -> String {
        self.key.iter().map(|word| word.replace('.', "\\.")).collect::<Vec<_>>().join(".")
    }
}

/// A line that says something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Line {
    /// `key = value`.
    Setting(Entry),
    /// `include PATH`, which may have wildcards.
    Include { place: Place, path: String },
}

/// Reads a file, whichever line ends it has.
///
/// # Errors
/// What is wrong with it, for the operator.
pub(super) fn read(path: &Path) -> Result<String, String> {
    let content =
        text_input::read_file(path, MAX_FILE_BYTES).map_err(|error| format!("cannot read the file: {error}"))?;
    Ok(if content.contains('\r') { content.replace("\r\n", "\n").replace('\r', "\n") } else { content })
}

/// Takes the content of a file apart.
///
/// # Errors
/// The first line that is neither empty, a comment, nor a setting.
pub(super) fn parse(path: &Path, content: &str) -> Result<Vec<Line>, ConfigError> {
    let mut found = Vec::new();
    let mut lines = content.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let place = Place::Line { file: path.to_owned(), line: number };
        if let Some(included) = include(line) {
            found.push(Line::Include { place, path: included.to_owned() });
            continue;
        }
        let mut line = line.to_owned();
        if let Some((_, begun)) = line.split_once('=')
            && let Some(begun) = begun.trim_start().strip_prefix(LONG_QUOTE)
            && !begun.contains(LONG_QUOTE)
        {
            loop {
                let Some((more, _)) = lines.next() else {
                    return Err(ConfigError::new(place, format!("expected a closing {LONG_QUOTE}")));
                };
                line.push('\n');
                line.push_str(more);
                if more.contains(LONG_QUOTE) {
                    break;
                }
            }
        }
        match parse_line(&line) {
            Ok((key, value, cut)) => found.push(Line::Setting(Entry { place, key, value, cut })),
            Err(problem) => return Err(ConfigError::new(place, problem)),
        }
    }
    Ok(found)
}

/// Around a value that may have line ends.
const LONG_QUOTE: &str = "'''";

/// The path of an `include`.
fn include(line: &str) -> Option<&str> {
    let path = line.strip_prefix("include").filter(|rest| rest.starts_with([' ', '\t']))?;
    let path = path.split('#').next().unwrap_or_default().trim();
    (!path.is_empty() && !path.contains('=') && !path.contains(char::is_whitespace)).then_some(path)
}

fn parse_line(line: &str) -> Result<(Vec<String>, String, bool), String> {
    let (key, rest) = line.split_once('=').ok_or("expected 'key = value'")?;
    let key = parse_key(key.trim())?;
    let rest = rest.trim();
    if let Some((value, _)) = rest.strip_prefix(LONG_QUOTE).and_then(|rest| rest.split_once(LONG_QUOTE)) {
        return Ok((key, value.trim_matches(['\r', '\n']).to_owned(), false));
    }
    if let Some(value) = quoted(rest) {
        return Ok((key, value.to_owned(), false));
    }
    let (value, cut) = match rest.split_once('#') {
        Some((value, _)) => (value.trim_end(), !value.is_empty() && !value.ends_with(char::is_whitespace)),
        None => (rest, false),
    };
    if value.is_empty() {
        return Err("expected a value after '='".to_owned());
    }
    Ok((key, value.to_owned(), cut))
}

/// What is in single quotes, if nothing but a comment follows them. Otherwise the quotes are part of the value.
fn quoted(text: &str) -> Option<&str> {
    let (value, rest) = text.strip_prefix('\'')?.split_once('\'')?;
    let rest = rest.trim_start();
    (rest.is_empty() || rest.starts_with('#')).then_some(value)
}

fn parse_key(text: &str) -> Result<Vec<String>, String> {
    let mut words = vec![String::new()];
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '.' => words.push(String::new()),
            '\\' => match characters.next() {
                Some(escaped) => words.last_mut().expect("there is always a last word").push(escaped),
                None => return Err("expected a character after '\\' in the key".to_owned()),
            },
            _ if character.is_whitespace() || character == '#' => {
                return Err("expected a key without spaces before '='".to_owned());
            }
            _ => words.last_mut().expect("there is always a last word").push(character),
        }
    }
    if words.iter().any(String::is_empty) {
        return Err("expected a dot-separated key before '='".to_owned());
    }
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(content: &str) -> Vec<Entry> {
        let lines = parse(Path::new("x.conf"), content).expect("valid");
        let setting = |line| match line {
            Line::Setting(entry) => entry,
            Line::Include { path, .. } => panic!("include {path}"),
        };
        lines.into_iter().map(setting).collect()
    }

    fn entries(content: &str) -> Vec<(String, String)> {
        settings(content).into_iter().map(|entry| (entry.key.join("|"), entry.value)).collect()
    }

    fn value(line: &str) -> String {
        let mut entries = entries(line);
        assert_eq!(entries.len(), 1, "{line}");
        entries.remove(0).1
    }

    #[test]
    fn spaces_comments_and_line_ends_do_not_matter() {
        let content = "# comment\n\n  \t\na.b=1\r\n\tc  =  x y \t # comment\n   ## e = 3\nd = 4";
        let expected = [("a|b", "1"), ("c", "x y"), ("d", "4")];
        assert_eq!(entries(content), expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }

    #[test]
    fn value_ends_at_a_hash_unless_quoted() {
        assert_eq!(value("a = pass#word"), "pass");
        assert_eq!(value("a = 'pass#word'"), "pass#word");
        assert_eq!(value("a = 'x' # comment"), "x");
        assert_eq!(value("a = ' x '"), " x ");
        assert_eq!(value("a = ''"), "");
    }

    #[test]
    fn value_that_a_hash_cut_short_is_marked() {
        let cut = |line| settings(line)[0].cut;
        assert!(cut("a = pass#word"));
        assert!(!cut("a = word # comment") && !cut("a = 'pass#word'") && !cut("a = word"));
    }

    #[test]
    fn quotes_elsewhere_belong_to_the_value() {
        for text in ["\"x\"", "x'y", "'it''s'", "'unterminated", "'x' y", "b=c", "%x"] {
            assert_eq!(value(&format!("a = {text}")), text);
        }
    }

    #[test]
    fn dot_in_a_word_is_escaped() {
        assert_eq!(entries(r"loopback_users.my\.user = true")[0].0, "loopback_users|my.user");
        let entry = &settings(r"a\.b.c = 1")[0];
        assert_eq!(entry.key_text(), r"a\.b.c");
    }

    #[test]
    fn line_that_is_no_setting_is_refused_with_its_number() {
        for line in [
            "a",
            "a =",
            "a = # comment",
            "= 1",
            "a..b = 1",
            ".a = 1",
            "a b = 1",
            "[section]",
            r"a\ = 1",
            "include",
            "include x y",
        ] {
            let error = parse(Path::new("x.conf"), &format!("# one\nfine = 1\n{line}\n")).expect_err(line);
            assert!(error.to_string().starts_with("x.conf:3: expected"), "{error}");
        }
    }

    #[test]
    fn value_in_three_quotes_goes_over_lines() {
        let content = "a = '''one\n # two\n'''\nb = '''c'''\n";
        assert_eq!(entries(content), [("a", "one\n # two"), ("b", "c")].map(|(a, b)| (a.to_owned(), b.to_owned())));
        let error = parse(Path::new("x.conf"), "b = 1\na = '''one\ntwo\n").expect_err("not closed").to_string();
        assert!(error.starts_with("x.conf:2: expected"), "{error}");
    }

    #[test]
    fn includes_keep_their_place() {
        let lines = parse(Path::new("x.conf"), "a = 1\n  include conf.d/*.conf # more\n").expect("valid");
        let place = Place::Line { file: "x.conf".into(), line: 2 };
        assert_eq!(lines[1], Line::Include { place, path: "conf.d/*.conf".to_owned() });
        assert_eq!(value("includes = 1"), "1");
    }

    #[test]
    fn all_line_ends_are_one() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("x.conf");
        std::fs::write(&file, "\u{feff}# one\ra = 1\r\nb = 2\n").expect("written");
        assert_eq!(read(&file).as_deref(), Ok("# one\na = 1\nb = 2\n"));
    }

    #[test]
    fn directory_or_endless_file_is_refused() {
        assert!(read(Path::new("/")).unwrap_err().starts_with("cannot read"));
        assert!(read(Path::new("/dev/zero")).unwrap_err().contains("exceeds"));
    }
}
