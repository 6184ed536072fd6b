//! What users of streams rely on: offsets that stay, readers that miss nothing, files that go in time.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Instant;

use bytes::Bytes;
use storage::{FileSystem, SimFault, SimFs, SimRng};
use warrenmq_stream::{
    ChunkBuilder, Entries, Entry, FilterSpec, Finding, OffsetSpec, Patched, ReadError, Reader, Record, RecordBuilder,
    Settings, State, Stream, Streams, Supply,
};

const DIR: &str = "data/streams";

fn open(fs: &SimFs) -> Streams {
    Streams::open(Arc::new(fs.clone()), Path::new(DIR)).expect("the directory can be read")
}

/// Appends a chunk with messages that say their offset.
fn append(stream: &Stream, messages: u64, timestamp_ms: i64) {
    let (mut chunk, first) = (ChunkBuilder::default(), stream.status().next_offset);
    for offset in first..first + messages {
        chunk.message(&[&text(offset)], b"");
    }
    stream.append(chunk, timestamp_ms).expect("there is space");
}

fn text(offset: u64) -> Bytes {
    format!("message {offset}").into()
}

/// What is left for a reader: offsets, each compared with its message.
fn read_all(reader: &mut Reader) -> Vec<u64> {
    let mut offsets = Vec::new();
    while let Some(chunk) = reader.next_chunk().expect("it can be read") {
        let data = chunk.read().expect("it can be read");
        assert_eq!(crc32fast::hash(&data), chunk.header().crc32);
        for (offset, entry) in (chunk.header().first_offset..).zip(Entries::new(&data)) {
            assert_eq!(entry, Entry::Message(&text(offset)));
            offsets.push(offset);
        }
    }
    offsets
}

fn from(stream: &Arc<Stream>, spec: OffsetSpec) -> Vec<u64> {
    read_all(&mut stream.reader(spec, None).expect("it can be read"))
}

fn small_segments() -> Settings {
    Settings { segment_bytes: 400, ..Settings::default() }
}

#[test]
fn a_reader_begins_with_the_chunk_that_it_names() {
    let streams = open(&SimFs::new(1));
    let stream = streams.of(7);
    stream.configure(small_segments());
    assert!(from(&stream, OffsetSpec::First).is_empty() && from(&stream, OffsetSpec::Last).is_empty());
    (0..50).for_each(|chunk| append(&stream, 3, 1000 + chunk));
    let status = stream.status();
    assert_eq!(
        (status.next_offset, status.first_chunk, status.last_chunk, status.messages),
        (150, Some(0), Some(147), 150)
    );
    assert!(status.segments > 5, "{status:?}");
    let all: Vec<u64> = (0..150).collect();
    for (spec, first) in [
        (OffsetSpec::First, 0),
        (OffsetSpec::Last, 147),
        (OffsetSpec::Next, 150),
        (OffsetSpec::Offset(0), 0),
        (OffsetSpec::Offset(76), 75),
        (OffsetSpec::Offset(149), 147),
        (OffsetSpec::Offset(1000), 150),
        (OffsetSpec::Timestamp(0), 0),
        (OffsetSpec::Timestamp(1025), 75),
        (OffsetSpec::Timestamp(1049), 147),
        (OffsetSpec::Timestamp(1050), 150),
    ] {
        assert_eq!(from(&stream, spec), all[first..], "{spec:?}");
    }
}

#[derive(Default)]
struct Counted(AtomicUsize);

impl Wake for Counted {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn a_reader_at_the_end_is_woken_by_what_comes_and_by_the_end_of_the_stream() {
    let streams = open(&SimFs::new(1));
    let stream = streams.of(7);
    let woken = Arc::new(Counted::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut context = Context::from_waker(&waker);
    let mut reader = stream.reader(OffsetSpec::First, None).expect("it can be read");
    assert!(reader.next_chunk().expect("nothing is wrong").is_none());
    assert!(reader.poll_readable(&mut context).is_pending() && reader.poll_readable(&mut context).is_pending());
    append(&stream, 1, 0);
    assert_eq!(woken.0.load(Ordering::Relaxed), 1, "once, however often it asked");
    assert!(reader.poll_readable(&mut context).is_ready());
    assert_eq!(read_all(&mut reader), [0]);
    assert!(reader.poll_readable(&mut context).is_pending());
    streams.delete(7);
    assert_eq!(woken.0.load(Ordering::Relaxed), 2);
    assert!(matches!(reader.next_chunk(), Err(ReadError::Deleted)));
}

#[test]
fn a_deletion_closes_the_segment_of_an_idle_reader() {
    let streams = open(&SimFs::new(1));
    let stream = streams.of(7);
    (0..3).for_each(|_| append(&stream, 1, 0));
    let mut reader = stream.reader(OffsetSpec::First, None).expect("it can be read");
    assert!(reader.next_chunk().expect("it can be read").is_some());
    assert!(stream.close() && !reader.has_ended());
    streams.delete(7);
    assert!(reader.has_ended());
    assert!(matches!(reader.next_chunk(), Err(ReadError::Deleted)));
    assert_eq!(reader.next_offset(), 1, "a consumer continues there on another replica");
}

#[test]
fn an_idle_stream_keeps_only_the_wakers_of_live_readers() {
    let streams = open(&SimFs::new(1));
    let stream = streams.of(7);
    let wait = |task: &Arc<Counted>| {
        let mut reader = stream.reader(OffsetSpec::Next, None).expect("it can be read");
        assert!(reader.poll_readable(&mut Context::from_waker(&Waker::from(Arc::clone(task)))).is_pending());
        reader
    };
    let (live, closed) = (Arc::default(), Arc::default());
    let _reader = wait(&live);
    (0..100).for_each(|_| drop(wait(&closed)));
    assert_eq!(Arc::strong_count(&closed), 1);
    append(&stream, 1, 0);
    assert_eq!(live.0.load(Ordering::Relaxed), 1);
}

#[test]
fn the_oldest_segments_go_when_there_is_too_much_or_they_are_too_old() {
    let fs = SimFs::new(1);
    let streams = open(&fs);
    let stream = streams.of(7);
    stream.configure(small_segments());
    (0..40).for_each(|chunk| append(&stream, 3, 1000 + chunk));
    let mut slow = stream.reader(OffsetSpec::First, None).expect("it can be read");
    assert!(slow.next_chunk().expect("it can be read").is_some());
    assert_eq!(stream.retain_as_of(1_000_000, u64::MAX).expect("nothing is wrong"), 0, "nothing says so");
    let before = stream.status();
    stream.configure(Settings { max_bytes: Some(1500), ..small_segments() });
    assert!(stream.retain_as_of(0, u64::MAX).expect("nothing is wrong") > 0);
    let after = stream.status();
    assert!(after.bytes <= 1500 && after.bytes > 1000, "{after:?}");
    assert_eq!((after.next_offset, after.messages), (120, 120 - after.first_offset));
    assert!(fs.used_bytes() < before.bytes / 2, "the files are gone");
    // Who was overtaken reads its segment to the end, and then what is left.
    let read = read_all(&mut slow);
    assert!(read.ends_with(&(after.first_offset..120).collect::<Vec<_>>()));
    assert!(read.len() < 120 - 3);

    // Also of a stream that an earlier run has written.
    streams.sync([7]).expect("nothing is wrong");
    let state = stream.state();
    fs.kill_process();
    let streams = open(&fs);
    streams.restore(7, state).expect("it can be read");
    let stream = streams.of(7);
    stream.configure(Settings { max_age_ms: Some(100), ..small_segments() });
    assert_eq!(stream.retain_as_of(1039, u64::MAX).expect("nothing is wrong"), 0);
    assert!(stream.retain_as_of(5000, u64::MAX).expect("nothing is wrong") > 0);
    assert_eq!(stream.status().segments, 1, "the last one stays");
}

#[test]
fn future_timestamps_do_not_suspend_retention_by_age() {
    let streams = open(&SimFs::new(1));
    let stream = streams.of(7);
    stream.configure(Settings { max_age_ms: Some(1), ..small_segments() });
    (0..20).for_each(|_| append(&stream, 3, 1_000_000_000));
    (0..20).for_each(|_| append(&stream, 3, 1000));
    let written = Instant::now();
    while written.elapsed().as_millis() < 2 {
        std::thread::yield_now();
    }
    assert_eq!(stream.retain_as_of(1001, u64::MAX).expect("the disk works"), 0, "nothing had expired at that time");
    assert!(stream.retain_as_of(1002, u64::MAX).expect("the disk works") > 0);
    assert_eq!(stream.status().segments, 1);
}

#[test]
fn timestamps_of_a_clock_that_was_behind_do_not_expire_earlier_segments() {
    const DAY_MS: u64 = 86_400_000;
    let streams = open(&SimFs::new(1));
    let stream = streams.of(7);
    stream.configure(Settings { max_age_ms: Some(DAY_MS), ..small_segments() });
    (0..20).for_each(|_| append(&stream, 3, (365 * DAY_MS).cast_signed()));
    (0..20).for_each(|_| append(&stream, 3, 1000));
    // The clock is still behind, then partly corrected, and then correct.
    for now_ms in [1000, 100 * DAY_MS, 365 * DAY_MS] {
        assert_eq!(stream.retain_as_of(now_ms, u64::MAX).expect("the disk works"), 0, "at {now_ms}");
    }
}

#[test]
fn retention_as_of_an_earlier_position_does_not_count_later_messages() {
    let streams = open(&SimFs::new(1));
    let stream = streams.of(7);
    stream.configure(Settings { max_bytes: Some(1500), ..small_segments() });
    let (mut first_offset, mut ends) = (0, vec![0]);
    for chunk in 0..80 {
        append(&stream, 3, 1000 + chunk);
        ends.push(stream.status().next_offset);
    }
    for end_offset in ends {
        stream.retain_as_of(0, end_offset).expect("the disk works");
        let first = stream.status().first_offset;
        assert!(first == first_offset || first + 3 < end_offset, "{first} as of {end_offset}");
        assert!(end_offset - first < 60, "{first} as of {end_offset}");
        first_offset = first;
    }
    assert!(stream.status().bytes <= 1500);
}

#[test]
fn after_a_power_failure_a_stream_is_as_its_state_says_and_goes_on_to_the_same_offsets() {
    for seed in 0..300 {
        let fs = SimFs::new(seed);
        let mut rng = SimRng::new(seed);
        let streams = open(&fs);
        let stream = streams.of(7);
        let settings = Settings { segment_bytes: 300 + rng.below(3000), ..Settings::default() };
        stream.configure(settings);
        let mut sizes: Vec<u64> = (0..rng.below(60)).map(|_| 1 + rng.below(9)).collect();
        sizes.iter().for_each(|messages| append(&stream, *messages, 5));
        streams.sync([7]).expect("it has power");
        fs.sync_dir(Path::new("data")).expect("it has power");
        let state = stream.state();
        let later: Vec<u64> = (0..rng.below(40)).map(|_| 1 + rng.below(9)).collect();
        later.iter().for_each(|messages| append(&stream, *messages, 6));
        let whole = from(&stream, OffsetSpec::First);
        fs.lose_power();

        let streams = open(&fs);
        streams.restore(7, state.clone()).expect("it can be read");
        streams.forget_others();
        let stream = streams.of(7);
        stream.configure(settings);
        assert_eq!(from(&stream, OffsetSpec::First), whole[..state.next_offset as usize], "seed {seed}");
        later.iter().for_each(|messages| append(&stream, *messages, 6));
        assert_eq!(from(&stream, OffsetSpec::First), whole, "seed {seed}");
        sizes.extend(later);
        assert_eq!(
            stream.status().last_chunk,
            sizes.split_last().map(|(_, before)| before.iter().sum()),
            "seed {seed}"
        );
    }
}

#[test]
fn a_damaged_chunk_is_passed_over_and_nothing_else() {
    let fs = SimFs::new(1);
    let streams = open(&fs);
    (0..200).for_each(|_| append(&streams.of(7), 100, 5));
    streams.sync([7]).expect("nothing is wrong");
    let state = streams.of(7).state();
    let path = Path::new(DIR).join("7-0-00000000000000000000.segment");
    let contents = fs.contents(&path).expect("it is there");
    let place = contents.windows(11).position(|bytes| bytes == b"message 555").expect("it is there");
    let restart = || {
        fs.kill_process();
        let streams = open(&fs);
        streams.restore(7, state.clone()).expect("it can be read");
        streams.of(7)
    };
    assert!(fs.damage(&path, place as u64, 1));
    let read = from(&restart(), OffsetSpec::First);
    let expected: Vec<u64> = (0..20_000).filter(|offset| !(500..600).contains(offset)).collect();
    assert_eq!(read, expected, "one chunk");

    let header = contents[..place].windows(2).rposition(|bytes| bytes == [0x50, 0]).expect("it is there");
    assert!(fs.damage(&path, header as u64 + 39, 1));
    assert!(from(&restart(), OffsetSpec::First) == expected, "a corrupt header");

    fs.remove(&path.with_extension("index")).expect("the index exists");
    let stream = restart();
    assert!(from(&stream, OffsetSpec::First) == expected, "a corrupt header without an index");
    append(&stream, 1, 6);
    assert!(from(&stream, OffsetSpec::Offset(700)).into_iter().eq(700..=20_000));
    assert_eq!(from(&stream, OffsetSpec::Timestamp(6)), [20_000]);
}

#[test]
fn a_replay_with_lost_entries_adds_only_the_chunks_that_the_files_lack() {
    // The files have the chunks 0 to 3. The last of them can be the lost entry.
    for (lost, times) in [(1, [5; 6]), (3, [5, 5, 6, 6, 7, 7])] {
        let append = |stream: &Stream, offset: u64| {
            let mut chunk = ChunkBuilder::default();
            chunk.message(&[&text(offset)], b"");
            stream.append(chunk, times[offset as usize]).expect("there is space");
        };
        let fs = SimFs::new(1);
        let stream = open(&fs).of(7);
        (0..4).for_each(|offset| append(&stream, offset));
        fs.kill_process();
        let streams = open(&fs);
        streams.keep_found(7, None).expect("the disk works");
        (0..6).filter(|offset| *offset != lost).for_each(|offset| append(&streams.of(7), offset));
        assert_eq!(from(&streams.of(7), OffsetSpec::First), [0, 1, 2, 3, 4, 5]);
    }
}

#[test]
fn a_reader_is_told_when_a_file_is_missing() {
    let fs = SimFs::new(1);
    let streams = open(&fs);
    let stream = streams.of(7);
    append(&stream, 3, 1000);
    let mut reader = stream.reader(OffsetSpec::First, None).expect("there is a stream");
    let files = fs.list(Path::new(DIR)).expect("the directory can be read");
    let segment = files.iter().find(|file| file.name.ends_with(".segment")).expect("it has a segment");
    fs.remove(&Path::new(DIR).join(&segment.name)).expect("somebody removes it");
    assert!(matches!(reader.next_chunk(), Err(ReadError::Io(_))), "it does not look for it for ever");
}

#[test]
fn a_filter_passes_over_chunks_without_its_values() {
    let streams = open(&SimFs::new(1));
    let stream = streams.of(7);
    for value in [&b"eu"[..], b"us", b"", b"eu"] {
        let mut chunk = ChunkBuilder::default();
        chunk.message(&[&text(stream.status().next_offset)], value);
        stream.append(chunk, 0).expect("there is space");
    }
    let read = |value: &str, match_unfiltered| {
        let filter = FilterSpec { values: vec![value.into()], match_unfiltered };
        read_all(&mut stream.reader(OffsetSpec::First, Some(filter)).expect("it can be read"))
    };
    assert_eq!((read("eu", false), read("us", false), read("us", true)), (vec![0, 3], vec![1], vec![1, 2]));
}

#[test]
fn what_a_publisher_sends_again_is_stored_once_also_after_a_restart() {
    let fs = SimFs::new(1);
    let publish = |stream: &Stream, ids: std::ops::Range<u64>| {
        let mut record = RecordBuilder::new(Some("p"));
        ids.for_each(|id| record.message(id, None, &text(id)));
        let (record, data_bytes) = record.finish();
        let mut chunk = ChunkBuilder::default();
        let record = Bytes::from(record);
        let record = Record::decode(record.slice(..data_bytes), &record[data_bytes..]).expect("a record");
        stream.take(record, &mut chunk, 0).expect("there is space");
        stream.append(chunk, 0).expect("there is space");
    };
    let streams = open(&fs);
    publish(&streams.of(7), 0..5);
    publish(&streams.of(7), 3..8);
    let offset = Record::decode(Bytes::new(), &Record::offset("reader", 6)).expect("a record");
    streams.of(7).take(offset, &mut ChunkBuilder::default(), 0).expect("nothing is wrong");
    streams.sync([7]).expect("nothing is wrong");
    let mut stored = Vec::new();
    streams.of(7).state().encode(&mut stored);
    fs.kill_process();

    let streams = open(&fs);
    streams.restore(7, State::decode(&mut &stored[..]).expect("a state")).expect("it can be read");
    let stream = streams.of(7);
    publish(&stream, 6..10);
    assert_eq!(from(&stream, OffsetSpec::First), (0..10).collect::<Vec<_>>());
    assert_eq!((stream.publisher_sequence("p"), stream.publisher_sequence("q")), (Some(9), None));
    assert_eq!(stream.stored_offset("reader"), Some(6));
}

#[test]
fn a_copy_on_another_node_has_all_and_readers_there_go_on() {
    let (here, there) = (open(&SimFs::new(1)), open(&SimFs::new(2)));
    for streams in [&here, &there] {
        streams.of(7).configure(small_segments());
        (0..10).for_each(|_| append(&streams.of(7), 3, 5));
    }
    let mut reader = there.of(7).reader(OffsetSpec::First, None).expect("it can be read");
    assert_eq!(read_all(&mut reader).len(), 30);
    (0..40).for_each(|_| append(&here.of(7), 2, 6));

    let copy = here.of(7).copy();
    here.of(7).configure(Settings { max_bytes: Some(1), ..small_segments() });
    assert_eq!(here.of(7).retain_as_of(0, u64::MAX).expect("nothing is wrong"), 0, "it stays while it is copied");
    let mut arrived = Vec::new();
    for (number, (first_offset, bytes)) in copy.segments().enumerate() {
        let mut segment = there.receive(7, 99, first_offset).expect("there is space");
        for position in (0..bytes).step_by(100) {
            let piece = copy.read(number, position, 100.min(bytes - position) as usize).expect("it can be read");
            segment.write(&piece).expect("there is space");
        }
        arrived.push(segment.finish().expect("there is space"));
    }
    there.install(7, &arrived, State { generation: 99, ..here.of(7).state() }).expect("there is space");
    assert_eq!(read_all(&mut reader), (30..110).collect::<Vec<_>>());
    append(&there.of(7), 1, 7);
    assert_eq!(from(&there.of(7), OffsetSpec::First), (0..111).collect::<Vec<_>>());
    drop(copy);
    assert!(here.of(7).retain_as_of(0, u64::MAX).expect("nothing is wrong") > 0);
}

fn segment_paths(fs: &SimFs) -> Vec<PathBuf> {
    let files = fs.list(Path::new(DIR)).expect("the directory can be read").into_iter();
    let mut paths: Vec<_> = files.map(|file| Path::new(DIR).join(file.name)).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "segment"));
    paths.sort();
    paths
}

fn flip(fs: &SimFs, path: &Path, position: u64) {
    fs.open(path).and_then(|file| file.sync()).expect("it exists");
    assert!(fs.damage(path, position, 1));
}

/// Flips a bit in the message with this offset.
fn corrupt(fs: &SimFs, offset: u64) {
    let wanted = text(offset);
    let find = |path: PathBuf| Some((fs.contents(&path)?.windows(wanted.len()).position(|it| it == wanted)?, path));
    let (position, path) = segment_paths(fs).into_iter().find_map(find).expect("the message is on disk");
    flip(fs, &path, position as u64);
}

/// A stream of 60 chunks with 10 messages each.
fn replica(fs: &SimFs, segment_bytes: u64) -> Streams {
    let streams = open(fs);
    streams.of(7).configure(Settings { segment_bytes, ..Settings::default() });
    (0..60).for_each(|_| append(&streams.of(7), 10, 5));
    streams
}

fn restart(fs: &SimFs, streams: &Streams) -> Streams {
    streams.sync([7]).expect("the disk works");
    let state = streams.of(7).state();
    fs.kill_process();
    let streams = open(fs);
    streams.restore(7, state).expect("the disk works");
    streams
}

/// Does the work of the repair task. Returns whether there was any.
fn repair(streams: &Streams, source: &Streams) -> bool {
    let mut any = false;
    while let Poll::Ready((id, offset)) = streams.poll_corrupt(&mut Context::from_waker(Waker::noop())) {
        let mut defect = streams.of(id).find_defect(offset).expect("the disk works");
        while let Some(at) = defect {
            let chunks = source.of(id).intact_chunks(at.offset).expect("the disk works");
            defect = match streams.of(id).patch(at, &chunks).expect("the disk works") {
                Patched::UpTo(rest) => Some(rest),
                Patched::Completely | Patched::Nothing => None,
            };
        }
        streams.end_repair(id, offset);
        any = true;
    }
    any
}

fn read_with_repairs(streams: &Streams, source: &Streams) -> Vec<u64> {
    let mut reader = streams.of(7).reader(OffsetSpec::First, None).expect("the disk works");
    repair(streams, source);
    let mut offsets = read_all(&mut reader);
    while repair(streams, source) {
        offsets.extend(read_all(&mut reader));
    }
    offsets
}

#[test]
fn a_reader_that_starts_at_a_time_skips_nothing_that_a_repair_can_supply() {
    let source = one_message_per_second(&SimFs::new(2));
    for fault in ["missing", "first header", "second header", "truncated"] {
        for (victim, first) in (0..5).flat_map(|victim| (0..40).map(move |first| (victim, first))) {
            let fs = SimFs::new(1);
            let streams = restart(&fs, &one_message_per_second(&fs));
            let path = segment_paths(&fs).remove(victim);
            match fault {
                "missing" => fs.remove(&path).expect("it exists"),
                "first header" => flip(&fs, &path, 20),
                "second header" => flip(&fs, &path, 80),
                _ => fs.open(&path).and_then(|file| file.truncate(100)).expect("it exists"),
            }
            assert!(streams.of(7).end_before(1000 * first as i64).expect("the disk works") >= first);
            let spec = OffsetSpec::Timestamp(1000 * first as i64);
            let mut reader = streams.of(7).reader(spec, None).expect("the disk works");
            // A reader waits for a repair only if a worker has asked for reports.
            repair(&streams, &source);
            let mut offsets = read_all(&mut reader);
            while repair(&streams, &source) {
                offsets.extend(read_all(&mut reader));
            }
            assert!(offsets.ends_with(&Vec::from_iter(first..40)), "{fault} {victim} {first}: {offsets:?}");
            assert!(offsets[0] + 8 >= first, "{fault} {victim} {first}: it starts at most one segment early");
        }
    }
}

/// Truncates a segment after its first chunk.
fn keep_first_chunk(fs: &SimFs, path: &Path) {
    let (contents, first) = (fs.contents(path).expect("it exists"), text(0));
    let end = contents.windows(first.len()).position(|it| it == first).expect("it has the message") + first.len();
    fs.open(path).and_then(|file| file.truncate(end as u64)).expect("it is writable");
}

fn one_message_per_second(fs: &SimFs) -> Streams {
    let streams = open(fs);
    streams.of(7).configure(small_segments());
    (0..40).for_each(|offset| append(&streams.of(7), 1, 1000 * offset));
    streams
}

#[test]
fn retention_does_not_take_the_end_of_an_incomplete_segment_for_its_newest_message() {
    let fs = SimFs::new(1);
    let streams = one_message_per_second(&fs);
    keep_first_chunk(&fs, &segment_paths(&fs)[0]);
    let stream = restart(&fs, &streams).of(7);
    stream.configure(Settings { max_age_ms: Some(37_000), ..small_segments() });
    assert_eq!(stream.retain_as_of(40_000, u64::MAX).expect("the disk works"), 0);
}

#[test]
fn a_reader_does_not_skip_the_missing_end_of_a_segment_before_a_missing_one() {
    let fs = SimFs::new(1);
    let (streams, source) = (one_message_per_second(&fs), one_message_per_second(&SimFs::new(2)));
    keep_first_chunk(&fs, &segment_paths(&fs)[0]);
    let streams = restart(&fs, &streams);
    fs.remove(&segment_paths(&fs)[1]).expect("it exists");
    assert!(read_with_repairs(&streams, &source).into_iter().eq(0..40));
}

#[test]
fn the_last_chunk_is_found_after_the_repair_of_the_newest_segment() {
    let fs = SimFs::new(1);
    let (streams, source) = (one_message_per_second(&fs), one_message_per_second(&SimFs::new(2)));
    let newest = segment_paths(&fs).pop().expect("it has segments");
    fs.open(&newest).and_then(|file| file.truncate(0)).expect("it is writable");
    let streams = restart(&fs, &streams);
    assert_eq!(streams.of(7).resolve(OffsetSpec::Last).expect("the disk works"), 39);
    assert!(read_with_repairs(&streams, &source).into_iter().eq(0..40));
    assert_eq!(streams.of(7).status().last_chunk, Some(39));
}

#[test]
fn a_repair_accepts_chunks_with_another_filter_size() {
    let filled = |fs: &SimFs, filter_bytes| {
        let streams = open(fs);
        streams.of(7).configure(Settings { filter_bytes, segment_bytes: 2000, ..Settings::default() });
        for offset in 0..60 {
            let mut chunk = ChunkBuilder::default();
            chunk.message(&[&text(offset)], b"eu");
            streams.of(7).append(chunk, 5).expect("there is space");
        }
        streams
    };
    for source_filter_bytes in [16, 100, 200] {
        for fault in ["data", "header", "range", "file"] {
            let fs = SimFs::new(1);
            let (streams, source) = (filled(&fs, 100), filled(&SimFs::new(2), source_filter_bytes));
            let second = segment_paths(&fs).remove(1);
            let (streams, intact) = (restart(&fs, &streams), fs.contents(&second).expect("it exists"));
            match fault {
                "data" => corrupt(&fs, 12),
                "header" => flip(&fs, &second, 20),
                "range" => (20..1300).step_by(10).for_each(|position| flip(&fs, &second, position)),
                _ => [second.with_extension("index"), second].iter().for_each(|it| fs.remove(it).expect("it exists")),
            }
            streams.of(7).configure(Settings { filter_bytes: 64, ..Settings::default() });
            assert!(read_with_repairs(&streams, &source).into_iter().eq(0..60), "{source_filter_bytes} {fault}");
            let repaired = fs.contents(&segment_paths(&fs)[1]).expect("it exists");
            assert!(fault == "file" || repaired[1600..] == intact[1600..], "{source_filter_bytes} {fault}");
            let filter = FilterSpec { values: vec![b"eu".to_vec()], match_unfiltered: false };
            let mut reader = streams.of(7).reader(OffsetSpec::First, Some(filter)).expect("the disk works");
            assert!(read_all(&mut reader).into_iter().eq(0..60), "{source_filter_bytes} {fault}");
        }
    }
}

#[test]
fn a_chunk_is_verified_on_every_read_also_by_the_run_that_wrote_it() {
    for messages in [10, 10_000] {
        let fs = SimFs::new(1);
        let stream = open(&fs).of(7);
        (0..3).for_each(|_| append(&stream, messages, 5));
        assert_eq!(from(&stream, OffsetSpec::First).len() as u64, 3 * messages);
        corrupt(&fs, messages + 5);
        assert!(from(&stream, OffsetSpec::First).into_iter().eq((0..messages).chain(2 * messages..3 * messages)));
    }
}

#[test]
fn a_request_for_a_corrupt_chunk_does_not_start_a_repair_attempt() {
    let fs = SimFs::new(1);
    let streams = open(&fs);
    let stream = streams.of(7);
    (0..3).for_each(|_| append(&stream, 10, 5));
    corrupt(&fs, 15);
    assert_eq!(stream.supply(10).expect("the disk works"), Supply::Corrupt(20));
    assert!(streams.poll_corrupt(&mut Context::from_waker(Waker::noop())).is_pending());
}

#[test]
fn every_kind_of_damage_is_repaired_from_another_replica() {
    let source = replica(&SimFs::new(2), 700);
    let damages: [fn(&SimFs, &Path); 5] = [
        |fs, path| flip(fs, path, 100),
        |fs, path| flip(fs, path, 30),
        |fs, path| fs.open(path).and_then(|file| file.truncate(300)).expect("it exists"),
        |fs, path| fs.remove(path).expect("it exists"),
        |fs, path| [path, &path.with_extension("index")].iter().for_each(|it| fs.remove(it).expect("it exists")),
    ];
    for (kind, damage) in damages.into_iter().enumerate() {
        for (is_last, restarts) in [(false, false), (false, true), (true, false), (true, true)] {
            let fs = SimFs::new(1);
            let mut streams = replica(&fs, 2000);
            let paths = segment_paths(&fs);
            damage(&fs, &paths[if is_last { paths.len() - 1 } else { 2 }]);
            if restarts {
                streams = restart(&fs, &streams);
            }
            append(&streams.of(7), 10, 6);
            // The other replica has applied the same entry.
            if source.of(7).status().next_offset == 600 {
                append(&source.of(7), 10, 6);
            }
            let case = format!("damage {kind}, last segment: {is_last}, restart: {restarts}");
            assert_eq!(read_with_repairs(&streams, &source), (0..610).collect::<Vec<_>>(), "{case}");
            assert_eq!(from(&restart(&fs, &streams).of(7), OffsetSpec::First).len(), 610, "{case}");
        }
    }
}

#[test]
fn a_chunk_that_is_corrupt_on_all_replicas_is_skipped_after_one_attempt() {
    let (here, there) = (SimFs::new(1), SimFs::new(2));
    let (streams, source) = (replica(&here, 2000), replica(&there, 2000));
    corrupt(&here, 255);
    corrupt(&there, 255);
    assert!(read_with_repairs(&streams, &source).into_iter().eq((0..250).chain(260..600)));
}

#[test]
fn a_segment_that_is_missing_at_a_start_is_an_error_for_readers() {
    let fs = SimFs::new(1);
    let streams = replica(&fs, 2000);
    fs.remove(&segment_paths(&fs)[0]).expect("it exists");
    let mut reader = restart(&fs, &streams).of(7).reader(OffsetSpec::First, None).expect("there is a stream");
    assert!(matches!(reader.next_chunk(), Err(ReadError::Io(error)) if error.to_string().contains("is missing")));
}

#[test]
fn a_receiver_repairs_a_corrupt_copy_before_anyone_reads_it() {
    let fs = SimFs::new(1);
    let (sender, third, receiver) = (replica(&fs, 2000), replica(&SimFs::new(2), 2000), open(&SimFs::new(3)));
    corrupt(&fs, 555);
    fs.remove(&segment_paths(&fs)[1]).expect("it exists");
    let copy = sender.of(7).copy();
    let receive = |(number, (first_offset, bytes)): (usize, (u64, u64))| {
        let mut segment = receiver.receive(7, 9, first_offset).expect("there is space");
        segment.write(&copy.read(number, 0, bytes as usize).expect("the disk works")).expect("there is space");
        segment.finish().expect("there is space")
    };
    let arrived: Vec<_> = copy.segments().enumerate().map(receive).collect();
    receiver.install(7, &arrived, State { generation: 9, ..sender.of(7).state() }).expect("there is space");
    assert!(repair(&receiver, &third));
    assert_eq!(from(&receiver.of(7), OffsetSpec::First), (0..600).collect::<Vec<_>>());
}

#[test]
fn a_replay_without_settings_produces_the_segments_of_the_previous_run() {
    let settings = Settings { segment_bytes: 700, max_bytes: Some(5000), ..Settings::default() };
    let fs = SimFs::new(1);
    let streams = replica(&fs, settings.segment_bytes);
    streams.of(7).configure(settings);
    streams.of(7).retain_as_of(0, u64::MAX).expect("the disk works");
    let before = streams.of(7).status();
    assert!(before.first_offset > 0);
    fs.kill_process();

    let streams = open(&fs);
    streams.forget_others();
    (0..60).for_each(|_| append(&streams.of(7), 10, 5));
    streams.of(7).configure(settings);
    streams.of(7).retain_as_of(0, u64::MAX).expect("the disk works");
    assert_eq!(streams.of(7).status(), before);
}

#[test]
fn a_segment_that_was_written_without_settings_stays_until_later_ones_fill_the_limit() {
    let stream = replica(&SimFs::new(1), Settings::default().segment_bytes).of(7);
    stream.configure(Settings { segment_bytes: 700, max_bytes: Some(5000), ..Settings::default() });
    for _ in 0..40 {
        append(&stream, 10, 5);
        stream.retain_as_of(0, u64::MAX).expect("the disk works");
        assert!(stream.status().bytes > 4000, "{:?}", stream.status());
    }
    assert!(stream.status().bytes <= 5000);
}

/// A stream with small segments and so many chunks of three messages.
fn filled(streams: &Streams, chunks: i64) -> Arc<Stream> {
    let stream = streams.of(7);
    stream.configure(small_segments());
    (0..chunks).for_each(|chunk| append(&stream, 3, 1000 + chunk));
    streams.sync([7]).expect("the disk works");
    stream
}

/// Stages one response of `source`.
fn stage_next(source: &Stream, target: &Stream) -> std::io::Result<()> {
    match source.supply(target.staged_end())? {
        Supply::Chunks { bytes, starts_segment } => target.stage(&bytes, starts_segment, u64::MAX).map(drop),
        Supply::Expired(first) => target.stage_from(first),
        Supply::Corrupt(next) => target.stage_gap(next),
        Supply::Unavailable => panic!("the source has the offset"),
    }
}

fn stage_all(source: &Stream, target: &Stream) {
    while target.staged_end() < source.status().next_offset {
        stage_next(source, target).expect("the disk works");
    }
}

fn contents(fs: &SimFs) -> std::collections::BTreeMap<String, Option<Vec<u8>>> {
    let files = fs.list(Path::new(DIR)).expect("the directory exists").into_iter();
    files.map(|file| (file.name.clone(), fs.contents(&Path::new(DIR).join(file.name)))).collect()
}

#[test]
fn staged_chunks_are_invisible_until_they_are_committed_and_yield_to_the_log() {
    let (source_fs, target_fs) = (SimFs::new(1), SimFs::new(2));
    let (source, target) = (filled(&open(&source_fs), 30), filled(&open(&target_fs), 10));
    stage_all(&source, &target);
    assert_eq!(from(&target, OffsetSpec::First), (0..30).collect::<Vec<_>>());
    append(&target, 3, 1010);
    assert_eq!((target.staged_end(), target.status().next_offset), (33, 33));
    stage_all(&source, &target);
    target.commit_staged(source.state()).expect("the disk works");
    assert_eq!(from(&target, OffsetSpec::First), (0..90).collect::<Vec<_>>());
    assert_eq!(contents(&target_fs), contents(&source_fs));
}

#[test]
fn no_sync_succeeds_after_a_failed_one() {
    for is_early in [false, true] {
        let fs = SimFs::new(1);
        let streams = open(&fs);
        let stream = streams.of(7);
        stream.configure(Settings { segment_bytes: 1, ..Settings::default() });
        (0..50).for_each(|time| append(&stream, 1, time));
        fs.fail_after(SimFault::Sync, 0);
        assert!(if is_early { streams.close_excess_files().is_err() } else { streams.sync([7]).is_err() });
        assert!(streams.sync([7]).is_err());
    }
}

#[test]
fn a_received_segment_has_a_durable_name() {
    for seed in 0..20 {
        let fs = SimFs::new(seed);
        let streams = open(&fs);
        let mut segment = streams.receive(7, 1, 0).expect("the disk works");
        segment.write(b"WMQSTRM1").expect("there is space");
        segment.finish().expect("the disk works");
        fs.lose_power();
        assert_eq!(segment_paths(&fs).len(), 1, "seed {seed}");
    }
}

#[test]
fn staging_resumes_at_its_checkpoint_after_a_power_failure_at_any_point() {
    let source_fs = SimFs::new(1);
    let source = filled(&open(&source_fs), 30);
    for seed in 0..200 {
        let (fs, own_chunks) = (SimFs::new(seed), [0, 10][seed as usize % 2]);
        let streams = open(&fs);
        fs.sync_dir(Path::new("data")).expect("the disk works");
        let target = filled(&streams, own_chunks);
        let (state, mut checkpoint) = (target.state(), 0);
        fs.lose_power_after(seed / 2);
        while checkpoint < 90 && stage_next(&source, &target).is_ok() && streams.sync([7]).is_ok() {
            checkpoint = target.staged_end();
        }
        fs.lose_power();

        let streams = open(&fs);
        streams.restore_with_staged(7, state.clone(), checkpoint).expect("the disk works");
        let target = streams.of(7);
        assert_eq!(target.staged_end(), checkpoint.max(state.next_offset), "seed {seed}");
        assert_eq!(from(&target, OffsetSpec::First), (0..state.next_offset).collect::<Vec<_>>(), "seed {seed}");
        stage_all(&source, &target);
        target.commit_staged(source.state()).expect("the disk works");
        assert_eq!(contents(&fs), contents(&source_fs), "seed {seed}");
    }
}

#[test]
fn the_last_staged_chunk_matches_only_a_replica_with_the_same_history() {
    let (source, target) = (filled(&open(&SimFs::new(1)), 30), filled(&open(&SimFs::new(2)), 10));
    let other = open(&SimFs::new(3)).of(7);
    (0..30).for_each(|chunk| append(&other, 3, 2000 + chunk));
    stage_all(&source, &target);
    assert_eq!(target.last_staged_chunk(30).expect("the disk works"), None);
    for (end, first_offset) in [(31, 30), (60, 57), (1000, 87)] {
        let last = target.last_staged_chunk(end).expect("the disk works").expect("the chunk is staged");
        assert_eq!(last.first_offset, first_offset);
        assert!(source.supply(first_offset).expect("the disk works").starts_with(&last));
        assert!(!other.supply(first_offset).expect("the disk works").starts_with(&last));
    }
}

#[test]
fn staging_skips_what_retention_has_deleted_and_what_no_replica_can_supply() {
    let (source_fs, target_fs) = (SimFs::new(1), SimFs::new(2));
    let (source, target) = (filled(&open(&source_fs), 30), filled(&open(&target_fs), 2));
    source.configure(Settings { max_bytes: Some(1500), ..small_segments() });
    source.retain_as_of(0, u64::MAX).expect("the disk works");
    let first = source.status().first_offset;
    assert!(first > 6 && source_fs.damage(&source.path_of(first).expect("it is retained"), 70, 1));
    stage_all(&source, &target);
    target.commit_staged(source.state()).expect("the disk works");
    assert_eq!(from(&target, OffsetSpec::First), (first + 3..90).collect::<Vec<_>>());
}

#[test]
fn a_scrub_finds_every_flipped_bit_truncation_and_missing_file_and_the_repair_restores_the_bytes() {
    let (source_fs, fs) = (SimFs::new(1), SimFs::new(2));
    let (source, target) = (filled(&open(&source_fs), 7), filled(&open(&fs), 7));
    let scrub_and_repair = || {
        let (mut scrub, mut findings) = (target.scrub(), Vec::new());
        while scrub.step(&mut findings).expect("the disk works").is_some() {}
        for finding in &findings {
            if let Finding::Corrupt(_, offset) = *finding {
                let defect = target.find_defect(offset).expect("the disk works").expect("the scrub found it");
                let chunks = source.intact_chunks(defect.offset).expect("the disk works");
                assert_eq!(target.patch(defect, &chunks).expect("the disk works"), Patched::Completely);
            }
        }
        findings.len()
    };
    assert_eq!(scrub_and_repair(), 0);
    let intact = contents(&source_fs);
    for (name, bytes) in &intact {
        let (path, length) = (Path::new(DIR).join(name), bytes.as_ref().map_or(0, Vec::len) as u64);
        for fault in 0..=2 * length {
            match fault.checked_sub(length) {
                None => assert!(fs.damage(&path, fault, 4)),
                Some(size) if size < length => fs.open(&path).and_then(|file| file.truncate(size)).expect("it exists"),
                Some(_) => fs.remove(&path).expect("it exists"),
            }
            assert!(scrub_and_repair() > 0, "{name}, fault {fault}");
            assert!(contents(&fs) == intact, "{name}, fault {fault}");
        }
    }
}

#[test]
fn a_segment_with_a_bad_block_is_replaced_and_repaired() {
    let source = replica(&SimFs::new(2), 1 << 20);
    append(&source.of(7), 10, 6);
    // The third position is in the last block, which hides the end of the stream.
    for (position, restarts) in [(0, false), (5000, false), (9000, true)] {
        let fs = SimFs::new(1);
        let mut streams = replica(&fs, 1 << 20);
        fs.add_bad_block(&segment_paths(&fs)[0], position);
        if restarts {
            let state = streams.of(7).state();
            assert!(open(&fs).restore(7, state.clone()).is_err(), "a single node must not truncate the stream");
            streams = open(&fs);
            streams.set_may_discard_bad_blocks(true);
            streams.restore(7, state).expect("the end is discarded");
        }
        append(&streams.of(7), 10, 6);
        assert!(read_with_repairs(&streams, &source).into_iter().eq(0..610), "{position}, restart: {restarts}");
        assert!(from(&restart(&fs, &streams).of(7), OffsetSpec::First).into_iter().eq(0..610));
    }
}

#[test]
fn a_segment_that_is_replaced_at_startup_is_recoverable_after_a_transient_read_error() {
    let fs = SimFs::new(1);
    let state = replica(&fs, 1 << 20).of(7).state();
    let path = segment_paths(&fs).remove(0);
    // This position is in the last block, which hides the end of the stream.
    fs.add_bad_block(&path, 9000);
    let streams = open(&fs);
    streams.set_may_discard_bad_blocks(true);
    streams.restore(7, state).expect("the segment is replaced");
    append(&streams.of(7), 10, 6);
    let streams = restart(&fs, &streams);

    // The manual's procedure: write the quarantined file over the start of the segment.
    fs.clear_faults();
    let original = fs.read(&path.with_extension("damaged")).expect("the original is quarantined");
    fs.open(&path).and_then(|file| file.write_at(&[IoSlice::new(&original)], 0)).expect("the disk works");
    assert!(from(&restart(&fs, &streams).of(7), OffsetSpec::First).into_iter().eq(0..610));
}

#[test]
fn a_segment_with_an_unreadable_end_is_sealed_until_its_copy_fits() {
    // The last block contains the header of the small chunk, and only the end of the large one.
    for messages in [10, 1000] {
        let (fs, source) = (SimFs::new(1), replica(&SimFs::new(2), 1 << 20));
        let stream = replica(&fs, 1 << 20).of(7);
        append(&stream, messages, 6);
        append(&source.of(7), messages, 6);
        fs.add_bad_block(&segment_paths(&fs)[0], stream.status().bytes - 1);
        let streams = open(&fs);
        streams.set_may_discard_bad_blocks(true);
        streams.set_alarm_threshold(fs.free_bytes(Path::new(DIR)).expect("the disk works"));
        streams.restore(7, stream.state()).expect("the node starts without a copy");
        let stream = streams.of(7);
        append(&stream, 10, 7);
        assert_eq!(stream.status().segments, 2, "the stream continues in a new segment");

        let defect = stream.find_defect(600).expect("the disk works").expect("the chunk is unreadable");
        let chunks = source.of(7).intact_chunks(defect.offset).expect("the disk works");
        assert!(stream.missing_space(defect) > 0);
        assert!(stream.patch(defect, &chunks).is_err_and(|error| error.kind() == std::io::ErrorKind::StorageFull));

        streams.set_alarm_threshold(0);
        assert!(read_with_repairs(&streams, &source).into_iter().eq(0..610 + messages), "{messages}");
    }
}

#[test]
fn a_catch_up_reuses_a_segment_with_an_unreadable_end_without_a_copy() {
    // The last block contains the header of the small chunk, and only the end of the large one.
    for messages in [10, 1000] {
        let (fs, source) = (SimFs::new(1), replica(&SimFs::new(2), 1 << 20));
        let (stream, original) = (replica(&fs, 1 << 20).of(7), source.of(7));
        append(&stream, messages, 6);
        append(&original, messages, 6);
        let (path, State { generation, next_offset, .. }) = (segment_paths(&fs).remove(0), stream.state());
        fs.add_bad_block(&path, stream.status().bytes - 1);
        let streams = open(&fs);
        streams.set_may_discard_bad_blocks(true);
        streams.set_alarm_threshold(fs.free_bytes(Path::new(DIR)).expect("the disk works"));
        // A node that rejoins has a checkpoint and no snapshot.
        let empty = State { generation, ..State::default() };
        streams.restore_with_staged(7, empty, next_offset).expect("the node starts without a copy");
        streams.set_may_discard_bad_blocks(false);
        let stream = streams.of(7);
        while stream.staged_end() < next_offset {
            let chunks = original.intact_chunks(stream.staged_end()).expect("the disk works");
            assert!(stream.stage(&chunks, false, next_offset).expect("the disk works"));
        }
        stream.commit_staged(original.state()).expect("the catch-up needs no copy");
        assert!(fs.open(&path.with_extension("damaged")).is_err(), "nothing is quarantined");

        streams.set_alarm_threshold(0);
        assert!(read_with_repairs(&streams, &source).into_iter().eq(0..next_offset), "{messages}");
    }
}

#[test]
fn a_lost_header_does_not_prevent_the_repair_of_later_chunks() {
    let disks = [1, 2].map(SimFs::new);
    let [streams, source] = disks.each_ref().map(|fs| replica(fs, 1 << 20));
    // No replica has the header of the first chunk.
    disks.iter().for_each(|fs| flip(fs, &segment_paths(fs)[0], 30));
    corrupt(&disks[0], 305);
    assert!(read_with_repairs(&streams, &source).into_iter().eq(10..600));
}

#[test]
fn a_stream_is_not_continued_in_a_bad_block() {
    let (fs, source) = (SimFs::new(1), replica(&SimFs::new(2), 1 << 20));
    let stream = replica(&fs, 1 << 20).of(7);
    // The header of this chunk is readable, and its end is not.
    append(&stream, 1000, 6);
    append(&source.of(7), 1000, 6);
    fs.add_bad_block(&segment_paths(&fs)[0], stream.status().bytes - 1);
    assert!(open(&fs).restore(7, stream.state()).is_err(), "the next append would fail");
    let streams = open(&fs);
    streams.set_may_discard_bad_blocks(true);
    streams.restore(7, stream.state()).expect("the segment is replaced");
    assert!(read_with_repairs(&streams, &source).into_iter().eq(0..1600));
}

#[test]
fn a_catch_up_keeps_the_chunks_in_bad_blocks() {
    // The last block contains the header of the small chunk, and only the end of the large one.
    for (messages, is_committed) in [(10, true), (1000, true), (10, false)] {
        let (fs, source) = (SimFs::new(1), replica(&SimFs::new(2), 1 << 20).of(7));
        // Some of the discarded chunks stay in the bad block, and readers must ignore them after the restart.
        let count = if is_committed { 1 } else { 30 };
        (0..count).for_each(|_| append(&source, messages, 6));
        let streams = replica(&fs, 1 << 20);
        let stream = streams.of(7);
        let chunks = source.intact_chunks(600).expect("the disk works");
        assert!(stream.stage(&chunks, false, 600 + count * messages).expect("there is space"));
        let kept = if is_committed { &source } else { &stream };
        let (state, bytes) = (kept.state(), kept.status().bytes);
        for position in [0, bytes - 1] {
            fs.add_bad_block(&segment_paths(&fs)[0], position);
        }
        let end = state.next_offset + 10;
        let ended = if is_committed { stream.commit_staged(state) } else { stream.discard_staged() };
        ended.expect("the end of the stream is known");
        append(&stream, 10, 7);
        assert_eq!(stream.status().segments, 2, "the stream continues in a new segment");

        fs.clear_faults();
        let empty_peer = open(&SimFs::new(3));
        assert!(read_with_repairs(&streams, &empty_peer).into_iter().eq(0..end), "{messages}, {is_committed}");
        assert!(from(&restart(&fs, &streams).of(7), OffsetSpec::First).into_iter().eq(0..end));
    }
}

#[test]
fn a_bad_block_without_another_copy_is_neither_skipped_nor_reported_as_lost() {
    let fs = SimFs::new(1);
    let stream = replica(&fs, 1 << 20).of(7);
    fs.add_bad_block(&segment_paths(&fs)[0], 0);
    let mut reader = stream.reader(OffsetSpec::First, None).expect("no file is read");
    (0..2).for_each(|_| assert!(matches!(reader.next_chunk(), Err(ReadError::Io(_)))));
    assert!(stream.resolve(OffsetSpec::Timestamp(5)).is_err());
    assert!(stream.supply(0).is_err(), "a read error does not mean that the replica lacks the chunk");
    fs.clear_faults();
    assert!(read_all(&mut reader).into_iter().eq(0..600));
}

#[test]
fn only_retention_is_reported_as_retention_to_other_replicas() {
    let fs = SimFs::new(1);
    let streams = restart(&fs, &replica(&fs, 2000));
    let (stream, state) = (streams.of(7), streams.of(7).state());
    stream.configure(Settings { segment_bytes: 2000, max_bytes: Some(8000), ..Settings::default() });
    assert!(stream.retain_as_of(0, u64::MAX).expect("the disk works") > 0);
    let (first, oldest) = (stream.status().first_offset, segment_paths(&fs).remove(0));
    fs.kill_process();
    [oldest.with_extension("index"), oldest].iter().for_each(|path| fs.remove(path).expect("it exists"));

    // The second start must still know of the loss.
    for _ in 0..2 {
        let streams = open(&fs);
        streams.detect_lost_start(7, state.generation, state.next_offset);
        streams.restore_with_staged(7, state.clone(), 0).expect("the disk works");
        assert_eq!(streams.of(7).supply(0).expect("the disk works"), Supply::Expired(first));
        assert!(matches!(streams.of(7).supply(first), Ok(Supply::Corrupt(_))));
    }
}

#[test]
fn a_catch_up_continues_after_expired_segments_are_deleted() {
    let source = replica(&SimFs::new(2), 2000).of(7);
    (0..60).for_each(|_| append(&source, 10, 6));
    let stage_up_to = |stream: &Stream, end| {
        while stream.staged_end() < end {
            let Ok(Supply::Chunks { bytes, starts_segment }) = source.supply(stream.staged_end()) else { panic!() };
            stream.stage(&bytes, starts_segment, end).expect("there is space");
        }
    };
    for (staged_end, first) in [(600, 300), (600, 600), (900, 300), (900, 750), (900, 900)] {
        let fs = SimFs::new(1);
        let streams = replica(&fs, 2000);
        let stream = streams.of(7);
        stage_up_to(&stream, staged_end);
        stream.expire_before(first);
        stage_up_to(&stream, 1200);
        stream.commit_staged(source.state()).expect("the disk works");
        let offsets = from(&restart(&fs, &streams).of(7), OffsetSpec::First);
        assert!((first - 100..=first).contains(&offsets[0]), "{staged_end}, {first}: starts at {}", offsets[0]);
        assert!(offsets.iter().copied().eq(offsets[0]..1200));
    }
}

#[test]
fn a_start_that_a_catch_up_has_deleted_is_repaired() {
    let source = replica(&SimFs::new(2), 2000).of(7);
    for first in [300, 600] {
        let streams = replica(&SimFs::new(1), 2000);
        let stream = streams.of(7);
        assert!(!stream.repair_start_from(0));
        stream.expire_before(first);
        assert!(stream.repair_start_from(0) && stream.has_lost_start(0));
        let mut defect = stream.find_defect(0).expect("the disk works").expect("the start is missing");
        let chunks = |offset| source.intact_chunks(offset).expect("the disk works");
        while let Patched::UpTo(rest) = stream.patch(defect, &chunks(defect.offset)).expect("the disk works") {
            defect = rest;
        }
        assert!(from(&stream, OffsetSpec::First).into_iter().eq(0..600));
    }
}
