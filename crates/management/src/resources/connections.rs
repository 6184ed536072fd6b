//! Connections, channels and consumers.

use admin::{Row, values};
use serde_json::{Map, Value, json};

use crate::access::{is_administrator, is_monitor};
use crate::call::{Answer, Call, Outcome};
use crate::failure::Failure;
use crate::listing::{self, Listing, Page};
use crate::samples::Kind;

/// What clients are told when somebody closes their connection without a reason.
const CLOSED: &str = "Closed via management plugin";

/// The connections that the user may see, of a virtual host or of all.
pub(crate) async fn list(call: &mut Call) -> Outcome {
    listed(call, None).await
}

/// Those of clients of the stream protocol.
pub(crate) async fn of_streams(call: &mut Call) -> Outcome {
    listed(call, Some("stream")).await
}

/// `protocol`: only those that speak it.
async fn listed(call: &mut Call, protocol: Option<&str>) -> Outcome {
    if let Some(page) = page_wanted(call)? {
        let rows = call.site.connections.of(&mut call.admin).await;
        return a_page(call, &page, &rows, protocol);
    }
    let mut rows = visible(call).await?;
    rows.retain(|row| protocol.is_none_or(|protocol| row["protocol"] == protocol));
    let all = rows.into_iter().map(|row| connection(call, row, &Value::Null)).collect::<Result<_, _>>()?;
    Ok(Answer::List(Listing::new(all).in_pages()))
}

/// The page of a listing that is asked for, if its order is by what connections say themselves: rates are looked up for those on the page only.
fn page_wanted(call: &Call) -> Result<Option<Page>, Failure> {
    let is_by_rate = call.query.get("sort").is_some_and(|field| field.contains("_details"));
    if is_by_rate { Ok(None) } else { listing::page(&call.query) }
}

fn a_page(call: &Call, page: &Page, all: &[Value], protocol: Option<&str>) -> Outcome {
    let vhost = call.selected_vhost()?;
    let user = call.user()?;
    let is_visible = |row: &&Value| {
        protocol.is_none_or(|protocol| row["protocol"] == protocol)
            && vhost.as_ref().is_none_or(|vhost| row["vhost"] == vhost.as_str())
            && (is_monitor(user) || row["user"] == user.name())
    };
    let mut rows: Vec<&Value> = all.iter().filter(is_visible).collect();
    let (total, is_named) = (rows.len(), listing::name_filter(&call.query)?);
    rows.retain(|row| is_named(row["name"].as_str().unwrap_or_default()));
    listing::sort(&mut rows, &call.query, &["vhost", "name"]);
    let places = page.places(rows.len())?;
    let complete = |row: &&Value| {
        let row = row.as_object().cloned().unwrap_or_default();
        Ok(listing::columns(connection(call, row, &Value::Null)?, &call.query))
    };
    let items = rows.iter().skip(places.start).take(places.len()).map(complete).collect::<Result<_, Failure>>()?;
    Ok(Answer::Value(page.answer(total, rows.len(), items)))
}

async fn visible(call: &mut Call) -> Result<Vec<Row>, Failure> {
    let vhost = call.selected_vhost()?;
    let mut rows = call.admin.connections().await;
    let user = call.user()?;
    rows.retain(|row| vhost.as_ref().is_none_or(|vhost| row["vhost"] == vhost.as_str()));
    rows.retain(|row| is_monitor(user) || row["user"] == user.name());
    Ok(rows)
}

/// A connection as the API has it. `no_tls`: what stands for what only TLS has.
fn connection(call: &Call, mut row: Row, no_tls: &Value) -> Result<Value, Failure> {
    let properties = values::untyped(&row["client_properties"]);
    row.insert("client_properties".to_owned(), properties);
    let protocol = match row["protocol"].as_str() {
        Some("{1,0}") => "AMQP 1-0",
        Some("{0,9,1}") | None => "AMQP 0-9-1",
        Some(other) => other,
    };
    let protocol = Value::from(protocol);
    row.insert("protocol".to_owned(), protocol);
    row.insert("type".to_owned(), "network".into());
    let user = row["user"].clone();
    row.insert("user_who_performed_action".to_owned(), user);
    let of_tls = ["ssl_protocol", "ssl_key_exchange", "ssl_cipher", "ssl_hash"];
    let of_peer = ["peer_cert_subject", "peer_cert_issuer", "peer_cert_validity", "peer_cert_serial_number"];
    for name in of_tls.into_iter().chain(of_peer) {
        let value = row.entry(name.to_owned()).or_insert(Value::Null);
        if value.is_null() {
            value.clone_from(no_tls);
        }
    }
    if call.is_without_stats() {
        for name in ["channels", "state", "recv_oct", "send_oct", "recv_cnt", "send_cnt", "send_pend"] {
            row.remove(name);
        }
        return Ok(row.into());
    }
    let range = call.query.range("data_rates")?;
    let now: Vec<(&str, u64)> =
        ["recv_oct", "send_oct"].into_iter().filter_map(|name| Some((name, row.get(name)?.as_u64()?))).collect();
    let name = row["name"].as_str().unwrap_or_default().to_owned();
    call.site.samples.describe(Kind::Data, &name, &now, range, &mut row);
    Ok(row.into())
}

/// The connection in the path, if the user may see it, or close it.
async fn find(call: &mut Call) -> Result<Row, Failure> {
    let name = call.part("connection").to_owned();
    let found = call.admin.connections().await.into_iter().find(|row| row["name"] == name.as_str());
    // Only the routes of the stream protocol name a virtual host.
    let is_meant =
        |row: &Row| !call.has_part("vhost") || (row["vhost"] == call.part("vhost") && row["protocol"] == "stream");
    let row = found.filter(is_meant).ok_or_else(Failure::not_found)?;
    check_owner(call, &row)?;
    Ok(row)
}

/// Refuses the connection of another user, unless the user has the tag to see it or to close it.
pub(super) fn check_owner(call: &Call, row: &Row) -> Result<(), Failure> {
    let user = call.user()?;
    let is_allowed = if call.method == "DELETE" { is_administrator(user) } else { is_monitor(user) };
    if is_allowed || row["user"] == user.name() {
        return Ok(());
    }
    Err(Failure::not_authorised("User not authorised to access object"))
}

/// One connection. As on RabbitMQ, `columns` does not apply.
pub(crate) async fn get(call: &mut Call) -> Outcome {
    let row = find(call).await?;
    Ok(Answer::Value(connection(call, row, &"".into())?))
}

fn reason(call: &Call) -> String {
    let header = call.headers.get("x-reason").map(|reason| String::from_utf8_lossy(reason.as_bytes()).into_owned());
    header.unwrap_or_else(|| CLOSED.to_owned())
}

/// Closes a connection.
pub(crate) async fn delete(call: &mut Call) -> Outcome {
    let row = find(call).await?;
    let reason = reason(call);
    call.admin.close_connection(row["name"].as_str().unwrap_or_default(), &reason).await?;
    Ok(Answer::Done)
}

/// The connections of a user, in short.
pub(crate) async fn of_user(call: &mut Call) -> Outcome {
    let name = own_name(call)?;
    let rows = call.admin.connections().await.into_iter().filter(|row| row["user"] == name.as_str());
    let short =
        |row: Row| json!({"name": row["name"], "vhost": row["vhost"], "user": row["user"], "node": row["node"]});
    Ok(Answer::List(Listing::new(rows.map(short).collect()).in_pages()))
}

/// Closes them.
pub(crate) async fn delete_of_user(call: &mut Call) -> Outcome {
    let (name, reason) = (own_name(call)?, reason(call));
    call.admin.close_connections(None, Some(&name), &reason).await;
    Ok(Answer::Done)
}

/// The user in the path, whose connections the one who asks may see, or close.
fn own_name(call: &Call) -> Result<String, Failure> {
    let (name, user) = (call.part("username"), call.user()?);
    let is_allowed = if call.method == "DELETE" { is_administrator(user) } else { is_monitor(user) };
    if is_allowed || name == user.name() {
        return Ok(name.to_owned());
    }
    Err(Failure::not_authorised("User not authorised to access object"))
}

// ---- channels -----------------------------------------------------------------------------------------------------------

/// The channels that the user may see, of a virtual host or of all.
pub(crate) async fn channels(call: &mut Call) -> Outcome {
    let vhost = call.selected_vhost()?;
    let mut rows = call.admin.channels().await;
    let user = call.user()?;
    rows.retain(|row| vhost.as_ref().is_none_or(|vhost| row["vhost"] == vhost.as_str()));
    rows.retain(|row| is_monitor(user) || row["user"] == user.name());
    let all = rows.into_iter().map(|row| channel(call, row)).collect::<Result<_, _>>()?;
    Ok(Answer::List(Listing::new(all).in_pages()))
}

/// The channels of a connection.
pub(crate) async fn channels_of_connection(call: &mut Call) -> Outcome {
    let connection = find(call).await?;
    let rows = call.admin.channels().await.into_iter().filter(|row| row["connection"] == connection["pid"]);
    let all = rows.map(|row| channel(call, row)).collect::<Result<_, _>>()?;
    Ok(Answer::List(Listing::new(all).ordered_by(&["number"])))
}

/// The sessions of a connection: what AMQP 1.0 has in place of channels.
pub(crate) async fn sessions_of_connection(call: &mut Call) -> Outcome {
    let connection = find(call).await?;
    if connection["protocol"] != "{1,0}" {
        return Err(Failure::bad_request("connection does not use AMQP 1.0"));
    }
    let rows = call.admin.sessions().await.into_iter().filter(|row| row["connection"] == connection["pid"]);
    let sessions = rows.filter_map(|mut row| row.remove("session")).collect();
    Ok(Answer::List(Listing::new(sessions).ordered_by(&["channel_number"])))
}

fn channel(call: &Call, mut row: Row) -> Result<Value, Failure> {
    row.remove("connection");
    row.remove("pid");
    let take = |row: &mut Row, name: &str| row.remove(name).unwrap_or_default();
    let (name, host, port) =
        (take(&mut row, "connection_name"), take(&mut row, "peer_host"), take(&mut row, "peer_port"));
    row.insert("connection_details".to_owned(), json!({"name": name, "peer_host": host, "peer_port": port}));
    let user = row["user"].clone();
    row.insert("user_who_performed_action".to_owned(), user);
    if call.is_without_stats() {
        const BASIC: [&str; 7] =
            ["connection_details", "name", "node", "number", "user", "user_who_performed_action", "vhost"];
        row.retain(|name, _| BASIC.contains(&name.as_str()));
        return Ok(row.into());
    }
    let name = row["name"].as_str().unwrap_or_default().to_owned();
    add_message_stats(call, &name, &mut row)?;
    Ok(row.into())
}

/// Puts rates beside what a row counts of messages.
pub(crate) fn add_message_stats(call: &Call, name: &str, row: &mut Row) -> Result<(), Failure> {
    add_message_stats_if(true, call, name, row)
}

/// The same, except that the counters are null unless `is_known`.
pub(crate) fn add_message_stats_if(is_known: bool, call: &Call, name: &str, row: &mut Row) -> Result<(), Failure> {
    let Some(Value::Object(counted)) = row.remove("message_stats") else { return Ok(()) };
    if call.is_without_stats() {
        return Ok(());
    }
    let range = call.query.range("msg_rates")?;
    let now: Vec<(&str, u64)> =
        counted.iter().map(|(name, count)| (name.as_str(), count.as_u64().unwrap_or(0))).collect();
    let mut stats = Map::new();
    call.site.samples.describe_if(is_known, Kind::Rates, name, &now, range, &mut stats);
    row.insert("message_stats".to_owned(), stats.into());
    Ok(())
}

/// One channel, with its consumers. As on RabbitMQ, `columns` does not apply.
pub(crate) async fn get_channel(call: &mut Call) -> Outcome {
    let name = call.part("channel").to_owned();
    let found = call.admin.channels().await.into_iter().find(|row| row["name"] == name.as_str());
    let row = found.ok_or_else(Failure::not_found)?;
    let user = call.user()?;
    if !is_monitor(user) && row["user"] != user.name() {
        return Err(Failure::not_authorised("User not authorised to access object"));
    }
    let vhost = row["vhost"].as_str().unwrap_or_default().to_owned();
    let mut consumers = consumers_in(call, &vhost).await?;
    consumers.retain(|consumer| consumer["channel_details"]["name"] == name.as_str());
    let mut channel = channel(call, row)?;
    if !call.is_without_stats() {
        channel["consumer_details"] = consumers.into();
        channel["publishes"] = json!([]);
        channel["deliveries"] = json!([]);
    }
    Ok(Answer::Value(channel))
}

// ---- consumers ----------------------------------------------------------------------------------------------------------

/// The consumers that the user may see, of a virtual host or of all.
pub(crate) async fn consumers(call: &mut Call) -> Outcome {
    if call.is_without_stats() {
        return Err(Failure::bad_request("Stats in management UI are disabled on this node"));
    }
    let selected = call.selected_vhost()?;
    let mut vhosts = call.admin.vhost_names();
    vhosts.retain(|vhost| selected.as_ref().is_none_or(|selected| selected == vhost));
    let mut all = Vec::new();
    for vhost in vhosts {
        all.extend(consumers_in(call, &vhost).await?);
    }
    call.retain_own(&mut all, |consumer| &consumer["channel_details"]["user"])?;
    Ok(Answer::List(Listing::new(all)))
}

/// The consumers in a virtual host, as the API has them.
pub(crate) async fn consumers_in(call: &mut Call, vhost: &str) -> Result<Vec<Value>, Failure> {
    let rows = call.admin.consumers(vhost).await?;
    let consumer = |row: Row| {
        let field = |name: &str| row.get(name).cloned().unwrap_or_default();
        let channel =
            format!("{} ({})", field("connection_name").as_str().unwrap_or_default(), field("channel_number"));
        let is_active = field("active") == true;
        let mut consumer = json!({
            "queue": {"name": field("queue_name"), "vhost": vhost},
            "consumer_tag": field("consumer_tag"),
            "ack_required": field("ack_required"),
            "exclusive": field("exclusive"),
            "prefetch_count": field("prefetch_count"),
            "consumer_timeout": field("consumer_timeout"),
            "active": is_active,
            "activity_status": if is_active { "up" } else { "waiting" },
            "arguments": values::untyped(&field("arguments")),
            "channel_details": {
                "name": channel,
                "number": field("channel_number"),
                "connection_name": field("connection_name"),
                "node": field("node"),
                "peer_host": field("peer_host"),
                "peer_port": field("peer_port"),
                "user": field("user"),
            },
        });
        // Of a stream: how far it has read, and how many messages are behind that.
        for name in ["offset", "offset_lag"].into_iter().filter(|name| row.contains_key(*name)) {
            consumer[name] = field(name);
        }
        consumer
    };
    Ok(rows.into_iter().map(consumer).collect())
}
