//! Tests of the format: corruption, hostile fields, and the garbage collection of a directory.

use std::fs;
use std::path::Path;

use serde_json::json;

use crate::block::{Builder, Message, for_each_item};
use crate::definitions::reconcile;
use crate::directory::{DirectoryWriter, MANIFEST, data_path};
use crate::frame::{HEADER_BYTES, Header, Kind, Reader, Span, Writer};
use crate::manifest::{DataFile, Manifest, QueueEntry, Ranges};
use crate::source::Source;

fn manifest(live: &[(u64, u64)], copied_from: u64) -> Manifest {
    let (live, next) = (Ranges(live.to_vec()), live.last().map_or(0, |range| range.1));
    let queue =
        QueueEntry { id: 7, vhost: "/".into(), name: "q".into(), live, next, copied_from, ..Default::default() };
    Manifest { definitions: json!({}), queues: vec![queue], ..Manifest::default() }
}

fn block(sequences: impl IntoIterator<Item = u64>) -> (Header, Vec<u8>) {
    let (mut builder, mut built) = (Builder::new(Kind::Messages, 7), None);
    for sequence in sequences {
        builder.push(&Message {
            sequence,
            enqueued_at_ms: 1,
            envelope: b"\0\x01q",
            properties: &[0, 0],
            body: b"body",
        });
    }
    let keep = |header: &Header, payload: &[u8]| {
        built = Some((*header, payload.to_vec()));
        Ok(())
    };
    builder.flush(keep).expect("nothing is written");
    built.expect("the block has messages")
}

fn archive(manifest: &Manifest, blocks: &[(Header, Vec<u8>)]) -> Vec<u8> {
    let mut writer = Writer::for_file(Vec::new()).expect("a vector");
    writer.json(Kind::Manifest, manifest).expect("a vector");
    blocks.iter().for_each(|(header, payload)| writer.write(header, payload).expect("a vector"));
    writer.end().expect("a vector");
    writer.into_inner()
}

fn add_backup(directory: &Path, manifest: Manifest, sequences: std::ops::Range<u64>) {
    let (mut writer, (header, payload)) = (DirectoryWriter::open(directory, false).expect("opened"), block(sequences));
    writer.write(&header, &payload).expect("written");
    writer.commit(manifest).expect("committed");
}

/// The sequence numbers that a restore would send, or the error.
fn restored(path: &Path) -> Result<Vec<u64>, String> {
    let read = || {
        let Source::Backup(backup) = Source::open(path)? else { anyhow::bail!("{} is JSON", path.display()) };
        backup.verify(true)?;
        let mut sequences = Vec::new();
        backup.replay(&backup.manifest.queues, |header, payload| {
            for_each_item(header, payload, |item, _| sequences.push(item.first))
        })?;
        Ok(sequences)
    };
    read().map_err(|error| format!("{error:#}"))
}

fn restored_from(bytes: &[u8]) -> Result<Vec<u64>, String> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, bytes).expect("written");
    restored(file.path())
}

#[test]
fn every_changed_byte_and_every_truncation_is_refused_with_the_file_name() {
    let root = tempfile::tempdir().expect("a directory");
    let (directory, file) = (root.path().join("directory"), root.path().join("file"));
    add_backup(&directory, manifest(&[(0, 3)], 0), 0..3);
    fs::write(&file, archive(&manifest(&[(0, 3)], 0), &[block(0..2), block(2..3)])).expect("written");
    for (backup, part) in
        [(&file, file.clone()), (&directory, directory.join(MANIFEST)), (&directory, data_path(&directory, 1))]
    {
        let good = fs::read(&part).expect("readable");
        let changed = (0..good.len()).map(|at| [&good[..at], &[good[at] ^ 0x10], &good[at + 1..]].concat());
        let truncated = (0..good.len()).map(|length| good[..length].to_vec());
        for bad in changed.chain(truncated).chain([[&good[..], b"\n"].concat()]) {
            fs::write(&part, &bad).expect("written");
            let error = restored(backup).expect_err("the backup is corrupt");
            assert!(error.contains(part.to_str().expect("UTF-8")), "{error}");
        }
        fs::write(&part, good).expect("written");
        assert_eq!(restored(backup), Ok(vec![0, 1, 2]));
    }
}

#[test]
fn valid_checksums_do_not_hide_missing_repeated_or_malformed_messages() {
    let listed = manifest(&[(0, 4)], 0);
    assert_eq!(restored_from(&archive(&listed, &[block(0..2), block(2..4)])), Ok(vec![0, 1, 2, 3]));
    let patched = |at: usize, bytes: &[u8]| {
        let (header, mut payload) = block(0..4);
        payload[at..at + bytes.len()].copy_from_slice(bytes);
        vec![(Header::new(header.kind, header.span, &payload).expect("small"), payload)]
    };
    for (blocks, reason) in [
        (vec![block(0..3)], "3 of the 4 messages"),
        (vec![block(0..2), block(0..2)], "out of order"),
        (vec![block(2..4), block(0..2)], "out of order"),
        (patched(0, &u64::MAX.to_le_bytes()), "malformed"),
        (patched(16, &u16::MAX.to_le_bytes()), "beyond its block"),
        (patched(18, &u32::MAX.to_le_bytes()), "beyond its block"),
        (patched(22, &u32::MAX.to_le_bytes()), "beyond its block"),
        (patched(26, &[200]), "malformed"),
        (patched(29, &[0x80]), "malformed"),
    ] {
        let error = restored_from(&archive(&listed, &blocks)).expect_err(reason);
        assert!(error.contains(reason), "{error}");
    }
    for live in [&[(4, 0)][..], &[(0, 4), (2, 6)], &[(0, u64::MAX)]] {
        restored_from(&archive(&manifest(live, 0), &[block(0..4)])).expect_err("the ranges are wrong");
    }
}

#[test]
fn a_length_field_reserves_little_memory() {
    for (length, reason) in [(1 << 30, "closed"), (u32::MAX, "exceeds")] {
        let mut header = Header::new(Kind::Messages, Span::default(), &[]).expect("empty");
        header.length = length;
        let (input, mut buffer) = ([&header.encode()[..], &[0; HEADER_BYTES]].concat(), Vec::new());
        let mut reader = Reader::new(&input[..]);
        let error =
            reader.header().and_then(|header| reader.payload(&header, &mut buffer).map(drop)).expect_err(reason);
        assert!(error.to_string().contains(reason), "{error}");
        assert!(buffer.capacity() <= 8 << 20, "{} bytes were reserved", buffer.capacity());
    }
}

#[test]
fn a_manifest_cannot_name_a_path_or_an_impossible_size() {
    let root = tempfile::tempdir().expect("a directory");
    let (directory, outside) = (root.path().join("backup"), root.path().join("outside.wmqdata"));
    add_backup(&directory, manifest(&[(0, 3)], 0), 0..3);
    fs::copy(data_path(&directory, 1), &outside).expect("copied");
    let good = serde_json::to_value(crate::directory::read_manifest(&directory).expect("valid")).expect("JSON");
    for (field, value) in [("number", json!("../outside")), ("number", json!(-1)), ("bytes", json!(u64::MAX))] {
        let mut bad = good.clone();
        bad["files"][0][field] = value;
        let mut writer =
            Writer::for_file(fs::File::create(directory.join(MANIFEST)).expect("created")).expect("written");
        writer.json(Kind::Manifest, &bad).and_then(|()| writer.end()).expect("written");
        restored(&directory).expect_err("the manifest is invalid");
        let base = DirectoryWriter::open(&directory, true).expect("--replace accepts it").base();
        assert_eq!(base, None, "the next backup is a full one");
        assert!(outside.exists());
    }
    let files = vec![DataFile { number: u64::MAX, ..DataFile::default() }];
    fs::write(directory.join(MANIFEST), archive(&Manifest { files, ..Manifest::default() }, &[])).expect("written");
    assert!(DirectoryWriter::open(&directory, false).is_err(), "the next file number would overflow");
}

#[test]
fn a_newer_format_is_not_reported_as_corruption() {
    let fields = [&b"WRNMQBAK"[..], &2u32.to_le_bytes()].concat();
    let error = restored_from(&[&fields[..], &crc32c::crc32c(&fields).to_le_bytes()].concat()).expect_err("too new");
    assert!(error.contains("version 2 needs a newer release"), "{error}");
}

#[test]
fn a_backup_with_an_unavailable_queue_is_worse_than_an_earlier_one() {
    let [earlier, later] = [manifest(&[(0, 3)], 0), manifest(&[], 0)].map(|mut manifest| {
        let mut target = QueueEntry { id: 8, ..QueueEntry::default() };
        target.mark_unavailable();
        manifest.queues.push(target);
        manifest
    });
    assert!(later.is_worse_than(&earlier), "the messages can have moved to the unavailable queue");
}

#[test]
fn a_directory_keeps_only_the_files_and_messages_that_are_live() {
    let root = tempfile::tempdir().expect("a directory");
    let directory = root.path();
    fs::write(directory.join("notes.txt"), "").expect("written");
    add_backup(directory, manifest(&[(0, 5)], 0), 0..5);
    add_backup(directory, manifest(&[(1, 2), (4, 8)], 5), 5..8);
    assert_eq!(restored(directory), Ok(vec![1, 4, 5, 6, 7]));
    add_backup(directory, manifest(&[(7, 9)], 8), 8..9);
    assert_eq!(restored(directory), Ok(vec![7, 8]));
    assert!(!data_path(directory, 1).exists() && data_path(directory, 2).exists());
    // A queue that is copied again uses none of its old blocks.
    add_backup(directory, manifest(&[(7, 10)], 0), 7..10);
    assert_eq!(restored(directory), Ok(vec![7, 8, 9]));
    assert_eq!(fs::read_dir(directory).expect("readable").count(), 3, "the manifest, one data file and the notes");
}

#[test]
fn differing_definitions_are_reported_whether_or_not_they_are_overwritten() {
    let existing = json!({"users": [{"name": "a", "tags": []}, {"name": "same"}]});
    let backup = json!({
        "users": [{"name": "a", "tags": ["x"]}, {"name": "same"}, {"name": "new"}],
        "permissions": [{"user": "new", "vhost": "/"}, {"user": "unknown", "vhost": "/"}],
    });
    for (may_overwrite, users) in [(false, 1), (true, 2)] {
        let mut document = backup.clone();
        let notes = reconcile(&mut document, &existing, may_overwrite);
        assert!(
            matches!(&notes[..], [user, skipped] if user.contains("'a'") && skipped.contains("'unknown'")),
            "{notes:?}"
        );
        assert_eq!(document["users"].as_array().map(Vec::len), Some(users));
        assert_eq!(document["permissions"], json!([{"user": "new", "vhost": "/"}]));
    }
}
