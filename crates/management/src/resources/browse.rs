//! The messages of a queue as they lie there: nothing is taken.

use admin::{Browse, MessageFilter};
use serde_json::{Map, Value, json};

use crate::call::{Answer, Call, Outcome};
use crate::failure::Failure;

/// How many messages are shown, and how much of each payload in bytes, unless somebody says.
pub(super) const COUNT: u64 = 100;
pub(super) const PAYLOAD_BYTES: u64 = 4096;

/// A page of a queue's messages.
pub(crate) async fn list(call: &mut Call) -> Outcome {
    let (vhost, queue) = (call.vhost()?, call.part("queue").to_owned());
    if !call.admin.has_queue(&vhost, &queue) {
        return Err(Failure::not_found());
    }
    let whole = |name: &str, text: &str| {
        text.parse::<u64>().map_err(|_| Failure::bad_request(format!("{name}: expected an integer, got {text}")))
    };
    let number = |name: &str, default: u64| match call.query.get(name) {
        None | Some("") => Ok(default),
        Some(text) => whole(name, text),
    };
    let size = |name: &str, default: u64| number(name, default).map(|size| usize::try_from(size).unwrap_or(usize::MAX));
    let offsets = call.admin.stream_offsets(&vhost, &queue).await?;
    let from = match (call.query.get("from").and_then(|text| text.strip_prefix('-')), offsets) {
        // The last ones of a stream. Sequences of a queue have gaps, so nobody knows where its last ones begin.
        (Some(last), Some((_, end))) => end.saturating_sub(whole("from", last)?),
        _ => number("from", 0)?,
    };
    let conditions = MessageFilter::FIELDS.into_iter();
    let conditions: Map<String, Value> =
        conditions.filter_map(|name| Some((name.to_owned(), call.query.get(name)?.into()))).collect();
    let browse = Browse {
        from,
        count: size("count", COUNT)?,
        payload_bytes: size("payload_bytes", PAYLOAD_BYTES)?,
        filter: MessageFilter::read(&conditions).map_err(Failure::bad_request)?,
    };
    call.check_not_exclusive(&vhost, &queue)?;
    let page = call.admin.browse(&vhost, &queue, &browse).await?;
    let messages: Vec<Value> = page.messages.iter().map(|message| message.to_row().into()).collect();
    let mut answer = json!({"messages": messages, "next": page.next, "examined": page.examined, "end": page.end,
        "generation": page.generation});
    if let Some((first, _)) = offsets {
        answer["first"] = first.into();
        answer["compressed"] = page.compressed.into();
    }
    if !page.unreadable.is_empty() {
        answer["unreadable"] = page.unreadable.into();
    }
    Ok(Answer::Value(answer))
}
