//! The `queue` class.

use std::borrow::Cow;
use std::sync::Arc;

use amqp::methods::AMQPClass;
use amqp::methods::queue::{AMQPMethod, Bind, BindOk, Declare, DeclareOk, Delete, DeleteOk, Purge, Unbind, UnbindOk};
use amqp::{AMQPValue, Exception, MethodId, ReplyCode};
use metadata::{DeclareQueue, Happened, Vhost};
use node::Node;
use queue::{Op, QueueId};
use topology::auth::{Permission, Resource};
use topology::strip_crlf;
use topology::{Declared, DestinationKind, QueueDeclare, QueueKind, QueueRecord, Topology};

use crate::changes::Request;
use crate::channel::{Fault, Pending};
use crate::direct_reply;
use crate::exchange_methods::{bind_step, binding, exchange_argument, unbind_step};
use crate::recent_history::Bound;
use crate::session::Session;

impl Session {
    pub(crate) fn queue_declare(&mut self, number: u16, mut declare: Declare) -> Result<(), Fault> {
        self.add_default_type(&mut declare);
        let asked = strip_crlf(declare.queue.as_str());
        if self.declare_replies(number, &asked, &declare)? {
            return Ok(());
        }
        let server_named = asked.is_empty() && !declare.passive;
        let name: Cow<'_, str> =
            if server_named { self.kept_name().unwrap_or_else(|| self.made_up_name(number)).into() } else { asked };
        if declare.passive {
            self.authorize_question(Resource::Queue(&name), MethodId::QUEUE_DECLARE)?;
        } else {
            let authorized = self.authorize_declare(&name, &declare);
            if let (true, Err(Fault::Ask(_))) = (server_named, &authorized) {
                self.keep_made_up_name(&name);
            }
            authorized?;
        }
        // An AMQP 1.0 client may inspect the exclusive queue of another connection.
        let is_inspection = declare.passive && self.amqp10.is_some();
        let owner = is_inspection.then(|| self.vhost().read().find_queue(&name)?.exclusive_owner).flatten();
        let request = QueueDeclare {
            name: &name,
            server_named,
            passive: declare.passive,
            durable: declare.durable,
            exclusive: declare.exclusive,
            auto_delete: declare.auto_delete,
            arguments: &declare.arguments,
            connection: owner.unwrap_or(self.handle.id),
        };
        let found = self.look_for_queue(&request)?;
        self.open(number).last_queue = Some(name.as_ref().into());
        if self.moves_here(&declare)? {
            self.open(number).moves_to = Some(name.as_ref().into());
        }
        self.node.counters().churn.count(Happened::QueueDeclared);
        if matches!(found, Found::Missing(_)) {
            self.node.counters().churn.count(Happened::QueueCreated);
        }
        match found {
            Found::There(record) => {
                let token = self.pend(number, Pending::Declare(Box::new(declare)));
                self.staging.op(record.shard, Op::Declared { queue: record.id, token });
            }
            Found::Missing(op) => {
                let name = name.as_ref().into();
                self.log_change(number, op, Pending::DeclareNew { name, declare: Box::new(declare) });
            }
        }
        Ok(())
    }

    /// A declare that names no type means that of the virtual host, or that of the queue that is there. Exclusive, auto-delete and transient
    /// queues are always classic ones.
    fn add_default_type(&self, declare: &mut Declare) {
        const QUEUE_TYPE: &str = "x-queue-type";
        let may_be_of_any_type = declare.durable && !declare.exclusive && !declare.auto_delete && !declare.passive;
        if !may_be_of_any_type || declare.queue.as_str().is_empty() || declare.arguments.contains_key(QUEUE_TYPE) {
            return;
        }
        let info = self.vhost().info();
        let of_vhost = info.as_deref().and_then(|info| info.default_queue_type.as_deref());
        let of_node = self.node.settings().default_queue_type.map(QueueKind::name);
        let Some(default) = of_vhost.or(of_node) else { return };
        let topology = self.vhost().read();
        let there = topology.find_queue(&strip_crlf(declare.queue.as_str())).map(|record| record.kind.name());
        let kind = AMQPValue::LongString(there.unwrap_or(default).into());
        declare.arguments.insert(QUEUE_TYPE.into(), kind);
    }

    /// Looks for the queue of a declare.
    fn look_for_queue(&self, request: &QueueDeclare<'_>) -> Result<Found, Exception> {
        let (vhost, node) = (self.vhost(), &self.node);
        if node.settings().relaxed_redeclaration
            && let Some(record) = vhost.read().check_relaxed_redeclaration(request)?
        {
            return Ok(Found::There(record));
        }
        if node.settings().limits.queues.is_some() {
            let is_new = matches!(vhost.read().check_declare_queue(request)?, Declared::New);
            if is_new {
                node.check_new_queue(request.name)?;
            }
        }
        let topology = vhost.read();
        if let Declared::Existing(record) = topology.check_declare_queue(request)? {
            return Ok(Found::There(record));
        }
        drop(topology);
        node.shards().check_new_stream(request.name, request.arguments)?;
        let topology = vhost.read();
        let op = declare_op(request, node, &topology);
        check_queue_limit(vhost, &topology, request.name)?;
        Ok(Found::Missing(op))
    }

    fn authorize_declare(&self, name: &str, declare: &Declare) -> Result<(), Fault> {
        let method = MethodId::QUEUE_DECLARE;
        self.authorize(Resource::Queue(name), Permission::Configure, method)?;
        if let Some(dead_letter_exchange) = exchange_argument(&declare.arguments, "x-dead-letter-exchange") {
            self.authorize(Resource::Queue(name), Permission::Read, method)?;
            self.authorize(Resource::Exchange(dead_letter_exchange), Permission::Write, method)?;
        }
        Ok(())
    }

    pub(crate) fn declare_ok(&mut self, number: u16, name: &str, messages: u64, consumers: u32) {
        self.send(number, declare_ok(name, messages, consumers));
    }

    pub(crate) fn queue_bind(&mut self, number: u16, bind: &Bind) -> Result<(), Fault> {
        let method = MethodId::QUEUE_BIND;
        let name = self.queue_name(number, bind.queue.as_str(), method)?;
        direct_reply::refuse_binding(&name, method)?;
        let exchange = strip_crlf(bind.exchange.as_str());
        let key = self.binding_key(bind.queue.as_str(), bind.routing_key.as_str(), &name);
        self.authorize_queue_binding(&name, &exchange, &key, method)?;
        let (arguments, connection) = (&bind.arguments, self.handle.id);
        let request = Request {
            ok: (!bind.nowait).then_some(AMQPClass::Queue(AMQPMethod::BindOk(BindOk {}))),
            binds: Some(Box::new(Bound {
                kind: DestinationKind::Queue,
                binding: binding(&name, &exchange, &key, arguments),
            })),
        };
        let look = |topology: &Topology| {
            let place = topology.check_bind_queue(&name, &exchange, &key, arguments, connection)?;
            Ok(bind_step(place, || metadata::Op::BindQueue(binding(&name, &exchange, &key, arguments))))
        };
        self.change_topology(number, request, look)
    }

    pub(crate) fn queue_unbind(&mut self, number: u16, unbind: &Unbind) -> Result<(), Fault> {
        let method = MethodId::QUEUE_UNBIND;
        let name = self.queue_name(number, unbind.queue.as_str(), method)?;
        direct_reply::refuse_binding(&name, method)?;
        let exchange = strip_crlf(unbind.exchange.as_str());
        let key = self.binding_key(unbind.queue.as_str(), unbind.routing_key.as_str(), &name);
        self.authorize_queue_binding(&name, &exchange, &key, method)?;
        let (arguments, connection) = (&unbind.arguments, self.handle.id);
        let request = Request { ok: Some(AMQPClass::Queue(AMQPMethod::UnbindOk(UnbindOk {}))), binds: None };
        let look = |topology: &Topology| {
            let place = topology.check_unbind_queue(&name, &exchange, &key, arguments, connection)?;
            Ok(unbind_step(place, || metadata::Op::UnbindQueue(binding(&name, &exchange, &key, arguments))))
        };
        self.change_topology(number, request, look)
    }

    /// With neither queue nor key named, the key is the queue's name.
    fn binding_key(&self, queue: &str, key: &str, name: &str) -> String {
        if queue.is_empty() && key.is_empty() { name.to_owned() } else { key.to_owned() }
    }

    fn authorize_queue_binding(&self, queue: &str, exchange: &str, key: &str, method: MethodId) -> Result<(), Fault> {
        if exchange.is_empty() {
            // Refused in any case, with a text of its own.
            return Ok(());
        }
        self.authorize(Resource::Queue(queue), Permission::Write, method)?;
        self.authorize(Resource::Exchange(exchange), Permission::Read, method)?;
        self.authorize_binding_key(exchange, key, method)
    }

    pub(crate) fn queue_purge(&mut self, number: u16, purge: &Purge) -> Result<(), Fault> {
        let method = MethodId::QUEUE_PURGE;
        let name = self.queue_name(number, purge.queue.as_str(), method)?;
        self.authorize(Resource::Queue(&name), Permission::Read, method)?;
        let record = self.vhost().read().access_queue(&name, self.handle.id, method)?;
        if record.kind == QueueKind::Stream {
            let text = format!("queue.purge not supported by stream queues {}", self.vhost().read().queue_text(&name));
            return Err(Exception::new(ReplyCode::NotImplemented, text, method).into());
        }
        let token = Some(self.pend(number, Pending::Purge { name: name.into(), nowait: purge.nowait }));
        self.staging.op(record.shard, Op::Purge { queue: record.id, token });
        Ok(())
    }

    pub(crate) fn queue_delete(&mut self, number: u16, delete: &Delete) -> Result<(), Fault> {
        let method = MethodId::QUEUE_DELETE;
        let name = self.queue_name(number, delete.queue.as_str(), method)?;
        self.authorize(Resource::Queue(&name), Permission::Configure, method)?;
        let found = {
            // One look: between two of them somebody else may delete it.
            let topology = self.vhost().read();
            let access = |_: &_| topology.access_queue(&name, self.handle.id, method);
            topology.find_queue(&name).map(access).transpose()?
        };
        let Some(record) = found else {
            // Deleting what is not there is fine.
            self.delete_ok(number, delete.nowait, 0);
            return Ok(());
        };
        let token = {
            let pending = Pending::Delete { name: name.into(), queue: record.id, delete: Box::new(delete.clone()) };
            Some(self.pend(number, pending))
        };
        let (if_unused, if_empty) = (delete.if_unused, delete.if_empty);
        self.node.events().note_delete(record.id, self.handle.user());
        self.staging.op(record.shard, Op::Delete { queue: record.id, if_unused, if_empty, token });
        Ok(())
    }

    pub(crate) fn delete_ok(&mut self, number: u16, nowait: bool, messages: u64) {
        if !nowait {
            self.send(number, delete_ok(messages));
        }
    }

    /// The queue that a method means: the empty name is the one declared last on the channel.
    pub(crate) fn queue_name(&mut self, number: u16, name: &str, method: MethodId) -> Result<String, Fault> {
        if !name.is_empty() {
            return Ok(strip_crlf(name).into_owned());
        }
        match &self.open(number).last_queue {
            Some(last) => Ok(last.to_string()),
            None => Err(Exception::new(ReplyCode::NotFound, "no previously declared queue", method).into()),
        }
    }
}

/// Refuses a queue more than the virtual host may have; those on their way are counted by the leader of the metadata. In a virtual host that was deleted none is made.
fn check_queue_limit(vhost: &Vhost, topology: &Topology, name: &str) -> Result<(), Exception> {
    let limit = if vhost.is_ended() { Some(0) } else { vhost.limits().max_queues };
    let Some(limit) = limit else { return Ok(()) };
    if (topology.queue_count() as u64) < limit {
        return Ok(());
    }
    let vhost = vhost.name();
    let text = format!("cannot declare queue '{name}': queue limit in vhost '{vhost}' ({limit}) is reached");
    Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::QUEUE_DECLARE))
}

/// What a declare comes to.
enum Found {
    There(Arc<QueueRecord>),
    /// It is not there: the change that makes it.
    Missing(metadata::Op),
}

/// The change that makes a queue. Its identity is given when it is written.
fn declare_op(request: &QueueDeclare<'_>, node: &Node, topology: &Topology) -> metadata::Op {
    let cluster = node.cluster();
    let declare = DeclareQueue {
        id: QueueId(0),
        shard: node.shard_for_new_queue(topology, request),
        name: request.name.into(),
        auto_delete: request.auto_delete,
        arguments: request.arguments.clone(),
    };
    if request.is_durable() {
        return metadata::Op::DeclareQueue(declare);
    }
    let owner = request.exclusive.then_some(request.connection);
    metadata::ClusterOp::DeclareQueue { declare, home: cluster.home(), owner }.into()
}

/// `queue.declare-ok`.
pub(crate) fn declare_ok(name: &str, messages: u64, consumers: u32) -> AMQPClass {
    let message_count = u32::try_from(messages).unwrap_or(u32::MAX);
    AMQPClass::Queue(AMQPMethod::DeclareOk(DeclareOk { queue: name.into(), message_count, consumer_count: consumers }))
}

/// `queue.delete-ok`.
pub(crate) fn delete_ok(messages: u64) -> AMQPClass {
    let message_count = u32::try_from(messages).unwrap_or(u32::MAX);
    AMQPClass::Queue(AMQPMethod::DeleteOk(DeleteOk { message_count }))
}
