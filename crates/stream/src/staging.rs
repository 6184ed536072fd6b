//! Stages the chunks that a replica fetches during catch-up.
//!
//! Staged chunks are written where they belong: after the end of the last segment, and in new segments. Readers and
//! snapshots do not see them until [`Stream::commit_staged`]. If the replica appends from its log instead, the staged
//! chunks are discarded first. After a crash, they are truncated like any data after the stored state, unless the caller
//! has recorded a checkpoint ([`Streams::restore_with_staged`](crate::Streams::restore_with_staged)).

use std::io::{self, IoSlice};
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::chunk::Header;
use crate::files::Name;
use crate::index::Place;
use crate::repair::take_intact;
use crate::segment::{self, FIRST_CHUNK, Segment};
use crate::stream::{Stream, Writer};
use crate::tracking::State;
use crate::transfer::StreamCopy;

/// The chunks after the end of a stream.
pub(crate) struct Staged {
    /// The segments with staged chunks. The first can be the stream's last segment, with a larger size.
    pub(crate) segments: Vec<Segment>,
    pub(crate) next_offset: u64,
    pub(crate) writer: Writer,
}

impl Stream {
    /// The offset after the last staged chunk, or the end of the stream.
    #[must_use]
    pub fn staged_end(&self) -> u64 {
        self.staged.lock().as_ref().map_or_else(|| self.view.lock().next_offset, |staged| staged.next_offset)
    }

    /// The segments with staged chunks. The first one can begin with chunks that are part of the stream.
    #[must_use]
    pub fn staged_copy(self: &Arc<Self>) -> Option<StreamCopy> {
        let staged = self.staged.lock();
        let (staged, mut copy) = (staged.as_ref()?, self.copy());
        (copy.segments, copy.next_offset) = (staged.segments.clone(), staged.next_offset);
        Some(copy)
    }

    /// The header of the last staged chunk that starts before the offset `end`. Skips corrupt headers within a segment.
    ///
    /// # Errors
    /// The segment is temporarily unreadable.
    pub fn last_staged_chunk(&self, end: u64) -> io::Result<Option<Header>> {
        let has_chunk = |it: &&Segment| it.first_offset() < end && it.bytes > FIRST_CHUNK;
        let last = self.staged.lock().as_ref().and_then(|staged| staged.segments.iter().rfind(has_chunk).cloned());
        let Some(last) = last else { return Ok(None) };
        let file = match self.files.read_segment(&last) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let is_before = |place: &Place| place.first_offset < end;
        let (from, mut found) = (segment::look_from(&self.files, &last, is_before), None::<Header>);
        segment::walk_past_corruption(&self.files, &last, &file, from, is_before, |_, header| {
            if header.first_offset >= end {
                return ControlFlow::Break(());
            }
            found = Some(*header);
            ControlFlow::Continue(())
        })?;
        let first_staged = self.view.lock().next_offset;
        Ok(found.filter(|header| header.first_offset >= first_staged))
    }

    /// Verifies and stages chunks in their on-disk form, up to the offset `end`. Stops at a chunk that is corrupt or does not
    /// continue the stream. `starts_segment` repeats a segment boundary of the source. Returns whether anything was staged.
    ///
    /// # Errors
    /// A write failed. The call can be repeated.
    pub fn stage(&self, mut chunks: &[u8], mut starts_segment: bool, end: u64) -> io::Result<bool> {
        self.with_staged(|staged| {
            let (generation, segment_bytes) = (self.generation(), self.settings().segment_bytes);
            let before = staged.next_offset;
            while staged.next_offset < end
                && let Some((header, chunk)) = take_intact(&mut chunks)
                && header.first_offset == staged.next_offset
            {
                let name = Name { generation, first_offset: header.first_offset };
                let is_full = |last: &Segment| last.is_sealed || starts_segment || last.bytes >= segment_bytes;
                match staged.segments.last().filter(|last| last.name == name || !is_full(last)) {
                    Some(last) => staged.writer.open(&self.files, last.name)?,
                    None => {
                        staged.writer.begin(&self.files, name)?;
                        staged.segments.push(Segment::new(name, FIRST_CHUNK));
                    }
                }
                let last = staged.segments.last_mut().expect("a segment was opened above");
                let (first_offset, timestamp_ms) = (header.first_offset, header.timestamp_ms);
                staged
                    .writer
                    .write(&[IoSlice::new(chunk)], Place { first_offset, timestamp_ms, position: last.bytes })?;
                last.bytes += header.chunk_bytes();
                (staged.next_offset, starts_segment) = (header.next_offset(), false);
            }
            Ok(staged.next_offset > before)
        })
    }

    /// Continues staging at `offset`, because no replica has an intact copy of the chunks before it. Readers skip the gap.
    ///
    /// # Errors
    /// Earlier chunks are waiting for disk space.
    pub fn stage_gap(&self, offset: u64) -> io::Result<()> {
        self.with_staged(|staged| {
            if offset > staged.next_offset {
                staged.next_offset = offset;
                staged.segments.last_mut().into_iter().for_each(|last| last.is_sealed = true);
            }
            Ok(())
        })
    }

    /// Continues staging at `offset`, because retention on the other replicas has deleted everything before it. Deletes all
    /// local segments, which are older.
    ///
    /// # Errors
    /// Earlier chunks are waiting for disk space.
    pub fn stage_from(&self, offset: u64) -> io::Result<()> {
        self.with_staged(|staged| {
            if offset <= staged.next_offset {
                return Ok(());
            }
            let mut writer = self.writer.lock();
            let expired = {
                let mut view = self.view.lock();
                view.last_chunk = None;
                std::mem::take(&mut view.segments)
            };
            writer.active = None;
            self.record_start(None);
            for segment in expired.iter().chain(&staged.segments) {
                writer.close(segment.name);
                self.files.remove(segment.name);
            }
            *staged = Staged { segments: Vec::new(), next_offset: offset, writer: Writer::default() };
            Ok(())
        })
    }

    /// Deletes the segments, staged or not, that end at or before `offset`, because retention on the leader has deleted them.
    /// It has no effect during a backup or a transfer to another node. Unwritten chunks stay, and can use the space.
    pub fn expire_before(&self, offset: u64) {
        let (mut staged, mut writer) = (self.staged.lock(), self.writer.lock());
        let mut view = self.view.lock();
        if view.copies > 0 {
            return;
        }
        let all = view.segments.iter().chain(staged.iter().flat_map(|staged| &staged.segments));
        let mut expired: Vec<Name> = all.map(|it| it.name).filter(|name| name.first_offset <= offset).collect();
        expired.dedup();
        if offset < staged.as_ref().map_or(view.next_offset, |staged| staged.next_offset) {
            // This segment contains the offset.
            expired.pop();
        }
        let is_kept = |segment: &Segment| expired.binary_search(&segment.name).is_err();
        view.segments.retain(is_kept);
        drop(view);
        staged.iter_mut().for_each(|staged| staged.segments.retain(is_kept));
        self.record_start(staged.as_ref());
        for writer in staged.iter_mut().map(|staged| &mut staged.writer).chain([&mut *writer]) {
            // Open files would keep their space.
            writer.active = None;
            expired.iter().for_each(|name| writer.close(*name));
        }
        expired.into_iter().for_each(|name| self.files.remove(name));
    }

    fn with_staged<T>(&self, change: impl FnOnce(&mut Staged) -> io::Result<T>) -> io::Result<T> {
        let mut staged = self.staged.lock();
        if let Some(staged) = &mut *staged {
            return change(staged);
        }
        let new = {
            let (writer, view) = (self.writer.lock(), self.view.lock());
            if view.is_deleted {
                return Err(io::ErrorKind::NotFound.into());
            }
            if !writer.unwritten.is_empty() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let segments = view.segments.back().into_iter().cloned().collect();
            Staged { segments, next_offset: view.next_offset, writer: Writer::at(writer.places, writer.indexed_at) }
        };
        change(staged.insert(new))
    }

    /// Makes the staged chunks up to `state` part of the stream, and truncates the rest.
    ///
    /// # Errors
    /// The last segment cannot be read or truncated.
    pub fn commit_staged(&self, state: State) -> io::Result<()> {
        self.end_staging(&mut self.staged.lock(), state)
    }

    /// Deletes the staged chunks.
    ///
    /// # Errors
    /// The last segment cannot be read or truncated.
    pub fn discard_staged(&self) -> io::Result<()> {
        self.discard(&mut self.staged.lock())
    }

    pub(crate) fn discard(&self, staged: &mut Option<Staged>) -> io::Result<()> {
        if staged.is_none() { Ok(()) } else { self.end_staging(staged, self.state()) }
    }

    fn end_staging(&self, staged: &mut Option<Staged>, state: State) -> io::Result<()> {
        let (added, staged_end) = staged.take().map(|staged| (staged.segments, staged.next_offset)).unwrap_or_default();
        let (found, is_end_known): (Vec<(Name, u64)>, bool) = {
            let mut view = self.view.lock();
            // Suspends retention, so that `restore` does not register a deleted segment again.
            view.copies += 1;
            let older = view.segments.iter().filter(|old| added.first().is_none_or(|first| old.name < first.name));
            let is_discard = state.next_offset == view.next_offset;
            let size = |segment: &Segment| {
                let unstaged = view.segments.back().filter(|last| is_discard && last.name == segment.name);
                (segment.name, unstaged.map_or(segment.bytes, |last| last.bytes))
            };
            let found = older.chain(&added).map(size).collect();
            (found, is_discard || state.next_offset >= staged_end.max(view.next_offset))
        };
        let restored =
            if is_end_known { self.restore_with_known_end(&found, state) } else { self.restore(&found, state) };
        self.end_copy();
        restored
    }
}
