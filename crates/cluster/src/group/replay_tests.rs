//! The replay of a group's log at startup.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use storage::{
    Completion, Entry, GroupId, Identity, Index, Log, LogOptions, Operation, SimFs, StorageError, Submission, Term,
    Ticket, Written,
};

use crate::{Config, Configuration, Event, GroupStart, MemberId, Node, PROPOSED_TAG};

pub(super) struct Ignored;

impl Completion for Ignored {
    fn written(&self, _: Written<'_>) {}

    fn failed(&self, _: GroupId, _: Ticket, error: &StorageError) {
        panic!("{error}");
    }
}

#[test]
fn entries_are_read_from_disk_only_as_fast_as_they_are_applied() {
    const ENTRIES: u64 = 40;
    const ENTRY_BYTES: usize = 1000;
    let options = LogOptions { file_bytes: 1 << 20, reserve_bytes: 16 << 10, ..LogOptions::default() };
    let (fs, identity) = (Arc::new(SimFs::new(1)), Identity { node: [1; 16], cluster: [0; 16] });
    let (log, mut writer, _) = Log::open(fs, "log".as_ref(), identity, options, Arc::new(Ignored)).unwrap();
    let (group, payload) = (GroupId(1), Bytes::from(vec![1; ENTRY_BYTES]));
    let append = |index| {
        let (index, term, payload) = (Index(index), Term(1), payload.clone());
        Operation::Append(Entry::new(index, term, PROPOSED_TAG, payload))
    };
    let operations = (1..=ENTRIES).map(append).collect();
    log.submit(Submission { group, ticket: Ticket(1), critical: false, lazy: false, operations });
    writer.turn();

    // The entries of a log without a hard state are committed.
    let members = [1, 2, 3].map(|node| MemberId::of([node; 16]));
    let bootstrap = Some(Configuration::of_voters(members));
    let start = GroupStart { group, applied: Index(0), bootstrap, accept_damage: false, force_sole_voter: false };
    let config = Config { handout_bytes: 4 * ENTRY_BYTES as u64, ..Config::default() };
    let mut node = Node::open(members[0], config, log, &[start], Duration::ZERO).unwrap();
    let mut emitted = Vec::new();
    while emitted.len() < ENTRIES as usize {
        let applied = emitted.len();
        for (_, event) in (0..3).flat_map(|_| node.turn(Duration::ZERO).events) {
            if let Event::Committed { entries, .. } = event {
                emitted.extend(entries.iter().map(|entry| entry.index.0));
            }
        }
        assert!((1..=4).contains(&(emitted.len() - applied)), "{emitted:?} after {applied} were applied");
        node.applied(group, Index(emitted.len() as u64));
    }
    assert_eq!(emitted, Vec::from_iter(1..=ENTRIES));
}
