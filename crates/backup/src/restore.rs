//! `warrenmq restore`: verifies a backup, and then sends its definitions and messages to a node.

use std::collections::BTreeSet;
use std::io;
use std::net::Shutdown;

use anyhow::{Context as _, bail, ensure};
use serde_json::json;

use crate::arguments::{Connect, RestoreArgs};
use crate::definitions::{items, select_queues, select_vhosts};
use crate::frame::{Header, Kind, Reader, Writer};
use crate::json_lines::JsonLines;
use crate::manifest::{Manifest, QueueEntry, QueueKind, Ranges};
use crate::progress::{Progress, report, size};
use crate::protocol::{IfExists, RESTORE, Report, RestorePlan};
use crate::source::{Backup, Source};

type Send<'a> = &'a mut dyn FnMut(&Header, &[u8]) -> io::Result<()>;

/// Runs `warrenmq restore`.
///
/// # Errors
/// The input is invalid or conflicts with the node's queues, and nothing has changed; or the restore is incomplete.
pub fn run(args: &RestoreArgs, connect: Connect) -> anyhow::Result<()> {
    match Source::open(&args.from)? {
        Source::Backup(backup) => restore_backup(args, connect, &backup),
        Source::Json(lines) => import_json(args, connect, &lines),
    }
}

fn restore_backup(args: &RestoreArgs, connect: Connect, backup: &Backup) -> anyhow::Result<()> {
    let manifest = select(args, &backup.manifest)?;
    let totals = backup.verify(args.quiet)?;
    let largest_block = manifest.queues.iter().map(|queue| totals[&queue.id].largest_block).max().unwrap_or(0);
    let if_exists = args.if_exists.unwrap_or(IfExists::Fail);
    let plan = RestorePlan { manifest, if_exists, is_import: false, is_dry_run: args.dry_run, largest_block };
    transfer(args, connect, &plan, |accepted, send| {
        backup.replay(accepted, |header, payload| Ok(send(header, payload)?))
    })
}

/// The part of a manifest that the command line selects.
fn select(args: &RestoreArgs, all: &Manifest) -> anyhow::Result<Manifest> {
    let mut manifest = Manifest { files: Vec::new(), ..all.clone() };
    ensure!(manifest.definitions.is_object(), "{} has no definitions", args.from.display());
    let has = |manifest: &Manifest, section, name: &String| {
        items(&manifest.definitions, section).iter().any(|item| item["name"] == **name)
    };
    if !args.vhost.is_empty() {
        if let Some(missing) = args.vhost.iter().find(|name| !has(&manifest, "vhosts", name)) {
            bail!("the backup has no vhost {missing:?}; `warrenmq backup verify` lists its contents");
        }
        select_vhosts(&mut manifest.definitions, &args.vhost);
        manifest.queues.retain(|queue| args.vhost.contains(&queue.vhost));
    }
    if !args.queue.is_empty() {
        if let Some(missing) = args.queue.iter().find(|name| !has(&manifest, "queues", name)) {
            bail!(
                "the selected vhosts of the backup have no queue {missing:?}; `warrenmq backup verify` lists its contents"
            );
        }
        select_queues(&mut manifest.definitions, &args.queue);
        manifest
            .queues
            .retain(|queue| !matches!(queue.kind, QueueKind::Delayed(_)) && args.queue.contains(&queue.name));
    }
    Ok(manifest)
}

fn import_json(args: &RestoreArgs, connect: Connect, lines: &JsonLines) -> anyhow::Result<()> {
    let (vhost, name) = match (&args.vhost[..], &args.queue[..]) {
        ([], [name]) => ("/".to_owned(), name.clone()),
        ([vhost], [name]) => (vhost.clone(), name.clone()),
        _ => bail!("JSON input needs exactly one --queue, and at most one --vhost, to import the messages into"),
    };
    let if_exists = args.if_exists.unwrap_or(IfExists::Append);
    ensure!(if_exists != IfExists::Replace, "JSON input has no queue definition, so it cannot replace a queue");
    let mut largest_block = 0;
    let summary = lines.read(args.include_damaged, |header, _| {
        largest_block = largest_block.max(header.length);
        Ok(())
    })?;
    ensure!(
        summary.common_queues.is_none_or(|queues| !queues.is_empty()),
        "the file has messages of several queues; extract one with `warrenmq salvage --json --queue NUMBER`"
    );
    if summary.damaged > 0 && !args.include_damaged {
        report(&format!(
            "skipped {} messages that are marked as damaged; --include-damaged imports them",
            summary.damaged
        ));
    }
    let live = Ranges(Vec::from_iter((summary.messages > 0).then_some((0, summary.messages))));
    let queues = vec![QueueEntry { vhost, name, live, ..QueueEntry::default() }];
    let manifest = Manifest { definitions: json!({}), queues, ..Manifest::default() };
    let plan = RestorePlan { manifest, if_exists, is_import: true, is_dry_run: args.dry_run, largest_block };
    transfer(args, connect, &plan, |accepted, send| {
        if accepted.is_empty() { Ok(()) } else { lines.read(args.include_damaged, send).map(drop) }
    })
}

/// Agrees the plan with the node, and sends the blocks that `read` produces for the accepted queues.
fn transfer(
    args: &RestoreArgs,
    connect: Connect,
    plan: &RestorePlan,
    read: impl FnOnce(&BTreeSet<u64>, Send<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let socket = connect(&args.node, RESTORE)?;
    let (mut frames, mut answers) = (Writer::new(&socket), Reader::new(&socket));
    // If the node has closed the connection, its reason is the next frame.
    let _ = frames.json(Kind::Control, plan);
    let prepared: Report = answers.json(Kind::Control).context("cannot restore")?;
    let prefix = if args.dry_run { "dry run: " } else { "" };
    prepared.notes.iter().for_each(|note| report(&format!("{prefix}{note}")));
    let accepted: BTreeSet<u64> = prepared.accepted.into_iter().collect();
    let queues = plan.manifest.queues.iter().filter(|queue| accepted.contains(&queue.id));
    let total: u64 = queues.map(|queue| queue.live.count()).sum();
    if args.dry_run {
        report(&format!("{prefix}{total} messages can be restored. Nothing has changed."));
        return Ok(());
    }

    let (mut progress, mut is_disconnected) = (Progress::new("Restoring", total, args.quiet), false);
    let result = read(&accepted, &mut |header, payload| {
        progress.add(header.span.count, payload.len());
        frames.write(header, payload).inspect_err(|_| is_disconnected = true)
    });
    let remedy = match plan.if_exists {
        IfExists::Append => "the restore is incomplete, and repeating it duplicates the messages that it has added",
        IfExists::Skip => "the restore is incomplete; restore the affected queues with --queue and --if-exists replace",
        IfExists::Fail | IfExists::Replace => "the restore is incomplete and must be repeated with --if-exists replace",
    };
    match result {
        Ok(()) => _ = frames.end(),
        // The node has sent its reason before it closed the connection.
        Err(_) if is_disconnected => {}
        Err(error) => return Err(error.context(remedy)),
    }
    let _ = socket.shutdown(Shutdown::Write);
    let finished: Report = answers.json(Kind::Control).context(remedy)?;
    let (bytes, seconds) = (size(progress.bytes), progress.seconds());
    drop(progress);
    finished.notes.iter().for_each(|note| report(note));
    let problems = [prepared.problems, finished.problems].concat();
    problems.iter().for_each(|problem| report(&format!("not restored: {problem}")));
    ensure!(problems.is_empty(), "restored {total} messages, but the items above are missing");
    if !args.quiet {
        report(&format!("Restored {total} messages ({bytes}) in {seconds:.1} s."));
    }
    Ok(())
}
