//! Chooses the shovels ([`shovel`]) that run on this node, and gives them local connections.
//!
//! Each node computes the placement from the nodes that it is connected to. Two nodes that cannot reach each other can therefore run the
//! same shovel, which duplicates or reorders messages. If they deferred to each other instead, a `src-exchange` could lose messages.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use amqp::{FieldTable, Properties};
use auth_backends::Attempt;
use connection::{BLOCK_BYTES, LocalConnection, SpooledOutput};
use node::Node;
use node::placement::PublishedSettings;
use replication::FeatureLevel;
use serde_json::Value;
use shovel::{
    Assigned, Binding, Connecting, Error, Host, Job, Link, LinkKind, LocalStream, Network, RemoteStatus, SHOVEL,
    Shovels, Spool, UPSTREAM, UPSTREAM_SET, Uri, client_properties, upstreams,
};
use topology::auth::{Access, User};
use topology::policy::Applied;
use topology::{BindingView, MessageHeaders, QueueKind, RouteSet};

use crate::administration::Administration;
use crate::request::Request;
use crate::shovels::OUTDATED;
use crate::{Admin, AdminError};

/// Until a shovel that has done its work is tried to be deleted again.
const DELETE_AGAIN: Duration = Duration::from_secs(1);
/// How long a node that has just started waits for its links to running members. The link to one of them can be broken.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);
const LINK_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Sorts after the `timestamp` of every shovel.
const LATEST_TIMESTAMP: &str = "9999-12-31 23:59:59";
/// The reply code for a virtual host or a login that is refused.
const NOT_ALLOWED: u16 = 530;

/// The node, as shovels see it.
struct ShovelHost(Weak<Administration>);

impl Administration {
    /// Runs this node's shovels from now on.
    pub fn start_shovels(self: &Arc<Self>) {
        if !self.node.settings().runs_shovels {
            tracing::warn!(
                "shovel.operating_mode is not standard: the shovels that are assigned to this node do not run on any node"
            );
        }
        let shovels = Arc::new(Shovels::new(Arc::new(ShovelHost(Arc::downgrade(self)))));
        if self.shovels.set(Arc::clone(&shovels)).is_ok() {
            let node = Arc::downgrade(&self.node);
            tokio::spawn(async move {
                let _ = tokio::time::timeout(LINK_TIMEOUT, await_links(node)).await;
                shovels.keep().await;
            });
        }
    }

    /// Stops them, before the node does.
    pub async fn stop_shovels(&self) {
        if let Some(shovels) = self.shovels.get() {
            shovels.stop().await;
        }
    }

    /// Tells by virtual host and name whether a shovel runs on this node. The virtual host of a static shovel is empty.
    fn placement(&self) -> impl Fn(&str, &str) -> bool {
        let me = self.node.peers().me();
        let mut nodes = self.node.membership().nodes();
        let knows_standbys = all_know_standbys(&self.node);
        nodes.retain(|node| node.is_running && !node.is_standby && !(node.wants_standby && knows_standbys));
        let is_minority = is_minority(&self.node);
        let frozen = self.node.peers().frozen_nodes();
        let published = PublishedSettings::read(self.node.directory(), self.node.peers());
        move |vhost, name| {
            let able =
                nodes.iter().filter(|node| !(vhost.is_empty() && published.lacks_static_shovel(node.member, name)));
            // A node in maintenance or with a frozen disk is chosen only if there is no other.
            let chosen = able.max_by_key(|node| {
                (!frozen.contains(&node.member), !node.is_draining, weight(vhost, name, &node.name))
            });
            !is_minority && chosen.is_some_and(|node| node.member == me)
        }
    }

    /// The links to upstreams that policies want.
    fn federation_links(&self, is_here: impl Fn(&str, &str) -> bool) -> Vec<Assigned> {
        let mut by_vhost: BTreeMap<String, Vec<(String, String, Value)>> = BTreeMap::new();
        for component in [UPSTREAM, UPSTREAM_SET] {
            for (vhost, name, value) in self.node.directory().parameters().of_component(component) {
                let parameter = (component.to_owned(), name.to_owned(), value.clone());
                by_vhost.entry(vhost.to_owned()).or_default().push(parameter);
            }
        }
        let mut all = Vec::new();
        for (vhost, parameters) in by_vhost {
            let Some(topology) = self.node.vhost(&vhost) else { continue };
            let topology = topology.read();
            let mut add = |policies: &Applied, link: Link, is_here: bool| {
                for (upstream, value) in upstreams(&policies.definition(), &parameters) {
                    let link = Box::new(Link { upstream, value, ..link.clone() });
                    all.push(Assigned {
                        vhost: Some(vhost.clone()),
                        name: link.name.clone(),
                        job: Job::Link(link),
                        is_here,
                    });
                }
            };
            for exchange in topology.exchanges() {
                if let Some(policy) = federating(&exchange.policies, &exchange.arguments)
                    .filter(|_| !exchange.name.is_empty() && !exchange.internal)
                {
                    let link = Link {
                        exchange_type: exchange.kind.name().to_owned(),
                        is_durable: exchange.durable,
                        is_auto_delete: exchange.auto_delete,
                        ..new_link(LinkKind::Exchange, &vhost, &exchange.name, policy, &exchange.arguments)
                    };
                    add(&exchange.policies, link, is_here(&vhost, &exchange.name));
                }
            }
            for queue in topology.queues() {
                let is_possible = queue.exclusive_owner.is_none() && queue.kind != QueueKind::Stream;
                if let Some(policy) = federating(&queue.policies, &queue.arguments).filter(|_| is_possible) {
                    let link = Link {
                        is_durable: queue.durable,
                        is_auto_delete: queue.auto_delete,
                        ..new_link(LinkKind::Queue, &vhost, &queue.name, policy, &queue.arguments)
                    };
                    // Where the queue is it is known at once what it wants.
                    let is_led_here =
                        !queue.location.is_remote() && self.node.shards().has_queues_of(self.node.shards().slot(queue));
                    add(&queue.policies, link, is_led_here);
                }
            }
        }
        all
    }
}

/// Returns when this node is connected to each member that its peers reach. It is ready with a majority, and would take the other members
/// for stopped and start second instances of their shovels.
async fn await_links(node: Weak<Node>) {
    let lacks_link = |node: Arc<Node>| {
        let nodes = node.membership().nodes();
        nodes.iter().any(|it| !it.is_running && !it.is_standby && node.peers().is_reached_by_peer(it.member))
    };
    while node.upgrade().is_some_and(lacks_link) {
        tokio::time::sleep(LINK_POLL_INTERVAL).await;
    }
}

/// The nodes of the majority run the shovels. Only voters count, so a majority can be half of the members or fewer.
fn is_minority(node: &Node) -> bool {
    !node.membership().has_quorum(durable::METADATA) || !node.directory().knows_metadata()
}

/// Whether no member runs a release without standbys. Such a release assigns shovels to a member with `cluster.standby` too.
fn all_know_standbys(node: &Node) -> bool {
    !node.peers().has_member_known_below(FeatureLevel::PARTIAL_REPLICATION)
}

/// The name of the policy, if it is one of federation and what it counts for is not there for a link itself.
fn federating<'a>(policies: &'a Applied, arguments: &FieldTable) -> Option<&'a str> {
    if arguments.inner().contains_key("x-internal-purpose") {
        return None;
    }
    let policy = policies.policy.as_ref()?;
    policy.definition().keys().any(|key| key.starts_with("federation-upstream")).then(|| policy.name())
}

/// A link to no upstream yet.
fn new_link(kind: LinkKind, vhost: &str, name: &str, policy: &str, arguments: &FieldTable) -> Link {
    Link {
        kind,
        vhost: vhost.to_owned(),
        name: name.to_owned(),
        policy: policy.to_owned(),
        upstream: String::new(),
        value: Value::Null,
        exchange_type: String::new(),
        is_durable: false,
        is_auto_delete: false,
        arguments: arguments.clone(),
    }
}

/// How much a node is the one for a shovel. When a node goes, only its shovels move.
fn weight(vhost: &str, name: &str, node: &str) -> u64 {
    let sum = crc32c::crc32c([vhost, name, node].join("\0").as_bytes());
    // A checksum alone keeps differences between names in the same place for all shovels.
    let mixed = (u64::from(sum) | 1 << 32).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed ^ mixed >> 29).wrapping_mul(0xBF58_476D_1CE4_E5B9) >> 16
}

/// A shovel's definition with the defaults of the node.
fn with_defaults(definition: &Value, settings: &node::Settings) -> Value {
    let mut definition = definition.clone();
    if let Some(fields) = definition.as_object_mut().filter(|_| settings.shovels_predeclared) {
        for key in ["src-predeclared", "dest-predeclared"] {
            fields.entry(key).or_insert(true.into());
        }
    }
    definition
}

fn refused(text: String) -> Error {
    Error::Refused { code: NOT_ALLOWED, text }
}

impl Network for ShovelHost {
    fn connect<'a>(&'a self, uri: &'a Uri, name: &'a str) -> Connecting<'a> {
        Box::pin(async move {
            let node = self.0.upgrade().map(|shared| Arc::clone(&shared.node));
            let node = node.filter(|node| !(node.is_in_maintenance() || node.is_standby() && all_know_standbys(node)));
            let node = node.ok_or_else(|| refused("this node is not accepting client connections".to_owned()))?;
            let vhost = node.vhost(&uri.vhost).filter(|vhost| !vhost.is_ended());
            let vhost = vhost.ok_or_else(|| refused(format!("vhost {} not found", uri.vhost)))?;
            let (loopback, mut account) = (IpAddr::V4(Ipv4Addr::LOCALHOST), None);
            let user = match &uri.user {
                None => User::of_node(),
                Some(user) => {
                    if !node.catch_up(node::ANSWER_PATIENCE).await {
                        return Err(refused("cannot authenticate: this node's users may be outdated".to_owned()));
                    }
                    account = node.access().user(user).cloned();
                    let password = uri.password.as_ref().map(|password| password.as_bytes().to_vec());
                    let attempt =
                        Attempt { user: user.clone(), password, is_over_http: false, client_id: None, vhost: None };
                    session::log_in(&node, &attempt, loopback).await.map_err(|error| refused(error.to_string()))?
                }
            };
            let allowed = session::authorize(&node, &user, vhost.name(), Access::Vhost(loopback)).await;
            allowed.map_err(|refusal| refused(refusal.text().to_owned()))?;
            let stream = LocalConnection::open(&node, user, Arc::clone(&vhost), name, client_properties(name));
            // A deletion or a metadata snapshot closes only the connections that were already open.
            if vhost.is_ended() || account.is_some_and(|account| !node.access().still_has(&account)) {
                return Err(refused("the user or the virtual host has changed during the login".to_owned()));
            }
            Ok(LocalStream { stream: Box::new(stream), frame_max: node.settings().frame_max })
        })
    }

    fn tls_defaults(&self) -> shovel::TlsDefaults {
        self.0.upgrade().map(|shared| shared.node.settings().link_tls.clone()).unwrap_or_default()
    }

    fn cluster_name(&self) -> String {
        self.0.upgrade().map(|shared| shared.node.cluster_name()).unwrap_or_default()
    }

    fn spool(&self) -> Option<Box<dyn Spool>> {
        Some(Box::new(ShovelSpool { node: Arc::clone(&self.0.upgrade()?.node), file: None }))
    }
}

/// The temporary file of a shovel's buffer. It shares the disk space for the output of clients.
struct ShovelSpool {
    node: Arc<Node>,
    /// Exists while it has unread blocks.
    file: Option<Box<SpooledOutput>>,
}

impl Spool for ShovelSpool {
    fn append_during_alarm(&mut self, bytes: &[u8]) -> usize {
        let (Self { node, file }, mut appended) = (self, 0);
        if node.alarms().is_memory_short() && !node.alarms().is_disk_short() {
            file.get_or_insert_with(|| SpooledOutput::new(node)).store(node, bytes.len(), |append| {
                appended = bytes.chunks(BLOCK_BYTES).take_while(|block| append(block, false)).map(<[u8]>::len).sum();
            });
            file.take_if(|file| file.is_empty());
        }
        appended
    }

    fn read_block(&mut self) -> io::Result<Vec<u8>> {
        let block = self.file.as_mut().ok_or(io::ErrorKind::NotFound)?.read_block();
        self.file.take_if(|file| file.is_empty());
        block
    }
}

impl Host for ShovelHost {
    fn assigned(&self) -> Vec<Assigned> {
        let Some(shared) = self.0.upgrade() else { return Vec::new() };
        let is_here = shared.placement();
        let mut all: Vec<Assigned> = {
            let parameters = shared.node.directory().parameters();
            let assigned = parameters.of_component(SHOVEL).map(|(vhost, name, value)| Assigned {
                vhost: Some(vhost.to_owned()),
                name: name.to_owned(),
                job: Job::Shovel(with_defaults(value, shared.node.settings())),
                is_here: is_here(vhost, name),
            });
            assigned.collect()
        };
        all.extend(shared.node.settings().shovels.iter().map(|shovel| Assigned {
            vhost: None,
            name: shovel.name.clone(),
            job: Job::Static(Box::new(shovel.clone())),
            is_here: is_here("", &shovel.name),
        }));
        if !shared.node.settings().runs_shovels {
            all.clear();
        }
        all.extend(shared.federation_links(is_here));
        all
    }

    fn may_keep_shovels(&self) -> bool {
        self.0.upgrade().is_some_and(|shared| {
            let (node, me) = (&shared.node, shared.node.peers().me());
            let own = node.membership().nodes().into_iter().find(|it| it.member == me);
            !is_minority(node)
                && !node.peers().frozen_nodes().contains(&me)
                && own.is_some_and(|it| !it.is_draining && !it.is_standby && !it.wants_standby)
        })
    }

    fn remote_shovels(&self) -> RemoteStatus<'_> {
        Box::pin(async {
            let Some(shared) = self.0.upgrade() else { return Vec::new() };
            let mut all = Vec::new();
            for (member, response) in Admin::in_a_hurry(&shared).request_others(&Request::Shovels).await {
                let mut rows: Vec<serde_json::Map<String, Value>> =
                    serde_json::from_slice(&response).unwrap_or_default();
                // An election or a slow disk also makes a node outdated. Its instances prevent a second one, but must not stop one.
                for row in rows.iter_mut().filter(|row| row.contains_key(OUTDATED)) {
                    row.insert("timestamp".to_owned(), LATEST_TIMESTAMP.into());
                }
                // An earlier release does not stop its instance for an older one, so its instance must count as the oldest.
                if !shared.node.peers().peer_supports(member, FeatureLevel::CHUNK_HEADERS) {
                    rows.iter_mut().for_each(|row| _ = row.insert("timestamp".to_owned(), "".into()));
                }
                all.append(&mut rows);
            }
            all
        })
    }

    fn changed(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {
            match self.0.upgrade() {
                Some(shared) => shared.node.directory().parameters_changed().await,
                None => std::future::pending().await,
            }
        })
    }

    fn is_restoring_definitions(&self) -> bool {
        self.0.upgrade().is_some_and(|shared| shared.node.is_restoring_definitions())
    }

    fn has_queues(&self, vhost: &str) -> bool {
        let vhost = self.0.upgrade().and_then(|shared| shared.node.vhost(vhost));
        vhost.is_some_and(|vhost| vhost.read().all_queues().next().is_some())
    }

    fn min_lifetime(&self) -> Duration {
        self.0.upgrade().map_or(Duration::ZERO, |shared| shared.node.settings().min_shovel_lifetime)
    }

    fn delete(&self, vhost: &str, name: &str) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        let (vhost, name) = (vhost.to_owned(), name.to_owned());
        Box::pin(async move {
            // A later virtual host of the same name can have another shovel of this name.
            let Some(own) = self.0.upgrade().and_then(|shared| shared.node.vhost(&vhost)) else { return };
            while let Some(shared) = self.0.upgrade().filter(|_| !own.is_ended()) {
                match Admin::new(&shared).clear_parameter(&vhost, SHOVEL, &name).await {
                    Err(AdminError::Unavailable(reason)) => {
                        tracing::warn!(shovel = name, vhost, "cannot delete a completed shovel; retrying: {reason}");
                        tokio::time::sleep(DELETE_AGAIN).await;
                    }
                    // Or it was not there any more.
                    _ => return,
                }
            }
        })
    }

    fn version(&self, vhost: &str) -> u64 {
        let vhost = self.0.upgrade().and_then(|shared| shared.node.vhost(vhost));
        vhost.map_or(0, |vhost| vhost.read().version())
    }

    fn is_durable_auto_delete(&self, vhost: &str, queue: &str) -> bool {
        let vhost = self.0.upgrade().and_then(|shared| shared.node.vhost(vhost));
        vhost.is_some_and(|vhost| vhost.read().find_queue(queue).is_some_and(|it| it.durable && it.auto_delete))
    }

    fn routes_only_to_deduplicating_queue(&self, vhost: &str, queue: &str, envelope: &[u8], properties: &[u8]) -> bool {
        let Some(vhost) = self.0.upgrade().and_then(|shared| shared.node.vhost(vhost)) else { return false };
        let topology = vhost.read();
        let Some(source) = topology.find_queue(queue).filter(|it| it.settings.limits.unique.is_some()) else {
            return false;
        };
        let properties = Properties::from_raw_trusted(properties);
        let (exchange, routing_key) = shards::split_envelope(envelope);
        let mut keys = vec![routing_key];
        for name in ["CC", "BCC"] {
            // The shovel has removed malformed headers.
            let _ = shards::sender_selected(properties.headers().unwrap_or_default(), name, &mut keys);
        }
        // Dropping the set releases the keys that deduplicating exchanges have recorded for this lookup.
        let mut routes = RouteSet::new();
        topology.route_internally(exchange, &keys, &MessageHeaders(properties), &mut routes);
        routes.delays().is_empty() && matches!(routes.as_slice(), [only] if only.id == source.id)
    }

    fn has_binding(&self, vhost: &str, exchange: &str, accepts: &dyn Fn(&FieldTable) -> bool) -> bool {
        let vhost = self.0.upgrade().and_then(|shared| shared.node.vhost(vhost));
        vhost.is_some_and(|vhost| vhost.read().bindings_from(exchange).any(|binding| accepts(binding.arguments)))
    }

    fn bindings(&self, vhost: &str, exchange: &str) -> Vec<Binding> {
        let Some(vhost) = self.0.upgrade().and_then(|shared| shared.node.vhost(vhost)) else { return Vec::new() };
        let topology = vhost.read();
        let binding = |binding: BindingView<'_>| Binding {
            routing_key: binding.routing_key.to_owned(),
            arguments: binding.arguments.clone(),
        };
        topology.bindings_from(exchange).map(binding).collect()
    }

    fn wants_messages<'a>(&'a self, vhost: &'a str, queue: &'a str) -> Pin<Box<dyn Future<Output = bool> + Send + 'a>> {
        Box::pin(async move {
            let Some(shared) = self.0.upgrade() else { return false };
            let record = shared.node.vhost(vhost).and_then(|vhost| vhost.read().find_queue(queue).cloned());
            let counts = Admin::new(&shared).counts(&record.into_iter().collect::<Vec<_>>()).await.unwrap_or_default();
            counts.into_iter().flatten().any(|counts| counts.ready == 0 && counts.is_waited_for)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shovels_spread_over_nodes_and_stay_where_they_are_when_another_goes() {
        let nodes = ["rabbit@a", "rabbit@b", "rabbit@c"];
        let chosen = |nodes: &[&'static str], shovel: usize| {
            *nodes.iter().max_by_key(|node| weight("/", &format!("s{shovel}"), node)).expect("a node")
        };
        for node in nodes {
            let count = (0..300).filter(|&shovel| chosen(&nodes, shovel) == node).count();
            assert!((50..150).contains(&count), "{node} has {count} of 300");
        }
        for shovel in (0..300).filter(|&shovel| chosen(&nodes, shovel) != "rabbit@b") {
            assert_eq!(chosen(&["rabbit@a", "rabbit@c"], shovel), chosen(&nodes, shovel));
        }
    }
}
