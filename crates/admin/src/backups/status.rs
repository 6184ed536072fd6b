//! The time and size of the last backup that this node made. They are kept in a file, so that the metrics survive a restart.

use std::io;
use std::path::Path;

use crate::Admin;

/// The last successful backup. Both fields are 0 if there was none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastBackup {
    /// Its time in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Its size in bytes.
    pub bytes: u64,
}

impl LastBackup {
    pub(super) fn store(self, data_dir: &Path) -> io::Result<()> {
        let path = data_dir.join(durable::LAST_BACKUP);
        let new = path.with_extension("new");
        std::fs::write(&new, format!("{} {}\n", self.created_ms, self.bytes))?;
        std::fs::rename(new, path)
    }
}

impl Admin {
    /// The last successful backup that was made on this node.
    #[must_use]
    pub fn last_backup(&self) -> LastBackup {
        let read = || {
            let file = std::fs::File::open(self.node.store().dir().join(durable::LAST_BACKUP)).ok()?;
            let text = io::read_to_string(io::Read::take(file, 64)).ok()?;
            let (created_ms, bytes) = text.trim_end().split_once(' ')?;
            Some(LastBackup { created_ms: created_ms.parse().ok()?, bytes: bytes.parse().ok()? })
        };
        read().unwrap_or_default()
    }
}
