//! Functions about the node, its cluster, its alarms and its users.

use std::net::{IpAddr, SocketAddr};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use broker::AlarmResource;
use broker::admin::{Admin, Row, feature_flags};
use broker::policy::Author;
use serde_json::Value;

use super::Term;
use super::functions::{Local, Operation, Outcome};
use crate::ctl::node_answers::{others, status, target_cluster_size};
use crate::node::App;
use crate::node_settings::total_memory_bytes;

/// The items of `rabbit_vhost:info_all`, in RabbitMQ's order.
const VHOST_ITEMS: [&str; 8] = [
    "name",
    "description",
    "tags",
    "default_queue_type",
    "protected_from_deletion",
    "metadata",
    "tracing",
    "cluster_state",
];

pub(super) const FUNCTIONS: &[(&str, Local)] = &[
    ("node/0", |_, app, _| Some(Term::atom(own_name(app)))),
    ("nodes/0", |admin, app, _| Some(atoms(running(admin).into_iter().filter(|name| name != own_name(app))))),
    ("os:getpid/0", |_, _, _| Some(Term::Text(std::process::id().to_string()))),
    // The seconds after which the connection to a silent node is closed.
    ("net_kernel:get_net_ticktime/0", |_, app, _| {
        Some(Term::count(app.broker.node().peers().timeouts().silence().as_secs()))
    }),
    ("rabbit_nodes:reached_target_cluster_size/0", |admin, app, _| {
        Some(Term::boolean(admin.cluster_size().0 >= target_cluster_size(admin, app)))
    }),
    ("rabbit_nodes:target_cluster_size_hint/0", |admin, app, _| Some(Term::count(target_cluster_size(admin, app)))),
    ("rabbit_nodes:total_count/0", |admin, _, _| Some(Term::count(members(admin).len()))),
    ("rabbit_nodes:running_count/0", |admin, _, _| Some(Term::count(running(admin).len()))),
    ("rabbit_nodes:is_single_node_cluster/0", |admin, _, _| Some(Term::boolean(members(admin).len() == 1))),
    ("rabbit_mnesia:is_clustered/0 rabbit_db_cluster:is_clustered/0", |admin, _, _| {
        Some(Term::boolean(members(admin).len() > 1))
    }),
    ("rabbit_nodes:list_members/0 rabbit_nodes:all/0 rabbit_db_cluster:members/0", |admin, _, _| {
        Some(atoms(members(admin)))
    }),
    ("rabbit_nodes:list_running/0 rabbit_nodes:all_running/0 rabbit_nodes:list_reachable/0", |admin, _, _| {
        Some(atoms(running(admin)))
    }),
    ("rabbit_nodes:list_serving/0", |admin, _, _| {
        let nodes = admin.nodes().into_iter();
        Some(atoms(names(nodes.filter(|node| node["running"] == true && node["maintenance"] != true))))
    }),
    ("rabbit_mnesia:cluster_nodes/1 mnesia:system_info/1", |admin, app, args| match args[0].as_atom()? {
        "all" | "disc" | "db_nodes" => Some(atoms(members(admin))),
        "running" | "running_db_nodes" => Some(atoms(running(admin))),
        "ram" => Some(atoms([])),
        "directory" => Some(Term::Text(app.config.data_dir.display().to_string())),
        _ => None,
    }),
    // RabbitMQ had this function until 4.2. A partitioned node is listed as not running.
    ("rabbit_mnesia:status/0", |admin, app, _| {
        Some(Term::list([
            Term::tagged("nodes", Term::list([Term::tagged("disc", atoms(members(admin)))])),
            Term::tagged("running_nodes", atoms(running(admin))),
            Term::tagged("cluster_name", Term::Binary(app.broker.node().cluster_name())),
            Term::tagged("partitions", Term::list([])),
        ]))
    }),
    ("mnesia_lib:val/1", |admin, _, args| match args[0].as_tuple()? {
        [Term::Atom(table), Term::Atom(item)] if table == "current" && item == "db_nodes" => {
            Some(atoms(running(admin)))
        }
        _ => None,
    }),
    // Scripts disconnect a failed node before they remove it. The connection to a running node cannot be closed.
    ("disconnect_node/1", |admin, app, args| (!is_running(admin, app, args)?).then(|| Term::boolean(false))),
    ("rabbit_mnesia:node_type/0 rabbit_db_cluster:node_type/0", |_, _, _| Some(Term::atom("disc"))),
    (
        "rabbit_nodes:is_running/1 rabbit_nodes:is_running/2 rabbit:is_running/0 rabbit:is_running/1 \
         rabbit:is_booted/0 rabbit:is_booted/1",
        |admin, app, args| is_running(admin, app, args).map(Term::boolean),
    ),
    ("rabbit:is_serving/0 rabbit:is_serving/1", |admin, app, args| {
        Some(Term::boolean(is_running(admin, app, args)? && !is_drained(admin, app, args)?))
    }),
    ("rabbit:is_booting/0 rabbit:is_booting/1", |_, _, _| Some(Term::boolean(false))),
    ("net_adm:ping/1", |admin, app, args| {
        Some(Term::atom(if is_running(admin, app, args)? { "pong" } else { "pang" }))
    }),
    ("rabbit_nodes:is_member/1", |admin, app, args| {
        let node = args[0].as_atom()?;
        Some(Term::boolean(node == own_name(app) || members(admin).iter().any(|name| name == node)))
    }),
    ("rabbit_nodes:cluster_name/0", |_, app, _| Some(Term::Binary(app.broker.node().cluster_name()))),
    ("rabbit_misc:version/0 rabbit:product_version/0 rabbit:base_product_version/0", |_, _, _| {
        Some(Term::text(broker::RABBITMQ_VERSION))
    }),
    ("rabbit_plugins:is_enabled/1", |admin, app, args| {
        let name = args[0].as_atom()?;
        Some(Term::boolean(active_plugins(admin, app).iter().any(|plugin| plugin == name)))
    }),
    ("rabbit_plugins:active/0 rabbit_plugins:enabled_plugins/0", |admin, app, _| {
        Some(atoms(active_plugins(admin, app)))
    }),
    (
        "rabbit_maintenance:is_being_drained_local_read/1 rabbit_maintenance:is_being_drained_consistent_read/1",
        |admin, app, args| is_drained(admin, app, args).map(Term::boolean),
    ),
    ("rabbit_maintenance:status_local_read/1 rabbit_maintenance:status_consistent_read/1", |admin, app, args| {
        Some(Term::atom(if is_drained(admin, app, args)? { "draining" } else { "regular" }))
    }),
    ("rabbit_networking:active_listeners/0", |_, app, _| Some(listeners(app))),
    ("rabbit_networking:node_listeners/1", |_, app, args| {
        (args[0].as_atom()? == own_name(app)).then(|| listeners(app))
    }),
    ("rabbit:log_locations/0", |_, app, _| Some(Term::list(app.facts.log_files.iter().map(|file| Term::text(file))))),
    ("rabbit:data_dir/0 rabbit_mnesia:dir/0 rabbit_db:dir/0", |_, app, _| {
        Some(Term::Text(app.config.data_dir.display().to_string()))
    }),
    ("rabbit:alarms/0", |admin, app, _| {
        Some(Term::list(admin.local_alarms().iter().map(|resource| alarm(resource, own_name(app)))))
    }),
    ("rabbit_alarm:get_local_alarms/0", |admin, app, _| Some(Term::List(local_alarm_entries(admin, app)))),
    ("rabbit_alarm:set_alarm/1", |_, app, args| force_alarm(app, args[0].as_tuple()?.first()?, true)),
    ("rabbit_alarm:clear_alarm/1", |_, app, args| {
        // No alarm has an atom as its ID, and RabbitMQ ignores an unknown ID.
        if args[0].as_atom().is_some() { Some(Term::atom("ok")) } else { force_alarm(app, &args[0], false) }
    }),
    ("rabbit_disk_monitor:get_disk_free_limit/0", |admin, _, _| {
        Some(Term::from_json(&admin.status()["disk_free_limit"]))
    }),
    ("rabbit_disk_monitor:get_disk_free/0", |admin, _, _| admin.own_node().get("disk_free").map(Term::from_json)),
    ("vm_memory_monitor:get_memory_limit/0", |_, app, _| {
        Some(Term::count(app.broker.settings().memory_high_watermark_bytes.bytes()))
    }),
    ("vm_memory_monitor:get_total_memory/0", |_, app, _| Some(Term::count(total_memory_bytes(&app.config)))),
    ("rabbit_feature_flags:is_enabled/1", |_, _, args| {
        let name = args[0].as_atom()?;
        Some(Term::boolean(feature_flags().iter().any(|flag| flag["name"] == name)))
    }),
    ("rabbit_deprecated_features:is_permitted/1", |admin, app, args| {
        Some(Term::boolean(match args[0].as_atom()? {
            "amqp_address_v1" => app.broker.settings().permits_amqp_address_v1,
            name => admin.deprecated_features().iter().any(|one| one["name"] == name && one["state"] == "permitted"),
        }))
    }),
    ("rabbit_vhost:list_names/0 rabbit_vhost:list/0", |admin, _, _| {
        Some(Term::list(admin.vhosts().iter().map(|vhost| Term::from_json(&vhost["name"]))))
    }),
    ("rabbit_vhost:info_all/0 rabbit_vhost:info_all/1", |admin, _, args| {
        let all = Term::list(VHOST_ITEMS.map(Term::atom));
        let items = args.first().unwrap_or(&all).as_list()?;
        // The result is then bounded by the number of virtual hosts.
        let items = items.get(..).filter(|items| items.len() <= VHOST_ITEMS.len())?;
        let info = |vhost: &Row| {
            let item = |item: &Term| Some(Term::Tuple(vec![item.clone(), vhost_item(admin, vhost, item.as_atom()?)?]));
            items.iter().map(item).collect::<Option<_>>().map(Term::List)
        };
        admin.vhosts().iter().map(info).collect::<Option<_>>().map(Term::List)
    }),
    ("rabbit_vhost:exists/1 rabbit_vhost_sup_sup:is_vhost_alive/1", |admin, _, args| {
        Some(Term::boolean(admin.has_vhost(args[0].as_binary()?)))
    }),
    ("rabbit_auth_backend_internal:exists/1", |admin, _, args| {
        Some(Term::boolean(admin.has_user(args[0].as_binary()?)))
    }),
    ("rabbit_auth_backend_internal:lookup_user/1", |admin, _, args| {
        match admin.select_user_records(Some(args[0].as_binary()?)).first() {
            Some(user) => Some(Term::tagged("ok", internal_user(user)?)),
            None => Some(Term::tagged("error", Term::atom("not_found"))),
        }
    }),
    ("rabbit_auth_backend_internal:list_users/0", |admin, _, _| {
        let user = |row: &Row| {
            Term::list([Term::tagged("user", Term::from_json(&row["user"])), Term::tagged("tags", tags(row))])
        };
        Some(Term::list(admin.users().iter().map(user)))
    }),
    ("rabbit_auth_backend_internal:list_permissions/0", |admin, _, _| {
        Some(property_lists(&admin.permissions(), &["user", "vhost", "configure", "write", "read"]))
    }),
    ("rabbit_policy:list/0 rabbit_policy:list/1", |admin, _, args| {
        let vhost = args.first().map_or(Some(None), |vhost| vhost.as_binary().map(Some))?;
        let fields = ["vhost", "name", "pattern", "apply-to", "definition", "priority"];
        Some(property_lists(&admin.select_policies(Author::User, vhost, None), &fields))
    }),
    ("rabbit_runtime_parameters:list/0", |admin, _, _| {
        Some(property_lists(&admin.parameters(), &["vhost", "component", "name", "value"]))
    }),
];

pub(super) const OPERATIONS: &[(&str, Operation)] = &[
    ("rabbit_alarm:get_alarms/0", |admin, app, _| Box::pin(cluster_alarms(admin, app))),
    ("exit/2", |admin, _, args| Box::pin(close_connection(admin, args))),
];

fn own_name(app: &App) -> &str {
    &app.broker.settings().node_name
}

pub(super) fn active_plugins(admin: &Admin, app: &App) -> Vec<String> {
    serde_json::from_value(status(admin, app)["active_plugins"].take()).unwrap_or_default()
}

fn names(nodes: impl IntoIterator<Item = Row>) -> Vec<String> {
    nodes.into_iter().filter_map(|node| node["name"].as_str().map(str::to_owned)).collect()
}

fn members(admin: &Admin) -> Vec<String> {
    names(admin.nodes())
}

fn running(admin: &Admin) -> Vec<String> {
    names(admin.nodes().into_iter().filter(|node| node["running"] == true))
}

fn atoms(names: impl IntoIterator<Item = String>) -> Term {
    Term::list(names.into_iter().map(Term::Atom))
}

/// The tags of a user or a virtual host.
fn tags(row: &Row) -> Term {
    Term::list(row["tags"].as_array().into_iter().flatten().filter_map(|tag| tag.as_str().map(Term::atom)))
}

fn vhost_item(admin: &Admin, vhost: &Row, item: &str) -> Option<Term> {
    Some(match item {
        "tags" => tags(vhost),
        "default_queue_type" => Term::binary(vhost[item].as_str().unwrap_or(admin.default_queue_type())),
        "metadata" => {
            let entry = |key| Some((Term::atom(key), vhost_item(admin, vhost, key)?));
            Term::map(["description", "tags", "default_queue_type"].into_iter().map(entry).collect::<Option<_>>()?)
        }
        "cluster_state" => {
            Term::list(vhost[item].as_object()?.keys().map(|node| Term::tagged(node, Term::atom("running"))))
        }
        _ => Term::from_json(vhost.get(item)?),
    })
}

/// `{internal_user, Name, PasswordHash, Tags, HashingModule, Limits}`.
fn internal_user(user: &Row) -> Option<Term> {
    let limits = user["limits"].as_object().into_iter().flatten();
    Some(Term::Tuple(vec![
        Term::atom("internal_user"),
        Term::from_json(&user["name"]),
        Term::bytes(BASE64_STANDARD.decode(user["password_hash"].as_str()?).ok()?),
        tags(user),
        Term::atom(user["hashing_algorithm"].as_str()?),
        Term::map(limits.map(|(name, limit)| (Term::binary(name), Term::from_json(limit))).collect()),
    ]))
}

/// Whether the node in the first argument is running. Without an argument, this node is meant.
fn is_running(admin: &Admin, app: &App, args: &[Term]) -> Option<bool> {
    let node = args.first().map_or(Some(own_name(app)), Term::as_atom)?;
    Some(node == own_name(app) || running(admin).iter().any(|name| name == node))
}

/// Whether the node in the first argument, or this node, is in maintenance mode. `None`: the argument is not a member.
fn is_drained(admin: &Admin, app: &App, args: &[Term]) -> Option<bool> {
    let name = args.first().map_or(Some(own_name(app)), Term::as_atom)?;
    if name == own_name(app) {
        return Some(app.broker.node().is_in_maintenance());
    }
    admin.nodes().iter().find(|node| node["name"] == name)?["maintenance"].as_bool()
}

/// The open listeners of this node, as `#listener{}` records.
fn listeners(app: &App) -> Term {
    let (is_open, host) = (*app.is_open.borrow(), own_name(app).rsplit('@').next().unwrap_or_default());
    let open = app.facts.listeners().into_iter().filter(|listener| is_open || !listener.is_for_clients);
    Term::list(open.filter_map(|listener| {
        let address: SocketAddr = listener.address.parse().ok()?;
        let ip = match address.ip() {
            IpAddr::V4(ip) => ip.octets().map(Term::count).to_vec(),
            IpAddr::V6(ip) => ip.segments().map(Term::count).to_vec(),
        };
        let mut fields = ["listener", own_name(app), listener.protocol].map(Term::atom).to_vec();
        fields.extend([Term::text(host), Term::Tuple(ip), Term::count(address.port()), Term::list([])]);
        Some(Term::Tuple(fields))
    }))
}

fn alarm(resource: &str, node: &str) -> Term {
    Term::Tuple(["resource_limit", resource, node].map(Term::atom).into())
}

/// An alarm with its empty description, as `rabbit_alarm` lists it.
fn alarm_entry(resource: &str, node: &str) -> Term {
    Term::Tuple(vec![alarm(resource, node), Term::list([])])
}

fn local_alarm_entries(admin: &Admin, app: &App) -> Vec<Term> {
    admin.local_alarms().iter().map(|resource| alarm_entry(resource, own_name(app))).collect()
}

/// The alarms of this node and of the other nodes that respond, except standbys.
async fn cluster_alarms(admin: &Admin, app: &App) -> Outcome {
    let mut entries = local_alarm_entries(admin, app);
    let nodes = app.broker.node().membership().nodes();
    let mut statuses = others(app, admin).await;
    statuses.retain(|name, _| !nodes.iter().any(|node| node.is_standby && node.name == *name));
    for (name, status) in statuses {
        let resources = status["local_alarms"].as_array().into_iter().flatten().filter_map(Value::as_str);
        entries.extend(resources.map(|resource| alarm_entry(resource, status["node"].as_str().unwrap_or(&name))));
    }
    Ok(Some(Term::List(entries)))
}

/// Sets or clears `{resource_limit, memory | disk, Node}` of this node.
fn force_alarm(app: &App, named: &Term, is_on: bool) -> Option<Term> {
    let resources = [("memory", AlarmResource::Memory), ("disk", AlarmResource::Disk)];
    let (_, resource) = resources.into_iter().find(|(name, _)| *named == alarm(name, own_name(app)))?;
    app.broker.node().alarms().force(resource, is_on);
    Some(Term::atom("ok"))
}

/// A list with `{Field, Value}` for each of the fields that the row has.
pub(super) fn property_list(row: &Row, fields: &[&str]) -> Vec<Term> {
    fields.iter().filter_map(|field| Some(Term::tagged(field, Term::from_json(row.get(*field)?)))).collect()
}

fn property_lists(rows: &[Row], fields: &[&str]) -> Term {
    Term::list(rows.iter().map(|row| Term::List(property_list(row, fields))))
}

async fn close_connection(admin: &mut Admin, args: &[Term]) -> Outcome {
    let [Term::Text(pid), Term::Atom(reason)] = args else { return Ok(None) };
    // An Erlang process ignores this reason.
    if reason != "normal" {
        admin.close_connection(pid, "killed by an operator").await?;
    }
    Ok(Some(Term::boolean(true)))
}
