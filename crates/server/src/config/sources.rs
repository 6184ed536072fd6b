//! Which files there are, and what stands in them: the main one, those of `conf.d`, what they include, and `advanced.config`.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use super::environment::Environment;
use super::file::{self, Entry, Line};
use super::terms::{self, Term};
use super::{ConfigError, Place, Warning};
use crate::cli::ServerArgs;

/// Directories that are looked in without `--config`, with the name of their main file. The second is RabbitMQ's: moving over begins
/// with stopping one broker and starting the other.
const DEFAULT_LOCATIONS: [(&str, &str); 2] = [("/etc/warrenmq", "warrenmq"), ("/etc/rabbitmq", "rabbitmq")];

/// Most files that are read: more is the wrong directory, or files that include each other many times.
const MAX_FILES: usize = 1000;
/// How many files may include each other. One that includes itself ends here.
const MAX_INCLUDES: usize = 16;

/// What the files say, in their order.
#[derive(Debug, Default)]
pub(super) struct Sources {
    /// The files that were read.
    pub files: Vec<PathBuf>,
    /// The settings; of each key the last one.
    pub entries: Vec<Entry>,
    /// Files of Erlang terms, which come after all others.
    pub terms: Vec<(PathBuf, Term)>,
    /// What is not there.
    pub warnings: Vec<Warning>,
    /// How many files include the one that is being read.
    depth: usize,
}

/// Reads all files.
///
/// # Errors
/// One cannot be read, or a line is no setting.
pub(super) fn gather(args: &ServerArgs, environment: &Environment) -> Result<Sources, ConfigError> {
    let mut sources = Sources::default();
    if args.skip_config_files {
        return Ok(sources);
    }
    let (main, directory) = main_file(args, environment, &mut sources.warnings);
    if let Some(main) = main {
        sources.read(&main)?;
    }
    // RABBITMQ_CONFIG_FILE moves only the main file: RabbitMQ's own `conf.d` and `advanced.config` still apply.
    let is_moved = args.config.is_none() && environment.config_file().is_some();
    let resolved = directory.as_ref().and_then(|directory| directory.join(".").canonicalize().ok());
    let shared =
        environment.rabbitmq_directory.as_ref().filter(|shared| is_moved && shared.canonicalize().ok() != resolved);
    match environment.config_files() {
        Some(path) => {
            let pattern = if Path::new(path).is_dir() { format!("{path}/*") } else { path.to_owned() };
            let found = matching(&pattern);
            if found.is_empty() {
                let place = environment.place("RABBITMQ_CONFIG_FILES");
                sources.warnings.push(ConfigError::new(place, format!("{pattern}: file not found")));
            }
            sources.read_all(found)?;
        }
        None => {
            let conf_d = |directory: &PathBuf| matching(&directory.join("conf.d/*.conf").to_string_lossy());
            let start = sources.entries.len();
            sources.read_all(shared.map(conf_d).unwrap_or_default())?;
            // The package names the service's data directory there. It must not move the data of a node with its own main file.
            sources.entries.extract_if(start.., |entry| entry.key == ["data_dir"]).for_each(drop);
            sources.read_all(directory.as_ref().map(conf_d).unwrap_or_default())?;
        }
    }
    let advanced = match environment.advanced_config_file() {
        Some(path) => {
            if !Path::new(path).is_file() {
                let place = environment.place("RABBITMQ_ADVANCED_CONFIG_FILE");
                sources.warnings.push(ConfigError::new(place, "file not found"));
            }
            vec![PathBuf::from(path)]
        }
        None => shared.into_iter().chain(&directory).map(|directory| directory.join("advanced.config")).collect(),
    };
    for advanced in advanced.into_iter().filter(|path| path.is_file()) {
        let content = read(&advanced)?;
        sources.add_terms(&advanced, &content)?;
    }
    sources.keep_last();
    Ok(sources)
}

/// RabbitMQ's configuration directory, unless WarrenMQ's own directory has a configuration.
pub(super) fn rabbitmq_directory() -> Option<&'static Path> {
    let [(own, main), (rabbitmq, _)] = DEFAULT_LOCATIONS.map(|(directory, main)| (Path::new(directory), main));
    let has_own = own.join(main).with_extension("conf").is_file() || own.join("conf.d").is_dir();
    (!has_own).then_some(rabbitmq)
}

/// The main file, and the directory where the others are.
fn main_file(
    args: &ServerArgs,
    environment: &Environment,
    warnings: &mut Vec<Warning>,
) -> (Option<PathBuf>, Option<PathBuf>) {
    let beside = |path: &Path| Some(path.parent().unwrap_or(Path::new("")).to_owned());
    if let Some(path) = &args.config {
        return (Some(path.clone()), beside(path));
    }
    if let Some(path) = environment.config_file() {
        // The extension may be left out, and compose files name files that are not there: RabbitMQ starts without.
        let found = with_extension(Path::new(path), warnings);
        if found.is_none() {
            let place = environment.place("RABBITMQ_CONFIG_FILE");
            warnings.push(ConfigError::new(place, format!("{path}: file not found")));
        }
        return (found, beside(Path::new(path)));
    }
    for (directory, main) in DEFAULT_LOCATIONS.map(|(directory, main)| (Path::new(directory), main)) {
        let found = with_extension(&directory.join(main), warnings);
        if found.is_some() || directory.join("conf.d").is_dir() || directory.join("advanced.config").is_file() {
            return (found, Some(directory.to_owned()));
        }
    }
    (None, None)
}

/// The file of this name, or else the one with an extension: `.config` is that of the older format, and counts before the other as with RabbitMQ.
fn with_extension(path: &Path, warnings: &mut Vec<Warning>) -> Option<PathBuf> {
    if path.is_file() {
        return Some(path.to_owned());
    }
    let with = |extension: &str| {
        let mut path = path.as_os_str().to_owned();
        path.push(extension);
        Some(PathBuf::from(path)).filter(|path| path.is_file())
    };
    match (with(".config"), with(".conf")) {
        (Some(old), Some(new)) => {
            let text = format!("is ignored because {} exists; delete the outdated file", old.display());
            warnings.push(ConfigError::new(Place::File(new), text));
            Some(old)
        }
        (old, new) => old.or(new),
    }
}

/// The files that a pattern means, by name. What cannot be looked into has none.
fn matching(pattern: &str) -> Vec<PathBuf> {
    let options = glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };
    let found = glob::glob_with(pattern, options).into_iter().flatten().flatten();
    found.filter(|path| path.is_file()).take(MAX_FILES).collect()
}

fn read(path: &Path) -> Result<String, ConfigError> {
    file::read(path).map_err(|problem| ConfigError::new(Place::File(path.to_owned()), problem))
}

impl Sources {
    fn read_all(&mut self, paths: Vec<PathBuf>) -> Result<(), ConfigError> {
        paths.iter().try_for_each(|path| self.read(path))
    }

    fn read(&mut self, path: &Path) -> Result<(), ConfigError> {
        let content = read(path)?;
        if terms::is_terms(&content) {
            return self.add_terms(path, &content);
        }
        self.files.push(path.to_owned());
        for line in file::parse(path, &content)? {
            match line {
                Line::Setting(entry) => self.entries.push(entry),
                Line::Include { place, path: included } => {
                    let pattern = path.parent().unwrap_or(Path::new("")).join(included);
                    let found = matching(&pattern.to_string_lossy());
                    if found.is_empty() {
                        let text = format!("include {}: file not found", pattern.display());
                        self.warnings.push(ConfigError::new(place.clone(), text));
                    }
                    if self.depth == MAX_INCLUDES || self.files.len() > MAX_FILES {
                        let text =
                            format!("too many included files ({}); check for a circular include", self.files.len());
                        return Err(ConfigError::new(place, text));
                    }
                    self.depth += 1;
                    self.read_all(found)?;
                    self.depth -= 1;
                }
            }
        }
        Ok(())
    }

    fn add_terms(&mut self, path: &Path, content: &str) -> Result<(), ConfigError> {
        let terms = terms::parse_file(content).map_err(|error| {
            let place = Place::Line { file: path.to_owned(), line: error.line };
            ConfigError::new(place, format!("Erlang term syntax error: expected {}", error.expected))
        })?;
        self.files.push(path.to_owned());
        self.terms.push((path.to_owned(), terms));
        Ok(())
    }

    /// Drops settings that a later line replaces: what is wrong with them is of no interest, as with RabbitMQ.
    fn keep_last(&mut self) {
        let last: HashMap<Vec<String>, usize> =
            self.entries.iter().enumerate().map(|(place, entry)| (entry.key.clone(), place)).collect();
        let mut place = 0;
        self.entries.retain(|entry| {
            place += 1;
            last.get(&entry.key) == Some(&(place - 1))
        });
    }
}
