//! What consumers of AMQP 1.0 add to messages that they give back, as queues keep it: an encoded map ([`amqp10::convert::added_annotations`]).

use amqp::Properties;
use amqp10::convert;
use queue::{AnnotationRules, Annotations, Message};

static RULES: AnnotationRules = AnnotationRules { merge: convert::merged_annotations, apply };

/// Annotations for a queue.
pub fn annotations(bytes: &[u8]) -> Annotations {
    Annotations { bytes: bytes.into(), rules: &RULES }
}

fn apply(message: &Message, added: &[u8]) -> Message {
    let body = message.body();
    let properties = convert::annotated(Properties::from_raw_trusted(message.properties()), &body, added);
    Message::from_parts(message.envelope(), &properties, &body)
}
