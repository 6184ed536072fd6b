//! The actions of AMQP 1.0 clients. They use the queues and exchanges that the AMQP 0-9-1 clients declare.

use super::{Workload, pick};
use crate::model::client10::Link;
use crate::model::history::{Operation, Route, Settlement};
use crate::model::profile::Action;
use crate::model::topology::{QueueId, QueueType};
use crate::model::transport::Phase;

/// The largest number of sessions on a connection.
const MAX_SESSIONS: usize = 2;
/// The largest number of links in a session.
const MAX_LINKS: usize = 6;

/// A session: the index of its client, and its channel number.
#[derive(Clone, Copy)]
struct Place(usize, u16);

impl Workload<'_> {
    pub(super) fn perform10(&mut self, queue: QueueId) -> Option<()> {
        let open = self.clients.amqp10.iter().enumerate().filter(|(_, client)| client.phase == Phase::Open);
        let (index, client) = pick(&mut self.random, open)?;
        let usable = client.sessions.iter().filter(|(_, session)| session.is_usable());
        let number = pick(&mut self.random, usable.map(|(&number, _)| number));
        if client.sessions.len() < MAX_SESSIONS && (number.is_none() || self.random.percent(5)) {
            self.clients.amqp10[index].begin();
        }
        let place @ Place(_, number) = Place(index, number?);
        match self.random.below(200) {
            0..70 => return self.transfer(place),
            70..120 => return self.dispose(place),
            120..150 => {
                let (handle, _) = self.link(place, |operation, _| matches!(operation, Operation::Consume { .. }))?;
                self.clients.amqp10[index].grant(number, handle, *self.random.one_of(&[1, 1, 5, 50]));
            }
            150..185 => return self.attach(place, queue),
            185..197 => {
                let (handle, _) = self.link(place, |_, _| true)?;
                self.watch(vec![self.clients.amqp10[index].sessions[&number].links[&handle].request]);
                self.clients.amqp10[index].detach(&mut self.clients.history, number, handle);
            }
            197 if self.profile.uses(Action::CloseChannel) => {
                self.clients.amqp10[index].end(&mut self.clients.history, number)
            }
            198 if self.profile.uses(Action::CloseConnection) => {
                self.clients.amqp10[index].close(&mut self.clients.history)
            }
            199 if self.profile.uses(Action::CloseSocket) => {
                let (mut client, now) = (self.clients.amqp10.swap_remove(index), self.clients.history.now());
                self.clients.history.connection_closing(client.id, now);
                client.poll(&mut self.clients.history);
            }
            _ => {}
        }
        Some(())
    }

    /// The attached links of a session that satisfy a condition, each with the operation that attached it.
    fn links(
        &self,
        Place(index, number): Place,
        condition: impl Fn(Operation, &Link) -> bool,
    ) -> Vec<(u32, Operation)> {
        let links = self.clients.amqp10[index].sessions[&number].links.iter().filter(|(_, link)| link.is_attached());
        let fitting = links.filter_map(|(&handle, link)| {
            let operation = self.clients.history.requests[link.request].operation;
            condition(operation, link).then_some((handle, operation))
        });
        fitting.collect()
    }

    fn link(&mut self, place: Place, condition: impl Fn(Operation, &Link) -> bool) -> Option<(u32, Operation)> {
        let links = self.links(place, condition);
        pick(&mut self.random, links)
    }

    fn attach(&mut self, Place(index, number): Place, queue: QueueId) -> Option<()> {
        let spec = &self.clients.history.queues[queue];
        let is_shared = spec.owner.is_none() && !spec.exclusive_consumers;
        if !is_shared
            || !self.is_declared(queue)
            || self.clients.amqp10[index].sessions[&number].links.len() >= MAX_LINKS
        {
            return None;
        }
        let operation = match self.profile.uses(Action::Consume) && self.random.percent(40) {
            true => Operation::Consume { queue, no_ack: self.no_ack(queue), exclusive: false, priority: 0 },
            false => Operation::AttachSender(self.route(queue)?),
        };
        self.clients.amqp10[index].attach(&mut self.clients.history, number, operation);
        Some(())
    }

    fn transfer(&mut self, place: Place) -> Option<()> {
        let mut messages: Vec<(u32, Route, _)> = Vec::new();
        for (handle, operation) in self.links(place, |_, link| link.credit() > 0) {
            if let Operation::AttachSender(route) = operation
                && self.random.percent(60)
            {
                messages.push((handle, route, self.content(route)));
            }
        }
        self.clients.amqp10[place.0].publish(&mut self.clients.history, place.1, messages);
        Some(())
    }

    fn dispose(&mut self, place @ Place(index, number): Place) -> Option<()> {
        let (handle, operation) = self.link(place, |_, link| !link.held.is_empty())?;
        let is_stream = self.clients.history.queues[operation.queue()?].kind == QueueType::Stream;
        let how = if is_stream { Settlement::Ack } else { self.settlement() };
        let id = *pick(&mut self.random, self.clients.amqp10[index].sessions[&number].links[&handle].held.keys())?;
        self.clients.amqp10[index].settle(&mut self.clients.history, number, handle, id, how);
        Some(())
    }
}
