//! The `exchange` class.

use amqp::methods::AMQPClass;
use amqp::methods::exchange::{AMQPMethod, Bind, BindOk, Declare, DeclareOk, Delete, DeleteOk, Unbind, UnbindOk};
use amqp::{AMQPValue, FieldTable, MethodId};
use metadata::{Binding, ClusterOp, Op};
use queue::QueueId;
use topology::auth::{Permission, Resource};
use topology::strip_crlf;
use topology::{BindingPlace, DECLARED_BY, DestinationKind, ExchangeDeclare, ExchangeKind, Presence, Topology};

use crate::changes::{Request, Step};
use crate::channel::{Fault, Pending};
use crate::recent_history::Bound;
use crate::session::Session;

impl Session {
    pub(crate) fn exchange_declare(&mut self, number: u16, declare: &Declare) -> Result<(), Fault> {
        let method = MethodId::EXCHANGE_DECLARE;
        let name = strip_crlf(declare.exchange.as_str());
        if declare.passive && !name.is_empty() {
            self.authorize_question(Resource::Exchange(&name), method)?;
        } else if !name.is_empty() {
            self.authorize(Resource::Exchange(&name), Permission::Configure, method)?;
            if let Some(alternate) = exchange_argument(&declare.arguments, "alternate-exchange") {
                self.authorize(Resource::Exchange(&name), Permission::Read, method)?;
                self.authorize(Resource::Exchange(alternate), Permission::Write, method)?;
            }
        }
        let mut arguments = declare.arguments.clone();
        arguments.insert(DECLARED_BY.into(), AMQPValue::LongString(self.user().name().into()));
        let is_supported = self.node.cluster().all_support(inboxes::FeatureLevel::LARGE_CLUSTERS);
        topology::select_hashing(declare.kind.as_str(), &mut arguments, is_supported);
        let asked = ExchangeDeclare {
            name: &name,
            kind: declare.kind.as_str(),
            passive: declare.passive,
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            internal: declare.internal,
            arguments: &arguments,
        };
        if self.node.settings().limits.exchanges.is_some() {
            let presence = self.vhost().read().check_declare_exchange(&asked)?;
            if presence == Presence::Missing {
                self.node.check_new_exchange(self.vhost().name(), &name)?;
            }
        }
        if !declare.passive && ExchangeKind::from_name(asked.kind) == Some(ExchangeKind::Delayed) {
            let needs_queues = {
                let topology = self.vhost().read();
                topology.check_declare_exchange(&asked)? == Presence::Missing && topology.delays_of(&name).is_none()
            };
            if needs_queues {
                // First what it holds back must have a place. Then this is handled again.
                let shard = self.node.cluster().shard_for_new_queue(self.node.settings().leader_locator);
                let op = Op::DeclareDelays { id: QueueId(0), shard, exchange: name.as_ref().into() };
                let again = AMQPClass::Exchange(AMQPMethod::Declare(declare.clone()));
                self.log_change(number, op, Pending::Retry(Box::new(again)));
                return Ok(());
            }
        }
        let request = Request { ok: ok(declare.nowait, AMQPMethod::DeclareOk(DeclareOk {})), binds: None };
        let look = |topology: &Topology| {
            let kind = match (topology.check_declare_exchange(&asked)?, ExchangeKind::from_name(asked.kind)) {
                (Presence::Missing, Some(kind)) => kind,
                _ => return Ok(Step::Nothing),
            };
            let (name, arguments) = (asked.name.into(), asked.arguments.clone());
            let (auto_delete, internal) = (asked.auto_delete, asked.internal);
            Ok(Step::Change(if asked.durable {
                Op::DeclareExchange { name, kind, auto_delete, internal, arguments }
            } else {
                ClusterOp::DeclareExchange { name, kind, auto_delete, internal, arguments }.into()
            }))
        };
        self.change_topology(number, request, look)
    }

    pub(crate) fn exchange_delete(&mut self, number: u16, delete: &Delete) -> Result<(), Fault> {
        let name = strip_crlf(delete.exchange.as_str());
        if !name.is_empty() && !name.starts_with("amq.") {
            self.authorize(Resource::Exchange(&name), Permission::Configure, MethodId::EXCHANGE_DELETE)?;
        }
        let if_unused = delete.if_unused;
        let request = Request { ok: ok(delete.nowait, AMQPMethod::DeleteOk(DeleteOk {})), binds: None };
        let look = |topology: &Topology| {
            Ok(match topology.check_delete_exchange(&name, if_unused)? {
                Presence::Missing => Step::Nothing,
                Presence::There => Step::Change(Op::DeleteExchange { name: name.as_ref().into(), if_unused }),
            })
        };
        self.change_topology(number, request, look)
    }

    pub(crate) fn exchange_bind(&mut self, number: u16, bind: &Bind) -> Result<(), Fault> {
        let (destination, source) = (strip_crlf(bind.destination.as_str()), strip_crlf(bind.source.as_str()));
        let key = bind.routing_key.as_str();
        self.authorize_exchange_binding(&destination, &source, key, MethodId::EXCHANGE_BIND)?;
        let request = Request {
            ok: ok(bind.nowait, AMQPMethod::BindOk(BindOk {})),
            binds: Some(Box::new(Bound {
                kind: DestinationKind::Exchange,
                binding: binding(&destination, &source, key, &bind.arguments),
            })),
        };
        let look = |topology: &Topology| {
            let place = topology.check_bind_exchange(&destination, &source, key, &bind.arguments)?;
            Ok(bind_step(place, || Op::BindExchange(binding(&destination, &source, key, &bind.arguments))))
        };
        self.change_topology(number, request, look)
    }

    pub(crate) fn exchange_unbind(&mut self, number: u16, unbind: &Unbind) -> Result<(), Fault> {
        let (destination, source) = (strip_crlf(unbind.destination.as_str()), strip_crlf(unbind.source.as_str()));
        let key = unbind.routing_key.as_str();
        self.authorize_exchange_binding(&destination, &source, key, MethodId::EXCHANGE_UNBIND)?;
        let request = Request { ok: ok(unbind.nowait, AMQPMethod::UnbindOk(UnbindOk {})), binds: None };
        let look = |topology: &Topology| {
            let place = topology.check_unbind_exchange(&destination, &source, key, &unbind.arguments)?;
            Ok(unbind_step(place, || Op::UnbindExchange(binding(&destination, &source, key, &unbind.arguments))))
        };
        self.change_topology(number, request, look)
    }

    fn authorize_exchange_binding(
        &self,
        destination: &str,
        source: &str,
        key: &str,
        method: MethodId,
    ) -> Result<(), Fault> {
        if destination.is_empty() || source.is_empty() {
            // Refused in any case, with a text of its own.
            return Ok(());
        }
        self.authorize(Resource::Exchange(destination), Permission::Write, method)?;
        self.authorize(Resource::Exchange(source), Permission::Read, method)?;
        self.authorize_binding_key(source, key, method)
    }
}

fn ok(nowait: bool, ok: AMQPMethod) -> Option<AMQPClass> {
    (!nowait).then_some(AMQPClass::Exchange(ok))
}

/// What a bind is to do.
pub(crate) fn bind_step(place: BindingPlace, op: impl FnOnce() -> Op) -> Step {
    match place {
        BindingPlace { presence: Presence::There, .. } => Step::Nothing,
        BindingPlace { .. } => Step::Change(op()),
    }
}

/// What an unbind is to do.
pub(crate) fn unbind_step(place: Option<BindingPlace>, op: impl FnOnce() -> Op) -> Step {
    if place.is_some() { Step::Change(op()) } else { Step::Nothing }
}

/// A binding for a change.
pub(crate) fn binding(destination: &str, source: &str, key: &str, arguments: &FieldTable) -> Binding {
    Binding {
        destination: destination.into(),
        source: source.into(),
        routing_key: key.into(),
        arguments: arguments.clone(),
    }
}

/// An argument that names an exchange; one of another type is refused by the topology.
pub(crate) fn exchange_argument<'a>(arguments: &'a FieldTable, name: &str) -> Option<&'a str> {
    match arguments.inner().get(name) {
        Some(AMQPValue::LongString(value)) => std::str::from_utf8(value.as_bytes()).ok(),
        _ => None,
    }
}
