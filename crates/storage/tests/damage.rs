//! Damaged files of every kind. Each must end in one of three ways: everything is there; the unproven last frame is cut
//! off and its bytes are counted; or the store refuses to open and names the file and the offset.

mod common;

use std::{
    fs,
    io::IoSlice,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use common::{Events, Model, append, small_options, submission};
use warrenmq_storage::{
    Damage, DiskFs, FileKind, FileNumber, FileSystem, GroupId, Index, Interval, LogOptions, NewMessage, Operation,
    QueueKey, SimFault, SimFs, StorageError, Store, StoreOptions, StoreRecovered, Survivor, Term, Writer,
    log::frame::FrameHeader,
};

const GROUP: GroupId = GroupId(1);

/// A data directory taken apart.
#[derive(Clone)]
struct Files(Vec<(PathBuf, Vec<u8>)>);

fn options() -> StoreOptions {
    StoreOptions { log: small_options(), ..StoreOptions::default() }
}

fn open(fs: Arc<dyn FileSystem>, dir: &Path) -> Result<(Store, Writer, StoreRecovered), StorageError> {
    Store::open(fs, dir, options(), Events::new())
}

/// A store with two full log files and a begun one, a segment, and two snapshots; `idle`: the writer had time to prove its
/// last frame.
fn make(idle: bool) -> (Files, Model) {
    let dir = tempfile::tempdir().unwrap();
    let events = Events::new();
    let (store, mut writer, _) = Store::open(Arc::new(DiskFs), dir.path(), options(), events.clone()).unwrap();
    let mut survivors = Vec::new();
    let mut model = Model::default();
    for index in 1..=50u64 {
        let payload = Bytes::from(vec![index as u8; 100 + (index as usize * 37) % 2500]);
        let operations = vec![append(index, 1, payload), Operation::HardState(index.to_le_bytes().to_vec().into())];
        operations.iter().for_each(|operation| model.apply(operation));
        store.log.submit(submission(GROUP.0, index, operations));
        writer.turn();
    }
    for event in events.take() {
        let common::Event::Written { placed, .. } = event else { panic!("{event:?}") };
        let all = placed.into_iter().map(|(index, location)| Survivor {
            queue: QueueKey(index.0 % 3),
            sequence: index.0,
            location,
            head: None,
            starts_run: false,
        });
        survivors.extend(all);
    }
    store.segments.copy_out(&store.log, GROUP, survivors).unwrap();
    store.snapshots.store("meta", &[Bytes::from_static(b"older state")]).unwrap();
    store.snapshots.store("meta", &[Bytes::from_static(b"newer state")]).unwrap();
    if idle {
        writer.idle();
    }
    assert_eq!(store.log.usage().files, 3);
    drop((store, writer));
    (Files::read(dir.path()), model)
}

impl Files {
    fn read(dir: &Path) -> Files {
        let mut files = Vec::new();
        for inner in ["", "log", "segments", "snapshots"] {
            for entry in fs::read_dir(dir.join(inner)).unwrap() {
                let path = entry.unwrap().path();
                if path.is_file() {
                    let bytes = fs::read(&path).unwrap();
                    files.push((path.strip_prefix(dir).unwrap().to_path_buf(), bytes));
                }
            }
        }
        files.sort();
        Files(files)
    }

    fn write_to(&self, fs: &dyn FileSystem, dir: &Path) {
        for (path, bytes) in &self.0 {
            fs.create_dir(dir.join(path).parent().unwrap()).unwrap();
            let file = fs.create(&dir.join(path)).unwrap();
            file.write_at(&[IoSlice::new(bytes)], 0).unwrap();
        }
    }

    fn change(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) -> Files {
        let mut files = self.clone();
        change(&mut files.0.iter_mut().find(|(known, _)| known == path).unwrap().1);
        files
    }

    fn without(&self, path: &Path) -> Files {
        Files(self.0.iter().filter(|(known, _)| known != path).cloned().collect())
    }

    fn get(&self, path: &Path) -> &[u8] {
        &self.0.iter().find(|(known, _)| known == path).unwrap().1
    }

    fn in_dir(&self, dir: &str, extension: &str) -> Vec<PathBuf> {
        let inside = self.0.iter().filter(|(path, _)| {
            path.parent() == Some(Path::new(dir)) && path.extension().is_some_and(|found| found == extension)
        });
        inside.map(|(path, _)| path.clone()).collect()
    }

    fn logs(&self) -> Vec<PathBuf> {
        self.in_dir("log", "log")
    }

    /// Opens a copy on a real disk.
    fn open_on_disk(&self) -> (tempfile::TempDir, Result<(Store, Writer, StoreRecovered), StorageError>) {
        let dir = tempfile::tempdir().unwrap();
        self.write_to(&DiskFs, dir.path());
        let opened = open(Arc::new(DiskFs), dir.path());
        (dir, opened)
    }

    /// Opens a copy in memory, for cases by the thousand.
    fn open_in_memory(&self) -> Result<(Store, Writer, StoreRecovered), StorageError> {
        let fs = SimFs::new(1);
        self.write_to(&fs, Path::new("data"));
        open(Arc::new(fs), Path::new("data"))
    }
}

/// The frames of a log file: offset and length.
fn frames(bytes: &[u8]) -> Vec<(usize, usize)> {
    let mut frames = Vec::new();
    let mut at = 4096;
    while let Ok(header) = FrameHeader::decode(&bytes[at..]) {
        frames.push((at, header.frame_length() as usize));
        at += header.frame_length() as usize;
    }
    frames
}

fn damage(error: StorageError) -> Damage {
    let StorageError::Damaged(damage) = error else { panic!("{error}") };
    Damage::clone(&damage)
}

/// All of the model, or all but the last entries.
fn assert_prefix(found: &Model, model: &Model, missing: usize) {
    assert_eq!(found.entries.len() + missing, model.entries.len());
    assert!(found.entries.iter().eq(model.entries.iter().take(found.entries.len())));
}

fn check_flip(
    files: &Files,
    model: &Model,
    path: &Path,
    at: usize,
    opened: Result<(Store, Writer, StoreRecovered), StorageError>,
) {
    let bytes = files.get(path);
    let newest = files.logs().last().unwrap() == path;
    let inside = frames(bytes);
    let frame = inside.iter().find(|(start, length)| (*start..start + length).contains(&at));
    match opened {
        Err(error) => {
            let damage = damage(error);
            assert!(damage.file.ends_with(path), "byte {at} of {path:?}: {damage}");
            let expected = if at < 4096 { 0 } else { frame.unwrap().0 };
            assert_eq!(damage.offset, expected as u64, "byte {at} of {path:?}: {damage}");
        }
        Ok((store, _, recovered)) => {
            let found = Model::read(&store.log, GROUP).unwrap();
            match recovered.log.torn {
                None => assert!(found == *model, "byte {at} of {path:?}: loss without a word"),
                Some(torn) => {
                    assert!(newest, "only the newest file can have a torn tail");
                    // What the last turn wrote, perhaps in two frames, is proven by nothing.
                    let synced = inside.iter().map(|&(start, _)| FrameHeader::decode(&bytes[start..]).unwrap().synced);
                    let end = inside.last().map(|(start, length)| start + length).unwrap();
                    let expected = frame.map_or(end, |(start, _)| *start);
                    assert_eq!(torn.offset, expected as u64, "byte {at} of {path:?}");
                    assert!(expected >= synced.max().unwrap() as usize, "byte {at} of {path:?}: this was proven");
                    if at < end {
                        let dropped = end - expected;
                        assert!(
                            (dropped.saturating_sub(40)..=dropped).contains(&(torn.dropped_bytes as usize)),
                            "{torn}"
                        );
                    }
                    assert_prefix(&found, model, usize::from(found != *model));
                }
            }
        }
    }
}

#[test]
fn every_flipped_bit_in_the_log_is_found_and_named_or_harmless() {
    for idle in [false, true] {
        let (files, model) = make(idle);
        for path in files.logs() {
            let length = files.get(&path).len();
            for at in (0..length).step_by(41) {
                let changed = files.change(&path, |bytes| bytes[at] ^= 1 << (at % 8));
                check_flip(&files, &model, &path, at, changed.open_in_memory());
            }
            for at in (0..length).step_by(2003) {
                let changed = files.change(&path, |bytes| bytes[at] ^= 0x80);
                let (_dir, opened) = changed.open_on_disk();
                check_flip(&files, &model, &path, at, opened);
            }
        }
    }
}

#[test]
fn an_idle_moment_makes_damage_to_the_last_frame_known() {
    let newest = |files: &Files| files.logs().last().unwrap().clone();
    let last_entry = |files: &Files, nth: usize| *frames(files.get(&newest(files))).iter().rev().nth(nth).unwrap();
    let (files, model) = make(false);
    let (start, length) = last_entry(&files, 0);
    let (_dir, opened) = files.change(&newest(&files), |bytes| bytes[start + length / 2] ^= 1).open_on_disk();
    let (store, _, recovered) = opened.unwrap();
    assert_eq!(recovered.log.torn.unwrap().offset, start as u64, "nothing proves that the last frame was synced");
    assert_prefix(&Model::read(&store.log, GROUP).unwrap(), &model, 1);

    let (files, _) = make(true);
    let (start, length) = last_entry(&files, 1);
    let (_dir, opened) = files.change(&newest(&files), |bytes| bytes[start + length / 2] ^= 1).open_on_disk();
    assert_eq!(damage(opened.err().unwrap()).offset, start as u64);
}

#[test]
fn zeroed_sectors_are_found_and_named_or_harmless() {
    let (files, model) = make(true);
    for path in files.logs() {
        for sector in 0..files.get(&path).len() / 512 {
            let changed = files.change(&path, |bytes| bytes[sector * 512..][..512].fill(0));
            if changed.get(&path) == files.get(&path) {
                continue;
            }
            match changed.open_in_memory() {
                Ok((store, _, recovered)) => {
                    // What may go unnoticed is the seal of a file. The empty frame at the end can prove nothing when it is
                    // in the same sector as the end of the frame before it.
                    let (proof, _) = *frames(files.get(&path)).last().unwrap();
                    let torn = sector == proof / 512 && recovered.log.torn.is_some();
                    let found = Model::read(&store.log, GROUP).unwrap();
                    assert!(found == model || torn, "sector {sector} of {path:?}: {recovered:?}");
                    assert_prefix(&found, &model, usize::from(found != model));
                }
                Err(error) => assert!(damage(error).file.ends_with(&path), "sector {sector} of {path:?}"),
            }
        }
    }
}

#[test]
fn a_cut_newest_file_keeps_every_whole_frame_and_counts_the_rest() {
    let (files, model) = make(false);
    let newest = files.logs().last().unwrap().clone();
    let bytes = files.get(&newest);
    let inside = frames(bytes);
    let end = inside.last().map(|(start, length)| start + length).unwrap();
    let cuts = [1, 7, 4096].map(|cut| bytes.len() - cut);
    for size in cuts.into_iter().chain((4096..=end).rev().step_by(119)) {
        let (_dir, opened) = files.change(&newest, |bytes| bytes.truncate(size)).open_on_disk();
        let (store, mut writer, recovered) = opened.unwrap();
        let whole = inside.iter().take_while(|(start, length)| start + length <= size).count();
        let missing = (inside.len() - whole).min(model.entries.len());
        let torn_at = inside.get(whole).map_or(end, |(start, _)| *start);
        match recovered.log.torn {
            Some(torn) => {
                assert_eq!(torn.offset, torn_at as u64, "cut to {size}");
                let dropped = (size - torn_at) as u64;
                // Zeros at its end do not count: that is how an unwritten rest looks.
                assert!((dropped.saturating_sub(40)..=dropped).contains(&torn.dropped_bytes), "cut to {size}: {torn}");
            }
            None => assert!(size <= torn_at || size >= end, "cut to {size}"),
        }
        let found = Model::read(&store.log, GROUP).unwrap();
        assert!(found.entries.iter().eq(model.entries.iter().take(found.entries.len())));
        assert!(found.entries.len() + missing >= model.entries.len(), "cut to {size}");
        // And the log goes on from there.
        let next = found.last().next().0;
        store.log.submit(submission(GROUP.0, 1, vec![append(next, 2, vec![9; 500])]));
        writer.turn();
        assert_eq!(store.log.status(GROUP).unwrap().last, Index(next));
    }
}

#[test]
fn a_cut_or_missing_older_file_is_damage() {
    let (files, _) = make(false);
    let logs = files.logs();
    for path in &logs[..logs.len() - 1] {
        let (start, length) = *frames(files.get(path)).iter().rev().nth(1).unwrap();
        let (_dir, opened) = files.change(path, |bytes| bytes.truncate(start + length - 1)).open_on_disk();
        let found = damage(opened.err().unwrap());
        assert!(found.file.ends_with(path) && found.offset == start as u64, "{found}");
        let (_dir, opened) = files.without(path).open_on_disk();
        assert!(damage(opened.err().unwrap()).file.ends_with(path));
    }
    let newest = logs.last().unwrap();
    let (_dir, opened) = files.without(newest).open_on_disk();
    let found = damage(opened.err().unwrap());
    assert!(found.file.ends_with(newest), "the file before says that it existed: {found}");
}

#[test]
fn garbage_behind_any_file_is_ignored() {
    let (files, model) = make(false);
    let paths: Vec<PathBuf> =
        files.0.iter().map(|(path, _)| path.clone()).filter(|path| !path.ends_with("lock")).collect();
    for path in paths {
        for random in [false, true] {
            let garbage = (0..4096u32).map(|at| if random { (at.wrapping_mul(2_654_435_761) >> 13) as u8 } else { 0 });
            let (_dir, opened) = files.change(&path, |bytes| bytes.extend(garbage)).open_on_disk();
            let (store, _, _) = opened.unwrap_or_else(|error| panic!("{path:?}: {error}"));
            assert!(Model::read(&store.log, GROUP).unwrap() == model, "behind {path:?}");
            assert_eq!(store.snapshots.load("meta").unwrap().unwrap().contents, "newer state");
            assert_segments(&store, &model);
        }
    }
}

fn assert_segments(store: &Store, model: &Model) {
    let mut count = 0;
    for queue in 0..3 {
        for message in store.segments.read_queue(GROUP, QueueKey(queue), 0, u64::MAX).unwrap() {
            assert_eq!(message.body, *model.entries[message.sequence as usize - 1].payload());
            count += 1;
        }
    }
    assert_eq!(count, model.entries.len());
}

#[test]
fn a_segment_cut_in_its_index_is_whole_and_one_cut_in_its_messages_is_damaged() {
    let (files, model) = make(false);
    let path = files.in_dir("segments", "segment").pop().unwrap();
    for cut in [1, 7] {
        let (_dir, opened) = files.change(&path, |bytes| bytes.truncate(bytes.len() - cut)).open_on_disk();
        let (store, _, recovered) = opened.unwrap();
        assert_eq!(recovered.segments.rebuilt.len(), 1);
        assert_segments(&store, &model);
    }
    let changed = files.change(&path, |bytes| bytes.truncate(bytes.len() - 4096));
    let (dir, opened) = changed.open_on_disk();
    let found = damage(opened.err().unwrap());
    assert!(found.file.ends_with(&path) && found.lost.contains("messages"), "{found}");
    // Accepted, the messages before the cut are served.
    let (store, _, recovered) =
        Store::open(Arc::new(DiskFs), dir.path(), options().accept_damage(), Events::new()).unwrap();
    assert_eq!(recovered.segments.damage, [found]);
    let all = [Interval { first: 0, last: u64::MAX }];
    store.segments.recount(GROUP, &mut |_| all.to_vec()).unwrap();
    assert!(store.segments.usage().1 > 20);
}

#[test]
fn a_corrupt_length_in_a_segment_costs_one_message() {
    let (files, model) = make(false);
    let path = files.in_dir("segments", "segment").pop().unwrap();
    // The first record follows the header, and starts with its length.
    for byte in 64..68 {
        let (store, _, _) = files.change(&path, |bytes| bytes[byte] ^= 4).open_in_memory().unwrap();
        let read = |queue| store.segments.read_queue(GROUP, QueueKey(queue), 0, u64::MAX).unwrap().len();
        assert_eq!((0..3).map(read).sum::<usize>(), model.entries.len() - 1, "byte {byte}");
    }
}

#[test]
fn a_flipped_bit_in_a_segment_never_reaches_a_reader() {
    let (files, model) = make(false);
    let path = files.in_dir("segments", "segment").pop().unwrap();
    for at in (0..files.get(&path).len()).step_by(61) {
        let opened = files.change(&path, |bytes| bytes[at] ^= 4).open_in_memory();
        let Ok((store, _, _)) = opened else {
            assert!(at < 64, "only the header is needed to open a segment");
            continue;
        };
        for queue in 0..3 {
            match store.segments.read_queue(GROUP, QueueKey(queue), 0, u64::MAX) {
                Ok(messages) => {
                    for message in messages {
                        assert_eq!(message.body, *model.entries[message.sequence as usize - 1].payload(), "byte {at}");
                    }
                }
                Err(error) => assert!(damage(error).file.ends_with(&path)),
            }
        }
    }
}

/// The entries of the model that the log, which ended there, does not have any more. All others are as they were.
fn lost_entries(store: &Store, model: &Model, end: Index) -> Vec<u64> {
    let (mut lost, mut next) = (Vec::new(), Index(1));
    while next <= end {
        let entries = store.log.entries(GROUP, next, 5000).unwrap();
        assert!(!entries.is_empty(), "{next} of {end}");
        for entry in entries.into_iter().take_while(|entry| entry.index <= end) {
            assert_eq!(entry.index, next);
            next = next.next();
            if entry.lost.is_some() {
                assert_eq!(entry.payload, "");
                lost.push(entry.index.0);
            } else {
                assert_eq!(entry.payload, *model.entries[entry.index.0 as usize - 1].payload());
                assert_eq!(store.log.read(entry.location).unwrap(), entry.payload);
            }
        }
    }
    lost.extend(end.0 + 1..=model.last().0);
    lost
}

/// Accepts the damage of a data directory, and looks at it then, after more was written, and at the next start, which accepts nothing. Returns which
/// entries are lost, and the files of the log.
fn accept(files: &Files, model: &Model, what: &str) -> (Vec<u64>, Vec<String>) {
    let (fs, dir) = (SimFs::new(1), Path::new("data"));
    files.write_to(&fs, dir);
    let refused = open(Arc::new(fs.clone()), dir).map(drop);
    assert!(refused.is_err(), "{what}: nothing to accept");
    let accepted = Store::open(Arc::new(fs.clone()), dir, options().accept_damage(), Events::new());
    let (store, mut writer, recovered) = accepted.unwrap_or_else(|error| panic!("{what}: {error}"));
    assert!(!recovered.log.damage.is_empty(), "{what}");
    let end = store.log.status(GROUP).unwrap().last;
    let lost = lost_entries(&store, model, end);
    store.log.submit(submission(GROUP.0, 1, vec![append(end.next().0, 9, "new")]));
    writer.turn();
    drop((store, writer));
    let opened = open(Arc::new(fs.clone()), dir);
    let (store, _, recovered) = opened.unwrap_or_else(|error| panic!("{what}, at the next start: {error}"));
    assert!(recovered.log.damage.is_empty());
    assert_eq!(lost_entries(&store, model, end), lost, "{what}, at the next start");
    assert_eq!(store.log.entries(GROUP, end.next(), 100).unwrap()[0].payload, "new", "{what}");
    let listed = fs.list(&dir.join("log")).unwrap().into_iter().map(|file| file.name);
    (lost, listed.filter(|name| name.contains(".log")).collect())
}

/// One flipped bit cost half of all messages: all that came later.
#[test]
fn a_flipped_bit_costs_the_frame_that_it_is_in_and_no_other() {
    let (files, model) = make(true);
    for path in files.logs() {
        let bytes = files.get(&path);
        let inside = frames(bytes);
        let payload_bytes = |at: usize| FrameHeader::decode(&bytes[at..]).unwrap().payload_length;
        for at in (0..inside.last().unwrap().0).step_by(149) {
            let changed = files.change(&path, |bytes| bytes[at] ^= 1 << (at % 8));
            if changed.open_in_memory().is_ok() {
                continue;
            }
            let frame = inside.iter().find(|(start, length)| (*start..start + length).contains(&at));
            let expected = usize::from(frame.is_some_and(|&(start, _)| payload_bytes(start) > 0));
            let (lost, _) = accept(&changed, &model, &format!("byte {at} of {path:?}"));
            assert_eq!(lost.len(), expected, "byte {at} of {path:?}: {lost:?}");
        }
    }
}

#[test]
fn zeroed_blocks_cost_the_frames_that_they_touch() {
    let (files, model) = make(true);
    for path in files.logs() {
        let inside = frames(files.get(&path));
        for block in 0..files.get(&path).len() / 4096 {
            let range = block * 4096..(block + 1) * 4096;
            let changed = files.change(&path, |bytes| bytes[range.clone()].fill(0));
            if changed.open_in_memory().is_ok() {
                continue;
            }
            let touched = inside.iter().filter(|(start, length)| *start < range.end && range.start < start + length);
            let (lost, _) = accept(&changed, &model, &format!("block {block} of {path:?}"));
            assert!(lost.len() <= touched.count(), "block {block} of {path:?}: {lost:?}");
        }
    }
}

/// A missing file cost everything, though the others were there.
#[test]
fn a_missing_file_costs_what_was_in_it() {
    let (files, model) = make(true);
    let logs = files.logs();
    let mut all_lost = Vec::new();
    for path in &logs {
        let (lost, listed) = accept(&files.without(path), &model, &format!("without {path:?}"));
        let kept = logs.iter().filter(|other| *other != path);
        for file in kept {
            assert!(listed.iter().any(|name| file.ends_with(name)), "{file:?} is kept: {listed:?}");
        }
        assert!(!listed.iter().any(|name| path.ends_with(name)), "its number is not used again: {listed:?}");
        all_lost.extend(lost);
    }
    let all: Vec<u64> = (1..=model.last().0).collect();
    assert_eq!(all_lost, all, "each entry is in one file");
}

#[test]
fn a_damaged_file_that_is_needed_no_more_is_set_aside() {
    let (files, model) = make(true);
    let path = &files.logs()[0];
    let (start, length) = frames(files.get(path))[3];
    let (fs, dir) = (SimFs::new(1), Path::new("data"));
    files.change(path, |bytes| bytes[start + length - 20] ^= 1).write_to(&fs, dir);
    let (store, mut writer, _) =
        Store::open(Arc::new(fs.clone()), dir, options().accept_damage(), Events::new()).unwrap();
    store.log.accounting_complete();
    let operations = vec![Operation::CompactTo { index: model.last(), term: Term(1) }];
    store.log.submit(submission(GROUP.0, 1, operations));
    for _ in 0..4 {
        writer.turn();
        store.log.maintain().unwrap();
    }
    assert!(!store.log.has_file(FileNumber(1)));
    let listed = fs.list(&dir.join("log")).unwrap();
    assert!(listed.iter().any(|file| file.name == "00000000000000000001.log.lost"), "{listed:?}");
    assert!(!listed.iter().any(|file| file.name == "00000000000000000002.log.lost"), "only that one: {listed:?}");
}

#[test]
fn payload_damage_in_an_older_file_is_found_by_the_reader_when_opening_is_quick() {
    let (files, model) = make(true);
    let path = &files.logs()[0];
    let (start, length) = frames(files.get(path))[3];
    let fs = SimFs::new(1);
    files.change(path, |bytes| bytes[start + length - 30] ^= 1).write_to(&fs, Path::new("data"));
    let quick = LogOptions { verify: warrenmq_storage::Verify::Newest, ..small_options() };
    let options = StoreOptions { log: quick, ..StoreOptions::default() };
    let (store, _, _) = Store::open(Arc::new(fs), Path::new("data"), options, Events::new()).unwrap();
    let found = damage(Model::read(&store.log, GROUP).unwrap_err());
    assert!(found.file.ends_with(path) && found.offset == start as u64, "{found}");
    let later = store.log.entries(GROUP, model.last(), 10_000).unwrap();
    assert_eq!(later[0].payload, *model.entries.back().unwrap().payload(), "the rest is readable");
}

#[test]
fn a_directory_in_use_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (store, writer, _) = open(Arc::new(DiskFs), dir.path()).unwrap();
    assert!(matches!(open(Arc::new(DiskFs), dir.path()), Err(StorageError::InUse { .. })));
    drop((store, writer));
    open(Arc::new(DiskFs), dir.path()).unwrap();
}

#[test]
fn another_nodes_log_is_refused() {
    let (mine, _) = make(false);
    let (other, _) = make(false);
    let identity = Path::new("identity");
    let (_dir, opened) = mine.change(identity, |bytes| *bytes = other.get(identity).to_vec()).open_on_disk();
    assert!(matches!(opened, Err(StorageError::Foreign { .. })));
    let (_dir, opened) = mine.without(identity).open_on_disk();
    assert!(damage(opened.err().unwrap()).file.ends_with(identity));
}

#[test]
fn a_node_keeps_its_log_when_it_joins_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, mut writer, _) = open(Arc::new(DiskFs), dir.path()).unwrap();
    store.log.submit(submission(GROUP.0, 1, vec![append(1, 1, "before")]));
    writer.turn();
    store.join_cluster([5; 16]).unwrap();
    assert!(matches!(store.join_cluster([6; 16]), Err(StorageError::Foreign { .. })));
    drop((store, writer));
    let (store, _, _) = open(Arc::new(DiskFs), dir.path()).unwrap();
    assert_eq!(store.identity.cluster, [5; 16]);
    assert_eq!(store.log.entries(GROUP, Index(1), 100).unwrap()[0].payload, "before");
    assert_eq!(store.log.oldest_file(), FileNumber(1));
}

#[test]
fn a_small_read_detects_corruption_that_follows_the_verification_of_its_chunk() {
    let (fs, events) = (SimFs::new(1), Events::new());
    let options = StoreOptions {
        log: LogOptions { cache_bytes: 0, frame_bytes: 16 << 10, ..small_options() },
        ..StoreOptions::default()
    };
    let (store, mut writer, _) = Store::open(Arc::new(fs.clone()), Path::new("data"), options, events.clone()).unwrap();
    let payload: Bytes = (0..15_000_u32).map(|number| (number % 251) as u8).collect();
    store.log.submit(submission(GROUP.0, 1, vec![append(1, 1, payload.clone())]));
    writer.turn();
    let Some(common::Event::Written { placed, .. }) = events.take().pop() else { panic!("the write failed") };
    let entry = placed[0].1;
    for start in (0..=14_900).step_by(100) {
        assert_eq!(store.log.read(entry.slice(start, 100)).unwrap(), payload[start as usize..][..100]);
    }

    let FileKind::Log(file) = entry.file.kind() else { panic!("not in the log") };
    assert!(fs.damage(&store.log.path_of(file), u64::from(entry.offset) + 14_950, 1));
    assert_eq!(store.log.read(entry.slice(0, 100)).unwrap(), payload[..100], "other blocks are not read");
    assert!(matches!(store.log.read(entry.slice(14_900, 100)), Err(StorageError::Damaged(_))));
}

#[test]
fn a_segment_whose_sync_fails_leaves_no_file() {
    let fs = SimFs::new(1);
    let (store, ..) = open(Arc::new(fs.clone()), Path::new("data")).unwrap();
    fs.fail_after(SimFault::Sync, 0);
    let message = NewMessage { queue: QueueKey(1), sequence: 0, body: "body".into(), starts_run: false };
    assert!(store.segments.store(GROUP, &[message]).is_err());
    assert_eq!(fs.list(Path::new("data/segments")).unwrap(), []);
}

type Opened = Result<(Store, Writer, StoreRecovered), StorageError>;

fn on_simulated_disk(files: &Files) -> (SimFs, impl Fn(StoreOptions) -> Opened + use<>) {
    let fs = SimFs::new(1);
    files.write_to(&fs, Path::new("data"));
    (fs.clone(), move |options| Store::open(Arc::new(fs.clone()), Path::new("data"), options, Events::new()))
}

#[test]
fn a_bad_block_at_the_end_of_the_log_is_not_a_torn_tail() {
    let (files, model) = make(false);
    let (fs, open) = on_simulated_disk(&files);
    let end = open(options()).unwrap().0.log.end().1;
    fs.add_bad_block(&Path::new("data").join(files.logs().pop().unwrap()), u64::from(end) - 1);
    let found = damage(open(options()).err().unwrap());
    assert!(found.lost.contains("the disk cannot read"), "{found}");
    fs.clear_faults();
    assert_eq!(Model::read(&open(options()).unwrap().0.log, GROUP).unwrap(), model);
}

#[test]
fn the_log_leaves_a_file_with_a_bad_block_in_its_unused_part() {
    let (files, model) = make(true);
    let (fs, open) = on_simulated_disk(&files);
    let (newest, end) = open(options()).unwrap().0.log.end();
    let last_block = small_options().file_bytes - 4096;
    assert!(end + 100 < last_block);
    fs.add_bad_block(&Path::new("data").join(files.logs().pop().unwrap()), last_block.into());
    let (store, _, recovered) = open(options()).unwrap();
    assert_eq!((recovered.log.torn, store.log.end().0), (None, newest.next()));
    assert_eq!(store.log.take_read_errors().len(), 1);
    assert_eq!(Model::read(&store.log, GROUP).unwrap(), model);
}

#[test]
fn accept_damage_does_not_cover_a_later_read_error() {
    let (files, _) = make(true);
    let (fs, open) = on_simulated_disk(&files);
    let (store, ..) = open(options().accept_damage()).unwrap();
    let location = store.log.entries(GROUP, Index(5), 0).unwrap()[0].location;
    // Reading the whole log evicts that entry from the cache.
    Model::read(&store.log, GROUP).unwrap();
    fs.add_bad_block(&Path::new("data").join(&files.logs()[0]), location.offset.into());
    fs.add_bad_block(&Path::new("data").join(&files.in_dir("segments", "segment")[0]), 5000);
    let read_queue = || store.segments.read_queue(GROUP, QueueKey(0), 0, u64::MAX);
    let rewrite = store.segments.rewrite(GROUP, &store.segments.numbers(), &mut |_| Default::default());
    for error in [store.log.read(location).unwrap_err(), read_queue().unwrap_err(), rewrite.unwrap_err()] {
        assert!(matches!(error, StorageError::Unreadable(_)), "{error}");
    }
    assert_eq!((store.log.take_read_errors().len(), store.segments.take_read_errors().len()), (1, 1));
    fs.clear_faults();
    assert_eq!(store.log.read(location).unwrap()[0], 5);
    assert_eq!((read_queue().unwrap().len(), store.segments.has_lost()), (16, false));
}

#[test]
fn only_a_rewrite_that_omits_a_corrupt_message_reports_a_loss() {
    let (files, _) = make(true);
    let (_, open) = on_simulated_disk(&files.change(&files.in_dir("segments", "segment")[0], |bytes| bytes[5000] ^= 1));
    let segments = open(options()).unwrap().0.segments;
    let mut alive =
        |_| warrenmq_storage::Alive { intervals: vec![Interval { first: 1, last: 50 }], starts: Vec::new() };
    damage(segments.rewrite_at_least(GROUP, &segments.numbers(), &mut alive, 50).expect_err("a message is corrupt"));
    assert_eq!(segments.read_intact(GROUP, QueueKey(0), 0, u64::MAX).unwrap().len(), 15);
    assert!(!segments.has_lost());
    segments.rewrite(GROUP, &segments.numbers(), &mut alive).unwrap();
    assert!(segments.has_lost());
}

#[test]
fn accept_damage_does_not_cover_later_corruption() {
    let (files, _) = make(true);
    let (fs, open) = on_simulated_disk(&files);
    let (store, ..) = open(options().accept_damage()).unwrap();
    let location = store.log.entries(GROUP, Index(5), 0).unwrap()[0].location;
    // Reading the whole log evicts that entry from the cache.
    Model::read(&store.log, GROUP).unwrap();
    let path = Path::new("data").join(&files.logs()[0]);
    fs.open(&path).unwrap().sync().unwrap();
    assert!(fs.damage(&path, location.offset.into(), 1));
    // A leader would replicate a lost entry as an empty one.
    assert_eq!(damage(store.log.entries(GROUP, Index(5), 0).expect_err("the entry is corrupt")).file, path);
}

#[test]
fn an_accepted_header_does_not_hide_the_later_loss_of_the_file_before_it() {
    let (files, _) = make(true);
    for (corrupt, lost) in [(1, 0), (2, 1)] {
        let (fs, open) = on_simulated_disk(&files.change(&files.logs()[corrupt], |bytes| bytes[20] ^= 1));
        assert_eq!(open(options().accept_damage()).unwrap().2.log.damage.len(), 1);
        open(options()).unwrap();
        let missing = Path::new("data").join(&files.logs()[lost]);
        fs.remove(&missing).unwrap();
        assert_eq!(damage(open(options()).err().expect("the loss is new")).file, missing);
        open(options().accept_damage()).unwrap();
        open(options()).unwrap();
    }
}
