//! The definitions that a node applies at startup, before it serves clients: `load_definitions` and `cluster_tags`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker::Broker;
use broker::admin::{DEFINITIONS_HASH, MAX_DEFINITIONS_BYTES};
use http_client::{Client, Limits, Redirects, Request, header};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::config::{Config, RemoteDefinitions};

/// The global parameter that holds the cluster tags, as in RabbitMQ.
const CLUSTER_TAGS: &str = "cluster_tags";

/// How long the download of definitions may take. RabbitMQ allows as long for the connection attempt alone.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(120);

/// A document to import.
enum Source {
    File(PathBuf),
    Download { url: String, document: String },
}

impl Source {
    fn name(&self) -> String {
        match self {
            Self::File(file) => file.display().to_string(),
            Self::Download { url, .. } => url.clone(),
        }
    }

    async fn read(&self) -> anyhow::Result<String> {
        match self {
            Self::File(file) => read_in_background(file).await,
            Self::Download { document, .. } => Ok(document.clone()),
        }
    }
}

/// The configured path and URL, for messages.
pub(crate) fn origin(config: &Config) -> String {
    let path = config.load_definitions.iter().map(|path| path.display().to_string());
    path.chain(config.remote_definitions.iter().map(ToString::to_string)).collect::<Vec<_>>().join(" and ")
}

async fn sources(config: &Config) -> anyhow::Result<Vec<Source>> {
    let mut sources = Vec::new();
    if let Some(path) = &config.load_definitions {
        sources.extend(files(path).with_context(|| unreadable(path))?.into_iter().map(Source::File));
    }
    if let Some(remote) = &config.remote_definitions {
        let document =
            download(remote).await.with_context(|| format!("cannot download the definitions from {remote}"))?;
        sources.push(Source::Download { url: remote.to_string(), document });
    }
    Ok(sources)
}

async fn download(RemoteDefinitions { url, tls }: &RemoteDefinitions) -> anyhow::Result<String> {
    let server_name = tls.sni.server_name().map_err(anyhow::Error::msg)?;
    let tls = broker::tls::client::config(tls).map_err(anyhow::Error::msg)?;
    let limits = Limits { connect_timeout: None, max_response_bytes: MAX_DEFINITIONS_BYTES, keep_alive: false };
    let (mut request, mut redirects) = (Request::get(url), Redirects::AnyHttpsHost);
    if let Some((credentials, _)) = url.authority().and_then(|authority| authority.as_str().rsplit_once('@')) {
        let encoded = STANDARD.encode(text_input::percent::decode_lossy(credentials).as_bytes());
        request = request.header(header::AUTHORIZATION, format!("Basic {encoded}"));
        redirects = Redirects::SameServer;
    }
    let response =
        Client::new(&tls, server_name, limits).send(request.body(String::new())?, redirects, DOWNLOAD_TIMEOUT).await;
    let (status, body) = response.map_err(anyhow::Error::msg)?;
    anyhow::ensure!(status.is_success(), "the server responded with status {status}");
    Ok(text_input::decode(&body)?)
}

/// Imports a file or the `*.json` files of a directory in name order, and then the document at the URL. Invalid items are logged and left out.
///
/// With `definitions.skip_if_unchanged`, the files are imported only if their hash differs from the one that the cluster has stored.
///
/// # Errors
/// A file is unreadable or contains no definitions.
pub(crate) async fn load(broker: &Arc<Broker>, config: &Config) -> anyhow::Result<()> {
    let (sources, skip_if_unchanged) = (sources(config).await?, config.skip_unchanged_definitions);
    let stored = broker.admin().global_parameter(DEFINITIONS_HASH);
    if skip_if_unchanged && stored.is_some() {
        let mut hash = Hash::default();
        for source in &sources {
            hash.add(&source.read().await?);
        }
        if stored == Some(hash.finish()) {
            tracing::info!(path = %origin(config), "definitions are unchanged since the last import; skipping them");
            return Ok(());
        }
    }
    let mut hash = Hash::default();
    for source in &sources {
        let (file, document) = (source.name(), source.read().await?);
        hash.add(&document);
        let imported = broker.admin().import_definitions_at_startup(document.as_bytes()).await;
        let report = imported.with_context(|| format!("load_definitions: {file}"))?;
        for problem in &report.problems {
            tracing::error!(%file, "definition not imported: {problem}");
        }
        for skipped in &report.skipped {
            tracing::warn!(%file, "definition left out of the import: {skipped}");
        }
        tracing::info!(%file, imported = report.imported, failed = report.failed, "definitions imported");
    }
    // A stored hash must describe the latest import, even if the key has been disabled since.
    if skip_if_unchanged || stored.is_some() {
        let saved = broker.admin().set_global_parameter(DEFINITIONS_HASH, &hash.finish()).await;
        saved.context("load_definitions: cannot store the hash of the definitions")?;
    }
    Ok(())
}

/// The hash of a sequence of documents.
#[derive(Default)]
struct Hash(Sha256);

impl Hash {
    fn add(&mut self, document: &str) {
        self.0.update(Sha256::digest(document));
    }

    fn finish(self) -> Value {
        self.0.finalize().iter().map(|byte| format!("{byte:02x}")).collect::<String>().into()
    }
}

/// Stores the configured cluster tags, if there are any.
///
/// # Errors
/// The cluster does not accept the change.
pub(crate) async fn set_cluster_tags(broker: &Arc<Broker>, config: &Config) -> anyhow::Result<()> {
    let (mut admin, tags) = (broker.admin(), json!(config.cluster_tags));
    if !config.cluster_tags.is_empty() && admin.global_parameter(CLUSTER_TAGS).as_ref() != Some(&tags) {
        admin.set_global_parameter(CLUSTER_TAGS, &tags).await.context("cannot store cluster_tags")?;
    }
    Ok(())
}

/// Creates the virtual host in `event_exchange.vhost` unless it exists.
pub(crate) async fn add_event_vhost(broker: &Arc<Broker>, config: &Config) {
    let Some(vhost) = &config.event_exchange.vhost else { return };
    if let Err(error) = broker.admin().add_vhost(vhost, broker::metadata::VhostInfo::default()).await {
        tracing::warn!(
            vhost,
            "cannot create the virtual host in event_exchange.vhost, so no events are published: {error}"
        );
    }
}

/// Logs a warning if no client can authenticate.
pub(crate) fn warn_if_no_users(broker: &Arc<Broker>, config: &Config) {
    if config.auth_backends.are_internal() && broker.admin().users().is_empty() {
        let cause = match config.imports_definitions() {
            true => " The default user is not created when load_definitions is set.",
            false => "",
        };
        tracing::warn!(
            "the node has no users, so no client can log in.{cause} Create a user with `rabbitmqctl add_user`"
        );
    }
}

/// Checks that the files can be read and contain JSON objects. Only an import validates their contents.
///
/// # Errors
/// The first file that fails the check.
pub(crate) fn check_syntax(path: &Path) -> anyhow::Result<()> {
    for file in files(path).with_context(|| format!("load_definitions: {}", path.display()))? {
        let context = || format!("load_definitions: {}", file.display());
        serde_json::from_str::<serde_json::Map<_, _>>(&read(&file).with_context(context)?).with_context(context)?;
    }
    Ok(())
}

fn files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in std::fs::read_dir(path)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

fn read(file: &Path) -> std::io::Result<String> {
    text_input::read_file(file, MAX_DEFINITIONS_BYTES as u64)
}

/// Reads on another thread, so that the node can shut down while a disk hangs.
async fn read_in_background(file: &Path) -> anyhow::Result<String> {
    let path = file.to_owned();
    let document = tokio::task::spawn_blocking(move || read(&path)).await;
    document.context("the task that reads the file panicked")?.with_context(|| unreadable(file))
}

fn unreadable(path: &Path) -> String {
    format!("load_definitions: cannot read {} (correct the path, or remove the key)", path.display())
}
