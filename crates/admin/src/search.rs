//! Finding queues, exchanges, connections and everything else that has a name by a part of it.

use std::collections::BinaryHeap;

use serde_json::{Value, json};
use topology::QueueKind;
use topology::policy::Author;

use crate::Admin;
use crate::connections::client_name;
use crate::request::Request;

/// Most finds of a search: a user who wants more types another letter.
pub const MAX_FINDS: usize = 200;
/// Longest text that is searched for, in bytes: names are not longer.
const MAX_TEXT_BYTES: usize = 255;

/// What the searching user may see.
#[derive(Clone, Debug, Default)]
pub struct Visible {
    /// The virtual hosts whose queues, exchanges and policies the user may list.
    pub vhosts: Vec<String>,
    /// Nodes, the names of all virtual hosts, and the connections of all users. Others see their own.
    pub is_monitor: bool,
    /// Users.
    pub is_administrator: bool,
    /// Policies.
    pub is_policymaker: bool,
    /// Who searches; nobody in particular sees no connections of others.
    pub user: Option<String>,
}

/// Something that was found. Better ones are smaller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Find {
    /// 0: the very name; 1: it begins so; 2: a word in it does; 3: it is somewhere in it.
    distance: u8,
    length: usize,
    name: String,
    kind: &'static str,
    vhost: Option<String>,
    detail: String,
}

/// The best finds so far.
struct Finds {
    text: String,
    best: BinaryHeap<Find>,
    limit: usize,
}

impl Finds {
    /// Keeps something if it is among the best. It goes by any of its names, and is known by the first.
    fn look_at(&mut self, kind: &'static str, vhost: Option<&str>, names: &[&str], detail: impl FnOnce() -> String) {
        let Some(distance) = names.iter().filter_map(|name| distance(name, &self.text)).min() else { return };
        let name = names[0];
        let length = name.len();
        if self.best.len() >= self.limit {
            let worst = self.best.peek().expect("the result list is full");
            if (distance, length, name) >= (worst.distance, worst.length, worst.name.as_str()) {
                return;
            }
            self.best.pop();
        }
        let (name, vhost) = (name.to_owned(), vhost.map(str::to_owned));
        self.best.push(Find { distance, length, name, kind, vhost, detail: detail() });
    }
}

/// How well a text fits a name, without regard to case; `None`: it is not in it. `text` is in lower case.
fn distance(name: &str, text: &str) -> Option<u8> {
    // Most names are plain, and nothing is allocated for them.
    let lower;
    let (name, text) = if name.is_ascii() {
        (name.as_bytes(), text.as_bytes())
    } else {
        lower = name.to_lowercase();
        (lower.as_bytes(), text.as_bytes())
    };
    let is_at = |at: usize| name[at..].get(..text.len()).is_some_and(|part| part.eq_ignore_ascii_case(text));
    if text.len() > name.len() {
        return None;
    }
    if is_at(0) {
        return Some(u8::from(name.len() != text.len()));
    }
    let mut found = None;
    for at in (1..=name.len() - text.len()).filter(|&at| is_at(at)) {
        if !name[at - 1].is_ascii_alphanumeric() {
            return Some(2);
        }
        found = Some(3);
    }
    found
}

impl Admin {
    /// What has this text in its name, the best first: queues, exchanges, virtual hosts, policies, users, nodes and connections.
    pub async fn search(&mut self, text: &str, limit: usize, visible: &Visible) -> Vec<Value> {
        let text = text.trim().to_lowercase();
        if text.is_empty() || text.len() > MAX_TEXT_BYTES {
            return Vec::new();
        }
        let mut finds = Finds { text, best: BinaryHeap::new(), limit: limit.clamp(1, MAX_FINDS) };
        self.search_vhosts(&mut finds, visible);
        if visible.is_administrator {
            for user in self.node.access().users() {
                finds.look_at("user", None, &[user.name()], || {
                    user.tags().iter().map(|tag| tag.as_str()).collect::<Vec<_>>().join(", ")
                });
            }
        }
        if visible.is_monitor {
            for node in self.nodes() {
                let state = if node["running"] == true { "running" } else { "down" };
                finds.look_at("node", None, &[node["name"].as_str().unwrap_or_default()], || state.to_owned());
            }
        }
        self.search_connections(&mut finds, visible).await;
        let find =
            |find: Find| json!({"type": find.kind, "vhost": find.vhost, "name": find.name, "detail": find.detail});
        finds.best.into_sorted_vec().into_iter().map(find).collect()
    }

    fn search_vhosts(&self, finds: &mut Finds, visible: &Visible) {
        for name in if visible.is_monitor { self.vhost_names() } else { visible.vhosts.clone() } {
            finds.look_at("vhost", None, &[&name], String::new);
        }
        for name in &visible.vhosts {
            let Some(vhost) = self.node.vhost(name) else { continue };
            let (topology, name) = (vhost.read(), Some(name.as_str()));
            for record in topology.queues() {
                finds.look_at("queue", name, &[&record.name], || match (record.kind, record.durable) {
                    (QueueKind::Classic, false) => "classic, transient".to_owned(),
                    (kind, _) => kind.name().to_owned(),
                });
            }
            for exchange in topology.exchanges().filter(|exchange| !exchange.name.is_empty()) {
                finds.look_at("exchange", name, &[&exchange.name], || exchange.kind.name().to_owned());
            }
        }
        if visible.is_policymaker {
            for policy in self.policies(Author::User) {
                let text = |field: &str| policy.get(field).and_then(Value::as_str).unwrap_or_default();
                if visible.vhosts.iter().any(|vhost| vhost == text("vhost")) {
                    finds.look_at("policy", Some(text("vhost")), &[text("name")], || text("pattern").to_owned());
                }
            }
        }
    }

    async fn search_connections(&mut self, finds: &mut Finds, visible: &Visible) {
        for [name, user, vhost, own_name] in
            &self.with_others(self.own_connection_names(), &Request::ConnectionNames).await
        {
            if !visible.is_monitor && visible.user.as_deref() != Some(user.as_str()) {
                continue;
            }
            let detail = || match own_name.as_str() {
                "" => format!("user {user}"),
                own_name => format!("{own_name}, user {user}"),
            };
            finds.look_at("connection", Some(vhost), &[name, own_name], detail);
        }
    }

    /// The name, user, virtual host and client-provided name or MQTT client ID of each connection of this node.
    pub(crate) fn own_connection_names(&self) -> Vec<[String; 4]> {
        let handles = self.node.connections().all();
        let infos = handles.iter().filter_map(|handle| handle.info.get());
        infos
            .map(|info| {
                [info.name(), info.user.to_string(), info.vhost.to_string(), client_name(info).unwrap_or_default()]
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_names_come_first() {
        let mut finds = Finds { text: "order".to_owned(), best: BinaryHeap::new(), limit: 4 };
        for name in ["preorders", "eu.orders", "Order", "orders.new", "orders", "reorder", "stock", "Über-order"] {
            finds.look_at("queue", Some("/"), &[name], String::new);
        }
        let names: Vec<String> = finds.best.into_sorted_vec().into_iter().map(|find| find.name).collect();
        assert_eq!(names, ["Order", "orders", "orders.new", "eu.orders"]);
        assert_eq!([distance("abc", "abcd"), distance("xabc", "abc"), distance("Ü.x", "ü")], [None, Some(3), Some(1)]);
    }
}
