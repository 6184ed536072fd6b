//! Verification of log files and segments that are in use, and the retirement of a corrupt log file under power loss.

mod common;

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use common::{Events, append, small_options, submission};
use warrenmq_storage::{
    FileNumber, FileSystem, GroupId, Identity, Index, Log, NewMessage, Operation, QueueKey, SegmentOptions, Segments,
    SimFs, StorageError, Term, Writer,
};

const GROUP: GroupId = GroupId(1);
const IDENTITY: Identity = Identity { node: [1; 16], cluster: [0; 16] };

fn open_log(fs: &SimFs) -> Result<(Log, Writer), StorageError> {
    let (log, writer, _) = Log::open(Arc::new(fs.clone()), Path::new("log"), IDENTITY, small_options(), Events::new())?;
    log.accounting_complete();
    Ok((log, writer))
}

/// A log with one file and three frames.
fn filled_log(fs: &SimFs) -> (Log, Writer) {
    let (log, mut writer) = open_log(fs).unwrap();
    for index in 1..=3 {
        log.submit(submission(GROUP.0, index, vec![append(index, 1, vec![7; 99])]));
        writer.turn();
    }
    (log, writer)
}

fn verify(part: impl Fn(u32) -> Result<Option<u32>, StorageError>) -> Result<(), StorageError> {
    let mut offset = 0;
    while let Some(end) = part(offset)? {
        offset = end;
    }
    Ok(())
}

fn is_corrupt(result: Result<(), StorageError>) -> bool {
    matches!(result, Err(StorageError::Damaged(_)))
}

#[test]
fn a_scrub_finds_corruption_in_a_log_file_even_if_it_is_cached() {
    let fs = SimFs::new(1);
    let (log, _writer) = filled_log(&fs);
    let (path, scrub) = (log.path_of(FileNumber(1)), || verify(|offset| log.verify(FileNumber(1), offset)));
    let last = log.entries(GROUP, Index(1), u64::MAX).unwrap().pop().unwrap().location;
    for offset in [20, u64::from(last.offset) - 40, last.offset.into(), last.end() - 1] {
        scrub().unwrap();
        fs.damage(&path, offset, 1);
        assert!(is_corrupt(scrub()), "byte {offset}");
        fs.damage(&path, offset, 1);
    }
    fs.open(&path).unwrap().truncate(last.end() - 1).unwrap();
    assert!(is_corrupt(scrub()));
    fs.remove(&path).unwrap();
    assert!(is_corrupt(scrub()));
}

#[test]
fn a_retired_file_leaves_the_log_and_a_power_failure_loses_nothing_else() {
    for calls in 0..40 {
        let fs = SimFs::new(calls);
        let (log, mut writer) = filled_log(&fs);
        let hard_state = Bytes::from_static(b"vote");
        log.submit(submission(GROUP.0, 4, vec![Operation::HardState(hard_state.clone())]));
        writer.turn();
        assert_eq!(log.excess_bytes(None), 0);
        fs.lose_power_after(calls);
        log.retire(FileNumber(1));
        assert!(log.excess_bytes(None) > 0, "compaction is due");
        log.submit(submission(GROUP.0, 5, vec![Operation::CompactTo { index: Index(3), term: Term(1) }]));
        for _ in 0..3 {
            writer.turn();
            let _ = log.maintain();
        }
        assert!(calls < 39 || !log.has_file(FileNumber(1)), "the last seed completes the retirement");
        fs.lose_power();
        let status = open_log(&fs).unwrap().0.status(GROUP).unwrap();
        assert_eq!((status.last, status.hard_state), (Index(3), hard_state), "power failure after {calls} calls");
    }
}

#[test]
fn a_scrub_finds_every_flipped_bit_in_a_segment_and_a_replica_starts_without_a_truncated_one() {
    let fs = SimFs::new(1);
    let open = |is_replicated| {
        let options = SegmentOptions { is_replicated, ..SegmentOptions::default() };
        Segments::open(Arc::new(fs.clone()), Path::new("segments"), IDENTITY.node, options)
            .map(|(segments, _)| segments)
    };
    let segments = open(true).unwrap();
    let message = |sequence| NewMessage { queue: QueueKey(1), sequence, body: vec![7; 20].into(), starts_run: false };
    let number = segments.store(GROUP, &[message(1), message(2), message(5)]).unwrap()[0].segment;
    let (path, scrub) = (segments.path_of(number), || verify(|offset| segments.verify(number, offset)));
    for offset in 0..fs.contents(&path).unwrap().len() as u64 {
        scrub().unwrap();
        fs.damage(&path, offset, 1);
        assert!(is_corrupt(scrub()), "byte {offset}");
        fs.damage(&path, offset, 1);
    }

    fs.open(&path).unwrap().truncate(130).unwrap();
    assert!(is_corrupt(scrub()));
    let (intact, corruption) = segments.read_range(number, QueueKey(1), 0..9).unwrap();
    assert_eq!((intact.len(), corruption.is_some()), (1, true));
    assert!(is_corrupt(open(false).map(drop)));
    let segments = open(true).unwrap();
    segments.retain(number, 3);
    assert!(!segments.has(GROUP, number));
    assert!(segments.store(GROUP, &[message(1)]).unwrap()[0].segment > number, "the number is not reused");
}
