//! Publishers: what they send goes to their stream as it came, and is confirmed when it is safe.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Context;

use metadata::Counted;
use queue::QueueId;
use rustc_hash::FxHashMap;
use stream::RecordBuilder;
use stream_protocol::publish::Entries;
use stream_protocol::{Code, Malformed, answer};
use topology::QueueRecord;

use crate::stream_client::Done;
use crate::task::Connection;

/// Entries of a publisher's first chunk at most; the limit doubles whenever a frame exceeds it. RabbitMQ's chunks begin as small, and consumers
/// count on that: their credit is in chunks, and `last` is one.
const FIRST_CHUNK_ENTRIES: usize = 32;

/// A publisher.
#[derive(Debug)]
pub(crate) struct Publisher {
    pub(crate) stream: Arc<QueueRecord>,
    /// By what it is known after a new start; empty: by nothing.
    pub(crate) reference: Box<str>,
    /// Tells it from an older one with the same number.
    epoch: u64,
    /// See [`FIRST_CHUNK_ENTRIES`].
    chunk_entries: usize,
    pub(crate) published: u64,
    pub(crate) confirmed: u64,
    pub(crate) refused: u64,
    /// A clone of `Streaming::publishers`.
    _counted: Arc<()>,
}

/// What is on its way to the disks.
#[derive(Debug)]
struct Awaited {
    publisher: u8,
    epoch: u64,
    ids: Vec<u64>,
}

/// The publishers of a connection, by their numbers.
#[derive(Debug, Default)]
pub(crate) struct Publishers {
    pub(crate) all: BTreeMap<u8, Publisher>,
    next_epoch: u64,
    /// By ticket.
    awaited: FxHashMap<u64, Awaited>,
    done: Vec<Done>,
}

impl Publishers {
    /// A publisher begins, whose number is free.
    pub(crate) fn begin(&mut self, number: u8, stream: Arc<QueueRecord>, reference: &str, counted: Arc<()>) {
        let epoch = self.next_epoch;
        self.next_epoch += 1;
        let publisher = Publisher {
            stream,
            reference: reference.into(),
            epoch,
            chunk_entries: FIRST_CHUNK_ENTRIES,
            published: 0,
            confirmed: 0,
            refused: 0,
            _counted: counted,
        };
        self.all.insert(number, publisher);
    }

    /// Whether a publisher has this reference for a stream.
    pub(crate) fn has_reference(&self, stream: &str, reference: &str) -> bool {
        !reference.is_empty()
            && self.all.values().any(|other| *other.stream.name == *stream && *other.reference == *reference)
    }

    /// Forgets those of a stream. Returns its name, if there were any.
    pub(crate) fn forget_stream(&mut self, stream: QueueId) -> Option<String> {
        let mut name = None;
        self.all.retain(|_, publisher| {
            let stays = publisher.stream.id != stream;
            if !stays {
                name.get_or_insert_with(|| publisher.stream.name.to_string());
            }
            stays
        });
        name
    }
}

impl Connection {
    /// Takes what a publisher sends.
    pub(crate) fn publish(&mut self, number: u8, entries: Entries<'_>) -> Result<(), Malformed> {
        let Some(publisher) = self.publishers.all.get_mut(&number) else {
            let ids = entries.map(|entry| entry.map(|entry| entry.id)).collect::<Result<Vec<u64>, _>>()?;
            self.refuse_entries(number, Code::PublisherDoesNotExist, ids);
            return Ok(());
        };
        let begin =
            |publisher: &Publisher| RecordBuilder::new(Some(&*publisher.reference).filter(|name| !name.is_empty()));
        let max_uncompressed = self.node.settings().stream.max_uncompressed_batch_bytes;
        let (mut record, mut ids, mut refused) = (begin(publisher), Vec::new(), Vec::new());
        record.reserve(entries.bytes());
        let mut messages = 0;
        for entry in entries {
            let entry = entry?;
            let data = entry.entry.data();
            match entry.entry.batch {
                // What follows in the frame is refused, too: the ids that are stored have no gap then.
                _ if !refused.is_empty() => refused.push(entry.id),
                None => record.message(entry.id, entry.filter_value, data),
                Some(batch) => match batch.check(data, max_uncompressed) {
                    Ok(()) => {
                        let (compression, records) = (batch.compression, batch.messages);
                        let uncompressed_bytes = batch.uncompressed_bytes;
                        record.batch(entry.id, stream::Batch { compression, records, uncompressed_bytes, data });
                    }
                    Err(problem) => {
                        let stream = &*publisher.stream.name;
                        tracing::warn!(peer = %self.session.peer(), stream, id = entry.id, "rejected messages from a stream publisher: {problem}");
                        refused.push(entry.id);
                    }
                },
            }
            if refused.is_empty() {
                publisher.published += 1;
                ids.push(entry.id);
                messages += u64::from(entry.entry.messages());
            }
            let ends_chunk = ids.len() == publisher.chunk_entries;
            if ends_chunk || record.is_full() {
                let ticket = self.client.append(&publisher.stream, std::mem::replace(&mut record, begin(publisher)));
                let ids = std::mem::take(&mut ids);
                self.publishers.awaited.insert(ticket, Awaited { publisher: number, epoch: publisher.epoch, ids });
            }
            if ends_chunk {
                self.client.end_chunk(&publisher.stream);
                publisher.chunk_entries *= 2;
            }
        }
        if !record.is_empty() {
            let ticket = self.client.append(&publisher.stream, record);
            self.publishers.awaited.insert(ticket, Awaited { publisher: number, epoch: publisher.epoch, ids });
        }
        self.session.counters().add(Counted::StreamPublish, messages);
        if self.is_storage_short() && !self.is_blocked {
            // As with other protocols, the first publish during an alarm is the last.
            self.is_blocked = true;
            let reason = self.session.block_reason().unwrap_or_default();
            tracing::info!(connection = %self.log_name(), reason, "stream publisher blocked by a resource alarm");
        }
        if !refused.is_empty() {
            self.refuse_entries(number, Code::PreconditionFailed, refused);
        }
        Ok(())
    }

    fn refuse_entries(&mut self, number: u8, code: Code, ids: Vec<u64>) {
        if ids.is_empty() {
            return;
        }
        if let Some(publisher) = self.publishers.all.get_mut(&number) {
            publisher.refused += ids.len() as u64;
        }
        self.count_error(code);
        answer::publish_error(self.output.buffer(), number, code, ids);
    }

    /// Tells publishers what is safe: all that is at this moment in one frame for each.
    pub(crate) fn take_confirms(&mut self, context: &mut Context<'_>) -> bool {
        let mut done = std::mem::take(&mut self.publishers.done);
        if self.client.poll_done(context, &mut done).is_pending() {
            self.publishers.done = done;
            return false;
        }
        let mut safe: BTreeMap<u8, Vec<u64>> = BTreeMap::new();
        for Done { ticket, is_stored } in done.drain(..) {
            let Some(Awaited { publisher: number, epoch, ids }) = self.publishers.awaited.remove(&ticket) else {
                continue;
            };
            // An older publisher of the same number is not there to be told.
            let Some(publisher) = self.publishers.all.get_mut(&number).filter(|one| one.epoch == epoch) else {
                continue;
            };
            if is_stored {
                publisher.confirmed += ids.len() as u64;
                self.session.counters().add(Counted::StreamConfirm, ids.len() as u64);
                let of_publisher = safe.entry(number).or_default();
                if of_publisher.is_empty() { *of_publisher = ids } else { of_publisher.extend(ids) }
            } else {
                self.refuse_entries(number, Code::StreamNotAvailable, ids);
            }
        }
        self.publishers.done = done;
        for (number, ids) in safe {
            answer::confirm(self.output.buffer(), number, ids);
        }
        true
    }
}
