//! Notices that another program has deleted, replaced or truncated the current log file.
//!
//! Writes and syncs on the open descriptor still succeed, but a restart would not find their data.

use std::io;

use super::Writer;

impl Writer {
    /// Runs after a turn has taken its submissions, so that none that follows the change is written to the file.
    pub(super) fn check_current_file(&mut self) {
        let Some(begun) = self.inode.filter(|_| !self.is_displaced) else { return };
        self.is_displaced = match self.shared.fs.inode(&self.file.path) {
            Ok(found) => found.id != begun.id || found.bytes < begun.bytes,
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        if !self.is_displaced {
            return;
        }
        tracing::error!(file = %self.file.path.display(), "write-ahead log file was deleted, replaced or truncated; starting a new one");
        if let Some(file) = self.shared.state.read().files.get(&self.file.number) {
            file.note_damage();
        }
    }
}
