//! Backs up and restores retained MQTT messages.

use std::ops::Bound;

use backup::protocol::{IfExists, Report};
use backup::{MAX_RETAINED_BYTES, Manifest, RetainedMessage};
use inboxes::FeatureLevel;
use metadata::mqtt::{Message, Retained};
use metadata::{Applied, Change};
use node::retained_for_backup;
use runtime::clock;
use serde_json::Value;

use super::record::Claim;
use crate::Admin;

/// The messages that are compared with the node's and then stored together. A client's publish in between can be overwritten.
const MESSAGES_PER_STEP: usize = 64;
/// A node holds a message, and a further copy while it writes or reads a metadata snapshot.
const COPIES: u64 = 2;
/// The memory of a message beyond its contents: its place in a half-full tree node, and its allocations.
const ENTRY_BYTES: u64 = 256;
/// The share of the memory high watermark that retained messages may fill a node to. An alarm clears only below 95 %.
const MAX_WATERMARK_PERCENT: u64 = 90;

/// What a restore does with a retained message of the backup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Store,
    /// The message has expired, or its topic has it already.
    Ignore,
    /// Its topic has another message.
    KeepCurrent,
}

impl Admin {
    /// Adds the retained messages of all virtual hosts, as far as they fit.
    pub(super) fn capture_retained(&self, manifest: &mut Manifest) {
        let mut bytes = 0;
        for vhost in self.node.directory().vhosts() {
            for (topic, retained) in vhost.mqtt().retained_from(Bound::Unbounded) {
                let message = retained_for_backup(vhost.name(), topic, retained);
                bytes += message.encoded_bytes();
                if bytes <= MAX_RETAINED_BYTES {
                    manifest.retained.push(message);
                } else {
                    manifest.omitted_retained += 1;
                }
            }
        }
    }

    /// Removes the messages that a restore will not store from its manifest, and reports them. The node holds the manifest until the
    /// restore ends, so these messages could keep the memory alarm set, which would block the restore and all publishers.
    pub(super) async fn plan_retained(&mut self, manifest: &mut Manifest, if_exists: IfExists) -> Report {
        let (mut report, mut kept) = (Report::default(), 0);
        let shift_ms = super::batches::handover_shift_ms(if_exists, manifest.created_ms);
        for expires_at_ms in manifest.retained.iter_mut().filter_map(|message| message.expires_at_ms.as_mut()) {
            *expires_at_ms = expires_at_ms.saturating_add(shift_ms);
        }
        manifest.retained.retain(|message| {
            let action = self.retained_action(message, if_exists);
            kept += usize::from(action == Action::KeepCurrent);
            action == Action::Store
        });
        report_kept(kept, if_exists, &mut report);
        // The check frees the memory of the removed messages, and clears an alarm that they have raised.
        self.node.alarms().check();
        if !self.has_memory_for_retained(manifest, if_exists, &mut report).await {
            manifest.retained = Vec::new();
            self.node.alarms().check();
        }
        report
    }

    fn retained_action(&self, message: &RetainedMessage, if_exists: IfExists) -> Action {
        if message.expires_at_ms.is_some_and(|at| at <= clock::now_ms()) {
            return Action::Ignore;
        }
        let Some(vhost) = self.node.vhost(&message.vhost) else { return Action::Store };
        let state = vhost.mqtt();
        let next = state.retained_from(Bound::Included(&message.topic)).next();
        match next.filter(|(topic, _)| *topic == message.topic) {
            Some((_, current)) if current.message == to_stored(message).message => Action::Ignore,
            Some(_) if if_exists != IfExists::Replace => Action::KeepCurrent,
            _ => Action::Store,
        }
    }

    /// The memory that each node needs for the messages that a restore would store.
    fn retained_growth(&self, manifest: &Manifest, if_exists: IfExists) -> u64 {
        let growth = |message: &RetainedMessage| {
            let stored = self.node.vhost(&message.vhost).and_then(|vhost| {
                let state = vhost.mqtt();
                let next = state.retained_from(Bound::Included(&message.topic)).next();
                let (topic, Retained { message, .. }) = next.filter(|(topic, _)| *topic == message.topic)?;
                Some((topic.len() + message.properties.len() + message.payload.len()) as u64)
            });
            match stored {
                None => COPIES * content_bytes(message) + ENTRY_BYTES,
                Some(stored) if if_exists == IfExists::Replace => {
                    COPIES * content_bytes(message).saturating_sub(stored)
                }
                Some(_) => 0,
            }
        };
        manifest.retained.iter().map(growth).sum()
    }

    /// Whether each node could store the retained messages and still clear its memory alarm. No consumer frees their memory.
    pub(super) async fn has_memory_for_retained(
        &mut self,
        manifest: &Manifest,
        if_exists: IfExists,
        report: &mut Report,
    ) -> bool {
        if manifest.retained.is_empty() {
            return true;
        }
        let growth = self.retained_growth(manifest, if_exists);
        let (own_name, manifest_bytes) = (self.own_name(), manifest.retained.iter().map(content_bytes).sum());
        for node in self.node_figures().await {
            let number = |field: &str| node.get(field).and_then(Value::as_u64);
            let Some((used, limit)) = number("mem_used").zip(number("mem_limit")) else { continue };
            let name = node["name"].as_str().unwrap_or_default();
            // The node can evict message bodies, and the end of the restore frees its manifest.
            let of_manifest = if own_name.as_deref() == Some(name) { manifest_bytes } else { 0 };
            let lasting = used.saturating_sub(number("mem_of_messages").unwrap_or(0)).saturating_sub(of_manifest);
            let available = (limit / 100 * MAX_WATERMARK_PERCENT).saturating_sub(lasting);
            // Messages that replace others of the same size need memory only as part of the manifest.
            let needed = growth.max(of_manifest);
            if needed > available {
                let count = manifest.retained.len();
                report.problems.push(format!(
                    "{count} retained MQTT messages, which need about {needed} bytes and could raise the memory alarm on node {name}, \
                     where {available} are available. Raise its memory high watermark, and restore again with --if-exists skip"
                ));
                return false;
            }
        }
        true
    }

    /// Stores the messages that have not expired. A topic that has another message keeps it, except with [`IfExists::Replace`].
    pub(super) async fn restore_retained(
        &mut self,
        claim: &Claim,
        manifest: &Manifest,
        if_exists: IfExists,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let (mut kept, mut refused) = (0, 0);
        let limits = self.node.settings().mqtt.retained_limits;
        let is_supported =
            self.node.peers().all_support(FeatureLevel::MQTT) && self.node.settings().mqtt.stores_retained;
        let supports_try_retain = self.node.peers().all_support(FeatureLevel::EXACTLY_ONCE);
        for messages in manifest.retained.chunks(MESSAGES_PER_STEP) {
            claim.check().await?;
            let mut changes = Vec::new();
            for message in messages {
                let action = self.retained_action(message, if_exists);
                kept += usize::from(action == Action::KeepCurrent);
                if action != Action::Store {
                    continue;
                }
                let Some(vhost) = self.node.vhost(&message.vhost).filter(|_| is_supported) else {
                    refused += 1;
                    continue;
                };
                match vhost.mqtt().retain_op(&message.topic, Some(to_stored(message)), limits, supports_try_retain) {
                    Some(op) => changes.push(Change { vhost: vhost.name().into(), op: op.into() }),
                    None => refused += 1,
                }
            }
            let results = self.link.changes(changes).await;
            refused += results.iter().filter(|result| !matches!(result, Ok(Applied::Changed))).count();
        }
        report_kept(kept, if_exists, report);
        if refused > 0 {
            report.problems.push(format!(
                "{refused} retained MQTT messages, which exceed the limits of their virtual host or could not be stored"
            ));
        }
        if manifest.omitted_retained > 0 {
            report.problems.push(format!("{} retained MQTT messages that the backup lacks", manifest.omitted_retained));
        }
        Ok(())
    }
}

fn report_kept(kept: usize, if_exists: IfExists, report: &mut Report) {
    if kept > 0 && if_exists == IfExists::Merge {
        report.problems.push(format!("{kept} retained MQTT messages, whose topics have other ones"));
    } else if kept > 0 {
        report.notes.push(format!("kept {kept} existing retained MQTT messages, which differed from the backup"));
    }
}

fn content_bytes(message: &RetainedMessage) -> u64 {
    (message.topic.len() + message.properties.len() + message.payload.len()) as u64
}

fn to_stored(message: &RetainedMessage) -> Retained {
    Retained {
        message: Message { qos: message.qos, properties: message.properties.clone(), payload: message.payload.clone() },
        expires_at_ms: message.expires_at_ms.unwrap_or(u64::MAX),
    }
}
