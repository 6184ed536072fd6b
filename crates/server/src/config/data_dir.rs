//! Keeps the default data directory on the persistent volume.
//!
//! The container image sets `WARRENMQ_HOME`. Users mount the persistent volume either at that directory or, like RabbitMQ's cluster operator, at its subdirectory
//! `mnesia`. The default `mnesia/warrenmq` is on the volume in both cases. Earlier images used `warrenmq` next to
//! `mnesia`, and a node keeps using that directory if it exists.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::{ConfigError, Place};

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

/// A setting that gives a part of RabbitMQ's data a directory of its own, such as `raft.data_dir`.
#[derive(Debug)]
pub(super) struct Location {
    pub(super) place: Place,
    pub(super) setting: String,
    pub(super) directory: PathBuf,
}

impl Location {
    /// The location in a setting of an Erlang application, if the setting is one.
    pub(super) fn of_term(application: &str, key: &str, value: Option<String>, place: &Place) -> Option<Self> {
        let is_location = matches!(
            (application, key),
            ("ra", "data_dir" | "wal_data_dir") | ("osiris", "data_dir") | ("mnesia", "dir")
        );
        let directory = value.filter(|_| is_location)?.into();
        Some(Self { place: place.clone(), setting: format!("{application}.{key}"), directory })
    }
}

/// The problem if a location is on a mounted volume and the data directory is not on that volume.
///
/// The node does not move to that volume by itself. Either directory may be the persistent one, and only the operator knows which.
pub(super) fn unused_volume(locations: &[Location], data_dir: &Path) -> Option<ConfigError> {
    let mount = |path: &Path| std::path::absolute(path).ok()?.ancestors().find_map(platform::mount_id);
    let is_on_other_volume = |it: &&Location| ![data_dir, Path::new("/")].map(mount).contains(&mount(&it.directory));
    let is_set = |it: &&Location| !it.directory.as_os_str().is_empty();
    let Location { place, setting, directory } = locations.iter().filter(is_set).find(is_on_other_volume)?;
    let text = format!(
        "{setting} names {}, but all messages are stored in {}, which is on another volume. Set data_dir to a directory \
         on the persistent volume. If the node has data, stop it and move the data there first",
        directory.display(),
        data_dir.display()
    );
    Some(ConfigError::new(place.clone(), text))
}
