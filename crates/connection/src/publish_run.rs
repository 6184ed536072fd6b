//! The short way for publishes that follow each other on a channel: small, whole, and to where one went before.
//!
//! What `content.rs` and `publish.rs` look up for each frame is looked up once for all of them. Nothing can fail here: a message that needs a check, an answer or
//! a change ends the run and goes the ordinary way.

use std::sync::Arc;

use amqp::Properties;
use dead_letter::death::DEATHS;
use metadata::Counted;
use shards::{OWN_BUFFER_BYTES, Route};

use crate::channel::ChannelState;
use crate::direct_reply;
use crate::publish::name_of;
use crate::session::{Phase, Session};

/// Property flags (AMQP 0-9-1 section 4.2.6.1) of what must be looked at before a message is routed.
const HEADERS: u16 = 1 << 13;
const EXPIRATION: u16 = 1 << 8;
const USER_ID: u16 = 1 << 4;
const REPLY_TO: u16 = 1 << 9;

impl Session {
    /// Stages the publishes that `input` begins with, and returns how many bytes they took. The node's metadata is up to date.
    pub(crate) fn publish_run(&mut self, input: &[u8]) -> usize {
        let Some(mut publish) = self.decoder.whole_publish(input).filter(|_| self.may_publish_in_runs()) else {
            return 0;
        };
        let (number, versions) = (publish.channel, self.versions());
        let largest_bytes = self.node.settings().max_message_bytes.min(OWN_BUFFER_BYTES as u64 - 1);
        let Some(channel) = self.channels.get_mut(&number).filter(|channel| {
            let is_free =
                channel.state == ChannelState::Open && channel.pending.is_none() && channel.assembler.is_idle();
            is_free && channel.transaction.is_none() && channel.moves_to.is_none()
        }) else {
            return 0;
        };
        let (mut rest, mut messages) = (input, 0);
        let mut last: Option<(&[u8], &Arc<Route>)> = None;
        while publish.channel == number
            && publish.body.len() as u64 <= largest_bytes
            && is_passed_on(publish.properties)
            && self.fan_out.has_room(&self.staging)
        {
            let envelope = publish.envelope;
            if last.is_none_or(|(known, ..)| known != envelope) {
                // The cache has only envelopes that were decoded, and that the user may publish with.
                let Some(route) = self.routes.get(envelope, versions).filter(|route| route.is_plain()) else { break };
                channel.tally.publishes(envelope);
                last = Some((envelope, route));
            }
            let Some((_, route)) = last else { break };
            let name = channel.confirms.as_ref().map_or(0, |it| route.name(self.node.shards(), name_of(number, it)));
            self.staging.enqueue_parts(route, envelope, publish.properties.raw(), publish.body, name);
            self.sizes.count(publish.body.len() as u64);
            channel.tally.of_publish(Counted::Publish, 1);
            channel.tally.of_publish(Counted::Route, route.copies);
            channel.tally.routed(route);
            if let Some(confirms) = &mut channel.confirms {
                confirms.published(channel.tally.exchange());
            }
            (rest, messages) = (publish.rest, messages + 1);
            let Some(next) = self.decoder.whole_publish(rest) else { break };
            publish = next;
        }
        self.publishes_in_flight |= messages > 0;
        self.tally.add(Counted::Publish, messages);
        if messages > 0 && channel.confirms.is_some() {
            self.confirm_with_turn(number, messages);
        }
        input.len() - rest.len()
    }

    fn may_publish_in_runs(&self) -> bool {
        self.phase == Phase::Running
            && self.user().authority().is_none()
            && !self.is_traced()
            && self.node.settings().interceptors.is_empty()
            && !self.node.alarms().block_publishers()
    }
}

/// Whether there is nothing in these properties to check, to change or to route by.
#[inline]
fn is_passed_on(properties: Properties<'_>) -> bool {
    let raw = properties.raw();
    let flags = u16::from_be_bytes([raw[0], raw[1]]);
    let is_of_broker = |name: &[u8]| ["CC", "BCC", DEATHS].iter().any(|known| known.as_bytes() == name);
    flags & (EXPIRATION | USER_ID) == 0
        && (flags & REPLY_TO == 0 || !direct_reply::is_request(raw))
        && (flags & HEADERS == 0
            || !properties.headers().unwrap_or_default().iter().any(|(name, _)| is_of_broker(name)))
}
