//! Removes the messages of the queues that `--if-exists replace` selects.
//!
//! A queue is either purged, or recreated by one metadata change that keeps its name, its bindings and its pause. Routing therefore
//! finds the queue at all times, and a restore has no routes to rebuild.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use backup::definitions::{BROKER_EXCHANGE_PREFIX, add_routes, items};
use backup::protocol::RestorePlan;
use backup::{QueueEntry, QueueKind};
use inboxes::FeatureLevel;
use metadata::{Binding, Change};
use node::ANSWER_PATIENCE;
use queue::{Op, Reply};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};
use topology::QueueRecord;

use super::live_queues::text;
use super::plan::queues_of;
use super::record::Claim;
use crate::Admin;
use crate::definitions::item_arguments;
use crate::link::{IN_FLIGHT, Link};

/// How often a metadata change is submitted. Each leader change can withdraw it once.
const MAX_ATTEMPTS: usize = 5;

/// The existing queues whose messages a restore replaces.
#[derive(Default)]
pub(super) struct Replaced<'a> {
    pub(super) purged: Vec<(&'a QueueEntry, Arc<QueueRecord>)>,
    /// These get new IDs, because they have consumers, another definition or an unknown part of a restore, or are streams.
    pub(super) recreated: Vec<&'a QueueEntry>,
}

impl Replaced<'_> {
    pub(super) fn entries(&self) -> impl Iterator<Item = &QueueEntry> {
        self.purged.iter().map(|(entry, _)| *entry).chain(self.recreated.iter().copied())
    }

    /// The virtual host and the name of each recreated queue.
    pub(super) fn recreated_names(&self) -> BTreeSet<(&str, &str)> {
        self.recreated.iter().map(|entry| (entry.vhost.as_str(), entry.name.as_str())).collect()
    }

    /// The bindings of a document through which the broker itself publishes to a recreated stream. A stream rejects its restored
    /// messages after any other one, so these are the only bindings that a restore removes for a while.
    fn broker_bindings<'d>(&self, document: &'d Value) -> Vec<&'d Value> {
        let streams = self.recreated.iter().filter(|entry| entry.kind == QueueKind::Stream);
        let streams: BTreeSet<_> = streams.map(|entry| (entry.vhost.as_str(), entry.name.as_str())).collect();
        let is_selected = |binding: &&Value| {
            text(binding, "source").starts_with(BROKER_EXCHANGE_PREFIX)
                && binding["destination_type"] == "queue"
                && streams.contains(&(text(binding, "vhost"), text(binding, "destination")))
        };
        items(document, "bindings").iter().filter(is_selected).collect()
    }

    /// Adds those bindings of `existing` to the imported definitions, so that the restore defers them.
    pub(super) fn add_broker_bindings(&self, document: &mut Value, existing: &Value) {
        add_routes(document, &json!({"bindings": self.broker_bindings(existing)}), &self.recreated_names());
    }
}

fn unbind(binding: &Value) -> anyhow::Result<Change> {
    let [vhost, source, destination, routing_key] =
        ["vhost", "source", "destination", "routing_key"].map(|field| Box::<str>::from(text(binding, field)));
    let arguments = item_arguments(binding.as_object().context("a binding is not an object")?)?;
    Ok(Change { vhost, op: metadata::Op::UnbindQueue(Binding { destination, source, routing_key, arguments }) })
}

impl Admin {
    /// Checks that a queue can be recreated with `definition`. Returns a note if that changes the routing of other queues.
    pub(super) fn check_recreation(
        &self,
        entry: &QueueEntry,
        record: &QueueRecord,
        definition: &Value,
    ) -> anyhow::Result<Option<String>> {
        if let Some(node) = self.node.peers().member_below(FeatureLevel::RECREATED_QUEUES) {
            bail!(
                "{entry} must be recreated, but node {node} runs a release that does not support that, or has not connected yet. \
                 Finish the upgrade, or delete the queue first. Nothing has changed"
            );
        }
        let checked = self.check_queue_definition(definition);
        checked.with_context(|| format!("{entry} could not be declared again. Nothing has changed"))?;
        let Some(vhost) = self.node.vhost(&entry.vhost) else { return Ok(None) };
        let topology = vhost.read();
        let kind = topology::QueueKind::from_name(text(definition, "type").as_bytes());
        if let Some(exchange) = topology.exchange_refusing_type(record.id, kind) {
            bail!(
                "replacing {entry} would delete its binding to exchange '{}', which routes only to classic queues. Remove that \
                 binding first. Nothing has changed",
                exchange.escape_debug()
            );
        }
        // A hash ring has its durable bindings first.
        let is_hashing = |name: &&str| topology.find_exchange(name).is_some_and(|it| it.kind.name().ends_with("-hash"));
        let hashing = topology.bindings_to_queue(record.id).map(|binding| binding.source).find(is_hashing);
        Ok(hashing.filter(|_| !record.durable).map(|name| {
            format!("exchange '{}' can map keys to other queues, because {entry} becomes durable", name.escape_debug())
        }))
    }

    /// Removes the messages of the replaced queues. `deferred` has the bindings that follow the restored messages.
    ///
    /// Each request follows a check of the claim and is not resent. A request from before a network partition therefore cannot remove
    /// what the next restore has added.
    pub(super) async fn clear(
        &mut self,
        claim: &Claim,
        plan: &RestorePlan,
        replaced: &Replaced<'_>,
        deferred: &Value,
    ) -> anyhow::Result<()> {
        for (entry, record) in &replaced.purged {
            self.purge_under_claim(claim, &entry.vhost, record)
                .await
                .with_context(|| format!("cannot replace {entry}"))?;
        }
        // The import declares a queue that a client has deleted since the plan.
        let existing =
            replaced.recreated.iter().filter_map(|&it| Some((it, self.find_queue(&it.vhost, &it.name).ok()?)));
        let queues: Vec<_> = existing.collect();
        let counts = self.count_messages(&queues).await;
        let mut changes =
            replaced.broker_bindings(deferred).into_iter().map(unbind).collect::<anyhow::Result<Vec<_>>>()?;
        let (definitions, mut removed) = (queues_of(&plan.manifest.definitions), Vec::new());
        for ((entry, record), count) in queues.iter().zip(counts) {
            ensure!(record.exclusive_owner.is_none(), "cannot replace {entry}, which is now an exclusive queue");
            removed.push(count.with_context(|| format!("cannot replace {entry}: its shard does not respond"))?);
            let definition = definitions.get(&(entry.vhost.as_str(), entry.name.as_str()));
            let definition = definition.with_context(|| format!("the backup does not define {entry}"))?;
            changes.extend(
                self.queue_recreation(definition, record.id).with_context(|| format!("cannot replace {entry}"))?,
            );
        }
        let records: Vec<_> =
            queues.iter().map(|(entry, _)| self.audit("queue.delete", &entry.vhost, &entry.name)).collect();
        // A cancelled consumer can disconnect, which deletes its other auto-delete queues. One batch recreates them first.
        let result = self.change_under_claim(claim, &changes).await.context("cannot replace the queues");
        for (((_, queue), record), messages) in queues.iter().zip(records).zip(removed) {
            if self.node.directory().vhost_of(queue.id).is_none() {
                record.with("messages", messages).succeeded();
            }
        }
        // This node has sent the deletions first, so the replies show that the previous queues no longer serve clients.
        if result.is_ok() {
            self.count_messages(&queues).await;
        }
        result
    }

    /// The messages that a deletion of each queue reports. `None` if its shard does not respond.
    async fn count_messages(&mut self, queues: &[(&QueueEntry, Arc<QueueRecord>)]) -> Vec<Option<u64>> {
        let mut questions = Vec::new();
        for (_, record) in queues {
            let queue = record.id;
            questions.push((self.node.shards().slot(record), move |token| Op::Count { queue, token }));
        }
        let messages = |reply: Reply| if let Reply::Counts(counts) = reply { counts.ready + counts.delayed } else { 0 };
        self.link.ask(questions).await.into_iter().map(|reply| reply.map(messages)).collect()
    }

    /// Applies idempotent metadata changes.
    async fn change_under_claim(&self, claim: &Claim, changes: &[Change]) -> anyhow::Result<()> {
        for batch in changes.chunks(IN_FLIGHT) {
            for attempt in 1..=MAX_ATTEMPTS {
                claim.check().await?;
                let results = self.link.changes_once(batch.to_vec()).await;
                match results.into_iter().find_map(Result::err) {
                    None => break,
                    Some(error) if attempt == MAX_ATTEMPTS => return Err(error.into()),
                    Some(_) => {}
                }
            }
        }
        Ok(())
    }

    /// Purges a queue, and adds that to the audit trail.
    async fn purge_under_claim(&self, claim: &Claim, vhost: &str, record: &QueueRecord) -> anyhow::Result<()> {
        let (deadline, shard, queue) = (Instant::now() + ANSWER_PATIENCE, self.node.shards().slot(record), record.id);
        loop {
            claim.check().await?;
            let audit = self.audit("queue.purge", vhost, &record.name);
            let purge = Link::ask_once(&self.node, shard, move |token| Op::Purge { queue, token: Some(token) });
            match timeout_at(deadline, purge).await.ok().context("its shard does not respond")? {
                Some(Reply::Purged(messages)) => audit.with("messages", messages).succeeded(),
                Some(_) => audit.discard(),
                None => continue,
            }
            return Ok(());
        }
    }
}
