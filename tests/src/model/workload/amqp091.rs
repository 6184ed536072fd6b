//! The actions of AMQP 0-9-1 clients. An action that is not legal in the current state does nothing and returns `None`.

use super::{Workload, pick};
use crate::model::client091::{Channel, Mode};
use crate::model::clients::Clients;
use crate::model::history::{History, NEVER, Operation, RequestId, Route, Settlement};
use crate::model::message::{Content, MAX_BODY_BYTES};
use crate::model::profile::Action;
use crate::model::topology::{Binding, Exchange, KEYS, QueueId, QueueType};
use crate::model::transport::Phase;

/// The largest number of channels on a connection.
const MAX_CHANNELS: usize = 5;
/// The largest number of consumers on a channel.
const MAX_CONSUMERS: usize = 3;

/// A channel: the index of its client, and its number.
#[derive(Clone, Copy)]
struct Place(usize, u16);

impl Workload<'_> {
    /// A random usable channel that satisfies a condition.
    fn place(&mut self, condition: impl Fn(&History, &Channel) -> bool) -> Option<Place> {
        let Clients { history, amqp091, .. } = &*self.clients;
        let clients = amqp091.iter().enumerate().filter(|(_, client)| client.phase != Phase::Closing);
        let channels = clients.flat_map(|(index, client)| {
            client.channels.iter().map(move |(&number, channel)| (Place(index, number), channel))
        });
        let usable = channels.filter(|(_, channel)| channel.is_usable(history) && condition(history, channel));
        pick(&mut self.random, usable.map(|(place, _)| place))
    }

    /// A random channel that may use the queue. If the queue may not exist yet, the channel usually declares it first.
    fn place_for(&mut self, queue: QueueId) -> Option<Place> {
        let spec = &self.clients.history.queues[queue];
        let (owner, server_named) = (spec.owner, spec.server_named);
        if spec.name.is_empty() {
            return None;
        }
        let place =
            self.place(|history, channel| owner.is_none_or(|owner| owner == history.channels[channel.id].connection))?;
        if !self.is_declared(queue) && !server_named && self.random.percent(90) {
            self.request_any(place, Operation::Declare { queue, passive: false });
        }
        Some(place)
    }

    fn channel(&self, Place(index, number): Place) -> &Channel {
        &self.clients.amqp091[index].channels[&number]
    }

    fn request(&mut self, Place(index, number): Place, operation: Operation) -> Option<()> {
        self.clients.amqp091[index].request(&mut self.clients.history, number, operation, false);
        Some(())
    }

    /// Sends a method that has a `no-wait` flag, with or without it.
    fn request_any(&mut self, Place(index, number): Place, operation: Operation) -> Option<()> {
        let no_wait = self.random.percent(self.profile.no_wait);
        self.clients.amqp091[index].request(&mut self.clients.history, number, operation, no_wait);
        Some(())
    }

    pub(super) fn open_channel(&mut self, index: usize) -> Option<u16> {
        let mode = match self.random.percent(self.profile.transactions) {
            true => Mode::Transaction,
            false => *self.random.one_of(&[Mode::Confirm, Mode::Confirm, Mode::Confirm, Mode::Confirm, Mode::Plain]),
        };
        let client = &mut self.clients.amqp091[index];
        let has_room = client.phase != Phase::Closing && client.channels.len() < MAX_CHANNELS;
        has_room.then(|| client.open_channel(&mut self.clients.history, mode))
    }

    /// Performs the action of a race, which must concern exactly this queue.
    pub(super) fn perform_on(&mut self, action: Action, queue: QueueId) -> Option<()> {
        let spec = &self.clients.history.queues[queue];
        if spec.name.is_empty() || spec.holds_dead_letters {
            return None;
        }
        match action {
            Action::Publish => {
                let place = self.place(|_, channel| channel.mode == Mode::Confirm)?;
                self.publish(place, Route::Queue(queue))
            }
            Action::Settle => self.settle(Some(queue)),
            _ => {
                // A passive declaration of a missing queue closes its channel, so races need new channels.
                let index = pick(&mut self.random, 0..self.clients.amqp091.len())?;
                let opened = self.open_channel(index).map(|number| Place(index, number));
                let place = opened.or_else(|| self.place(|_, _| true))?;
                self.declare(place, queue)
            }
        }
    }

    pub(super) fn perform091(&mut self, action: Action, queue: QueueId) -> Option<()> {
        let spec = self.clients.history.queues[queue].clone();
        let is_stream = spec.kind == QueueType::Stream;
        let anywhere = self.place(|_, _| true);
        match action {
            Action::Publish => {
                let route = self.route(queue)?;
                let count = *self.random.one_of(&[1, 1, 1, 2, 6]);
                (0..count).try_for_each(|_| self.publish(anywhere?, route))
            }
            Action::Reply => {
                let history = &self.clients.history;
                let newest = history.reply_addresses.keys().rev().take(MAX_CONSUMERS);
                let consumer = *pick(&mut self.random, newest)?;
                self.publish(anywhere?, Route::Reply(consumer))
            }
            Action::Settle => self.settle(None),
            Action::Get if is_stream || (spec.single_active && spec.kind == QueueType::Quorum) => None,
            Action::Get => {
                let (place, no_ack) = (self.place_for(queue)?, self.no_ack(queue));
                self.request(place, Operation::Get { queue, no_ack })
            }
            Action::Consume => self.consume(queue),
            Action::ConsumeReplies => {
                let has_one = |history: &History, channel: &Channel| {
                    history
                        .requests
                        .iter()
                        .any(|request| request.channel == channel.id && request.operation == Operation::ConsumeReplies)
                };
                let place = self.place(|history, channel| !has_one(history, channel))?;
                self.request(place, Operation::ConsumeReplies)
            }
            Action::Cancel => {
                let place = self.place(|_, channel| !channel.consumers.is_empty())?;
                let consumer = *self.random.one_of(&self.clients.amqp091[place.0].channels[&place.1].consumers);
                if self.profile.rabbitmq && self.clients.history.requests[consumer].answered == NEVER {
                    return None;
                }
                self.watch(vec![consumer]);
                self.request_any(place, Operation::Cancel { consumer })
            }
            Action::Qos => {
                let prefetch = *self.random.one_of(&[0, 1, 2, 10]);
                self.request(anywhere?, Operation::Qos(prefetch))
            }
            Action::Recover => {
                let place = self
                    .place(|history, channel| channel.mode != Mode::Transaction && !reads_stream(history, channel))?;
                self.request(place, Operation::Recover)
            }
            Action::EndTransaction => {
                let place = self.place(|_, channel| channel.mode == Mode::Transaction)?;
                let operation = if self.random.percent(75) { Operation::Commit } else { Operation::Rollback };
                self.request(place, operation)
            }
            Action::NewQueue => self.create_queue(anywhere?),
            Action::Declare if spec.name.is_empty() => None,
            Action::Declare => self.declare(anywhere?, queue),
            Action::Bind | Action::Purge | Action::Delete if spec.holds_dead_letters => None,
            Action::Bind => {
                let place = self.place_for(queue)?;
                self.bind(place, queue)
            }
            Action::Unbind => {
                let bindings = self.clients.history.requests.iter().filter_map(|request| match request.operation {
                    Operation::Bind(binding) => Some(binding),
                    _ => None,
                });
                let binding = pick(&mut self.random, bindings)?;
                let place = self.place_for(binding.queue)?;
                self.request(place, Operation::Unbind(binding))
            }
            Action::Purge if is_stream => None,
            Action::Purge => {
                let place = self.place_for(queue)?;
                self.request_any(place, Operation::Purge { queue })
            }
            Action::Delete if !self.profile.allows_churn(spec.kind) => None,
            Action::Delete => {
                let place = self.place_for(queue)?;
                let [if_unused, if_empty] =
                    [(); 2].map(|()| spec.kind == QueueType::Classic && self.random.percent(25));
                self.request_any(place, Operation::Delete { queue, if_unused, if_empty })
            }
            Action::OpenChannel => {
                let index = pick(&mut self.random, 0..self.clients.amqp091.len())?;
                self.open_channel(index).map(drop)
            }
            Action::CloseChannel => {
                let place = self.place(|_, channel| !channel.consumers.is_empty()).or(anywhere)?;
                self.publish_ahead(place);
                self.watch(self.channel(place).consumers.clone());
                self.request(place, Operation::Close)?;
                self.open_channel(place.0).map(drop)
            }
            Action::CloseConnection => {
                let client = self.clients.amqp091.get_mut(anywhere?.0).filter(|client| client.phase == Phase::Open)?;
                client.close(&mut self.clients.history);
                let consumers = client.channels.values().flat_map(|channel| channel.consumers.clone()).collect();
                self.watch(consumers);
                Some(())
            }
            Action::CloseSocket => {
                self.close_socket(anywhere?.0);
                Some(())
            }
            Action::Amqp10 => unreachable!("not an action of AMQP 0-9-1"),
        }
    }

    /// Publishes on the same connection to a queue that the channel consumes from, so that the broker is still busy
    /// with that queue when the channel's next method arrives.
    fn publish_ahead(&mut self, place: Place) -> Option<()> {
        let history = &self.clients.history;
        let queue = history.requests[*self.channel(place).consumers.last()?].operation.queue()?;
        if history.queues[queue].holds_dead_letters || !self.random.percent(self.profile.races) {
            return None;
        }
        let connection = self.clients.amqp091[place.0].id;
        let sibling = self.place(|history, channel| {
            history.channels[channel.id].connection == connection && channel.mode != Mode::Transaction
        })?;
        let content = Content { length: MAX_BODY_BYTES, ..self.content(Route::Queue(queue)) };
        self.clients.amqp091[place.0].publish(
            &mut self.clients.history,
            sibling.1,
            Route::Queue(queue),
            content,
            false,
        );
        Some(())
    }

    /// Arranges a race for the moment at which the broker confirms the end of these consumers.
    pub(super) fn watch(&mut self, consumers: Vec<RequestId>) {
        if self.random.percent(self.profile.races) {
            self.ending.extend(consumers);
        }
    }

    /// Closes a socket after one more write, which can end at any byte.
    fn close_socket(&mut self, index: usize) {
        let mut client = self.clients.amqp091.swap_remove(index);
        let history = &mut self.clients.history;
        let now = history.now();
        history.connection_closing(client.id, now);
        client.poll(history);
    }

    fn publish(&mut self, place: Place, route: Route) -> Option<()> {
        let mut content = self.content(route);
        if !matches!(route, Route::Reply(_)) && self.random.percent(50) {
            let is_for_replies =
                |&id: &RequestId| self.clients.history.requests[id].operation == Operation::ConsumeReplies;
            content.reply_to = self.channel(place).consumers.iter().copied().find(is_for_replies);
        }
        let mandatory = self.random.percent(20);
        self.clients.amqp091[place.0].publish(&mut self.clients.history, place.1, route, content, mandatory);
        Some(())
    }

    /// Settles a random delivery, or requeues one of the given queue.
    fn settle(&mut self, requeue_to: Option<QueueId>) -> Option<()> {
        let fits =
            |history: &History, delivery: usize| requeue_to.is_none() || history.queue_of(delivery) == requeue_to;
        let place = self.place(|history, channel| channel.held.values().any(|&delivery| fits(history, delivery)))?;
        let how = if requeue_to.is_some() { Settlement::Requeue } else { self.settlement() };
        let Clients { history, amqp091, .. } = &mut *self.clients;
        let channel = &amqp091[place.0].channels[&place.1];
        let (&tag, _) = pick(&mut self.random, channel.held.iter().filter(|(_, delivery)| fits(history, **delivery)))?;
        let how = if reads_stream(history, channel) { Settlement::Ack } else { how };
        amqp091[place.0].settle(history, place.1, tag, self.random.percent(30), how);
        Some(())
    }

    fn consume(&mut self, queue: QueueId) -> Option<()> {
        let place = self.place_for(queue).filter(|&place| self.channel(place).consumers.len() < MAX_CONSUMERS)?;
        let spec = &self.clients.history.queues[queue];
        let has_priority = !(self.profile.rabbitmq && spec.single_active);
        let exclusive = spec.exclusive_consumers && self.random.percent(40);
        if spec.kind == QueueType::Stream {
            let prefetch = *self.random.one_of(&[1, 5, 50]);
            self.request(place, Operation::Qos(prefetch));
        }
        let priority = if has_priority { *self.random.one_of(&[0, 0, 0, 0, 5, -1]) } else { 0 };
        let no_ack = self.no_ack(queue);
        self.request_any(place, Operation::Consume { queue, no_ack, exclusive, priority })
    }

    fn bind(&mut self, place: Place, queue: QueueId) -> Option<()> {
        let (exchange, key) = (*self.random.one_of(&Exchange::BINDABLE), self.random.below(KEYS.len() as u64) as usize);
        self.request_any(place, Operation::Bind(Binding { exchange, queue, key }))
    }

    fn create_queue(&mut self, place: Place) -> Option<()> {
        let queue = self.new_queue(self.clients.amqp091[place.0].id)?;
        let declare = Operation::Declare { queue, passive: false };
        if !self.profile.allows_churn(self.clients.history.queues[queue].kind) {
            let place =
                Place(place.0, self.clients.amqp091[place.0].open_channel(&mut self.clients.history, Mode::Confirm));
            self.request(place, declare);
            self.request(place, Operation::Close);
            return self.clients.await_replies(0);
        }
        match self.clients.history.queues[queue].server_named {
            true => self.request(place, declare),
            false => self.request_any(place, declare),
        };
        if self.profile.uses(Action::CloseSocket) && self.random.percent(20) {
            self.close_socket(place.0);
        }
        Some(())
    }

    /// Declares a queue that has a name, and then often uses it on the same channel without waiting.
    fn declare(&mut self, place: Place, queue: QueueId) -> Option<()> {
        let history = &self.clients.history;
        let spec = &history.queues[queue];
        let is_foreign = spec.owner.is_some_and(|owner| {
            owner != self.clients.amqp091[place.0].id || history.connections[owner].closing != NEVER
        });
        let (may_use, passive) = (!spec.holds_dead_letters, is_foreign || spec.server_named || self.random.percent(50));
        self.request_any(place, Operation::Declare { queue, passive });
        if may_use && !passive && self.profile.uses(Action::Bind) && self.random.percent(30) {
            self.bind(place, queue);
        }
        (may_use && self.random.percent(50)).then(|| self.publish(place, Route::Queue(queue)))?
    }
}

/// Whether the channel has had a consumer of a stream. Streams support no settlement other than `basic.ack`.
fn reads_stream(history: &History, channel: &Channel) -> bool {
    history.requests.iter().filter(|request| request.channel == channel.id).any(|request| {
        matches!(request.operation, Operation::Consume { queue, .. } if history.queues[queue].kind == QueueType::Stream)
    })
}
