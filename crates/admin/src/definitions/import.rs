//! Definitions that become what a node has.

use std::collections::BTreeSet;

use amqp::FieldTable;
use backup::definitions::MQTT_SESSIONS;
use metadata::{AdminOp, Applied, Binding, Change, ClusterOp, DeclareQueue, Op, USER_LIMITS, VHOST_LIMITS, VhostInfo};
use queue::QueueId;
use serde_json::{Map, Value};
use shovel::{SHOVEL, STOPPED, check_shovel};
use topology::auth::{HashAlgorithm, Password, Pattern, Tag};
use topology::policy::{OPERATOR_POLICY, POLICY};
use topology::strip_crlf;
use topology::{ConnectionId, DECLARED_BY, ExchangeDeclare, ExchangeKind, Presence, QueueDeclare, values};

use super::export::not_definitions;
use super::route_order::{Position, Resource, declared_resource};
use super::{ImportReport, MAX_DEFINITIONS_BYTES};
use crate::policy_selection::is_own_export;
use crate::{Admin, AdminError, parameters, users, vhosts};

/// No owner: what is imported belongs to no connection.
const NOBODY: ConnectionId = ConnectionId(0);

/// Sections whose items are of the whole node.
const WITHOUT_VHOST: [&str; 3] = ["users", "vhosts", "global_parameters"];

/// Why the policies of a virtual host are not imported.
const NO_SAFE_ORDER: &str = "policies are set one at a time, and in every order a queue would briefly have a stricter limit that \
    drops messages. Correct any invalid policy, which may be an exemption. Otherwise give the changed policies new names, and \
    delete the old ones after the import";

/// Why a valid queue is not imported.
const QUEUE_LIMIT: &str = "the max-queues limit of its vhost, or cluster_queue_limit, is reached";

/// An item of the document.
type Item = Map<String, Value>;

/// What an item comes to.
enum Step {
    /// A change for the log.
    Change(Change),
    /// The item is invalid, and this change replaces it.
    Substitute(Change, String),
    /// It is as wanted.
    Done,
    /// Passed over, and why.
    Skip(String),
}

/// A change that an item needs.
struct Planned {
    change: Change,
    /// The name of the item in the report.
    label: String,
    /// Why the item is invalid, if the change is a substitute.
    problem: Option<String>,
}

/// The configured defaults that an import gives to a new virtual host.
#[derive(Clone, Copy)]
pub(crate) enum VhostDefaults {
    All,
    /// The users and their permissions, but no policies and no limits.
    Users,
    None,
}

impl VhostDefaults {
    fn includes(self, change: &Change) -> bool {
        match self {
            Self::All => true,
            Self::Users => !matches!(&change.op, Op::Admin(op) if matches!(**op, AdminOp::SetParameter { .. })),
            Self::None => false,
        }
    }
}

fn starts_a_link(parameter: &Value) -> bool {
    parameter["component"].as_str().is_some_and(|component| component == SHOVEL || component.starts_with("federation-"))
}

fn parse(document: &[u8]) -> Result<Value, AdminError> {
    if document.len() > MAX_DEFINITIONS_BYTES {
        return Err(not_definitions(format_args!("the document exceeds {MAX_DEFINITIONS_BYTES} bytes")));
    }
    serde_json::from_slice(&text_input::to_utf8(document)).map_err(not_definitions)
}

impl Admin {
    /// Imports a document.
    ///
    /// # Errors
    /// It is no document, or the log has stopped. Items that cannot be are in the report.
    pub async fn import_definitions(&mut self, document: &[u8]) -> Result<ImportReport, AdminError> {
        self.import_sections(parse(document)?, VhostDefaults::All, true).await
    }

    /// Imports a document of `load_definitions`. A stopped shovel or upstream stays stopped unless the document has that key, because a
    /// restart must not undo `--stop-links`.
    ///
    /// # Errors
    /// As [`Self::import_definitions`].
    pub async fn import_definitions_at_startup(&mut self, document: &[u8]) -> Result<ImportReport, AdminError> {
        let mut document = parse(document)?;
        let items = document.get_mut("parameters").and_then(Value::as_array_mut).into_iter().flatten();
        for link in items.filter(|item| starts_a_link(item)) {
            let vhost = link["vhost"].as_str().unwrap_or(self.node.settings().default_vhost.as_str());
            let [component, name] = ["component", "name"].map(|key| link[key].as_str().unwrap_or_default());
            let is_stopped =
                self.node.directory().parameters().get(vhost, component, name).is_some_and(|it| it[STOPPED] == true);
            if is_stopped && let Some(fields) = link["value"].as_object_mut() {
                fields.entry(STOPPED).or_insert(true.into());
            }
        }
        self.import_sections(document, VhostDefaults::All, true).await
    }

    /// Imports a parsed document of any size. The caller has selected and ordered its policies.
    pub(crate) async fn import_document(
        &mut self,
        document: Value,
        defaults: VhostDefaults,
    ) -> Result<ImportReport, AdminError> {
        self.import_sections(document, defaults, false).await
    }

    /// With `orders_policies`, the policies for existing queues follow the bindings, so that their dead letter targets exist.
    async fn import_sections(
        &mut self,
        document: Value,
        defaults: VhostDefaults,
        orders_policies: bool,
    ) -> Result<ImportReport, AdminError> {
        let Value::Object(mut document) = document else {
            return Err(not_definitions("the document is not a JSON object"));
        };
        let mut report = ImportReport::default();
        // Shovels and federation links start at once, and declare what they miss: they come when the document's own queues are there.
        let links: Vec<Value> = match document.get_mut("parameters") {
            Some(Value::Array(parameters)) => parameters.extract_if(.., |item| starts_a_link(item)).collect(),
            _ => Vec::new(),
        };
        if !is_own_export(&document) {
            self.adapt_foreign_document(&mut document);
        }
        type Section = (&'static str, fn(&Admin, &Item) -> Result<Vec<Step>, AdminError>);
        let sections: [Section; 7] = [
            ("users", Admin::import_user),
            (
                "vhosts",
                match defaults {
                    VhostDefaults::All => |admin, item| admin.import_vhost(item, VhostDefaults::All),
                    VhostDefaults::Users => |admin, item| admin.import_vhost(item, VhostDefaults::Users),
                    VhostDefaults::None => |admin, item| admin.import_vhost(item, VhostDefaults::None),
                },
            ),
            // A restriction applies before the access that it restricts.
            ("topic_permissions", Admin::import_topic_permissions),
            ("permissions", Admin::import_permissions),
            ("parameters", Admin::import_parameter),
            ("global_parameters", Admin::import_global_parameter),
            ("policies", Admin::import_policy),
        ];
        let (mut policies, mut new_permissions) = (Vec::new(), Vec::new());
        for (name, import) in sections {
            if let ("permissions", Some(Value::Array(items))) = (name, document.get_mut(name)) {
                new_permissions.extend(items.extract_if(.., |item| !self.overwrites_permissions(item)));
            }
            if name == "parameters" {
                self.import_policy_selection(&document).await?;
                if orders_policies {
                    name_operator_policy_fields(&mut document);
                    let omitted;
                    (policies, omitted) = self.take_live_policies(&mut document);
                    for vhost in omitted {
                        report.failed(&format!("policies in vhost '{vhost}'"), NO_SAFE_ORDER);
                    }
                }
            }
            self.import_section(name, section_of(&document, name)?, import, &mut report).await;
        }
        self.import_topology(&document, &mut report).await?;
        let sessions = section_of(&document, MQTT_SESSIONS)?;
        self.import_section(MQTT_SESSIONS, sessions, Admin::import_mqtt_session, &mut report).await;
        while let Some(&(section, _)) = policies.first() {
            let count = policies.iter().take_while(|it| it.0 == section).count();
            let items: Vec<Value> = policies.drain(..count).map(|it| it.1).collect();
            if section == "policies" {
                self.import_section(section, &items, Admin::import_policy, &mut report).await;
            } else {
                self.import_section(section, &items, Admin::import_parameter, &mut report).await;
            }
        }
        // The predeclared exchanges drop messages until their routes exist, so users gain access only now.
        self.import_section("users", section_of(&document, "users")?, Admin::import_own_permissions, &mut report).await;
        self.import_section("permissions", &new_permissions, Admin::import_permissions, &mut report).await;
        if !links.is_empty() {
            self.import_section("parameters", &links, Admin::import_parameter, &mut report).await;
        }
        self.import_tracing(&document).await?;
        Ok(report)
    }

    /// Applies the `tracing` field of the imported virtual hosts.
    async fn import_tracing(&mut self, document: &Item) -> Result<(), AdminError> {
        let vhosts = document.get("vhosts").and_then(Value::as_array).into_iter().flatten();
        for vhost in vhosts {
            if let Some(name) = vhost["name"].as_str().filter(|name| self.has_vhost(name))
                && let Some(is_traced) = vhost["tracing"].as_bool()
            {
                self.trace(name, is_traced).await?;
            }
        }
        Ok(())
    }

    /// Whether the user of a permissions item already has permissions in its virtual host.
    fn overwrites_permissions(&self, item: &Value) -> bool {
        let vhost = item["vhost"].as_str().unwrap_or(self.node.settings().default_vhost.as_str());
        item["user"].as_str().is_some_and(|user| self.has_permissions(user, vhost))
    }

    /// Imports the queues, exchanges and bindings. A queue or an exchange becomes visible only with its complete routes.
    async fn import_topology(&mut self, document: &Item, report: &mut ImportReport) -> Result<(), AdminError> {
        let mut planned = self.plan_section("queues", section_of(document, "queues")?, Admin::import_queue, report);
        planned.extend(self.plan_section(
            "exchanges",
            section_of(document, "exchanges")?,
            Admin::import_exchange,
            report,
        ));
        let bindings = {
            let declared: BTreeSet<_> = planned.iter().filter_map(|it| declared_resource(&it.change)).collect();
            let import = |admin: &Admin, item: &Item| admin.import_binding(item, &declared);
            self.plan_section("bindings", section_of(document, "bindings")?, import, report)
        };
        planned.extend(bindings);
        let positions = self.route_positions(&Vec::from_iter(planned.iter().map(|it| &it.change)));
        let mut ordered: Vec<(Position, Planned)> = positions.into_iter().zip(planned).collect();
        ordered.sort_by_key(|(position, _)| *position);
        let sizes: Vec<usize> = ordered.chunk_by(|one, next| one.0.group == next.0.group).map(<[_]>::len).collect();
        let planned: Vec<Planned> = ordered.into_iter().map(|(_, planned)| planned).collect();
        self.apply_planned(planned, sizes, report).await;
        Ok(())
    }

    async fn import_section(
        &mut self,
        section: &str,
        items: &[Value],
        import: fn(&Admin, &Item) -> Result<Vec<Step>, AdminError>,
        report: &mut ImportReport,
    ) {
        let planned = self.plan_section(section, items, import, report);
        let sizes = vec![1; planned.len()];
        self.apply_planned(planned, sizes, report).await;
    }

    /// Returns the changes that the items need, and reports the items that need none.
    fn plan_section(
        &self,
        section: &str,
        items: &[Value],
        import: impl Fn(&Admin, &Item) -> Result<Vec<Step>, AdminError>,
        report: &mut ImportReport,
    ) -> Vec<Planned> {
        let mut planned = Vec::new();
        for item in items {
            // The export of one virtual host does not name it.
            let placed = match item {
                Value::Object(fields) if !WITHOUT_VHOST.contains(&section) && !fields.contains_key("vhost") => {
                    let mut fields = fields.clone();
                    fields.insert("vhost".to_owned(), self.node.settings().default_vhost.as_str().into());
                    Some(Value::Object(fields))
                }
                _ => None,
            };
            let item = placed.as_ref().unwrap_or(item);
            let label = label(section, item);
            let steps = match item {
                Value::Object(item) => import(self, item),
                _ => Err(AdminError::Invalid("the entry is not a JSON object".to_owned())),
            };
            match steps {
                Err(error) => report.failed(&label, error),
                Ok(steps) => {
                    for step in steps {
                        match step {
                            Step::Change(change) => {
                                planned.push(Planned { change, label: label.clone(), problem: None })
                            }
                            Step::Substitute(change, reason) => {
                                planned.push(Planned { change, label: label.clone(), problem: Some(reason) });
                            }
                            Step::Done => report.imported += 1,
                            Step::Skip(why) => report.skipped(&label, why),
                        }
                    }
                }
            }
        }
        planned
    }

    /// Applies the changes in groups of these sizes, and reports the results.
    async fn apply_planned(&mut self, planned: Vec<Planned>, sizes: Vec<usize>, report: &mut ImportReport) {
        let (changes, labels): (Vec<Change>, Vec<(String, Option<String>)>) =
            planned.into_iter().map(|it| (it.change, (it.label, it.problem))).unzip();
        let queues = Vec::from_iter(changes.iter().map(declared_queue));
        let results = self.link.change_groups(changes, sizes).await;
        for (((label, problem), queue), result) in labels.iter().zip(queues).zip(results) {
            let is_missing = || queue.as_ref().is_some_and(|(vhost, name)| self.find_queue(vhost, name).is_err());
            match (result, problem) {
                // The metadata leader turns a declaration beyond a queue limit into an empty change.
                (Ok(Applied::Unchanged), _) if is_missing() => report.failed(label, QUEUE_LIMIT),
                (Ok(_), None) => report.imported += 1,
                (Ok(_), Some(problem)) => report.failed(label, problem),
                (Err(exception), _) => report.failed(label, exception.text),
            }
        }
    }

    fn import_user(&self, item: &Item) -> Result<Vec<Step>, AdminError> {
        let name = text(item, "name")?;
        // Old exports omit the algorithm, and hand-written files have names such as `SHA256`. The length of the hash then decides.
        let algorithm = item.get("hashing_algorithm").and_then(Value::as_str).and_then(HashAlgorithm::from_module_name);
        let password = match (item.get("password_hash"), item.get("password")) {
            (Some(Value::String(base64)), _) => {
                Password::Hash { base64, algorithm: algorithm.unwrap_or_else(|| HashAlgorithm::of_hash(base64)) }
            }
            (_, Some(Value::String(plain))) => Password::Plain(plain),
            _ => Password::None,
        };
        let tags = match item.get("tags") {
            // Before there were tags.
            None | Some(Value::Null) if boolean(item, "administrator", false) => vec![Tag::Administrator],
            None | Some(Value::Null) => Vec::new(),
            // A list since 3.9, words with commas before.
            Some(Value::Array(tags)) => tags.iter().filter_map(Value::as_str).map(Tag::from).collect(),
            Some(Value::String(tags)) => {
                tags.split(',').map(str::trim).filter(|tag| !tag.is_empty()).map(Tag::from).collect()
            }
            Some(_) => return Err(AdminError::Invalid("'tags' must be a list or a string".to_owned())),
        };
        let put = users::put_user(name, self.hash(password)?, tags)?;
        let mut steps = vec![change("", put)];
        if let Some(limits @ Value::Object(fields)) = item.get("limits")
            && !fields.is_empty()
        {
            metadata::UserLimits::from_value(limits).map_err(AdminError::Invalid)?;
            let limits = parameters::with_saturated_limits(limits);
            let (component, name, value) = (USER_LIMITS.into(), name.into(), limits.to_string().into());
            steps.push(change("", AdminOp::SetParameter { component, name, value }));
        }
        Ok(steps)
    }

    /// What a user brings along, by virtual host. Permissions that it has are left alone.
    fn import_own_permissions(&self, item: &Item) -> Result<Vec<Step>, AdminError> {
        let user = text(item, "name")?;
        let own = item.get("permissions").and_then(Value::as_object);
        let is_new = |vhost: &str| self.node.access().permissions(vhost, user).is_none();
        let mut steps = Vec::new();
        for (vhost, patterns) in own.into_iter().flatten().filter(|(vhost, _)| is_new(vhost)) {
            let mut item = patterns.as_object().cloned().unwrap_or_default();
            item.insert("user".to_owned(), user.into());
            item.insert("vhost".to_owned(), vhost.as_str().into());
            steps.extend(self.import_permissions(&item)?);
        }
        Ok(steps)
    }

    fn import_vhost(&self, item: &Item, defaults: VhostDefaults) -> Result<Vec<Step>, AdminError> {
        let name = text(item, "name")?;
        let metadata = item.get("metadata").and_then(Value::as_object);
        let field = |name: &str| metadata.and_then(|metadata| metadata.get(name)).or_else(|| item.get(name));
        let tags: Vec<&str> = match field("tags") {
            Some(Value::Array(tags)) => tags.iter().filter_map(Value::as_str).collect(),
            Some(Value::String(tags)) => tags.split(',').map(str::trim).filter(|tag| !tag.is_empty()).collect(),
            _ => Vec::new(),
        };
        // RabbitMQ accepts module names such as `rabbit_quorum_queue`, and validates the type only in the metadata.
        let is_validated = metadata.is_some_and(|metadata| metadata.contains_key("default_queue_type"));
        let queue_type = field("default_queue_type")
            .and_then(Value::as_str)
            .filter(|kind| !matches!(*kind, "" | "undefined"))
            .map(|kind| kind.strip_prefix("rabbit_").and_then(|kind| kind.strip_suffix("_queue")).unwrap_or(kind))
            .filter(|kind| is_validated || topology::QueueKind::from_name(kind.as_bytes()).is_some());
        let was_protected = self.vhost_info(name).is_ok_and(|info| info.protected);
        let info = VhostInfo {
            description: field("description").and_then(Value::as_str).unwrap_or_default().into(),
            tags: tags.into_iter().map(Into::into).collect(),
            default_queue_type: queue_type.map(Into::into),
            protected: field("protected_from_deletion").and_then(Value::as_bool).unwrap_or(was_protected),
        };
        vhosts::check(name, &info)?;
        let mut steps = vec![change(name, AdminOp::PutVhost(info))];
        if !self.has_vhost(name) {
            steps.extend(self.vhost_defaults(name)?.into_iter().filter(|it| defaults.includes(it)).map(Step::Change));
        }
        let limits: Item = match item.get("limits") {
            Some(Value::Object(limits)) => limits.clone(),
            // Earlier releases exported a list of names and values.
            Some(Value::Array(limits)) => limits
                .iter()
                .filter_map(|limit| Some((limit.get("name")?.as_str()?.to_owned(), limit.get("value")?.clone())))
                .collect(),
            _ => Item::new(),
        };
        if !limits.is_empty() {
            // RabbitMQ ignores this field, so it must not prevent the import of the virtual host.
            let op = parameters::set_parameter(&self.node, VHOST_LIMITS, "limits", &Value::Object(limits));
            steps.push(op.map_or_else(|error| Step::Skip(format!("limits: {error}")), |op| change(name, op)));
        }
        Ok(steps)
    }

    fn import_permissions(&self, item: &Item) -> Result<Vec<Step>, AdminError> {
        let (vhost, user) = (text(item, "vhost")?, text(item, "user")?);
        let [configure, write, read] = [text(item, "configure")?, text(item, "write")?, text(item, "read")?];
        users::try_on(user, |access| access.set_permissions(vhost, user, configure, write, read))?;
        self.check_permission_syntax(&[configure, write, read])?;
        let [configure, write, read] = [configure, write, read].map(Into::into);
        Ok(vec![change(vhost, AdminOp::SetPermissions { user: user.into(), configure, write, read })])
    }

    fn import_topic_permissions(&self, item: &Item) -> Result<Vec<Step>, AdminError> {
        let (vhost, user, exchange) = (text(item, "vhost")?, text(item, "user")?, text(item, "exchange")?);
        let set = |[write, read]: [&str; 2]| {
            let (user, exchange, write, read) = (user.into(), exchange.into(), write.into(), read.into());
            Change { vhost: vhost.into(), op: AdminOp::SetTopicPermissions { user, exchange, write, read }.into() }
        };
        let patterns = text(item, "write").and_then(|write| {
            let read = text(item, "read")?;
            users::try_on(user, |access| access.set_topic_permissions(vhost, user, exchange, write, read))?;
            self.check_topic_syntax(vhost, user, [write, read]).map(|()| [write, read])
        });
        let is_restricted =
            || self.node.access().select_topic_permissions(Some(user), Some(vhost)).any(|it| it.2 == exchange);
        match patterns {
            Ok(patterns) => Ok(vec![Step::Change(set(patterns))]),
            Err(error) if is_restricted() => Err(error),
            // Without a topic permission, the user could use every routing key.
            Err(error) => Ok(vec![Step::Substitute(
                set([Pattern::NOTHING; 2]),
                format!("{error}. The user is denied all topics of exchange '{exchange}' until you set valid patterns"),
            )]),
        }
    }

    fn import_parameter(&self, item: &Item) -> Result<Vec<Step>, AdminError> {
        let (vhost, component, name) = (text(item, "vhost")?, text(item, "component")?, text(item, "name")?);
        let mut value = item.get("value").cloned().unwrap_or_default();
        // RabbitMQ exports limits that were all cleared as an empty list.
        if component == VHOST_LIMITS && value.as_array().is_some_and(Vec::is_empty) {
            value = Value::Object(Item::new());
        }
        // Releases that had no such ends passed over all of these shovels: documents that they took are still taken.
        if component == SHOVEL
            && ["src-protocol", "dest-protocol"].iter().any(|end| value[end] == "amqp10")
            && let Err(reason) = check_shovel(name, &value)
        {
            return Ok(vec![Step::Skip(reason)]);
        }
        if component == OPERATOR_POLICY
            && let Some(definition) = value.get_mut("definition")
        {
            name_fields(definition);
        }
        Ok(vec![change(vhost, parameters::set_parameter(&self.node, component, name, &value)?)])
    }

    fn import_global_parameter(&self, item: &Item) -> Result<Vec<Step>, AdminError> {
        let value = item.get("value").unwrap_or(&Value::Null);
        Ok(vec![change("", parameters::set_global_parameter(text(item, "name")?, value)?)])
    }

    fn import_policy(&self, item: &Item) -> Result<Vec<Step>, AdminError> {
        let (vhost, name) = (text(item, "vhost")?, text(item, "name")?);
        let policy: Item = ["pattern", "apply-to", "definition", "priority"]
            .into_iter()
            .filter_map(|key| Some((key.to_owned(), item.get(key)?.clone())))
            .collect();
        Ok(vec![change(vhost, parameters::set_parameter(&self.node, POLICY, name, &Value::Object(policy))?)])
    }

    fn import_queue(&self, item: &Item) -> Result<Vec<Step>, AdminError> {
        self.queue_steps(item, None)
    }

    /// A queue without `x-queue-type` gets the first of these types that accepts its properties: the one in its `type` field, the
    /// default type, and classic. It takes the place of `previous`, if that is set.
    fn queue_steps(&self, item: &Item, previous: Option<QueueId>) -> Result<Vec<Step>, AdminError> {
        let info = self.vhost_info(text(item, "vhost")?)?;
        let default = info.default_queue_type.as_deref().unwrap_or(self.default_queue_type());
        let (preferred, fallback) = match item.get("type").and_then(Value::as_str) {
            None => (default, "classic"),
            Some("classic") => ("classic", default),
            Some(other) => (other, other),
        };
        let steps = |kind| self.import_queue_as(item, kind, previous);
        steps(preferred).or_else(|error| steps(fallback).or(Err(error)))
    }

    fn import_queue_as(&self, item: &Item, kind: &str, previous: Option<QueueId>) -> Result<Vec<Step>, AdminError> {
        let name = strip_crlf(text(item, "name")?);
        let vhost_name = text(item, "vhost")?;
        let vhost = self.node.vhost(vhost_name).ok_or_else(|| AdminError::NoSuchVhost(vhost_name.to_owned()))?;
        let mut arguments = arguments(item)?;
        topology::remove_unset_queue_type(&mut arguments);
        let type_value = |kind: &str| amqp::AMQPValue::LongString(kind.into());
        if kind != "classic" && !arguments.contains_key("x-queue-type") {
            arguments.insert("x-queue-type".into(), type_value(kind));
        }
        let is_classic = arguments.inner().get("x-queue-type").is_none_or(|kind| *kind == type_value("classic"));
        if is_classic && boolean(item, "implicit_type", false) {
            topology::make_type_implicit(&mut arguments);
        }
        let request = QueueDeclare {
            name: &name,
            // Names that the server made up are reserved for it, and are in documents all the same.
            server_named: name.starts_with("amq."),
            passive: false,
            durable: boolean(item, "durable", true),
            exclusive: false,
            auto_delete: boolean(item, "auto_delete", false),
            arguments: &arguments,
            connection: NOBODY,
        };
        let topology = vhost.read();
        if previous.is_none() && topology.find_queue(&name).is_some() {
            return Ok(vec![Step::Done]);
        }
        topology.check_queue_properties(&request)?;
        drop(topology);
        self.node.shards().check_queue_support(&name, &arguments)?;
        let planned = self.planned_shard(vhost_name, &name, false).filter(|_| request.durable);
        let declare = DeclareQueue {
            id: QueueId(0),
            shard: planned.unwrap_or_else(|| self.node.shard_for_new_queue(&vhost.read(), &request)),
            name: name.as_ref().into(),
            auto_delete: request.auto_delete,
            arguments: arguments.clone(),
        };
        let op = match (request.durable, previous) {
            (true, None) => Op::DeclareQueue(declare),
            (true, Some(previous)) => Op::RecreateQueue { previous, declare },
            (false, _) => {
                ClusterOp::DeclareQueue { declare, home: self.node.owner_for_new_queue(), owner: None }.into()
            }
        };
        let ops = std::iter::once(op).chain(self.queue_state_changes(item, &request)?.into_iter().map(Op::from));
        Ok(ops.map(|op| Step::Change(Change { vhost: vhost_name.into(), op })).collect())
    }

    /// Checks that a queue could be imported if its name were free.
    pub(crate) fn check_queue_definition(&self, item: &Value) -> Result<(), AdminError> {
        self.queue_steps(&item.as_object().cloned().unwrap_or_default(), Some(QueueId(0))).map(drop)
    }

    /// The changes that put a durable queue of a document in the place of `previous`, whose pause it takes over.
    pub(crate) fn queue_recreation(&self, item: &Value, previous: QueueId) -> Result<Vec<Change>, AdminError> {
        let mut item = item.as_object().cloned().unwrap_or_default();
        item.remove(backup::definitions::PAUSED);
        let steps = self.queue_steps(&item, Some(previous))?.into_iter();
        Ok(steps.filter_map(|step| if let Step::Change(change) = step { Some(change) } else { None }).collect())
    }

    fn import_exchange(&self, item: &Item) -> Result<Vec<Step>, AdminError> {
        let name = strip_crlf(text(item, "name")?);
        let vhost_name = text(item, "vhost")?;
        if name.is_empty() || name.starts_with("amq.") {
            return Ok(vec![Step::Done]);
        }
        let vhost = self.node.vhost(vhost_name).ok_or_else(|| AdminError::NoSuchVhost(vhost_name.to_owned()))?;
        let mut arguments = arguments(item)?;
        for name in ["alternate-exchange", "x-alternate-exchange"] {
            topology::remove_invalid_alternate(&mut arguments, name);
        }
        arguments.insert(DECLARED_BY.into(), amqp::AMQPValue::LongString(self.link.user().into()));
        let is_supported = self.node.peers().all_support(inboxes::FeatureLevel::LARGE_CLUSTERS);
        topology::select_hashing(text(item, "type")?, &mut arguments, is_supported);
        let declare = ExchangeDeclare {
            name: &name,
            kind: text(item, "type")?,
            passive: false,
            durable: boolean(item, "durable", true),
            auto_delete: boolean(item, "auto_delete", false),
            internal: boolean(item, "internal", false),
            arguments: &arguments,
        };
        let topology = vhost.read();
        if topology.find_exchange(&name).is_some() {
            return Ok(vec![Step::Done]);
        }
        let presence = topology.check_declare_exchange(&declare)?;
        debug_assert_eq!(presence, Presence::Missing);
        let kind = ExchangeKind::from_name(declare.kind).expect("an unknown type is refused");
        let mut steps = Vec::new();
        if kind == ExchangeKind::Delayed && topology.delays_of(&name).is_none() {
            // Without its internal queues, a delayed exchange would route messages immediately.
            let locate = || self.node.membership().shard_for_new_queue(self.node.default_leader_locator());
            let shard = self.planned_shard(vhost_name, &name, true).unwrap_or_else(locate);
            let op = Op::DeclareDelays { id: QueueId(0), shard, exchange: name.as_ref().into() };
            steps.push(Step::Change(Change { vhost: vhost_name.into(), op }));
        }
        let (name, auto_delete, internal) = (name.as_ref().into(), declare.auto_delete, declare.internal);
        let op = match declare.durable {
            true => Op::DeclareExchange { name, kind, auto_delete, internal, arguments: arguments.clone() },
            false => {
                ClusterOp::DeclareExchange { name, kind, auto_delete, internal, arguments: arguments.clone() }.into()
            }
        };
        steps.push(Step::Change(Change { vhost: vhost_name.into(), op }));
        Ok(steps)
    }

    fn import_mqtt_session(&self, item: &Item) -> Result<Vec<Step>, AdminError> {
        Ok(vec![self.mqtt_session_change(item)?.map_or(Step::Done, Step::Change)])
    }

    /// `declared` has the queues and exchanges that the import is about to declare.
    fn import_binding(&self, item: &Item, declared: &BTreeSet<Resource>) -> Result<Vec<Step>, AdminError> {
        let (source, destination) = (strip_crlf(text(item, "source")?), strip_crlf(text(item, "destination")?));
        let has_key = item.get("routing_key").is_some_and(|key| !key.is_null());
        let (vhost_name, key) = (text(item, "vhost")?, if has_key { text(item, "routing_key")? } else { "" });
        let arguments = arguments(item)?;
        if source.is_empty() {
            return Ok(vec![Step::Done]);
        }
        let vhost = self.node.vhost(vhost_name).ok_or_else(|| AdminError::NoSuchVhost(vhost_name.to_owned()))?;
        let to_queue = text(item, "destination_type")? == "queue";
        let is_new = |name: &str, is_queue: bool| declared.contains(&Resource::new(vhost_name, name, is_queue));
        let topology = vhost.read();
        let mut exchanges = std::iter::once(&source).chain((!to_queue).then_some(&destination));
        if let Some(missing) = exchanges.find(|name| topology.find_exchange(name).is_none() && !is_new(name, false)) {
            // RabbitMQ exports the bindings of internal exchanges without those exchanges, and skips them on import.
            return Ok(vec![Step::Skip(format!("exchange {missing} does not exist"))]);
        }
        if is_new(&source, false) || is_new(&destination, to_queue) {
            // The state machine checks the binding, except for the ownership of an exclusive queue.
            if let Some(record) = topology.find_queue(&destination).filter(|_| to_queue) {
                topology.refuse_locked(record, NOBODY, amqp::MethodId::QUEUE_BIND)?;
            }
        } else {
            let place = if to_queue {
                topology.check_bind_queue(&destination, &source, key, &arguments, NOBODY)?
            } else {
                topology.check_bind_exchange(&destination, &source, key, &arguments)?
            };
            if place.presence == Presence::There {
                return Ok(vec![Step::Done]);
            }
        }
        drop(topology);
        let binding = Binding {
            destination: destination.as_ref().into(),
            source: source.as_ref().into(),
            routing_key: key.into(),
            arguments,
        };
        let op = if to_queue { Op::BindQueue(binding) } else { Op::BindExchange(binding) };
        Ok(vec![Step::Change(Change { vhost: vhost_name.into(), op })])
    }
}

/// The items of a section, which can be absent.
fn section_of<'a>(document: &'a Item, name: &str) -> Result<&'a [Value], AdminError> {
    match document.get(name) {
        None | Some(Value::Null) => Ok(&[]),
        Some(Value::Array(items)) => Ok(items),
        Some(_) => Err(not_definitions(format_args!("'{name}' is not a list"))),
    }
}

/// The virtual host and the name of the queue that a change declares.
fn declared_queue(change: &Change) -> Option<(Box<str>, Box<str>)> {
    change.op.declared_queue().map(|name| (change.vhost.clone(), name.into()))
}

fn change(vhost: &str, op: AdminOp) -> Step {
    Step::Change(Change { vhost: vhost.into(), op: op.into() })
}

/// A field that is a text and fits what names and keys travel in, or a regular expression.
fn text<'a>(item: &'a Item, field: &str) -> Result<&'a str, AdminError> {
    let is_name = !matches!(field, "configure" | "write" | "read");
    match item.get(field) {
        Some(Value::String(text)) if is_name && text.len() > amqp::MAX_NAME_BYTES => {
            Err(AdminError::Invalid(format!("'{field}' is longer than 255 bytes")))
        }
        Some(Value::String(text)) => Ok(text),
        _ => Err(AdminError::Invalid(format!("'{field}' must be a string"))),
    }
}

/// Makes a list of pairs an object: `[["expires", 1000]]`. RabbitMQ 4.0 to 4.2 export operator policies so, and do not take them back.
fn name_fields(definition: &mut Value) {
    let Some(pairs) = definition.as_array() else { return };
    let pair = |pair: &Value| match pair.as_array()?.as_slice() {
        [Value::String(name), value] => Some((name.clone(), value.clone())),
        _ => None,
    };
    if let Some(fields) = pairs.iter().map(pair).collect::<Option<Item>>() {
        *definition = Value::Object(fields);
    }
}

/// Applies [`name_fields`] to all operator policies, so that they can be parsed for ordering.
fn name_operator_policy_fields(document: &mut Item) {
    let parameters = document.get_mut("parameters").and_then(Value::as_array_mut).into_iter().flatten();
    let policies = parameters.filter(|item| item["component"] == OPERATOR_POLICY);
    policies.filter_map(|item| item.pointer_mut("/value/definition")).for_each(name_fields);
}

fn boolean(item: &Item, field: &str, default: bool) -> bool {
    item.get(field).and_then(Value::as_bool).unwrap_or(default)
}

/// The arguments of a queue, an exchange or a binding in a document.
pub(crate) fn arguments(item: &Item) -> Result<FieldTable, AdminError> {
    if let Some(exact) = super::extensions::encoded_arguments(item) {
        return exact;
    }
    match item.get("arguments") {
        None | Some(Value::Null) => Ok(FieldTable::default()),
        Some(Value::Object(arguments)) => values::bounded_table(arguments)
            .map(FieldTable::from)
            .map_err(|error| AdminError::Invalid(format!("'arguments': {error}"))),
        // An empty list is what some tools write for no arguments.
        Some(Value::Array(arguments)) if arguments.is_empty() => Ok(FieldTable::default()),
        Some(_) => Err(AdminError::Invalid("'arguments' must be an object".to_owned())),
    }
}

/// How an item is named in the report.
fn label(section: &str, item: &Value) -> String {
    let field = |name: &str| item.get(name).and_then(Value::as_str);
    let name = field("name").or_else(|| field("user")).or_else(|| field("destination")).unwrap_or("?");
    match field("vhost") {
        Some(vhost) => format!("{section} '{name}' in vhost '{vhost}'"),
        None => format!("{section} '{name}'"),
    }
}
