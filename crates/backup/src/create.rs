//! `warrenmq backup`: stores the frames that a node sends.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal as _, Read as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tempfile::TempPath;

use crate::arguments::{BackupArgs, BackupCommand, Connect, NodeArgs};
use crate::directory::DirectoryWriter;
use crate::frame::{Header, Kind, MAGIC, Reader, Span, Writer};
use crate::progress::{Progress, report, size};
use crate::protocol::{BACKUP, Report, Stored};
use crate::source::read_file_manifest;
use crate::{Manifest, verify};

/// The extension that selects a single file instead of a directory.
const FILE_EXTENSION: &str = "wmqbackup";
/// The exit code of a backup that is usable, but lacks messages. The code 2 is that of a usage error.
const EXIT_INCOMPLETE: u8 = 3;
/// The longest pause for `--max-rate`. The node cancels a backup that accepts no data for five minutes.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// How long a failed command waits for the node to cancel the backup. A node of an earlier release continues to send.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);
/// Added to the nice value of the threads that copy. They get a third of a client thread's share of a busy CPU.
const NICE_INCREMENT: i32 = 5;

/// Lowers the CPU priority of the calling thread, so that clients take precedence. Only Linux has a nice value per thread.
pub fn lower_priority() {
    if cfg!(target_os = "linux") {
        // The backup also works at normal priority.
        let _ = rustix::process::nice(NICE_INCREMENT);
    }
}

/// Where a backup is written.
enum Target {
    Directory(Box<DirectoryWriter>),
    /// A file, a pipe or a device. A file is written under a temporary name, and gets its final name when it is complete.
    Archive {
        writer: Writer<BufWriter<File>>,
        rename: Option<(TempPath, PathBuf)>,
    },
}

impl Target {
    fn open(path: &Path, replace: bool) -> anyhow::Result<Self> {
        let archive = |file, rename| Ok(Self::Archive { writer: Writer::for_file(BufWriter::new(file))?, rename });
        if path == Path::new("-") {
            ensure!(!io::stdout().is_terminal(), "standard output is a terminal; redirect it to a file or a pipe");
            return archive(io::stdout().as_fd().try_clone_to_owned()?.into(), None);
        }
        let existing = path.metadata().ok();
        let is_file_name = path.extension().is_some_and(|extension| extension == FILE_EXTENSION);
        if existing.as_ref().map_or(!is_file_name, std::fs::Metadata::is_dir) {
            return Ok(Self::Directory(Box::new(DirectoryWriter::open(path, replace)?)));
        }
        let cannot_write = || format!("cannot write {}", path.display());
        let path = match existing {
            Some(existing) if !existing.is_file() => {
                return archive(File::options().write(true).open(path).with_context(cannot_write)?, None);
            }
            Some(_) => {
                let mut start = Vec::new();
                File::open(path).with_context(cannot_write)?.take(MAGIC.len() as u64).read_to_end(&mut start)?;
                ensure!(
                    replace || MAGIC.starts_with(&start),
                    "{} is not a backup; --replace overwrites it",
                    path.display()
                );
                // Without its manifest, the checks that protect the previous backup cannot run.
                let file = File::open(path).with_context(cannot_write)?;
                ensure!(
                    replace
                        || start.len() < MAGIC.len()
                        || read_file_manifest(&file).is_ok_and(|it| it.files.is_empty()),
                    "{} is part of a backup directory, or its manifest is unreadable; --replace overwrites it",
                    path.display()
                );
                path.canonicalize()?
            }
            None => std::path::absolute(path)?,
        };
        // The name is fixed, so that a killed backup leaves at most one file.
        let mut name = path.file_name().with_context(cannot_write)?.to_owned();
        name.push(".partial");
        let directory = path.parent().with_context(cannot_write)?;
        if let Ok(stale) = File::open(directory.join(&name)) {
            let is_in_use = matches!(stale.try_lock(), Err(std::fs::TryLockError::WouldBlock));
            ensure!(!is_in_use, "another backup is writing {}", path.display());
            std::fs::remove_file(directory.join(&name)).with_context(cannot_write)?;
        }
        let created = tempfile::Builder::new().prefix(&name).rand_bytes(0).tempfile_in(directory);
        let (file, temporary) = created.with_context(cannot_write)?.into_parts();
        let _ = file.try_lock();
        archive(file, Some((temporary, path)))
    }

    /// The backup that this one would replace.
    fn previous(&self) -> Option<Cow<'_, Manifest>> {
        match self {
            Self::Directory(directory) => directory.previous().map(Cow::Borrowed),
            Self::Archive { rename, .. } => {
                read_file_manifest(&File::open(&rename.as_ref()?.1).ok()?).ok().map(Cow::Owned)
            }
        }
    }

    fn begin(&mut self, manifest: &Manifest) -> io::Result<()> {
        match self {
            Self::Directory(_) => Ok(()),
            Self::Archive { writer, .. } => writer.json(Kind::Manifest, manifest),
        }
    }

    fn write(&mut self, header: &Header, payload: &[u8]) -> io::Result<()> {
        match self {
            // The manifest of a directory is written last, and lists the missing messages itself.
            Self::Directory(_) if header.kind == Kind::Missing => Ok(()),
            Self::Directory(directory) => directory.write(header, payload),
            Self::Archive { writer, .. } => writer.write(header, payload),
        }
    }

    /// Completes and syncs the backup. Returns its size, and its path if `keeps_previous` has put it in another place.
    fn commit(self, manifest: Manifest, keeps_previous: bool) -> anyhow::Result<(u64, Option<PathBuf>)> {
        let (mut writer, rename) = match self {
            Self::Directory(directory) if keeps_previous => {
                return directory.commit_aside(manifest).map(|(bytes, path)| (bytes, Some(path)));
            }
            Self::Directory(directory) => return Ok((directory.commit(manifest)?, None)),
            Self::Archive { writer, rename } => (writer, rename),
        };
        writer.end()?;
        let bytes = writer.bytes();
        let out = writer.into_inner();
        if out.get_ref().metadata()?.is_file() {
            out.get_ref().sync_all()?;
        }
        let Some((temporary, mut path)) = rename else { return Ok((bytes, None)) };
        // Without a working lock, another command takes this file for a stale one, and creates its own under the same name.
        let written = out.get_ref().metadata()?.ino();
        ensure!(
            temporary.metadata().is_ok_and(|found| found.ino() == written),
            "{} was deleted, or replaced by another backup",
            temporary.display()
        );
        if keeps_previous {
            let named = |name: &str| path.with_added_extension(format!("{name}.{FILE_EXTENSION}"));
            path = named(&manifest.name_aside(|name| read_file_manifest(&File::open(named(name)).ok()?).ok())?);
        }
        temporary.persist(&path)?;
        path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())?;
        Ok((bytes, keeps_previous.then_some(path)))
    }
}

/// Runs `warrenmq backup`.
///
/// # Errors
/// The backup or the verification has failed. A previous backup in the same place is unchanged.
pub fn run(args: &BackupArgs, connect: Connect) -> anyhow::Result<ExitCode> {
    if let Some(BackupCommand::Verify { path, json }) = &args.command {
        return verify::run(path, *json).map(|()| ExitCode::SUCCESS);
    }
    let path = args.to.as_deref().context("--to is required")?;
    let socket = connect(&args.node, BACKUP)?;
    lower_priority();
    let outcome = receive(args, path, &socket).inspect_err(|error| _ = cancel(&socket, error))?;
    Ok(if outcome == (0, false) { ExitCode::SUCCESS } else { EXIT_INCOMPLETE.into() })
}

/// Sends the cause of a failure to the node, which records it for monitoring.
fn cancel(mut socket: &UnixStream, error: &anyhow::Error) -> io::Result<()> {
    socket.set_write_timeout(Some(CANCEL_TIMEOUT))?;
    socket.set_read_timeout(Some(CANCEL_TIMEOUT))?;
    let text = format!("{error:#}").into_bytes();
    Writer::new(socket).write(&Header::new(Kind::Error, Span::default(), &text)?, &text)?;
    // Closing a TCP connection with unread input could discard the frame.
    let (deadline, mut discarded) = (Instant::now() + CANCEL_TIMEOUT, [0; 8192]);
    while socket.read(&mut discarded)? > 0 && Instant::now() < deadline {}
    Ok(())
}

/// Writes a full backup of the node at the other end of `socket` to a file. Returns the number of corrupt or unreadable messages that
/// the backup lacks.
///
/// # Errors
/// The node fails, or the file cannot be written.
pub fn export(path: &Path, socket: UnixStream) -> anyhow::Result<u64> {
    let node = NodeArgs::default();
    let args = BackupArgs { command: None, to: None, full: true, replace: true, max_rate: None, quiet: true, node };
    let (missing, _) = receive(&args, path, &socket).inspect_err(|error| _ = cancel(&socket, error))?;
    Ok(missing)
}

/// Stores a backup, and returns the number of corrupt messages that it lacks and whether a restore was unfinished.
fn receive(args: &BackupArgs, path: &Path, socket: &UnixStream) -> anyhow::Result<(u64, bool)> {
    let place = if path == Path::new("-") { "standard output".to_owned() } else { path.display().to_string() };
    let mut target = Target::open(path, args.replace)?;
    let directory = if let Target::Directory(directory) = &target { Some(directory) } else { None };
    let (mut requests, mut frames) = (Writer::new(socket), Reader::new(socket));
    let base = directory.filter(|_| !args.full).and_then(|directory| directory.base());
    // If the node has closed the connection, its reason is the next frame.
    let _ = requests.json(Kind::Manifest, &base);
    let mut manifest: Manifest = frames.json(Kind::Manifest).context("the node cannot start the backup")?;
    manifest.extract_restore_records();
    if manifest.is_from_release_0_1() {
        report("warning: the node runs release 0.1.0, whose backups lack retained MQTT messages and delivery counts");
    }
    let has_unfinished_restore = manifest.has_unfinished_restore;
    if let Some(previous) = target.previous() {
        ensure!(
            args.replace || previous.cluster_id == manifest.cluster_id,
            "{place} holds the backup of another cluster, or of this one before its data was lost. Use another path, or \
             overwrite that backup with --replace"
        );
    }

    let cannot_write = || format!("cannot write the backup to {place}");
    let (mut progress, mut buffer) = (Progress::new("Backing up", new_messages(&manifest), args.quiet), Vec::new());
    target.begin(&manifest).with_context(cannot_write)?;
    let interrupted = "the node did not complete the backup";
    loop {
        let started = Instant::now();
        let header = frames.header().context(interrupted)?;
        let payload = frames.payload(&header, &mut buffer).context(interrupted)?;
        if header.kind == Kind::Missing {
            manifest.mark_missing(serde_json::from_slice(payload)?)?;
        } else if !header.is_block() {
            header.expect(Kind::End, payload).context(interrupted)?;
            break;
        }
        target.write(&header, payload).with_context(cannot_write)?;
        progress.add(header.span.count, payload.len());
        if let Some(mebibytes) = args.max_rate {
            let duration = Duration::from_secs(payload.len() as u64) / mebibytes.get() / (1 << 20);
            std::thread::sleep(duration.saturating_sub(started.elapsed()).min(MAX_PAUSE));
        }
    }
    let new_messages = new_messages(&manifest);
    ensure!(progress.messages == new_messages, "the node sent {} of {new_messages} messages", progress.messages);
    let (messages, transient_queues) = (manifest.messages(), manifest.transient_queues);
    let (omitted_retained, missing) = (manifest.omitted_retained, manifest.missing_messages());
    let warnings: Vec<_> = manifest.describe_missing().collect();
    let is_worse = |previous: Cow<'_, Manifest>| has_unfinished_restore || manifest.is_worse_than(&previous);
    let keeps_previous = !warnings.is_empty() && !args.replace && target.previous().is_some_and(is_worse);
    let (bytes, other_path) = target.commit(manifest, keeps_previous).with_context(cannot_write)?;
    let (copied, seconds) = (size(progress.bytes), progress.seconds());
    drop(progress);

    let sent = requests.json(Kind::Control, &Stored { bytes }).map_err(anyhow::Error::from);
    if let Err(error) = sent.and_then(|()| frames.json::<Report>(Kind::Control)) {
        report(&format!("warning: the backup is stored, but the node has not updated its metrics: {error:#}"));
    }
    warnings.iter().for_each(|sentence| report(&format!("warning: {sentence}")));
    let place = other_path.map_or(place.clone(), |path| {
        report(&format!("warning: {place} may have some of these messages and is unchanged; see {}", path.display()));
        path.display().to_string()
    });
    if omitted_retained > 0 {
        report(&format!(
            "warning: {omitted_retained} retained MQTT messages exceed the size limit and are not included"
        ));
    }
    if !args.quiet {
        let total = size(bytes);
        report(&format!(
            "Backed up {messages} messages ({total}) to {place}. Copied {new_messages} new messages ({copied}) in {seconds:.1} s."
        ));
        if transient_queues > 0 {
            report(&format!("The messages of {transient_queues} transient queues are not included."));
        }
    }
    Ok((missing, has_unfinished_restore))
}

/// The number of messages that earlier backups have not copied.
fn new_messages(manifest: &Manifest) -> u64 {
    manifest.queues.iter().map(|queue| queue.live.count_within(queue.copied_from, u64::MAX)).sum()
}

#[cfg(test)]
mod tests {
    use super::{Manifest, Target};

    #[test]
    fn the_temporary_file_of_another_command_does_not_replace_a_backup() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("daily.wmqbackup");
        std::fs::write(&path, "previous").expect("written");
        let first = Target::open(&path, true).expect("opened");
        std::fs::remove_file(directory.path().join("daily.wmqbackup.partial")).expect("removed");
        let _second = Target::open(&path, true).expect("opened");
        assert!(first.commit(Manifest::default(), false).is_err());
        assert_eq!(std::fs::read(&path).expect("read"), b"previous");
    }
}
