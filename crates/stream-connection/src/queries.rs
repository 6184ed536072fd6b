//! Queries for a stream's publishing IDs and offsets. The local replica answers if it is current, and the leader otherwise.

use std::sync::Arc;

use inboxes::FeatureLevel;
use shards::StreamLookup;
use stream::Stream;
use stream_protocol::Code;
use stream_protocol::read::Pairs;
use stream_protocol::request::OffsetSpec;
use tokio::time::{Instant, timeout_at};
use topology::QueueRecord;

use crate::stream_client::QUERY_TIMEOUT;
use crate::subscriptions::{filter_spec, offset_spec};
use crate::task::Connection;

impl Connection {
    /// The last publishing ID of a reference, or 0. With an outdated ID, the publisher would reuse IDs, and the leader would confirm and
    /// drop its new messages as duplicates. This query therefore commits a barrier even during a disk alarm.
    pub(crate) async fn query_publishing_id(&mut self, name: &str, reference: &str) -> Result<u64, Code> {
        let (stream, deadline) = (self.readable(name).await?, Instant::now() + QUERY_TIMEOUT);
        if !self.must_ask_leader(&stream)
            && self.client.catch_up(&stream).await
            && let Some(id) = self.read_replica(&stream, |replica| replica.publisher_sequence(reference))
        {
            return Ok(id.unwrap_or(0));
        }
        Ok(self.ask_leader(&stream, StreamLookup::PublishingId(reference.into()), deadline).await?.unwrap_or(0))
    }

    /// The stored offset of a reference. An outdated offset is acceptable, because it skips only messages that the consumer has processed
    /// before. An outdated [`Code::NoOffset`] is not, because the consumer can then skip others.
    pub(crate) async fn query_offset(&mut self, name: &str, reference: &str) -> Result<u64, Code> {
        let (stream, deadline) = (self.readable(name).await?, Instant::now() + QUERY_TIMEOUT);
        if let Some(offset) = self.client.offset_on_its_way(&stream, reference) {
            return Ok(offset);
        }
        let local = |this: &Self| this.read_replica(&stream, |replica| replica.stored_offset(reference));
        if !self.must_ask_leader(&stream) {
            let is_current = self.catch_up(&stream, reference).await;
            match local(self) {
                Some(Some(offset)) => return Ok(offset),
                Some(None) if is_current => return Err(Code::NoOffset),
                _ => {}
            }
        }
        match self.ask_leader(&stream, StreamLookup::StoredOffset(reference.into()), deadline).await {
            Ok(offset) => offset.ok_or(Code::NoOffset),
            Err(code) => local(self).flatten().ok_or(code),
        }
    }

    /// The offset at which a subscription with these arguments would start.
    pub(crate) async fn resolve(&mut self, name: &str, offset: OffsetSpec, properties: Pairs<'_>) -> Result<u64, Code> {
        let (stream, deadline) = (self.readable(name).await?, Instant::now() + QUERY_TIMEOUT);
        let (offset, filter) = (offset_spec(offset), filter_spec(properties));
        let first_match = |replica: &Arc<Stream>| replica.reader(offset, filter.clone()).map(|it| it.first_match());
        if self.can_resolve(&stream, offset).await
            && let Some(first) = self.read_replica(&stream, first_match)
        {
            return first.map_err(|_| Code::NoOffset);
        }
        self.ask_leader(&stream, StreamLookup::Chunk(offset, filter), deadline).await?.ok_or(Code::NoOffset)
    }

    /// The offset of a start position on the stream's leader. Returns `None` if no leader responds in time.
    pub(crate) async fn resolve_on_leader(&mut self, stream: &QueueRecord, offset: stream::OffsetSpec) -> Option<u64> {
        self.ask_leader(stream, StreamLookup::Position(offset), Instant::now() + QUERY_TIMEOUT).await.ok()?
    }

    /// Reads from the local replica. Returns `None` if this node has none, or if it closes before the read has ended.
    pub(crate) fn read_replica<T>(&self, stream: &QueueRecord, read: impl FnOnce(&Arc<Stream>) -> T) -> Option<T> {
        let shards = self.node.shards();
        let replica = (!shards.is_remote_stream(stream)).then(|| shards.stream(stream))?;
        let result = read(&replica);
        // A stream is empty after its replica has closed.
        (!replica.has_ended() && !shards.is_remote_stream(stream)).then_some(result)
    }

    /// Waits until the local replica has the offsets that clients have stored through any node. During a disk alarm it writes a barrier
    /// only if the replica has no offset for `reference` and can be outdated.
    async fn catch_up(&mut self, stream: &QueueRecord, reference: &str) -> bool {
        let skips_barrier = self.node.alarms().is_disk_short()
            && (!self.node.shards().needs_stream_barrier(stream, offset_spec(OffsetSpec::Next))
                || self.read_replica(stream, |replica| replica.stored_offset(reference)).flatten().is_some());
        skips_barrier || self.client.catch_up(stream).await
    }

    /// Whether this node has no replica of a stream, or cannot [catch up](Self::catch_up) with its leader.
    fn must_ask_leader(&self, stream: &QueueRecord) -> bool {
        let peers = self.node.peers();
        // Earlier releases answer no lookup.
        let is_follower = |shard| {
            let leader = self.node.groups().leader(shard);
            leader.is_none_or(|it| it != peers.me() && peers.peer_supports(it, FeatureLevel::PARTIAL_REPLICATION))
        };
        self.node.shards().is_remote_stream(stream)
            || self.node.alarms().is_disk_short() && stream.location.shard().is_some_and(is_follower)
    }

    /// Looks up a number at the leader of a stream, unless `deadline` has passed. The publishes and offsets that this node has sent precede
    /// the lookup. During a disk alarm, that holds only for a [publishing ID](Self::query_publishing_id).
    async fn ask_leader(
        &mut self,
        stream: &QueueRecord,
        lookup: StreamLookup,
        deadline: Instant,
    ) -> Result<Option<u64>, Code> {
        if Instant::now() >= deadline {
            return Err(Code::StreamNotAvailable);
        }
        let ask = async {
            if matches!(lookup, StreamLookup::PublishingId(_)) || !self.node.alarms().is_disk_short() {
                self.client.commit(stream, self.node.connections().new_id()).await;
            }
            shards::look_up_in_stream(self.node.shards().context(), stream, lookup).await
        };
        timeout_at(deadline, ask).await.ok().flatten().ok_or(Code::StreamNotAvailable)
    }
}
