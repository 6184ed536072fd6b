//! Sends log lines to standard error, to a file and to an exchange. No task waits for either ([`output`]), but for the end of the process, which gives the last lines
//! a moment ([`flush`]).

mod escape;
mod exchange;
mod output;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{IsTerminal as _, Write as _, stderr};
use std::panic;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use broker::Broker;
use tracing_log::{AsLog as _, LogTracer};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::{Layer, Registry, reload};

use self::escape::{JsonEvent, TextFields};
use self::output::Output;
use crate::config::{LogConfig, LogFormat, LogLevel, LogOutput};

/// How long the process waits at its end for outputs that take nothing: long enough for a busy disk, and short beside the time in which service managers
/// want a node to stop.
const LAST_WORDS: Duration = Duration::from_secs(1);

static OUTPUTS: OnceLock<Outputs> = OnceLock::new();

#[derive(Debug)]
struct Outputs {
    /// Standard error. Without log lines it still hears why the process ends.
    console: Output,
    file: Option<Output>,
    /// What decides which lines are written, for each place that has some.
    levels: Vec<reload::Handle<LevelFilter, Registry>>,
}

/// Starts logging as configured.
///
/// # Errors
/// A file that cannot be opened.
pub(crate) fn start(config: &LogConfig) -> anyhow::Result<()> {
    let (mut layers, mut levels) = (Vec::new(), Vec::new());
    let format = config.console.map_or(LogFormat::Text, |output| output.format);
    let console = Output::standard_error(format).context("cannot write to standard error")?;
    if let Some(output) = config.console {
        layers.push(layer(output, console.clone(), stderr().is_terminal(), &mut levels));
    }
    let mut file = None;
    if let Some((path, output)) = &config.file {
        let opened = Output::file(path, output.format, config.rotation);
        let opened = opened.with_context(|| format!("cannot open the log file {}", path.display()))?;
        layers.push(layer(*output, opened.clone(), false, &mut levels));
        file = Some(opened);
    }
    if let Some(output) = config.exchange {
        layers.push(layer(output, exchange::Exchange(output.format), false, &mut levels));
    }
    tracing::subscriber::set_global_default(Registry::default().with(layers)).context("cannot start logging")?;
    // The lines of sled do not say that they are about the metrics history. Its errors are logged where they are returned.
    let other_libraries = LogTracer::builder().ignore_crate("sled").with_max_level(LevelFilter::current().as_log());
    other_libraries.init().context("cannot start logging")?;
    let _ = OUTPUTS.set(Outputs { console, file, levels });
    log_panics(config.console.is_some_and(|output| output.level != LogLevel::None));
    broker::before_abort(flush);
    Ok(())
}

/// Has the log lines from now on told to the log exchange of this node, if that is wanted.
pub(crate) fn publish_by(node: &Arc<Broker>) {
    exchange::publish_by(node);
}

/// Writes lines from another importance on, wherever some are written.
pub(crate) fn set_level(level: LogLevel) {
    let count = OUTPUTS.get().map_or(0, |outputs| outputs.levels.len());
    (0..count).for_each(|index| set_output_level(index, level));
}

/// Sets the level of one output. `index` counts the enabled outputs, in the order console, file, exchange.
pub(crate) fn set_output_level(index: usize, level: LogLevel) {
    for handle in OUTPUTS.get().iter().filter_map(|outputs| outputs.levels.get(index)) {
        if let Err(error) = handle.reload(filter(level)) {
            tracing::error!(%error, "cannot change the log level");
        }
    }
}

/// Opens the log file by its name again: it was moved away, as logrotate does.
pub(crate) fn reopen() {
    if let Some(file) = OUTPUTS.get().and_then(|outputs| outputs.file.as_ref()) {
        file.reopen();
    }
}

/// Begins a new log file, if old ones are kept, and else does the same as [`reopen`].
pub(crate) fn rotate() {
    if let Some(file) = OUTPUTS.get().and_then(|outputs| outputs.file.as_ref()) {
        file.rotate();
    }
}

/// Waits until what was logged is written, for a second at most. To be called before the process ends.
pub(crate) fn flush() {
    let deadline = Instant::now() + LAST_WORDS;
    if let Some(Outputs { console, file, .. }) = OUTPUTS.get() {
        console.flush(deadline);
        file.iter().for_each(|file| file.flush(deadline));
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

/// Writes lines to one place. `levels` gets what changes their importance.
fn layer<W>(
    output: LogOutput,
    writer: W,
    colours: bool,
    levels: &mut Vec<reload::Handle<LevelFilter, Registry>>,
) -> Box<dyn Layer<Registry> + Send + Sync>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let (level, handle) = reload::Layer::new(filter(output.level));
    levels.push(handle);
    let lines = tracing_subscriber::fmt::layer().with_writer(writer).with_ansi(colours).with_target(false);
    match output.format {
        LogFormat::Text => lines.fmt_fields(TextFields).with_filter(level).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).map_event_format(JsonEvent).with_filter(level).boxed(),
    }
}
