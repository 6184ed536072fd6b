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

use crate::Admin;

/// The messages that are compared with the node's and then stored together. A client's publish in between can be overwritten.
const MESSAGES_PER_STEP: usize = 64;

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

    /// Whether the retained messages fit below the memory high watermark of each node. No consumer could clear their alarm.
    pub(super) async fn has_memory_for_retained(&mut self, manifest: &Manifest, report: &mut Report) -> bool {
        let growth = |message: &RetainedMessage| {
            let stored = self.node.vhost(&message.vhost).map_or(0, |vhost| {
                let state = vhost.mqtt();
                let next = state.retained_from(Bound::Included(&message.topic)).next();
                next.filter(|(topic, _)| *topic == message.topic).map_or(0, |(_, it)| it.message.payload.len())
            });
            message.payload.len().saturating_sub(stored) as u64
        };
        let needed: u64 = manifest.retained.iter().map(growth).sum();
        if needed == 0 {
            return true;
        }
        for node in self.node_figures().await {
            let number = |field: &str| node.get(field).and_then(Value::as_u64);
            let Some((used, limit)) = number("mem_used").zip(number("mem_limit")) else { continue };
            if used.saturating_add(needed) >= limit {
                let (count, name) = (manifest.retained.len(), node["name"].as_str().unwrap_or_default());
                report.problems.push(format!(
                    "{count} retained MQTT messages, whose {needed} bytes could raise the memory alarm on node {name}. Raise its \
                     memory high watermark, and restore again with --if-exists skip"
                ));
                return false;
            }
        }
        true
    }

    /// Stores the messages that have not expired. A topic that has another message keeps it, except with [`IfExists::Replace`].
    pub(super) async fn restore_retained(&mut self, manifest: &Manifest, if_exists: IfExists, report: &mut Report) {
        let (mut kept, mut refused) = (0, 0);
        let limits = self.node.settings().mqtt.retained_limits;
        let is_supported =
            self.node.peers().all_support(FeatureLevel::MQTT) && self.node.settings().mqtt.stores_retained;
        let supports_try_retain = self.node.peers().all_support(FeatureLevel::EXACTLY_ONCE);
        for messages in manifest.retained.chunks(MESSAGES_PER_STEP) {
            let mut changes = Vec::new();
            for message in messages.iter().filter(|it| it.expires_at_ms.is_none_or(|at| at > clock::now_ms())) {
                let Some(vhost) = self.node.vhost(&message.vhost).filter(|_| is_supported) else {
                    refused += 1;
                    continue;
                };
                let (retained, state) = (to_stored(message), vhost.mqtt());
                let next = state.retained_from(Bound::Included(&message.topic)).next();
                match next.filter(|(topic, _)| *topic == message.topic) {
                    Some((_, current)) if current.message == retained.message => {}
                    Some(_) if if_exists != IfExists::Replace => kept += 1,
                    _ => match state.retain_op(&message.topic, Some(retained), limits, supports_try_retain) {
                        Some(op) => changes.push(Change { vhost: vhost.name().into(), op: op.into() }),
                        None => refused += 1,
                    },
                }
            }
            let results = self.link.changes(changes).await;
            refused += results.iter().filter(|result| !matches!(result, Ok(Applied::Changed))).count();
        }
        if kept > 0 && if_exists == IfExists::Merge {
            report.problems.push(format!("{kept} retained MQTT messages, whose topics have other ones"));
        } else if kept > 0 {
            report.notes.push(format!("kept {kept} existing retained MQTT messages, which differed from the backup"));
        }
        if refused > 0 {
            report.problems.push(format!(
                "{refused} retained MQTT messages, which exceed the limits of their virtual host or could not be stored"
            ));
        }
        if manifest.omitted_retained > 0 {
            report.problems.push(format!("{} retained MQTT messages that the backup lacks", manifest.omitted_retained));
        }
    }
}

fn to_stored(message: &RetainedMessage) -> Retained {
    Retained {
        message: Message { qos: message.qos, properties: message.properties.clone(), payload: message.payload.clone() },
        expires_at_ms: message.expires_at_ms.unwrap_or(u64::MAX),
    }
}
