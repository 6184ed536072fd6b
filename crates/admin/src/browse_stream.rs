//! Browsing a stream: a page of its messages from any offset or time on.

use std::sync::Arc;

use queue::{Message, Sequence, Stamp, Standing};
use shards::convert;
use stream::{ChunkRef, Entries, Entry, OffsetSpec, ReadError, Stream};
use tokio::time::Instant;
use topology::{QueueKind, QueueRecord};

use crate::browse::{
    Browse, Found, MAX_EXAMINED, MAX_PAGE_BYTES, MAX_PAGE_MESSAGES, PAGE_PATIENCE, PAGES, Page, page_from_json,
};
use crate::remote_streams::StreamQuery;
use crate::{Admin, AdminError};

impl Admin {
    /// The offsets of a stream's oldest message and of its next one. Returns `None` for a queue.
    ///
    /// # Errors
    /// The virtual host or the queue does not exist, or no current replica responds.
    pub async fn stream_offsets(&self, vhost: &str, name: &str) -> Result<Option<(u64, u64)>, AdminError> {
        let record = self.find_queue(vhost, name)?;
        if record.kind != QueueKind::Stream {
            return Ok(None);
        }
        let local_read = async { Ok(self.local_stream_offsets(&record)) };
        self.read_current(&record, StreamQuery::Offsets, |it| serde_json::from_value(it).ok(), local_read)
            .await
            .map(Some)
    }

    pub(crate) fn local_stream_offsets(&self, record: &QueueRecord) -> (u64, u64) {
        let stream = self.node.shards().stream(record);
        (stream.status().first_offset, stream.logged_end())
    }

    /// A page of a stream's messages: sequences are offsets. One that may only be so old begins where that is, without a look at what is before.
    pub(crate) async fn browse_stream(&self, record: &QueueRecord, browse: &Browse) -> Result<Page, AdminError> {
        let Browse { from, count, payload_bytes, .. } = *browse;
        let query = StreamQuery::Browse { from, count, payload_bytes, filter: browse.filter.to_json() };
        self.read_current(record, query, |page| page_from_json(&page), self.browse_local_stream(record, browse)).await
    }

    pub(crate) async fn browse_local_stream(&self, record: &QueueRecord, browse: &Browse) -> Result<Page, AdminError> {
        let _place = PAGES.acquire().await.expect("the semaphore is never closed");
        let (stream, name, browse) = (self.node.shards().stream(record), Arc::clone(&record.name), browse.clone());
        let reading = tokio::task::spawn_blocking(move || Walk::through(&stream, &name, &browse));
        match reading.await {
            Ok(Ok(page)) => Ok(page),
            Ok(Err(error)) => Err(AdminError::Unavailable(format!("stream '{}': {error}", record.name))),
            Err(_) => Err(AdminError::Unavailable("the node is shutting down".to_owned())),
        }
    }
}

/// The way through a stream for one page.
struct Walk<'a> {
    name: &'a str,
    browse: &'a Browse,
    /// The offset with which the page begins: chunks before have others, too.
    first: u64,
    page: Page,
    bytes: usize,
}

impl Walk<'_> {
    fn through(stream: &Arc<Stream>, name: &str, browse: &Browse) -> Result<Page, ReadError> {
        let deadline = Instant::now() + PAGE_PATIENCE;
        // What comes from now on is on the next page: so that this one has an end.
        let end = stream.logged_end();
        let since = browse.filter.after_ms().map(|ms| OffsetSpec::Timestamp(i64::try_from(ms).unwrap_or(i64::MAX)));
        let since = since.map_or(Ok(0), |since| stream.resolve_logged(since))?;
        let first = stream.resolve_logged(OffsetSpec::Offset(browse.from.max(since)))?;
        let readable_end = stream.readable_end(first..end)?;
        let mut reader = stream.reader(OffsetSpec::Offset(first), None)?;
        let mut walk = Walk { name, browse, first, page: Page { next: Some(first), end, ..Page::default() }, bytes: 0 };
        while reader.next_offset().max(first) < readable_end {
            let before = reader.next_offset();
            match reader.next_chunk()? {
                Some(chunk) if browse.filter.before_ms().is_some_and(|before| time_of(&chunk) >= before) => {
                    return Ok(Page { next: None, ..walk.page });
                }
                Some(chunk) if !walk.take(&chunk)? => return Ok(walk.page),
                // It cannot be had yet: the next page begins there.
                None if reader.next_offset() == before => return Ok(walk.page),
                // It was taken. Or there is none, as chunks that are damaged were passed over.
                _ => {}
            }
            walk.page.next = Some(reader.next_offset());
            if Instant::now() >= deadline {
                return Ok(walk.page);
            }
        }
        // Another replica may have written the rest.
        walk.page.next = (readable_end < end).then_some(readable_end);
        Ok(walk.page)
    }

    /// Adds the messages of a chunk. `false`: the page is full.
    fn take(&mut self, chunk: &ChunkRef) -> Result<bool, ReadError> {
        let data = chunk.read()?;
        let (mut offset, first) = (chunk.header().first_offset, self.first);
        let time = time_of(chunk);
        for entry in Entries::new(&data) {
            let next = offset + u64::from(entry.records());
            let messages: Vec<&[u8]> = match entry {
                Entry::Message(message) => vec![message],
                Entry::Batch(batch) => batch.messages().collect(),
            };
            // Those of a compressed batch are for clients of the stream protocol only.
            if messages.is_empty() {
                self.page.compressed += next.saturating_sub(offset.max(first));
            }
            for (offset, bytes) in (offset..next).zip(messages).filter(|(offset, _)| *offset >= first) {
                if self.is_full() {
                    self.page.next = Some(offset);
                    return Ok(false);
                }
                self.page.examined += 1;
                self.look_at(offset, time, convert::take(bytes, self.name, offset));
            }
            offset = next;
        }
        Ok(true)
    }

    fn is_full(&self) -> bool {
        let Page { messages, examined, .. } = &self.page;
        messages.len() >= self.browse.count.min(MAX_PAGE_MESSAGES)
            || self.bytes >= MAX_PAGE_BYTES
            || *examined >= MAX_EXAMINED
    }

    fn look_at(&mut self, offset: u64, enqueued_at_ms: u64, message: Message) {
        if !self.browse.filter.matches(Standing::Ready, enqueued_at_ms, &message) {
            return;
        }
        let stamp = Stamp { enqueued_at_ms, ttl_ms: Stamp::NO_TTL, priority: None };
        let found = Found {
            sequence: Sequence(offset),
            standing: Standing::Ready,
            redelivered: false,
            stamp,
            expires_at_ms: None,
            message,
        };
        let browsed = found.browsed(self.browse.payload_bytes);
        self.bytes += browsed.properties.len() + browsed.payload.len();
        self.page.messages.push(browsed);
    }
}

/// When a chunk was published, in milliseconds since 1970.
fn time_of(chunk: &ChunkRef) -> u64 {
    chunk.header().timestamp_ms.try_into().unwrap_or(0)
}
