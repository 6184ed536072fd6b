//! What messages say of the brokers that they came through: the header `x-received-from`, the latest first. It is why a message does not run in circles.

use amqp::{AMQPValue, Properties, PropertiesBuilder, Property, RawArray, RawTable, RawValue, TableWriter};

use crate::message::{Delivered, Rewrite, Rewritten};

/// Where a message was.
const RECEIVED_FROM: &str = "x-received-from";
/// The routing keys of a message beside its own. In a queue they would send it on.
const CC: &str = "CC";

/// A link, as messages name it.
#[derive(Debug)]
pub(crate) struct Received {
    /// Exchange and routing key at the destination as short strings; an exchange alone keeps the key.
    pub(crate) envelope: Vec<u8>,
    /// `exchange` or `queue`.
    pub(crate) kind: &'static str,
    /// Its name.
    pub(crate) name: String,
    /// Without secrets.
    pub(crate) uri: String,
    /// The cluster that the message comes from, if it says its name, and the virtual host there.
    pub(crate) cluster: Option<String>,
    pub(crate) vhost: String,
    /// The cluster and virtual host that it goes to.
    pub(crate) own_cluster: String,
    pub(crate) own_vhost: String,
    pub(crate) max_hops: usize,
    pub(crate) trusts_user_id: bool,
    /// The last envelope.
    pub(crate) scratch: Vec<u8>,
}

fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(value.into())
}

fn is_text(value: Option<RawValue<'_>>, expected: &str) -> bool {
    matches!(value, Some(RawValue::LongStr(text)) if text == expected.as_bytes())
}

/// The stations so far.
fn stations(headers: Option<RawTable<'_>>) -> Option<RawArray<'_>> {
    match headers?.get(RECEIVED_FROM) {
        Some(RawValue::Array(stations)) => Some(stations),
        _ => None,
    }
}

impl Received {
    fn is_queue(&self) -> bool {
        self.kind == "queue"
    }

    /// Whether a message of an exchange may come here: it was here before, or in too many places.
    fn goes_on(&self, stations: Option<RawArray<'_>>) -> bool {
        let Some(stations) = stations.filter(|_| !self.is_queue()) else { return true };
        let is_here = |station: RawValue<'_>| match station {
            RawValue::Table(station) => {
                is_text(station.get("cluster-name"), &self.own_cluster)
                    && is_text(station.get("vhost"), &self.own_vhost)
            }
            _ => false,
        };
        stations.iter().count() < self.max_hops && !stations.iter().any(is_here)
    }

    /// Whether a station of a message of a queue is this link.
    fn is_this(&self, station: RawTable<'_>) -> bool {
        is_text(station.get("uri"), &self.uri) && is_text(station.get(self.kind), &self.name)
    }

    fn headers(&self, delivery: Delivered<'_>, headers: RawTable<'_>, before: Option<RawArray<'_>>) -> Vec<u8> {
        let mut table = TableWriter::new();
        table.copy_without(headers, if self.is_queue() { &[RECEIVED_FROM, CC] } else { &[RECEIVED_FROM] });
        let mut visits = 0;
        if self.is_queue() {
            if before.is_none() {
                // Later it is known to be the default exchange, and the queue.
                let (exchange, key) = split(delivery.envelope);
                table.put("x-original-exchange", RawValue::LongStr(exchange));
                table.put("x-original-routing-key", RawValue::LongStr(key));
            }
            if let Some(copies) = headers.get(CC) {
                table.put("x-original-cc", copies);
            }
        }
        table.put_array(RECEIVED_FROM, |stations| {
            let mut others = amqp::ArrayWriter::new();
            for station in before.into_iter().flat_map(|before| before.iter()) {
                match station {
                    RawValue::Table(station) if self.is_queue() && self.is_this(station) => {
                        visits = station.get("visit-count").and_then(|count| count.as_i64()).unwrap_or(0);
                    }
                    other => others.put(other),
                }
            }
            stations.put_table(|station| {
                station.put_value("uri", &text(&self.uri));
                station.put_value(self.kind, &text(&self.name));
                station.put_value("redelivered", &AMQPValue::Boolean(delivery.is_redelivered));
                if self.is_queue() {
                    station.put_value("visit-count", &AMQPValue::LongLongInt(visits.saturating_add(1)));
                } else {
                    if let Some(cluster) = &self.cluster {
                        station.put_value("cluster-name", &text(cluster));
                    }
                    station.put_value("vhost", &text(&self.vhost));
                }
            });
            stations.copy(others.array());
        });
        table.finish()
    }
}

/// Exchange and routing key of an envelope.
fn split(envelope: &[u8]) -> (&[u8], &[u8]) {
    let (&length, rest) = envelope.split_first().unwrap_or((&0, &[]));
    let (exchange, key) = rest.split_at_checked(length.into()).unwrap_or((rest, &[]));
    (exchange, key.get(1..).unwrap_or_default())
}

impl Rewrite for Received {
    fn rewrite<'a>(&'a mut self, delivery: Delivered<'a>, properties: &'a [u8]) -> Rewritten<'a> {
        let repaired = crate::message::without_scalar_cc(properties);
        let properties = Properties::from_raw_trusted(repaired.as_deref().unwrap_or(properties));
        let headers = properties.headers();
        let before = stations(headers);
        if !self.goes_on(before) {
            return Rewritten::discarded();
        }
        let mut builder = PropertiesBuilder::from(properties);
        if !self.trusts_user_id {
            builder = builder.remove(Property::UserId);
        }
        let headers = self.headers(delivery, headers.unwrap_or(RawTable::new(&[])), before);
        let properties = Some(builder.set_headers_raw(&headers).build());
        self.scratch.clear();
        self.scratch.extend_from_slice(&self.envelope);
        if !self.is_queue() {
            let (_, key) = split(delivery.envelope);
            self.scratch.push(u8::try_from(key.len()).unwrap_or(u8::MAX));
            self.scratch.extend_from_slice(key);
        }
        Rewritten { envelope: &self.scratch, properties }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use topology::values;

    use super::*;
    use crate::message::NOWHERE;

    fn link(kind: &'static str, max_hops: usize) -> Received {
        Received {
            envelope: if kind == "queue" { b"\0\x01q".to_vec() } else { b"\x01x".to_vec() },
            kind,
            name: "it".to_owned(),
            uri: "amqp://up".to_owned(),
            cluster: Some("up".to_owned()),
            vhost: "/".to_owned(),
            own_cluster: "here".to_owned(),
            own_vhost: "/".to_owned(),
            max_hops,
            trusts_user_id: false,
            scratch: Vec::new(),
        }
    }

    /// Where a message goes, and its properties then.
    fn sent(link: &mut Received, properties: &Value) -> (Vec<u8>, Value) {
        let raw = values::wire_properties(properties.as_object().expect("an object")).expect("valid");
        let delivery = Delivered { envelope: b"\x01y\x01k", is_redelivered: false };
        let Rewritten { envelope, properties } = link.rewrite(delivery, &raw);
        let properties = properties.map(|raw| values::properties(Properties::from_raw_trusted(&raw)).into());
        (envelope.to_vec(), properties.unwrap_or_default())
    }

    #[test]
    fn a_message_says_where_it_was_and_goes_to_the_exchange_with_its_key() {
        let (envelope, properties) = sent(&mut link("exchange", 1), &json!({"user_id": "u", "headers": {"n": 1}}));
        assert_eq!(envelope, b"\x01x\x01k");
        assert_eq!(properties["user_id"], Value::Null);
        assert_eq!(properties["headers"]["n"], 1);
        let station =
            json!({"uri": "amqp://up", "exchange": "it", "redelivered": false, "cluster-name": "up", "vhost": "/"});
        assert_eq!(properties["headers"][RECEIVED_FROM], json!([station]));
    }

    #[test]
    fn a_message_that_was_here_or_in_too_many_places_goes_nowhere() {
        let been = |cluster: &str| json!({"headers": {RECEIVED_FROM: [{"cluster-name": cluster, "vhost": "/"}]}});
        assert_eq!(sent(&mut link("exchange", 1), &been("other")).0, NOWHERE);
        assert_eq!(sent(&mut link("exchange", 2), &been("other")).0, b"\x01x\x01k");
        assert_eq!(sent(&mut link("exchange", 2), &been("here")).0, NOWHERE);
        assert_eq!(NOWHERE[1] as usize, NOWHERE.len() - 2);
    }

    #[test]
    fn a_discarded_message_loses_its_cc_header() {
        let original = json!({"headers": {"CC": ["q"], RECEIVED_FROM: [{"cluster-name": "here", "vhost": "/"}]}});
        let (envelope, properties) = sent(&mut link("exchange", 2), &original);
        assert_eq!(envelope, NOWHERE);
        assert!(properties.is_object(), "the link publishes the original properties");
        assert_eq!(properties["headers"]["CC"], Value::Null);
    }

    #[test]
    fn a_message_of_a_queue_may_come_again_and_is_counted() {
        let mut link = link("queue", 1);
        let (envelope, first) = sent(&mut link, &json!({"headers": {"CC": ["other"]}}));
        assert_eq!(envelope, b"\0\x01q");
        let headers = &first["headers"];
        assert_eq!((&headers["x-original-exchange"], &headers["x-original-routing-key"]), (&json!("y"), &json!("k")));
        assert_eq!((&headers["x-original-cc"], &headers["CC"]), (&json!(["other"]), &Value::Null));
        let (_, second) = sent(&mut link, &first);
        let stations = second["headers"][RECEIVED_FROM].as_array().expect("a list");
        assert_eq!((stations.len(), &stations[0]["visit-count"]), (1, &json!(2)));
    }
}
