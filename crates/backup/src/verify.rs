//! `warrenmq backup verify`: checks a backup and lists its contents.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::path::Path;

use serde_json::{Map, Value, json};
use time::OffsetDateTime;

use crate::definitions::items;
use crate::manifest::QueueKind;
use crate::source::{Backup, Source};

/// The sections of the definitions that the listing counts.
const COUNTED: [&str; 7] = ["vhosts", "users", "policies", "parameters", "exchanges", "queues", "bindings"];

pub(crate) fn run(path: &Path, as_json: bool) -> anyhow::Result<()> {
    let (contents, text) = match Source::open(path)? {
        Source::Backup(backup) => list(&backup)?,
        Source::Json(lines) => {
            let summary = lines.read(true, None, |_, _| Ok(()))?;
            let (messages, bytes, damaged) = (summary.messages, summary.body_bytes, summary.damaged);
            let text = format!(
                "The file has {messages} messages with {bytes} bytes of payload; {damaged} are marked as damaged.\n"
            );
            (json!({"messages": messages, "bytes": bytes, "damaged": damaged}), text)
        }
    };
    let text = if as_json { format!("{contents}\n") } else { text };
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => Ok(result?),
    }
}

/// Verifies a backup, and returns its contents as JSON and as text.
fn list(backup: &Backup) -> anyhow::Result<(Value, String)> {
    let (manifest, totals) = (&backup.manifest, backup.verify(false)?);
    // The internal queues of a delayed exchange share a row.
    let mut rows: BTreeMap<(&str, &str, &str), (u64, u64, Value)> = BTreeMap::new();
    for queue in &manifest.queues {
        let row = rows.entry((&queue.vhost, &queue.name, queue.type_name())).or_default();
        (row.0, row.1) = (row.0 + totals[&queue.id].messages, row.1 + totals[&queue.id].bytes);
        if queue.kind == QueueKind::Stream {
            let first_offset = queue.live.0.first().map_or(queue.next, |range| range.0);
            let stored: BTreeMap<_, _> = queue.offsets.iter().cloned().collect();
            row.2 = json!({"first_offset": first_offset, "next_offset": queue.next, "stored_offsets": stored});
        }
    }
    let counts = COUNTED.map(|section| (section, items(&manifest.definitions, section).len()));
    let (created, messages) = (timestamp(manifest.created_ms), manifest.messages());
    let (cluster, version) = (manifest.cluster_name.escape_debug(), manifest.product_version.escape_debug());
    let mut text = format!("Backup of cluster '{cluster}', created at {created} by WarrenMQ {version}\n");
    writeln!(text, "Definitions: {}", counts.map(|(section, count)| format!("{count} {section}")).join(", "))?;
    if !manifest.retained.is_empty() {
        writeln!(text, "Retained MQTT messages: {}", manifest.retained.len())?;
    }
    text.push_str("vhost\tname\ttype\tmessages\tbytes\n");
    let mut queues = Vec::new();
    for ((vhost, name, kind), (messages, bytes, stream)) in rows {
        writeln!(text, "{}\t{}\t{kind}\t{messages}\t{bytes}", vhost.escape_debug(), name.escape_debug())?;
        queues.push(
            json!({"vhost": vhost, "name": name, "type": kind, "messages": messages, "bytes": bytes, "stream": stream}),
        );
    }
    manifest.describe_missing().try_for_each(|sentence| writeln!(text, "Warning: {sentence}."))?;
    writeln!(text, "The backup is valid and has {messages} messages.")?;
    let definitions: Map<_, _> = counts.into_iter().map(|(section, count)| (section.into(), count.into())).collect();
    let contents = json!({
        "cluster_id": manifest.cluster_id,
        "cluster_name": manifest.cluster_name, "product_version": manifest.product_version, "created_at": created,
        "messages": messages, "definitions": definitions, "queues": queues, "retained_messages": manifest.retained.len(),
        "missing_messages": manifest.missing_messages(), "unfinished_restore": manifest.has_unfinished_restore,
    });
    Ok((contents, text))
}

/// A time in RFC 3339 format.
fn timestamp(ms: u64) -> String {
    let Ok(time) = OffsetDateTime::from_unix_timestamp((ms / 1000).cast_signed()) else { return "unknown".into() };
    format!("{}T{:02}:{:02}:{:02}Z", time.date(), time.hour(), time.minute(), time.second())
}
