//! Exchanges: listings, one by itself, declare and delete.

use std::collections::BTreeMap;

use admin::{ExchangeSpec, Row, values};
use serde_json::{Value, json};

use crate::call::{Answer, Call, Outcome, boolean, text};
use crate::failure::Failure;
use crate::listing::Listing;
use crate::resources::connections::add_message_stats_if;
use crate::resources::queues::arguments;
use crate::sampler::exchange_subject;

/// The exchanges of a virtual host, or of all.
pub(crate) async fn list(call: &mut Call) -> Outcome {
    let mut all = Vec::new();
    let published = published(call).await;
    for vhost in call.vhosts()? {
        for mut row in call.admin.exchanges(&vhost)? {
            add_delayed_messages(call, &vhost, &mut row).await;
            all.push(exchange(call, &vhost, row, &published)?);
        }
    }
    let listing = Listing::new(all).in_pages();
    Ok(Answer::List(if call.query.is_true("match_default") { listing.with_aliases(default_names) } else { listing }))
}

/// The names of the default exchange in the management UI and in paths.
fn default_names(row: &Value) -> Vec<&str> {
    if row["name"] == "" { vec!["(default exchange)", "amq.default"] } else { Vec::new() }
}

/// One exchange.
pub(crate) async fn get(call: &mut Call) -> Outcome {
    let (vhost, name) = (call.vhost()?, call.exchange("exchange").to_owned());
    let found = call.admin.select_exchanges(&vhost, Some(&name))?.pop();
    let mut found = found.ok_or_else(Failure::not_found)?;
    add_delayed_messages(call, &vhost, &mut found).await;
    let published = published(call).await;
    let Value::Object(mut exchange) = exchange(call, &vhost, found, &published)? else {
        unreachable!("an exchange is an object")
    };
    if !call.is_without_stats() {
        exchange.insert("incoming".to_owned(), json!([]));
        exchange.insert("outgoing".to_owned(), json!([]));
    }
    Ok(Answer::Object(exchange.into()))
}

/// Adds `messages_delayed` to a delayed exchange, as RabbitMQ's plugin does.
async fn add_delayed_messages(call: &mut Call, vhost: &str, row: &mut Row) {
    if let Some(count) = call.admin.delayed_messages(vhost, row["name"].as_str().unwrap_or_default()).await {
        row.insert("messages_delayed".to_owned(), count.into());
    }
}

/// The publish counters of exchanges.
struct Published {
    /// By virtual host and name. Unused exchanges are omitted.
    by_exchange: BTreeMap<(String, String), Row>,
    is_complete: bool,
}

async fn published(call: &mut Call) -> Published {
    let by_exchange = if call.is_without_stats() { BTreeMap::new() } else { call.admin.published().await };
    Published { by_exchange, is_complete: call.admin.reaches_quorum() }
}

fn exchange(call: &Call, vhost: &str, mut row: Row, published: &Published) -> Result<Value, Failure> {
    let name = row["name"].as_str().unwrap_or_default().to_owned();
    let subject = exchange_subject(vhost, &name);
    // Without a quorum, an exchange that is unused here may be in use on an unreachable node.
    let unknown = || Row::from_iter(["publish_in", "publish_out"].map(|name| (name.to_owned(), Value::Null)));
    let stats = published.by_exchange.get(&(vhost.to_owned(), name)).cloned();
    if let Some(stats) = stats.or_else(|| (!published.is_complete).then(unknown)) {
        row.insert("message_stats".to_owned(), stats.into());
        add_message_stats_if(published.is_complete, call, &subject, &mut row)?;
    }
    let arguments = values::untyped(&row["arguments"]);
    row.insert("arguments".to_owned(), arguments);
    row.insert("vhost".to_owned(), vhost.into());
    Ok(row.into())
}

/// Declares an exchange in the user's name.
pub(crate) async fn put(call: &mut Call) -> Outcome {
    let vhost = call.vhost()?;
    let fields = call.fields()?;
    let kind = text(&fields, "type")?;
    if !kind.is_empty() && topology::ExchangeKind::from_name(kind).is_none() {
        // RabbitMQ says "unknown" for the type of a plugin that is not installed.
        let problem = if kind.starts_with("x-") { "unknown" } else { "invalid" };
        return Err(Failure::bad_request(format!("{problem} exchange type '{kind}'")));
    }
    call.check_node_field(&fields)?;
    let new = ExchangeSpec {
        name: amqp::Name::new(call.exchange("exchange"))?,
        kind: amqp::Name::new(if kind.is_empty() { "direct" } else { kind })?,
        durable: boolean(&fields, "durable", false)?,
        auto_delete: boolean(&fields, "auto_delete", false)?,
        internal: boolean(&fields, "internal", false)?,
        arguments: arguments(&fields)?,
        ..ExchangeSpec::default()
    };
    let was_there = call.admin.has_exchange(&vhost, &new.name);
    if !boolean(&fields, "passive", false)? {
        call.client(&vhost)?.declare_exchange(&new).await?;
    } else if !was_there {
        return Err(Failure::missing(format!("no exchange '{}' in vhost '{vhost}'", new.name)));
    }
    Ok(Answer::put(was_there))
}

/// Deletes an exchange in the user's name.
pub(crate) async fn delete(call: &mut Call) -> Outcome {
    let (vhost, name) = (call.vhost()?, call.exchange("exchange").to_owned());
    if !call.admin.has_exchange(&vhost, &name) {
        return Err(Failure::not_found());
    }
    let if_unused = call.query.is_true("if-unused");
    call.client(&vhost)?.delete_exchange(&name, if_unused).await?;
    Ok(Answer::Done)
}
