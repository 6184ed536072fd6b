//! The default data directory of the container image, which sets `WARRENMQ_HOME`.
//!
//! Users mount the persistent volume either at that directory or, like RabbitMQ's cluster operator, at its subdirectory
//! `mnesia`. The default `mnesia/warrenmq` is on the volume in both cases. Earlier images used `warrenmq` next to
//! `mnesia`, and a node keeps using that directory if it exists.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The data directory of the systemd service. The unit passes it on the command line, so it need not be in any configuration file.
pub(super) const OF_SERVICE: &str = "/var/lib/warrenmq";

/// The directory under which RabbitMQ's image keeps its data.
pub(super) fn mnesia(home: &Path) -> PathBuf {
    home.join("mnesia")
}

/// The data directory of an earlier image, if it exists.
pub(super) fn legacy(home: &Path) -> Option<PathBuf> {
    Some(home.join("warrenmq")).filter(|directory| directory.is_dir())
}

/// A warning if the legacy directory hides other data or is outside a volume mounted at `mnesia`.
pub(super) fn legacy_warning(home: &Path, legacy: &Path) -> Option<String> {
    let (volume, default) = (mnesia(home), mnesia(home).join("warrenmq"));
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let problem = if default.is_dir() {
        format!("{} also exists and is ignored. Set WARRENMQ_DATA_DIR to choose one", default.display())
    } else if device(&volume).is_some_and(|volume| Some(volume) != device(legacy)) {
        format!("it is outside the volume at {}. Stop the node and move it to {}", volume.display(), default.display())
    } else {
        return None;
    };
    Some(format!("using the data directory of an earlier image, {}: {problem}", legacy.display()))
}
