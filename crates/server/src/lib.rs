//! The `warrenmq` program. It reads the command line, the environment and the configuration, runs the node, and stops
//! it on a signal (`supervisor`). The `node` module connects it to the `broker` crate.
//!
//! `warrenmq ctl` is the administration client (`ctl`), also under the names of RabbitMQ's tools. Under the name
//! `rabbitmq-server`, the binary runs a node.
//!
//! | Command | Exit codes |
//! |---|---|
//! | A node | 0 after a requested shutdown; 1 if it cannot start or continue, or after a second signal; 2 for invalid usage |
//! | `warrenmq check-config` | 1 if the configuration is invalid |
//! | `warrenmq perf` | 1 if the run failed; 3 if messages were lost or duplicated |
//! | `warrenmq migrate` | 1 if it cannot continue; 3 if something remains on the source |

mod accept;
mod cli;
mod config;
mod config_check;
mod connection_rate;
mod ctl;
mod definitions;
mod erlang_cookie;
mod expected_size;
mod handover;
mod listener_table;
mod listeners;
mod logging;
mod management_api;
mod node;
mod node_list;
mod node_settings;
mod open_files;
mod open_listeners;
mod ordered_start;
mod peer_discovery;
mod phase;
mod proxy_protocol;
mod recover;
mod reset_guard;
mod salvage;
mod shutdown;
mod start_errors;
mod supervisor;
mod tls;

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};

use anyhow::Context as _;
use clap::Parser as _;
use clap::error::ErrorKind;

use crate::cli::{Cli, ServerArgs, Task};
use crate::config::{Config, Environment, Loaded};
use crate::ctl::{Called, Tool};
use crate::supervisor::Reloader;

/// Does what the name and the arguments of this process ask for. `commit` identifies the source of the build.
pub fn main(commit: &'static str) -> ExitCode {
    broker::admin::build_info::set_commit(commit);
    let words: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    // Its command line is rabbitmqctl's, which has options in places where clap wants none.
    let program = words.first().map_or("", String::as_str);
    let cli = match ctl::called_as(program) {
        Some(Called::Tool(name, tool)) => return ctl::run(name, tool, &words[1..]),
        Some(Called::Server) => return as_rabbitmq_server(&words[1..]),
        Some(Called::Unknown) => {
            let known = ctl::known_tools();
            logging::say(&format!(
                "WarrenMQ does not provide {program}. The binary can be run as warrenmq or as: {known}\n"
            ));
            return ExitCode::from(UNKNOWN_NAME);
        }
        None if words.get(1).is_some_and(|word| word == "ctl") => {
            return ctl::run("warrenmq ctl", Tool::Ctl, &words[2..]);
        }
        None => Cli::try_parse().unwrap_or_else(|error| with_ctl_hint(error, &words).exit()),
    };
    if words.len() < 2 {
        logging::say("warrenmq: no command given, starting a node; see `warrenmq help` for other commands\n");
    }
    run(cli)
}

/// Points to `warrenmq ctl` if the unknown subcommand is one of its commands, as in `warrenmq status`.
fn with_ctl_hint(error: clap::Error, words: &[String]) -> clap::Error {
    match words.get(1) {
        Some(word) if error.kind() == ErrorKind::InvalidSubcommand && ctl::is_command(word) => clap::Error::raw(
            ErrorKind::InvalidSubcommand,
            format!("unrecognized subcommand '{word}'\n\nDid you mean 'warrenmq ctl {word}'?\n"),
        ),
        _ => error,
    }
}

/// Exit code for a name that RabbitMQ may have a program for, and this binary is none: that of a command line that makes no sense.
const UNKNOWN_NAME: u8 = 64;

/// `rabbitmq-server`, which runs a node; with `-detached` in the background.
fn as_rabbitmq_server(words: &[String]) -> ExitCode {
    let is_detached = |word: &String| word == "-detached" || word == "--detached";
    // Many scripts pass `start`, which RabbitMQ ignores.
    let options = words.iter().filter(|word| !is_detached(word)).skip_while(|word| *word == "start");
    let line = ["warrenmq", "server"].into_iter().chain(options.map(String::as_str));
    if !words.iter().any(is_detached) {
        return run(Cli::parse_from(line));
    }
    let started = std::env::current_exe().and_then(|binary| {
        let mut command = std::process::Command::new(binary);
        command.args(line.skip(1)).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // What ends this process's group, such as Ctrl-C, does not end the node.
        command.process_group(0).spawn()
    });
    match started {
        Ok(_) => ExitCode::SUCCESS,
        Err(error) => {
            logging::say(&format!("rabbitmq-server: cannot start in the background: {error}\n"));
            ExitCode::FAILURE
        }
    }
}

fn run(cli: Cli) -> ExitCode {
    let done = match cli.into_task() {
        Task::Serve(args) => start(&args).map(|()| ExitCode::SUCCESS),
        Task::CheckConfig(args) => Ok(config_check::run(&args)),
        Task::Perf(args) => perf(*args),
        Task::Migrate(args) => migrate::run(&args).map(|verdict| match verdict {
            migrate::Verdict::Done => ExitCode::SUCCESS,
            migrate::Verdict::Incomplete => ExitCode::from(INCOMPLETE),
        }),
        Task::Recover(args) => recover::run(&args).map(|()| ExitCode::SUCCESS),
        Task::Salvage(args) => salvage::run(&args).map(|()| ExitCode::SUCCESS),
        Task::Backup(args) => {
            check_output(args.to.as_deref()).and_then(|()| backup::backup(&args, ctl::connect_for_transfer))
        }
        Task::Restore(args) => {
            backup::restore(&args, ctl::connect_for_transfer, broker::admin::has_only_delayed_messages)
                .map(|()| ExitCode::SUCCESS)
        }
    };
    let code = match done {
        Ok(code) => code,
        Err(error) => {
            // Not as a log line: these may not go to a place that the operator sees.
            logging::say(&format!("warrenmq: {}\n", start_errors::in_one_line(&error)));
            ExitCode::FAILURE
        }
    };
    logging::flush();
    code
}

/// Refuses an output path that a node would delete. `-` is standard output.
fn check_output(path: Option<&Path>) -> anyhow::Result<()> {
    let Some(path) = path.filter(|path| path.as_os_str() != "-") else { return Ok(()) };
    broker::check_output_path(path).with_context(|| format!("cannot write {}", path.display()))
}

/// Exit code of a run of the load tool in which messages were lost or doubled.
const MISCOUNTED: u8 = 3;
/// Exit code of a migration that was stopped, or left something behind.
const INCOMPLETE: u8 = 3;

fn perf(args: perf::PerfArgs) -> anyhow::Result<ExitCode> {
    // Each connection is a file.
    open_files::raise_limit();
    Ok(match perf::run(args)? {
        perf::Verdict::Good => ExitCode::SUCCESS,
        perf::Verdict::Failed => ExitCode::FAILURE,
        perf::Verdict::Miscounted => ExitCode::from(MISCOUNTED),
    })
}

fn start(args: &ServerArgs) -> anyhow::Result<()> {
    let (loaded, mut environment) = config_check::load(args)?;
    let reloader = Reloader::new(args.clone(), loaded.clone());
    let Loaded { mut config, files, warnings, .. } = loaded;
    start_errors::prepare(&config.data_dir, config.log.file.as_ref().map(|(file, _)| file.as_path()))?;
    broker::pin_data_dir(&config.data_dir);
    let ignored_cookie = erlang_cookie::is_cluster_member(&config)
        .then(|| erlang_cookie::keep_member_secret(&mut environment, &config.data_dir));
    let ignored_list = node_settings::ignore_list_of_one(&mut config, &environment);
    if config.cluster.secret_file.is_none() {
        if !config.cluster.peers.is_empty() || config.cluster.discovery.is_some() {
            config.cluster.secret_file = erlang_cookie::secret_file(&environment, &config.data_dir)?;
        } else if config.cluster.founder.is_some() {
            config.cluster.secret_file = erlang_cookie::good_secret_file(&environment, &config.data_dir);
        }
    }
    config.cluster.is_own_secret_shared = config.cluster.secret_file.is_none()
        && erlang_cookie::good_secret_file(&environment, &config.data_dir).is_some();
    let own_secret = match config.cluster.secret_file {
        None => erlang_cookie::own_secret_file(&environment, &config.data_dir).map(Some),
        Some(_) => Ok(None),
    };
    logging::start(&config.log)?;
    config_check::record_config_argument(&environment, &config.data_dir);
    for file in &files {
        tracing::info!("loaded configuration from {}", file.display());
    }
    for warning in warnings.iter().map(ToString::to_string).chain(ignored_list).chain(ignored_cookie.flatten()) {
        tracing::warn!("{warning}");
    }
    if let Some(file) = &config.motd_file {
        log_motd(file);
    }
    match own_secret {
        Ok(file) => config.cluster.own_secret_file = file,
        Err(error) => tracing::warn!("clustering is disabled: {error:#}"),
    }
    if config.cluster.secret_file.is_none() {
        if erlang_cookie::is_overridden(&environment, &config.data_dir) {
            tracing::warn!(
                "the Erlang cookie is ignored, because the file `cookie` in the data directory has another cluster secret"
            );
        }
        config.cluster.cookie_rejection = erlang_cookie::rejection(&environment);
        match (&config.cluster.cookie_rejection, &config.cluster.founder) {
            (Some(reason), Some(_)) => tracing::warn!("clustering is disabled: {reason}"),
            (Some(reason), None) => {
                tracing::warn!("the Erlang cookie is ignored, so other nodes cannot join with it: {reason}")
            }
            (None, Some(_)) => tracing::warn!(
                "clustering is disabled: set RABBITMQ_ERLANG_COOKIE or cluster.secret_file to a secret of at least 16 bytes"
            ),
            (None, None) => {}
        }
    }
    apply_plugins(&mut config, &environment)?;
    run_node(config, files, reloader, &environment)
}

/// The largest `motd_file`, in bytes. A message of the day has a few lines.
const MAX_MOTD_BYTES: u64 = 64 << 10;

fn log_motd(file: &Path) {
    match text_input::read_file(file, MAX_MOTD_BYTES) {
        Ok(text) => text.trim().lines().for_each(|line| tracing::info!("{line}")),
        Err(error) => tracing::warn!("cannot read motd_file {}: {error}", file.display()),
    }
}

/// Enables the listeners of the enabled plugins, and restricts the default listeners.
///
/// # Errors
/// An enabled plugin would restrict access and is unsupported.
fn apply_plugins(config: &mut Config, environment: &Environment) -> anyhow::Result<()> {
    let plugins = ctl::enabled_plugins(environment, &config.data_dir);
    anyhow::ensure!(
        config.tls.options.is_none() || !plugins.contains("rabbitmq_trust_store"),
        "the rabbitmq_trust_store plugin is not supported, so TLS clients would not be checked against its certificates. Disable the plugin, \
         and set ssl_options.verify, .fail_if_no_peer_cert and .cacertfile"
    );
    config.enable_plugins(&plugins);
    for (plugin, tcp) in [("rabbitmq_stomp", &config.stomp_listeners), ("rabbitmq_mqtt", &config.mqtt_listeners)] {
        if !tcp.is_on && (!tcp.is_default || !tcp.tls_listeners.is_empty()) {
            warn_of_disabled_plugin(plugin);
        }
    }
    for (plugin, web, https) in [
        ("rabbitmq_web_amqp", &config.web_amqp, &config.tls.web_amqp),
        ("rabbitmq_web_stomp", &config.web_stomp, &config.tls.web_stomp),
        ("rabbitmq_web_mqtt", &config.web_mqtt, &config.tls.web_mqtt),
    ] {
        if !web.is_on && (https.is_some() || (web.at.listen.is_some() && !web.at.is_optional)) {
            warn_of_disabled_plugin(plugin);
        }
    }
    let has_cookie = erlang_cookie::announces_cluster(environment);
    for message in config::restrict_default_listeners(config, &plugins, has_cookie) {
        tracing::info!("{message}");
    }
    if let Some(warning) = ctl::missing_plugins(environment, &config.data_dir) {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Applies changes of the enabled plugins file since the process started.
fn refresh_plugins(config: &mut Config) {
    config.enable_plugins(&ctl::enabled_plugins(&Environment::of_process().unwrap_or_default(), &config.data_dir));
}

fn warn_of_disabled_plugin(plugin: &str) {
    tracing::warn!(
        "the configured listeners of {plugin} stay closed because the plugin is disabled; run `rabbitmq-plugins enable \
         {plugin}`"
    );
}

fn run_node(config: Config, files: Vec<PathBuf>, reloader: Reloader, environment: &Environment) -> anyhow::Result<()> {
    if let Some(file) = environment.pid_file()
        && let Err(error) = write_pid(&file)
    {
        tracing::warn!("cannot write the PID file {}: {error}", file.display());
    }
    open_files::raise_limit();
    // For signals and operators. The broker has a runtime of its own.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    let ended = runtime.block_on(serve(config, files, reloader));
    // A node that is told to stop while it reads its data does not read on.
    runtime.shutdown_background();
    ended
}

/// Writes the process id for `rabbitmqctl wait`. The directory may be RabbitMQ's, which is not there.
fn write_pid(file: &Path) -> std::io::Result<()> {
    if let Some(directory) = file.parent() {
        std::fs::create_dir_all(directory)?;
    }
    std::fs::write(file, format!("{}\n", std::process::id()))
}

async fn serve(config: Config, files: Vec<PathBuf>, reloader: Reloader) -> anyhow::Result<()> {
    let shutdown = shutdown::on_signals().context("cannot install signal handlers")?;
    let data_dir = config.data_dir.clone();
    let announce = move |addresses: &str| {
        // The service manager, if one wants to know.
        if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
            tracing::error!(%error, "cannot send the readiness notification to the service manager");
        }
        // Scripts wait for this line. A reader who went away is no reason to stop.
        let version = env!("CARGO_PKG_VERSION");
        let mut line = format!("WarrenMQ {version} ready: AMQP on {addresses}, data in {}\n", data_dir.display());
        // Testcontainers and other fixtures for RabbitMQ wait for this phrase.
        line.push_str("Server startup complete\n");
        let write = move || {
            let mut stdout = std::io::stdout();
            let _ = stdout.write_all(line.as_bytes()).and_then(|()| stdout.flush());
        };
        // On a thread of its own: nobody may read, and this one hears signals.
        if let Err(error) = std::thread::Builder::new().name("ready-line".into()).spawn(write) {
            tracing::error!(%error, "cannot print the ready line");
        }
    };
    supervisor::run(config, files, reloader, shutdown, announce).await
}
