//! Conversations in AMQP 0-9-1. Each group of methods has a channel of its own, so that a refusal does not void the rest.

use warrenmq_tests::bytes::frame_bytes;

use crate::Target;
use crate::exchange::{contains, exchange};
use crate::values::{
    BINDING_ARGUMENTS, CONSUMER_ARGUMENTS, EXCHANGE_ARGUMENTS, EXCHANGE_TYPES, Generator, HEADERS, QUEUE_ARGUMENTS,
    Schema, Value, with_length,
};

/// The payload of the largest body frame.
const BODY_FRAME_BYTES: usize = 131_072 - 8;
const CONNECTION_CLOSE: &[u8] = b"\0\x0a\0\x32";
const CONNECTION_CLOSE_OK: &[u8] = b"\0\x0a\0\x33";
const QUEUE_DECLARE_OK: &[u8] = b"\0\x32\0\x0b";

fn short(text: &str) -> Vec<u8> {
    let text = &text[..text.floor_char_boundary(255)];
    [&[text.len() as u8], text.as_bytes()].concat()
}

fn entries(g: &mut Generator, fields: &[(String, Value)]) -> Vec<u8> {
    with_length(&fields.iter().flat_map(|(name, value)| [short(name), field(g, value)].concat()).collect::<Vec<_>>())
}

fn field(g: &mut Generator, value: &Value) -> Vec<u8> {
    let (letter, data) = match value {
        Value::Null => (b'V', Vec::new()),
        Value::Bool(flag) => (b't', vec![u8::from(*flag)]),
        Value::Int(number) => {
            let (letter, bytes) =
                g.pick(&[(b'l', 8), (b'l', 8), (b'l', 8), (b'L', 8), (b'I', 4), (b'i', 4), (b's', 2), (b'B', 1)]);
            (letter, number.to_be_bytes()[8 - bytes..].to_vec())
        }
        Value::Float(number) if g.flag() => (b'd', number.to_be_bytes().to_vec()),
        Value::Float(number) => (b'D', number.to_be_bytes()[..5].to_vec()),
        Value::Timestamp(number) => (b'T', number.to_be_bytes().to_vec()),
        Value::Text(text) => (b'S', with_length(text.as_bytes())),
        Value::Bytes(bytes) => (g.pick(b"Sx"), with_length(bytes)),
        Value::List(items) => (b'A', with_length(&items.iter().flat_map(|item| field(g, item)).collect::<Vec<_>>())),
        Value::Map(fields) => (b'F', entries(g, fields)),
        Value::Nested { depth, in_maps } => {
            let (letter, name): (&[u8], &[u8]) = if *in_maps { (b"F", b"\x01a") } else { (b"A", b"") };
            return (0..*depth)
                .fold(b"V".to_vec(), |inner, _| [letter, &with_length(&[name, &inner].concat())].concat());
        }
    };
    [vec![letter], data].concat()
}

fn table(g: &mut Generator, schema: Schema) -> Vec<u8> {
    let fields = g.table(schema);
    entries(g, &fields)
}

/// The frames of a connection.
struct Script<'a> {
    g: &'a mut Generator,
    bytes: Vec<u8>,
    channel: u16,
}

impl Script<'_> {
    fn method(&mut self, class: u8, method: u8, arguments: &[&[u8]]) {
        let payload = [&[0, class, 0, method][..], &arguments.concat()].concat();
        let payload = if self.channel == 0 { payload } else { self.g.corrupt(payload) };
        self.bytes.extend(frame_bytes(1, self.channel, &payload));
    }

    /// A method whose arguments are the reserved field, names, one octet of bits and a table.
    fn named(&mut self, (class, method): (u8, u8), names: &[String], bits: &[u8], arguments: Option<Schema>) {
        let names: Vec<u8> = names.iter().flat_map(|name| short(name)).collect();
        let bits = if bits.is_empty() { Vec::new() } else { vec![self.g.pick(bits)] };
        let arguments = arguments.map(|schema| table(self.g, schema)).unwrap_or_default();
        self.method(class, method, &[&[0, 0], &names, &bits, &arguments]);
    }

    fn publish(&mut self) {
        let names = [self.g.exchange(), self.g.queue()];
        self.named((60, 40), &names, &[0, 1], None);
        let g = &mut *self.g;
        let (mut flags, mut values) = (0_u16, Vec::new());
        for bit in (2..16).rev() {
            if g.random.percent(if bit == 13 { 70 } else { 20 }) {
                flags |= 1 << bit;
                values.extend(match bit {
                    13 => table(g, HEADERS),
                    12 | 11 => vec![g.number() as u8],
                    9 => short(&g.word(&["q0", "a"])),
                    8 => short(&g.number().to_string()),
                    6 => g.number().to_be_bytes().to_vec(),
                    5 => short(&g.word(&["a", "amqp-1.0"])),
                    4 => short(&g.word(&["guest"])),
                    _ => short(&g.text()),
                });
            }
        }
        let body = if g.random.percent(10) { crate::amqp10::message(g) } else { g.body() };
        let header = [&[0, 60, 0, 0][..], &(body.len() as u64).to_be_bytes(), &flags.to_be_bytes(), &values].concat();
        self.bytes.extend(frame_bytes(2, self.channel, &g.corrupt(header)));
        body.chunks(BODY_FRAME_BYTES).for_each(|part| self.bytes.extend(frame_bytes(3, self.channel, part)));
    }

    fn settle(&mut self) {
        let tag = if self.g.is_extreme() { self.g.number() } else { 1 };
        let (method, bits) = (self.g.pick(&[80, 90, 120]), self.g.below(4) as u8);
        self.method(60, method, &[&tag.to_be_bytes(), &[bits]]);
    }

    fn request(&mut self) {
        let g = &mut *self.g;
        let (queue, new_queue, new_exchange, key) = (g.queue(), g.new_queue(), g.new_exchange(), g.text());
        let (source, kind) = (g.word(&["x0", "x1", "x2", "x3", "amq.topic", "amq.headers"]), g.word(EXCHANGE_TYPES));
        let (number, is_first) = (g.number(), g.random.percent(70));
        match g.below(20) {
            0 | 1 => self.named((50, 10), &[new_queue], &[2, 2, 2, 0, 1, 4, 10, 18], Some(QUEUE_ARGUMENTS)),
            2 => self.named((40, 10), &[new_exchange, kind], &[2, 2, 0, 1, 6, 10], Some(EXCHANGE_ARGUMENTS)),
            3 if is_first => self.named((50, 20), &[queue, source, key], &[0], Some(BINDING_ARGUMENTS)),
            3 => self.named((50, 50), &[queue, source, key], &[], Some(BINDING_ARGUMENTS)),
            4 => self.named(
                (40, if is_first { 30 } else { 40 }),
                &[new_exchange, source, key],
                &[0],
                Some(BINDING_ARGUMENTS),
            ),
            5 if is_first => self.named((50, 40), &[new_queue], &[0, 0, 1, 2], None),
            5 => self.named((40, 20), &[new_exchange], &[0, 1], None),
            6 | 7 => {
                self.method(60, 10, &[&[0; 4], &(number as u16).to_be_bytes(), &[u8::from(!is_first)]]);
                let tag = if is_first { String::new() } else { key };
                self.named((60, 20), &[queue.clone(), tag], &[0, 0, 0, 2, 4], Some(CONSUMER_ARGUMENTS));
                // The round trip of a passive declaration leaves time for deliveries.
                self.method(50, 10, &[&[0, 0], &short(&queue), &[1, 0, 0, 0, 0]]);
                self.settle();
            }
            8..=10 => {
                self.named((60, 70), &[queue], &[0, 0, 0, 1], None);
                self.settle();
            }
            11 if is_first => self.method(85, 10, &[&[0]]),
            11 => {
                self.method(90, 10, &[]);
                self.publish();
                let end = self.g.pick(&[20, 30]);
                self.method(90, end, &[]);
            }
            12 => match number % 4 {
                0 => self.named((50, 30), &[queue], &[0], None),
                1 => self.method(60, 110, &[&[1]]),
                2 => self.named((50, 10), &[queue], &[1], Some(QUEUE_ARGUMENTS)),
                _ => self.method(60, 30, &[&short(&key), &[0]]),
            },
            _ => self.publish(),
        }
    }
}

pub(crate) fn run(g: &mut Generator, target: &Target<'_>) -> bool {
    let properties =
        if g.is_extreme() { vec![(g.word(&["capabilities", "connection_name"]), g.any())] } else { Vec::new() };
    let properties = entries(g, &properties);
    let mut script = Script { g, bytes: b"AMQP\0\0\x09\x01".to_vec(), channel: 0 };
    script.method(10, 11, &[&properties, &short("PLAIN"), &with_length(b"\0guest\0guest"), &short("en_US")]);
    script.method(10, 31, &[&[0, 100], &131_072_u32.to_be_bytes(), &[0, 0]]);
    script.method(10, 40, &[&short("/"), &[0, 0]]);
    for channel in 1..=8 {
        script.channel = channel;
        script.method(20, 10, &[&[0]]);
        (0..=script.g.below(3)).for_each(|_| script.request());
    }
    script.channel = 0;
    script.method(10, 50, &[&[0, 200], &short(""), &[0; 4]]);
    contains(&exchange(target.node.addr(), &script.bytes, &[CONNECTION_CLOSE, CONNECTION_CLOSE_OK]), QUEUE_DECLARE_OK)
}
