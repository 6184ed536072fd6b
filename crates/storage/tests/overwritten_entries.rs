//! Entries that a group has replaced keep no log file.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use warrenmq_storage::{
    Completion, Entry, GroupId, Identity, Index, Log, LogOptions, LogThreads, Operation, SimFs, StorageError,
    Submission, Term, Ticket, Writer, Written,
};

const GROUP: GroupId = GroupId(1);
const FILE_BYTES: u32 = 64 << 10;
/// Each entry of this size takes a file.
const LARGE: usize = 40 << 10;

struct Ignored;

impl Completion for Ignored {
    fn written(&self, _: Written<'_>) {}

    fn failed(&self, _: GroupId, _: Ticket, error: &StorageError) {
        panic!("{error}");
    }
}

fn append(index: u64, term: u64, bytes: usize) -> Operation {
    let (index, term, payload) = (Index(index), Term(term), Bytes::from(vec![term as u8; bytes]));
    Operation::Append(Entry::new(index, term, 0, payload))
}

fn open(fs: &Arc<SimFs>) -> (Log, Writer) {
    let options = LogOptions { file_bytes: FILE_BYTES, reserve_bytes: 16 << 10, ..LogOptions::default() };
    let identity = Identity { node: [1; 16], cluster: [0; 16] };
    let (log, writer, _) =
        Log::open(Arc::clone(fs) as _, "log".as_ref(), identity, options, Arc::new(Ignored)).unwrap();
    (log, writer)
}

fn submit(log: &Log, ticket: u64, operation: Operation) {
    let (ticket, operations) = (Ticket(ticket), vec![operation]);
    log.submit(Submission { group: GROUP, ticket, critical: false, lazy: false, operations });
}

#[track_caller]
fn wait_until(condition: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting until {condition}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn files_leave_when_a_shorter_log_has_replaced_their_entries() {
    let fs = Arc::new(SimFs::new(1));
    let (log, mut writer) = open(&fs);
    log.accounting_complete();
    // A new leader replaces three entries with one, and the group is then idle.
    for (ticket, (index, term)) in (1..).zip([(1, 1), (2, 1), (3, 1), (1, 2)]) {
        submit(&log, ticket, append(index, term, LARGE));
        for _ in 0..3 {
            writer.turn();
            log.maintain().unwrap();
        }
    }
    assert_eq!(log.oldest_file(), log.end().0);

    drop((log, writer));
    let entries = open(&fs).0.entries(GROUP, Index(1), u64::MAX).unwrap();
    assert_eq!(Vec::from_iter(entries.iter().map(|entry| (entry.index, entry.term))), [(Index(1), Term(2))]);
}

#[test]
fn a_replacement_wakes_the_maintenance_thread() {
    let (log, writer) = open(&Arc::new(SimFs::new(1)));
    log.accounting_complete();
    let _threads = LogThreads::start(log.clone(), writer, &()).unwrap();
    submit(&log, 1, append(1, 1, LARGE));
    submit(&log, 2, append(2, 1, LARGE));
    // The preparation of a spare file is the last step of maintenance.
    wait_until("both entries are on disk, and a spare file exists", || {
        let usage = log.usage();
        let has_both = log.status(GROUP).is_some_and(|status| status.last == Index(2));
        has_both && usage.disk_bytes >= usage.log_bytes + u64::from(FILE_BYTES)
    });
    assert!(log.oldest_file() < log.end().0);

    // This entry starts no new file, and no other write follows it.
    submit(&log, 3, append(1, 2, 10));
    wait_until("the first file has left", || log.oldest_file() == log.end().0);
}
