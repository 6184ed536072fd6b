//! `warrenmq restore`: verifies a backup, and then sends its definitions and messages to a node.

use std::collections::BTreeSet;
use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use crate::arguments::{Connect, RestoreArgs};
use crate::definitions::{
    items, only_policies, remote_links, remove_users, select_queues, select_vhosts, split_off_links, stop_links,
};
use crate::frame::{Header, Kind, Reader, Writer};
use crate::json_lines::JsonLines;
use crate::manifest::{Manifest, QueueEntry, QueueKind, Ranges};
use crate::progress::{Progress, report, size};
use crate::protocol::{IfExists, RESTORE, Report, RestorePlan};
use crate::source::{Backup, Source};

type Send<'a> = &'a mut dyn FnMut(&Header, &[u8]) -> io::Result<()>;

/// Runs `warrenmq restore`. `is_delayed` tells whether a block has only the discarded messages of a delayed exchange.
///
/// # Errors
/// The input is invalid or conflicts with the node's queues, and nothing has changed; or the restore is incomplete.
pub fn run(args: &RestoreArgs, connect: Connect, is_delayed: fn(&[u8]) -> bool) -> anyhow::Result<()> {
    match Source::open(&args.from)? {
        Source::Backup(_) if args.source_queue.is_some() => {
            bail!("--source-queue applies only to JSON input; select the queues of a backup with --queue")
        }
        Source::Backup(backup) => restore_backup(args, connect, &backup),
        Source::Json(lines) => import_json(args, connect, &lines, is_delayed),
    }
}

/// The context of an error of [`merge`] that occurred after the node had accepted the plan.
#[derive(Debug)]
pub struct PartlyMerged;

impl std::fmt::Display for PartlyMerged {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("some messages may have been added")
    }
}

/// Merges a backup into the node at the other end of `socket`; see [`IfExists::Merge`]. `edit` can remove definitions. Returns what
/// was left out because of conflicts, and the messages that the backup lacks.
///
/// # Errors
/// The backup is unreadable, or the node fails. No message was added unless the error is [`PartlyMerged`].
pub fn merge(path: &Path, socket: UnixStream, edit: impl FnOnce(&mut Value)) -> anyhow::Result<Vec<String>> {
    let Source::Backup(backup) = Source::open(path)? else { bail!("{} is not a backup", path.display()) };
    let mut manifest = Manifest { files: Vec::new(), ..backup.manifest.clone() };
    edit(&mut manifest.definitions);
    let plan = verified_plan(&backup, manifest, IfExists::Merge, true)?;
    let (mut frames, mut answers) = (Writer::new(&socket), Reader::new(&socket));
    // If the node has closed the connection, its reason is the next frame.
    let _ = frames.json(Kind::Control, &plan);
    let prepared: Report = answers.json(Kind::Control)?;
    let sent = backup.replay(&remaining(&plan, &prepared), |header, payload| Ok(frames.write(header, payload)?));
    let sent = sent.and_then(|()| Ok(frames.end()?));
    let _ = socket.shutdown(Shutdown::Write);
    let finished: Report = answers.json(Kind::Control).context(PartlyMerged)?;
    let mut left_out = [prepared.problems, finished.problems, prepared.at_risk].concat();
    if backup.manifest.missing_messages() > 0 {
        left_out.extend(backup.manifest.describe_missing());
    }
    sent.map(|_| left_out).context(PartlyMerged)
}

/// Verifies a backup, and returns the plan for a part of it.
fn verified_plan(
    backup: &Backup,
    manifest: Manifest,
    if_exists: IfExists,
    is_quiet: bool,
) -> anyhow::Result<RestorePlan> {
    let totals = backup.verify(is_quiet)?;
    let largest_block = manifest.queues.iter().map(|queue| totals[&queue.id].largest_block).max().unwrap_or(0);
    let bytes = manifest.queues.iter().map(|queue| (queue.id, totals[&queue.id].bytes)).collect();
    let without_ttl = manifest.queues.iter().map(|queue| queue.id).filter(|id| !totals[id].has_ttl).collect();
    Ok(RestorePlan {
        manifest,
        if_exists,
        is_import: false,
        is_dry_run: false,
        selects_queues: false,
        omits_users: false,
        policies: only_policies(&backup.manifest.definitions),
        largest_block,
        bytes,
        without_ttl,
        overhead_bytes: 0,
        has_ordinary_messages: false,
    })
}

/// Warns about the queues whose dead letter exchange came from a policy, which `--queue` does not select.
fn warn_of_missing_policies(manifest: &Manifest) {
    let queues = items(&manifest.definitions, "queues").iter();
    let with_argument = queues.filter(|queue| !queue["arguments"]["x-dead-letter-exchange"].is_null());
    let with_argument: BTreeSet<_> = with_argument.map(|it| (it["vhost"].as_str(), it["name"].as_str())).collect();
    for queue in manifest.queues.iter().filter(|queue| queue.dead_letters) {
        if !with_argument.contains(&(Some(&queue.vhost), Some(&queue.name))) {
            report(&format!(
                "warning: {queue} had a dead letter exchange from a policy, and --queue restores no policies. Without that policy, \
                 the queue drops its expired messages"
            ));
        }
    }
}

/// The accepted queues with the messages that the node expects.
fn remaining(plan: &RestorePlan, prepared: &Report) -> Vec<QueueEntry> {
    let accepted: BTreeSet<u64> = prepared.accepted.iter().copied().collect();
    let rest = |queue: &QueueEntry| {
        let from = prepared.resume_from.get(&queue.id).copied().unwrap_or(0);
        QueueEntry { live: Ranges(queue.live.within(from, u64::MAX).collect()), ..queue.clone() }
    };
    plan.manifest.queues.iter().filter(|queue| accepted.contains(&queue.id)).map(rest).collect()
}

fn restore_backup(args: &RestoreArgs, connect: Connect, backup: &Backup) -> anyhow::Result<()> {
    let mut manifest = select(args, &backup.manifest)?;
    if args.no_links {
        split_off_links(&mut manifest.definitions);
    }
    if args.stop_links {
        stop_links(&mut manifest.definitions);
    }
    if args.no_users {
        remove_users(&mut manifest.definitions);
    }
    if !args.queue.is_empty() {
        warn_of_missing_policies(&manifest);
    }
    for link in remote_links(&manifest.definitions) {
        report(&format!(
            "warning: {link} connects to another broker, and can take its messages; --stop-links restores it stopped"
        ));
    }
    manifest.describe_missing().for_each(|sentence| report(&format!("warning: {sentence}")));
    // Such a queue must not replace an existing one, which may have the messages.
    manifest.queues.retain(|queue| !queue.is_unavailable());
    let plan = verified_plan(backup, manifest, args.if_exists.unwrap_or(IfExists::Fail), args.quiet)?;
    let plan = RestorePlan {
        is_dry_run: args.dry_run,
        selects_queues: !args.queue.is_empty(),
        omits_users: args.no_users,
        ..plan
    };
    transfer(args, connect, &plan, |accepted, send| {
        backup.replay(accepted, |header, payload| Ok(send(header, payload)?))
    })
}

/// The part of a manifest that the command line selects.
fn select(args: &RestoreArgs, all: &Manifest) -> anyhow::Result<Manifest> {
    let mut manifest = Manifest { files: Vec::new(), ..all.clone() };
    ensure!(manifest.definitions.is_object(), "{} has no definitions", args.from.display());
    manifest.extract_restore_records();
    let has = |manifest: &Manifest, section, name: &String| {
        items(&manifest.definitions, section).iter().any(|item| item["name"] == **name)
    };
    if !args.vhost.is_empty() {
        if let Some(missing) = args.vhost.iter().find(|name| !has(&manifest, "vhosts", name)) {
            bail!("the backup has no vhost {missing:?}; `warrenmq backup verify` lists its contents");
        }
        select_vhosts(&mut manifest.definitions, &args.vhost);
        manifest.queues.retain(|queue| args.vhost.contains(&queue.vhost));
        manifest.retained.retain(|message| args.vhost.contains(&message.vhost));
    }
    if !args.queue.is_empty() {
        if let Some(missing) = args.queue.iter().find(|name| !has(&manifest, "queues", name)) {
            bail!(
                "the selected vhosts of the backup have no queue {missing:?}; `warrenmq backup verify` lists its contents"
            );
        }
        (manifest.retained, manifest.omitted_retained) = (Vec::new(), 0);
        select_queues(&mut manifest.definitions, &args.queue);
        manifest
            .queues
            .retain(|queue| !matches!(queue.kind, QueueKind::Delayed(_)) && args.queue.contains(&queue.name));
    }
    Ok(manifest)
}

fn import_json(
    args: &RestoreArgs,
    connect: Connect,
    lines: &JsonLines,
    is_delayed: fn(&[u8]) -> bool,
) -> anyhow::Result<()> {
    let (vhost, name) = match (&args.vhost[..], &args.queue[..]) {
        ([], [name]) => ("/".to_owned(), name.clone()),
        ([vhost], [name]) => (vhost.clone(), name.clone()),
        _ => bail!("JSON input needs exactly one --queue, and at most one --vhost, to import the messages into"),
    };
    let if_exists = args.if_exists.unwrap_or(IfExists::Append);
    ensure!(if_exists != IfExists::Replace, "JSON input has no queue definition, so it cannot replace a queue");
    let (mut largest_block, mut block_bytes, mut has_ordinary_messages) = (0, 0, false);
    let summary = lines.read(args.include_damaged, args.source_queue, |header, block| {
        block_bytes += u64::from(header.length);
        has_ordinary_messages = has_ordinary_messages || !is_delayed(block);
        largest_block = largest_block.max(header.length);
        Ok(())
    })?;
    ensure!(
        summary.common_queues.is_none_or(|queues| !queues.is_empty()),
        "the file has messages of several queues; select one with --source-queue NUMBER"
    );
    if let Some(queue) = args.source_queue.filter(|_| summary.messages + summary.damaged == 0) {
        bail!("the file has no message of the queue with the ID {queue}");
    }
    if summary.damaged > 0 && !args.include_damaged {
        report(&format!(
            "skipped {} messages that are marked as damaged; --include-damaged imports them",
            summary.damaged
        ));
    }
    let live = Ranges(Vec::from_iter((summary.messages > 0).then_some((0, summary.messages))));
    let queues = vec![QueueEntry { vhost, name, live, ..QueueEntry::default() }];
    let manifest = Manifest { definitions: json!({}), queues, ..Manifest::default() };
    let bytes = [(0, summary.body_bytes)].into();
    let plan = RestorePlan {
        manifest,
        if_exists,
        is_import: true,
        selects_queues: true,
        omits_users: true,
        policies: Value::Null,
        is_dry_run: args.dry_run,
        largest_block,
        bytes,
        without_ttl: BTreeSet::new(),
        overhead_bytes: block_bytes.saturating_sub(summary.body_bytes),
        has_ordinary_messages,
    };
    transfer(args, connect, &plan, |accepted, send| {
        if accepted.is_empty() { Ok(()) } else { lines.read(args.include_damaged, args.source_queue, send).map(drop) }
    })
}

/// Agrees the plan with the node, and sends the blocks that `read` produces for the accepted queues.
fn transfer(
    args: &RestoreArgs,
    connect: Connect,
    plan: &RestorePlan,
    read: impl FnOnce(&[QueueEntry], Send<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let socket = connect(&args.node, RESTORE)?;
    let (mut frames, mut answers) = (Writer::new(&socket), Reader::new(&socket));
    // If the node has closed the connection, its reason is the next frame.
    let _ = frames.json(Kind::Control, plan);
    let prepared: Report = answers.json(Kind::Control).context("cannot restore")?;
    let prefix = if args.dry_run { "dry run: " } else { "" };
    prepared.notes.iter().for_each(|note| report(&format!("{prefix}{note}")));
    let accepted = remaining(plan, &prepared);
    let total: u64 = accepted.iter().map(|queue| queue.live.count()).sum();
    if args.dry_run {
        prepared.problems.iter().for_each(|problem| report(&format!("{prefix}cannot be restored: {problem}")));
        report(&format!("{prefix}{total} messages can be restored. Nothing has changed."));
        ensure!(prepared.problems.is_empty(), "the restore would be incomplete");
        return Ok(());
    }

    let (mut progress, mut is_disconnected) = (Progress::new("Restoring", total, args.quiet), false);
    let result = read(&accepted, &mut |header, payload| {
        progress.add(header.span.count, payload.len());
        frames.write(header, payload).inspect_err(|_| is_disconnected = true)
    });
    let remedy = match plan.is_import {
        true => "the import is incomplete, and repeating it duplicates the messages that it has added",
        false => "the restore is incomplete; repeat the command to complete it",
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
