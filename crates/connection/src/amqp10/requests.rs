//! Requests to `/management`, and the methods of AMQP 0-9-1 that they stand for. Checks, status codes and texts are RabbitMQ's.

use amqp::methods::{AMQPClass, exchange, queue};
use amqp::{Exception, FieldTable, LimitError, MethodId, Name, ReplyCode, TableWriter, short_string};
use amqp10::address::{decode, encode as quote};
use amqp10::convert::{from_table_value, to_table};
use amqp10::encode::{self, Writer};
use amqp10::message::{binary_term, term};
use amqp10::value::{Items, Value};
use bytes::BytesMut;
use topology::auth::{Permission, Resource};
use topology::{DestinationKind, ExchangeKind, QueueKind, QueueRecord, type_name};

use super::management::Response;
use super::{Fault10, is_queue_limit, rights};
use crate::direct_reply;
use crate::session::Session;

/// Longest path with its query, in bytes. A binding with three percent-encoded names of the greatest length takes 2,400.
const MAX_PATH_BYTES: usize = 4096;

/// What the answer to a method becomes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Then {
    /// The queue, with its numbers. `is_new`: it was not there before.
    Queue { name: Name, is_new: bool, durable: Option<bool> },
    /// The requester behind an address of direct replies still waits.
    Requester,
    /// How many messages went.
    Count,
    /// Nothing more to say.
    Done,
    /// A new token is taken.
    Renewed,
}

impl Then {
    /// What is said of a refusal.
    pub(super) fn refusal(&self, exception: &Exception) -> Response {
        let status = match (exception.code, self) {
            _ if is_queue_limit(exception) => "403",
            // The queue type does not support being exclusive, auto-delete or transient.
            _ if exception.text.starts_with("invalid property ") => "400",
            (ReplyCode::PreconditionFailed, Self::Queue { .. }) => "409",
            (ReplyCode::PreconditionFailed, Self::Done) if exception.method == MethodId::EXCHANGE_DECLARE => "409",
            (ReplyCode::NotFound, Self::Queue { .. } | Self::Requester | Self::Count) => "404",
            _ => "400",
        };
        Response::text(status, &exception.text)
    }
}

/// A request that needs no method, or cannot have one.
pub(super) enum Answered {
    Now(Response),
    Fault(Fault10),
}

impl From<Fault10> for Answered {
    fn from(fault: Fault10) -> Self {
        Self::Fault(fault)
    }
}

impl From<LimitError> for Answered {
    fn from(error: LimitError) -> Self {
        no("400", error.to_string())
    }
}

type Understood = Result<(AMQPClass, Then), Answered>;

fn no(status: &'static str, text: impl AsRef<str>) -> Answered {
    Answered::Now(Response::text(status, text.as_ref()))
}

/// A segment of a path.
fn name_in(segment: &str) -> Result<Name, Answered> {
    let name = decode(segment).ok_or_else(|| no("400", format!("bad path segment '{segment}'")))?;
    Ok(Name::new(&name)?)
}

fn refuse_line_ends(name: &str) -> Result<(), Answered> {
    if name.contains(['\r', '\n']) {
        return Err(no("400", format!("Bad name '{name}': line feed and carriage return characters not allowed")));
    }
    Ok(())
}

/// A binding that a request speaks of.
struct Bound {
    source: Name,
    kind: DestinationKind,
    destination: Name,
    key: Name,
}

impl Session {
    /// Finds out what a request wants.
    pub(super) fn understand(&mut self, method: &str, path: &str, body: Items<'_>) -> Understood {
        if path.len() > MAX_PATH_BYTES {
            return Err(no("400", format!("path exceeds the maximum of {MAX_PATH_BYTES} bytes")));
        }
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let segments: Vec<&str> = path.strip_prefix('/').unwrap_or(path).split('/').collect();
        match (method, segments.as_slice()) {
            ("GET", ["queues", queue]) => self.get_queue(name_in(queue)?),
            ("PUT", ["queues", queue]) => self.put_queue(name_in(queue)?, body),
            ("DELETE", ["queues", queue, "messages"]) => {
                let queue = name_in(queue)?;
                rights(self.authorize(Resource::Queue(&queue), Permission::Read, MethodId::QUEUE_PURGE))?;
                let text = self.vhost().read().queue_text(&queue);
                let found = self.find(&queue).ok_or_else(|| no("404", format!("no {text}")))?;
                if found.kind == QueueKind::Stream {
                    return Err(no("400", format!("purge not supported by {text}")));
                }
                let purge = queue::Purge { queue: queue.to_short(), nowait: false };
                Ok((AMQPClass::Queue(queue::AMQPMethod::Purge(purge)), Then::Count))
            }
            ("DELETE", ["queues", queue]) => {
                let queue = name_in(queue)?;
                refuse_line_ends(&queue)?;
                if queue.is_empty() {
                    return Err(Answered::Now(count(0)));
                }
                rights(self.authorize(Resource::Queue(&queue), Permission::Configure, MethodId::QUEUE_DELETE))?;
                let delete = queue::Delete { queue: queue.to_short(), ..queue::Delete::default() };
                Ok((AMQPClass::Queue(queue::AMQPMethod::Delete(delete)), Then::Count))
            }
            ("PUT", ["exchanges", exchange]) => self.put_exchange(name_in(exchange)?, body),
            ("DELETE", ["exchanges", exchange]) => {
                let exchange = name_in(exchange)?;
                refuse_line_ends(&exchange)?;
                self.refuse_reserved_exchange(&exchange)?;
                rights(self.authorize(
                    Resource::Exchange(&exchange),
                    Permission::Configure,
                    MethodId::EXCHANGE_DELETE,
                ))?;
                let delete = exchange::Delete { exchange: exchange.to_short(), ..exchange::Delete::default() };
                Ok((AMQPClass::Exchange(exchange::AMQPMethod::Delete(delete)), Then::Done))
            }
            ("POST", ["bindings"]) => {
                let (bound, arguments) = binding_in(body)?;
                self.check_binding(&bound)?;
                Ok((bind(&bound, arguments), Then::Done))
            }
            ("GET", ["bindings"]) => self.get_bindings(query),
            ("DELETE", ["bindings", binding]) => self.delete_binding(binding),
            _ => Err(no("404", format!("no {method} {path}"))),
        }
    }

    fn find(&self, queue: &str) -> Option<std::sync::Arc<QueueRecord>> {
        self.vhost().read().find_queue(queue).cloned()
    }

    fn get_queue(&mut self, name: Name) -> Understood {
        let declare = queue::Declare { queue: name.to_short(), passive: true, ..queue::Declare::default() };
        let declare = AMQPClass::Queue(queue::AMQPMethod::Declare(declare));
        if name.starts_with(direct_reply::PSEUDO_QUEUE) {
            return Ok((declare, Then::Requester));
        }
        rights(self.authorize_question(Resource::Queue(&name), MethodId::QUEUE_DECLARE))?;
        let Some(found) = self.find(&name) else {
            return Err(no("404", format!("{} not found", self.vhost().read().queue_text(&name))));
        };
        // Its client has declared it as durable, unless it said otherwise, and is told so again.
        let durable = found.exclusive_owner.map(|_| true);
        Ok((declare, Then::Queue { name, is_new: false, durable }))
    }

    fn put_queue(&mut self, name: Name, body: Items<'_>) -> Understood {
        let mut declare = queue::Declare { queue: name.to_short(), durable: true, ..queue::Declare::default() };
        for (key, value) in body.pairs() {
            match (key.text(), value) {
                (Some("durable"), Value::Bool(durable)) => declare.durable = durable,
                (Some("exclusive"), Value::Bool(exclusive)) => declare.exclusive = exclusive,
                (Some("auto_delete"), Value::Bool(auto_delete)) => declare.auto_delete = auto_delete,
                (Some("arguments"), Value::Map(arguments)) => declare.arguments = table(arguments)?,
                _ => return Err(no("400", format!("bad queue property {{{},{}}}", term(key), term(value)))),
            }
        }
        if name.is_empty() {
            return Err(no("400", "declare queue with empty name not allowed"));
        }
        refuse_line_ends(&name)?;
        if name.starts_with("amq.") {
            let text = self.vhost().read().queue_text(&name);
            return Err(no("403", format!("{text} starts with reserved prefix 'amq.'")));
        }
        rights(self.authorize(Resource::Queue(&name), Permission::Configure, MethodId::QUEUE_DECLARE))?;
        let is_new = self.find(&name).is_none();
        if is_new {
            check_exchange_argument(&declare.arguments, "x-dead-letter-exchange")?;
        }
        let then = Then::Queue { is_new, durable: Some(declare.durable), name };
        Ok((AMQPClass::Queue(queue::AMQPMethod::Declare(declare)), then))
    }

    fn put_exchange(&mut self, name: Name, body: Items<'_>) -> Understood {
        let mut declare = exchange::Declare {
            exchange: name.to_short(),
            kind: "direct".into(),
            durable: true,
            ..exchange::Declare::default()
        };
        for (key, value) in body.pairs() {
            match (key.text(), value) {
                (Some("durable"), Value::Bool(durable)) => declare.durable = durable,
                (Some("auto_delete"), Value::Bool(auto_delete)) => declare.auto_delete = auto_delete,
                (Some("internal"), Value::Bool(internal)) => declare.internal = internal,
                (Some("type"), Value::String(kind)) => declare.kind = short_string(kind)?,
                (Some("arguments"), Value::Map(arguments)) => declare.arguments = table(arguments)?,
                _ => return Err(no("400", format!("bad exchange property {{{},{}}}", term(key), term(value)))),
            }
        }
        if ExchangeKind::from_name(declare.kind.as_str()).is_none() {
            return Err(no("400", format!("unknown exchange type '{}'", declare.kind.as_str())));
        }
        refuse_default_exchange(&name)?;
        rights(self.authorize(Resource::Exchange(&name), Permission::Configure, MethodId::EXCHANGE_DECLARE))?;
        if self.vhost().read().find_exchange(&name).is_none() {
            refuse_line_ends(&name)?;
            self.refuse_reserved_exchange(&name)?;
            check_exchange_argument(&declare.arguments, "alternate-exchange")?;
        }
        Ok((AMQPClass::Exchange(exchange::AMQPMethod::Declare(declare)), Then::Done))
    }

    fn refuse_reserved_exchange(&self, name: &str) -> Result<(), Answered> {
        refuse_default_exchange(name)?;
        if name.starts_with("amq.") {
            let text = self.vhost().read().exchange_text(name);
            return Err(no("403", format!("{text} starts with reserved prefix 'amq.'")));
        }
        Ok(())
    }

    fn check_binding(&self, bound: &Bound) -> Result<(), Answered> {
        refuse_default_exchange(&bound.source)?;
        refuse_line_ends(&bound.source)?;
        if bound.kind == DestinationKind::Exchange {
            refuse_default_exchange(&bound.destination)?;
        }
        refuse_line_ends(&bound.destination)?;
        let destination = match bound.kind {
            DestinationKind::Queue => Resource::Queue(&bound.destination),
            DestinationKind::Exchange => Resource::Exchange(&bound.destination),
        };
        rights(self.authorize(destination, Permission::Write, MethodId::QUEUE_BIND))?;
        rights(self.authorize(Resource::Exchange(&bound.source), Permission::Read, MethodId::QUEUE_BIND))?;
        rights(self.authorize_binding_key(&bound.source, &bound.key, MethodId::QUEUE_BIND))?;
        Ok(())
    }

    fn get_bindings(&mut self, query: &str) -> Understood {
        let mut fields: Vec<(&str, Name)> = Vec::new();
        for field in query.split('&').filter(|field| !field.is_empty()) {
            let (name, value) = field.split_once('=').unwrap_or((field, ""));
            fields.push((name, name_in(&value.replace('+', "%20"))?));
        }
        fields.sort();
        let field = |name| fields.iter().find(|(found, _)| *found == name).map(|(_, value)| value.clone());
        let (Some(source), Some(key)) = (field("src"), field("key")) else {
            return Err(no("400", "missing 'src' or 'key' in query"));
        };
        let (kind, destination) = match (field("dste"), field("dstq")) {
            (Some(exchange), _) => (DestinationKind::Exchange, exchange),
            (None, Some(queue)) => (DestinationKind::Queue, queue),
            (None, None) => return Err(no("400", missing_destination(&fields))),
        };
        let bound = Bound { source, kind, destination, key };
        self.check_binding(&bound)?;
        let mut body = BytesMut::new();
        encode::list(&mut body, |list| {
            for arguments in self.arguments_of(&bound) {
                list.write(|out| encode::map(out, |map| write_binding(map, &bound, &arguments)));
            }
        });
        Err(Answered::Now(Response { status: "200", body }))
    }

    /// The arguments of each binding with these ends and this key.
    fn arguments_of(&self, bound: &Bound) -> Vec<FieldTable> {
        let topology = self.vhost().read();
        let from = topology.bindings_from(&bound.source);
        let is_asked_for =
            |kind, destination, key| (kind, destination, key) == (bound.kind, &*bound.destination, &*bound.key);
        from.filter(|found| is_asked_for(found.destination_kind, found.destination, found.routing_key))
            .map(|found| found.arguments.clone())
            .collect()
    }

    fn delete_binding(&mut self, segment: &str) -> Understood {
        let bad = || no("400", format!("bad binding path segment '{segment}'"));
        let parts: Vec<(&str, &str)> = segment.split(';').map_while(|part| part.split_once('=')).collect();
        let [("src", source), (destination_is, destination), ("key", key), ("args", hash)] = *parts.as_slice() else {
            return Err(bad());
        };
        let kind = match destination_is {
            "dstq" => DestinationKind::Queue,
            "dste" => DestinationKind::Exchange,
            _ => return Err(bad()),
        };
        let name = |text| Ok::<_, Answered>(Name::new(&decode(text).ok_or_else(bad)?)?);
        let bound = Bound { source: name(source)?, kind, destination: name(destination)?, key: name(key)? };
        self.check_binding(&bound)?;
        let arguments = self.arguments_of(&bound).into_iter().find(|arguments| hash_of(arguments) == hash);
        match arguments {
            // What is not there need not be removed.
            None => Err(Answered::Now(Response::empty("204"))),
            Some(arguments) => Ok((unbind(&bound, arguments), Then::Done)),
        }
    }

    /// What a request is told when its method is done.
    pub(super) fn describe_answer(&self, then: &Then, answer: AMQPClass) -> Response {
        match (then, answer) {
            (Then::Queue { name, is_new, durable }, AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok))) => {
                let Some(record) = self.find(name) else { return Response::text("404", "the queue was deleted") };
                let status = if *is_new { "201" } else { "200" };
                let mut body = BytesMut::new();
                let counts = (ok.message_count, ok.consumer_count);
                encode::map(&mut body, |map| self.write_queue(map, &record, counts, durable.unwrap_or(record.durable)));
                Response { status, body }
            }
            (Then::Requester, AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok))) => {
                let (mut body, key) = (BytesMut::new(), Value::String);
                encode::map(&mut body, |map| {
                    map.entry(key("name"), Value::String(ok.queue.as_str()))
                        .entry(key("vhost"), Value::String(self.vhost().name()));
                    map.entry(key("type"), Value::String("rabbit_volatile_queue"))
                        .entry(key("durable"), Value::Bool(false));
                    map.entry(key("auto_delete"), Value::Bool(true)).entry(key("exclusive"), Value::Bool(true));
                    map.entry(key("message_count"), Value::Ulong(ok.message_count.into()));
                    map.entry(key("consumer_count"), Value::Uint(ok.consumer_count));
                    map.write(|out| encode::value(out, key("arguments")));
                    map.write(|out| encode::map(out, |_| ()));
                });
                Response { status: "200", body }
            }
            (_, AMQPClass::Queue(queue::AMQPMethod::PurgeOk(ok))) => count(ok.message_count),
            (_, AMQPClass::Queue(queue::AMQPMethod::DeleteOk(ok))) => count(ok.message_count),
            _ => Response::empty("204"),
        }
    }

    fn write_queue(
        &self,
        map: &mut Writer<'_>,
        record: &QueueRecord,
        (messages, consumers): (u32, u32),
        durable: bool,
    ) {
        let (leader, replicas) = self.node.shards().places_of(record);
        let key = Value::String;
        if let Some(leader) = &leader {
            map.entry(key("leader"), Value::String(leader));
        }
        map.entry(key("message_count"), Value::Ulong(messages.into()));
        map.entry(key("consumer_count"), Value::Uint(consumers));
        map.entry(key("name"), Value::String(&record.name)).entry(key("vhost"), Value::String(self.vhost().name()));
        map.entry(key("durable"), Value::Bool(durable)).entry(key("auto_delete"), Value::Bool(record.auto_delete));
        map.entry(key("exclusive"), Value::Bool(record.exclusive_owner.is_some()));
        map.entry(key("type"), Value::String(record.kind.name()));
        map.write(|out| encode::value(out, key("arguments")));
        map.write(|out| {
            encode::map(out, |map| {
                write_arguments(map, &record.arguments);
                if !record.arguments.contains_key("x-queue-type") {
                    map.entry(key("x-queue-type"), Value::String(record.kind.name()));
                }
            });
        });
        let replicas: Vec<&str> = replicas.iter().map(String::as_str).collect();
        map.write(|out| encode::value(out, key("replicas"))).write(|out| encode::strings(out, &replicas));
    }
}

/// Checks that an argument that names an exchange is a string.
fn check_exchange_argument(arguments: &FieldTable, name: &str) -> Result<(), Answered> {
    match arguments.inner().get(name).map(type_name) {
        None | Some("longstr") => Ok(()),
        Some(kind) => Err(no("400", format!("invalid type '{kind}' for arg '{name}'"))),
    }
}

fn refuse_default_exchange(name: &str) -> Result<(), Answered> {
    if name.is_empty() { Err(no("403", "operation not permitted on the default exchange")) } else { Ok(()) }
}

fn count(messages: u32) -> Response {
    let mut body = BytesMut::new();
    let messages = Value::Ulong(messages.into());
    encode::map(&mut body, |map| _ = map.entry(Value::String("message_count"), messages));
    Response { status: "200", body }
}

/// Arguments as a table.
fn table(arguments: Items<'_>) -> Result<FieldTable, Answered> {
    to_table(arguments).map(FieldTable::from).map_err(|error| no("400", error.to_string()))
}

fn write_arguments(map: &mut Writer<'_>, arguments: &FieldTable) {
    let mut table = TableWriter::new();
    arguments.inner().iter().for_each(|(name, value)| table.put_value(name.as_str(), value));
    for (name, value) in table.table().iter() {
        let name = String::from_utf8_lossy(name);
        map.write(|out| encode::value(out, Value::String(&name))).write(|out| from_table_value(out, value));
    }
}

/// What stands for arguments in the address of a binding: nothing, or a number.
fn hash_of(arguments: &FieldTable) -> String {
    if arguments.inner().is_empty() {
        return String::new();
    }
    let mut encoded = BytesMut::new();
    amqp::table::encode_table(arguments, &mut encoded);
    format!("{:08x}", crc32c::crc32c(&encoded))
}

fn write_binding(map: &mut Writer<'_>, bound: &Bound, arguments: &FieldTable) {
    let Bound { source, kind, destination, key } = bound;
    let (field, letter) = match kind {
        DestinationKind::Queue => ("destination_queue", 'q'),
        DestinationKind::Exchange => ("destination_exchange", 'e'),
    };
    let location = format!(
        "/bindings/src={};dst{letter}={};key={};args={}",
        quote(source),
        quote(destination),
        quote(key),
        hash_of(arguments)
    );
    map.entry(Value::String("source"), Value::String(source)).entry(Value::String(field), Value::String(destination));
    map.entry(Value::String("binding_key"), Value::String(key));
    map.write(|out| encode::value(out, Value::String("arguments")));
    map.write(|out| encode::map(out, |map| write_arguments(map, arguments)));
    map.entry(Value::String("location"), Value::String(&location));
}

/// A binding as a request describes it, and its arguments.
fn binding_in(body: Items<'_>) -> Result<(Bound, FieldTable), Answered> {
    let (mut source, mut key, mut destination, mut arguments) = (None, None, None, FieldTable::default());
    for (field, value) in body.pairs() {
        match (field.text(), value) {
            (Some("source"), Value::String(name)) => source = Some(Name::new(name)?),
            (Some("destination_queue"), Value::String(name)) => {
                destination = Some((DestinationKind::Queue, Name::new(name)?));
            }
            (Some("destination_exchange"), Value::String(name)) => {
                destination = Some((DestinationKind::Exchange, Name::new(name)?));
            }
            (Some("binding_key"), Value::String(name)) => key = Some(Name::new(name)?),
            (Some("arguments"), Value::Map(found)) => arguments = table(found)?,
            _ => return Err(no("400", format!("bad binding field {{{},{}}}", term(field), term(value)))),
        }
    }
    match (source, key, destination) {
        (Some(source), Some(key), Some((kind, destination))) => {
            Ok((Bound { source, kind, destination, key }, arguments))
        }
        _ => Err(no("400", "a binding requires source, binding_key, and destination_queue or destination_exchange")),
    }
}

fn bind(bound: &Bound, arguments: FieldTable) -> AMQPClass {
    let (source, destination, key) = (bound.source.to_short(), bound.destination.to_short(), bound.key.to_short());
    match bound.kind {
        DestinationKind::Queue => AMQPClass::Queue(queue::AMQPMethod::Bind(queue::Bind {
            queue: destination,
            exchange: source,
            routing_key: key,
            nowait: false,
            arguments,
        })),
        DestinationKind::Exchange => AMQPClass::Exchange(exchange::AMQPMethod::Bind(exchange::Bind {
            destination,
            source,
            routing_key: key,
            nowait: false,
            arguments,
        })),
    }
}

fn unbind(bound: &Bound, arguments: FieldTable) -> AMQPClass {
    let (source, destination, key) = (bound.source.to_short(), bound.destination.to_short(), bound.key.to_short());
    match bound.kind {
        DestinationKind::Queue => AMQPClass::Queue(queue::AMQPMethod::Unbind(queue::Unbind {
            queue: destination,
            exchange: source,
            routing_key: key,
            arguments,
        })),
        DestinationKind::Exchange => AMQPClass::Exchange(exchange::AMQPMethod::Unbind(exchange::Unbind {
            destination,
            source,
            routing_key: key,
            nowait: false,
            arguments,
        })),
    }
}

/// RabbitMQ shows the query as a map of Erlang, in lines of 80 characters.
fn missing_destination(fields: &[(&str, Name)]) -> String {
    const TEXT: &str = "missing 'dste' or 'dstq' in query: #{";
    const LINE: usize = 80;
    let fields: Vec<String> = fields
        .iter()
        .map(|(name, value)| format!("{} => {}", binary_term(name.as_bytes()), binary_term(value.as_bytes())))
        .collect();
    let line = format!("{TEXT}{}}}", fields.join(","));
    if line.len() <= LINE {
        return line;
    }
    format!("{TEXT}{}}}", fields.join(&format!(",\n{}", " ".repeat(TEXT.len()))))
}
