//! What a node answers to commands about messages in queues.

use std::time::{Duration, Instant};

use broker::admin::{
    ActionError, Admin, Browse, Browsed, Chosen, Deed, DelayedFilter, MAX_PAGE_BYTES, MAX_PAGE_MESSAGES, MessageFilter,
    NewAction, Row, Visible,
};
use serde_json::{Map, Value, json};

use super::answers::{Answer, Refusal, Request, listing, usage};

/// How many messages are shown, and how much of each payload in bytes, unless somebody says.
pub(super) const COUNT: usize = 20;
pub(super) const PAYLOAD_BYTES: usize = 100;
/// How long a command searches or waits for messages. It is shorter than the client's timeout.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// How often it is looked how far an action is.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// How many finds there are, unless somebody says.
const FINDS: usize = 20;
/// Columns that are shown if none are named.
const COLUMNS: &[&str] = &["sequence", "state", "timestamp", "exchange", "routing_key", "payload_bytes", "payload"];
/// The column for the queue's generation, which `--generation` takes.
const GENERATION: &str = "generation";

/// Answers a request.
///
/// # Errors
/// What the client is told.
pub(super) async fn answer(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    match request.command.as_str() {
        "browse_messages" => browse(admin, request).await,
        "peek" => peek(admin, request).await,
        "problems" => Ok(listing(PROBLEM_COLUMNS, rows(admin.problems().await))),
        "search" => {
            let limit = number(request, "limit", FINDS)?;
            let visible = everything(admin);
            Ok(listing(FIND_COLUMNS, rows(admin.search(request.argument(0)?, limit, &visible).await)))
        }
        "list_message_actions" => Ok(listing(ACTION_COLUMNS, rows(admin.message_actions().await))),
        "stop_message_action" => match admin.stop_message_action(request.argument(0)?).await {
            true => Ok(Answer::Done),
            false => {
                Err(Refusal { kind: "not_found", text: format!("message action {} not found", request.argument(0)?) })
            }
        },
        _ => act(admin, request).await,
    }
}

const ACTION_COLUMNS: &[&str] =
    &["id", "state", "action", "vhost", "queue", "matched", "done", "failed_count", "reason"];
const PROBLEM_COLUMNS: &[&str] = &["severity", "title", "cause", "next_step"];
const FIND_COLUMNS: &[&str] = &["type", "vhost", "name", "detail"];

/// Who is at the node's machine sees everything.
fn everything(admin: &Admin) -> Visible {
    let vhosts = admin.vhost_names();
    Visible { vhosts, is_monitor: true, is_administrator: true, is_policymaker: true, user: None }
}

fn rows(values: Vec<Value>) -> Vec<Row> {
    values
        .into_iter()
        .filter_map(|value| match value {
            Value::Object(row) => Some(row),
            _ => None,
        })
        .collect()
}

async fn act(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    let destination = || {
        let exchange = request.option("to-exchange");
        let key = request.option("to-routing-key").map(str::to_owned);
        match (request.arguments.get(1), exchange) {
            (Some(queue), None) => Ok((String::new(), Some(queue.clone()))),
            (None, Some(exchange)) if !exchange.is_empty() => Ok((exchange.to_owned(), key)),
            _ => Err(usage("specify one destination: either a queue or --to-exchange")),
        }
    };
    let deed = match request.command.as_str() {
        "move_messages" => destination().map(|(exchange, key)| Deed::Move(exchange, key))?,
        "copy_messages" => destination().map(|(exchange, key)| Deed::Copy(exchange, key))?,
        "return_messages" => Deed::Return,
        _ => Deed::Delete,
    };
    let conditions = filter(request)?;
    let chosen = match request.option("sequences") {
        Some(_) if conditions != MessageFilter::default() => {
            return Err(usage("specify either --sequences or conditions, not both"));
        }
        Some(words) => {
            let numbers: Result<Vec<u64>, _> = words.split(',').map(|word| word.trim().parse()).collect();
            Chosen::Sequences(numbers.map_err(|_| usage(format!("--sequences: expected numbers, got {words}")))?)
        }
        None if deed == Deed::Delete && conditions == MessageFilter::default() => {
            return Err(usage("select messages with --sequences or conditions; use purge_queue to delete all"));
        }
        None => Chosen::Filter(Box::new(conditions)),
    };
    let wanted = NewAction {
        vhost: request.vhost().to_owned(),
        queue: request.argument(0)?.to_owned(),
        deed,
        chosen,
        generation: request.option("generation").map(str::to_owned),
        is_trial: request.has("dry-run"),
        user: None,
    };
    run_action(admin, wanted, ACTION_COLUMNS).await
}

/// Starts an action, and reports its progress when it has ended or the command times out.
pub(super) async fn run_action(admin: &mut Admin, wanted: NewAction, columns: &[&str]) -> Result<Answer, Refusal> {
    let mut action = admin.begin_message_action(wanted).await.map_err(|error| match error {
        ActionError::Impossible(error) => error.into(),
        ActionError::Refused(refusal) => Refusal { kind: "refused", text: refusal.exception().reply_text() },
    })?;
    let began = Instant::now();
    while action["state"] == "running" && began.elapsed() < COMMAND_TIMEOUT {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let all = admin.message_actions().await;
        if let Some(found) = all.into_iter().find(|other| other["id"] == action["id"]) {
            action = found;
        }
    }
    if action["reason"].is_null()
        && let Some(first) = action["failed"].get(0).cloned()
    {
        action["reason"] =
            format!("message {}: {}", first["sequence"], first["reason"].as_str().unwrap_or_default()).into();
    }
    Ok(listing(columns, rows(vec![action])))
}

pub(super) fn number(request: &Request, name: &str, default: usize) -> Result<usize, Refusal> {
    let Some(text) = request.option(name) else { return Ok(default) };
    text.parse().map_err(|_| usage(format!("--{name}: expected an integer, got {text}")))
}

/// The conditions for queues and for delayed exchanges among the options. Each filter refuses those of the other.
pub(super) fn conditions(request: &Request) -> Map<String, Value> {
    let condition = |name: &str| Some((name.to_owned(), request.options.get(&name.replace('_', "-"))?.clone()));
    MessageFilter::FIELDS.into_iter().chain(DelayedFilter::FIELDS).filter_map(condition).collect()
}

fn filter(request: &Request) -> Result<MessageFilter, Refusal> {
    MessageFilter::read(&conditions(request)).map_err(|text| usage(format!("--{text}")))
}

/// Shows the ready message at a position, as pairs of a key and a value.
async fn peek(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    const PEEK_BYTES: usize = 64;
    let refused = |text: String| Refusal { kind: "refused", text };
    let (vhost, queue) = (request.vhost(), request.argument(0)?);
    let position = request.argument(1)?.parse::<usize>().ok().filter(|position| *position > 0);
    let mut remaining = position.ok_or_else(|| usage("position value must be a positive integer"))?;
    if !admin.has_queue(vhost, queue) {
        return Err(refused(format!("Target queue was not found in virtual host '{vhost}'")));
    }
    let (mut wanted, began) = (Browse { payload_bytes: PEEK_BYTES, ..Browse::default() }, Instant::now());
    while began.elapsed() < COMMAND_TIMEOUT {
        wanted.count = remaining.min(MAX_PAGE_MESSAGES);
        let page = admin.browse(vhost, queue, &wanted).await?;
        let ready: Vec<&Browsed> = page.messages.iter().filter(|message| message.state == "ready").collect();
        if let Some(message) = ready.get(remaining - 1) {
            return Ok(listing(&["keys", "values"], peeked_pairs(&message.to_row())));
        }
        remaining -= ready.len();
        wanted.from =
            page.next.ok_or_else(|| refused("Target queue does not have a message at that position".to_owned()))?;
    }
    Err(refused("timed out before reaching that position; use browse_messages --from".to_owned()))
}

fn peeked_pairs(message: &Row) -> Vec<Row> {
    let fields = |object: &Value| object.as_object().cloned().unwrap_or_default();
    let mut properties = fields(&message["properties"]);
    let headers = properties.remove("headers").as_ref().map(fields).unwrap_or_default();
    let envelope = [
        ("routing_keys", json!([message["routing_key"]])),
        ("exchange", message["exchange"].clone()),
        ("payload (max 64 bytes)", message["payload"].clone()),
    ];
    let pairs = properties.into_iter().chain(envelope.map(|(key, value)| (key.to_owned(), value)));
    let pairs = pairs.chain(headers.into_iter().map(|(name, value)| (format!("header.{name}"), value)));
    rows(pairs.map(|(key, value)| json!({"keys": key, "values": value})).collect())
}

async fn browse(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    let (vhost, queue) = (request.vhost(), request.argument(0)?);
    let mut columns: Vec<&str> = request.arguments[1..].iter().flat_map(|word| word.split(',')).collect();
    columns.retain(|column| !column.is_empty());
    if let Some(unknown) = columns.iter().find(|column| !Browsed::FIELDS.contains(column) && **column != GENERATION) {
        return Err(usage(format!("Info key(s) {unknown} are not supported")));
    }
    let columns = if columns.is_empty() { COLUMNS } else { &columns };
    let mut wanted = Browse {
        from: number(request, "from", 0)? as u64,
        count: number(request, "count", COUNT)?,
        payload_bytes: number(request, "payload-bytes", PAYLOAD_BYTES)?,
        filter: filter(request)?,
    };
    let (mut rows, mut bytes, began): (Vec<Row>, usize, Instant) = (Vec::new(), 0, Instant::now());
    // A page may end without having found anything: what is looked for may be far behind.
    while wanted.count > 0 && bytes < MAX_PAGE_BYTES && began.elapsed() < COMMAND_TIMEOUT {
        let page = admin.browse(vhost, queue, &wanted).await?;
        bytes += page.messages.iter().map(|message| message.properties.len() + message.payload.len()).sum::<usize>();
        let unreadable = page.unreadable.iter().map(|sequence| json!({"sequence": sequence, "state": "unreadable"}));
        let mut found: Vec<Row> =
            page.messages.iter().map(Browsed::to_row).chain(self::rows(unreadable.collect())).collect();
        found.sort_by_key(|row| row.get("sequence").and_then(Value::as_u64));
        found.truncate(wanted.count);
        wanted.count -= found.len();
        found.iter_mut().for_each(|row| _ = row.insert(GENERATION.to_owned(), page.generation.as_str().into()));
        rows.extend(found);
        let Some(next) = page.next else { break };
        wanted.from = next;
    }
    Ok(listing(columns, rows))
}
