//! Commands that are answered, on an open connection.

use std::sync::Arc;

use amqp::{AMQPValue, FieldTable, Name};
use metadata::Vhost;
use queue::QueueId;
use session::{Client, ErrorKind, QueueSpec, Refusal};
use stream::MAX_REFERENCE_BYTES;
use stream_protocol::read::{Pairs, Strings};
use stream_protocol::request::{Call, Versions};
use stream_protocol::{Code, Key, Malformed, answer};
use topology::auth::{Access, Permission, Resource, User};
use topology::{QueueKind, QueueRecord};

use crate::remote_reader::RemoteReader;
use crate::subscriptions::{Wanted, offset_spec};
use crate::task::{Connection, Phase};

/// Publishers and subscriptions have numbers of one byte.
const MAX_NUMBERS: usize = 256;

/// Arguments of streams by the names that clients use, and whether they are numbers.
const ARGUMENTS: [(&str, &str, bool); 6] = [
    ("initial-cluster-size", "x-initial-cluster-size", true),
    ("max-length-bytes", "x-max-length-bytes", true),
    ("max-age", "x-max-age", false),
    ("stream-max-segment-size-bytes", "x-stream-max-segment-size-bytes", true),
    ("queue-leader-locator", "x-queue-leader-locator", false),
    ("stream-filter-size-bytes", "x-stream-filter-size-bytes", true),
];

/// Makes the arguments of a queue of what a client says. `None`: a number that is none. What is not known is left out, as by RabbitMQ.
pub(crate) fn queue_arguments(said: Pairs<'_>) -> Option<FieldTable> {
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("stream".into()));
    for (name, value) in said {
        if let Some((_, argument, is_number)) = ARGUMENTS.iter().find(|(known, ..)| *known == name) {
            let value = match is_number {
                true => AMQPValue::LongLongInt(value.parse().ok()?),
                false => AMQPValue::LongString(value.into()),
            };
            arguments.insert((*argument).into(), value);
        }
    }
    Some(arguments)
}

/// A name as RabbitMQ takes it: without line breaks, and not one of the server's own.
pub(crate) fn usable_name(name: &str) -> Option<String> {
    let name: String = name.chars().filter(|c| !matches!(c, '\n' | '\r')).collect();
    (!name.is_empty() && !name.starts_with("amq.")).then_some(name)
}

/// The response code for a refusal of the session core.
pub(crate) fn code_of(refusal: &Refusal) -> Code {
    match refusal.kind() {
        ErrorKind::PermissionDenied | ErrorKind::AccessRefused => Code::AccessRefused,
        ErrorKind::Unavailable | ErrorKind::Internal => Code::InternalError,
        _ => Code::PreconditionFailed,
    }
}

impl Connection {
    /// The user. There is one from the login on.
    pub(crate) fn user(&self) -> &Arc<User> {
        self.session.user()
    }

    /// The virtual host. There is one from when the connection is open.
    pub(crate) fn vhost(&self) -> &Arc<Vhost> {
        self.session.vhost()
    }

    /// Whether the disk alarm or the virtual host's storage limit blocks stream publishers. The connection must be open.
    pub(crate) fn is_storage_short(&self) -> bool {
        self.node.alarms().is_disk_short() || self.vhost().is_at_storage_limit()
    }

    pub(crate) async fn call(&mut self, correlation: u32, call: Call<'_>) -> Result<(), Malformed> {
        match self.phase {
            Phase::Open => {}
            Phase::Opening(opening) => return self.opening_call(opening, correlation, call).await,
            Phase::Closing { .. } | Phase::Gone { .. } => return Ok(()),
        }
        if !self.await_current_metadata().await {
            return Ok(());
        }
        let key = call.key();
        let code = match call {
            Call::DeclarePublisher { publisher, reference, stream } => {
                self.declare_publisher(publisher, reference, stream).await
            }
            Call::DeletePublisher { publisher } => match self.publishers.all.remove(&publisher) {
                Some(deleted) => {
                    self.stop_using(&deleted.stream);
                    Code::Ok
                }
                None => Code::PublisherDoesNotExist,
            },
            Call::Subscribe { subscription: number, stream, offset, credit, properties } => {
                let code = self.check_subscribe(stream, &Wanted { number, offset, credit, properties }).await;
                self.respond(key, correlation, code);
                if code == Code::Ok {
                    self.subscribed(number);
                }
                return Ok(());
            }
            Call::Unsubscribe { subscription } => match self.unsubscribe(subscription) {
                true => Code::Ok,
                false => Code::SubscriptionIdDoesNotExist,
            },
            Call::Create { stream, arguments } => self.create(stream, arguments).await,
            Call::Delete { stream } => self.delete(stream).await,
            Call::CreateSuperStream { name, partitions, binding_keys, arguments } => {
                self.create_super_stream(name, partitions, binding_keys, arguments).await
            }
            Call::DeleteSuperStream { name } => self.delete_super_stream(name).await,
            Call::SaslAuthenticate { mechanism, response } => {
                self.log_in_again(correlation, mechanism, response).await;
                return Ok(());
            }
            Call::Close { code, reason } => {
                tracing::debug!(connection = %self.log_name(), code, reason, "client is closing the stream connection");
                self.end();
                Code::Ok
            }
            Call::PeerProperties(_) | Call::SaslHandshake | Call::Open { .. } => {
                return Err(Malformed("this command is valid only before the connection is open"));
            }
            question => {
                self.question(correlation, question).await;
                return Ok(());
            }
        };
        self.respond(key, correlation, code);
        Ok(())
    }

    /// Commands that change nothing, and whose answers say more than a code.
    async fn question(&mut self, correlation: u32, call: Call<'_>) {
        let key = call.key();
        let split = |result: Result<u64, Code>| result.map_or_else(|code| (code, 0), |number| (Code::Ok, number));
        let (code, number) = match call {
            Call::Metadata { streams } => return self.metadata(correlation, streams).await,
            Call::Route { routing_key, super_stream } => {
                let routed = self.route(routing_key, super_stream).await;
                return self.respond_with_names(key, correlation, routed);
            }
            Call::Partitions { super_stream } => {
                let partitions = self.partitions(super_stream).await;
                return self.respond_with_names(key, correlation, partitions);
            }
            Call::ExchangeCommandVersions(versions) => return self.exchange_versions(correlation, &versions),
            Call::StreamStats { stream } => return self.stream_stats(correlation, stream).await,
            Call::QueryPublisherSequence { reference, stream } => {
                split(self.query_publishing_id(stream, reference).await)
            }
            Call::QueryOffset { reference, stream } => split(self.query_offset(stream, reference).await),
            Call::ResolveOffsetSpec { stream, offset, properties } => {
                let (code, offset) = split(self.resolve(stream, offset, properties).await);
                self.count_error(code);
                const OFFSET: u16 = 4;
                return answer::response_with(self.output.buffer(), key, correlation, code, |writer| {
                    writer.u16(OFFSET).u64(offset)
                });
            }
            // All others were handled before.
            _ => return self.respond(key, correlation, Code::UnknownFrame),
        };
        self.count_error(code);
        answer::response_with(self.output.buffer(), key, correlation, code, |writer| writer.u64(number));
    }

    fn respond_with_names(&mut self, key: Key, correlation: u32, names: Result<Vec<String>, Code>) {
        let (code, names) = names.map_or_else(|code| (code, Vec::new()), |names| (Code::Ok, names));
        self.count_error(code);
        answer::response_with(self.output.buffer(), key, correlation, code, |writer| writer.strings(names));
    }

    fn exchange_versions(&mut self, correlation: u32, versions: &[Versions]) {
        // Every client that names the command takes version 2, as with RabbitMQ.
        self.wants_committed |= versions.iter().any(|one| one.key == Key::Deliver as u16 && one.max >= 2);
        let known = Key::ALL.iter().filter_map(|key| Some((*key as u16, key.max_version()?)));
        answer::response_with(self.output.buffer(), Key::ExchangeCommandVersions, correlation, Code::Ok, |writer| {
            writer.list(known, |writer, (key, max)| writer.u16(key).u16(1).u16(max))
        });
    }

    // ---- permissions ------------------------------------------------------------------------------------------------

    /// Whether the user may do this, whichever backend knows that.
    pub(crate) async fn may(&self, resource: Resource<'_>, permission: Permission) -> bool {
        let access = Access::Resource(resource, permission);
        session::authorize(&self.node, self.user(), self.vhost().name(), access).await.is_ok()
    }

    pub(crate) async fn may_read_or_write(&self, resource: Resource<'_>) -> bool {
        self.may(resource, Permission::Read).await || self.may(resource, Permission::Write).await
    }

    /// The stream of this name; none, if that is another queue.
    pub(crate) fn find(&self, name: &str) -> Option<Arc<QueueRecord>> {
        let topology = self.vhost().read();
        topology.find_queue(name).filter(|record| record.kind == QueueKind::Stream).cloned()
    }

    async fn allowed(&self, name: &str, permission: Permission) -> Result<Arc<QueueRecord>, Code> {
        if !self.may(Resource::Queue(name), permission).await {
            return Err(Code::AccessRefused);
        }
        self.find(name).ok_or(Code::StreamDoesNotExist)
    }

    pub(crate) async fn readable(&self, name: &str) -> Result<Arc<QueueRecord>, Code> {
        self.allowed(name, Permission::Read).await
    }

    /// The user has a new token: what that does not allow any more ends.
    pub(crate) async fn look_at_permissions(&mut self) {
        let published =
            self.publishers.all.values().map(|publisher| (Arc::clone(&publisher.stream), Permission::Write));
        let read = self.subscriptions.all.values().map(|one| (Arc::clone(&one.stream), Permission::Read));
        let used: Vec<_> = published.chain(read).collect();
        for (stream, permission) in used {
            if !self.may(Resource::Queue(&stream.name), permission).await {
                self.stream_is_gone(stream.id);
                self.stop_using(&stream);
            }
        }
    }

    // ---- publishers and subscriptions -------------------------------------------------------------------------------

    /// A stream's deletion is answered before its users have the notice: one who knows of it may use its numbers again.
    fn forget_if_deleted(&mut self, stream: Option<QueueId>) {
        if let Some(deleted) = stream.filter(|stream| self.vhost().read().find_queue_by_id(*stream).is_none()) {
            self.stream_is_gone(deleted);
        }
    }

    async fn declare_publisher(&mut self, number: u8, reference: &str, stream: &str) -> Code {
        self.forget_if_deleted(self.publishers.all.get(&number).map(|publisher| publisher.stream.id));
        if self.node.alarms().is_disk_short() {
            tracing::info!(connection = %self.log_name(), stream, "refused a stream publisher: the disk alarm is set");
            return Code::PreconditionFailed;
        }
        if self.vhost().is_at_storage_limit() {
            tracing::info!(connection = %self.log_name(), stream, "refused a stream publisher: the vhost storage limit is reached");
            return Code::PreconditionFailed;
        }
        let found = match self.allowed(stream, Permission::Write).await {
            Err(Code::AccessRefused) => return Code::AccessRefused,
            found => found,
        };
        let is_taken = self.publishers.all.contains_key(&number) || self.publishers.has_reference(stream, reference);
        if reference.len() > MAX_REFERENCE_BYTES || is_taken || self.publishers.all.len() >= MAX_NUMBERS {
            return Code::PreconditionFailed;
        }
        match found {
            Ok(stream) => {
                self.begin_to_use(&stream);
                self.publishers.begin(number, stream, reference, std::sync::Arc::clone(&self.streaming.publishers));
                Code::Ok
            }
            Err(code) => code,
        }
    }

    async fn check_subscribe(&mut self, stream: &str, wanted: &Wanted<'_>) -> Code {
        let stream = match self.readable(stream).await {
            Ok(stream) => stream,
            Err(code) => return code,
        };
        if wanted.properties.get("name").is_some_and(|name| name.len() > MAX_REFERENCE_BYTES) {
            return Code::PreconditionFailed;
        }
        self.forget_if_deleted(self.subscriptions.all.get(&wanted.number).map(|subscription| subscription.stream.id));
        if self.subscriptions.all.contains_key(&wanted.number) {
            return Code::SubscriptionIdExists;
        }
        let from = offset_spec(wanted.offset);
        if self.can_resolve(&stream, from).await {
            return self.subscribe(&stream, wanted, None);
        }
        // As on RabbitMQ, a client must subscribe at a replica that the metadata response names. It names none if all are drained.
        if !self.can_read_remotely() || self.has_replica_endpoint(&stream).await {
            return Code::StreamNotAvailable;
        }
        match self.resolve_on_leader(&stream, from).await {
            Some(offset) => self.subscribe(&stream, wanted, Some(RemoteReader::new(offset))),
            None => Code::StreamNotAvailable,
        }
    }

    /// Keeps how far a consumer has read. There is no answer, whatever becomes of it.
    pub(crate) async fn store_offset(&mut self, reference: &str, stream: &str, offset: u64) {
        if self.phase != Phase::Open {
            return;
        }
        let subscribed = self.subscriptions.all.values().find(|one| *one.stream.name == *stream);
        let found = match subscribed {
            Some(subscription) => Ok(Arc::clone(&subscription.stream)),
            None => {
                if !self.await_current_metadata().await {
                    return;
                }
                self.readable(stream).await
            }
        };
        let was_recovered = |shard| self.node.membership().was_recovered_since(shard, &self.epochs);
        match found {
            // The offset can be beyond the end of the recovered stream. Its consumer would then skip new messages.
            Ok(found) if found.location.shard().is_some_and(was_recovered) => {
                tracing::warn!(connection = %self.log_name(), stream, "closing a connection that has stored an offset after the recovery of its stream");
                self.end();
            }
            Ok(stream) if reference.len() <= MAX_REFERENCE_BYTES => {
                self.client.store_offset(&stream, reference, offset)
            }
            Ok(_) => {
                tracing::warn!(connection = %self.log_name(), stream, "cannot store a consumer offset: the reference is too long")
            }
            Err(code) => {
                tracing::warn!(connection = %self.log_name(), stream, "cannot store a consumer offset: {}", code.text());
            }
        }
    }

    // ---- streams ----------------------------------------------------------------------------------------------------

    /// A client with the user's permissions, for creating and deleting queues and exchanges.
    pub(crate) fn declarer(&self) -> Result<Client, Code> {
        // The name can belong to a later virtual host.
        if self.vhost().is_ended() {
            return Err(Code::InternalError);
        }
        Client::open(&self.node, self.user(), self.vhost().name(), self.session.peer().ip()).ok_or(Code::InternalError)
    }

    async fn create(&mut self, name: &str, said: Pairs<'_>) -> Code {
        let (Some(name), Some(arguments)) = (usable_name(name), queue_arguments(said)) else {
            return Code::PreconditionFailed;
        };
        let was_there = self.find(&name).is_some();
        match self.declare(&name, arguments).await {
            Ok(()) if was_there => Code::StreamExists,
            Ok(()) => Code::Ok,
            Err(code) => code,
        }
    }

    pub(crate) async fn declare(&self, name: &str, arguments: FieldTable) -> Result<(), Code> {
        let mut client = self.declarer()?;
        let checked = Name::new(name).map_err(|_| Code::PreconditionFailed)?;
        let spec = QueueSpec { name: checked, durable: true, arguments, ..QueueSpec::default() };
        client.declare_queue(&spec).await.map_err(|refusal| {
            tracing::warn!(connection = %self.log_name(), stream = name, "cannot create a stream: {refusal}");
            code_of(&refusal)
        })
    }

    pub(crate) async fn delete(&self, name: &str) -> Code {
        let name = usable_name(name).unwrap_or_default();
        if !self.may(Resource::Queue(&name), Permission::Configure).await {
            return Code::AccessRefused;
        }
        if self.find(&name).is_none() {
            return Code::StreamDoesNotExist;
        }
        let Ok(mut client) = self.declarer() else { return Code::InternalError };
        match self.unless_disconnected(client.delete_queue(&name, false, false)).await {
            None => Code::InternalError,
            Some(Ok(_)) => Code::Ok,
            Some(Err(refusal)) => {
                tracing::warn!(connection = %self.log_name(), stream = name, "cannot delete a stream: {refusal}");
                code_of(&refusal)
            }
        }
    }

    async fn stream_stats(&mut self, correlation: u32, name: &str) {
        let (code, status) = match self.readable(name).await {
            Ok(stream) => match shards::status_of_stream(self.node.shards().context(), &stream).await {
                None => (Code::StreamNotAvailable, None),
                status => (Code::Ok, status),
            },
            Err(code) => (code, None),
        };
        self.count_error(code);
        let signed = |offset: Option<u64>| offset.and_then(|offset| i64::try_from(offset).ok()).unwrap_or(-1);
        // All that is there is on a majority of the nodes.
        let numbers = status.map(|status| {
            [
                ("first_chunk_id", signed(status.first_chunk)),
                ("last_chunk_id", signed(status.last_chunk)),
                ("committed_chunk_id", signed(status.last_chunk)),
                ("committed_offset", signed(status.last_chunk.and_then(|_| status.next_offset.checked_sub(1)))),
            ]
        });
        answer::response_with(self.output.buffer(), Key::StreamStats, correlation, code, |writer| {
            writer.list(numbers.into_iter().flatten(), |writer, (name, number)| writer.string(name).i64(number))
        });
    }

    async fn metadata(&mut self, correlation: u32, streams: Strings<'_>) {
        let mut names: Vec<&str> = streams.collect();
        names.sort_unstable();
        names.dedup();
        let mut found = Vec::with_capacity(names.len());
        for name in names {
            let stream = match self.may_read_or_write(Resource::Queue(name)).await {
                true => self.find(name).ok_or(Code::StreamDoesNotExist),
                false => Err(Code::AccessRefused),
            };
            found.push((name, stream));
        }
        self.tell_places(correlation, &found).await;
    }
}
