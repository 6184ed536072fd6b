//! The keys about the log: `log.` and what is behind it.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use super::settings::{LogConfig, LogFormat, LogLevel, LogOutput, Rotation};
use super::value::{boolean, integer, size};
use super::{ConfigError, Place, SyslogConfig, Warning, schedule};
use crate::logging::targets_of;

/// Most old log files: each rotation gives all of them new names.
const MAX_OLD_LOG_FILES: u64 = 1000;

/// What the log keys say, each for itself.
#[derive(Debug, Default)]
pub(super) struct LogDraft {
    level: Option<LogLevel>,
    directory: Option<PathBuf>,
    /// `log_root`, which overrides `log.dir`.
    pub(super) root: Option<(PathBuf, Place)>,
    no_console: bool,
    /// `log.journald`, which is unsupported.
    wants_journald: bool,
    pub(super) uses_stdout: bool,
    pub(super) syslog: SyslogConfig,
    /// The directory of the HTTP access log.
    pub(super) access_directory: Option<PathBuf>,
    console_level: Option<LogLevel>,
    console_format: Option<LogFormat>,
    pub(super) file: Option<PathBuf>,
    /// `log.file` says whether there is one.
    pub(super) decides_file: bool,
    file_level: Option<LogLevel>,
    file_format: Option<LogFormat>,
    pub(super) rotation: Rotation,
    exchange: bool,
    exchange_level: Option<LogLevel>,
    exchange_format: Option<LogFormat>,
    categories: BTreeMap<String, LogLevel>,
}

impl LogDraft {
    pub(super) fn set(&mut self, key: &[&str], value: &str) -> Result<bool, String> {
        match key {
            ["level"] | ["default", "level"] => self.level = Some(value.parse()?),
            ["dir"] => self.directory = Some(value.into()),
            ["console"] => self.no_console = !boolean(value)?,
            ["console", "level"] => self.console_level = Some(value.parse()?),
            ["console", "formatter"] => self.console_format = Some(value.parse()?),
            ["file"] => {
                self.file = (value != "false").then(|| value.into());
                self.decides_file = true;
            }
            ["file", "level"] => self.file_level = Some(value.parse()?),
            ["file", "formatter"] => self.file_format = Some(value.parse()?),
            // RabbitMQ's 0 is no limit.
            ["file", "rotation", "size"] => self.rotation.size = NonZero::new(size(value, 0..=u64::MAX)?),
            ["file", "rotation", "date"] => self.rotation.schedule = Some(schedule::parse(value)?),
            ["file", "rotation", "count"] => {
                self.rotation.count = integer(value, "a number of files", 0..=MAX_OLD_LOG_FILES)?;
            }
            ["exchange"] => self.exchange = boolean(value)?,
            ["exchange", "level"] => self.exchange_level = Some(value.parse()?),
            ["exchange", "formatter"] => self.exchange_format = Some(value.parse()?),
            [category, "level"] | ["categories", category, "level"] if !targets_of(category).is_empty() => {
                self.categories.insert((*category).to_owned(), value.parse()?);
            }
            _ if key == ["journald"] => {
                self.wants_journald = value == "true";
                return Ok(false);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// What the command line says counts for all outputs.
    pub(super) fn override_with(&mut self, level: Option<LogLevel>, format: Option<LogFormat>) {
        if level.is_some() {
            (self.level, self.console_level, self.file_level, self.exchange_level) = (level, None, None, None);
            self.syslog.level = None;
        }
        if format.is_some() {
            (self.console_format, self.file_format, self.exchange_format) = (format, format, format);
        }
    }

    /// Applies `log_root` if the node can write there. Earlier releases ignored it, and an upgraded node must still start.
    pub(super) fn apply_root(&mut self, data_dir: &Path) -> Option<Warning> {
        let (root, place) = self.root.take()?;
        let problem = match self.file.as_ref().map(|file| data_dir.join(&root).join(file)) {
            Some(file) if !is_writable(&file) => format!("cannot write to {}", file.display()),
            None if self.access_directory.is_none() => "no log file is configured; set log.file".to_owned(),
            _ => {
                self.directory = Some(root);
                return None;
            }
        };
        Some(ConfigError::new(place, format!("log_root has no effect: {problem}")))
    }

    /// A file that is not absolute is in `log.dir`, or else in the data directory.
    pub(super) fn finish(self, data_dir: &Path) -> LogConfig {
        let output = |level: Option<LogLevel>, format: Option<LogFormat>| LogOutput {
            level: level.or(self.level).unwrap_or(LogLevel::Info),
            format: format.unwrap_or_default(),
        };
        // The console replaces an unsupported output, so that the node does not run without a log.
        let wants_unsupported = self.wants_journald || (self.syslog.is_enabled && self.syslog.transport.is_none());
        let has_console = !self.no_console || (wants_unsupported && self.file.is_none());
        let console = has_console.then(|| output(self.console_level, self.console_format));
        let directory = self.directory.as_deref().map_or(data_dir.to_owned(), |directory| data_dir.join(directory));
        let file = self.file.as_deref().map(|file| (directory.join(file), output(self.file_level, self.file_format)));
        let exchange = self.exchange.then(|| output(self.exchange_level, self.exchange_format));
        let level = self.syslog.level.or(self.level.filter(|_| self.syslog.is_enabled));
        LogConfig {
            console,
            uses_stdout: self.uses_stdout,
            syslog: SyslogConfig { level, ..self.syslog },
            access_file: self.access_directory.map(|access| directory.join(access).join("access.log")),
            file,
            rotation: self.rotation,
            exchange,
            categories: self.categories,
        }
    }
}

/// Whether this process can append to a file, or create it with its directories.
fn is_writable(file: &Path) -> bool {
    file.ancestors().find(|path| path.symlink_metadata().is_ok()).is_some_and(|existing| {
        let is_parent = existing != file;
        let needed = if is_parent { Access::WRITE_OK | Access::EXEC_OK } else { Access::WRITE_OK };
        existing.is_dir() == is_parent && access(existing, needed).is_ok()
    })
}
