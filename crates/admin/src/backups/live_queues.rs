//! Decides which existing queues are live, and which links, bindings and limits of a backup would act on them.
//!
//! A definition that the cluster lacks may have been removed on purpose, so a restore does not let it act on a live queue. The backup
//! of another cluster is the latest known state of that cluster. It is therefore restricted only where it could remove messages.

use std::collections::{BTreeMap, BTreeSet};

use backup::definitions::items;
use backup::protocol::{IfExists, Report, RestorePlan};
use inboxes::FeatureLevel;
use metadata::VHOST_LIMITS;
use queue::{Overflow, QueueId, QueueLimits};
use serde_json::Value;
use shovel::{SHOVEL, STOPPED, UPSTREAM, Uri, local_ends};
use text_input::percent;
use topology::policy::POLICY;
use topology::{DestinationKind, ExchangeKind, QueueRecord, Topology, values};

use super::plan::backup_id;
use super::record::Incomplete;
use crate::Admin;

/// The existing queues that applications can be using. These are all queues except the idle ones that the restore fills.
pub(super) struct LiveQueues {
    /// This cluster made the backup, so its current definitions are newer than those of the backup.
    pub(super) is_own_backup: bool,
    /// An interrupted restore can have created some of the existing queues.
    is_repeated: bool,
    idle: BTreeSet<QueueId>,
}

impl LiveQueues {
    /// Records a queue that the restore fills, and that has no consumers and only restored messages. With the cluster's own backup,
    /// it stays live, because its clients can be polling or reconnecting.
    pub(super) fn note_idle(&mut self, queue: QueueId) {
        self.idle.extend((self.is_repeated || !self.is_own_backup).then_some(queue));
    }

    pub(super) fn contains(&self, queue: QueueId) -> bool {
        !self.idle.contains(&queue)
    }

    /// Whether this cluster made the backup, and the virtual host has a live queue.
    fn supersedes_backup(&self, vhost: &Topology) -> bool {
        self.is_own_backup && vhost.queues().any(|queue| self.contains(queue.id))
    }
}

fn text<'a>(item: &'a Value, field: &str) -> &'a str {
    item[field].as_str().unwrap_or_default()
}

pub(super) fn has_length_limit(limits: &QueueLimits) -> bool {
    limits.max_length.or(limits.max_length_bytes).is_some()
}

fn has_drop_head_limit(limits: &QueueLimits) -> bool {
    limits.overflow == Overflow::DropHead && has_length_limit(limits)
}

/// How a missing binding would change the routes of an existing exchange.
#[derive(Clone, Copy)]
pub(super) struct RouteChange {
    /// It takes messages from the alternate exchange or from the other bindings.
    diverts: bool,
    /// It can match the same messages as an existing binding of its exchange, or of an exchange that routes to that one.
    overlaps: bool,
}

impl RouteChange {
    /// The bindings that are missing from an existing exchange, each with its effect.
    pub(super) fn of_missing<'a>(
        current: &Topology,
        bindings: impl Iterator<Item = &'a Value>,
    ) -> Vec<(&'a Value, Self)> {
        use ExchangeKind::{ConsistentHash, Direct, LocalRandom, ModulusHash, Random};
        let mut existing = BTreeMap::<_, BTreeSet<_>>::new();
        for it in current.bindings() {
            let is_to_queue = it.destination_kind == DestinationKind::Queue;
            let rest = (is_to_queue, it.destination.to_owned(), values::object(it.arguments).to_string());
            existing.entry((it.source.to_owned(), it.routing_key.to_owned())).or_default().insert(rest);
        }
        let change = |binding: &'a Value| {
            let [source, key, destination] =
                ["source", "routing_key", "destination"].map(|it| text(binding, it).to_owned());
            let exchange = current.find_exchange(&source)?;
            let with_key = existing.get(&(source, key));
            let rest = (binding["destination_type"] == "queue", destination, binding["arguments"].to_string());
            if with_key.is_some_and(|all| all.contains(&rest)) {
                return None;
            }
            let overlaps = match exchange.routes_as {
                Direct => with_key.is_some(),
                _ => current.bindings_from(&exchange.name).next().is_some(),
            };
            let selects_one = matches!(exchange.routes_as, ConsistentHash | ModulusHash | Random | LocalRandom);
            let diverts = exchange.alternate.is_some() || (selects_one && overlaps);
            let is_destination = current.bindings_to(DestinationKind::Exchange, &exchange.name).next().is_some();
            Some((binding, Self { diverts, overlaps: overlaps || is_destination }))
        };
        bindings.filter_map(change).collect()
    }

    /// Describes what the binding can do to live messages if it leads to a queue without consumers. `queue` is `None` for an exchange.
    /// `is_live` means that the queue is live and is not replaced.
    pub(super) fn harm(self, queue: Option<&QueueLimits>, is_live: bool) -> Option<&'static str> {
        // A dead letter exchange is no protection, because it can be missing or have no route.
        let drops =
            |limits: &QueueLimits| limits.message_ttl_ms.or(limits.expires_ms).is_some() || has_drop_head_limit(limits);
        let rejects = |limits: &QueueLimits| has_length_limit(limits) && limits.overflow != Overflow::DropHead;
        if self.diverts && queue.is_none_or(drops) {
            Some("would divert live messages to a destination that can drop them")
        } else if is_live && queue.is_some_and(has_drop_head_limit) {
            Some("could push live messages out of a queue at its length limit")
        } else {
            ((self.diverts || self.overlaps) && queue.is_some_and(rejects))
                .then_some("could make a full queue reject live publishes")
        }
    }
}

/// The valid URIs in a value that is one URI or a list.
fn uris(value: &Value, default_vhost: &str) -> Vec<Uri> {
    let texts = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice).iter().filter_map(Value::as_str);
    texts.filter_map(|text| Uri::parse(text, default_vhost).ok()).collect()
}

fn local_vhosts(value: &Value, default_vhost: &str) -> Vec<String> {
    uris(value, default_vhost).into_iter().filter(|uri| uri.remote.is_none()).map(|uri| uri.vhost).collect()
}

/// The virtual host that a source URI selects. An AMQP 1.0 URI can name it in `hostname`, which overrides the path.
fn source_vhost(uri: &Uri) -> String {
    let named = uri.hostname.as_deref().and_then(|hostname| hostname.strip_prefix("vhost:"));
    named.unwrap_or(uri.vhost.as_str()).to_owned()
}

impl Admin {
    /// Treats every queue as live. The plan then notes the idle ones.
    pub(super) fn live_queues(&self, plan: &RestorePlan, incomplete: &Incomplete) -> LiveQueues {
        let backup = backup_id(plan);
        LiveQueues {
            is_own_backup: self.is_own_cluster_id(&plan.manifest.cluster_id),
            is_repeated: incomplete.values().any(|progress| Some(&progress.backup) == backup.as_ref())
                || self.nodes_with_pending_definitions().next().is_some(),
            idle: BTreeSet::new(),
        }
    }

    /// Stops the links of a reconciled document that would act on live queues, and omits such limits. Returns the stopped links of
    /// existing virtual hosts, which it removes from the document. The caller stores them before any other change, because a repeated
    /// restore cannot tell which queues were live.
    pub(super) fn protect_from_parameters(
        &self,
        plan: &RestorePlan,
        document: &mut Value,
        live: &LiveQueues,
        report: &mut Report,
    ) -> Vec<Value> {
        let mut stopped = Vec::new();
        let Some(Value::Array(parameters)) = document.get_mut("parameters") else { return stopped };
        let can_stop = self.node.peers().all_support(FeatureLevel::RELAXED_VALIDATION);
        parameters.retain_mut(|item| {
            let [name, vhost] = ["name", "vhost"].map(|field| text(item, field).escape_debug().to_string());
            if item["component"] == VHOST_LIMITS {
                let is_omitted = plan.if_exists != IfExists::Replace && self.is_superseded(text(item, "vhost"), live);
                if is_omitted {
                    let limits = &item["value"];
                    let text =
                        format!("the limits of vhost '{vhost}', which could block its clients (they are {limits})");
                    report.omit(plan.if_exists, text);
                }
                return !is_omitted;
            }
            let Some(risk) = self.link_risk(plan, item, live) else { return true };
            let (link, command) = if item["component"] == SHOVEL {
                (format!("shovel '{name}' in vhost '{vhost}'"), "restart_shovel")
            } else {
                (format!("federation upstream '{name}' in vhost '{vhost}'"), "restart_federation_link")
            };
            if !can_stop {
                report.omit(plan.if_exists, format!("{link}, because {risk}"));
                return false;
            }
            report.notes.push(format!("warning: {link} is restored stopped, because {risk}; {command} starts it"));
            item["value"][STOPPED] = true.into();
            let has_vhost = self.has_vhost(text(item, "vhost"));
            stopped.extend(has_vhost.then(|| item.clone()));
            !has_vhost
        });
        stopped
    }

    fn is_superseded(&self, vhost: &str, live: &LiveQueues) -> bool {
        self.node.vhost(vhost).is_some_and(|vhost| live.supersedes_backup(&vhost.read()))
    }

    /// Why a parameter must not start its link. `None` if it may, or if it starts none.
    fn link_risk(&self, plan: &RestorePlan, item: &Value, live: &LiveQueues) -> Option<String> {
        let [vhost, component, name] = ["vhost", "component", "name"].map(|field| text(item, field));
        let value = &item["value"];
        let is_link = component == SHOVEL || (component == UPSTREAM && self.has_federation_policy(plan, vhost));
        if !is_link || !value.is_object() || value[STOPPED] == true {
            return None;
        }
        let is_stopped =
            || self.node.directory().parameters().get(vhost, component, name).map(|it| it[STOPPED] == true);
        if live.is_repeated && is_stopped() == Some(true) {
            return Some("it was stopped when the previous restore was interrupted".into());
        }
        let ends = local_ends(vhost, value);
        if self.is_superseded(vhost, live) || ends.iter().any(|(end, _)| self.is_superseded(end, live)) {
            return Some("it has been deleted or stopped since the backup, and a vhost that it uses has queues".into());
        }
        let find = |vhosts: Vec<String>, name: Option<&str>, is_affected: &dyn Fn(&QueueRecord) -> bool| {
            vhosts.iter().find_map(|vhost| {
                let found = self.node.vhost(vhost)?;
                let topology = found.read();
                let is_match = |queue: &QueueRecord| live.contains(queue.id) && is_affected(queue);
                let queue = match name {
                    Some(name) => topology.find_queue(name).filter(|queue| is_match(queue)),
                    None => topology.queues().find(|queue| is_match(queue)),
                }?;
                Some(format!("the live queue '{}' in vhost '{}'", queue.name.escape_debug(), vhost.escape_debug()))
            })
        };
        let takes = |queue| format!("it could take messages from {queue}");
        if component == UPSTREAM {
            return find(local_vhosts(&value["uri"], vhost), value["queue"].as_str(), &|_| true).map(takes);
        }
        let (destinations, destination) = (local_vhosts(&value["dest-uri"], "/"), value["dest-queue"].as_str());
        let address = value["src-address"].as_str().and_then(|it| it.rsplit('/').next()).map(percent::decode_lossy);
        let source = value["src-queue"].as_str().or(address.as_deref());
        // A host name can refer to this cluster, except in a shovel that would then lead from a queue to itself.
        let sources = uris(&value["src-uri"], "/").into_iter().map(|uri| source_vhost(&uri));
        let sources = sources.filter(|vhost| source != destination || !destinations.contains(vhost)).collect();
        source.and_then(|name| find(sources, Some(name), &|_| true)).map(takes).or_else(|| {
            let queue = find(destinations, destination, &|queue| has_drop_head_limit(&queue.settings.limits))?;
            Some(format!("it could push messages out of {queue}"))
        })
    }

    /// Whether the upstreams of a virtual host can have links after the restore.
    fn has_federation_policy(&self, plan: &RestorePlan, vhost: &str) -> bool {
        let federates = |policy: &Value| {
            policy["definition"].as_object().is_some_and(|keys| keys.keys().any(|key| key.starts_with("federation-")))
        };
        let parameters = self.node.directory().parameters();
        let mut current = parameters.select(Some(vhost), Some(POLICY), None);
        current.any(|(.., policy)| federates(policy))
            || items(&plan.manifest.definitions, "policies").iter().any(|it| it["vhost"] == vhost && federates(it))
    }
}
