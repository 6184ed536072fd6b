//! Finds the messages in the log that several queues share, after a restart.
//!
//! A snapshot does not record which messages are shared. Chunks at the same location that together have more bytes than that location
//! must overlap, and are taken to have the same messages.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BinaryHeap};

use queue::Chunk;
use storage::{FileId, FileKind, FileNumber, Log, Sharing};

/// Tells the log which of the retained messages are shared. `queues` has the chunks of each queue, in order.
pub(crate) fn restore(log: &Log, queues: impl Iterator<Item = impl Iterator<Item = Chunk>>) {
    by_file(queues).into_iter().for_each(|(file, sharing)| log.note_sharing(file, sharing));
}

/// The log files with shared messages.
pub(crate) fn by_file(queues: impl Iterator<Item = impl Iterator<Item = Chunk>>) -> BTreeMap<FileNumber, Sharing> {
    let in_log = |chunk: Chunk| match FileId::from_raw(chunk.file).kind() {
        FileKind::Log(file) => Some(((file, chunk.offset), chunk)),
        FileKind::Segment(_) => None,
    };
    // A queue's chunks are in log order, so a merge meets those of one location together. It needs no memory per chunk.
    let mut queues: Vec<_> = queues.map(|chunks| chunks.filter_map(in_log).peekable()).collect();
    let first_locations = queues.iter_mut().enumerate().filter_map(|(queue, it)| Some(Reverse((it.peek()?.0, queue))));
    let mut next: BinaryHeap<_> = first_locations.collect();
    let mut files: BTreeMap<FileNumber, Sharing> = BTreeMap::new();
    while next.len() > 1
        && let Some(&Reverse((location, _))) = next.peek()
    {
        let (mut length, mut most_bytes, mut all_bytes, mut references) = (0, 0, 0, 0);
        while let Some(mut top) = next.peek_mut().filter(|top| top.0.0 == location) {
            let (chunks, mut bytes) = (&mut queues[top.0.1], 0);
            while let Some((_, chunk)) = chunks.next_if(|(other, _)| *other == location) {
                length = length.max(u64::from(chunk.length));
                bytes += u64::from(chunk.bytes);
                references += u64::from(chunk.count);
            }
            (most_bytes, all_bytes) = (most_bytes.max(bytes), all_bytes + bytes);
            match chunks.peek() {
                Some(&(following, _)) => top.0.0 = following,
                None => _ = PeekMut::pop(top),
            }
        }
        if all_bytes > length {
            files.entry(location.0).or_default().add(most_bytes, references, all_bytes);
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_shared_only_if_they_cannot_be_different_messages_of_their_entry() {
        let chunk = |file, offset, length| {
            let file = FileId::log(FileNumber(file)).to_raw();
            Chunk { file, offset, length, count: 1, bytes: 1000, ..Chunk::default() }
        };
        let (shared, batch) = (chunk(1, 5000, 1040), chunk(2, 100, 2080));
        let queues = [vec![chunk(1, 100, 1040), shared, batch], vec![], vec![shared], vec![shared, batch]];
        let mut expected = Sharing::default();
        expected.add(1000, 3, 3000);
        assert_eq!(by_file(queues.into_iter().map(Vec::into_iter)), BTreeMap::from([(FileNumber(1), expected)]));
    }
}
