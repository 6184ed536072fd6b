//! Pauses and updates queues, and lists their message groups.

use std::sync::Arc;

use admin::{ActionError, DEFAULT_LISTED_GROUPS};
use serde_json::{Value, json};

use crate::call::{Answer, Call, Outcome};
use crate::failure::Failure;

pub(crate) async fn pause(call: &mut Call) -> Outcome {
    set_paused(call, true).await
}

pub(crate) async fn resume(call: &mut Call) -> Outcome {
    set_paused(call, false).await
}

async fn set_paused(call: &mut Call, is_paused: bool) -> Outcome {
    let (vhost, queue) = (call.vhost()?, call.part("queue").to_owned());
    call.check_not_exclusive(&vhost, &queue)?;
    call.admin.set_queue_paused(&vhost, &queue, is_paused).await?;
    Ok(Answer::Done)
}

/// Merges arguments into those of a queue.
pub(crate) async fn update(call: &mut Call) -> Outcome {
    let (vhost, queue, user) = (call.vhost()?, call.part("queue").to_owned(), Arc::clone(call.user()?));
    let fields = call.fields_with(&["arguments"])?;
    if let Some(other) = fields.keys().find(|name| !matches!(name.as_str(), "arguments" | "vhost" | "name")) {
        return Err(Failure::bad_request(format!("{other}: only the arguments of a queue can be updated")));
    }
    let Value::Object(changes) = &fields["arguments"] else {
        return Err(Failure::bad_request("arguments: expected an object"));
    };
    match call.admin.update_queue(&vhost, &queue, changes, Some(&user)).await {
        Ok(()) => Ok(Answer::Done),
        Err(ActionError::Refused(refusal)) => Err(Failure::not_authorised(refusal.exception().reply_text())),
        Err(ActionError::Impossible(error)) => Err(error.into()),
    }
}

/// The message groups with the most ready messages.
pub(crate) async fn groups(call: &mut Call) -> Outcome {
    let count = match call.query.get("count") {
        None | Some("") => DEFAULT_LISTED_GROUPS,
        Some(text) => {
            text.parse().map_err(|_| Failure::bad_request(format!("count: expected an integer, got {text}")))?
        }
    };
    let (vhost, queue) = (call.vhost()?, call.part("queue"));
    call.check_not_exclusive(&vhost, queue)?;
    let listing = call.admin.message_groups(&vhost, queue, count).await?;
    Ok(Answer::Value(json!(listing)))
}
