//! Sends log lines to the console, a file, an exchange and syslog. No task waits for an output. Only the end of the
//! process waits briefly for the last lines ([`flush`]).

mod categories;
mod escape;
mod exchange;
mod output;
mod syslog;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{IsTerminal as _, Write as _, stderr, stdout};
use std::panic;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use broker::Broker;
use broker::admin::AUDIT_CATEGORY;
use tracing_log::{AsLog as _, LogTracer};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::{Layer, Registry, reload};

pub(crate) use self::categories::targets_of;
use self::escape::{JsonEvent, TextFields};
use self::output::Output;
use self::syslog::Syslog;
use crate::config::{LogConfig, LogFormat, LogLevel, LogOutput, Rotation};

/// How long the process waits at its end for outputs that take nothing: long enough for a busy disk, and short beside the time in which service managers
/// want a node to stop.
const LAST_WORDS: Duration = Duration::from_secs(1);

static OUTPUTS: OnceLock<Outputs> = OnceLock::new();

#[derive(Debug)]
struct Outputs {
    /// Standard error. Without log lines it still hears why the process ends.
    console: Output,
    /// Standard output, if the console log goes there.
    stdout: Option<Output>,
    file: Option<Output>,
    /// The HTTP access log.
    access: Option<Output>,
    syslog: Option<Syslog>,
    /// What decides which lines are written, for each place that has some.
    levels: Vec<reload::Handle<Targets, Registry>>,
}

/// Starts logging as configured.
///
/// # Errors
/// A file that cannot be opened.
pub(crate) fn start(config: &LogConfig) -> anyhow::Result<()> {
    let (mut layers, mut levels, mut categories) = (Vec::new(), Vec::new(), Targets::new());
    for (category, level) in &config.categories {
        categories = categories.with_targets(targets_of(category).iter().map(|target| (*target, filter(*level))));
    }
    let format = config.console.map_or(LogFormat::Text, |output| output.format);
    let console = Output::stream(stderr(), format).context("cannot write to standard error")?;
    let standard_output = config.uses_stdout.then(|| Output::stream(stdout(), format));
    let standard_output = standard_output.transpose().context("cannot write to standard output")?;
    if let Some(output) = config.console {
        let is_terminal = if config.uses_stdout { stdout().is_terminal() } else { stderr().is_terminal() };
        let writer = standard_output.as_ref().unwrap_or(&console).clone();
        layers.push(layer(output, writer, is_terminal, &categories, &mut levels));
    }
    let mut file = None;
    if let Some((path, output)) = &config.file {
        let opened = Output::file(path, output.format, config.rotation);
        let opened = opened.with_context(|| format!("cannot open the log file {}", path.display()))?;
        layers.push(layer(*output, opened.clone(), false, &categories, &mut levels));
        file = Some(opened);
    }
    if let Some(output) = config.exchange {
        layers.push(layer(output, exchange::Exchange(output.format), false, &categories, &mut levels));
    }
    let syslog = config.syslog.active_transport().map(|transport| Syslog::start(config.syslog.clone(), transport));
    let syslog = syslog.transpose().context("cannot start the syslog output")?;
    if let Some(syslog) = &syslog {
        // The syslog header has the time and the level.
        let lines = tracing_subscriber::fmt::layer().with_writer(syslog.clone()).with_ansi(false).with_target(false);
        let level = level_filter(config.syslog.level.unwrap_or(LogLevel::Info), &categories, &mut levels);
        layers.push(lines.with_level(false).without_time().fmt_fields(TextFields).with_filter(level).boxed());
    }
    tracing::subscriber::set_global_default(Registry::default().with(layers)).context("cannot start logging")?;
    // The lines of sled do not say that they are about the metrics history. Its errors are logged where they are returned.
    let other_libraries = LogTracer::builder().ignore_crate("sled").with_max_level(LevelFilter::current().as_log());
    other_libraries.init().context("cannot start logging")?;
    let access = config.access_file.as_deref().and_then(|path| open_access_log(path, config.rotation));
    let _ = OUTPUTS.set(Outputs { console, stdout: standard_output, file, access, syslog, levels });
    log_panics(!config.uses_stdout && config.console.is_some_and(|output| output.level != LogLevel::None));
    broker::before_abort(flush);
    Ok(())
}

/// The node runs without the access log if its file cannot be opened.
fn open_access_log(path: &Path, rotation: Rotation) -> Option<Output> {
    let directory = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    let opened = directory.and_then(|()| Output::file(path, LogFormat::Text, rotation));
    opened.inspect_err(|error| tracing::warn!("cannot open the HTTP access log {}: {error}", path.display())).ok()
}

/// The function that appends a line to the HTTP access log, if there is one.
pub(crate) fn access_log() -> Option<management::AccessLog> {
    fn append(line: &str) {
        OUTPUTS.get().iter().flat_map(|outputs| &outputs.access).for_each(|log| log.put(line.as_bytes()));
    }
    OUTPUTS.get()?.access.as_ref().map(|_| append as management::AccessLog)
}

/// The log file and the HTTP access log.
fn files() -> impl Iterator<Item = &'static Output> {
    OUTPUTS.get().into_iter().flat_map(|outputs| outputs.file.iter().chain(&outputs.access))
}

/// Has the log lines from now on told to the log exchange of this node, if that is wanted.
pub(crate) fn publish_by(node: &Arc<Broker>) {
    exchange::publish_by(node);
}

/// Sets the level of all outputs and categories. A configured level of the audit trail is kept.
pub(crate) fn set_level(level: LogLevel) {
    for handle in OUTPUTS.get().iter().flat_map(|outputs| &outputs.levels) {
        report(handle.modify(|targets| {
            let audit = std::mem::take(targets).into_iter().filter(|(target, _)| target == AUDIT_CATEGORY);
            *targets = audit.collect::<Targets>().with_default(filter(level));
        }));
    }
}

/// Sets the level of one output. `index` counts the enabled outputs, in the order console, file, exchange.
pub(crate) fn set_output_level(index: usize, level: LogLevel) {
    for handle in OUTPUTS.get().iter().filter_map(|outputs| outputs.levels.get(index)) {
        report(handle.modify(|targets| *targets = std::mem::take(targets).with_default(filter(level))));
    }
}

fn report(changed: Result<(), reload::Error>) {
    if let Err(error) = changed {
        tracing::error!(%error, "cannot change the log level");
    }
}

/// Opens the log file by its name again: it was moved away, as logrotate does.
pub(crate) fn reopen() {
    files().for_each(Output::reopen);
}

/// Begins a new log file, if old ones are kept, and else does the same as [`reopen`].
pub(crate) fn rotate() {
    files().for_each(Output::rotate);
}

/// Waits until what was logged is written, for a second at most. To be called before the process ends.
pub(crate) fn flush() {
    let deadline = Instant::now() + LAST_WORDS;
    if let Some(Outputs { console, stdout, syslog, .. }) = OUTPUTS.get() {
        [console].into_iter().chain(stdout).chain(files()).for_each(|output| output.flush(deadline));
        syslog.iter().for_each(|syslog| syslog.flush(deadline));
    }
}

/// Says on standard error why the process ends, whatever is logged there.
pub(crate) fn say(text: &str) {
    match OUTPUTS.get() {
        Some(outputs) => outputs.console.put(text.as_bytes()),
        // Nobody is there yet who could be held up.
        None => _ = stderr().write_all(text.as_bytes()),
    }
}

/// Panics are told where everything else is told, and on standard error in any case. The process may end right after.
fn log_panics(has_console: bool) {
    panic::set_hook(Box::new(move |info| {
        let backtrace = Backtrace::capture();
        tracing::error!("internal error; please report this bug: {info}");
        if backtrace.status() == BacktraceStatus::Captured {
            backtrace.to_string().lines().for_each(|frame| tracing::error!("{frame}"));
        }
        if !has_console {
            say(&format!("{info}\n"));
        }
        flush();
    }));
}

fn filter(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Warning => LevelFilter::WARN,
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::None => LevelFilter::OFF,
    }
}

/// The filter of one output. Its handle is added to `levels`.
fn level_filter(
    level: LogLevel,
    categories: &Targets,
    levels: &mut Vec<reload::Handle<Targets, Registry>>,
) -> reload::Layer<Targets, Registry> {
    let (layer, handle) = reload::Layer::new(match level {
        LogLevel::None => Targets::new(),
        level => categories.clone().with_default(filter(level)),
    });
    levels.push(handle);
    layer
}

/// Writes lines to one place. `levels` gets what changes their importance.
fn layer<W>(
    output: LogOutput,
    writer: W,
    colours: bool,
    categories: &Targets,
    levels: &mut Vec<reload::Handle<Targets, Registry>>,
) -> Box<dyn Layer<Registry> + Send + Sync>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let level = level_filter(output.level, categories, levels);
    let lines = tracing_subscriber::fmt::layer().with_writer(writer).with_ansi(colours).with_target(false);
    match output.format {
        LogFormat::Text => lines.fmt_fields(TextFields).with_filter(level).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).map_event_format(JsonEvent).with_filter(level).boxed(),
    }
}
