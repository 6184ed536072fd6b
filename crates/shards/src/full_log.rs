//! A leader while a log is full, its own or another node's: removals and all else that makes a log shorter go on, messages wait.
//!
//! Without that, what consumers have settled would be behind messages for which there is no space, and no log could ever forget them.

use std::sync::Arc;

use cluster::MemberId;
use inboxes::Event;
use queue::{Batch, Op};
use rustc_hash::FxHashMap;

use crate::leading::{HELD, Key, has_enqueue};
use crate::replica::Replica;

impl Replica {
    /// Whether messages have to wait: because there is no room for them, or behind others for which there was none.
    pub(crate) fn holds_messages_back(&self) -> bool {
        self.leading.as_ref().is_some_and(|leading| !leading.held.is_empty()) || self.shards.is_log_full()
    }

    /// Puts the messages that were held back into entries, when all logs have room again.
    pub(crate) fn take_up_held(&mut self) {
        if self.leading.as_ref().is_none_or(|leading| leading.held.is_empty()) || self.shards.is_log_full() {
            return;
        }
        let held = self.leading.as_mut().map(|leading| std::mem::take(&mut leading.held)).unwrap_or_default();
        let mut awaited: FxHashMap<Key, u64> = FxHashMap::default();
        for key in held {
            let batch = Arc::clone(&self.open(key).batch);
            let batch = self.without_moved(batch);
            self.open(key).batch = Arc::clone(&batch);
            if has_enqueue(&batch) {
                awaited.extend(self.log_messages(key, &batch).map(|entry| (key, entry)));
            }
        }
        let Some(leading) = &mut self.leading else { return };
        let mut behind = 0;
        for (entry, key) in &mut leading.line {
            if *entry == HELD {
                *entry = awaited.get(key).copied().unwrap_or(behind);
            }
            behind = *entry;
        }
    }

    /// A message that needs a file of its own, for which the disk has no room, is refused by itself: others would wait behind it. Its publisher hears why, or, on
    /// another node, that it was not taken.
    pub(crate) fn without_what_has_no_place(
        &mut self,
        from: Option<MemberId>,
        run: u64,
        batch: Arc<Batch>,
    ) -> Arc<Batch> {
        let bytes: u64 = batch.buffers.iter().map(|buffer| buffer.len() as u64).sum();
        let file_bytes = u64::from(self.shards.settings().log_file_bytes);
        let store = self.shards.store();
        if bytes <= file_bytes || store.fs().free_bytes(store.dir()).is_ok_and(|free| free >= bytes + file_bytes) {
            return batch;
        }
        tracing::error!(shard = self.index, bytes, "not enough disk space for a message; rejected the message");
        let Batch { connection, number, urgent, ref ops, ref buffers } = *batch;
        match from {
            None => {
                let text = format!("not enough disk space for a message of {bytes} bytes");
                self.peers.send(connection, Event::Close(text.into()));
            }
            Some(_) => {
                let publishes =
                    ops.iter().filter_map(|op| if let Op::Enqueue(it) = op { Some(it.publish) } else { None });
                publishes.for_each(|publish| self.tell_refused(from, run, &batch, publish));
            }
        }
        let ops = ops.iter().filter(|op| !matches!(op, Op::Enqueue(_) | Op::Identify(_))).cloned().collect();
        Arc::new(Batch { connection, number, urgent, ops, buffers: buffers.clone() })
    }
}
