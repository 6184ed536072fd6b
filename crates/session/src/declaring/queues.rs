//! Declaring, purging and deleting queues.

use std::sync::Arc;

use amqp::{AMQPValue, MethodId, Name, ReplyCode};
use inboxes::names;
use metadata::{ClusterOp, DeclareQueue, Happened};
use queue::{Counts, Op, QueueId};
use topology::auth::{Permission, Resource, Tag};
use topology::{Declared, QueueDeclare, QueueKind, QueueLocation, QueueRecord, strip_crlf};

use super::authorize_creation;
use crate::channels::{Pending, QueueDeclaration};
use crate::context::Context;
use crate::error::{Error, Refusal, Result};
use crate::output::Reply;
use crate::permissions::Permissions;
use crate::request::{DeclareMode, DeleteQueueSpec, QueueSpec};

/// The argument of a passive declaration that sends all later publishes of the channel to that queue, without routing. `warrenmq
/// migrate` uses it to keep the original exchange and routing key of the messages that it moves.
const MOVES_HERE: &str = "x-moves-here";

/// Determines the name and type of a declared queue, and checks the user's permissions.
pub(crate) fn authorize(cx: &Context, permissions: &mut Permissions, mut spec: QueueSpec) -> Result<QueueDeclaration> {
    topology::remove_unset_queue_type(&mut spec.arguments);
    add_default_type(cx, &mut spec);
    spec.name = Name::new(&strip_crlf(&spec.name))?;
    if spec.mode != DeclareMode::Create {
        permissions.check_any(cx, Resource::Queue(&spec.name), MethodId::QUEUE_DECLARE)?;
        return Ok(QueueDeclaration { spec, is_server_named: false, has_awaited_deletion: false });
    }
    let is_server_named = spec.name.is_empty();
    if is_server_named {
        let generate = || names::server_named(spec.name_prefix.as_deref().unwrap_or("amq.gen-"));
        spec.name = Name::new(&permissions.take_generated_name().unwrap_or_else(generate))?;
    }
    let argument = (&spec.arguments, "x-dead-letter-exchange");
    let authorized =
        authorize_creation(cx, permissions, Resource::Queue(&spec.name), argument, MethodId::QUEUE_DECLARE);
    if is_server_named && matches!(authorized, Err(Error::Retry(_))) {
        permissions.keep_generated_name(&spec.name);
    }
    authorized.map(|()| QueueDeclaration { spec, is_server_named, has_awaited_deletion: false })
}

/// Whether the declaration has the [`MOVES_HERE`] argument, which requires the `impersonator` tag.
pub(crate) fn moves_here(permissions: &Permissions, spec: &QueueSpec) -> Result<bool> {
    if spec.mode == DeclareMode::Create || spec.arguments.inner().get(MOVES_HERE) != Some(&AMQPValue::Boolean(true)) {
        return Ok(false);
    }
    let user = permissions.user();
    if user.has_tag(&Tag::Impersonator) {
        return Ok(true);
    }
    let text = format!("{MOVES_HERE} requires the 'impersonator' tag, which user '{}' does not have", user.name());
    Err(Refusal::new(ReplyCode::AccessRefused, text, MethodId::QUEUE_DECLARE).into())
}

/// A declaration without a type means the type of the existing queue, or else the default type. Exclusive, auto-delete, transient and
/// server-named queues are always classic queues.
fn add_default_type(cx: &Context, spec: &mut QueueSpec) {
    const QUEUE_TYPE: &str = "x-queue-type";
    let allows_any_type = spec.durable && !spec.exclusive && !spec.auto_delete && spec.mode == DeclareMode::Create;
    if !allows_any_type || spec.name.is_empty() || spec.arguments.contains_key(QUEUE_TYPE) {
        return;
    }
    let info = cx.vhost().info();
    let of_vhost = info.as_deref().and_then(|info| info.default_queue_type.as_deref());
    let Some(default) = of_vhost.or(cx.node.settings().default_queue_type.map(QueueKind::name)) else { return };
    let existing =
        cx.vhost().read().find_queue(&strip_crlf(&spec.name)).map(|record| record.implied_kind(&spec.arguments).name());
    spec.arguments.insert(QUEUE_TYPE.into(), AMQPValue::LongString(existing.unwrap_or(default).into()));
}

/// Whether this is an exclusive queue of this node whose connection has ended. The metadata task then has its deletion.
fn is_abandoned(cx: &Context, name: &str) -> bool {
    let topology = cx.vhost().read();
    let local = topology.find_queue(name).filter(|record| matches!(record.location, QueueLocation::LocalMemory(_)));
    let owner = local.and_then(|record| record.exclusive_owner);
    drop(topology);
    owner.is_some_and(|owner| cx.node.connections().is_released(owner))
}

pub(crate) fn declare(cx: &mut Context, channel: u16, mut declaration: Box<QueueDeclaration>) -> Result<(), Refusal> {
    if !declaration.has_awaited_deletion && is_abandoned(cx, &declaration.spec.name) {
        declaration.has_awaited_deletion = true;
        cx.await_metadata(channel, Pending::RedeclareQueue(declaration));
        return Ok(());
    }
    let spec = &declaration.spec;
    let owner = || cx.vhost().read().find_queue(&spec.name)?.exclusive_owner;
    let request = QueueDeclare {
        name: &spec.name,
        server_named: declaration.is_server_named,
        passive: spec.mode != DeclareMode::Create,
        durable: spec.durable,
        exclusive: spec.exclusive,
        auto_delete: spec.auto_delete,
        arguments: &spec.arguments,
        connection: (spec.mode == DeclareMode::Inspect).then(owner).flatten().unwrap_or(cx.handle.id),
    };
    if let Some(record) = find_existing(cx, &request)? {
        // A passive declaration renews an expiry, but must not cancel a postponed auto-delete.
        let only_counts = request.passive && record.auto_delete && record.settings.limits.expires_ms.is_none();
        let queue = record.id;
        let declared = |token| if only_counts { Op::Count { queue, token } } else { Op::Declared { queue, token } };
        cx.ask_shard(channel, Pending::CountDeclared(declaration), cx.node.shards().slot(&record), declared);
    } else {
        let op = creation(cx, &request)?;
        cx.node.counters().churn.count(Happened::QueueCreated);
        cx.change(channel, op, Pending::CreateQueue(declaration));
    }
    cx.node.counters().churn.count(Happened::QueueDeclared);
    Ok(())
}

fn find_existing(cx: &Context, request: &QueueDeclare<'_>) -> Result<Option<Arc<QueueRecord>>, Refusal> {
    let topology = cx.vhost().read();
    if cx.node.settings().relaxed_redeclaration
        && let Some(record) = topology.check_relaxed_redeclaration(request)?
    {
        return Ok(Some(record));
    }
    Ok(if let Declared::Existing(record) = topology.check_declare_queue(request)? { Some(record) } else { None })
}

/// Checks the limits, and returns the change that creates the queue. The metadata leader assigns its ID, and also counts the queues
/// that are being created against the limit of the virtual host.
fn creation(cx: &Context, request: &QueueDeclare<'_>) -> Result<metadata::Op, Refusal> {
    let (node, vhost, name) = (&cx.node, cx.vhost(), request.name);
    node.settings().restrictions.check_queue(request)?;
    if node.settings().limits.queues.is_some() {
        node.check_new_queue(name)?;
    }
    node.shards().check_queue_support(name, request.arguments)?;
    // A shovel declares a missing queue with its own arguments. It reconnects after this refusal.
    let is_in_process = cx.handle.info.get().is_some_and(|info| info.local.is_none());
    if is_in_process && request.is_durable() && node.is_restoring_definitions() {
        let text = format!("cannot declare queue '{name}' while a restore declares queues");
        return Err(Refusal::new(ReplyCode::ResourceLocked, text, MethodId::QUEUE_DECLARE));
    }
    let topology = vhost.read();
    let limit = if vhost.is_ended() { Some(0) } else { vhost.limits().max_queues };
    if let Some(limit) = limit.filter(|&limit| topology.queue_count() as u64 >= limit) {
        let text =
            format!("cannot declare queue '{name}': queue limit in vhost '{}' ({limit}) is reached", vhost.name());
        return Err(Refusal::new(ReplyCode::PreconditionFailed, text, MethodId::QUEUE_DECLARE));
    }
    let declare = DeclareQueue {
        id: QueueId(0),
        shard: node.shard_for_new_queue(&topology, request),
        name: name.into(),
        auto_delete: request.auto_delete,
        arguments: request.arguments.clone(),
    };
    if request.is_durable() {
        return Ok(metadata::Op::DeclareQueue(declare));
    }
    let owner = request.exclusive.then_some(request.connection);
    let home = if request.exclusive { node.peers().owner_node() } else { node.owner_for_new_queue() };
    Ok(ClusterOp::DeclareQueue { declare, home, owner }.into())
}

/// Completes the declaration of an existing queue.
pub(crate) fn counted(cx: &mut Context, channel: u16, name: &str, counts: Counts) {
    // The shard does not count the messages of a stream.
    let stream = cx.vhost().read().find_queue(name).filter(|record| record.id.is_stream()).cloned();
    let Some(stream) = stream else { return declared_with(cx, channel, name, counts) };
    let shards = Arc::clone(cx.node.shards().context());
    if !shards.is_remote_stream(&stream) {
        let ready = shards.stream_status(stream.id).map_or(0, |status| status.messages);
        return declared_with(cx, channel, name, Counts { ready, ..counts });
    }
    let (token, handle) = (cx.channels.begin(channel, Pending::CountStream(name.into())), Arc::downgrade(&cx.handle));
    tokio::spawn(async move {
        let ready = shards::status_of_stream(&shards, &stream).await.map_or(0, |status| status.messages);
        if let Some(handle) = handle.upgrade() {
            handle
                .mailbox
                .send(inboxes::Event::Reply { token, reply: queue::Reply::Counts(Counts { ready, ..counts }) });
        }
    });
}

pub(crate) fn declared_with(cx: &mut Context, channel: u16, name: &str, counts: Counts) {
    let reply = Reply::QueueDeclared { name: name.into(), messages: counts.ready, consumers: counts.consumers };
    cx.reply_unchanged(channel, reply);
}

pub(crate) fn purge(cx: &mut Context, permissions: &Permissions, channel: u16, name: &str) -> Result {
    let (name, operation) = (strip_crlf(name), MethodId::QUEUE_PURGE);
    permissions.check(cx, Resource::Queue(&name), Permission::Read, operation)?;
    let record = cx.vhost().read().access_queue(&name, cx.handle.id, operation)?;
    if record.kind == QueueKind::Stream {
        let text = format!("queue.purge not supported by stream queues {}", cx.queue_text(&name));
        return Err(Refusal::new(ReplyCode::NotImplemented, text, operation).into());
    }
    let purge = |token| Op::Purge { queue: record.id, token: Some(token) };
    cx.ask_shard(channel, Pending::Purge(name.into()), cx.node.shards().slot(&record), purge);
    Ok(())
}

/// Deletes a queue. Deleting a queue that does not exist succeeds.
pub(crate) fn delete(cx: &mut Context, channel: u16, spec: Box<DeleteQueueSpec>) -> Result<(), Refusal> {
    let topology = cx.vhost().read();
    let access = |_| topology.access_queue(&spec.name, cx.handle.id, MethodId::QUEUE_DELETE);
    let found = topology.find_queue(&spec.name).map(access).transpose()?;
    drop(topology);
    let Some(record) = found else {
        cx.reply(channel, Reply::QueueDeleted { messages: 0 });
        return Ok(());
    };
    let (queue, if_unused, if_empty) = (record.id, spec.if_unused, spec.if_empty);
    cx.node.events().note_delete(queue, cx.handle.user());
    let delete = |token| Op::Delete { queue, if_unused, if_empty, token: Some(token) };
    cx.ask_shard(channel, Pending::DeleteQueue(queue, spec), cx.node.shards().slot(&record), delete);
    Ok(())
}

/// Repeats a deletion that may have run. A newer queue of the same name stays.
pub(crate) fn delete_again(
    cx: &mut Context,
    channel: u16,
    id: QueueId,
    spec: Box<DeleteQueueSpec>,
) -> Result<(), Refusal> {
    if cx.vhost().read().find_queue_by_id(id).is_some() {
        return delete(cx, channel, spec);
    }
    cx.reply(channel, Reply::QueueDeleted { messages: 0 });
    Ok(())
}

/// Handles the shard's reply to a deletion.
pub(crate) fn deleted(
    cx: &mut Context,
    channel: u16,
    (id, spec): (QueueId, Box<DeleteQueueSpec>),
    reply: &queue::Reply,
) -> Result<(), Refusal> {
    let obstacle = match *reply {
        // The shard proposes the same change. The reply waits for it, and for the auto-delete exchanges that it removes.
        queue::Reply::Deleted(messages) => {
            cx.node.counters().churn.count(Happened::QueueDeleted);
            let pending = Pending::Change(Box::new(Reply::QueueDeleted { messages }));
            cx.change(channel, metadata::Op::DeleteQueue { id }, pending);
            return Ok(());
        }
        queue::Reply::InUse => "in use",
        queue::Reply::NotEmpty => "not empty",
        _ => {
            cx.check_reachable(&spec.name, MethodId::QUEUE_DELETE)?;
            cx.await_metadata(channel, Pending::RedeleteQueue(id, spec));
            return Ok(());
        }
    };
    let text = format!("{} {obstacle}", cx.queue_text(&spec.name));
    Err(Refusal::new(ReplyCode::PreconditionFailed, text, MethodId::QUEUE_DELETE))
}
