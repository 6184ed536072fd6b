//! Conversations in the stream protocol.

use stream_protocol::Key;

use crate::Target;
use crate::exchange::{contains, exchange};
use crate::values::Kind::{Flag, Number, Text, Word};
use crate::values::{Fields, Generator, Schema, with_length};

const CORRELATION: &[u8] = &[0, 0, 0, 7];
/// The beginnings of the response to `close`, and of the node's own `close`.
const CLOSE_FRAMES: [&[u8]; 2] = [b"\x80\x16\0\x01", b"\0\x16\0\x01"];
const PUBLISHER_DECLARED: &[u8] = b"\x80\x01\0\x01\0\0\0\x07\0\x01";

const ARGUMENTS: Schema = &[
    ("max-length-bytes", Number),
    ("max-age", Word(&["1s", "99999999999Y"])),
    ("stream-max-segment-size-bytes", Number),
    ("stream-filter-size-bytes", Number),
    ("initial-cluster-size", Number),
    ("queue-leader-locator", Word(&["balanced", "client-local"])),
];
const SUBSCRIPTION: Schema = &[
    ("single-active-consumer", Flag),
    ("name", Text),
    ("super-stream", Word(&["x2"])),
    ("filter.0", Text),
    ("match-unfiltered", Flag),
];

fn string(text: &str) -> Vec<u8> {
    let text = &text[..text.floor_char_boundary(i16::MAX as usize)];
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

fn list(items: &[Vec<u8>]) -> Vec<u8> {
    [(items.len() as u32).to_be_bytes().to_vec(), items.concat()].concat()
}

fn pairs(fields: &Fields) -> Vec<u8> {
    list(&fields.iter().map(|(name, value)| [string(name), string(&value.word())].concat()).collect::<Vec<_>>())
}

fn frame(key: u16, version: u16, fields: &[&[u8]]) -> Vec<u8> {
    [&key.to_be_bytes()[..], &version.to_be_bytes(), &fields.concat()].concat()
}

fn call(key: Key, fields: &[&[u8]]) -> Vec<u8> {
    frame(key as u16, 1, &[CORRELATION, &fields.concat()])
}

fn offset(g: &mut Generator) -> Vec<u8> {
    match g.pick(&[1, 1, 2, 3, 4, 5]) {
        kind @ (4 | 5) => [&[0, kind][..], &g.number().to_be_bytes()].concat(),
        kind => vec![0, kind],
    }
}

/// A message, or a batch whose header may be wrong.
fn entry(g: &mut Generator) -> Vec<u8> {
    let message = |g: &mut Generator| with_length(&if g.flag() { crate::amqp10::message(g) } else { g.body() });
    if g.random.percent(70) {
        return message(g);
    }
    let messages = g.some(3, message);
    let [count, bytes] =
        [messages.len(), messages.concat().len()].map(|it| if g.is_extreme() { g.number() } else { it as i64 });
    let compression = g.pick(&[0, 0, 0, 1, 4]) << 4;
    [
        &[0x80 | compression][..],
        &(count as u16).to_be_bytes(),
        &(bytes as u32).to_be_bytes(),
        &with_length(&messages.concat()),
    ]
    .concat()
}

fn request(g: &mut Generator) -> Vec<u8> {
    let [stream, new_stream, exchange, reference] =
        [g.word(&["s0", "s0", "s1", "q0"]), g.word(&["s1", "s2"]), g.new_exchange(), g.text()].map(|it| string(&it));
    let (id, number) = ([g.below(2) as u8], g.number().to_be_bytes());
    match g.below(20) {
        0 => call(Key::Create, &[&new_stream, &pairs(&g.table(ARGUMENTS))]),
        1 => call(g.pick(&[Key::Delete, Key::StreamStats]), &[&new_stream]),
        2 => call(Key::DeclarePublisher, &[&id, &reference, &stream]),
        3..=5 => call(Key::Subscribe, &[&id, &stream, &offset(g), &number[6..], &pairs(&g.table(SUBSCRIPTION))]),
        6 => frame(Key::Credit as u16, 1, &[&id, &number[6..]]),
        7 => frame(Key::StoreOffset as u16, 1, &[&reference, &stream, &number]),
        8 => call(g.pick(&[Key::QueryOffset, Key::QueryPublisherSequence]), &[&reference, &stream]),
        9 => call(g.pick(&[Key::Unsubscribe, Key::DeletePublisher]), &[&id]),
        10 => call(Key::Metadata, &[&list(&g.some(3, |g| string(&g.queue())))]),
        11 => {
            let (partitions, keys) = ([new_stream, string(&g.word(&["s3"]))], [reference, string(&g.text())]);
            call(Key::CreateSuperStream, &[&exchange, &list(&partitions), &list(&keys), &pairs(&g.table(ARGUMENTS))])
        }
        12 => call(g.pick(&[Key::DeleteSuperStream, Key::Partitions]), &[&exchange]),
        13 => call(Key::Route, &[&reference, &exchange]),
        14 if g.flag() => call(Key::ResolveOffsetSpec, &[&stream, &offset(g), &pairs(&g.table(SUBSCRIPTION))]),
        14 => frame(0x8000 | Key::ConsumerUpdate as u16, 1, &[&[0, 0, 0, id[0], 0, 1], &offset(g)]),
        _ => {
            let version = g.pick(&[1, 2]);
            let filter = |g: &mut Generator| if version == 2 { string(&g.text()) } else { Vec::new() };
            let entries = g.some(4, |g| [g.number().to_be_bytes().to_vec(), filter(g), entry(g)].concat());
            frame(Key::Publish as u16, version, &[&id, &list(&entries)])
        }
    }
}

pub(crate) fn run(g: &mut Generator, target: &Target<'_>) -> bool {
    let mut frames = vec![
        call(Key::PeerProperties, &[&pairs(&g.table(&[("product", Text), ("connection_name", Text)]))]),
        call(Key::SaslHandshake, &[]),
        call(Key::SaslAuthenticate, &[&string("PLAIN"), &with_length(b"\0guest\0guest")]),
        frame(Key::Tune as u16, 1, &[&g.pick(&[1_u32 << 20, 1 << 20, 0, 8192]).to_be_bytes(), &[0; 4]]),
        call(Key::Open, &[&string("/")]),
        call(Key::DeclarePublisher, &[&[0], &string(&g.text()), &string("s0")]),
    ];
    for _ in 0..12 {
        let request = request(g);
        frames.push(g.corrupt(request));
    }
    frames.push(call(Key::Close, &[&[0, 1], &string("")]));
    let bytes: Vec<u8> = frames.iter().flat_map(|frame| with_length(frame)).collect();
    contains(&exchange(target.stream, &bytes, &CLOSE_FRAMES), PUBLISHER_DECLARED)
}
