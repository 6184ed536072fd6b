//! Conversations in STOMP.

use warrenmq_tests::stomp::encode;

use crate::Target;
use crate::exchange::{contains, exchange};
use crate::values::Kind::{Flag, Number, Queue, Text, Word};
use crate::values::{CONSUMER_ARGUMENTS, Generator, HEADERS, QUEUE_ARGUMENTS, Schema};

const PROPERTIES: Schema = &[
    ("persistent", Flag),
    ("priority", Number),
    ("timestamp", Number),
    ("expiration", Number),
    ("correlation-id", Text),
    ("content-type", Text),
    ("user-id", Word(&["guest"])),
    ("reply-to", Word(&["/temp-queue/t", "/queue/q0", "amq.rabbitmq.reply-to"])),
    ("transaction", Word(&["t"])),
];
const SUBSCRIPTION: Schema = &[
    ("ack", Word(&["client", "client-individual", "auto"])),
    ("prefetch-count", Number),
    ("durable", Flag),
    ("exclusive", Flag),
    ("auto-delete", Flag),
    ("x-queue-name", Queue),
    ("x-stream-offset", Word(&["first", "offset=1", "timestamp=0"])),
];

fn line(name: &str, value: &str) -> String {
    let escaped = |text: &str| text.replace('\\', "\\\\").replace('\n', "\\n").replace('\r', "\\r").replace(':', "\\c");
    format!("{}:{}\n", escaped(name), escaped(value))
}

fn lines(g: &mut Generator, schemas: &[Schema]) -> String {
    schemas.iter().flat_map(|schema| g.table(schema)).map(|(name, value)| line(&name, &value.word())).collect()
}

fn destination(g: &mut Generator) -> String {
    let destination = match g.below(5) {
        0 => format!("/queue/{}", g.new_queue()),
        1 => format!("/topic/{}", g.word(&["a", "#"])),
        2 => format!("/exchange/{}/{}", g.exchange(), g.text()),
        _ => format!("/amq/queue/{}", g.queue()),
    };
    line("destination", &destination)
}

fn request(g: &mut Generator) -> Vec<u8> {
    let (id, receipt) = (g.word(&["0", "1", "2", "3"]), line("receipt", &g.text()));
    let (command, headers) = match g.below(12) {
        0..=2 => {
            let options = lines(g, &[SUBSCRIPTION, CONSUMER_ARGUMENTS, QUEUE_ARGUMENTS]);
            ("SUBSCRIBE", line("id", &id) + &destination(g) + &options)
        }
        3 => ("UNSUBSCRIBE", line("id", &id) + &lines(g, &[SUBSCRIPTION])),
        4 | 5 => {
            let message = format!("T_{id}@@session@@{}", g.below(4));
            let more = lines(g, &[&[("requeue", Flag), ("transaction", Word(&["t"]))]]);
            (g.pick(&["ACK", "NACK"]), line("id", &message) + &line("message-id", &message) + &more)
        }
        6 | 7 => (g.pick(&["BEGIN", "COMMIT", "ABORT"]), line("transaction", &g.word(&["t"]))),
        _ => {
            let (body, properties) = (g.body(), lines(g, &[PROPERTIES, HEADERS]));
            let headers = format!("{receipt}content-length:{}\n{}{properties}", body.len(), destination(g));
            return encode("SEND", &headers, body);
        }
    };
    encode(command, &(receipt + &headers), "")
}

pub(crate) fn run(g: &mut Generator, target: &Target<'_>) -> bool {
    let version = line("accept-version", g.pick(&["1.0", "1.1", "1.2"]));
    let mut frames = vec![encode("CONNECT", &version, ""), encode("BEGIN", "transaction:t\nreceipt:begun", "")];
    for _ in 0..12 {
        let request = request(g);
        frames.push(g.corrupt(request));
    }
    frames.push(encode("DISCONNECT", "receipt:end", ""));
    contains(&exchange(target.stomp, &frames.concat(), &[b"receipt-id:end"]), b"receipt-id:begun")
}
