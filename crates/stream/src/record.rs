//! What a publisher of the stream protocol hands over, as the replicated log has it: entries as they will lie in a chunk, and behind them what is said of them. A
//! record can also say how far somebody has read.
//!
//! ```text
//! said = 1, entries, messages, publisher, runs of publishing ids, values for filters, 1 if a message has none        (an append)
//!      │ 2, reference, offset                                                                                          (an offset to be kept)
//!      │ 3                                                                                                             (restored chunks, as on disk)
//!      │ 4, reference, publishing id                                                                                   (a restored publisher)
//! ```
//! Numbers are varints; texts have their length in front; lists their count. Without a publisher there are no ids. An append without
//! entries is a boundary: the chunk ends there.

use std::collections::BTreeSet;

use bytes::Bytes;
use storage::varint;

use crate::chunk::{Batch, ChunkBuilder, Entries, Entry, MAX_ENTRIES, length};
use crate::tracking::{MAX_REFERENCE_BYTES, Tracking};

const APPEND: u8 = 1;
const OFFSET: u8 = 2;
const CHUNKS: u8 = 3;
const PUBLISHER: u8 = 4;

/// A record takes no more when it has so much data, so that the log's entries stay small. One message may have more.
const FULL_BYTES: usize = 256 * 1024;

/// Puts a record together.
#[derive(Clone, Debug, Default)]
pub struct RecordBuilder {
    publisher: Option<Box<[u8]>>,
    /// Ids that follow each other: the first, and how many.
    ids: Vec<(u64, u64)>,
    values: BTreeSet<Box<[u8]>>,
    has_unfiltered: bool,
    entries: usize,
    records: u32,
    data: Vec<u8>,
}

impl RecordBuilder {
    /// A record without messages. `publisher`: the reference by which what was published before is known, at most [`MAX_REFERENCE_BYTES`] long.
    #[must_use]
    pub fn new(publisher: Option<&str>) -> Self {
        Self { publisher: publisher.map(|publisher| publisher.as_bytes().into()), ..Self::default() }
    }

    /// Whether it is to be handed over before more is added.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.entries >= MAX_ENTRIES || self.data.len() >= FULL_BYTES
    }

    /// Makes room for about so many bytes of messages, so that they are not moved as it grows.
    pub fn reserve(&mut self, bytes: usize) {
        self.data.reserve(bytes.min(FULL_BYTES));
    }

    /// Whether nothing is in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries == 0
    }

    /// Adds a message of less than 2 GiB. `filter_value`: what readers can ask for.
    pub fn message(&mut self, publishing_id: u64, filter_value: Option<&[u8]>, body: &[u8]) {
        self.data.extend_from_slice(&length(body.len()));
        self.data.extend_from_slice(body);
        self.count(publishing_id, filter_value, 1);
    }

    /// Adds several messages that were published as one, with one id.
    pub fn batch(&mut self, publishing_id: u64, batch: Batch<'_>) {
        batch.put(&mut self.data);
        self.count(publishing_id, None, batch.records.into());
    }

    fn count(&mut self, id: u64, filter_value: Option<&[u8]>, records: u32) {
        self.entries += 1;
        self.records += records;
        match filter_value {
            Some(value) if !value.is_empty() => {
                if !self.values.contains(value) {
                    self.values.insert(value.into());
                }
            }
            _ => self.has_unfiltered = true,
        }
        if self.publisher.is_some() {
            match self.ids.last_mut() {
                Some((first, count)) if first.checked_add(*count) == Some(id) => *count += 1,
                _ => self.ids.push((id, 1)),
            }
        }
    }

    /// The record, and how many of its bytes are data.
    #[must_use]
    pub fn finish(self) -> (Vec<u8>, usize) {
        let mut out = self.data;
        let data_bytes = out.len();
        out.push(APPEND);
        varint::put(&mut out, self.entries as u64);
        varint::put(&mut out, self.records.into());
        put_text(&mut out, self.publisher.as_deref().unwrap_or_default());
        varint::put(&mut out, self.ids.len() as u64);
        for (first, count) in self.ids {
            varint::put(&mut out, first);
            varint::put(&mut out, count);
        }
        varint::put(&mut out, self.values.len() as u64);
        self.values.iter().for_each(|value| put_text(&mut out, value));
        out.push(self.has_unfiltered.into());
        (out, data_bytes)
    }
}

fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    varint::put(out, text.len() as u64);
    out.extend_from_slice(text);
}

/// A record, as it comes out of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// Messages.
    Append(Append),
    /// A consumer has read so far.
    Offset {
        /// Who.
        reference: Box<[u8]>,
        /// How far.
        offset: u64,
    },
    /// Chunks from a backup, in their on-disk form.
    Chunks(Bytes),
    /// The last publishing ID of a named publisher, from a backup.
    Publisher {
        /// The publisher's name.
        reference: Box<[u8]>,
        /// Its last publishing ID.
        id: u64,
    },
}

/// Messages of one publisher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    entries: usize,
    records: u32,
    /// Empty: nobody who would publish again.
    publisher: Box<[u8]>,
    ids: Vec<(u64, u64)>,
    values: Vec<Box<[u8]>>,
    data: Bytes,
}

impl Record {
    /// The trailer of a [`Record::Chunks`].
    pub const CHUNKS_TRAILER: [u8; 1] = [CHUNKS];

    /// Encodes a [`Record::Publisher`]. It has no data.
    #[must_use]
    pub fn publisher(reference: &str, id: u64) -> Vec<u8> {
        let mut trailer = vec![PUBLISHER];
        put_text(&mut trailer, reference.as_bytes());
        varint::put(&mut trailer, id);
        trailer
    }

    /// A record that keeps an offset. It has no data.
    #[must_use]
    pub fn offset(reference: &str, offset: u64) -> Vec<u8> {
        let mut said = vec![OFFSET];
        put_text(&mut said, reference.as_bytes());
        varint::put(&mut said, offset);
        said
    }

    /// A record that ends a chunk, and adds nothing to its stream. It has no data.
    #[must_use]
    pub fn boundary() -> Vec<u8> {
        RecordBuilder::default().finish().0
    }

    /// Reads a record: its data, and what is said of it. `None`: the bytes are none.
    #[must_use]
    pub fn decode(data: Bytes, said: &[u8]) -> Option<Self> {
        let (&kind, mut input) = said.split_first()?;
        let input = &mut input;
        match kind {
            APPEND => {
                let (entries, records) = (varint::take_as(input)?, varint::take_as(input)?);
                let publisher = take_text(input)?.into();
                let ids = take_list(input, |input| Some((varint::take(input)?, varint::take(input)?)))?;
                let mut values: Vec<Box<[u8]>> = take_list(input, |input| take_text(input).map(Into::into))?;
                if **input == [1] {
                    values.push(Box::default());
                }
                (entries <= MAX_ENTRIES).then_some(Self::Append(Append {
                    entries,
                    records,
                    publisher,
                    ids,
                    values,
                    data,
                }))
            }
            OFFSET => Some(Self::Offset { reference: take_text(input)?.into(), offset: varint::take(input)? }),
            CHUNKS => Some(Self::Chunks(data)),
            PUBLISHER => Some(Self::Publisher { reference: take_text(input)?.into(), id: varint::take(input)? }),
            _ => None,
        }
    }
}

fn take_text<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length: usize = varint::take_as(input)?;
    let (text, rest) = input.split_at_checked(length)?;
    *input = rest;
    Some(text)
}

fn take_list<T>(input: &mut &[u8], mut take: impl FnMut(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    let count: usize = varint::take_as(input)?;
    // Each takes a byte at least: a count beyond that is a lie.
    if count > input.len() {
        return None;
    }
    (0..count).map(|_| take(input)).collect()
}

impl Append {
    /// Whether its messages are deduplicated by their publishing IDs.
    #[must_use]
    pub fn has_named_publisher(&self) -> bool {
        !self.publisher.is_empty()
    }

    /// Whether all of it goes into this chunk. A boundary goes into none.
    #[must_use]
    pub fn fits(&self, chunk: &ChunkBuilder) -> bool {
        self.entries > 0 && chunk.has_room_for(self.entries, self.data.len())
    }

    /// Adds the messages to a chunk, but for those that their publisher had published before.
    pub fn add_to(self, chunk: &mut ChunkBuilder, tracking: &mut Tracking) {
        let Self { entries, records, publisher, ids, values, data } = self;
        if entries == 0 {
            return;
        }
        if publisher.is_empty() || publisher.len() > MAX_REFERENCE_BYTES {
            values.iter().for_each(|value| chunk.filter_value(value));
            return chunk.entries(data, entries, records);
        }
        let first_new = tracking.publisher(&publisher).map_or(0, |last| last.saturating_add(1));
        let is_rising = ids.windows(2).all(|pair| pair[0].0.saturating_add(pair[0].1) <= pair[1].0);
        let last = ids.iter().map(|(first, count)| first.saturating_add(count.saturating_sub(1))).max();
        let Some(last) = last.filter(|last| *last >= first_new) else { return };
        values.iter().for_each(|value| chunk.filter_value(value));
        if is_rising && ids.first().is_some_and(|(first, _)| *first >= first_new) {
            chunk.entries(data, entries, records);
        } else {
            Self::add_some(chunk, &ids, &data, first_new);
        }
        tracking.set_publisher(&publisher, last);
        chunk.publishers.insert(publisher);
    }

    /// Adds the entries whose ids rise above all that came before.
    fn add_some(chunk: &mut ChunkBuilder, ids: &[(u64, u64)], data: &Bytes, first_new: u64) {
        let mut first_new = first_new;
        let ids = ids.iter().flat_map(|&(first, count)| (0..count).map(move |at| first.saturating_add(at)));
        let mut entries = Entries::new(data);
        for id in ids {
            let before = entries.rest().len();
            let Some(entry) = entries.next() else { return };
            if id >= first_new {
                let start = data.len() - before;
                chunk.entries(data.slice(start..data.len() - entries.rest().len()), 1, entry.records());
                first_new = id.saturating_add(1);
            }
        }
    }

    /// The entries, for who looks at them.
    pub fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        Entries::new(&self.data)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn append(publisher: Option<&str>, ids: &[u64]) -> Append {
        let mut builder = RecordBuilder::new(publisher);
        ids.iter().for_each(|id| builder.message(*id, None, id.to_string().as_bytes()));
        let (record, data_bytes) = builder.finish();
        let record = Bytes::from(record);
        match Record::decode(record.slice(..data_bytes), &record[data_bytes..]) {
            Some(Record::Append(append)) => append,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn what_was_published_before_is_left_out() {
        let (mut tracking, mut chunk) = (Tracking::default(), ChunkBuilder::default());
        let mut add = |publisher, ids: &[u64]| {
            let before = chunk.records();
            append(publisher, ids).add_to(&mut chunk, &mut tracking);
            chunk.records() - before
        };
        assert_eq!(add(Some("p"), &[5, 6, 7]), 3);
        assert_eq!(add(Some("p"), &[6, 7]), 0);
        assert_eq!(add(Some("p"), &[7, 8, 9]), 2);
        assert_eq!(add(Some("p"), &[12, 11, 13]), 2, "one that comes behind a later one counts as known");
        assert_eq!(add(Some("other"), &[1]), 1);
        assert_eq!((add(None, &[1]), add(None, &[1])), (1, 1), "without a reference nothing is");
        assert_eq!(tracking.publisher(b"p"), Some(13));
        let header = chunk.header(0, 0, &[]).to_wire();
        assert_eq!(
            header[40..44],
            26_u32.to_be_bytes(),
            "the trailer has 10 bytes and the reference for each publisher"
        );
    }

    #[test]
    fn an_offset_comes_back() {
        let record = Record::decode(Bytes::new(), &Record::offset("c", 7));
        assert_eq!(record, Some(Record::Offset { reference: b"c"[..].into(), offset: 7 }));
    }

    proptest! {
        #[test]
        fn any_bytes_are_survived(data: Vec<u8>, said: Vec<u8>) {
            if let Some(Record::Append(append)) = Record::decode(data.into(), &said) {
                let _ = append.entries().count();
            }
        }
    }
}
