//! Notices that another program has deleted, replaced or truncated the current log file.

use super::Writer;
use crate::fs::is_displaced;

impl Writer {
    /// Runs after a turn has taken its submissions, so that none that follows the change is written to the file.
    pub(super) fn check_current_file(&mut self) {
        let bytes = self.inode.map_or(0, |inode| inode.bytes);
        if self.is_displaced || !is_displaced(&*self.shared.fs, &self.file.path, self.inode, bytes) {
            return;
        }
        self.is_displaced = true;
        tracing::error!(file = %self.file.path.display(), "write-ahead log file was deleted, replaced or truncated; starting a new one");
        if let Some(file) = self.shared.state.read().files.get(&self.file.number) {
            file.note_damage();
        }
    }
}
