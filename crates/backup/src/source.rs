//! Opens a backup, verifies it, and reads its messages in the order of a restore.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use crate::block::{Message, for_each_item};
use crate::directory::{self, MANIFEST, data_path};
use crate::frame::{Header, Kind, MAGIC, Reader, Span};
use crate::json_lines::JsonLines;
use crate::manifest::{DataFile, Manifest, QueueEntry, QueueKind};
use crate::progress::Progress;

/// The input of `restore` and `backup verify`.
pub(crate) enum Source {
    Backup(Box<Backup>),
    Json(JsonLines),
}

impl Source {
    /// Opens a directory or a file. A pipe is copied to a temporary file, because a restore reads its input twice.
    pub(crate) fn open(path: &Path) -> anyhow::Result<Self> {
        let is_stdin = path == Path::new("-");
        if !is_stdin && path.is_dir() {
            let handle = directory::lock(path, File::try_lock_shared)?;
            let is_complete = path.join(MANIFEST).try_exists()?;
            ensure!(is_complete, "{} is not a complete backup: the file '{MANIFEST}' is missing", path.display());
            let manifest = directory::read_manifest(path)?;
            return Ok(Self::Backup(Box::new(Backup { manifest, path: path.into(), handle, is_directory: true })));
        }
        let name = if is_stdin { Path::new("standard input") } else { path };
        let open = || {
            let mut file = if is_stdin {
                std::os::fd::AsFd::as_fd(&io::stdin()).try_clone_to_owned()?.into()
            } else {
                File::open(path)?
            };
            if !file.metadata()?.is_file() {
                let spool = || format!("cannot copy it to a temporary file in {}", std::env::temp_dir().display());
                let mut copy = tempfile::tempfile().with_context(spool)?;
                io::copy(&mut file, &mut copy).with_context(spool)?;
                file = copy;
            }
            let mut start = Vec::new();
            file.rewind()?;
            (&file).take(MAGIC.len() as u64).read_to_end(&mut start)?;
            ensure!(!start.is_empty(), "it is empty");
            ensure!(!start.starts_with(b"\x1f\x8b"), "it is compressed with gzip; decompress it first");
            if JsonLines::is_text(&start) {
                return Ok(Self::Json(JsonLines::new(file, name)));
            }
            file.rewind()?;
            let manifest = read_file_manifest(&file)?;
            ensure!(manifest.files.is_empty(), "it is part of a backup directory; specify the directory");
            Ok(Self::Backup(Box::new(Backup { manifest, path: name.into(), handle: file, is_directory: false })))
        };
        open().with_context(|| format!("cannot read {}", name.display()))
    }
}

/// The manifest of a single-file backup, corrected by the list of missing messages that can follow its blocks.
pub(crate) fn read_file_manifest(file: &File) -> anyhow::Result<Manifest> {
    let mut reader = Reader::for_file(file)?;
    let mut manifest: Manifest = reader.json(Kind::Manifest)?;
    manifest.validate()?;
    // Verification reports a corrupt frame, with its position.
    while let Ok(header) = reader.header() {
        if header.kind == Kind::Missing {
            manifest.mark_missing(serde_json::from_slice(reader.payload(&header, &mut Vec::new())?)?)?;
        }
        if !header.is_block() {
            break;
        }
        reader.skip(&header)?;
    }
    Ok(manifest)
}

/// A backup directory or file.
pub(crate) struct Backup {
    pub(crate) manifest: Manifest,
    path: PathBuf,
    /// The file, or the locked directory.
    handle: File,
    is_directory: bool,
}

/// What verification has found in one queue.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    pub(crate) largest_block: u32,
    /// A message has its own TTL.
    pub(crate) has_ttl: bool,
    /// The number after the last message.
    end: u64,
}

type Queues<'a> = BTreeMap<u64, &'a QueueEntry>;

impl Backup {
    /// Reads every byte, and checks that each message of the manifest occurs exactly once and in order.
    pub(crate) fn verify(&self, is_quiet: bool) -> anyhow::Result<BTreeMap<u64, Totals>> {
        let queues: Queues<'_> = self.manifest.queues.iter().map(|queue| (queue.id, queue)).collect();
        let mut all: BTreeMap<u64, Totals> = queues.keys().map(|id| (*id, Totals::default())).collect();
        let mut progress = Progress::new("Verifying", self.manifest.messages(), is_quiet);
        self.scan(&queues, true, |queue, header, payload| {
            let totals = all.entry(queue.id).or_default();
            let (before, mut is_ordered) = (totals.messages, true);
            ensure!(
                (header.kind == Kind::Chunks) == (queue.kind == QueueKind::Stream),
                "{queue} has a block of another type"
            );
            for_each_item(header, payload, |item, bytes| {
                if is_live(queue, item) {
                    is_ordered &= item.first >= totals.end;
                    totals.end = item.end;
                    totals.has_ttl |= header.kind == Kind::Messages && Message::has_ttl(bytes);
                    totals.messages = totals.messages.saturating_add(item.count);
                    totals.bytes += bytes.len() as u64;
                    totals.largest_block = totals.largest_block.max(header.length);
                }
            })?;
            ensure!(is_ordered, "the messages of {queue} are out of order");
            progress.add(totals.messages - before, payload.len());
            Ok(())
        })?;
        for (queue, totals) in queues.values().zip(all.values()) {
            let (found, expected, path) = (totals.messages, queue.live.count(), self.path.display());
            ensure!(found == expected, "{path} is incomplete: it has {found} of the {expected} messages of {queue}");
        }
        Ok(all)
    }

    /// Passes the blocks of these queues to `send`, phase by phase, without the messages that were consumed before the last backup.
    /// `wanted` has the remaining messages of each queue.
    pub(crate) fn replay(
        &self,
        wanted: &[QueueEntry],
        mut send: impl FnMut(&Header, &[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut phases: BTreeMap<u8, Queues<'_>> = BTreeMap::new();
        for queue in wanted.iter().filter(|queue| !queue.live.0.is_empty()) {
            phases.entry(queue.phase()).or_default().insert(queue.id, queue);
        }
        for queues in phases.values() {
            self.scan(queues, false, |queue, header, payload| {
                if is_live(queue, header.span) {
                    return send(header, payload);
                }
                let (mut span, mut kept) = (Span::default(), Vec::new());
                for_each_item(header, payload, |item, bytes| {
                    if is_live(queue, item) {
                        span.extend(item);
                        kept.extend_from_slice(bytes);
                    }
                })?;
                if kept.is_empty() { Ok(()) } else { send(&Header::new(header.kind, span, &kept)?, &kept) }
            })?;
        }
        Ok(())
    }

    /// Visits the blocks of these queues in all files. `checks_all` also reads the other blocks, for their checksums.
    fn scan(
        &self,
        queues: &Queues<'_>,
        checks_all: bool,
        mut visit: impl FnMut(&QueueEntry, &Header, &[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if !self.is_directory {
            let scanned = scan_file(&self.handle, None, queues, checks_all, &mut visit);
            return scanned.with_context(|| format!("cannot read {}", self.path.display()));
        }
        for listed in &self.manifest.files {
            let used = listed.extents.iter().filter_map(|extent| queues.get_key_value(&extent.span.queue));
            let used: Queues<'_> = used.map(|(id, queue)| (*id, *queue)).collect();
            if checks_all || !used.is_empty() {
                let path = data_path(&self.path, listed.number);
                let file = File::open(&path).map_err(anyhow::Error::from);
                let scanned = file.and_then(|file| scan_file(&file, Some(listed), &used, checks_all, &mut visit));
                scanned.with_context(|| format!("cannot read {}", path.display()))?;
            }
        }
        Ok(())
    }
}

/// Whether the manifest lists all numbers of a span.
fn is_live(queue: &QueueEntry, span: Span) -> bool {
    span.end.checked_sub(span.first) == Some(queue.live.count_within(span.first, span.end))
}

/// Visits the blocks of a data file, or of a single-file backup if `listed` is `None`.
fn scan_file(
    mut file: &File,
    listed: Option<&DataFile>,
    queues: &Queues<'_>,
    checks_all: bool,
    visit: &mut impl FnMut(&QueueEntry, &Header, &[u8]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if let Some(DataFile { bytes: expected, .. }) = listed {
        let found = file.metadata()?.len();
        ensure!(found == *expected, "the file has {found} bytes, but the manifest says {expected}");
    }
    file.rewind()?;
    let (mut reader, mut buffer) = (Reader::for_file(file)?, Vec::new());
    let mut scan = || {
        if listed.is_none() {
            let manifest = reader.header()?;
            reader.skip(&manifest)?;
        }
        loop {
            let header = reader.header()?;
            if header.kind == Kind::Missing {
                reader.payload(&header, &mut buffer)?;
                let end = reader.header()?;
                return reader.end(&end);
            }
            if !header.is_block() {
                return reader.end(&header);
            }
            match queues.get(&header.span.queue) {
                Some(queue) => visit(queue, &header, reader.payload(&header, &mut buffer)?)?,
                None if checks_all => _ = reader.payload(&header, &mut buffer)?,
                None => reader.skip(&header)?,
            }
        }
    };
    let checksum = scan().with_context(|| format!("frame at byte {}", reader.position()))?;
    ensure!(listed.is_none_or(|listed| listed.checksum == checksum), "the file belongs to another backup");
    Ok(())
}
