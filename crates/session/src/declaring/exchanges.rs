//! Declaring and deleting exchanges.

use amqp::{AMQPValue, MethodId, Name};
use inboxes::FeatureLevel;
use metadata::{ClusterOp, Op};
use queue::QueueId;
use topology::auth::{Permission, Resource};
use topology::{DECLARED_BY, ExchangeDeclare, ExchangeKind, Presence, strip_crlf};

use super::authorize_creation;
use crate::channels::Pending;
use crate::context::Context;
use crate::error::{Refusal, Result};
use crate::output::Reply;
use crate::permissions::Permissions;
use crate::request::{DeclareMode, ExchangeSpec};

/// Checks the user's permissions, and adds the internal arguments.
pub(crate) fn authorize(cx: &Context, permissions: &Permissions, spec: &mut ExchangeSpec) -> Result {
    spec.name = Name::new(&strip_crlf(&spec.name))?;
    let (exchange, operation) = (Resource::Exchange(&spec.name), MethodId::EXCHANGE_DECLARE);
    match spec.mode {
        // The topology has its own rules for the default exchange.
        _ if spec.name.is_empty() => {}
        DeclareMode::Create => {
            authorize_creation(cx, permissions, exchange, (&spec.arguments, "alternate-exchange"), operation)?;
        }
        DeclareMode::Passive | DeclareMode::Inspect => permissions.check_any(cx, exchange, operation)?,
    }
    topology::remove_invalid_alternate(&mut spec.arguments, "x-alternate-exchange");
    spec.arguments.insert(DECLARED_BY.into(), AMQPValue::LongString(permissions.user().name().into()));
    let is_supported = cx.node.peers().all_support(FeatureLevel::LARGE_CLUSTERS);
    topology::select_hashing(&spec.kind, &mut spec.arguments, is_supported);
    Ok(())
}

pub(crate) fn declare(cx: &mut Context, channel: u16, spec: ExchangeSpec) -> Result<(), Refusal> {
    let ExchangeSpec { durable, auto_delete, internal, .. } = spec;
    let (name, arguments, passive) = (&*spec.name, &spec.arguments, spec.mode != DeclareMode::Create);
    let request = ExchangeDeclare { name, kind: &spec.kind, passive, durable, auto_delete, internal, arguments };
    let presence = cx.vhost().read().check_declare_exchange(&request)?;
    let kind = ExchangeKind::from_name(&spec.kind);
    // After a recovery, the metadata can have an exchange whose queues their shard has deleted.
    let lacks_queues = !passive && kind == Some(ExchangeKind::Delayed) && cx.vhost().read().delays_of(name).is_none();
    let is_missing = matches!(presence, Presence::Missing);
    let Some(kind) = kind.filter(|_| is_missing || lacks_queues) else {
        cx.reply_unchanged(channel, Reply::ExchangeDeclared);
        return Ok(());
    };
    cx.node.settings().restrictions.check_exchange(kind)?;
    if is_missing && cx.node.settings().limits.exchanges.is_some() {
        cx.node.check_new_exchange(cx.vhost().name(), name)?;
    }
    if lacks_queues {
        // The queues for the delayed messages are created first.
        let shard = cx.node.membership().shard_for_new_queue(cx.node.default_leader_locator());
        let op = Op::DeclareDelays { id: QueueId(0), shard, exchange: name.into() };
        cx.change(channel, op, Pending::RedeclareExchange(Box::new(spec)));
        return Ok(());
    }
    let (name, arguments) = (name.into(), spec.arguments);
    let op = match durable {
        true => Op::DeclareExchange { name, kind, auto_delete, internal, arguments },
        false => ClusterOp::DeclareExchange { name, kind, auto_delete, internal, arguments }.into(),
    };
    cx.change(channel, op, Pending::Change(Box::new(Reply::ExchangeDeclared)));
    Ok(())
}

pub(crate) fn delete(cx: &mut Context, permissions: &Permissions, channel: u16, name: &str, if_unused: bool) -> Result {
    let name = strip_crlf(name);
    // The topology refuses reserved names with its own text.
    if !name.is_empty() && !name.starts_with("amq.") {
        permissions.check(cx, Resource::Exchange(&name), Permission::Configure, MethodId::EXCHANGE_DELETE)?;
    }
    let presence = cx.vhost().read().check_delete_exchange(&name, if_unused)?;
    match presence {
        Presence::Missing => cx.reply_unchanged(channel, Reply::ExchangeDeleted),
        Presence::There => {
            let op = Op::DeleteExchange { name: name.as_ref().into(), if_unused };
            cx.change(channel, op, Pending::Change(Box::new(Reply::ExchangeDeleted)));
        }
    }
    Ok(())
}
