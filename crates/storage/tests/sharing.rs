//! Messages that several queues share: their size in the log and in segments, and corruption of their records.

mod common;

use std::{collections::BTreeSet, ops::Range, path::Path, sync::Arc};

use bytes::Bytes;
use common::{Event, Events, append, small_options, submission};
use warrenmq_storage::{
    Alive, FileKind, FileSystem, GroupId, Index, Interval, Location, LogOptions, NewMessage, Operation, QueueKey,
    RUN_BYTES, Run, SegmentOptions, Segments, Sharing, SimFs, StorageError, Store, StoreOptions, Survivor, Term,
    Writer,
};

const GROUP: GroupId = GroupId(1);
const QUEUES: u64 = 100;
const MESSAGES: u64 = 300;
const BODY_BYTES: u64 = 2000;

fn body(sequence: u64) -> Bytes {
    sequence.to_le_bytes().repeat(BODY_BYTES as usize / 8).into()
}

/// The segments of these tests are much smaller than their messages together.
fn open(fs: &SimFs) -> (Store, Writer, Arc<Events>) {
    let options = StoreOptions {
        log: LogOptions { budget_bytes: u64::MAX, slack_bytes: 256 << 10, ..small_options() },
        segments: SegmentOptions { segment_bytes: 16 << 10, ..SegmentOptions::default() },
    };
    let events = Events::new();
    let (store, writer, _) = Store::open(Arc::new(fs.clone()), Path::new("data"), options, events.clone()).unwrap();
    store.log.accounting_complete();
    (store, writer, events)
}

/// Logs one message for each sequence number, and compacts the group's entries.
fn write(
    (store, writer, events): &mut (Store, Writer, Arc<Events>),
    sequences: Range<u64>,
    queues: u64,
) -> Vec<Location> {
    let mut locations = Vec::new();
    for sequence in sequences {
        let index = sequence + 1;
        store.log.submit(submission(GROUP.0, 2 * index, vec![append(index, 1, body(sequence))]));
        writer.turn();
        for event in events.take() {
            let Event::Written { placed, .. } = event else { panic!("the write failed") };
            for (_, location) in placed {
                let FileKind::Log(file) = location.file.kind() else { panic!("not in the log") };
                let mut sharing = Sharing::default();
                sharing.add(BODY_BYTES, queues, queues * BODY_BYTES);
                store.log.retain(file, queues * BODY_BYTES);
                store.log.note_sharing(file, sharing);
                locations.push(location);
            }
        }
        let compact = Operation::CompactTo { index: Index(index), term: Term(1) };
        store.log.submit(submission(GROUP.0, 2 * index + 1, vec![compact]));
        store.log.maintain().unwrap();
    }
    locations
}

fn assert_reads(segments: &Segments, queues: Range<u64>, sequences: Range<u64>) {
    for queue in queues {
        let messages = segments.read_queue(GROUP, QueueKey(queue), 0, u64::MAX).unwrap();
        let found = messages.into_iter().map(|message| (message.sequence, message.body));
        assert!(found.eq(sequences.clone().map(|sequence| (sequence, body(sequence)))), "queue {queue}");
    }
}

#[test]
fn the_log_counts_a_shared_message_once() {
    let mut opened = open(&SimFs::new(1));
    write(&mut opened, 0..20, QUEUES);
    assert_eq!(opened.0.log.copy_out_due(None), None);
    write(&mut opened, 20..500, 0);
    assert!(opened.0.log.copy_out_due(None).is_some(), "{:?}", opened.0.log.usage());
}

#[test]
fn a_rewrite_starts_a_run_after_its_missing_first_message() {
    let mut opened = open(&SimFs::new(1));
    let locations = write(&mut opened, 0..5, 1);
    let survivor =
        |(sequence, location)| Survivor { queue: QueueKey(0), sequence, location, head: None, starts_run: false };
    // The rewrite skips a corrupt message as it skips this missing one.
    let survivors: Vec<_> = (0..).zip(locations).filter(|(sequence, _)| *sequence != 2).map(survivor).collect();
    let segments = &opened.0.segments;
    let segment = segments.copy_out(&opened.0.log, GROUP, survivors).unwrap()[0].segment;
    let mut alive = |_| Alive { intervals: vec![Interval { first: 0, last: 4 }], starts: vec![0, 2] };
    let runs = segments.rewrite(GROUP, &[segment], &mut alive).unwrap();
    assert_eq!(Vec::from_iter(runs.iter().map(|run| run.count)), [2, 2], "{runs:?}");
}

#[test]
fn compaction_and_rewrites_store_a_shared_body_once() {
    let fs = SimFs::new(1);
    let mut opened = open(&fs);
    let locations = write(&mut opened, 0..MESSAGES, QUEUES);
    let survivors = (0..).zip(locations).flat_map(|(sequence, location)| {
        (0..QUEUES).map(move |queue| Survivor {
            queue: QueueKey(queue),
            sequence,
            location,
            head: None,
            starts_run: false,
        })
    });
    let runs = opened.0.segments.copy_out(&opened.0.log, GROUP, survivors.collect::<Vec<_>>()).unwrap();
    assert!(runs.iter().all(|run| run.bytes == run.count * BODY_BYTES && run.bytes <= RUN_BYTES), "{runs:?}");
    drop(opened);

    let (Store { segments, .. }, ..) = open(&fs);
    let Run { segment, bytes, .. } = segments.runs(GROUP, QueueKey(7))[0];
    assert_eq!(bytes, MESSAGES * BODY_BYTES, "the index knows how much memory the references need");
    assert!(segments.usage().0 < MESSAGES * (BODY_BYTES + QUEUES * 6), "{:?}", segments.usage());
    assert_reads(&segments, 0..QUEUES, 0..MESSAGES);
    let (part, corruption) = segments.read_range(segment, QueueKey(7), 127..130).unwrap();
    assert!(part.into_iter().map(|message| message.body).eq((127..130).map(body)) && corruption.is_none());

    // The queue whose records have the bodies is deleted, and the others have consumed two thirds.
    segments.retain(segment, QUEUES * MESSAGES);
    assert_eq!(segments.rewrite_due(GROUP), []);
    segments.release(segment, MESSAGES + (QUEUES - 1) * 200);
    assert_eq!(segments.rewrite_due(GROUP).len(), 1);
    let mut alive = |queue| match queue {
        QueueKey(0) => Alive::default(),
        _ => Alive { intervals: vec![Interval { first: 200, last: MESSAGES - 1 }], starts: Vec::new() },
    };
    segments.rewrite(GROUP, &[segment], &mut alive).unwrap();
    assert!(segments.has(GROUP, segment), "a stored snapshot may still refer to it");
    segments.release(segment, (QUEUES - 1) * (MESSAGES - 200));
    assert_eq!(segments.delete_dead().unwrap(), 1);
    assert!(segments.usage().0 < 100 * (BODY_BYTES + QUEUES * 6), "{:?}", segments.usage());
    assert_reads(&segments, 0..1, 0..0);
    assert_reads(&segments, 1..QUEUES, 200..MESSAGES);
}

#[test]
fn many_references_to_one_body_do_not_keep_dead_bodies() {
    let (Store { segments, .. }, ..) = open(&SimFs::new(1));
    let message =
        |queue, sequence| NewMessage { queue: QueueKey(queue), sequence, body: body(sequence), starts_run: false };
    let messages: Vec<_> = (0..5).map(|it| message(0, it)).chain((1..QUEUES).map(|it| message(it, 0))).collect();
    let segment = segments.store(GROUP, &messages).unwrap()[0].segment;
    segments.retain(segment, QUEUES + 4);
    assert_eq!(segments.rewrite_due(GROUP), []);
    segments.release(segment, 4);
    assert_eq!(segments.rewrite_due(GROUP), [(segment, QUEUES)]);
}

/// Three queues share four messages.
#[test]
fn a_flipped_bit_is_detected_and_loses_one_shared_message_or_one_reference_record() {
    let short_body = |sequence: u64| Bytes::from(vec![b'a' + sequence as u8; 10]);
    let all: BTreeSet<(u64, u64)> = (0..3).flat_map(|queue| (0..4).map(move |sequence| (queue, sequence))).collect();
    let message = |&(queue, sequence): &(u64, u64)| NewMessage {
        queue: QueueKey(queue),
        sequence,
        body: short_body(sequence),
        starts_run: false,
    };
    let messages: Vec<NewMessage> = all.iter().map(message).collect();
    let lost_of = |segments: &Segments| {
        let mut lost = all.clone();
        for message in (0..3).flat_map(|queue| segments.read_queue(GROUP, QueueKey(queue), 0, u64::MAX).unwrap()) {
            assert_eq!(message.body, short_body(message.sequence));
            assert!(lost.remove(&(message.queue.0, message.sequence)));
        }
        lost
    };
    // The header, four message records and two reference records.
    let (references_start, records_end) = (64 + 4 * 34, 64 + 4 * 34 + 2 * 37);
    for (offset, bit) in (64..records_end).flat_map(|offset| [(offset, 1), (offset, 0x80)]) {
        let fs = SimFs::new(1);
        let open = |accept_damage| {
            let options = SegmentOptions { accept_damage, ..SegmentOptions::default() };
            Segments::open(Arc::new(fs.clone()), Path::new("segments"), [1; 16], options).map(|(segments, _)| segments)
        };
        let segments = open(false).unwrap();
        let number = segments.store(GROUP, &messages).unwrap()[0].segment;
        let path = segments.path_of(number);
        assert!(fs.damage(&path, offset, bit));
        assert!(matches!(segments.verify(number, 0), Err(StorageError::Damaged(_))), "byte {offset}");
        let is_hit = |&(queue, sequence): &(u64, u64)| match offset.checked_sub(references_start) {
            None => sequence == (offset - 64) / 34,
            Some(within) => queue == 1 + within / 37,
        };
        let expected: BTreeSet<_> = all.iter().copied().filter(is_hit).collect();
        // A corrupt length also hides the rest of the first queue from a reader.
        let lost = lost_of(&segments);
        assert!(
            lost.is_superset(&expected) && lost.difference(&expected).all(|it| it.0 == 0),
            "byte {offset}: {lost:?}"
        );
        let (intact, corruption) = segments.read_range(number, QueueKey(2), 0..4).unwrap();
        assert_eq!(corruption.is_some(), intact.len() < 4, "byte {offset}");

        // Without its index, the segment is rebuilt from the records.
        fs.open(&path).unwrap().truncate(records_end).unwrap();
        assert!(matches!(open(false), Err(StorageError::Damaged(_))), "byte {offset}");
        assert_eq!(lost_of(&open(true).unwrap()), expected, "byte {offset}");
        assert!(!open(false).unwrap().index(number).unwrap().sharing.is_empty(), "byte {offset}");
        assert!(fs.damage(&path, fs.contents(&path).unwrap().len() as u64 - 1, 1));
        assert_eq!(lost_of(&open(false).unwrap()), expected, "a corrupt index alone loses nothing");
    }
}
