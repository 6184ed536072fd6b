//! Clients of the stream protocol: connections, publishers and consumers; and super streams.

use admin::{Row, SuperStream};
use serde_json::{Value, json};
use topology::auth::{Access, Permission, Resource};

use super::connections::check_owner;
use crate::call::{Answer, Call, Outcome, integer, text};
use crate::failure::Failure;
use crate::listing::Listing;

/// What the API calls numbers of publishers and consumers.
const NAMES: [(&str, &str); 4] = [
    ("messages_published", "published"),
    ("messages_confirmed", "confirmed"),
    ("messages_errored", "errored"),
    ("messages_consumed", "consumed"),
];
/// What stands in other fields.
const LEFT_OUT: [&str; 4] = ["stream", "vhost", "connection_pid", "begins_at"];

/// Publishers: all, of a virtual host, of a stream or of a connection.
pub(crate) async fn publishers(call: &mut Call) -> Outcome {
    let rows = call.admin.stream_publishers().await;
    list(call, rows).await
}

/// Consumers, likewise.
pub(crate) async fn consumers(call: &mut Call) -> Outcome {
    let rows = call.admin.stream_consumers().await;
    list(call, rows).await
}

async fn list(call: &mut Call, mut rows: Vec<Row>) -> Outcome {
    if call.has_part("connection") {
        let connections = call.admin.connections().await;
        let connection = connections.iter().find(|row| row.name == call.part("connection"));
        check_owner(call, &connection.ok_or_else(Failure::not_found)?.user)?;
    }
    if call.has_part("queue") && !call.admin.has_queue(call.part("vhost"), call.part("queue")) {
        return Err(Failure::not_found());
    }
    let vhosts = if call.has_part("vhost") { vec![call.vhost()?] } else { call.visible_vhosts()? };
    rows.retain(|row| vhosts.iter().any(|vhost| row["vhost"] == vhost.as_str()));
    for (part, field) in [("queue", "stream"), ("connection", "connection_details")] {
        if call.has_part(part) {
            let wanted = call.part(part);
            rows.retain(|row| row[field] == wanted || row[field]["name"] == wanted);
        }
    }
    let mut all: Vec<Value> = rows.into_iter().map(work).collect();
    call.retain_own(&mut all, |row| &row["connection_details"]["user"])?;
    Ok(Answer::List(Listing::new(all)))
}

/// A publisher or consumer as the API has it.
fn work(mut row: Row) -> Value {
    row.insert("queue".to_owned(), json!({"name": row["stream"], "vhost": row["vhost"]}));
    for (name, known_as) in NAMES {
        if let Some(value) = row.remove(name) {
            row.insert(known_as.to_owned(), value);
        }
    }
    LEFT_OUT.iter().for_each(|name| _ = row.remove(*name));
    row.into()
}

/// What a stream remembers of its publishers and consumers.
pub(crate) async fn tracking(call: &mut Call) -> Outcome {
    let vhost = call.vhost()?;
    Ok(Answer::Value(call.admin.stream_tracking(&vhost, call.part("queue")).await?))
}

/// Makes a super stream.
pub(crate) async fn put_super_stream(call: &mut Call) -> Outcome {
    let vhost = call.vhost()?;
    let fields = call.fields()?;
    let partitions =
        integer(&fields, "partitions").map_err(|_| Failure::bad_request("The partitions must be a number"))?;
    let keys = text(&fields, "binding-keys")?;
    let binding_keys: Vec<String> = match (partitions, keys) {
        (None, "") => return Err(Failure::bad_request("Must specify partitions or binding keys")),
        (None, keys) => {
            let keys = keys.split(',').map(str::trim).filter(|key| !key.is_empty());
            call.admin.check_partition_count(keys.clone().count())?;
            keys.map(str::to_owned).collect()
        }
        (Some(number), "") => {
            call.admin.check_partition_count(usize::try_from(number).unwrap_or(0))?;
            (0..number).map(|key| key.to_string()).collect()
        }
        (Some(_), _) => return Err(Failure::bad_request("Specify partitions or binding keys, not both")),
    };
    let given = fields.get("arguments").and_then(Value::as_object).cloned().unwrap_or_default();
    // As clients of the stream protocol write them, or as queues have them.
    let arguments = given.into_iter().map(|(name, value)| match value {
        Value::String(number) if number.parse::<u64>().is_ok() => (name, number.parse::<u64>().unwrap_or(0).into()),
        value => (name, value),
    });
    let arguments = arguments
        .map(|(name, value)| if name.starts_with("x-") { (name, value) } else { (format!("x-{name}"), value) });
    let name = call.part("name").to_owned();
    // The permissions that the declares and the bindings need over AMQP.
    let user = call.user_of(&vhost)?;
    for permission in [Permission::Configure, Permission::Read] {
        call.admin.authorize(user, &vhost, Access::Resource(Resource::Exchange(&name), permission)).await?;
    }
    for key in &binding_keys {
        let stream = format!("{name}-{key}");
        for permission in [Permission::Configure, Permission::Write] {
            call.admin.authorize(user, &vhost, Access::Resource(Resource::Queue(&stream), permission)).await?;
        }
    }
    call.admin.add_super_stream(&vhost, &SuperStream { name, binding_keys, arguments: arguments.collect() }).await?;
    Ok(Answer::Done)
}
