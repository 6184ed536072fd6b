//! Sessions and links, for listings. The fields are those of RabbitMQ's API.

use serde_json::{Value, json};

use super::{Conversation, Link};
use crate::session::Session;

impl Session {
    /// All sessions of a client of AMQP 1.0, by their numbers.
    pub(crate) fn describe_sessions(&self) -> Vec<Value> {
        let conversations = self.amqp10.iter().flat_map(|amqp10| &amqp10.conversations);
        let mut sessions: Vec<_> = conversations.collect();
        sessions.sort_unstable_by_key(|(number, _)| **number);
        sessions.into_iter().map(|(&number, conversation)| self.describe_session(number, conversation)).collect()
    }

    fn describe_session(&self, number: u16, conversation: &Conversation) -> Value {
        let figures = conversation.talk.figures();
        let unsettled = self.channels.get(&number).map_or(0, |channel| channel.unacked.iter().count());
        let links = |is_incoming: bool| -> Vec<Value> {
            let is_wanted = |link: &Link| matches!(link, Link::Sender(_) | Link::Requests { .. }) == is_incoming;
            let found = conversation.links.iter().filter(|(_, link)| is_wanted(link));
            found.filter_map(|(&handle, link)| self.describe_link(conversation, handle, link)).collect()
        };
        json!({
            "channel_number": conversation.talk.channel(),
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

    fn describe_link(&self, conversation: &Conversation, handle: u32, link: &Link) -> Option<Value> {
        let figures = conversation.talk.link_figures(handle)?;
        let (name, address) = match link {
            Link::Requests { name } | Link::Answers { name } => (name.as_ref(), "/management"),
            _ => conversation.named.get(&handle).map(|(name, address)| (name.as_ref(), address.as_ref()))?,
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
        let queue = match link {
            Link::Receiver { local, .. } => self.consumers.get(local).and_then(|consumer| {
                self.vhost.as_ref()?.read().find_queue_by_id(consumer.queue).map(|queue| queue.name.to_string())
            }),
            _ => None,
        };
        Some(json!({
            "handle": handle,
            "link_name": name,
            "source_address": address,
            "queue_name": queue.unwrap_or_default(),
            "send_settled": figures.settled,
            "max_message_size": max_message_size,
            "filter": [],
            "delivery_count": figures.delivery_count,
            "credit": figures.credit,
        }))
    }
}
