//! Receives the blocks of a restore and appends them to their queues through the replicated log.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use backup::block::for_each_item;
use backup::definitions::{
    defer_broker_bindings, defer_queue_limits, items, keep_pauses, remove_transient_queues, split_off_links,
};
use backup::frame::{Kind, Reader, Span};
use backup::protocol::{IfExists, Report, RestorePlan};
use backup::{QueueEntry, QueueKind};
use inboxes::{ClientInput, ConnectionHandle, Event, FeatureLevel, ShardInput, ShardSlot};
use node::Node;
use queue::{Batch, QueueId};
use serde_json::json;
use stream::{Record, StoredChunk};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use topology::QueueRecord;

use super::connected_clients::PublisherNames;
use super::live_queues::text;
use super::plan::backup_id;
use super::queue_ttl::KeepAlive;
use super::record::{Claim, NOTHING_MISSING, Progress};
use super::{Connection, batches, on_thread, status};
use crate::Admin;

/// The most bytes that are sent to shards and not yet committed. A quarter of a log file is a second limit, so that they fit into a
/// log that has just become full.
const MAX_IN_FLIGHT_BYTES: usize = 16 << 20;
/// What a batch counts for at least, so that the number of batches in flight is bounded too.
const MIN_BATCH_BYTES: usize = 4096;
/// The most blocks that wait between the reading thread and the task.
const MAX_QUEUED_BLOCKS: usize = 4;
/// How long a commit or a memory alarm may take before the restore fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a commit may take while the disk alarm is set.
const DISK_ALARM_TIMEOUT: Duration = Duration::from_secs(2);
/// How often alarms are checked while the restore waits.
const ALARM_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A block's queue, its batches, and its place in the backup.
type Block = (Arc<QueueRecord>, Vec<Batch>, Span);

/// The manifest entries and the queues that receive their messages, by their IDs in the backup.
type Targets = BTreeMap<u64, (QueueEntry, Arc<QueueRecord>)>;

/// What is needed to turn the blocks of a backup into batches.
struct Source {
    targets: Targets,
    created_ms: u64,
    is_import: bool,
    /// See [`batches::handover_shift_ms`].
    shift_ms: u64,
}

impl Admin {
    pub(super) async fn restore(&mut self, connection: &Connection) -> anyhow::Result<()> {
        let mut reader = Reader::new(connection.socket()?);
        let (mut plan, mut reader): (RestorePlan, _) =
            on_thread(move || Ok((reader.unbuffered_json(Kind::Control)?, reader)))?.await?;
        self.check_plan(&plan)?;
        ensure!(plan.manifest.definitions.is_object(), "the backup has no definitions");
        remove_transient_queues(&mut plan.manifest.definitions);
        self.await_first_placement().await;
        self.read_barrier().await?;
        let claim = match plan.is_dry_run {
            true => None,
            false => Some(self.claim_restore().await?),
        };
        // A restore on another node may have ended in between.
        self.read_barrier().await?;
        // The retained messages of the plan can raise the memory alarm, which the other checks would report.
        let mut retained = self.plan_retained(&mut plan.manifest, plan.if_exists).await;
        let (existing, mut incomplete) = (self.export_exact_definitions(), self.incomplete_queues());
        self.add_pending_routes(&mut plan);
        let mut pauses = keep_pauses(&mut plan.manifest.definitions, &existing);
        let mqtt = self.plan_mqtt_sessions(&mut plan, &existing);
        let (mut report, replaced, live) = self.plan_queues(&plan, &existing, &incomplete, &mqtt).await?;
        report.notes.append(&mut pauses);
        report.notes.append(&mut retained.notes);
        report.problems.append(&mut retained.problems);
        let outdated = self.node.peers().member_below(FeatureLevel::RELAXED_VALIDATION);
        if let Some(node) = &outdated
            && plan.manifest.queues.iter().any(|entry| !entry.attempts.is_empty())
        {
            report.notes.push(format!("delivery counts are not restored, because node {node} runs an earlier release"));
        }
        self.plan_disk_space(&plan, &replaced, &mut report).await?;
        let mut definitions = plan.manifest.definitions.clone();
        let mut bindings =
            self.reconcile_definitions(&mut definitions, existing, &replaced, &live, &plan, &mut report).await?;
        let stopped_links = self.stop_harmful_links(&plan, &mut definitions, &live, &mut report);
        self.check_storage_limits(&plan, &replaced, live.is_repeated, &mut report).await?;
        let Some(claim) = claim else {
            // A real restore reports these when it imports them.
            report.problems.extend(self.describe_refused_bindings(&definitions));
            return connection.send(Kind::Control, serde_json::to_vec(&report)?).await;
        };
        tracing::info!(messages = plan.manifest.messages(), "restore started");
        self.audit("backup.restore", "", "").with("messages", plan.manifest.messages()).started();
        let mut last = split_off_links(&mut definitions);
        let has_limit = |name: &str| self.node.vhost(name).is_some_and(|vhost| vhost.limits().max_queues.is_some());
        // A repetition cannot tell which queues were live. The stopped links and the limits are therefore stored as early as possible.
        let (stopped_links, links_of_new_vhosts): (Vec<_>, Vec<_>) =
            stopped_links.into_iter().partition(|link| self.has_vhost(text(link, "vhost")));
        let mut after_queues = json!({"parameters": links_of_new_vhosts});
        defer_queue_limits(&mut definitions, &mut after_queues, has_limit);
        let accepted: BTreeSet<u64> = std::mem::take(&mut report.accepted).into_iter().collect();
        let streams =
            plan.manifest.queues.iter().filter(|it| it.kind == QueueKind::Stream && accepted.contains(&it.id));
        let streams = streams.map(|entry| (entry.vhost.as_str(), entry.name.as_str())).collect();
        let has_deferred_bindings = defer_broker_bindings(&mut definitions, &mut last, &streams);
        bindings.extend_from_slice(items(&last, "bindings"));
        // The deletion of a replaced stream ends its publishers, which then reconnect with their own IDs.
        let is_replace = plan.if_exists == IfExists::Replace;
        let is_replaced =
            |stream: QueueId| incomplete.get(&stream.0).map_or(is_replace && live.is_repeated, |it| it.is_replace);
        let mut behind = self.publishers_behind_backup(&plan, is_replaced).await;
        let lowered = self.merged_publishers_behind(&plan).await;
        // The restore can have waited for a backup or for a majority. The command sends nothing until it has the report.
        ensure!(!reader.is_readable()?, "the restore command has exited. Nothing has changed");
        if !plan.is_import {
            // The next change waits for the commit of this one.
            status::record_restore(&self.node);
        }
        let keep_alive =
            KeepAlive::start(&self.node, plan.manifest.queues.iter().filter(|it| accepted.contains(&it.id)));
        if !stopped_links.is_empty() {
            self.restore_definitions(&claim, &plan, &json!({"parameters": stopped_links}), &mut report).await?;
        }
        self.begin_definitions(&claim, &plan, bindings).await?;
        let incomplete_restore = "the restore is incomplete; repeat the command to complete it";
        self.clear(&claim, &plan, &replaced, &last).await.context(incomplete_restore)?;
        self.restore_definitions(&claim, &plan, &definitions, &mut report).await.context(incomplete_restore)?;
        if !items(&after_queues, "parameters").is_empty() {
            self.restore_definitions(&claim, &plan, &after_queues, &mut report).await?;
        }
        let (backup, different) = (backup_id(&plan), self.queues_declared_differently(&definitions));
        let (mut targets, mut entries) = (Targets::new(), Vec::new());
        for entry in plan.manifest.queues.iter().filter(|entry| accepted.contains(&entry.id)) {
            match self.target_of(&plan, entry).filter(|record| self.is_compatible(&plan, entry, record)) {
                Some(record) if different.get(&record.id) == Some(&true) && !entry.live.is_empty() => {
                    report.problems.push(format!(
                        "the messages of {entry}, which a client has declared with a lower TTL or limit, another dead letter \
                         route or auto-delete. Delete the queue or accept these settings, and then restore it with --queue"
));
                    let progress = backup.clone().map(|backup| Progress { backup, next: Some(0), is_replace: false });
                    incomplete.extend(progress.map(|progress| (record.id.0, progress)));
                }
                Some(record) => {
                    if different.contains_key(&record.id) {
                        let reason = "which a client has declared first with another type or other arguments";
                        report.omit(plan.if_exists, format!("the definition of {entry}, {reason}"));
                    }
                    let attempts = if outdated.is_some() { Vec::new() } else { entry.attempts.clone() };
                    targets.insert(entry.id, (QueueEntry { attempts, ..entry.clone() }, Arc::clone(&record)));
                    entries.push((entry, record));
                }
                None if entry.live.is_empty() && replaced.entries().all(|it| it.id != entry.id) => {}
                None => report.problems.push(format!("the messages of {entry}, which could not be created")),
            }
        }
        report.accepted = targets.keys().copied().collect();
        self.renew_merged_sessions(&mqtt).await.context(incomplete_restore)?;
        self.mark_incomplete_sessions(&mqtt, &mut report).await.context(incomplete_restore)?;
        self.close_late_mqtt_clients(&plan, mqtt, &mut report).await;
        let progress_of = |next: &dyn Fn(&QueueEntry) -> Option<u64>| {
            let of_queue = |(entry, record): &(&QueueEntry, Arc<QueueRecord>)| {
                // A repeated replacement must not purge a queue again, even if it has nothing to add.
                let next =
                    if entry.live.is_empty() { Some(is_replace.then_some(NOTHING_MISSING)?) } else { next(entry) };
                Some((record.id.0, Progress { backup: backup.clone()?, next, is_replace }))
            };
            Vec::from_iter(entries.iter().filter_map(of_queue))
        };
        incomplete.extend(progress_of(&|_| None));
        self.store_incomplete(&claim, &incomplete).await?;
        // One of the two records must remain until the retained messages and the links are restored too.
        // The record of the definitions can also be the only copy of a deferred binding.
        let keeps_record = has_deferred_bindings || entries.iter().all(|(entry, _)| entry.live.is_empty());
        if !keeps_record {
            self.end_definitions(&claim, &plan).await?;
        }
        // If the command has exited, the next read fails, and the progress is recorded as for any interruption.
        let _ = connection.send(Kind::Control, serde_json::to_vec(&report)?).await;

        let (sender, blocks) = mpsc::channel(MAX_QUEUED_BLOCKS);
        let (node, max_bytes) = (Arc::clone(&self.node), self.max_block_bytes(&plan));
        let (created_ms, is_import) = (plan.manifest.created_ms, plan.is_import);
        let shift_ms = batches::handover_shift_ms(plan.if_exists, created_ms);
        let source = Source { targets, created_ms, is_import, shift_ms };
        let received = on_thread(move || receive(&node, reader, &source, max_bytes, &sender))?;
        let mut publisher = Publisher::new(&self.node, report.resume_from);
        let mut report = Report::default();
        let mut published = publisher.lower_publishing_ids(&claim, &lowered).await;
        if published.is_ok() {
            published = publisher.publish_blocks(&claim, blocks, received).await;
        }
        if published.is_ok() {
            behind.append(&mut self.publishers_behind_backup(&plan, |_| false).await);
            published = publisher.publish_tracking(&claim, &entries, &behind, &mut report).await;
        }
        // Also after a failure: the next restore must see all that this one has added.
        let committed = publisher.wait_until_at_most(0).await;
        let rejected = entries.iter().filter(|(_, record)| publisher.rejecting_streams.contains(&record.id));
        let rejected: BTreeMap<_, _> = rejected.map(|(entry, _)| (entry.id, entry.to_string())).collect();
        if !publisher.has_failed {
            let next = |entry: &QueueEntry| publisher.next.get(&entry.id).copied().unwrap_or(0);
            incomplete.extend(progress_of(&|entry| (!rejected.contains_key(&entry.id)).then(|| next(entry))));
            self.store_incomplete(&claim, &incomplete).await?;
        }
        published.and(committed)?;
        // A repeated merge would leave these streams out too, because they have messages now.
        ensure!(
            rejected.is_empty() || plan.if_exists == IfExists::Merge,
            "{} rejected messages after a publish, a deletion or a leader change. Stop the publishers, including those of bound \
             exchanges. Then restore each such stream with --queue and --if-exists replace, which removes the messages that clients \
             have published to it",
            Vec::from_iter(rejected.into_values()).join(", ")
        );
        let left_out =
            |stream| format!("messages of {stream}, which had a publish, a deletion or a leader change meanwhile");
        report.problems.extend(rejected.into_values().map(left_out));

        // The restored queues and bindings have used memory that the plan does not estimate.
        if self.has_memory_for_retained(&plan.manifest, plan.if_exists, &mut report).await {
            self.restore_retained(&claim, &plan.manifest, plan.if_exists, &mut report).await?;
        }
        keep_alive.finish().await;
        for (entry, record) in entries.iter().filter(|(entry, _)| !entry.live.is_empty()) {
            if self.node.directory().vhost_of(record.id).is_none() {
                report.problems.push(format!("{entry}, which expired or was deleted during the restore"));
            }
        }
        self.restore_definitions(&claim, &plan, &last, &mut report).await?;
        entries.iter().filter(|_| backup.is_some()).for_each(|(_, record)| _ = incomplete.remove(&record.id.0));
        self.store_incomplete(&claim, &incomplete).await?;
        if keeps_record {
            self.end_definitions(&claim, &plan).await?;
        }
        claim.release(self).await;
        tracing::info!("restore completed");
        connection.send(Kind::Control, serde_json::to_vec(&report)?).await
    }
}

/// Reads blocks until the end frame, and passes their batches on.
fn receive(
    node: &Node,
    mut reader: Reader<UnixStream>,
    source: &Source,
    max_block_bytes: u64,
    sender: &mpsc::Sender<Block>,
) -> anyhow::Result<()> {
    let disconnected = "the restore command has disconnected";
    loop {
        let header = reader.header().context(disconnected)?;
        if header.kind == Kind::End {
            return Ok(());
        }
        let target = source.targets.get(&header.span.queue).filter(|(_, target)| match header.kind {
            Kind::Chunks => target.id.is_stream(),
            kind => kind == Kind::Messages,
        });
        let (entry, target) = target.context("received an unexpected frame")?;
        ensure!(u64::from(header.length) <= max_block_bytes, "a message exceeds max_message_size");
        let mut payload = Vec::with_capacity(header.length as usize + Record::CHUNKS_TRAILER.len());
        reader.payload(&header, &mut payload).context(disconnected)?;
        for_each_item(&header, &payload, |_, _| {})?;
        let memory = node.shards().memory();
        let batches = if header.kind == Kind::Chunks {
            let shift_ms = if target.settings.stream.max_age_ms.is_some() { source.shift_ms } else { 0 };
            if !entry.missing.is_empty() || shift_ms > 0 {
                StoredChunk::rewrite(&mut payload, |offset| entry.restored_offset(offset), shift_ms);
            }
            payload.extend_from_slice(&Record::CHUNKS_TRAILER);
            vec![batches::of_chunks(target, memory.hold(payload))]
        } else if source.is_import && target.delays.is_some() {
            vec![batches::of_imported_delayed(target, &payload, |bytes| memory.hold(bytes))?]
        } else {
            batches::of_messages(target, entry, &memory.hold(payload), source.created_ms)?
        };
        sender
            .blocking_send((Arc::clone(target), batches, header.span))
            .map_err(|_| anyhow!("the restore was cancelled"))?;
    }
}

/// Sends batches to shards, as a connection does, and waits for their commits.
struct Publisher {
    node: Arc<Node>,
    handle: Arc<ConnectionHandle>,
    registered: BTreeSet<ShardSlot>,
    last_number: u64,
    /// The uncommitted batches by number, with their queues and sizes.
    in_flight: BTreeMap<u64, (Arc<QueueRecord>, usize)>,
    in_flight_bytes: usize,
    /// The first sequence number that was not sent, by the queue's ID in the backup.
    next: BTreeMap<u64, u64>,
    /// It is unknown which of the sent batches are committed.
    has_failed: bool,
    /// The streams that have rejected a batch. The restore continues without them, because it may have emptied the other queues.
    rejecting_streams: BTreeSet<QueueId>,
}

impl Publisher {
    fn new(node: &Arc<Node>, next: BTreeMap<u64, u64>) -> Self {
        Self {
            node: Arc::clone(node),
            handle: ConnectionHandle::new(node.connections().new_id()),
            registered: BTreeSet::new(),
            last_number: 0,
            in_flight: BTreeMap::new(),
            in_flight_bytes: 0,
            next,
            has_failed: false,
            rejecting_streams: BTreeSet::new(),
        }
    }

    /// Publishes the blocks. Fails unless all were received.
    async fn publish_blocks(
        &mut self,
        claim: &Claim,
        mut blocks: mpsc::Receiver<Block>,
        received: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let (mut current_phase, resume_from) = ((true, false, false), self.next.clone());
        while let Some((target, batches, span)) = blocks.recv().await {
            // The command of an earlier release cannot resume, and sends all blocks again.
            if resume_from.get(&span.queue).is_some_and(|next| span.end <= *next) {
                continue;
            }
            // One phase is committed before the queues of the next can dead-letter messages into it.
            let phase =
                (target.id.is_stream(), target.settings.dead_letter_exchange.is_some(), target.delays.is_some());
            if std::mem::replace(&mut current_phase, phase) != phase {
                self.wait_until_at_most(0).await?;
            }
            self.publish(claim, &target, batches).await?;
            self.next.insert(span.queue, span.end);
        }
        received.await?;
        self.wait_until_at_most(0).await
    }

    /// Publishes the stored offsets of the streams, and their publishing IDs except those of the publishers in `behind`.
    async fn publish_tracking(
        &mut self,
        claim: &Claim,
        entries: &[(&QueueEntry, Arc<QueueRecord>)],
        behind: &PublisherNames,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        for (entry, target) in entries.iter().filter(|(_, target)| target.id.is_stream()) {
            let mut restored = QueueEntry::clone(entry);
            restored.publishers.retain(|(reference, _)| !behind.contains(&(entry.id, reference.clone())));
            if let omitted @ 1.. = entry.publishers.len() - restored.publishers.len() {
                report.notes.push(format!(
                    "warning: {omitted} publishing IDs of {entry} are not restored, because their publishers can be using lower ones"
                ));
            }
            // A stream without a restored chunk starts at offset 0 again. Its stored offsets would skip the next messages.
            if entry.live.is_empty() && entry.next > 0 {
                restored.offsets.clear();
            }
            self.publish(claim, target, batches::of_tracking(target, &restored)).await?;
        }
        Ok(())
    }

    /// Gives publishers the lower IDs of a merged backup. That can duplicate messages, but it drops none.
    async fn lower_publishing_ids(
        &mut self,
        claim: &Claim,
        streams: &[(QueueEntry, Arc<QueueRecord>)],
    ) -> anyhow::Result<()> {
        for (entry, target) in streams {
            self.publish(claim, target, batches::of_tracking(target, entry)).await?;
        }
        Ok(())
    }

    async fn publish(&mut self, claim: &Claim, target: &Arc<QueueRecord>, batches: Vec<Batch>) -> anyhow::Result<()> {
        let window = MAX_IN_FLIGHT_BYTES.min(self.node.shards().settings().log_file_bytes as usize / 4);
        // An alarm stops the restore between two blocks, where it can be resumed.
        self.wait_until_at_most(window).await?;
        self.wait_for_alarms().await?;
        claim.check().await?;
        for batch in batches {
            self.wait_until_at_most(window).await?;
            if self.rejecting_streams.contains(&target.id) {
                break;
            }
            let inbox = self.node.shards().mailbox(self.node.shards().slot(target));
            if self.registered.insert(self.node.shards().slot(target)) {
                inbox.send(ShardInput::Client(ClientInput::Register(Arc::clone(&self.handle))));
            }
            let bytes = batch.buffers.iter().map(bytes::Bytes::len).sum::<usize>().max(MIN_BATCH_BYTES);
            self.last_number += 1;
            self.in_flight.insert(self.last_number, (Arc::clone(target), bytes));
            self.in_flight_bytes += bytes;
            inbox.send(ShardInput::Client(ClientInput::Batch(Batch {
                connection: self.handle.id.0,
                number: self.last_number,
                ..batch
            })));
        }
        Ok(())
    }

    async fn wait_for_alarms(&self) -> anyhow::Result<()> {
        let (alarms, deadline) = (self.node.alarms(), Instant::now() + STALL_TIMEOUT);
        while alarms.block_publishers() {
            ensure!(!alarms.is_disk_short(), "the disk alarm is set; free disk space");
            ensure!(Instant::now() < deadline, "the memory alarm has been set for a minute");
            tokio::time::sleep(ALARM_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until at most so many bytes are uncommitted. After it has failed once, it returns immediately.
    async fn wait_until_at_most(&mut self, bytes: usize) -> anyhow::Result<()> {
        while self.in_flight_bytes > bytes && !self.has_failed {
            self.take_events().await.inspect_err(|_| self.has_failed = true)?;
        }
        Ok(())
    }

    async fn take_events(&mut self) -> anyhow::Result<()> {
        let (mut events, started) = (Vec::new(), Instant::now());
        let mailbox = &self.handle.mailbox;
        while timeout(ALARM_POLL_INTERVAL, poll_fn(|context| mailbox.poll_take(context, &mut events))).await.is_err() {
            let is_full = self.node.alarms().is_disk_short() && started.elapsed() > DISK_ALARM_TIMEOUT;
            ensure!(!is_full, "the disk alarm is set; free disk space");
            ensure!(
                started.elapsed() < STALL_TIMEOUT,
                "no message was committed for a minute: a disk is full, or the cluster has no majority"
            );
        }
        for event in events {
            match event {
                Event::BatchDone { number, .. } => {
                    self.in_flight_bytes -= self.in_flight.remove(&number).map_or(0, |(_, bytes)| bytes);
                }
                Event::Rejected { number, .. } => {
                    let (target, _) = self.in_flight.get(&number).context("an unknown batch was rejected")?;
                    let name = target.name.escape_debug();
                    ensure!(target.id.is_stream(), "'{name}' rejected messages: it was deleted, or its leader changed");
                    self.rejecting_streams.insert(target.id);
                }
                Event::Close(reason) => bail!("{reason}"),
                _ => {}
            }
        }
        Ok(())
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        for shard in &self.registered {
            self.node.shards().mailbox(*shard).send(ShardInput::Client(ClientInput::Unregister(self.handle.id.0)));
        }
    }
}
