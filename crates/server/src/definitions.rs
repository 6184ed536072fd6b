//! Definitions that are imported when the node starts, before any client is served.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use broker::Broker;
use broker::admin::MAX_DEFINITIONS_BYTES;

/// Imports a file, or all `*.json` files of a directory in the order of their names. Items that cannot be are logged, and the node starts without them.
///
/// # Errors
/// A file that cannot be read, or that is no definitions.
pub(crate) async fn load(broker: &Arc<Broker>, path: &Path) -> anyhow::Result<()> {
    let unreadable =
        |file: &Path| format!("load_definitions: cannot read {} (correct the path, or remove the key)", file.display());
    for file in files(path).with_context(|| unreadable(path))? {
        // Where a disk does not answer the node can still be told to stop.
        let reading = tokio::task::spawn_blocking({
            let file = file.clone();
            move || read(&file)
        });
        let document = reading.await.context("the task that reads the file panicked")?;
        let document = document.with_context(|| unreadable(&file))?;
        let imported = broker.admin().import_definitions(&document).await;
        let report = imported.with_context(|| format!("load_definitions: {}", file.display()))?;
        let file = file.display();
        for problem in &report.problems {
            tracing::error!(%file, "definition not imported: {problem}");
        }
        for skipped in &report.skipped {
            tracing::warn!(%file, "definition left out of the import: {skipped}");
        }
        tracing::info!(%file, imported = report.imported, failed = report.failed, "definitions imported");
    }
    Ok(())
}

/// Checks that the files can be read and contain JSON objects. Only an import validates their contents.
///
/// # Errors
/// The first file that fails the check.
pub(crate) fn check_syntax(path: &Path) -> anyhow::Result<()> {
    for file in files(path).with_context(|| format!("load_definitions: {}", path.display()))? {
        let parsed = read(&file).and_then(|document| {
            let document = document.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&document);
            Ok(serde_json::from_slice::<serde_json::Map<_, _>>(document)?)
        });
        parsed.with_context(|| format!("load_definitions: {}", file.display()))?;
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

fn read(file: &Path) -> anyhow::Result<Vec<u8>> {
    let mut document = Vec::new();
    let limit = MAX_DEFINITIONS_BYTES as u64 + 1;
    std::fs::File::open(file)?.take(limit).read_to_end(&mut document)?;
    if document.len() > MAX_DEFINITIONS_BYTES {
        bail!("the file exceeds {MAX_DEFINITIONS_BYTES} bytes");
    }
    Ok(document)
}
