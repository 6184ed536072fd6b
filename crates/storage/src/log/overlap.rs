//! Threads that sync the current file concurrently, so that a submission does not wait for the sync in progress.
//!
//! The writer writes all frames itself, and takes the results in the order in which it started the syncs. Each thread
//! has its own descriptor, because Linux reports a writeback error only once per descriptor: with a shared one, a sync
//! could succeed because a later one has consumed its error.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use super::{
    Shared,
    writer::{CurrentFile, UnsyncedFrame},
};
use crate::{fs::File, types::FileNumber};

/// The most concurrent syncs. Four limit the median wait for a free thread to about an eighth of a sync.
pub(super) const SYNC_THREADS: usize = 4;

/// The result of a sync, and its duration.
pub(super) type SyncResult = (io::Result<()>, Duration);

/// A sync that has started and is not reported yet.
pub(super) struct StartedSync {
    pub(super) frames: Vec<UnsyncedFrame>,
    /// The end of the file at its start.
    pub(super) end: u32,
    started_at: Instant,
}

/// The threads, which take the syncs in rotation. They start on first use.
#[derive(Default)]
pub(super) struct OverlappingSyncs {
    threads: Vec<mpsc::SyncSender<Arc<dyn File>>>,
    /// One descriptor per thread; none if opening that file has failed.
    opened: Option<(FileNumber, Vec<Arc<dyn File>>)>,
    started: VecDeque<StartedSync>,
    /// The thread of the oldest started sync.
    oldest: usize,
}

impl OverlappingSyncs {
    /// Starts the threads and opens the file for them. Returns `false` if the system refuses.
    pub(super) fn prepare(&mut self, shared: &Arc<Shared>, file: &CurrentFile) -> bool {
        if self.opened.as_ref().is_none_or(|(number, _)| *number != file.number) {
            let open = |()| (0..SYNC_THREADS).map(|_| shared.fs.open(&file.path)).collect();
            self.opened = Some((file.number, self.spawn(shared).and_then(open).unwrap_or_default()));
        }
        self.is_prepared(file)
    }

    /// Whether [`Self::prepare`] has succeeded for this file.
    pub(super) fn is_prepared(&self, file: &CurrentFile) -> bool {
        self.opened.as_ref().is_some_and(|(number, files)| *number == file.number && !files.is_empty())
    }

    /// Closes the descriptors, which would keep a deleted file allocated.
    pub(super) fn close_file(&mut self) {
        self.opened = None;
    }

    /// A thread ends when its sender is dropped.
    fn spawn(&mut self, shared: &Arc<Shared>) -> io::Result<()> {
        for index in self.threads.len()..SYNC_THREADS {
            let (sender, files) = mpsc::sync_channel::<Arc<dyn File>>(1);
            let shared = Arc::downgrade(shared);
            thread::Builder::new().name("log-sync".into()).spawn(move || {
                for file in files {
                    let started_at = Instant::now();
                    let result = (file.sync(), started_at.elapsed());
                    let Some(shared) = shared.upgrade() else { return };
                    shared.inbox.lock().sync_results[index] = Some(result);
                    shared.wake_writer.notify_one();
                }
            })?;
            self.threads.push(sender);
        }
        Ok(())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.started.is_empty()
    }

    pub(super) fn has_free_thread(&self) -> bool {
        self.started.len() < SYNC_THREADS
    }

    /// The thread whose result is next.
    pub(super) fn oldest_thread(&self) -> usize {
        self.oldest
    }

    pub(super) fn oldest_start(&self) -> Option<Instant> {
        self.started.front().map(|sync| sync.started_at)
    }

    /// Starts a sync of the prepared file on the next thread, which must be free.
    pub(super) fn start(&mut self, frames: Vec<UnsyncedFrame>, end: u32) {
        assert!(self.has_free_thread());
        let index = (self.oldest + self.started.len()) % SYNC_THREADS;
        let (_, files) = self.opened.as_ref().expect("the file is prepared");
        self.started.push_back(StartedSync { frames, end, started_at: Instant::now() });
        self.threads[index].send(Arc::clone(&files[index])).expect("a sync thread runs as long as the writer");
    }

    /// Takes the oldest sync if it has ended. With `wait`, waits for that.
    pub(super) fn take_oldest(&mut self, shared: &Shared, wait: bool) -> Option<(StartedSync, SyncResult)> {
        self.started.front()?;
        let mut inbox = shared.inbox.lock();
        while wait && inbox.sync_results[self.oldest].is_none() {
            shared.wake_writer.wait(&mut inbox);
        }
        let result = inbox.sync_results[self.oldest].take()?;
        self.oldest = (self.oldest + 1) % SYNC_THREADS;
        Some((self.started.pop_front()?, result))
    }
}
