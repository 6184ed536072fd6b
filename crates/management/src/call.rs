//! A request as the functions behind the paths get it, and what they answer.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use admin::Administration;
use admin::{Admin, Client};
use axum::http::{HeaderMap, Method};
use bytes::Bytes;
use serde_json::{Map, Value};
use tokio::sync::mpsc;
use topology::auth::User;

use crate::access::{is_administrator, is_monitor};
use crate::body::{Budgets, MAX_JSON_STRUCTURE_BYTES, check_json_structure};
use crate::failure::Failure;
use crate::kept::Kept;
use crate::listing::Listing;
use crate::query::Query;
use crate::samples::Samples;
use crate::spooled_list::SpooledList;
use crate::{Facts, Settings};

/// What all requests share.
#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) administration: Arc<Administration>,
    pub(crate) settings: Settings,
    pub(crate) facts: Facts,
    pub(crate) samples: Arc<Samples>,
    /// When somebody asked last, in milliseconds since 1970.
    pub(crate) asked_at_ms: AtomicU64,
    /// The memory budgets for request bodies.
    pub(crate) bodies: Budgets,
    /// The connections of all nodes, for who looks at them page by page.
    pub(crate) connections: Kept,
}

/// A request of somebody who may make it.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) site: Arc<Site>,
    pub(crate) admin: Admin,
    pub(crate) method: Method,
    /// Who asks; nobody where no login is needed.
    pub(crate) user: Option<Arc<User>>,
    /// The result of [`crate::access::Scope::check`].
    pub(crate) accessible: BTreeSet<String>,
    pub(crate) peer: IpAddr,
    /// The parts of the path that have names.
    pub(crate) parts: Vec<(String, String)>,
    pub(crate) query: Query,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// What comes of it.
pub(crate) type Outcome = Result<Answer, Failure>;

/// An answer that says yes.
#[derive(Debug)]
pub(crate) enum Answer {
    /// An object, of which columns can be picked.
    Object(Value),
    /// Something that is sent as it is.
    Value(Value),
    /// A document with an entity tag, and the file name to download it as.
    Document(Value, Option<String>),
    List(Listing),
    /// A list in JSON, piece by piece.
    Stream(mpsc::Receiver<Bytes>),
    /// A list that is encoded already, in the format that the client accepts.
    Spooled(Box<SpooledList>),
    Text(String),
    /// A check of health that failed.
    Failed(Value),
    /// Something was made. Where it is, from here.
    Made(Option<String>),
    Done,
}

impl Answer {
    /// After a change of something that was there before or not.
    pub(crate) fn put(was_there: bool) -> Self {
        if was_there { Self::Done } else { Self::Made(None) }
    }
}

impl Call {
    /// The same request again, for the task that goes on with it when it is answered.
    pub(crate) fn again(&self) -> Self {
        Self {
            site: Arc::clone(&self.site),
            admin: Admin::in_a_hurry(&self.site.administration),
            method: self.method.clone(),
            user: self.user.clone(),
            accessible: self.accessible.clone(),
            peer: self.peer,
            parts: self.parts.clone(),
            query: self.query.clone(),
            headers: self.headers.clone(),
            body: self.body.clone(),
        }
    }

    /// A named part of the path. Empty if it has none of this name.
    pub(crate) fn part(&self, name: &str) -> &str {
        self.parts.iter().find(|(other, _)| other == name).map_or("", |(_, value)| value)
    }

    /// The same of an exchange: the default one has no name, which no path can have.
    pub(crate) fn exchange(&self, name: &str) -> &str {
        match self.part(name) {
            "amq.default" => "",
            exchange => exchange,
        }
    }

    pub(crate) fn has_part(&self, name: &str) -> bool {
        self.parts.iter().any(|(other, _)| other == name)
    }

    /// Who asks.
    ///
    /// # Errors
    /// No user has logged in.
    pub(crate) fn user(&self) -> Result<&Arc<User>, Failure> {
        self.user.as_ref().ok_or_else(Failure::not_authorized)
    }

    /// The virtual host in the path.
    ///
    /// # Errors
    /// It is not there: said in one way of what is asked for, and in another of what is to be made.
    pub(crate) fn vhost(&self) -> Result<String, Failure> {
        let name = self.part("vhost");
        match self.admin.has_vhost(name) {
            true => Ok(name.to_owned()),
            false if matches!(self.method, Method::PUT | Method::POST) => Err(Failure::missing("vhost_not_found")),
            false => Err(Failure::not_found()),
        }
    }

    /// Refuses to show the messages of an exclusive queue, or to pause it, unless the user is an administrator.
    pub(crate) fn check_not_exclusive(&self, vhost: &str, queue: &str) -> Result<(), Failure> {
        if self.admin.is_exclusive_queue(vhost, queue) && !crate::access::is_administrator(self.user()?) {
            let text = format!("queue '{queue}' is exclusive: only its own connection can use its messages");
            return Err(Failure::bad_request(text));
        }
        Ok(())
    }

    /// A part of the path, if the route has it.
    pub(crate) fn optional_part(&self, name: &str) -> Option<&str> {
        self.has_part(name).then(|| self.part(name))
    }

    /// The one virtual host that a listing is limited to, by its path or by the `x-vhost` header.
    ///
    /// # Errors
    /// The virtual host in the path does not exist.
    pub(crate) fn selected_vhost(&self) -> Result<Option<String>, Failure> {
        if self.has_part("vhost") {
            return self.vhost().map(Some);
        }
        let name = self.headers.get("x-vhost").map(|name| String::from_utf8_lossy(name.as_bytes()).into_owned());
        Ok(name.filter(|name| !name.is_empty()))
    }

    /// The virtual hosts whose objects the user may list: all for an administrator, otherwise those to which it has access. The path or the
    /// `x-vhost` header narrows them to one.
    ///
    /// # Errors
    /// The virtual host in the path does not exist.
    pub(crate) fn vhosts(&self) -> Result<Vec<String>, Failure> {
        let mut names = self.selected_vhost()?.map_or_else(|| self.admin.vhost_names(), |name| vec![name]);
        names.retain(|name| self.admin.has_vhost(name));
        let user = self.user()?;
        names.retain(|name| is_administrator(user) || self.accessible.contains(name));
        Ok(names)
    }

    /// The virtual hosts that the user knows of: monitors know all.
    ///
    /// # Errors
    /// No user has logged in.
    pub(crate) fn visible_vhosts(&self) -> Result<Vec<String>, Failure> {
        let user = self.user()?;
        let mut names = self.admin.vhost_names();
        names.retain(|name| is_monitor(user) || self.accessible.contains(name));
        Ok(names)
    }

    /// Leaves of a listing what the user may see: monitors see all, others their own. `field`: who has a row.
    ///
    /// # Errors
    /// No user has logged in.
    pub(crate) fn retain_own(&self, rows: &mut Vec<Value>, owner: impl Fn(&Value) -> &Value) -> Result<(), Failure> {
        let user = self.user()?;
        if !is_monitor(user) {
            rows.retain(|row| owner(row) == user.name());
        }
        Ok(())
    }

    /// Whether only what there is is to be told, and not how it does.
    pub(crate) fn is_without_stats(&self) -> bool {
        self.site.settings.disable_stats || self.query.is_true("disable_stats")
    }

    /// Whether queues have their lengths even without statistics.
    pub(crate) fn has_queue_totals(&self) -> bool {
        self.site.settings.has_queue_totals || self.query.is_true("enable_queue_totals")
    }

    /// The object in the body; nothing is an empty one.
    ///
    /// # Errors
    /// It is no object.
    pub(crate) fn fields(&self) -> Result<Map<String, Value>, Failure> {
        if matches!(&*self.body, b"" | b"null" | b"undefined") {
            return Ok(Map::new());
        }
        let body = text_input::to_utf8(&self.body);
        check_json_structure(&body, MAX_JSON_STRUCTURE_BYTES)?;
        match serde_json::from_slice(&body) {
            Ok(Value::Object(fields)) => Ok(fields),
            Ok(Value::String(_)) => Err(Failure::bad_request(
                "invalid payload: the request body JSON-decoded to a string. Is the input doubly-JSON-encoded?",
            )),
            _ => Err(Failure::bad_request("not_json")),
        }
    }

    /// The same, in which these have to be.
    ///
    /// # Errors
    /// One is missing.
    pub(crate) fn fields_with(&self, wanted: &[&str]) -> Result<Map<String, Value>, Failure> {
        let fields = self.fields()?;
        let missing: Vec<String> = wanted
            .iter()
            .filter(|name| !fields.contains_key(**name))
            .map(|name| format!("{{key_missing,{name}}}"))
            .collect();
        if missing.is_empty() { Ok(fields) } else { Err(Failure::bad_request(format!("[{}]", missing.join(",")))) }
    }

    /// Checks the optional `node` field of a declaration.
    ///
    /// # Errors
    /// It names no cluster member.
    pub(crate) fn check_node_field(&self, fields: &Map<String, Value>) -> Result<(), Failure> {
        let Some(wanted) = fields.get("node").and_then(Value::as_str).filter(|name| !name.is_empty()) else {
            return Ok(());
        };
        let is_named = |name: &str| name == wanted || name.split('@').next() == Some(wanted);
        match self.admin.nodes().iter().any(|node| node["name"].as_str().is_some_and(is_named)) {
            true => Ok(()),
            false => Err(Failure::bad_request(format!("Node {wanted} is not a cluster member"))),
        }
    }

    /// A connection in the user's name.
    ///
    /// # Errors
    /// The user has no access to the virtual host.
    pub(crate) fn client(&self, vhost: &str) -> Result<Client, Failure> {
        Ok(self.admin.client(self.user_of(vhost)?, vhost, self.peer)?)
    }

    /// The user, if it has access to the virtual host in the path.
    ///
    /// # Errors
    /// It has no access.
    pub(crate) fn user_of(&self, vhost: &str) -> Result<&Arc<User>, Failure> {
        if self.accessible.contains(vhost) { self.user() } else { Err(Failure::not_authorised("Access refused.")) }
    }
}

/// A truth, which may come as a text.
///
/// # Errors
/// Anything else.
pub(crate) fn boolean(fields: &Map<String, Value>, name: &str, default: bool) -> Result<bool, Failure> {
    match fields.get(name) {
        None => Ok(default),
        Some(Value::Bool(value)) => Ok(*value),
        Some(Value::String(text)) if text == "true" || text == "false" => Ok(text == "true"),
        Some(other) => Err(Failure::bad_request(format!("{name}: expected true or false, got {other}"))),
    }
}

/// A whole number, which may come as a text.
///
/// # Errors
/// Anything else.
pub(crate) fn integer(fields: &Map<String, Value>, name: &str) -> Result<Option<i64>, Failure> {
    let wrong = |value: &Value| Failure::bad_request(format!("{name}: expected an integer, got {value}"));
    match fields.get(name) {
        None => Ok(None),
        Some(value @ Value::String(text)) => text.parse().map(Some).map_err(|_| wrong(value)),
        // RabbitMQ truncates fractions.
        Some(Value::Number(number)) if number.is_f64() => Ok(number.as_f64().map(|number| number as i64)),
        Some(value) => value.as_i64().map(Some).ok_or_else(|| wrong(value)),
    }
}

/// A text.
///
/// # Errors
/// Anything else.
pub(crate) fn text<'a>(fields: &'a Map<String, Value>, name: &str) -> Result<&'a str, Failure> {
    match fields.get(name) {
        None => Ok(""),
        Some(Value::String(text)) => Ok(text),
        Some(other) => Err(Failure::bad_request(format!("{name}: expected a string, got {other}"))),
    }
}
