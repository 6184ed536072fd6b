//! Virtual hosts and their limits.

use admin::{Row, VhostSelection};
use metadata::VHOST_LIMITS;
use metadata::VhostInfo;
use serde_json::{Map, Value, json};

use crate::call::{Answer, Call, Outcome, boolean};
use crate::failure::Failure;
use crate::listing::Listing;
use crate::samples::Kind;

/// The virtual hosts that the user knows of. They come with all columns, as with RabbitMQ.
pub(crate) async fn list(call: &mut Call) -> Outcome {
    let visible = call.visible_vhosts()?;
    let mut rows = call.admin.vhosts();
    rows.retain(|row| {
        row["name"].as_str().is_some_and(|name| visible.binary_search_by(|it| it.as_str().cmp(name)).is_ok())
    });
    let mut rows: Vec<Value> = rows.into_iter().map(|row| vhost(call, row)).collect();
    // Who names columns wants what is known at once.
    if !call.is_without_stats() && call.query.get("columns").is_none() {
        let nodes = call.admin.node_figures().await;
        for row in &mut rows {
            let name = row["name"].as_str().unwrap_or_default().to_owned();
            if call.admin.has_vhost(&name) {
                add_stats(call, &nodes, &name, row).await?;
            }
        }
    }
    add_storage(call, &VhostSelection::All, &mut rows).await;
    Ok(Answer::List(Listing::new(rows).in_pages().with_all_columns()))
}

fn vhost(call: &Call, mut row: Row) -> Value {
    let metadata = metadata(call, &row);
    row.insert("default_queue_type".to_owned(), metadata["default_queue_type"].clone());
    row.insert("metadata".to_owned(), metadata);
    row.into()
}

/// What is known of a virtual host, in one piece.
pub(crate) fn metadata(call: &Call, row: &Row) -> Value {
    let mut metadata = json!({"description": row["description"], "tags": row["tags"]});
    metadata["default_queue_type"] = match &row["default_queue_type"] {
        Value::Null => call.admin.default_queue_type().into(),
        kind => kind.clone(),
    };
    if row["protected_from_deletion"] == true {
        metadata["protected_from_deletion"] = true.into();
    }
    metadata
}

/// One virtual host, with what is in its queues.
pub(crate) async fn get(call: &mut Call) -> Outcome {
    let name = call.vhost()?;
    let found = call.admin.select_vhosts(Some(&name)).pop();
    let mut shown = vhost(call, found.ok_or_else(Failure::not_found)?);
    if !call.is_without_stats() {
        let nodes = call.admin.node_figures().await;
        add_stats(call, &nodes, &name, &mut shown).await?;
    }
    add_storage(call, &VhostSelection::Named(name), std::slice::from_mut(&mut shown)).await;
    Ok(Answer::Object(shown))
}

/// Adds the storage usage, which is `null` if it is unknown.
async fn add_storage(call: &mut Call, selection: &VhostSelection, rows: &mut [Value]) {
    if call.is_without_stats() || call.query.get("columns").is_some_and(|columns| !columns.contains("storage_")) {
        return;
    }
    let usage = call.admin.vhost_storage_bytes(selection).await;
    for row in rows {
        let name = row["name"].as_str().unwrap_or_default().to_owned();
        row["storage_bytes"] = usage.get(&name).copied().into();
        row["storage_limit_reached"] = call.admin.is_at_storage_limit(&name).into();
    }
}

/// What is in its queues, and what its clients did.
async fn add_stats(call: &mut Call, nodes: &[Row], name: &str, shown: &mut Value) -> Result<(), Failure> {
    let Value::Object(shown) = shown else { return Ok(()) };
    let (lengths, message_bytes, are_lengths_known) = super::queues::lengths(call, name).await;
    let (samples, is_known) = (&call.site.samples, super::nodes::are_totals_known(&call.admin, nodes));
    samples.describe_if(are_lengths_known, Kind::Lengths, name, &lengths, call.query.range("lengths")?, shown);
    let done = done_in(nodes, &[name.to_owned()]);
    shown.insert("message_bytes".to_owned(), are_lengths_known.then_some(message_bytes).into());
    shown.insert("connection_count".to_owned(), is_known.then(|| done["connections"].as_u64().unwrap_or(0)).into());
    let bytes = ["recv_oct", "send_oct"].map(|field| (field, done[field].as_u64().unwrap_or(0)));
    samples.describe_if(is_known, Kind::Data, &format!("{name}\n"), &bytes, call.query.range("data_rates")?, shown);
    shown.insert("message_stats".to_owned(), done["message_stats"].clone());
    super::connections::add_message_stats_if(is_known, call, name, shown)
}

/// What clients have done in virtual hosts, on all nodes together.
pub(crate) fn done_in(nodes: &[Row], vhosts: &[String]) -> Value {
    let mut sum = json!({"message_stats": {}});
    for node in nodes {
        for vhost in vhosts {
            let Some(done) = node.get("vhosts").map(|all| &all[vhost.as_str()]) else { continue };
            for name in ["connections", "channels", "recv_oct", "send_oct"] {
                sum[name] = (sum[name].as_u64().unwrap_or(0) + done[name].as_u64().unwrap_or(0)).into();
            }
            for (name, number) in done["message_stats"].as_object().into_iter().flatten() {
                let stats = &mut sum["message_stats"][name];
                *stats = (stats.as_u64().unwrap_or(0) + number.as_u64().unwrap_or(0)).into();
            }
        }
    }
    sum
}

/// Makes a virtual host, or puts other information in the place of all that it had. The user who makes it may do everything in it.
pub(crate) async fn put(call: &mut Call) -> Outcome {
    let name = call.part("vhost").to_owned();
    let fields = call.fields()?;
    let is_traced = fields.contains_key("tracing").then(|| boolean(&fields, "tracing", false)).transpose()?;
    let kind = match fields.get("default_queue_type").or_else(|| fields.get("defaultqueuetype")) {
        None | Some(Value::Null) => None,
        // RabbitMQ also accepts the names of its modules, such as `rabbit_quorum_queue`.
        Some(Value::String(kind)) => {
            Some(kind.strip_prefix("rabbit_").and_then(|kind| kind.strip_suffix("_queue")).unwrap_or(kind))
        }
        Some(other) => return Err(Failure::bad_request(format!("{other} is not a valid default_queue_type value"))),
    };
    let description = match fields.get("description") {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    };
    let info = VhostInfo {
        description: description.into(),
        tags: words(&fields)?,
        default_queue_type: kind.filter(|kind| !matches!(*kind, "" | "undefined")).map(Into::into),
        protected: false,
    };
    if !call.admin.add_vhost(&name, info.clone()).await? {
        call.admin.update_vhost(&name, |before| VhostInfo { protected: before.protected, ..info.clone() }).await?;
        if let Some(is_traced) = is_traced {
            call.admin.trace(&name, is_traced).await?;
        }
        return Ok(Answer::Done);
    }
    grant_to_creator(call, &name).await?;
    if is_traced == Some(true) {
        call.admin.trace(&name, true).await?;
    }
    Ok(Answer::Made(None))
}

/// Gives the user who created a virtual host all permissions in it.
pub(crate) async fn grant_to_creator(call: &mut Call, vhost: &str) -> Result<(), Failure> {
    // The permissions of an external user are not stored here, and must not go to an internal user of the same name.
    let user = call.user()?.clone();
    if user.authority().is_none() {
        call.admin.set_permissions(vhost, user.name(), [".*"; 3]).await?;
    }
    Ok(())
}

/// Tags of a virtual host: a list, or words with commas.
fn words(fields: &Map<String, Value>) -> Result<Vec<Box<str>>, Failure> {
    let words: Vec<&str> = match fields.get("tags") {
        None | Some(Value::Null) => Vec::new(),
        Some(Value::String(words)) => words.split(',').map(str::trim).collect(),
        Some(Value::Array(words)) if words.iter().all(Value::is_string) => {
            words.iter().filter_map(Value::as_str).collect()
        }
        Some(other) => return Err(Failure::bad_request(format!("tags: expected a list or a string, got {other}"))),
    };
    Ok(words.into_iter().filter(|word| !word.is_empty()).map(Into::into).collect())
}

/// Deletes a virtual host with all that is in it.
pub(crate) async fn delete(call: &mut Call) -> Outcome {
    let name = call.vhost()?;
    if call.admin.vhost_info(&name)?.protected {
        let text = format!("Refusing to delete virtual host '{name}' because it is protected from deletion");
        return Err(Failure::new(axum::http::StatusCode::PRECONDITION_FAILED, "precondition_failed", text));
    }
    call.admin.delete_vhost(&name).await?;
    Ok(Answer::Done)
}

async fn protect(call: &mut Call, is_protected: bool) -> Outcome {
    let name = call.part("vhost").to_owned();
    if !call.admin.has_vhost(&name) {
        let text = format!("Cannot enable deletion protection of virtual host '{name}' because it does not exist");
        return Err(if is_protected { Failure::missing(text) } else { Failure::not_found() });
    }
    call.admin.update_vhost(&name, |info| VhostInfo { protected: is_protected, ..info }).await?;
    Ok(Answer::Done)
}

/// Whether it can be deleted.
pub(crate) async fn protection(call: &mut Call) -> Outcome {
    let info = call.admin.vhost_info(&call.vhost()?)?;
    Ok(Answer::Object(json!({"protected_from_deletion": info.protected})))
}

/// It cannot be deleted any more.
pub(crate) async fn protect_from_deletion(call: &mut Call) -> Outcome {
    protect(call, true).await
}

/// It can be deleted again.
pub(crate) async fn allow_deletion(call: &mut Call) -> Outcome {
    protect(call, false).await
}

/// Virtual hosts run on all nodes as long as they are there.
pub(crate) async fn start(call: &mut Call) -> Outcome {
    let (vhost, node) = (call.part("vhost"), call.part("node"));
    if !call.admin.has_vhost(vhost) {
        return Err(Failure::bad_request(format!(
            "Request to node {node} failed: virtual host '{vhost}' does not exist"
        )));
    }
    if call.admin.nodes().iter().any(|known| known["name"] == node) {
        return Ok(Answer::Done);
    }
    Err(Failure::bad_request(format!("Unknown node: {node}")))
}

// ---- limits -------------------------------------------------------------------------------------------------------------

/// The limits of a virtual host, or of all that the user knows of and that were ever given some.
pub(crate) async fn limits(call: &mut Call) -> Outcome {
    let selected = call.selected_vhost()?;
    let mut vhosts = call.visible_vhosts()?;
    vhosts.retain(|vhost| selected.as_ref().is_none_or(|selected| selected == vhost));
    let parameters =
        vhosts.iter().flat_map(|vhost| call.admin.select_parameters(Some(vhost), Some(VHOST_LIMITS), None));
    let limits =
        parameters.filter(|row| !(call.has_part("vhost") && row["value"].as_object().is_none_or(Map::is_empty)));
    let limits = limits.map(|row| json!({"vhost": row["vhost"], "value": row["value"]}));
    Ok(Answer::List(Listing::new(limits.collect())))
}

/// Sets one.
pub(crate) async fn put_limit(call: &mut Call) -> Outcome {
    let vhost = call.vhost()?;
    let fields = call.fields_with(&["value"])?;
    change_limit(call, &vhost, Some(&fields["value"])).await
}

/// Takes one away.
pub(crate) async fn delete_limit(call: &mut Call) -> Outcome {
    let vhost = call.vhost().map_err(|_| Failure::missing("vhost_not_found"))?;
    change_limit(call, &vhost, None).await
}

async fn change_limit(call: &mut Call, vhost: &str, value: Option<&Value>) -> Outcome {
    let mut limits = call.admin.vhost_limits(vhost)?;
    if let Value::Object(limits) = &mut limits {
        match value {
            Some(value) => _ = limits.insert(call.part("name").to_owned(), value.clone()),
            None => _ = limits.remove(call.part("name")),
        }
    }
    call.admin.set_vhost_limits(vhost, &limits).await?;
    Ok(Answer::Done)
}
