//! The node's settings: what there is ([`Config`]), where it comes from ([`load`]), and what is said when it is wrong.
//!
//! Command line over environment over files over defaults. Files ([`sources`]) are in RabbitMQ's sysctl format ([`mod@file`]) or Erlang terms
//! ([`terms`], [`advanced`]) and use its keys ([`keys`], [`identity`]); so do the environment variables ([`environment`]). An unknown key is worth a
//! warning and nothing more, because files written for RabbitMQ shall just work; a bad value of a known key keeps the node from starting, and so does
//! a security setting that cannot be honoured.

mod advanced;
mod arguments;
mod aws;
mod backends;
mod changes;
mod client_tls;
mod data_dir;
mod definitions;
mod discovery;
mod distribution;
mod env_file;
mod environment;
mod exposure;
mod file;
mod identity;
mod journald;
mod keys;
mod ldap;
mod lenient;
mod log_keys;
mod log_layout;
mod mqtt;
mod names;
mod oauth2;
mod plugin_listeners;
mod proxy;
mod references;
mod registries;
mod schedule;
mod settings;
mod sign_in;
mod sources;
mod static_shovels;
mod stomp;
mod stream;
mod syslog;
mod term_names;
mod terms;
mod tls;
mod token_terms;
mod unsupported;
mod value;
mod vhost_defaults;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use broker::auth::Mechanism;

use crate::cli::ServerArgs;

pub(crate) use changes::{Reloadable, requiring_restart};
pub(crate) use definitions::RemoteDefinitions;
pub(crate) use discovery::is_named_by_ip;
pub(crate) use environment::Environment;
pub(crate) use exposure::restrict_default_listeners;
pub(crate) use journald::JournaldConfig;
pub(crate) use keys::MAX_CONSUMER_TIMEOUT_MS;
pub(crate) use log_layout::{Layout, TimeFormat};
pub(crate) use plugin_listeners::{TcpPlugin, WebPlugin};
pub(crate) use settings::{
    Cleanup, ClusterTls, Config, DiskLimit, HttpAddress, HttpsConfig, LogConfig, LogFormat, LogLevel, LogOutput,
    MIN_REPLICAS, ManagementConfig, PeerDiscovery, PrometheusConfig, Rotation, SocketOptions,
};
#[cfg(test)]
pub(crate) use settings::{Period, Schedule};
pub(crate) use syslog::{SyslogConfig, SyslogTransport};
pub(crate) use value::{ListenAddress, node_address, parse_node_name, parse_peer};

/// Where a setting was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// A line of a file, counted from 1.
    Line { file: PathBuf, line: usize },
    /// A file or directory as a whole.
    File(PathBuf),
    /// An environment variable.
    Environment(String),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line { file, line } => write!(f, "{}:{line}", file.display()),
            Self::File(file) => write!(f, "{}", file.display()),
            Self::Environment(variable) => write!(f, "environment variable {variable}"),
        }
    }
}

/// A configuration with which the node does not start: the operator has to change what is at the place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfigError {
    place: Place,
    problem: String,
}

impl ConfigError {
    pub(crate) fn new(place: Place, problem: impl Into<String>) -> Self {
        Self { place, problem: problem.into() }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.place, self.problem)
    }
}

impl std::error::Error for ConfigError {}

/// Something in the configuration that has no effect, or not the one that its author may expect. Looks like an error.
pub(crate) type Warning = ConfigError;

/// What [`load`] found.
#[derive(Clone, Debug)]
pub(crate) struct Loaded {
    /// The settings that are in force.
    pub config: Config,
    /// The files they came from, in the order in which they were read.
    pub files: Vec<PathBuf>,
    /// For the log, once there is one.
    pub warnings: Vec<Warning>,
    /// The value of each key, and the contents of each file of Erlang terms by path. A reload compares them.
    values: BTreeMap<String, String>,
}

/// Reads everything there is.
///
/// # Errors
/// [`ConfigError`]: an unreadable file, a line that is no setting, a bad value of a known key.
pub(crate) fn load(args: &ServerArgs, environment: &Environment) -> Result<Loaded, ConfigError> {
    let (loaded, refused) = read(args, environment)?;
    refused.map_or(Ok(loaded), Err)
}

/// Reads where a node is that runs. What keeps one from starting is no obstacle: secrets may be for its user alone, and variables for its process.
///
/// # Errors
/// [`ConfigError`]: an unreadable file, a line that is no setting.
pub(crate) fn load_for_tools(args: &ServerArgs, environment: &Environment) -> Result<Config, ConfigError> {
    let mut config = read(args, environment)?.0.config;
    let is_selected = args.data_dir.is_some() || args.config.is_some() || environment.selects_node();
    let of_service = Path::new(data_dir::OF_SERVICE);
    if !is_selected && !config.data_dir.exists() && of_service.is_dir() {
        config.data_dir = of_service.to_owned();
    }
    Ok(config)
}

/// Applies all sources, each over the one before, and goes on after a setting that cannot be: the first of them is answered, too.
fn read(args: &ServerArgs, environment: &Environment) -> Result<(Loaded, Option<ConfigError>), ConfigError> {
    let mut draft = keys::Draft::default();
    let mut warnings = Vec::new();
    let mut refused = None;
    let mut note = |result: Result<(), ConfigError>| {
        if let Err(error) = result {
            refused.get_or_insert(error);
        }
    };
    let sources::Sources { files, mut entries, terms, warnings: missing, .. } = sources::gather(args, environment)?;
    let replaced: Vec<_> = terms.iter().flat_map(|(_, terms)| advanced::lists(terms)).collect();
    draft.file_keys = entries.iter().map(|entry| &entry.key).chain(&replaced).cloned().collect();
    note(environment.apply_before_files(&mut draft, &mut warnings));
    note(draft.config_argument_error.take().map_or(Ok(()), Err));
    warnings.extend(missing);
    let mut argument_files = std::mem::take(&mut draft.config_argument_files);
    argument_files.retain(|(path, _)| !files.contains(path));
    for list in keys::LISTS {
        let words: Vec<&str> = list.split('.').collect();
        // What files say of it replaces what the arguments for Erlang do, as a whole.
        if entries
            .iter()
            .any(|entry| entry.key.iter().zip(&words).filter(|(word, of)| word == *of).count() == words.len())
        {
            draft.forget(list);
        }
    }
    let values = entries.iter().map(|entry| (entry.key_text(), entry.value.clone())).collect();
    entries.retain(|entry| !replaced.iter().any(|list| entry.key.starts_with(list)));
    for entry in &mut entries {
        let applied = references::resolve(entry, &values, &|name| environment.variable(name));
        if applied.is_err() && entry.key_text().starts_with("cluster.ssl_options.") {
            // The CLI ignores this error. It must fail on the unresolved path instead of connecting without TLS.
            let _ = draft.apply(entry);
        }
        let applied = applied.and_then(|()| draft.apply(entry));
        note(applied.map(|warning| {
            warnings.extend(warning.map(|warning| ConfigError::new(entry.place.clone(), warning)));
        }));
    }
    for (path, terms) in &terms {
        note(advanced::apply_file(path, terms, &mut draft, &mut warnings));
    }
    if let Some(file) = files.last() {
        note(draft.check().map_err(|problem| ConfigError::new(Place::File(file.clone()), problem)));
    }
    note(environment.apply(&mut draft, &mut warnings));
    apply_arguments(args, &mut draft);
    let (tls, discovery) = (std::mem::take(&mut draft.tls), std::mem::take(&mut draft.discovery));
    let (external, backends) = (draft.external.take(), std::mem::take(&mut draft.backends));
    let sign_in = std::mem::take(&mut draft.sign_in);
    let distribution = std::mem::take(&mut draft.distribution);
    let definitions = std::mem::take(&mut draft.definitions);
    let has_node_list = draft.has_node_list();
    let is_data_dir_derived = draft.config.data_dir == Path::new(settings::DATA_DIR);
    match definitions.finish(&mut draft.config.load_definitions, &mut warnings) {
        Ok(remote) => draft.config.remote_definitions = remote,
        Err(error) => _ = refused.get_or_insert(error),
    }
    let mut locations = std::mem::take(&mut draft.data_locations);
    locations.extend(environment.data_locations());
    let mut config = draft.finish(&mut warnings);
    let derived_data_dir = is_data_dir_derived.then_some(config.data_dir.as_path());
    let unused_volume = derived_data_dir.and_then(|directory| data_dir::unused_volume(&locations, directory));
    for problem in shell_code_problems(environment, derived_data_dir).into_iter().chain(unused_volume) {
        // A node that already has its data there keeps running after an upgrade.
        if broker::is_unused(&config.data_dir) {
            refused.get_or_insert(problem);
        } else {
            warnings.push(problem);
        }
    }
    if let Err(error) = distribution.finish(&mut config.cluster) {
        refused.get_or_insert(error);
    }
    if let Err(error) = tls.finish(&mut config) {
        refused.get_or_insert(error);
    }
    match backends.finish() {
        Ok(settings) => config.auth_backends = settings,
        Err(error) => _ = refused.get_or_insert(error),
    }
    let place = files.last().map_or_else(|| Place::File("configuration".into()), |file| Place::File(file.clone()));
    let mut warn = |warning| warnings.push(ConfigError::new(place.clone(), warning));
    config.management.sign_ins = sign_in.finish(&config.auth_backends.oauth2, &mut warn);
    warnings.extend(discovery.unused_settings(&config, environment));
    config.cluster.peer_timeout = discovery.retry_time();
    if has_node_list {
        config.cluster.form_alone_after = discovery.retry_time();
    }
    match discovery.finish(&mut config, environment) {
        Ok(warning) => warnings.extend(warning),
        Err(error) => _ = refused.get_or_insert(error),
    }
    if let (Some((place, written)), [Mechanism::External]) = (external, config.logins.mechanisms.as_slice())
        && config.tls.listeners.is_empty()
    {
        let cure = "EXTERNAL requires client certificates, but no listener uses TLS. Set listeners.ssl.default and \
             ssl_options, or also enable PLAIN and give clients passwords";
        refused.get_or_insert(ConfigError::new(place, format!("{written}: {cure}")));
    }
    let of_keys = entries.iter().map(|entry| (entry.key_text(), entry.value.clone()));
    let of_terms =
        argument_files.iter().chain(&terms).map(|(path, terms)| (path.display().to_string(), format!("{terms:?}")));
    let files = argument_files.iter().map(|(path, _)| path.clone()).chain(files).collect();
    Ok((Loaded { config, files, warnings, values: of_keys.chain(of_terms).collect() }, refused))
}

/// The statements of `rabbitmq-env.conf` that are unsafe to ignore. `derived_data_dir` is `None` if the directory is set explicitly.
fn shell_code_problems(environment: &Environment, derived_data_dir: Option<&Path>) -> Vec<ConfigError> {
    let of_data = environment.shell_code_for_data_dir().zip(derived_data_dir).map(|(place, directory)| {
        let text = format!(
            "the data directory depends on shell code, which this broker does not run, so {} may be the wrong one. Set \
             data_dir, or use plain assignments",
            directory.display()
        );
        ConfigError::new(place.clone(), text)
    });
    let text = "access settings depend on shell code, which this broker does not run, so the node may admit more \
                clients than intended. Use plain assignments";
    let of_access = environment.shell_code_for_access().map(|place| ConfigError::new(place.clone(), text));
    of_data.into_iter().chain(of_access).collect()
}

fn apply_arguments(args: &ServerArgs, draft: &mut keys::Draft) {
    let config = &mut draft.config;
    if let Some(data_dir) = &args.data_dir {
        config.data_dir.clone_from(data_dir);
    }
    config.accept_damage |= args.accept_damage;
    if let Some(node_name) = &args.node_name {
        config.node_name.clone_from(node_name);
    }
    if !args.listen.is_empty() {
        draft.name_listeners(args.listen.clone());
    }
    if let Some(listen) = args.cluster_listen {
        draft.config.cluster.listen = listen;
        draft.config.cluster.has_explicit_address = true;
    }
    if !args.peers.is_empty() {
        draft.replace_peers(args.peers.clone());
    }
    if let Some(file) = &args.cluster_secret_file {
        draft.config.cluster.secret_file = Some(file.clone());
    }
    draft.log.override_with(args.log_level, args.log_format);
}

#[cfg(test)]
mod tests;
