//! Sessions and links, for listings. The fields are those of RabbitMQ's API.

use serde_json::{Value, json};
use session::Session;

use super::state::{Amqp10, Endpoint, Link};

/// All sessions of the connection, in the order of their numbers.
pub(super) fn sessions(state: &Amqp10, session: &Session) -> Vec<Value> {
    let mut endpoints: Vec<_> = state.endpoints.iter().collect();
    endpoints.sort_unstable_by_key(|(number, _)| **number);
    endpoints.into_iter().map(|(&number, endpoint)| describe_session(session, number, endpoint)).collect()
}

fn describe_session(session: &Session, number: u16, endpoint: &Endpoint) -> Value {
    let figures = endpoint.machine.figures();
    let unsettled = session.unsettled(number);
    let links = |is_incoming: bool| -> Vec<Value> {
        let is_wanted = |link: &Link| matches!(link, Link::Sender(_) | Link::Requests { .. }) == is_incoming;
        let found = endpoint.links.iter().filter(|(_, link)| is_wanted(link));
        found.filter_map(|(&handle, link)| describe_link(session, endpoint, handle, link)).collect()
    };
    json!({
        "channel_number": endpoint.machine.channel(),
        "handle_max": figures.handle_max,
        "next_incoming_id": figures.next_incoming_id,
        "incoming_window": figures.incoming_window,
        "next_outgoing_id": figures.next_outgoing_id,
        "remote_incoming_window": figures.remote_incoming_window,
        "outgoing_unsettled_deliveries": unsettled,
        "incoming_links": links(true),
        "outgoing_links": links(false),
    })
}

fn describe_link(session: &Session, endpoint: &Endpoint, handle: u32, link: &Link) -> Option<Value> {
    let figures = endpoint.machine.link_figures(handle)?;
    let (name, address) = match link {
        Link::Requests { name } | Link::Responses { name } => (name.as_ref(), "/management"),
        _ => endpoint.names.get(&handle).map(|(name, address)| (name.as_ref(), address.as_ref()))?,
    };
    let max_message_size = figures.max_message_size.map_or(Value::from("unlimited"), Value::from);
    if let Link::Sender(_) | Link::Requests { .. } = link {
        let mode = match figures.settled {
            Some(true) => "settled",
            Some(false) => "unsettled",
            None => "mixed",
        };
        return Some(json!({
            "handle": handle,
            "link_name": name,
            "snd_settle_mode": mode,
            "target_address": if address.is_empty() { Value::Null } else { address.into() },
            "max_message_size": max_message_size,
            "delivery_count": figures.delivery_count,
            "credit": figures.credit,
            "unconfirmed_messages": figures.unconfirmed,
        }));
    }
    let queue = if let Link::Receiver { consumer, .. } = link { session.consumer_queue(*consumer) } else { None };
    Some(json!({
        "handle": handle,
        "link_name": name,
        "source_address": address,
        "queue_name": queue.as_ref().map_or("", |queue| &queue.name),
        "send_settled": figures.settled,
        "max_message_size": max_message_size,
        "filter": [],
        "delivery_count": figures.delivery_count,
        "credit": figures.credit,
    }))
}
