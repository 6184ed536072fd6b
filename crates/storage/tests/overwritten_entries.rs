//! Entries that a group has replaced keep no log file.

use std::sync::Arc;

use bytes::Bytes;
use warrenmq_storage::{
    Completion, Entry, GroupId, Identity, Index, Log, LogOptions, Operation, SimFs, StorageError, Submission, Term,
    Ticket, Written,
};

const GROUP: GroupId = GroupId(1);

struct Ignored;

impl Completion for Ignored {
    fn written(&self, _: Written<'_>) {}

    fn failed(&self, _: GroupId, _: Ticket, error: &StorageError) {
        panic!("{error}");
    }
}

fn append(index: u64, term: u64) -> Operation {
    let (index, term, payload) = (Index(index), Term(term), Bytes::from(vec![term as u8; 40 << 10]));
    Operation::Append(Entry { index, term, tag: 0, payload, tail: Bytes::new() })
}

#[test]
fn files_leave_when_a_shorter_log_has_replaced_their_entries() {
    let fs = Arc::new(SimFs::new(1));
    let open = || {
        let options = LogOptions { file_bytes: 64 << 10, reserve_bytes: 16 << 10, ..LogOptions::default() };
        let identity = Identity { node: [1; 16], cluster: [0; 16] };
        Log::open(Arc::clone(&fs) as _, "log".as_ref(), identity, options, Arc::new(Ignored)).unwrap()
    };
    let (log, mut writer, _) = open();
    log.accounting_complete();
    // Each entry takes a file. A new leader replaces three entries with one, and the group is then idle.
    for (ticket, operation) in (1..).zip([append(1, 1), append(2, 1), append(3, 1), append(1, 2)]) {
        let (ticket, operations) = (Ticket(ticket), vec![operation]);
        log.submit(Submission { group: GROUP, ticket, critical: false, lazy: false, operations });
        for _ in 0..3 {
            writer.turn();
            log.maintain().unwrap();
        }
    }
    assert_eq!(log.oldest_file(), log.end().0);

    drop((log, writer));
    let entries = open().0.entries(GROUP, Index(1), u64::MAX).unwrap();
    assert_eq!(Vec::from_iter(entries.iter().map(|entry| (entry.index, entry.term))), [(Index(1), Term(2))]);
}
