//! The resources of the `/management` node. The checks, their order, the status codes and the texts are RabbitMQ's.

use amqp::{FieldTable, LimitError, Name, TableWriter};
use amqp10::address::{decode, encode as quote};
use amqp10::convert::{from_table_value, to_table};
use amqp10::encode::{self, Writer};
use amqp10::message::{binary_term, term};
use amqp10::value::{Items, Value};
use bytes::BytesMut;
use session::{BindingSpec, DeclareMode, ExchangeSpec, QueueSpec, REPLY_TO_QUEUE, Reply};
use topology::auth::{Permission, Resource};
use topology::{DestinationKind, ExchangeKind, QueueKind, QueueRecord, type_name};

use super::state::{Adapter, Failure, Subject};

/// Longest path with its query, in bytes. A binding with three percent-encoded names of the greatest length takes 2,400.
const MAX_PATH_BYTES: usize = 4096;

/// The request to the session that a management request stands for.
pub(super) enum Operation {
    DeclareQueue(QueueSpec),
    PurgeQueue(Name),
    DeleteQueue(Name),
    DeclareExchange(ExchangeSpec),
    DeleteExchange(Name),
    Bind(BindingSpec),
    Unbind(BindingSpec),
    UpdateSecret(Vec<u8>),
}

/// A status with an encoded body.
pub(super) struct Response {
    pub(super) status: &'static str,
    pub(super) body: BytesMut,
}

impl Response {
    fn of(status: &'static str, value: Value<'_>) -> Self {
        let mut body = BytesMut::new();
        encode::value(&mut body, value);
        Self { status, body }
    }

    pub(super) fn empty(status: &'static str) -> Self {
        Self::of(status, Value::Null)
    }

    pub(super) fn text(status: &'static str, text: &str) -> Self {
        Self::of(status, Value::String(text))
    }
}

/// The end of a request that needs no operation.
pub(super) enum Immediate {
    Response(Response),
    Failure(Failure),
}

impl From<session::Error> for Immediate {
    fn from(error: session::Error) -> Self {
        Self::Failure(error.into())
    }
}

impl From<LimitError> for Immediate {
    fn from(error: LimitError) -> Self {
        status("400", error.to_string())
    }
}

type Parsed = Result<(Operation, Subject), Immediate>;

fn status(status: &'static str, text: impl AsRef<str>) -> Immediate {
    Immediate::Response(Response::text(status, text.as_ref()))
}

/// Decodes a path segment.
fn name_in(segment: &str) -> Result<Name, Immediate> {
    let name = decode(segment).ok_or_else(|| status("400", format!("bad path segment '{segment}'")))?;
    Ok(Name::new(&name)?)
}

fn refuse_line_ends(name: &str) -> Result<(), Immediate> {
    if name.contains(['\r', '\n']) {
        return Err(status("400", format!("Bad name '{name}': line feed and carriage return characters not allowed")));
    }
    Ok(())
}

impl Adapter<'_> {
    /// Interprets and checks a request.
    pub(super) fn parse(&mut self, method: &str, path: &str, body: Items<'_>) -> Parsed {
        if path.len() > MAX_PATH_BYTES {
            return Err(status("400", format!("path exceeds the maximum of {MAX_PATH_BYTES} bytes")));
        }
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let segments: Vec<&str> = path.strip_prefix('/').unwrap_or(path).split('/').collect();
        match (method, segments.as_slice()) {
            ("GET", ["queues", queue]) => self.get_queue(name_in(queue)?),
            ("PUT", ["queues", queue]) => self.put_queue(name_in(queue)?, body),
            ("DELETE", ["queues", queue, "messages"]) => {
                let queue = name_in(queue)?;
                self.session.authorize(Resource::Queue(&queue), Permission::Read)?;
                let text = self.session.vhost().read().queue_text(&queue);
                let found = self.find(&queue).ok_or_else(|| status("404", format!("no {text}")))?;
                if found.kind == QueueKind::Stream {
                    return Err(status("400", format!("purge not supported by {text}")));
                }
                Ok((Operation::PurgeQueue(queue), Subject::Count))
            }
            ("DELETE", ["queues", queue]) => {
                let queue = name_in(queue)?;
                refuse_line_ends(&queue)?;
                if queue.is_empty() {
                    return Err(Immediate::Response(count(0)));
                }
                self.session.authorize(Resource::Queue(&queue), Permission::Configure)?;
                Ok((Operation::DeleteQueue(queue), Subject::Count))
            }
            ("PUT", ["exchanges", exchange]) => self.put_exchange(name_in(exchange)?, body),
            ("DELETE", ["exchanges", exchange]) => {
                let exchange = name_in(exchange)?;
                refuse_line_ends(&exchange)?;
                self.refuse_reserved_exchange(&exchange)?;
                self.session.authorize(Resource::Exchange(&exchange), Permission::Configure)?;
                Ok((Operation::DeleteExchange(exchange), Subject::Nothing))
            }
            ("POST", ["bindings"]) => {
                let bound = binding_in(body)?;
                self.check_binding(&bound)?;
                Ok((Operation::Bind(bound), Subject::Nothing))
            }
            ("GET", ["bindings"]) => self.get_bindings(query),
            ("DELETE", ["bindings", binding]) => self.delete_binding(binding),
            _ => Err(status("404", format!("no {method} {path}"))),
        }
    }

    fn find(&self, queue: &str) -> Option<std::sync::Arc<QueueRecord>> {
        self.session.vhost().read().find_queue(queue).cloned()
    }

    fn get_queue(&mut self, name: Name) -> Parsed {
        let declare = Operation::DeclareQueue(QueueSpec {
            name: name.clone(),
            mode: DeclareMode::Inspect,
            ..QueueSpec::default()
        });
        if name.starts_with(REPLY_TO_QUEUE) {
            return Ok((declare, Subject::Requester));
        }
        self.session.authorize_any(Resource::Queue(&name))?;
        let Some(found) = self.find(&name) else {
            return Err(status("404", format!("{} not found", self.session.vhost().read().queue_text(&name))));
        };
        // AMQP 1.0 clients declare exclusive queues as durable by default, and expect to read that back.
        let durable = found.exclusive_owner.map(|_| true);
        Ok((declare, Subject::Queue { is_new: false, durable }))
    }

    fn put_queue(&mut self, name: Name, body: Items<'_>) -> Parsed {
        let mut declare = QueueSpec { name: name.clone(), durable: true, ..QueueSpec::default() };
        for (key, value) in body.pairs() {
            match (key.text(), value) {
                (Some("durable"), Value::Bool(durable)) => declare.durable = durable,
                (Some("exclusive"), Value::Bool(exclusive)) => declare.exclusive = exclusive,
                (Some("auto_delete"), Value::Bool(auto_delete)) => declare.auto_delete = auto_delete,
                (Some("arguments"), Value::Map(arguments)) => declare.arguments = table(arguments)?,
                _ => return Err(status("400", format!("bad queue property {{{},{}}}", term(key), term(value)))),
            }
        }
        if name.is_empty() {
            return Err(status("400", "declare queue with empty name not allowed"));
        }
        refuse_line_ends(&name)?;
        if name.starts_with("amq.") {
            let text = self.session.vhost().read().queue_text(&name);
            return Err(status("403", format!("{text} starts with reserved prefix 'amq.'")));
        }
        self.session.authorize(Resource::Queue(&name), Permission::Configure)?;
        let is_new = self.find(&name).is_none();
        if is_new {
            check_exchange_argument(&declare.arguments, "x-dead-letter-exchange")?;
        }
        let subject = Subject::Queue { is_new, durable: Some(declare.durable) };
        Ok((Operation::DeclareQueue(declare), subject))
    }

    fn put_exchange(&mut self, name: Name, body: Items<'_>) -> Parsed {
        let mut declare =
            ExchangeSpec { name: name.clone(), kind: Name::new("direct")?, durable: true, ..ExchangeSpec::default() };
        for (key, value) in body.pairs() {
            match (key.text(), value) {
                (Some("durable"), Value::Bool(durable)) => declare.durable = durable,
                (Some("auto_delete"), Value::Bool(auto_delete)) => declare.auto_delete = auto_delete,
                (Some("internal"), Value::Bool(internal)) => declare.internal = internal,
                (Some("type"), Value::String(kind)) => declare.kind = Name::new(kind)?,
                (Some("arguments"), Value::Map(arguments)) => declare.arguments = table(arguments)?,
                _ => return Err(status("400", format!("bad exchange property {{{},{}}}", term(key), term(value)))),
            }
        }
        if ExchangeKind::from_name(&declare.kind).is_none() {
            return Err(status("400", format!("unknown exchange type '{}'", declare.kind)));
        }
        refuse_default_exchange(&name)?;
        self.session.authorize(Resource::Exchange(&name), Permission::Configure)?;
        if self.session.vhost().read().find_exchange(&name).is_none() {
            refuse_line_ends(&name)?;
            self.refuse_reserved_exchange(&name)?;
            check_exchange_argument(&declare.arguments, "alternate-exchange")?;
        }
        Ok((Operation::DeclareExchange(declare), Subject::Exchange))
    }

    fn refuse_reserved_exchange(&self, name: &str) -> Result<(), Immediate> {
        refuse_default_exchange(name)?;
        if name.starts_with("amq.") {
            let text = self.session.vhost().read().exchange_text(name);
            return Err(status("403", format!("{text} starts with reserved prefix 'amq.'")));
        }
        Ok(())
    }

    fn check_binding(&self, bound: &BindingSpec) -> Result<(), Immediate> {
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
        Ok(self.session.authorize_binding(&bound.source, &bound.key, destination)?)
    }

    fn get_bindings(&mut self, query: &str) -> Parsed {
        let mut fields: Vec<(&str, Name)> = Vec::new();
        for field in query.split('&').filter(|field| !field.is_empty()) {
            let (name, value) = field.split_once('=').unwrap_or((field, ""));
            fields.push((name, name_in(&value.replace('+', "%20"))?));
        }
        fields.sort();
        let field = |name| fields.iter().find(|(found, _)| *found == name).map(|(_, value)| value.clone());
        let (Some(source), Some(key)) = (field("src"), field("key")) else {
            return Err(status("400", "missing 'src' or 'key' in query"));
        };
        let (kind, destination) = match (field("dste"), field("dstq")) {
            (Some(exchange), _) => (DestinationKind::Exchange, exchange),
            (None, Some(queue)) => (DestinationKind::Queue, queue),
            (None, None) => return Err(status("400", missing_destination(&fields))),
        };
        let bound = BindingSpec { source, kind, destination, key, arguments: FieldTable::default() };
        self.check_binding(&bound)?;
        let mut body = BytesMut::new();
        encode::list(&mut body, |list| {
            for arguments in self.arguments_of(&bound) {
                list.write(|out| encode::map(out, |map| write_binding(map, &bound, &arguments)));
            }
        });
        Err(Immediate::Response(Response { status: "200", body }))
    }

    /// The arguments of each binding with these ends and this key.
    fn arguments_of(&self, bound: &BindingSpec) -> Vec<FieldTable> {
        let topology = self.session.vhost().read();
        let from = topology.bindings_from(&bound.source);
        let is_asked_for =
            |kind, destination, key| (kind, destination, key) == (bound.kind, &*bound.destination, &*bound.key);
        from.filter(|found| is_asked_for(found.destination_kind, found.destination, found.routing_key))
            .map(|found| found.arguments.clone())
            .collect()
    }

    fn delete_binding(&mut self, segment: &str) -> Parsed {
        let bad = || status("400", format!("bad binding path segment '{segment}'"));
        let parts: Vec<(&str, &str)> = segment.split(';').map_while(|part| part.split_once('=')).collect();
        let [("src", source), (destination_is, destination), ("key", key), ("args", hash)] = *parts.as_slice() else {
            return Err(bad());
        };
        let kind = match destination_is {
            "dstq" => DestinationKind::Queue,
            "dste" => DestinationKind::Exchange,
            _ => return Err(bad()),
        };
        let name = |text| Ok::<_, Immediate>(Name::new(&decode(text).ok_or_else(bad)?)?);
        let bound = BindingSpec {
            source: name(source)?,
            kind,
            destination: name(destination)?,
            key: name(key)?,
            arguments: FieldTable::default(),
        };
        self.check_binding(&bound)?;
        let arguments = self.arguments_of(&bound).into_iter().find(|arguments| hash_of(arguments) == hash);
        match arguments {
            // Removing a binding that does not exist succeeds.
            None => Err(Immediate::Response(Response::empty("204"))),
            Some(arguments) => Ok((Operation::Unbind(BindingSpec { arguments, ..bound }), Subject::Nothing)),
        }
    }

    /// The response to a successful operation.
    pub(super) fn describe_reply(&self, subject: &Subject, reply: Reply) -> Response {
        match (subject, reply) {
            (Subject::Queue { is_new, durable }, Reply::QueueDeclared { name, messages, consumers }) => {
                let Some(record) = self.find(&name) else { return Response::text("404", "the queue was deleted") };
                let status = if *is_new { "201" } else { "200" };
                let mut body = BytesMut::new();
                let counts = (messages, consumers);
                encode::map(&mut body, |map| self.write_queue(map, &record, counts, durable.unwrap_or(record.durable)));
                Response { status, body }
            }
            (Subject::Requester, Reply::QueueDeclared { name, messages, consumers }) => {
                let (mut body, key) = (BytesMut::new(), Value::String);
                encode::map(&mut body, |map| {
                    map.entry(key("name"), Value::String(&name))
                        .entry(key("vhost"), Value::String(self.session.vhost().name()));
                    map.entry(key("type"), Value::String("rabbit_volatile_queue"))
                        .entry(key("durable"), Value::Bool(false));
                    map.entry(key("auto_delete"), Value::Bool(true)).entry(key("exclusive"), Value::Bool(true));
                    map.entry(key("message_count"), Value::Ulong(messages));
                    map.entry(key("consumer_count"), Value::Uint(consumers));
                    map.write(|out| encode::value(out, key("arguments")));
                    map.write(|out| encode::map(out, |_| ()));
                });
                Response { status: "200", body }
            }
            (_, Reply::QueuePurged { messages } | Reply::QueueDeleted { messages }) => count(messages),
            _ => Response::empty("204"),
        }
    }

    fn write_queue(
        &self,
        map: &mut Writer<'_>,
        record: &QueueRecord,
        (messages, consumers): (u64, u32),
        durable: bool,
    ) {
        let (leader, replicas) = self.session.node().shards().places_of(record);
        let key = Value::String;
        if let Some(leader) = &leader {
            map.entry(key("leader"), Value::String(leader));
        }
        map.entry(key("message_count"), Value::Ulong(messages));
        map.entry(key("consumer_count"), Value::Uint(consumers));
        map.entry(key("name"), Value::String(&record.name))
            .entry(key("vhost"), Value::String(self.session.vhost().name()));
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
fn check_exchange_argument(arguments: &FieldTable, name: &str) -> Result<(), Immediate> {
    match arguments.inner().get(name).map(type_name) {
        None | Some("longstr") => Ok(()),
        Some(kind) => Err(status("400", format!("invalid type '{kind}' for arg '{name}'"))),
    }
}

fn refuse_default_exchange(name: &str) -> Result<(), Immediate> {
    if name.is_empty() { Err(status("403", "operation not permitted on the default exchange")) } else { Ok(()) }
}

fn count(messages: u64) -> Response {
    let mut body = BytesMut::new();
    let messages = Value::Ulong(messages);
    encode::map(&mut body, |map| _ = map.entry(Value::String("message_count"), messages));
    Response { status: "200", body }
}

/// Arguments as a table.
fn table(arguments: Items<'_>) -> Result<FieldTable, Immediate> {
    to_table(arguments).map(FieldTable::from).map_err(|error| status("400", error.to_string()))
}

fn write_arguments(map: &mut Writer<'_>, arguments: &FieldTable) {
    let mut table = TableWriter::new();
    arguments.inner().iter().for_each(|(name, value)| table.put_value(name.as_str(), value));
    for (name, value) in table.table().iter() {
        let name = String::from_utf8_lossy(name);
        map.write(|out| encode::value(out, Value::String(&name))).write(|out| from_table_value(out, value));
    }
}

/// The checksum that identifies a binding's arguments in its path. It is empty if there are none.
fn hash_of(arguments: &FieldTable) -> String {
    if arguments.inner().is_empty() {
        return String::new();
    }
    let mut encoded = BytesMut::new();
    amqp::table::encode_table(arguments, &mut encoded);
    format!("{:08x}", crc32c::crc32c(&encoded))
}

fn write_binding(map: &mut Writer<'_>, bound: &BindingSpec, arguments: &FieldTable) {
    let BindingSpec { source, kind, destination, key, .. } = bound;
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

/// The binding in the body of a request.
fn binding_in(body: Items<'_>) -> Result<BindingSpec, Immediate> {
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
            _ => return Err(status("400", format!("bad binding field {{{},{}}}", term(field), term(value)))),
        }
    }
    match (source, key, destination) {
        (Some(source), Some(key), Some((kind, destination))) => {
            Ok(BindingSpec { source, kind, destination, key, arguments })
        }
        _ => {
            Err(status("400", "a binding requires source, binding_key, and destination_queue or destination_exchange"))
        }
    }
}

/// RabbitMQ formats the query as an Erlang map, in lines of 80 characters.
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
