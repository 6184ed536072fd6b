//! What a definitions document has beyond RabbitMQ's format. RabbitMQ and earlier releases ignore these fields.

use std::collections::{BTreeMap, BTreeSet};

use amqp::{CheckedTable, FieldTable, RawTable};
use backup::definitions::ENCODED_ARGUMENTS;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use inboxes::FeatureLevel;
use metadata::mqtt::{MAX_CLIENT_ID_BYTES, MqttOp, Session, SharedOptions, shared_queue};
use metadata::{Change, Vhost};
use runtime::clock;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use topology::values;

use crate::{Admin, AdminError};

/// A persistent MQTT session with shared subscriptions. The queues and bindings describe the rest of a session.
#[derive(Serialize, Deserialize)]
struct MqttSession {
    vhost: String,
    client_id: String,
    expiry_seconds: u32,
    /// The options byte and the subscription identifier, by filter.
    shared_subscriptions: BTreeMap<String, (u8, u32)>,
}

/// The MQTT sessions of a virtual host, and which of its queues outlive their connections.
pub(super) struct MqttExport {
    sessions: Vec<MqttSession>,
    /// The queues of shared subscriptions whose members all have clean sessions.
    transient_queues: BTreeSet<String>,
}

impl MqttExport {
    pub(super) fn of(vhost: &Vhost) -> Self {
        let state = vhost.mqtt();
        let members = || state.sessions().filter(|(_, session)| !session.shared.is_empty());
        let mut transient_queues: BTreeSet<_> =
            members().flat_map(|(_, session)| session.shared.keys()).map(|filter| shared_queue(filter)).collect();
        let mut sessions = Vec::new();
        for (client_id, session) in members().filter(|(_, session)| session.expiry_secs > 0) {
            session.shared.keys().for_each(|filter| _ = transient_queues.remove(&shared_queue(filter)));
            let shared =
                session.shared.iter().map(|(filter, options)| (filter.to_string(), (options.flags, options.id)));
            sessions.push(MqttSession {
                vhost: vhost.name().to_owned(),
                client_id: client_id.to_owned(),
                expiry_seconds: session.expiry_secs,
                shared_subscriptions: shared.collect(),
            });
        }
        Self { sessions, transient_queues }
    }

    pub(super) fn is_transient(&self, queue: &str) -> bool {
        self.transient_queues.contains(queue)
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = Value> {
        self.sessions.iter().map(|session| json!(session))
    }
}

impl Admin {
    /// The change that creates an exported MQTT session. `None`: the client has a session already.
    pub(super) fn mqtt_session_change(&self, item: &Map<String, Value>) -> Result<Option<Change>, AdminError> {
        let invalid = |text: &str| AdminError::Invalid(text.to_owned());
        let MqttSession { vhost, client_id, expiry_seconds, shared_subscriptions } =
            MqttSession::deserialize(item).map_err(|error| invalid(&error.to_string()))?;
        let is_filter =
            |filter: &String| filter.starts_with("$share/") && amqp::Name::check(&shared_queue(filter)).is_ok();
        if client_id.len() > MAX_CLIENT_ID_BYTES || !shared_subscriptions.keys().all(is_filter) {
            return Err(invalid("the client ID or a shared subscription is invalid"));
        }
        if !self.node.peers().all_support(FeatureLevel::MQTT) {
            return Err(invalid("MQTT is unavailable until all nodes of the cluster have been upgraded"));
        }
        let found = self.node.vhost(&vhost).ok_or_else(|| AdminError::NoSuchVhost(vhost.clone()))?;
        if found.mqtt().session(&client_id).is_some() {
            return Ok(None);
        }
        let shared =
            shared_subscriptions.into_iter().map(|(filter, (flags, id))| (filter.into(), SharedOptions { flags, id }));
        let session = Session {
            expiry_secs: expiry_seconds,
            disconnected_at_ms: clock::latest_ms(),
            shared: shared.collect(),
            ..Session::default()
        };
        Ok(Some(Change {
            vhost: vhost.into(),
            op: MqttOp::RestoreSession { client_id: client_id.into(), session }.into(),
        }))
    }
}

/// Adds the encoded arguments to an item whose JSON form does not preserve their types or bytes.
pub(super) fn add_encoded_arguments(item: &mut Value, arguments: &FieldTable) {
    if item["arguments"].as_object().is_some_and(|object| values::table(object) != *arguments) {
        let mut encoded = bytes::BytesMut::new();
        amqp::table::encode_table(arguments, &mut encoded);
        item[ENCODED_ARGUMENTS] = STANDARD.encode(&encoded[size_of::<u32>()..]).into();
    }
}

/// The exact arguments of an item, if it has them.
pub(super) fn encoded_arguments(item: &Map<String, Value>) -> Option<Result<FieldTable, AdminError>> {
    let decode = |encoded: &Value| {
        let entries = STANDARD.decode(encoded.as_str()?).ok()?;
        amqp::table::check_entries(&entries).ok()?;
        CheckedTable::decode(RawTable::new(&entries)).ok().map(FieldTable::from)
    };
    let invalid = || AdminError::Invalid(format!("'{ENCODED_ARGUMENTS}' is not a valid table"));
    item.get(ENCODED_ARGUMENTS).map(|encoded| decode(encoded).ok_or_else(invalid))
}
