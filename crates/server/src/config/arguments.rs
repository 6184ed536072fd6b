//! `RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS` and its like: `-rabbit heartbeat 60 consumer_timeout 36000000 +P 1048576`. Settings of RabbitMQ's applications
//! count as those of `advanced.config` do. The files of `-config` and the arguments about inter-node TLS (`distribution.rs`) apply too.
//! All others produce a warning.

use std::path::PathBuf;

use super::data_dir::Location;
use super::keys::Draft;
use super::terms::{self, Term};
use super::{ConfigError, Place, Warning, advanced, file};

const SET_COOKIE: &str = "-setcookie";
/// The argument that names files of Erlang terms.
pub(super) const CONFIG: &str = "-config";

/// The value of `-setcookie`, without its quotes.
pub(super) fn cookie(text: &str) -> Option<&str> {
    let value = text.split_whitespace().skip_while(|word| *word != SET_COOKIE).nth(1)?;
    Some(value.trim_matches(['"', '\'']))
}

/// Applies the settings in a text.
///
/// # Errors
/// A bad value of a known key.
pub(super) fn apply(
    text: &str,
    place: &Place,
    draft: &mut Draft,
    warnings: &mut Vec<Warning>,
) -> Result<(), ConfigError> {
    let mut without_effect = Vec::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let (flag, after) = word(rest);
        rest = after;
        let application = flag.strip_prefix('-').filter(|application| advanced::is_known(application));
        let mut words = Vec::new();
        while !rest.is_empty() && !is_flag(rest) {
            let (key, after) = word(rest);
            rest = after;
            let Some(application) = application else {
                words.push(key);
                continue;
            };
            if rest.is_empty() || is_flag(rest) {
                return Err(ConfigError::new(place.clone(), format!("-{application} {key}: expected a value")));
            }
            let (value, after) = value(rest);
            rest = after;
            advanced::apply(application, key, &value, place, draft, warnings)?;
        }
        let applied = draft.distribution.set_flag(flag, &words, place);
        let mut is_applied = applied.map_err(|problem| ConfigError::new(place.clone(), problem))?;
        for pair in words.windows(2).filter(|pair| flag == "-kernel" && pair[0].starts_with("inet_dist_listen_")) {
            is_applied |= advanced::apply_kernel(pair[0], &value(pair[1]).0, place, draft, warnings)?;
        }
        for name in words.iter().filter(|_| flag == CONFIG) {
            if !draft.ignores_config_argument {
                apply_config_file(name, place, draft, warnings);
            }
            is_applied = true;
        }
        for (index, pair) in words.windows(2).enumerate() {
            if flag == "-rabbitmq_shovel" && advanced::SHOVEL_KEYS.contains(&pair[0]) {
                // A term can contain spaces.
                let following = words[index + 1..].join(" ");
                advanced::apply("rabbitmq_shovel", pair[0], &value(&following).0, place, draft, warnings)?;
                is_applied = true;
            }
        }
        for pair in words.windows(2) {
            let directory = pair[1].trim_matches(['\'', '"', '\\']).to_owned();
            draft.data_locations.extend(Location::of_term(
                flag.trim_start_matches('-'),
                pair[0],
                Some(directory),
                place,
            ));
        }
        if !is_applied && application.is_none() && flag != SET_COOKIE {
            // A value may be a secret.
            without_effect.push(flag);
        }
    }
    if !without_effect.is_empty() {
        let text = format!("{} has no effect: WarrenMQ does not use Erlang", without_effect.join(" "));
        warnings.push(ConfigError::new(place.clone(), text));
    }
    Ok(())
}

/// Applies the file of a `-config` argument, whose extension is optional. An error is recorded instead of returned, because
/// the CLI needs the arguments that follow.
fn apply_config_file(name: &str, place: &Place, draft: &mut Draft, warnings: &mut Vec<Warning>) {
    let path = PathBuf::from(format!("{}.config", name.trim_matches(['"', '\'']).trim_end_matches(".config")));
    let Some(terms) = file::read(&path).ok().and_then(|content| terms::parse_file(&content).ok()) else {
        let text = format!("-config: {} is unreadable or malformed", path.display());
        draft.config_argument_error.get_or_insert(ConfigError::new(place.clone(), text));
        return;
    };
    let data_dir = draft.config.data_dir.clone();
    draft.is_in_config_argument = true;
    if let Err(error) = advanced::apply_file(&path, &terms, draft, warnings) {
        draft.config_argument_error.get_or_insert(error);
    }
    draft.is_in_config_argument = false;
    // An upgraded node would otherwise start with an empty directory.
    if std::mem::replace(&mut draft.config.data_dir, data_dir) != draft.config.data_dir {
        let text = "data_dir has no effect in the file of a -config argument: set it in rabbitmq.conf";
        warnings.push(ConfigError::new(Place::File(path.clone()), text));
    }
    draft.config_argument_files.push((path, terms));
}

/// Whether another argument begins: a number may have a sign, too.
fn is_flag(text: &str) -> bool {
    text.strip_prefix(['-', '+']).is_some_and(|name| name.starts_with(|c: char| c.is_ascii_alphabetic()))
}

/// Up to the next space, and what comes behind.
fn word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_at(text.find(char::is_whitespace).unwrap_or(text.len()));
    (word, rest.trim_start())
}

/// A term; what is none, such as a path without quotes, is a text.
fn value(text: &str) -> (Term, &str) {
    match terms::parse_first(text) {
        Ok((term, rest)) if rest.is_empty() || rest.starts_with(char::is_whitespace) => (term, rest.trim_start()),
        _ => {
            let (word, rest) = word(text);
            (Term::Text(word.to_owned()), rest)
        }
    }
}
