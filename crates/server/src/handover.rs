//! Moves the definitions and messages of a provisional cluster into the established one.
//!
//! The node writes a backup into its data directory, which then becomes a subdirectory `before-reset-N` in one step. After the node
//! has rejoined, it merges each such backup into the cluster and deletes the backup. A crash before that repeats the merge, which can
//! duplicate messages but loses none.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use backup::PartlyMerged;
use broker::admin::Transfer;
use broker::{Broker, HANDOVER, HANDOVER_INCOMPLETE};
use serde_json::Value;
use tokio::task::JoinError;

use crate::config::Config;
use crate::node_settings;

/// The most attempts in one run that fail after they have added messages, because each can duplicate some. Other failures do not count.
const MAX_PARTIAL_ATTEMPTS: u32 = 8;
/// The pause after the first round with a failed attempt. It doubles with each further one.
const FIRST_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The longest pause, unless an attempt takes longer. It bounds the delay after an alarm has cleared.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(16);

/// Backs up a stopped node. The broker runs for that, without clients, shovels or peers. Returns `false`, and keeps no backup, if the node
/// turns out to have admitted another member.
///
/// # Errors
/// The broker cannot start, the backup cannot be written, or it lacks messages and the operator has not accepted that.
pub(crate) async fn export(config: &Config) -> anyhow::Result<bool> {
    let mut settings = node_settings::settings(config)?;
    if let Some(own) = &mut settings.cluster {
        own.listen = Some((Ipv4Addr::LOCALHOST, 0).into());
        own.peers.clear();
    }
    let broker = Broker::start(settings)?;
    let path = config.data_dir.join(HANDOVER);
    let exported = async {
        broker.node().ready().await?;
        transfer(&broker, Transfer::Backup, move |socket| backup::export(&path, socket)).await
    };
    let exported = exported.await;
    let is_alone = broker.admin().other_members().is_empty();
    broker.node().close().await;
    let missing = exported?;
    // A read error can be transient, so only the operator can give up these messages.
    let is_complete = missing == 0 || config.accept_damage;
    if !is_alone || !is_complete {
        // A later `force_reset` would move the backup to a retired directory, and the node would merge its outdated messages.
        std::fs::remove_file(config.data_dir.join(HANDOVER)).context("cannot delete the incomplete backup")?;
    }
    anyhow::ensure!(
        is_complete || !is_alone,
        "{missing} messages are corrupt or unreadable; to hand over the others, start the node once with --accept-damage"
    );
    Ok(is_alone)
}

/// Merges the pending backups into the broker's cluster.
pub(crate) async fn import_pending(broker: Arc<Broker>) {
    let (mut interval, mut partial_attempts) = (FIRST_RETRY_INTERVAL, BTreeMap::new());
    loop {
        let (started, mut is_pending) = (Instant::now(), false);
        for path in broker::retired_files(&broker.settings().data_dir, HANDOVER) {
            let attempts = partial_attempts.entry(path.clone()).or_insert(0);
            if *attempts == MAX_PARTIAL_ATTEMPTS {
                continue;
            }
            let Err(error) = import(&broker, &path).await else { continue };
            *attempts += u32::from(error.is::<PartlyMerged>());
            let next = if *attempts < MAX_PARTIAL_ATTEMPTS { "retrying" } else { "restart the node to retry" };
            tracing::error!(file = %path.display(), "cannot hand over the data of the provisional cluster: {error:#}; {next}");
            is_pending = true;
        }
        if !is_pending {
            return;
        }
        // Each attempt verifies the whole backup, which must not occupy the disk all the time.
        tokio::time::sleep(interval.max(started.elapsed())).await;
        interval = (interval * 2).min(MAX_RETRY_INTERVAL);
    }
}

async fn import(broker: &Broker, path: &Path) -> anyhow::Result<()> {
    let (settings, source) = (broker.settings(), path.to_owned());
    // A disk alarm on this node would block the publishers of the whole cluster. A quarter is added for the log's overhead.
    let needed = path.metadata()?.len() / 4 * 5 + settings.disk_free_limit_bytes.bytes();
    let free = broker.node().store().fs().free_bytes(&settings.data_dir)?;
    anyhow::ensure!(
        free >= needed,
        "it needs {needed} bytes of free disk space, and has {free}. Delete the other files in that directory"
    );
    let user = settings.default_user.clone();
    let vhosts: Vec<String> = settings.vhosts.iter().chain([&settings.default_vhost]).cloned().collect();
    let edit = move |definitions: &mut Value| remove_default_user(definitions, &user, &vhosts);
    let merged = transfer(broker, Transfer::Restore, move |socket| backup::merge(&source, socket, edit)).await;
    let conflicts =
        merged.map_err(|error| if error.is::<JoinError>() { error.context(PartlyMerged) } else { error })?;
    let directory = path.parent().context("the file has no directory")?;
    if conflicts.is_empty() {
        std::fs::remove_file(path).context(PartlyMerged)?;
        tracing::warn!(
            directory = %directory.display(),
            "handed over the definitions and messages of the provisional cluster"
        );
    } else {
        let kept = directory.join(HANDOVER_INCOMPLETE);
        std::fs::rename(path, &kept).context(PartlyMerged)?;
        let conflicts = conflicts.join("; ");
        tracing::warn!(
            file = %kept.display(),
            left_out = conflicts,
            "handed over the definitions and messages of the provisional cluster, with exceptions"
        );
    }
    Ok(std::fs::File::open(directory)?.sync_all()?)
}

/// Removes what the first start created. The established cluster may have deleted that user, or revoked its permissions.
fn remove_default_user(definitions: &mut Value, user: &str, vhosts: &[String]) {
    if let Some(Value::Array(users)) = definitions.get_mut("users") {
        users.retain(|item| item["name"] != user);
    }
    if let Some(Value::Array(permissions)) = definitions.get_mut("permissions") {
        permissions.retain(|item| item["user"] != user || vhosts.iter().all(|vhost| item["vhost"] != **vhost));
    }
}

/// Runs the command's side of a transfer on a thread, and the node's side here.
async fn transfer<T: Send + 'static>(
    broker: &Broker,
    kind: Transfer,
    command: impl FnOnce(UnixStream) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let (node_end, command_end) = UnixStream::pair()?;
    let command = tokio::task::spawn_blocking(move || command(command_end));
    broker.admin().serve_transfer(kind, node_end).await;
    command.await.context("the transfer panicked")?
}
