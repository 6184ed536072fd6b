//! Functions that look up, declare and delete queues, exchanges and bindings.
//!
//! Queues, exchanges and bindings have the layout of RabbitMQ's records. The acting user, which is the last argument of
//! many functions since RabbitMQ 3.7, is optional.

use std::net::Ipv4Addr;

use amqp::Name;
use broker::admin::{Admin, BindingSpec, Client, ExchangeSpec, QueueSpec, Refusal, Row, values};
use broker::auth::User;
use broker::policy::Policy;
use broker::topology::{DestinationKind, Exchange, QueueKind, QueueRecord};

use super::functions::{Local, Operation, Outcome, Pure};
use super::tables::{field_table, table_term};
use super::{Error, Term};
use crate::ctl::node_answers::status;
use crate::node::App;

/// Positions in the `amqqueue` record, whose tag is at 0.
const NAME: usize = 1;
const DURABLE: usize = 2;
const AUTO_DELETE: usize = 3;
const ARGUMENTS: usize = 5;
const POLICY: usize = 10;
const OPERATOR_POLICY: usize = 11;
const STATE: usize = 14;
const VHOST: usize = 17;
const TYPE: usize = 19;

pub(super) const ACCESSORS: &[(&str, Pure)] = &[
    ("rabbit_misc:r/3", |args| {
        let vhost = Resource::parse(&args[0]).map_or_else(|| args[0].as_binary(), |resource| Some(resource.vhost))?;
        Some(Resource { vhost, kind: args[1].as_atom()?, name: args[2].as_binary()? }.to_term())
    }),
    ("rabbit_misc:queue_resource/2", |args| {
        Some(Resource { vhost: args[0].as_binary()?, kind: "queue", name: args[1].as_binary()? }.to_term())
    }),
    ("amqqueue:get_name/1", |args| field(&args[0], NAME).cloned()),
    ("amqqueue:is_durable/1", |args| field(&args[0], DURABLE).cloned()),
    ("amqqueue:is_auto_delete/1", |args| field(&args[0], AUTO_DELETE).cloned()),
    ("amqqueue:get_arguments/1", |args| field(&args[0], ARGUMENTS).cloned()),
    ("amqqueue:get_policy/1", |args| field(&args[0], POLICY).cloned()),
    ("amqqueue:get_operator_policy/1", |args| field(&args[0], OPERATOR_POLICY).cloned()),
    ("amqqueue:get_state/1", |args| field(&args[0], STATE).cloned()),
    ("amqqueue:get_vhost/1", |args| field(&args[0], VHOST).cloned()),
    ("amqqueue:get_type/1", |args| field(&args[0], TYPE).cloned()),
];

pub(super) const FUNCTIONS: &[(&str, Local)] = &[
    ("rabbit_amqqueue:count/0", |admin, app, _| Some(Term::from_json(&status(admin, app)["totals"]["queue_count"]))),
    ("rabbit_amqqueue:count/1", |admin, app, args| Some(Term::count(queues(admin, app, args)?.len()))),
    ("rabbit_amqqueue:list/0 rabbit_amqqueue:list/1", |admin, app, args| queues(admin, app, args).map(Term::List)),
    ("rabbit_amqqueue:list_names/0 rabbit_amqqueue:list_names/1", |admin, app, args| {
        Some(Term::list(queues(admin, app, args)?.iter().filter_map(|queue| field(queue, NAME).cloned())))
    }),
    ("rabbit_amqqueue:lookup/1", |_, app, args| Some(found(find_queue(app, Resource::of("queue", &args[0])?)))),
    ("rabbit_amqqueue:exists/1", |_, app, args| {
        Some(Term::boolean(find_queue(app, Resource::of("queue", &args[0])?).is_some()))
    }),
    ("rabbit_exchange:lookup/1", |_, app, args| Some(found(find_exchange(app, Resource::of("exchange", &args[0])?)))),
    ("rabbit_exchange:list/0 rabbit_exchange:list/1", |admin, app, args| {
        let mut all = Vec::new();
        for vhost in vhosts(admin, args)?.iter().filter_map(|name| app.broker.node().vhost(name)) {
            all.extend(vhost.read().exchanges().map(|record| exchange(vhost.name(), record)));
        }
        Some(Term::List(all))
    }),
    ("rabbit_binding:list/1", |admin, _, args| Some(bindings(admin, args[0].as_binary()?, None))),
    ("rabbit_binding:list_for_source/1", |admin, _, args| {
        let source = Resource::of("exchange", &args[0])?;
        Some(bindings(admin, source.vhost, Some(source.name)))
    }),
];

pub(super) const OPERATIONS: &[(&str, Operation)] = &[
    ("rabbit_amqqueue:declare/5 rabbit_amqqueue:declare/6", |admin, app, args| {
        Box::pin(declare_queue(admin, app, args))
    }),
    ("rabbit_amqqueue:delete/3 rabbit_amqqueue:delete/4", |admin, _, args| Box::pin(delete_queue(admin, args))),
    ("rabbit_amqqueue:delete_crashed/1 rabbit_amqqueue:delete_crashed/2", |admin, _, args| {
        Box::pin(delete_crashed_queue(admin, &args[0]))
    }),
    ("rabbit_amqqueue:internal_delete/1 rabbit_amqqueue:internal_delete/2", |admin, _, args| {
        Box::pin(force_delete_queue(admin, &args[0]))
    }),
    ("rabbit_amqqueue:purge/1", |admin, _, args| Box::pin(purge_queue(admin, &args[0]))),
    ("rabbit_exchange:declare/6 rabbit_exchange:declare/7", |admin, app, args| {
        Box::pin(declare_exchange(admin, app, args))
    }),
    ("rabbit_exchange:delete/2 rabbit_exchange:delete/3", |admin, _, args| Box::pin(delete_exchange(admin, args))),
    ("rabbit_binding:add/1 rabbit_binding:add/2", |admin, _, args| Box::pin(change_binding(admin, &args[0], true))),
    ("rabbit_binding:remove/1 rabbit_binding:remove/2", |admin, _, args| {
        Box::pin(change_binding(admin, &args[0], false))
    }),
];

/// `{resource, Vhost, Kind, Name}`.
#[derive(Clone, Copy)]
struct Resource<'a> {
    vhost: &'a str,
    kind: &'a str,
    name: &'a str,
}

impl<'a> Resource<'a> {
    fn parse(term: &'a Term) -> Option<Self> {
        match term.as_tuple()? {
            [Term::Atom(tag), Term::Binary(vhost), Term::Atom(kind), Term::Binary(name)] if tag == "resource" => {
                Some(Self { vhost, kind, name })
            }
            _ => None,
        }
    }

    /// A resource of this kind, or the name in a queue record.
    fn of(kind: &str, term: &'a Term) -> Option<Self> {
        Self::parse(field(term, NAME).unwrap_or(term)).filter(|resource| resource.kind == kind)
    }

    fn to_term(self) -> Term {
        Term::Tuple(vec![
            Term::atom("resource"),
            Term::binary(self.vhost),
            Term::atom(self.kind),
            Term::binary(self.name),
        ])
    }

    fn exists(self, admin: &Admin) -> bool {
        match self.kind {
            "queue" => admin.has_queue(self.vhost, self.name),
            _ => admin.has_exchange(self.vhost, self.name),
        }
    }

    /// A client of the resource's virtual host with the node's own permissions.
    fn client(self, admin: &Admin) -> Result<Client, Error> {
        let client = admin.client(&User::of_node(), self.vhost, Ipv4Addr::LOCALHOST.into());
        client.map_err(|_| Error::raised("no_such_vhost", Term::binary(self.vhost)))
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal.text().to_owned())
    }
}

/// A field of a queue record.
fn field(queue: &Term, position: usize) -> Option<&Term> {
    queue.as_tuple().filter(|fields| fields.first().and_then(Term::as_atom) == Some("amqqueue"))?.get(position)
}

fn not_found() -> Term {
    Term::tagged("error", Term::atom("not_found"))
}

fn found(record: Option<Term>) -> Term {
    record.map_or_else(not_found, |record| Term::tagged("ok", record))
}

/// The virtual host in the first argument, or all virtual hosts.
fn vhosts(admin: &Admin, args: &[Term]) -> Option<Vec<String>> {
    args.first().map_or_else(|| Some(admin.vhost_names()), |vhost| Some(vec![vhost.as_binary()?.to_owned()]))
}

/// The property list of a policy, or `undefined`.
fn policy(vhost: &str, policy: Option<&Policy>) -> Term {
    let Some(policy) = policy else { return Term::atom("undefined") };
    Term::list([
        Term::tagged("vhost", Term::binary(vhost)),
        Term::tagged("name", Term::binary(policy.name())),
        Term::tagged("pattern", Term::binary(policy.pattern())),
        Term::tagged("apply-to", Term::binary(policy.apply_to().as_str())),
        Term::tagged("definition", Term::from_json(&policy.definition().clone().into())),
        Term::tagged("priority", Term::from_json(&policy.priority().into())),
    ])
}

/// An `amqqueue` record. The fields about mirrors are empty. The process is an opaque value, because `none` would mark the
/// queue as broken to a clean-up script.
fn queue(vhost: &str, record: &QueueRecord) -> Term {
    let empty = || Term::list([]);
    Term::Tuple(vec![
        Term::atom("amqqueue"),
        Resource { vhost, kind: "queue", name: &record.name }.to_term(),
        Term::boolean(record.durable),
        Term::boolean(record.auto_delete),
        Term::atom(if record.exclusive_owner.is_some() { "connection" } else { "none" }),
        table_term(&values::triples(&record.arguments)),
        Term::tagged("queue", Term::count(record.id.0)),
        empty(),
        empty(),
        empty(),
        policy(vhost, record.policies.policy.as_deref()),
        policy(vhost, record.policies.operator.as_deref()),
        empty(),
        empty(),
        Term::atom("live"),
        Term::Integer(0),
        empty(),
        Term::binary(vhost),
        Term::Map(Vec::new()),
        Term::atom(record.kind.module()),
        Term::Map(Vec::new()),
    ])
}

fn find_queue(app: &App, name: Resource<'_>) -> Option<Term> {
    let vhost = app.broker.node().vhost(name.vhost)?;
    let record = vhost.read().find_queue(name.name).cloned()?;
    Some(queue(name.vhost, &record))
}

fn queues(admin: &Admin, app: &App, args: &[Term]) -> Option<Vec<Term>> {
    let mut all = Vec::new();
    for vhost in vhosts(admin, args)?.iter().filter_map(|name| app.broker.node().vhost(name)) {
        let records: Vec<_> = vhost.read().queues().cloned().collect();
        all.extend(records.iter().map(|record| queue(vhost.name(), record)));
    }
    Some(all)
}

/// An `exchange` record.
fn exchange(vhost: &str, record: &Exchange) -> Term {
    Term::Tuple(vec![
        Term::atom("exchange"),
        Resource { vhost, kind: "exchange", name: &record.name }.to_term(),
        Term::atom(record.kind.name()),
        Term::boolean(record.durable),
        Term::boolean(record.auto_delete),
        Term::boolean(record.internal),
        table_term(&values::triples(&record.arguments)),
        Term::atom("undefined"),
        policy(vhost, record.policies.policy.as_deref()),
        policy(vhost, record.policies.operator.as_deref()),
        Term::Tuple(vec![Term::list([]); 2]),
        Term::Map(Vec::new()),
    ])
}

fn find_exchange(app: &App, name: Resource<'_>) -> Option<Term> {
    app.broker.node().vhost(name.vhost)?.read().find_exchange(name.name).map(|record| exchange(name.vhost, record))
}

/// `binding` records.
fn bindings(admin: &Admin, vhost: &str, source: Option<&str>) -> Term {
    let binding = |row: &Row| {
        let text = |field: &str| row[field].as_str().unwrap_or_default();
        Term::Tuple(vec![
            Term::atom("binding"),
            Resource { vhost, kind: "exchange", name: text("source_name") }.to_term(),
            Term::binary(text("routing_key")),
            Resource { vhost, kind: text("destination_kind"), name: text("destination_name") }.to_term(),
            table_term(&row["arguments"]),
        ])
    };
    Term::list(admin.select_bindings(vhost, source, None).unwrap_or_default().iter().map(binding))
}

/// `declare(Name, Durable, AutoDelete, Arguments, none)`. An existing queue is returned without a comparison.
async fn declare_queue(admin: &Admin, app: &App, args: &[Term]) -> Outcome {
    let parsed = || {
        let name =
            Resource::of("queue", &args[0]).filter(|it| !it.name.is_empty() && args[4].as_atom() == Some("none"))?;
        let spec = QueueSpec {
            name: Name::new(name.name).ok()?,
            durable: args[1].as_boolean()?,
            auto_delete: args[2].as_boolean()?,
            arguments: field_table(&args[3])?,
            ..QueueSpec::default()
        };
        Some((name, spec))
    };
    let Some((name, spec)) = parsed() else { return Ok(None) };
    if let Some(existing) = find_queue(app, name) {
        return Ok(Some(Term::tagged("existing", existing)));
    }
    name.client(admin)?.declare_queue(&spec).await?;
    Ok(Some(find_queue(app, name).map_or_else(not_found, |created| Term::tagged("new", created))))
}

/// `delete(Queue, IfUnused, IfEmpty)`.
async fn delete_queue(admin: &mut Admin, args: &[Term]) -> Outcome {
    let (Some(name), Some(if_unused), Some(if_empty)) =
        (Resource::of("queue", &args[0]), args[1].as_boolean(), args[2].as_boolean())
    else {
        return Ok(None);
    };
    match admin.delete_queue(name.vhost, name.name, if_unused, if_empty).await {
        Ok(messages) => Ok(Some(Term::tagged("ok", Term::count(messages)))),
        Err(error) => unmet_condition(&error.to_string()).map(Some).ok_or_else(|| error.into()),
    }
}

/// `{error, in_use}` or `{error, not_empty}`, if the reply text of a refused deletion names that condition.
fn unmet_condition(text: &str) -> Option<Term> {
    let conditions = [("in use", "in_use"), ("not empty", "not_empty")];
    let (_, reason) = conditions.into_iter().find(|(phrase, _)| text.ends_with(phrase))?;
    Some(Term::tagged("error", Term::atom(reason)))
}

/// RabbitMQ accepts only the record of a classic queue.
async fn delete_crashed_queue(admin: &mut Admin, queue: &Term) -> Outcome {
    if field(queue, TYPE).and_then(Term::as_atom) != Some(QueueKind::Classic.module()) {
        return Err(Error::Raised(Term::atom("function_clause")));
    }
    force_delete_queue(admin, queue).await
}

async fn force_delete_queue(admin: &mut Admin, queue: &Term) -> Outcome {
    let Some(name) = Resource::of("queue", queue) else { return Ok(None) };
    if name.exists(admin) {
        admin.delete_queue(name.vhost, name.name, false, false).await?;
    }
    Ok(Some(Term::atom("ok")))
}

async fn purge_queue(admin: &mut Admin, queue: &Term) -> Outcome {
    let Some(name) = Resource::of("queue", queue) else { return Ok(None) };
    Ok(Some(Term::tagged("ok", Term::count(admin.purge_queue(name.vhost, name.name).await?))))
}

/// `declare(Name, Type, Durable, AutoDelete, Internal, Arguments)`. An existing exchange is returned without a comparison.
async fn declare_exchange(admin: &Admin, app: &App, args: &[Term]) -> Outcome {
    let parsed = || {
        let name = Resource::of("exchange", &args[0])?;
        let spec = ExchangeSpec {
            name: Name::new(name.name).ok()?,
            kind: Name::new(args[1].as_name()?).ok()?,
            durable: args[2].as_boolean()?,
            auto_delete: args[3].as_boolean()?,
            internal: args[4].as_boolean()?,
            arguments: field_table(&args[5])?,
            ..ExchangeSpec::default()
        };
        Some((name, spec))
    };
    let Some((name, spec)) = parsed() else { return Ok(None) };
    if !name.exists(admin) {
        name.client(admin)?.declare_exchange(&spec).await?;
    }
    Ok(Some(found(find_exchange(app, name))))
}

/// `delete(Name, IfUnused)`.
async fn delete_exchange(admin: &Admin, args: &[Term]) -> Outcome {
    let (Some(name), Some(if_unused)) = (Resource::of("exchange", &args[0]), args[1].as_boolean()) else {
        return Ok(None);
    };
    if !name.exists(admin) {
        return Ok(Some(not_found()));
    }
    match name.client(admin)?.delete_exchange(name.name, if_unused).await {
        Ok(()) => Ok(Some(Term::atom("ok"))),
        Err(refusal) => unmet_condition(refusal.text()).map(Some).ok_or_else(|| refusal.into()),
    }
}

/// Adds or removes `{binding, Source, Key, Destination, Arguments}`.
async fn change_binding(admin: &Admin, binding: &Term, is_added: bool) -> Outcome {
    let parsed = || {
        let [Term::Atom(tag), source, key, destination, arguments] = binding.as_tuple()? else { return None };
        let (source, destination) = (Resource::of("exchange", source)?, Resource::parse(destination)?);
        let spec = BindingSpec {
            source: Name::new(source.name).ok()?,
            kind: match destination.kind {
                "queue" => DestinationKind::Queue,
                "exchange" => DestinationKind::Exchange,
                _ => return None,
            },
            destination: Name::new(destination.name).ok()?,
            key: Name::new(key.as_binary()?).ok()?,
            arguments: field_table(arguments)?,
        };
        (tag == "binding" && source.vhost == destination.vhost).then_some(([source, destination], spec))
    };
    let Some((ends, spec)) = parsed() else { return Ok(None) };
    let missing = ends.iter().filter(|end| !end.exists(admin));
    let missing: Vec<Term> = missing.map(|end| Term::tagged("not_found", end.to_term())).collect();
    match (is_added, missing.is_empty()) {
        (true, true) => ends[0].client(admin)?.bind(&spec).await?,
        (true, false) => {
            return Ok(Some(Term::tagged("error", Term::tagged("resources_missing", Term::List(missing)))));
        }
        (false, true) => ends[0].client(admin)?.unbind(&spec).await?,
        (false, false) => {}
    }
    Ok(Some(Term::atom("ok")))
}
