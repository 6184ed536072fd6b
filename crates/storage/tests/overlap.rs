//! Overlapping syncs on a slow device: the order of reports, failures, and power loss.

mod common;

use std::{
    io::{self, IoSlice},
    path::Path,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use common::{Model, append, submission};
use parking_lot::Mutex;
use warrenmq_storage::{
    Completion, File, FileSystem, GroupId, Identity, Listed, Lock, Log, LogOptions, LogThreads, SimFs, SlowSync,
    StorageError, Ticket, Written,
};

const IDENTITY: Identity = Identity { node: [1; 16], cluster: [0; 16] };
const TIMEOUT: Duration = Duration::from_secs(60);
const SYNC_DELAY: Duration = Duration::from_millis(2);

/// Ends a held sync with a result.
type Release = mpsc::Sender<io::Result<()>>;

#[derive(Default)]
struct Gate {
    /// While it is set, each overlapping sync announces itself here and waits.
    holder: Option<mpsc::Sender<Release>>,
    overlapping_syncs: u64,
}

/// A file system or a file whose overlapping syncs can be held.
struct Gated<T>(T, Arc<Mutex<Gate>>);

impl Gated<SlowSync<SimFs>> {
    fn wrap(&self, file: Arc<dyn File>) -> Arc<dyn File> {
        Arc::new(Gated(file, Arc::clone(&self.1)))
    }
}

impl FileSystem for Gated<SlowSync<SimFs>> {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.0.create(path)
    }
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.0.open(path).map(|file| self.wrap(file))
    }
    fn open_direct(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.0.open_direct(path)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<Listed>> {
        self.0.list(dir)
    }
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }
    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.0.free_bytes(dir)
    }
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        self.0.lock(path)
    }
    fn random(&self) -> io::Result<[u8; 16]> {
        self.0.random()
    }
}

impl File for Gated<Arc<dyn File>> {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }
    fn preallocate_while(&self, size: u64, go_on: &dyn Fn(u64) -> bool) -> io::Result<()> {
        self.0.preallocate_while(size, go_on)
    }
    fn allocate(&self, size: u64) -> io::Result<()> {
        self.0.allocate(size)
    }
    fn write_at(&self, buffers: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.0.write_at(buffers, offset)
    }
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buffer, offset)
    }
    fn truncate(&self, size: u64) -> io::Result<()> {
        self.0.truncate(size)
    }
    fn sync(&self) -> io::Result<()> {
        if thread::current().name() != Some("log-sync") {
            return self.0.sync();
        }
        let holder = {
            let mut gate = self.1.lock();
            gate.overlapping_syncs += 1;
            gate.holder.clone()
        };
        let Some(holder) = holder else { return self.0.sync() };
        let (release, released) = mpsc::channel();
        let _ = holder.send(release);
        released.recv().unwrap_or(Ok(())).and_then(|()| self.0.sync())
    }
}

/// Reports the highest written ticket as `Ok`, and each failed one as `Err`.
struct Reports(mpsc::Sender<Result<u64, u64>>);

impl Completion for Reports {
    fn written(&self, written: Written<'_>) {
        let _ = self.0.send(Ok(written.up_to.0));
    }
    fn failed(&self, _: GroupId, ticket: Ticket, _: &StorageError) {
        let _ = self.0.send(Err(ticket.0));
    }
}

struct Fixture {
    log: Log,
    threads: LogThreads,
    gate: Arc<Mutex<Gate>>,
    reports: mpsc::Receiver<Result<u64, u64>>,
    submitted: u64,
}

fn options(file_bytes: u32) -> LogOptions {
    LogOptions { file_bytes, reserve_bytes: 16 << 10, ..LogOptions::default() }
}

fn payload(index: u64) -> Vec<u8> {
    vec![index as u8; (index * 337 % 5000) as usize]
}

impl Fixture {
    /// Returns an idle log that has begun to overlap its syncs.
    fn start(disk: &SimFs, file_bytes: u32) -> Self {
        let (gate, (sender, reports)) = (Arc::default(), mpsc::channel());
        let fs = Arc::new(Gated(SlowSync::new(disk.clone(), SYNC_DELAY), Arc::clone(&gate)));
        let opened = Log::open(fs, Path::new("log"), IDENTITY, options(file_bytes), Arc::new(Reports(sender)));
        let (log, writer, _) = opened.unwrap();
        let threads = LogThreads::start(log.clone(), writer, &()).unwrap();
        let mut this = Self { log, threads, gate, reports, submitted: 0 };
        while this.gate.lock().overlapping_syncs == 0 {
            assert!(this.submitted < 2000, "the syncs of a slow and busy log do not overlap");
            this.submit_during_a_sync();
            while this.report() != Ok(this.submitted) {}
        }
        this
    }

    fn submit(&mut self) -> u64 {
        self.submitted += 1;
        let index = self.submitted;
        self.log.submit(submission(1, index, vec![append(index, 1, payload(index))]));
        index
    }

    /// Submits two entries; the second once the writer has taken the first.
    fn submit_during_a_sync(&mut self) {
        let entries = self.log.usage().activity.entries;
        self.submit();
        while self.log.usage().activity.entries == entries && self.log.usage().pending_bytes > 0 {
            thread::yield_now();
        }
        self.submit();
    }

    fn report(&self) -> Result<u64, u64> {
        self.reports.recv_timeout(TIMEOUT).expect("a report")
    }

    /// Starts one held sync for each of `N` new entries.
    fn hold<const N: usize>(&mut self) -> [(u64, Release); N] {
        let (holder, held) = mpsc::channel();
        self.gate.lock().holder = Some(holder);
        let syncs = [(); N].map(|()| (self.submit(), held.recv_timeout(TIMEOUT).expect("a concurrent sync")));
        self.gate.lock().holder = None;
        syncs
    }
}

#[test]
fn syncs_overlap_and_are_reported_in_order() {
    let mut fixture = Fixture::start(&SimFs::new(1), 16 << 20);
    let syncs = fixture.hold::<4>();
    assert!(fixture.log.time_at_disk() > Duration::ZERO, "a hung disk is noticed");
    assert!(fixture.reports.try_recv().is_err());
    syncs.iter().rev().for_each(|(_, release)| release.send(Ok(())).unwrap());
    for (ticket, _) in syncs {
        assert_eq!(fixture.report(), Ok(ticket));
    }
}

#[test]
fn a_failed_sync_fails_later_ones_that_have_succeeded() {
    let mut fixture = Fixture::start(&SimFs::new(1), 16 << 20);
    let [first, second, third] = fixture.hold();
    third.1.send(Ok(())).unwrap();
    second.1.send(Err(io::Error::other("EIO"))).unwrap();
    first.1.send(Ok(())).unwrap();
    assert_eq!([(); 3].map(|()| fixture.report()), [Ok(first.0), Err(second.0), Err(third.0)]);
    assert!(fixture.log.stopped().is_some());
}

#[test]
fn a_power_loss_during_overlapping_syncs_keeps_every_reported_entry() {
    const FILE_BYTES: u32 = 64 << 10;
    for seed in 0..16 {
        let disk = SimFs::new(seed);
        let mut fixture = Fixture::start(&disk, FILE_BYTES);
        let mut reported = fixture.submitted;
        disk.lose_power_after(5 + seed * 7);
        while !disk.is_without_power() {
            fixture.submit_during_a_sync();
        }
        fixture.threads.close();
        reported = fixture.reports.try_iter().flatten().fold(reported, u64::max);
        disk.lose_power();
        let completion = Arc::new(Reports(mpsc::channel().0));
        let (log, _, recovered) =
            Log::open(Arc::new(disk), Path::new("log"), IDENTITY, options(FILE_BYTES), completion).unwrap();
        assert_eq!(recovered.damage, [], "seed {seed}");
        let model = Model::read(&log, GroupId(1)).unwrap();
        assert!(model.last().0 >= reported, "seed {seed}: {} of {reported}", model.last());
        assert!(model.entries.iter().all(|entry| *entry.payload() == payload(entry.index.0)), "seed {seed}");
    }
}
