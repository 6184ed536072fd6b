//! The messages that wait in a delayed exchange.

use admin::{Chosen, Deed, DelayedBrowse, DelayedFilter, MessageFilter, NewAction};
use serde_json::{Map, Value, json};

use super::browse::{COUNT, PAYLOAD_BYTES};
use super::message_actions;
use crate::call::{Answer, Call, Outcome, boolean, text};
use crate::failure::Failure;

/// A page of the messages.
pub(crate) async fn list(call: &mut Call) -> Outcome {
    let (vhost, exchange) = (call.vhost()?, call.exchange("exchange").to_owned());
    let page = call.admin.browse_delayed(&vhost, &exchange, &parameters(call).map_err(Failure::bad_request)?).await?;
    let next = page.next.map(|cursor| cursor.to_string());
    Ok(Answer::Value(json!({"messages": page.messages, "next": next, "examined": page.examined})))
}

fn parameters(call: &Call) -> Result<DelayedBrowse, String> {
    let parameter = |name: &str| call.query.get(name).filter(|value| !value.is_empty());
    let size = |name: &str, default: u64| match parameter(name) {
        Some(value) => value.parse::<usize>().map_err(|_| format!("{name}: expected an integer, got {value}")),
        None => Ok(default as usize),
    };
    // The conditions that only queues have are included, so that they are refused instead of ignored.
    let names = DelayedFilter::FIELDS.into_iter().chain(MessageFilter::FIELDS);
    let conditions: Map<String, Value> =
        names.filter_map(|name| Some((name.to_owned(), parameter(name)?.into()))).collect();
    Ok(DelayedBrowse {
        from: parameter("from").map(str::parse::<admin::DelayedCursor>).transpose()?.unwrap_or_default(),
        count: size("count", COUNT)?,
        payload_bytes: size("payload_bytes", PAYLOAD_BYTES)?,
        filter: DelayedFilter::read(&conditions)?,
    })
}

/// Starts to delete or reschedule messages, and responds with the progress.
pub(crate) async fn act(call: &mut Call) -> Outcome {
    let (vhost, exchange) = (call.vhost()?, call.exchange("exchange").to_owned());
    if !call.admin.has_exchange(&vhost, &exchange) {
        return Err(Failure::missing("exchange_not_found"));
    }
    let fields = call.fields_with(&["action"])?;
    let known = ["action", "filter", "delay", "dry_run", "vhost", "name"];
    if let Some(unknown) = fields.keys().find(|name| !known.contains(&name.as_str())) {
        return Err(Failure::bad_request(format!("{unknown}: unknown field")));
    }
    let deed = match (text(&fields, "action")?, fields.get("delay").map(Value::as_u64)) {
        ("delete", None) => Ok(Deed::Delete),
        ("delete", Some(_)) => Err("delay: only the action reschedule takes a delay".to_owned()),
        ("reschedule", Some(Some(delay_ms))) => Ok(Deed::Reschedule(delay_ms)),
        ("reschedule", _) => Err("delay: expected a non-negative integer number of milliseconds".to_owned()),
        (other, _) => Err(format!("action: expected delete or reschedule, got '{other}'")),
    };
    let filter = match fields.get("filter") {
        Some(Value::Object(conditions)) => match conditions.iter().find(|(_, value)| *value == "") {
            // An application that lacks a message's ID must not delete all messages.
            Some((name, _)) => Err(format!("{name}: the value is empty")),
            None => DelayedFilter::read(conditions),
        },
        _ => Err("filter: expected an object; {} matches all messages".to_owned()),
    };
    let wanted = NewAction {
        vhost,
        queue: exchange,
        deed: deed.map_err(Failure::bad_request)?,
        chosen: Chosen::Delayed(Box::new(filter.map_err(Failure::bad_request)?)),
        generation: None,
        is_trial: boolean(&fields, "dry_run", false)?,
        user: Some(call.user()?.clone()),
    };
    message_actions::begin(call, wanted).await
}
