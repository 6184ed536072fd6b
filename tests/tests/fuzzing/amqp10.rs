//! Conversations in AMQP 1.0. Each link has a session of its own, so that a refusal does not void the rest.

use warrenmq_tests::wire10::{AMQP, NO, NULL, SASL, YES, ZERO};

use crate::Target;
use crate::exchange::{contains, exchange};
use crate::values::Kind::{Exchange, Flag, Queue, Table, Text, Word};
use crate::values::{
    BINDING_ARGUMENTS, EXCHANGE_ARGUMENTS, EXCHANGE_TYPES, Generator, HEADERS, QUEUE_ARGUMENTS, Schema, Value, escaped,
    with_length,
};

/// Larger messages are split into several transfers.
const TRANSFER_BYTES: usize = 60_000;
const CLOSE: &[u8] = b"\0\x53\x18";
const TRANSFER: &[u8] = b"\0\x53\x14";
const LIST: u8 = 0xd0;
const MAP: u8 = 0xd1;

const QUEUE: Schema = &[("arguments", Table(QUEUE_ARGUMENTS)), ("durable", Flag), ("auto_delete", Flag)];
const EXCHANGE: Schema = &[("type", Word(EXCHANGE_TYPES)), ("arguments", Table(EXCHANGE_ARGUMENTS))];
const BINDING: Schema = &[
    ("source", Exchange),
    ("destination_queue", Queue),
    ("binding_key", Text),
    ("arguments", Table(BINDING_ARGUMENTS)),
];
const SQL_TOKENS: &[&str] = &[
    "a",
    "p.subject",
    "header.priority",
    "1",
    "-9223372036854775808",
    "9223372036854775807",
    "1E308",
    "'a%_'",
    "'€'",
    "0x00",
    "(",
    ")",
    "NOT",
    "-",
];
const SQL_OPERATORS: &[&str] = &["=", "<", "+", "-", "*", "/", "%", "AND", "OR", "LIKE", "ESCAPE", "IN", "IS NULL OR"];

fn variable(code: u8, bytes: &[u8]) -> Vec<u8> {
    [vec![code], with_length(bytes)].concat()
}

fn string(text: &str) -> Vec<u8> {
    variable(0xb1, text.as_bytes())
}

fn symbol(text: &str) -> Vec<u8> {
    variable(0xb3, text.as_bytes())
}

fn uint(number: i64) -> Vec<u8> {
    [&[0x70][..], &(number as u32).to_be_bytes()].concat()
}

fn compound<T: AsRef<[u8]>>(code: u8, items: &[T]) -> Vec<u8> {
    let mut bytes = (items.len() as u32).to_be_bytes().to_vec();
    items.iter().for_each(|item| bytes.extend_from_slice(item.as_ref()));
    variable(code, &bytes)
}

fn described(code: u8, value: &[u8]) -> Vec<u8> {
    [&[0, 0x53, code], value].concat()
}

fn composite(code: u8, fields: &[&[u8]]) -> Vec<u8> {
    described(code, &compound(LIST, fields))
}

fn map(g: &mut Generator, key: fn(&str) -> Vec<u8>, fields: &[(String, Value)]) -> Vec<u8> {
    compound(MAP, &fields.iter().flat_map(|(name, value)| [key(name), encode(g, value)]).collect::<Vec<_>>())
}

fn encode(g: &mut Generator, value: &Value) -> Vec<u8> {
    match value {
        // Arrays of arrays of nulls, which take no bytes.
        Value::Null if g.is_extreme() => {
            let count = g.pick(&[1, 500]);
            let arrays = b"\0\0\0\x05\0\0\x10\0\x40".repeat(count);
            variable(0xf0, &[&(count as u32).to_be_bytes()[..], &[0xf0], &arrays].concat())
        }
        Value::Null => NULL.to_vec(),
        Value::Bool(flag) => vec![0x56, u8::from(*flag)],
        Value::Int(number) => {
            let (code, bytes) = g.pick(&[(0x81, 8), (0x81, 8), (0x80, 8), (0x71, 4), (0x70, 4), (0x73, 4), (0x50, 1)]);
            [&[code], &number.to_be_bytes()[8 - bytes..]].concat()
        }
        Value::Float(number) => [&[g.pick(&[0x82, 0x84])][..], &number.to_be_bytes()].concat(),
        Value::Timestamp(number) => [&[0x83][..], &number.to_be_bytes()].concat(),
        Value::Text(text) => string(text),
        Value::Bytes(bytes) if bytes.len() >= 16 => [&[0x98], &bytes[..16]].concat(),
        Value::Bytes(bytes) => variable(0xb0, bytes),
        Value::List(items) if items.len() > 100 => compound(LIST, &vec![NULL; items.len()]),
        Value::List(items) => compound(LIST, &items.iter().map(|item| encode(g, item)).collect::<Vec<_>>()),
        Value::Map(fields) => {
            let key = g.pick(&[string, string, symbol]);
            map(g, key, fields)
        }
        Value::Nested { depth, in_maps } => {
            let is_described = g.random.percent(20);
            (0..*depth).fold(NULL.to_vec(), |inner, _| match (is_described, in_maps) {
                (true, _) => described(1, &inner),
                (false, true) => compound(MAP, &[string("a"), inner]),
                (false, false) => compound(LIST, &[inner]),
            })
        }
    }
}

fn any(g: &mut Generator) -> Vec<u8> {
    let value = g.any();
    encode(g, &value)
}

/// A field of a performative or section, which is sometimes replaced by any value.
fn or_any(g: &mut Generator, field: Vec<u8>) -> Vec<u8> {
    if g.is_extreme() && g.flag() { any(g) } else { field }
}

fn annotations(g: &mut Generator) -> Vec<u8> {
    let mut fields = g.table(HEADERS);
    fields.retain(|(name, _)| name.starts_with("x-"));
    map(g, symbol, &fields)
}

fn target_address(g: &mut Generator) -> String {
    let (queue, exchange) = (escaped(&g.queue()), escaped(&g.exchange()));
    match g.below(8) {
        0 => format!("/queue/{queue}"),
        1 => format!("/exchange/{exchange}"),
        2..=4 if !exchange.is_empty() => format!("/exchanges/{exchange}/{queue}"),
        _ => format!("/queues/{queue}"),
    }
}

/// The sections of a message.
pub(crate) fn message(g: &mut Generator) -> Vec<u8> {
    let mut sections = Vec::new();
    if g.flag() {
        sections.extend(composite(0x70, &[g.pick(&[YES, NO]), &[0x50, g.number() as u8], &uint(g.number())]));
    }
    if g.flag() {
        sections.extend(described(0x72, &annotations(g)));
    }
    if g.random.percent(70) {
        let time = [&[0x83][..], &g.number().to_be_bytes()].concat();
        let (user, to) = (variable(0xb0, g.word(&["guest"]).as_bytes()), string(&target_address(g)));
        let (subject, reply_to, kind) = (string(&g.queue()), string(&target_address(g)), symbol(&g.text()));
        let fields =
            [any(g), user, to, subject, reply_to, any(g), kind.clone(), kind, time.clone(), time, string(&g.text())];
        sections.extend(described(0x73, &compound(LIST, &fields.map(|field| or_any(g, field)))));
    }
    if g.flag() {
        let fields = g.table(HEADERS);
        sections.extend(described(0x74, &map(g, string, &fields)));
    }
    match g.below(6) {
        0 => sections.extend(described(0x77, &any(g))),
        1 => sections.extend(described(0x76, &compound(LIST, &[any(g)]))),
        _ => (0..=g.below(2)).for_each(|_| sections.extend(described(0x75, &variable(0xb0, &g.body())))),
    }
    if g.random.percent(10) {
        sections.extend(described(0x78, &annotations(g)));
    }
    g.corrupt(sections)
}

fn filters(g: &mut Generator) -> Vec<u8> {
    let filter =
        |name: &str, descriptor: &str, value: Vec<u8>| [symbol(name), [vec![0], symbol(descriptor), value].concat()];
    let offset = if g.random.percent(70) { string("first") } else { any(g) };
    let mut filters = filter("o", "rabbitmq:stream-offset-spec", offset).to_vec();
    match g.below(8) {
        0 | 1 => {
            let rest = g.some(4, |g| format!(" {} {}", g.pick(SQL_OPERATORS), g.word(SQL_TOKENS))).concat();
            filters.extend(filter("sql-filter", "amqp:sql-filter", string(&(g.word(SQL_TOKENS) + &rest))));
        }
        2 => {
            let (key, value) = (symbol(g.pick(&["subject", "message-id", "creation-time"])), any(g));
            filters.extend(filter("p", "amqp:properties-filter", compound(MAP, &[key, value])));
        }
        3 => filters.extend(filter("a", "amqp:application-properties-filter", compound(MAP, &[string("a"), any(g)]))),
        4 => filters.extend(filter("f", "rabbitmq:stream-filter", any(g))),
        _ => {}
    }
    compound(MAP, &filters)
}

/// The frames of a connection.
struct Script<'a> {
    g: &'a mut Generator,
    bytes: Vec<u8>,
    session: u16,
    next_delivery: i64,
}

impl Script<'_> {
    fn frame(&mut self, kind: u8, body: &[u8]) {
        let size = (body.len() as u32 + 8).to_be_bytes();
        self.bytes.extend([&size[..], &[2, kind], &self.session.to_be_bytes(), body].concat());
    }

    fn performative(&mut self, code: u8, fields: &[&[u8]]) {
        let body = self.g.corrupt(composite(code, fields));
        self.frame(0, &body);
    }

    fn attach(&mut self, handle: i64, role: &[u8], mode: u8, [source, target]: [&[u8]; 2], properties: &[u8]) {
        let (name, count) =
            (string(&self.g.word(&["link"])), uint(if self.g.is_extreme() { self.g.number() } else { 0 }));
        let max_size = if self.g.is_extreme() { vec![0x53, 100] } else { NULL.to_vec() };
        let fields = [
            &name,
            &uint(handle),
            role,
            &[0x50, mode],
            NULL,
            source,
            target,
            NULL,
            NULL,
            &count,
            &max_size,
            NULL,
            NULL,
            properties,
        ];
        self.performative(0x12, &fields);
    }

    fn credit(&mut self, handle: i64, drain: &[u8]) {
        let [window, count, credit] =
            [1000, 0, 10].map(|usual| uint(if self.g.is_extreme() { self.g.number() } else { usual }));
        self.performative(
            0x13,
            &[NULL, &window, &uint(self.next_delivery), &window, &uint(handle), &count, &credit, NULL, drain],
        );
    }

    fn transfer(&mut self, message: &[u8], settled: &[u8]) {
        let mut parts =
            message.chunks(if self.g.is_extreme() { message.len() / 3 + 1 } else { TRANSFER_BYTES }).peekable();
        while let Some(part) = parts.next() {
            let more = if parts.peek().is_some() { YES } else { NO };
            let transfer = composite(0x14, &[ZERO, &uint(self.next_delivery), b"\xa0\x01t", ZERO, settled, more]);
            self.frame(0, &[&transfer, part].concat());
        }
        self.next_delivery += 1;
    }

    /// An end of a link for which the node declares a queue.
    fn dynamic(&mut self, code: u8) -> Vec<u8> {
        let capability = symbol(self.g.pick(&["temporary-queue", "rabbitmq:volatile-queue"]));
        let unused = vec![NULL; if code == 0x28 { 5 } else { 1 }];
        composite(code, &[&[NULL, ZERO, &symbol("link-detach"), ZERO, YES][..], &unused, &[&capability]].concat())
    }

    fn send(&mut self) {
        let address = string(&target_address(self.g));
        let target = match self.g.below(10) {
            0 => composite(0x29, &[]),
            1 => self.dynamic(0x29),
            _ => composite(0x29, &[&or_any(self.g, address)]),
        };
        self.attach(0, NO, 2, [&composite(0x28, &[]), &target], NULL);
        for _ in 0..=self.g.below(3) {
            let (message, settled) = (message(self.g), self.g.pick(&[NO, NO, YES]));
            self.transfer(&message, settled);
        }
    }

    fn receive(&mut self) {
        let g = &mut *self.g;
        let (prefix, queue) =
            (g.pick(&["/queues/", "/queues/", "/queues/", "/queue/", "/topic/", "/exchange/x0/"]), g.queue());
        let filter = if queue.starts_with('s') || g.is_extreme() { filters(g) } else { NULL.to_vec() };
        let address = or_any(g, string(&format!("{prefix}{}", escaped(&queue))));
        let property = symbol(g.pick(&["rabbitmq:priority", "rabbitmq:consumer-timeout"]));
        let (properties, mode) = (compound(MAP, &[property, any(g)]), g.pick(&[0, 0, 0, 1]));
        let source = if g.random.percent(10) {
            self.dynamic(0x28)
        } else {
            composite(0x28, &[&address, NULL, NULL, NULL, NULL, NULL, NULL, &filter])
        };
        self.attach(0, YES, mode, [&source, &composite(0x29, &[])], &properties);
        // The session handles its next frame when the drain is complete.
        self.credit(0, YES);
        for _ in 0..self.g.below(4) {
            let g = &mut *self.g;
            let state = match g.pick(&[0x24, 0x25, 0x26, 0x27, 0x27]) {
                0x27 => composite(0x27, &[g.pick(&[YES, NO]), g.pick(&[YES, NO, NO]), &annotations(g)]),
                code => composite(code, &[]),
            };
            let (first, last, settled, state) =
                (uint(g.below(3) as i64), uint(g.number()), g.pick(&[YES, NO]), or_any(g, state));
            self.performative(0x15, &[YES, &first, &last, settled, &state]);
        }
    }

    fn manage(&mut self) {
        let (address, paired) = (string("/management"), compound(MAP, &[&symbol("paired")[..], YES]));
        let ends = [composite(0x28, &[&address]), composite(0x29, &[&address])];
        self.attach(0, NO, 1, [&ends[0], &ends[1]], &paired);
        self.attach(1, YES, 1, [&ends[0], &ends[1]], &paired);
        self.credit(1, NO);
        for _ in 0..=self.g.below(3) {
            let g = &mut *self.g;
            let [queue, exchange, source, key] =
                [g.new_queue(), g.new_exchange(), g.exchange(), g.text()].map(|name| escaped(&name));
            let (method, path, body) = match g.below(12) {
                0..=2 => ("PUT", format!("/queues/{queue}"), QUEUE),
                3 | 4 => ("PUT", format!("/exchanges/{exchange}"), EXCHANGE),
                5 | 6 => ("POST", "/bindings".to_owned(), BINDING),
                7 => (g.pick(&["GET", "DELETE"]), format!("/queues/{queue}{}", g.pick(&["", "/messages"])), QUEUE),
                8 => ("DELETE", format!("/exchanges/{exchange}"), EXCHANGE),
                9 => ("GET", format!("/bindings?src={source}&dstq={queue}&key={key}"), BINDING),
                10 => ("DELETE", format!("/bindings/src={source};dste={exchange};key={key};args="), BINDING),
                _ => ("PUT", g.word(&["/auth/tokens"]), BINDING),
            };
            let fields = g.record(body);
            let properties = composite(0x73, &[&any(g), NULL, &string(&path), &string(method), &string("$me")]);
            let body = map(g, string, &fields);
            let request = [properties, described(0x77, &or_any(g, body))].concat();
            self.transfer(&request, YES);
        }
    }
}

pub(crate) fn run(g: &mut Generator, target: &Target<'_>) -> bool {
    let (container, frame_size) = (string(&g.word(&["fuzzer"])), uint(g.pick(&[512, 131_072, 131_072, -1])));
    let properties = if g.is_extreme() { vec![(g.text(), g.any())] } else { Vec::new() };
    let properties = map(g, symbol, &properties);
    let mut script = Script { g, bytes: SASL.to_vec(), session: 0, next_delivery: 0 };
    script.frame(1, &composite(0x41, &[&symbol("PLAIN"), &variable(0xb0, b"\0guest\0guest")]));
    script.bytes.extend(AMQP);
    script
        .frame(0, &composite(0x10, &[&container, NULL, &frame_size, NULL, NULL, NULL, NULL, NULL, NULL, &properties]));
    for session in 0..6 {
        (script.session, script.next_delivery) = (session, 0);
        script.performative(0x11, &[NULL, ZERO, &uint(1000), &uint(1000)]);
        script.g.pick(&[Script::send, Script::send, Script::receive, Script::manage])(&mut script);
        match script.g.below(3) {
            0 => script.performative(0x16, &[ZERO, YES]),
            1 => script.performative(0x17, &[]),
            _ => {}
        }
    }
    script.frame(0, &composite(0x18, &[]));
    contains(&exchange(target.node.addr(), &script.bytes, &[CLOSE]), TRANSFER)
}
