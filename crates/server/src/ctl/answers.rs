//! What a node answers to each command.

use std::time::Duration;

use broker::admin::{Admin, AdminError, LEADER_FIELDS, REPLICA_FIELDS, Row, to_row};
use broker::auth::{HashAlgorithm, Password, Tag};
use broker::metadata::VhostInfo;
use serde_json::{Map, Value, json};

use super::{columns, message_answers, node_answers, policy_answers, protocol_answers, shovel_answers, stream_answers};
use crate::node::App;

/// How long a listing waits for the changes that were made through other nodes. It covers an election. After that, the node lists
/// what it has, because an operator also needs listings without a quorum.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// A request, as it came.
#[derive(Debug, Default)]
pub(super) struct Request {
    /// The node that is meant, as it was typed; without one it is this one.
    pub(super) node: Option<String>,
    pub(super) command: String,
    pub(super) arguments: Vec<String>,
    pub(super) options: Map<String, Value>,
}

/// An answer.
#[derive(Debug)]
pub(super) enum Answer {
    /// Nothing to say.
    Done,
    /// Columns and rows; and nodes that did not answer, whose rows are missing.
    Listing(Vec<String>, Vec<Row>, Vec<String>),
    /// Anything else.
    Value(Value),
    /// A value that omits the nodes that did not respond.
    Partial(Value, Vec<String>),
    /// What another node answered, as it goes over the socket.
    Lines(Vec<Value>),
}

/// Why a request is refused.
#[derive(Debug)]
pub(super) struct Refusal {
    /// What the client chooses its words and exit code by.
    pub(super) kind: &'static str,
    /// In words.
    pub(super) text: String,
}

impl From<AdminError> for Refusal {
    fn from(error: AdminError) -> Self {
        let kind = match &error {
            AdminError::NoSuchUser(_) => "no_such_user",
            AdminError::NoSuchVhost(_) => "no_such_vhost",
            AdminError::NotFound(_) => "not_found",
            AdminError::AlreadyExists(_) => "already_exists",
            AdminError::Invalid(_) => "invalid",
            AdminError::Refused(_) => "refused",
            _ => "unavailable",
        };
        Self { kind, text: error.to_string() }
    }
}

pub(super) fn usage(text: impl Into<String>) -> Refusal {
    Refusal { kind: "usage", text: text.into() }
}

impl Request {
    pub(super) fn argument(&self, place: usize) -> Result<&str, Refusal> {
        self.arguments.get(place).map(String::as_str).ok_or_else(|| usage("not enough arguments."))
    }

    pub(super) fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).and_then(Value::as_str)
    }

    pub(super) fn has(&self, flag: &str) -> bool {
        self.option(flag).is_some_and(|value| value != super::arguments::FALSE)
    }

    pub(super) fn vhost(&self) -> &str {
        self.option("vhost").unwrap_or("/")
    }

    /// The columns that are asked for, which may be separated by commas, too.
    pub(super) fn columns(&self) -> Result<Vec<&str>, Refusal> {
        let known = columns::of(&self.command);
        if self.has("verbose") {
            return Ok(known);
        }
        let words = self.arguments.iter().flat_map(|word| word.split([',', ' ']));
        let mut columns: Vec<&str> = Vec::new();
        for word in words.map(str::trim).filter(|word| !word.is_empty()) {
            if !columns.contains(&word) {
                columns.push(word);
            }
        }
        let unknown: Vec<&str> = columns.iter().copied().filter(|column| !known.contains(column)).collect();
        if !unknown.is_empty() {
            return Err(usage(format!("Info key(s) {} are not supported", unknown.join(","))));
        }
        Ok(if columns.is_empty() { columns::default_of(&self.command).to_vec() } else { columns })
    }

    pub(super) fn json(&self, place: usize) -> Result<Value, Refusal> {
        serde_json::from_str(self.argument(place)?)
            .map_err(|error| Refusal { kind: "json", text: format!("JSON decoding error. Reason: {error}") })
    }

    fn tags(&self) -> Vec<Tag> {
        let words = self.arguments.get(1..).unwrap_or_default();
        // `administrator,management` is one word of many scripts.
        words
            .iter()
            .flat_map(|word| word.split(','))
            .map(str::trim)
            .filter(|tag| !tag.is_empty())
            .map(Tag::from)
            .collect()
    }
}

/// Whether a command changes users, permissions, virtual hosts, policies or parameters. Such a command first reads this node's copy of
/// them, and could report success without a change if that copy were outdated.
fn changes_definitions(command: &str) -> bool {
    let Some((verb, object)) = command.split_once('_') else { return false };
    let objects = ["user", "password", "permissions", "vhost", "policy", "parameter", "shovel", "definitions"];
    matches!(verb, "add" | "change" | "clear" | "delete" | "disable" | "enable" | "import" | "set" | "update")
        && object.split('_').any(|word| objects.contains(&word))
        || verb == "trace"
}

/// Answers a request.
///
/// # Errors
/// What the client is told.
pub(super) async fn answer(app: &App, mut admin: Admin, request: &Request) -> Result<Answer, Refusal> {
    // With outdated metadata, a read can find a deleted stream in place of a new one with the same name.
    let reads_messages = matches!(&*request.command, "export_stream" | "browse_messages" | "peek" | "reset_offset")
        || request.has("tracking");
    if reads_messages
        || request.command.starts_with("list_")
        || matches!(&*request.command, "export_definitions" | "authenticate_user")
    {
        app.broker.node().catch_up(CATCH_UP_TIMEOUT).await;
    } else if changes_definitions(&request.command) {
        app.broker.node().catch_up_for_change().await.map_err(AdminError::from)?;
    }
    // A command must not start after its client has timed out.
    if admin.is_disconnected() {
        return Err(AdminError::Unavailable("the client has disconnected, so nothing was changed".to_owned()).into());
    }
    match request.command.as_str() {
        "add_user" | "delete_user" | "change_password" | "clear_password" | "authenticate_user" | "set_user_tags"
        | "list_users" | "set_user_limits" | "clear_user_limits" | "list_user_limits" => {
            users(&mut admin, request).await
        }
        name if name.contains("permissions") => permissions(&mut admin, request).await,
        "check_for_quorum_queues_without_an_elected_leader" => {
            let vhost = (!request.has("across-all-vhosts")).then(|| request.vhost());
            let queues = admin.leaderless(vhost, request.argument(0)?).await?;
            Ok(Answer::Value(queues.into_iter().map(|(_, text)| text).collect()))
        }
        "set_cluster_name" => {
            admin.set_global_parameter("cluster_name", &request.argument(0)?.into()).await?;
            Ok(Answer::Done)
        }
        "shovel_status" | "restart_shovel" | "delete_shovel" | "federation_status" | "restart_federation_link" => {
            shovel_answers::answer(&mut admin, request).await
        }
        name if name.contains("vhost") || name.starts_with("trace_") => vhosts(&mut admin, request).await,
        name if name.contains("polic") || name.contains("parameter") => {
            policy_answers::answer(&mut admin, request).await
        }
        "forget_cluster_node" => {
            admin.forget_node(request.argument(0)?).await?;
            Ok(Answer::Done)
        }
        "drain"
        | "revive"
        | "endangered"
        | "quorum_status"
        | "rebalance"
        | "transfer_leadership"
        | "post_upgrade"
        | "grow"
        | "grow_to_count"
        | "reclaim_quorum_memory"
        | "shrink"
        | "list_shards"
        | "recover_shard"
        | "add_member"
        | "delete_member"
        | "add_replica"
        | "delete_replica"
        | "coordinator_status"
        | "suspend_listeners"
        | "resume_listeners"
        | "metadata_store_status" => maintenance(app, &mut admin, request).await,
        "list_queues"
        | "list_unresponsive_queues"
        | "list_exchanges"
        | "list_bindings"
        | "purge_queue"
        | "delete_queue" => queues(&mut admin, request).await,
        "pause_queue" | "resume_queue" | "update_queue" | "list_message_groups" => {
            super::work_queue_answers::answer(&mut admin, request).await
        }
        "list_connections"
        | "list_channels"
        | "list_consumers"
        | "close_connection"
        | "close_all_connections"
        | "close_all_user_connections" => {
            let answer = connections(&mut admin, request).await?;
            let silent = admin.silent_nodes().to_vec();
            Ok(match answer {
                Answer::Listing(fields, rows, _) => Answer::Listing(fields, rows, silent),
                Answer::Value(closed) => Answer::Partial(closed, silent),
                other => other,
            })
        }
        "list_stomp_connections" | "list_mqtt_connections" | "list_web_mqtt_connections" => {
            protocol_answers::list(&mut admin, request).await
        }
        "list_mqtt_sessions" | "delete_mqtt_session" | "list_retained_messages" | "delete_retained_message" => {
            protocol_answers::mqtt_state(&mut admin, request).await
        }
        name if matches!(name, "stream_status" | "export_stream" | "restart_stream" | "reset_offset")
            || name.contains("_stream_")
            || name.ends_with("super_stream") =>
        {
            stream_answers::answer(&mut admin, request).await
        }
        "list_delayed_messages" | "delete_delayed_messages" | "reschedule_delayed_messages" => {
            super::delayed_answers::answer(&mut admin, request).await
        }
        "browse_messages"
        | "peek"
        | "move_messages"
        | "copy_messages"
        | "return_messages"
        | "delete_messages"
        | "list_message_actions"
        | "stop_message_action"
        | "problems"
        | "search" => message_answers::answer(&mut admin, request).await,
        "eval" | "eval_file" => super::eval::answer(&mut admin, app, request).await,
        "import_definitions" => import(&mut admin, request).await,
        "apply_plugins" => {
            let applied = app.apply_plugins().await;
            applied.map(|()| Answer::Done).map_err(|error| Refusal { kind: "listeners", text: format!("{error:#}") })
        }
        "export_definitions" => Ok(Answer::Value(admin.export_definitions())),
        _ => node_answers::answer(&admin, app, request).await,
    }
}

async fn users(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    let user = || request.argument(0);
    match request.command.as_str() {
        "add_user" => {
            let password = password(request)?;
            admin.add_user(user()?, password, Vec::new()).await?;
        }
        "delete_user" => admin.delete_user(user()?).await?,
        "change_password" => admin.change_password(user()?, password(request)?).await?,
        "clear_password" => admin.change_password(user()?, Password::None).await?,
        "authenticate_user" => admin
            .authenticate(user()?, request.argument(1)?)
            .await
            .map_err(|error| Refusal { kind: "login", text: error.to_string() })?,
        "set_user_tags" => admin.set_user_tags(user()?, request.tags()).await?,
        "list_users" => return Ok(listing(&["user", "tags"], admin.users())),
        "set_user_limits" => admin.set_user_limits(user()?, &request.json(1)?).await?,
        "clear_user_limits" => {
            let name = request.argument(1)?;
            admin.clear_user_limits(user()?, (name != "all").then_some(name)).await?;
        }
        _ => return user_limits(admin, request.option("user")),
    }
    Ok(Answer::Done)
}

fn password(request: &Request) -> Result<Password<'_>, Refusal> {
    let word = request.argument(1)?;
    if request.has("pre-hashed-password") {
        return Ok(Password::Hash { base64: word, algorithm: HashAlgorithm::of_hash(word) });
    }
    Ok(Password::Plain(word))
}

fn user_limits(admin: &Admin, user: Option<&str>) -> Result<Answer, Refusal> {
    if let Some(user) = user {
        return Ok(Answer::Value(admin.user_limits(user)?));
    }
    let names = admin.users().into_iter().filter_map(|user| user["user"].as_str().map(str::to_owned));
    let rows = names.filter_map(|user| limits_row("user", &user, admin.user_limits(&user).ok()?)).collect();
    Ok(listing(&["user", "limits"], rows))
}

/// A row of limits; none where nothing is limited.
fn limits_row(whose: &str, name: &str, limits: Value) -> Option<Row> {
    let is_empty = limits.as_object().is_none_or(Map::is_empty);
    (!is_empty).then(|| object(json!({whose: name, "limits": limits.to_string()})))
}

async fn permissions(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    let (vhost, argument) = (request.vhost(), |place| request.argument(place));
    match request.command.as_str() {
        "set_permissions" => {
            let patterns = [argument(1)?, argument(2)?, argument(3)?];
            admin.set_permissions(vhost, argument(0)?, patterns).await?;
        }
        "set_permissions_globally" => {
            let patterns = [argument(1)?, argument(2)?, argument(3)?];
            for row in admin.vhosts() {
                let name = row["name"].as_str().unwrap_or_default();
                admin.set_permissions(name, argument(0)?, patterns).await?;
            }
        }
        "clear_permissions" => admin.clear_permissions(vhost, argument(0)?).await?,
        "list_permissions" => {
            admin.vhost_info(vhost)?;
            let rows = only(admin.permissions(), "vhost", vhost);
            return Ok(listing(&["user", "configure", "write", "read"], rows));
        }
        "list_user_permissions" => {
            admin.user_limits(argument(0)?)?;
            let rows = only(admin.permissions(), "user", argument(0)?);
            return Ok(listing(&["vhost", "configure", "write", "read"], rows));
        }
        "set_topic_permissions" => {
            let patterns = [argument(2)?, argument(3)?];
            admin.set_topic_permissions(vhost, argument(0)?, argument(1)?, patterns).await?;
        }
        "clear_topic_permissions" => {
            let exchange = request.arguments.get(1).map(String::as_str);
            admin.clear_topic_permissions(vhost, argument(0)?, exchange).await?;
        }
        "list_topic_permissions" => {
            admin.vhost_info(vhost)?;
            let rows = only(admin.topic_permissions(), "vhost", vhost);
            return Ok(listing(&["user", "exchange", "write", "read"], rows));
        }
        "list_user_topic_permissions" => {
            admin.user_limits(argument(0)?)?;
            let rows = only(admin.topic_permissions(), "user", argument(0)?);
            return Ok(listing(&["vhost", "exchange", "write", "read"], rows));
        }
        other => return Err(unknown(other)),
    }
    Ok(Answer::Done)
}

async fn vhosts(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    let name = || request.argument(0);
    let tags = |words: &str| words.split(',').map(str::trim).filter(|tag| !tag.is_empty()).map(Into::into).collect();
    let described = |mut info: VhostInfo| {
        if let Some(description) = request.option("description") {
            info.description = description.into();
        }
        if let Some(words) = request.option("tags") {
            info.tags = tags(words);
        }
        if let Some(kind) = request.option("default-queue-type") {
            info.default_queue_type = Some(kind.into());
        }
        if request.option("protected-from-deletion").is_some() {
            info.protected = request.has("protected-from-deletion");
        }
        info
    };
    match request.command.as_str() {
        "add_vhost" => _ = admin.add_vhost(name()?, described(VhostInfo::default())).await?,
        "update_vhost_metadata" => admin.update_vhost(name()?, described).await?,
        "set_vhost_tags" => {
            let tags = || request.tags().iter().map(|tag| tag.as_str().into()).collect();
            admin.update_vhost(name()?, |info| VhostInfo { tags: tags(), ..info }).await?;
        }
        protection @ ("enable_vhost_deletion_protection" | "disable_vhost_deletion_protection") => {
            let protected = protection.starts_with("enable");
            admin.update_vhost(name()?, |info| VhostInfo { protected, ..info }).await?;
        }
        "delete_vhost" => admin.delete_vhost(name()?).await?,
        "list_vhosts" => {
            let mut rows = admin.vhosts();
            rows.iter_mut().for_each(|row| add_metadata(row, admin.default_queue_type()));
            return Ok(listing(&request.columns()?, rows));
        }
        "restart_vhost" => {
            admin.vhost_info(request.vhost())?;
            return Ok(Answer::Value(format!("Vhost '{}' is already running", request.vhost()).into()));
        }
        trace @ ("trace_on" | "trace_off") => admin.trace(request.vhost(), trace == "trace_on").await?,
        // All nodes have all virtual hosts.
        "reconcile_vhosts" => {}
        "set_vhost_limits" => admin.set_vhost_limits(request.vhost(), &request.json(0)?).await?,
        "clear_vhost_limits" => admin.clear_vhost_limits(request.vhost()).await?,
        "list_vhost_limits" if request.has("global") => {
            let names = admin.vhosts().into_iter().filter_map(|vhost| vhost["name"].as_str().map(str::to_owned));
            let rows =
                names.filter_map(|vhost| limits_row("vhost", &vhost, admin.vhost_limits(&vhost).ok()?)).collect();
            return Ok(listing(&["vhost", "limits"], rows));
        }
        "list_vhost_limits" => return Ok(Answer::Value(admin.vhost_limits(request.vhost())?)),
        other => return Err(unknown(other)),
    }
    Ok(Answer::Done)
}

/// Adds the `metadata` column. A virtual host without a default queue type is listed with that of the node.
fn add_metadata(row: &mut Row, default_queue_type: &str) {
    if row["default_queue_type"].is_null() {
        row.insert("default_queue_type".to_owned(), default_queue_type.into());
    }
    let metadata: Row = ["description", "tags", "default_queue_type"]
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), row.get(name)?.clone())))
        .collect();
    row.insert("metadata".to_owned(), metadata.into());
}

/// The queues of a virtual host. RabbitMQ says which replicas are online of types that have some; here that are all that are on more than one node.
async fn list_queues(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    let columns = request.columns()?;
    let asked: Vec<&str> = columns.iter().copied().chain(["type", "members", "leader", "durable"]).collect();
    let mut rows = admin.queues(request.vhost(), &asked).await?;
    for row in &mut rows {
        let is_replicated =
            row["type"] != "classic" || row["members"].as_array().is_some_and(|members| members.len() > 1);
        if !is_replicated && row.contains_key("online") {
            row.insert("online".to_owned(), Value::Null);
        }
    }
    let is_led = |row: &Row| row["leader"].as_str().is_some_and(|leader| !leader.is_empty());
    match request.command.as_str() {
        "list_unresponsive_queues" => rows.retain(|row| row["durable"] == true && !is_led(row)),
        _ if request.has("offline") && !request.has("online") => rows.retain(|row| !is_led(row)),
        _ if request.has("online") && !request.has("offline") => rows.retain(is_led),
        _ => {}
    }
    if request.has("local") {
        let own = admin.status()["node"].clone();
        rows.retain(|row| row["leader"] == own);
    }
    // Tells the user why cells are empty.
    let has_unknown = rows.iter().any(|row| !is_led(row));
    let down = admin.nodes().into_iter().filter(|node| has_unknown && node["running"] == false);
    let down = down.filter_map(|node| node["name"].as_str().map(str::to_owned)).collect();
    Ok(Answer::Listing(columns.iter().map(|column| (*column).to_owned()).collect(), rows, down))
}

async fn queues(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    let vhost = request.vhost();
    match request.command.as_str() {
        "list_queues" | "list_unresponsive_queues" => list_queues(admin, request).await,
        "list_exchanges" => Ok(listing(&request.columns()?, admin.exchanges(vhost)?)),
        "list_bindings" => Ok(listing(&request.columns()?, admin.bindings(vhost)?)),
        "purge_queue" => {
            admin.purge_queue(vhost, request.argument(0)?).await?;
            Ok(Answer::Done)
        }
        _ => {
            let (unused, empty) = (request.has("if-unused"), request.has("if-empty"));
            let messages = admin.delete_queue(vhost, request.argument(0)?, unused, empty).await?;
            Ok(Answer::Value(messages.into()))
        }
    }
}

async fn connections(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    match request.command.as_str() {
        "list_connections" => {
            let columns = request.columns()?;
            Ok(listing(&columns, admin.connections().await.iter().map(to_row).collect()))
        }
        "list_channels" => {
            let columns = request.columns()?;
            Ok(listing(&columns, admin.channels().await))
        }
        "list_consumers" => {
            let columns = request.columns()?;
            Ok(listing(&columns, admin.consumers(request.vhost()).await?.iter().map(to_row).collect()))
        }
        "close_connection" => {
            admin.close_connection(request.argument(0)?, request.argument(1)?).await?;
            Ok(Answer::Done)
        }
        "close_all_connections" => Ok(Answer::Value(close_all_connections(admin, request).await?.into())),
        _ => {
            let closed = admin.close_connections(None, Some(request.argument(0)?), request.argument(1)?).await;
            Ok(Answer::Value(closed.into()))
        }
    }
}

/// Closes the connections of a virtual host on all nodes, or with `--global` those of this node. Returns their number.
async fn close_all_connections(admin: &mut Admin, request: &Request) -> Result<u64, Refusal> {
    let (reason, is_global) = (request.argument(0)?, request.has("global"));
    // 0 means no limit.
    let limit = message_answers::number(request, "limit", 0)?;
    let delay = Duration::from_millis(message_answers::number(request, "per-connection-delay", 0)? as u64);
    if limit == 0 && delay.is_zero() {
        return Ok(match is_global {
            true => admin.close_own_connections(None, None, reason) as u64,
            false => admin.close_connections(Some(request.vhost()), None, reason).await,
        });
    }
    let mut selected = if is_global { admin.own_connections().await } else { admin.connections().await };
    selected.retain(|connection| is_global || connection.vhost == request.vhost());
    if limit > 0 {
        selected.truncate(limit);
    }
    let mut closed = 0;
    for connection in selected {
        if closed > 0 {
            tokio::time::sleep(delay).await;
        }
        // The client may have disconnected since the listing.
        closed += u64::from(admin.close_connection_in_bulk(&connection.pid, reason).await.is_ok());
    }
    Ok(closed)
}

/// What operators do with nodes and replicas: the commands of `rabbitmq-upgrade` and `rabbitmq-queues`.
async fn maintenance(app: &App, admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    let refuse = |text: &str| Err(Refusal { kind: "refused", text: text.to_owned() });
    let node_is_there = |name: &str| admin.nodes().iter().any(|node| node["name"] == name && node["running"] == true);
    match request.command.as_str() {
        "drain" => admin.drain(|| app.set_listening(false)).await,
        "revive" => admin.revive(|| app.set_listening(true)).await,
        "suspend_listeners" => app.set_listening(false),
        "resume_listeners" => app.set_listening(true),
        "metadata_store_status" | "coordinator_status" => {
            return Ok(listing(REPLICA_FIELDS, admin.metadata_replicas().await));
        }
        // To a node that is alone the question does not apply.
        "endangered" if admin.nodes().len() < 2 => return Ok(Answer::Value(Value::Null)),
        "endangered" if request.has("details") => return Ok(Answer::Value(admin.endangered_rows().await.into())),
        "endangered" => return Ok(Answer::Value(admin.endangered().await.into())),
        "quorum_status" => {
            return Ok(listing(REPLICA_FIELDS, admin.replicas(request.vhost(), request.argument(0)?).await?));
        }
        "rebalance" if !matches!(request.argument(0)?, "all" | "quorum" | "stream" | "classic") => {
            return refuse("this type is not supported. Try one of all, quorum, stream");
        }
        "transfer_leadership" => {
            admin.transfer_leadership(request.vhost(), request.argument(0)?, request.argument(1)?).await?;
        }
        "rebalance" | "post_upgrade" => {
            admin.rebalance().await?;
            let is_alone = admin.nodes().len() < 2;
            let columns = if is_alone { &LEADER_FIELDS[..LEADER_FIELDS.len() - 1] } else { LEADER_FIELDS };
            return Ok(listing(columns, admin.leaders()));
        }
        "reclaim_quorum_memory" => _ = admin.replicas(request.vhost(), request.argument(0)?).await?,
        "grow" | "grow_to_count" if !matches!(request.argument(1)?, "all" | "even") => {
            return Err(usage(format!("strategy '{}' is not recognised.", request.argument(1)?)));
        }
        "grow_to_count" => {
            let count: usize =
                request.argument(0)?.parse().map_err(|_| usage("the node count must be a positive integer"))?;
            let running = admin.nodes().iter().filter(|node| node["running"] == true).count();
            if count == 0 || count > running {
                return refuse(&format!("cannot place replicas on {count} nodes: only {running} are running"));
            }
        }
        "list_shards" => return Ok(listing(broker::admin::SHARD_FIELDS, admin.shards())),
        "recover_shard" => {
            let shard =
                request.argument(0)?.parse().map_err(|_| usage("the shard must be a number; see list_shards"))?;
            return Ok(Answer::Value(admin.recover_shard(shard, request.has("accept-loss")).await?.into()));
        }
        "shrink" => admin.shrink(request.argument(0)?).await?,
        // Replicas are placed per shard.
        "add_member" | "add_replica" if node_is_there(request.argument(1)?) => {}
        "grow" if node_is_there(request.argument(0)?) => admin.grow(request.argument(0)?).await?,
        "add_member" | "add_replica" | "grow" => {
            let name = request.argument(usize::from(request.command != "grow"))?;
            if !admin.nodes().iter().any(|node| node["name"] == name) {
                return Err(usage(format!("node {name} is not a member of the cluster")));
            }
            return refuse("node_not_running");
        }
        _ => {
            return refuse(
                "replicas cannot be removed per queue, because they are placed per shard; use shrink or \
                 forget_cluster_node to remove the replicas of a node",
            );
        }
    }
    Ok(Answer::Done)
}

async fn import(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    let report = admin.import_definitions(request.argument(0)?.as_bytes()).await?;
    Ok(Answer::Value(json!({
        "imported": report.imported,
        "failed": report.failed,
        "problems": report.problems,
        "skipped": report.skipped,
    })))
}

pub(super) fn unknown(command: &str) -> Refusal {
    usage(format!("Command '{command}' is not supported by this version"))
}

pub(super) fn listing(columns: &[&str], rows: Vec<Row>) -> Answer {
    Answer::Listing(columns.iter().map(|column| (*column).to_owned()).collect(), rows, Vec::new())
}

pub(super) fn only(mut rows: Vec<Row>, field: &str, wanted: &str) -> Vec<Row> {
    rows.retain(|row| row[field] == wanted);
    rows
}

fn object(value: Value) -> Row {
    match value {
        Value::Object(row) => row,
        _ => Row::new(),
    }
}
