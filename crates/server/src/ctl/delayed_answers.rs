//! The commands for the messages of delayed exchanges.

use std::time::Instant;

use broker::admin::{
    Admin, Browsed, Chosen, Deed, DelayedBrowse, DelayedCursor, DelayedFilter, MAX_PAGE_BYTES, NewAction,
};

use super::answers::{Answer, Refusal, Request, listing, usage};
use super::message_answers::{COMMAND_TIMEOUT, COUNT, PAYLOAD_BYTES, conditions, number, run_action};

const MESSAGE_COLUMNS: &[&str] = &["due", "message_id", "routing_key", "payload_bytes", "payload"];
const ACTION_COLUMNS: &[&str] =
    &["id", "state", "action", "vhost", "exchange", "matched", "done", "failed_count", "reason"];

pub(super) async fn answer(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    if let Some(name) = ["sequences", "generation", "from"].into_iter().find(|name| request.option(name).is_some()) {
        return Err(usage(format!("--{name}: delayed messages have no sequence numbers")));
    }
    let conditions = conditions(request);
    if let Some((name, _)) = conditions.iter().find(|(_, value)| *value == "") {
        return Err(usage(format!("--{}: the value is empty", name.replace('_', "-"))));
    }
    let filter = DelayedFilter::read(&conditions).map_err(usage)?;
    let deed = match request.command.as_str() {
        "list_delayed_messages" => return list(admin, request, filter).await,
        "reschedule_delayed_messages" => {
            let delay_ms = request.option("delay").and_then(|text| text.parse().ok());
            Deed::Reschedule(delay_ms.ok_or_else(|| usage("--delay: expected a non-negative number of milliseconds"))?)
        }
        _ if conditions.is_empty() => return Err(usage("select messages with conditions; --due-after 0 selects all")),
        _ => Deed::Delete,
    };
    let wanted = NewAction {
        vhost: request.vhost().to_owned(),
        queue: request.argument(0)?.to_owned(),
        deed,
        chosen: Chosen::Delayed(Box::new(filter)),
        generation: None,
        is_trial: request.has("dry-run"),
        user: None,
    };
    run_action(admin, wanted, ACTION_COLUMNS).await
}

async fn list(admin: &Admin, request: &Request, filter: DelayedFilter) -> Result<Answer, Refusal> {
    let (vhost, exchange) = (request.vhost(), request.argument(0)?);
    let mut columns: Vec<&str> = request.arguments[1..].iter().flat_map(|word| word.split(',')).collect();
    columns.retain(|column| !column.is_empty());
    let is_known =
        |name: &str| MESSAGE_COLUMNS.contains(&name) || (Browsed::FIELDS.contains(&name) && name != "sequence");
    if let Some(unknown) = columns.iter().find(|column| !is_known(column)) {
        return Err(usage(format!("Info key(s) {unknown} are not supported")));
    }
    let mut browse = DelayedBrowse {
        from: DelayedCursor::default(),
        count: number(request, "count", COUNT)?,
        payload_bytes: number(request, "payload-bytes", PAYLOAD_BYTES)?,
        filter,
    };
    let (mut rows, mut bytes, started) = (Vec::new(), 0, Instant::now());
    while browse.count > 0 && bytes < MAX_PAGE_BYTES {
        if started.elapsed() > COMMAND_TIMEOUT {
            let text =
                "timed out before all delayed messages were read; use the HTTP API, which returns pages".to_owned();
            return Err(Refusal { kind: "refused", text });
        }
        let page = admin.browse_delayed(vhost, exchange, &browse).await?;
        browse.count = browse.count.saturating_sub(page.messages.len());
        bytes += page.bytes;
        for mut row in page.messages {
            row.insert("message_id".to_owned(), row["properties"]["message_id"].clone());
            rows.push(row);
        }
        let Some(next) = page.next else { break };
        browse.from = next;
    }
    Ok(listing(if columns.is_empty() { MESSAGE_COLUMNS } else { &columns }, rows))
}
