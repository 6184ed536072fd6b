//! What is done with messages that lie in queues: moved, copied, deleted, or sent back.

use admin::{ActionError, Chosen, Deed, MessageFilter, NewAction};
use serde_json::{Map, Value};
use topology::auth::{Access, Permission, Resource};

use crate::access::is_monitor;
use crate::call::{Answer, Call, Outcome, boolean, text};
use crate::failure::Failure;

/// Begins an action. The answer says how far it is.
pub(crate) async fn post(call: &mut Call) -> Outcome {
    let (vhost, queue) = (call.vhost()?, call.part("queue").to_owned());
    if !call.admin.has_queue(&vhost, &queue) {
        return Err(Failure::missing("queue_not_found"));
    }
    call.check_not_exclusive(&vhost, &queue)?;
    let fields = call.fields_with(&["action"])?;
    let known = ["action", "sequences", "filter", "generation", "to", "dry_run", "vhost", "name"];
    if let Some(unknown) = fields.keys().find(|name| !known.contains(&name.as_str())) {
        return Err(Failure::bad_request(format!("{unknown}: unknown field")));
    }
    let wanted = NewAction {
        vhost,
        queue,
        deed: deed(&fields)?,
        chosen: chosen(&fields)?,
        generation: fields
            .contains_key("generation")
            .then(|| text(&fields, "generation").map(str::to_owned))
            .transpose()?,
        is_trial: boolean(&fields, "dry_run", false)?,
        user: Some(call.user()?.clone()),
    };
    begin(call, wanted).await
}

pub(super) async fn begin(call: &mut Call, wanted: NewAction) -> Outcome {
    call.admin.begin_message_action(wanted).await.map(Answer::Value).map_err(|error| match error {
        ActionError::Refused(refusal) => Failure::not_authorised(refusal.exception().reply_text()),
        ActionError::Impossible(error) => error.into(),
    })
}

fn deed(fields: &Map<String, Value>) -> Result<Deed, Failure> {
    let name = text(fields, "action")?;
    let to = || {
        let Some(Value::Object(to)) = fields.get("to") else {
            return Err(Failure::bad_request("to: expected an object with exchange and routing_key"));
        };
        let exchange = match text(to, "exchange")? {
            "amq.default" => "",
            exchange => exchange,
        };
        let key = match to.get("routing_key") {
            None | Some(Value::Null) => None,
            Some(_) => Some(text(to, "routing_key")?.to_owned()),
        };
        if exchange.is_empty() && key.is_none() {
            return Err(Failure::bad_request(
                "to: the default exchange requires a routing_key with the name of a queue",
            ));
        }
        Ok((exchange.to_owned(), key))
    };
    match name {
        "move" => to().map(|(exchange, key)| Deed::Move(exchange, key)),
        "copy" => to().map(|(exchange, key)| Deed::Copy(exchange, key)),
        "delete" => Ok(Deed::Delete),
        "return" => Ok(Deed::Return),
        other => Err(Failure::bad_request(format!("action: expected move, copy, delete or return, got '{other}'"))),
    }
}

/// Nothing is meant by itself: an empty filter, which means all messages, has to be there.
fn chosen(fields: &Map<String, Value>) -> Result<Chosen, Failure> {
    match (fields.get("sequences"), fields.get("filter")) {
        (Some(Value::Array(sequences)), None) => {
            let sequences: Option<Vec<u64>> = sequences.iter().map(Value::as_u64).collect();
            sequences.map(Chosen::Sequences).ok_or_else(|| Failure::bad_request("sequences: expected integers"))
        }
        (None, Some(Value::Object(conditions))) => {
            MessageFilter::read(conditions).map(Box::new).map(Chosen::Filter).map_err(Failure::bad_request)
        }
        _ => Err(Failure::bad_request(
            "expected either sequences (a list of numbers) or filter (an object; {} matches all messages)",
        )),
    }
}

/// The actions of all nodes that the user may see: monitors see those of others.
async fn visible(call: &mut Call) -> Result<Vec<Value>, Failure> {
    let user = call.user()?.clone();
    let mut all = call.admin.message_actions().await;
    all.retain(|action| is_monitor(&user) || action["user"] == user.name());
    Ok(all)
}

/// Whether the request wants example messages, and the node can authorize that. A node without a majority still shows the progress.
async fn shows_examples(call: &Call) -> bool {
    call.query.get("examples") != Some("false") && crate::rest::has_current_permissions(&call.site).await
}

/// Removes the example messages and the filter, which can quote a payload, unless the user may read the action's queue or exchange.
async fn redact(call: &Call, mut action: Value, shows_examples: bool) -> Result<Value, Failure> {
    let (user, vhost) = (call.user()?, action["vhost"].as_str().unwrap_or_default());
    let queue = action["queue"].as_str().unwrap_or_default();
    let source = action["exchange"].as_str().map_or(Resource::Queue(queue), Resource::Exchange);
    let read = Access::Resource(source, Permission::Read);
    let may_read = shows_examples
        && call.check_not_exclusive(vhost, queue).is_ok()
        && call.admin.authorize(user, vhost, Access::Vhost(call.peer)).await.is_ok()
        && call.admin.authorize(user, vhost, read).await.is_ok();
    if let (false, Value::Object(fields)) = (may_read, &mut action) {
        fields.retain(|name, _| name != "examples" && name != "filter");
    }
    audit_examples(call, user.name(), &action);
    Ok(action)
}

/// Records that `reader` gets the payloads of another user's dry run. The run's own record names the user who started it.
fn audit_examples(call: &Call, reader: &str, action: &Value) {
    let messages = action["examples"].as_array().map_or(0, Vec::len);
    if messages > 0 && action["user"] != reader {
        let name = action["exchange"].as_str().or(action["queue"].as_str()).unwrap_or_default();
        let record = call.admin.audit("messages.browse", action["vhost"].as_str().unwrap_or_default(), name);
        record.with("id", action["id"].clone()).with("messages", messages).succeeded();
    }
}

/// All actions, the latest last.
pub(crate) async fn list(call: &mut Call) -> Outcome {
    let (mut all, shows_examples) = (Vec::new(), shows_examples(call).await);
    for action in visible(call).await? {
        all.push(redact(call, action, shows_examples).await?);
    }
    Ok(Answer::Value(all.into()))
}

/// The progress of one action.
pub(crate) async fn get(call: &mut Call) -> Outcome {
    let found = visible(call).await?.into_iter().find(|action| action["id"] == call.part("id"));
    redact(call, found.ok_or_else(Failure::not_found)?, shows_examples(call).await).await.map(Answer::Value)
}

/// Stops an action: one's own, or any for administrators.
pub(crate) async fn delete(call: &mut Call) -> Outcome {
    let user = call.user()?.clone();
    let all = visible(call).await?;
    let found = all.iter().find(|action| action["id"] == call.part("id")).ok_or_else(Failure::not_found)?;
    if found["user"] != user.name() && !crate::access::is_administrator(&user) {
        return Err(Failure::not_authorised("Not administrator user"));
    }
    let id = call.part("id").to_owned();
    if call.admin.stop_message_action(&id).await { Ok(Answer::Done) } else { Err(Failure::not_found()) }
}
