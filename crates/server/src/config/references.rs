//! Values that stand elsewhere: `$(NAME)` is another key of the files, or else an environment variable, and `$(<PATH)` is what is in a file. As RabbitMQ
//! does, also within quotes.

use std::collections::HashMap;
use std::path::Path;

use super::file::{self, Entry};
use super::{ConfigError, Place};

/// How many names may lead to each other. More is a circle.
const MAX_DEPTH: usize = 16;
/// Longest value that references may make, in bytes: some that name each other twice would fill the memory.
const MAX_BYTES: usize = 64 * 1024;

/// Puts the values in.
///
/// # Errors
/// A name that nobody has set, or a file that cannot be read: what stood for it would be a password that everybody can read.
pub(super) fn resolve(
    entry: &mut Entry,
    values: &HashMap<String, String>,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<(), ConfigError> {
    let refuse = |problem: String| {
        ConfigError::new(entry.place.clone(), format!("{} = {}: {problem}", entry.key_text(), entry.value))
    };
    let resolved = match entry.value.strip_prefix("$(<").and_then(|rest| rest.strip_suffix(')')) {
        Some(path) => {
            let Place::Line { file, .. } = &entry.place else { return Ok(()) };
            let path = file.parent().unwrap_or(Path::new("")).join(path.trim());
            let content = file::read(&path).map_err(|problem| refuse(format!("{}: {problem}", path.display())))?;
            without_line_end(&content).to_owned()
        }
        None => expand(&entry.value, values, variable, 0).map_err(refuse)?,
    };
    entry.value = resolved;
    Ok(())
}

/// Editors and `echo` end a file with a line end, which is no part of a password.
pub(super) fn without_line_end(content: &str) -> &str {
    content.trim_end_matches(['\r', '\n'])
}

fn expand(
    value: &str,
    values: &HashMap<String, String>,
    variable: &dyn Fn(&str) -> Option<String>,
    depth: usize,
) -> Result<String, String> {
    if depth > MAX_DEPTH {
        return Err("the key references are circular or nested too deeply".to_owned());
    }
    let (mut text, mut rest) = (String::new(), value);
    while let Some((before, (name, after))) =
        rest.split_once("$(").and_then(|(before, rest)| Some((before, rest.split_once(')')?)))
    {
        let name = name.trim();
        text.push_str(before);
        match (values.get(name), variable(name)) {
            (Some(value), _) => text.push_str(&expand(value, values, variable, depth + 1)?),
            (None, Some(value)) => text.push_str(&value),
            (None, None) => {
                return Err(format!(
                    "environment variable {name} is not set. Set it in the node's environment, or use a literal value"
                ));
            }
        }
        if text.len() > MAX_BYTES {
            return Err(format!("the value exceeds {MAX_BYTES} bytes"));
        }
        rest = after;
    }
    text.push_str(rest);
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(value: &str) -> Result<String, String> {
        let place = Place::Line { file: "/etc/x.conf".into(), line: 7 };
        let mut entry = Entry { place, key: vec!["default_pass".to_owned()], value: value.to_owned(), cut: false };
        let values = [("stage", "$(COLOUR)"), ("one", "$(other)"), ("other", "$(one)"), ("twice", "$(stage)$(stage)")];
        let values = values.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let variable = |name: &str| (name == "COLOUR").then(|| "blue$(x)".to_owned());
        resolve(&mut entry, &values, &variable).map_err(|error| error.to_string())?;
        Ok(entry.value)
    }

    #[test]
    fn names_stand_for_keys_and_variables() {
        assert_eq!(resolved("a-$(COLOUR)-$( stage )"), Ok("a-blue$(x)-blue$(x)".to_owned()));
        assert_eq!(resolved("cost: 5$ (net)"), Ok("cost: 5$ (net)".to_owned()));
        assert_eq!(resolved("$(open"), Ok("$(open".to_owned()));
    }

    #[test]
    fn name_that_nobody_has_set_is_refused_with_its_place() {
        let error = resolved("$(SECRET)").unwrap_err();
        assert!(
            error.starts_with("/etc/x.conf:7: default_pass = $(SECRET): environment variable SECRET is not set"),
            "{error}"
        );
        assert!(resolved("$(one)").unwrap_err().contains("circular"));
    }

    #[test]
    fn file_is_read_without_its_line_end() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("secret");
        std::fs::write(&file, "s#cret \n").expect("written");
        assert_eq!(resolved(&format!("$(<{})", file.display())), Ok("s#cret ".to_owned()));
        assert!(resolved("$(<missing)").unwrap_err().contains("/etc/missing: cannot read"));
    }
}
