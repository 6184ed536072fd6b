//! What a history implies about the broker's state: which queues and bindings existed when, and who held a message.

use crate::model::history::{
    ChannelId, DeliveryId, FaultKind, History, MILLISECOND, MessageId, NEVER, Operation, Publish, Request, RequestId,
    Route, Settlement, Time,
};
use crate::model::topology::{Binding, LONG_TTL, QueueId, QueueType};
use std::collections::BTreeMap;

/// A period in which something can take effect.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) from: Time,
    pub(super) to: Time,
    /// The channel of the request that opened the window. Later frames of that channel follow the effect.
    pub(super) channel: Option<ChannelId>,
}

impl Window {
    fn since(from: Time) -> Window {
        Window { from, to: NEVER, channel: None }
    }

    /// The window of a request. The client cannot know when a `no-wait` request became visible to other channels.
    pub(super) fn of(request: &Request) -> Window {
        let to = if request.no_wait { NEVER } else { request.answered };
        Window { from: request.sent, to, channel: Some(request.channel) }
    }

    /// Whether the effect can fall between a frame that was sent on `channel` at `from`, and the time `to`.
    pub(super) fn overlaps(self, channel: ChannelId, from: Time, to: Time) -> bool {
        let is_earlier = self.to < from || (self.channel == Some(channel) && self.from < from);
        self.from != NEVER && self.from <= to && !is_earlier
    }
}

/// One copy of a message: in a queue that it was routed to, or in the dead-letter queue of such a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Copy {
    pub(super) message: MessageId,
    pub(super) queue: QueueId,
    /// For a dead letter, the queue that it left.
    pub(super) origin: Option<QueueId>,
}

/// A history with the indexes that the rules need.
pub(super) struct Model<'a> {
    pub(super) history: &'a History,
    /// For each queue, the requests that name it.
    requests: Vec<Vec<RequestId>>,
    /// For each queue, the requests that bind it.
    binds: Vec<Vec<&'a Request>>,
    /// For each queue, the periods in which it can have been deleted.
    removals: Vec<Vec<Window>>,
    /// The deliveries of each copy, in the order of their arrival.
    pub(super) copies: BTreeMap<Copy, Vec<DeliveryId>>,
}

impl<'a> Model<'a> {
    pub(super) fn new(history: &'a History) -> Model<'a> {
        let mut model = Model {
            history,
            requests: vec![Vec::new(); history.queues.len()],
            binds: vec![Vec::new(); history.queues.len()],
            removals: Vec::new(),
            copies: BTreeMap::new(),
        };
        for (id, request) in history.requests.iter().enumerate() {
            let failure = history.channels[request.channel].error.as_ref();
            let is_refused = request.answered == NEVER && failure.is_some_and(|error| error.candidates == [id]);
            if let Some(queue) = request.operation.queue().filter(|_| !is_refused) {
                model.requests[queue].push(id);
                model.binds[queue].extend(matches!(request.operation, Operation::Bind(_)).then_some(request));
            }
        }
        model.removals = (0..history.queues.len()).map(|queue| model.find_removals(queue)).collect();
        for (id, delivery) in history.deliveries.iter().enumerate() {
            if let Some(queue) = history.queue_of(id) {
                let copy =
                    Copy { message: delivery.message, queue, origin: delivery.death.as_ref().map(|death| death.0) };
                model.copies.entry(copy).or_default().push(id);
            }
        }
        model
    }

    /// The requests that name a queue, except those that the broker is known to have refused.
    pub(super) fn requests_of(&self, queue: QueueId) -> impl Iterator<Item = (RequestId, &'a Request)> + Clone {
        self.requests[queue].iter().map(|&id| (id, &self.history.requests[id]))
    }

    pub(super) fn deliveries_of(&self, copy: Copy) -> &[DeliveryId] {
        self.copies.get(&copy).map_or(&[], Vec::as_slice)
    }

    fn find_removals(&self, queue: QueueId) -> Vec<Window> {
        let (history, spec) = (self.history, &self.history.queues[queue]);
        let mut windows = Vec::new();
        windows.extend(spec.owner.map(|owner| Window::since(history.connections[owner].closing)));
        for (_, request) in self.requests_of(queue) {
            match request.operation {
                Operation::Delete { .. } => windows.push(Window::of(request)),
                Operation::Consume { .. } if spec.auto_delete => {
                    windows.push(Window::since(self.stopping(request)));
                    windows.extend(history.faults.iter().map(|fault| Window::since(fault.from)));
                }
                Operation::Declare { passive: false, .. } => {
                    windows.extend(spec.expires.filter(|&ttl| ttl < LONG_TTL).map(|_| Window::since(request.sent)));
                    // A transient or exclusive queue lives on the node through which it was declared.
                    let node = history.node_of(request.channel);
                    let faults = history.faults.iter().filter(|fault| fault.affects(node) && request.sent < fault.to);
                    windows.extend(
                        faults.filter(|_| !spec.durable || spec.owner.is_some()).map(|fault| Window::since(fault.from)),
                    );
                }
                _ => {}
            }
        }
        windows
    }

    /// Whether the queue can have been deleted between a frame sent on `channel` at `from` and the time `to`.
    pub(super) fn may_be_removed(&self, queue: QueueId, channel: ChannelId, from: Time, to: Time) -> bool {
        self.removals[queue].iter().any(|window| window.overlaps(channel, from, to))
    }

    /// Whether a node was unhealthy at some time in this period.
    pub(super) fn has_fault(&self, from: Time, to: Time) -> bool {
        let mut faults = self.history.faults.iter().filter(|fault| !fault.kind.is_online_operation());
        faults.any(|fault| fault.from <= to && from <= fault.to)
    }

    /// Whether a queue can have restarted or changed its leader in this period.
    pub(super) fn may_fail_over(&self, from: Time, to: Time) -> bool {
        self.history.failover_possible || self.has_fault(from, to)
    }

    /// Whether a successful request precedes a frame that is sent on `channel` at `time`. A request that finds its
    /// queue or binding already created by a concurrent request shows only what its own node knows.
    fn precedes(&self, request: &Request, channel: ChannelId, time: Time) -> bool {
        if request.answered == NEVER || request.channel == channel {
            return request.answered != NEVER && request.sent < time;
        }
        let is_only_one = || {
            let queue = request.operation.queue().expect("a request that names a queue");
            let is_rival = |other: &Request| other.operation == request.operation && other.sent != request.sent;
            !matches!(request.operation, Operation::Declare { passive: true, .. })
                && !self.requests_of(queue).any(|(_, other)| {
                    is_rival(other) && Window::of(other).overlaps(request.channel, request.sent, request.answered)
                })
        };
        let is_same_node = self.history.node_of(request.channel) == self.history.node_of(channel);
        Window::of(request).to < time && (is_same_node || is_only_one())
    }

    /// Whether the queue certainly existed from a frame sent on `channel` at `from` until the time `to`.
    pub(super) fn must_exist(&self, queue: QueueId, channel: ChannelId, from: Time, to: Time) -> bool {
        self.requests_of(queue).any(|(_, declare)| {
            matches!(declare.operation, Operation::Declare { .. })
                && self.precedes(declare, channel, from)
                && !self.may_be_removed(queue, declare.channel, declare.sent, to)
        })
    }

    fn unbinds(&self, binding: Binding) -> impl Iterator<Item = &'a Request> {
        self.requests_of(binding.queue)
            .map(|(_, request)| request)
            .filter(move |request| request.operation == Operation::Unbind(binding))
    }

    /// The requests that bind the queue so that it matches the route.
    fn binds(&self, queue: QueueId, route: Route) -> impl Iterator<Item = (Binding, &'a Request)> {
        self.binds[queue].iter().filter_map(move |&request| match (request.operation, route) {
            (Operation::Bind(binding), Route::Exchange(exchange, key)) if binding.matches(exchange, key) => {
                Some((binding, request))
            }
            _ => None,
        })
    }

    /// The latest time at which the broker can have routed a message.
    pub(super) fn routed_by(publish: &Publish) -> Time {
        publish.confirmed.min(publish.nacked).min(publish.returned)
    }

    /// Whether the broker must have routed the message to the queue, if it routed the message at all.
    pub(super) fn must_route(&self, publish: &Publish, queue: QueueId) -> bool {
        let (channel, from, to) = (publish.channel, publish.sent, Self::routed_by(publish));
        (publish.route == Route::Queue(queue) && self.must_exist(queue, channel, from, to))
            || self.binds(queue, publish.route).any(|(binding, bind)| {
                self.precedes(bind, channel, from)
                    && !self.may_be_removed(queue, bind.channel, bind.sent, to)
                    && !self.unbinds(binding).any(|unbind| Window::of(unbind).overlaps(bind.channel, bind.sent, to))
            })
    }

    /// Whether the broker can have routed the message to the queue.
    pub(super) fn may_route(&self, publish: &Publish, queue: QueueId) -> bool {
        publish.route == Route::Queue(queue)
            || self.binds(queue, publish.route).any(|(binding, bind)| {
                let undoes = |unbind: &Request| {
                    Window::of(bind).to < unbind.sent && self.precedes(unbind, publish.channel, publish.sent)
                };
                bind.sent < Self::routed_by(publish) && !self.unbinds(binding).any(undoes)
            })
    }

    /// The earliest time at which a consumer or a `basic.get` can have stopped receiving.
    pub(super) fn stopping(&self, receiver: &Request) -> Time {
        receiver.cancelling.min(self.history.channels[receiver.channel].closing)
    }

    /// The period in which a receiver can have taken messages that the client never saw.
    pub(super) fn blind_window(&self, receiver: &Request) -> Option<Window> {
        let channel = &self.history.channels[receiver.channel];
        let is_blind = match receiver.operation {
            Operation::Get { .. } => receiver.answered == NEVER,
            Operation::Consume { .. } => receiver.cancelled == NEVER && channel.closing != NEVER,
            _ => return None,
        };
        let ended =
            if matches!(receiver.operation, Operation::Get { .. }) { receiver.answered } else { receiver.cancelled };
        let to = ended.min(channel.closed);
        // An election moves only durable queues.
        let is_durable = receiver.operation.queue().is_some_and(|queue| self.history.queues[queue].durable);
        let mut faults = self.history.faults.iter().filter(|fault| is_durable || fault.kind != FaultKind::Election);
        (is_blind || faults.any(|fault| fault.from <= to && receiver.sent <= fault.to)).then_some(Window {
            from: receiver.sent,
            to,
            channel: None,
        })
    }

    /// Whether a receiver other than `except` can have held a message unseen and returned it before the time `to`.
    pub(super) fn may_hide(&self, queue: QueueId, except: RequestId, to: Time) -> bool {
        self.requests_of(queue).any(|(id, receiver)| {
            let may_hold = match receiver.operation {
                Operation::Consume { .. } => true,
                Operation::Get { .. } => receiver.answered == NEVER,
                _ => false,
            };
            id != except && may_hold && receiver.sent < to && self.stopping(receiver) < to
        })
    }

    pub(super) fn is_no_ack(request: &Request) -> bool {
        matches!(request.operation, Operation::Get { no_ack: true, .. } | Operation::Consume { no_ack: true, .. })
    }

    /// The earliest time at which a delivered message can have returned to its queue, if no node fails.
    pub(super) fn released(&self, id: DeliveryId) -> Time {
        let delivery = &self.history.deliveries[id];
        let request = &self.history.requests[delivery.request];
        let channel = &self.history.channels[request.channel];
        match delivery.settled {
            _ if Self::is_no_ack(request) => NEVER,
            Some((Settlement::Requeue, at)) => at.min(channel.closing),
            Some((_, at)) if at <= channel.processed => NEVER,
            _ => channel.closing,
        }
    }

    /// Whether the client settled a delivery in this way. A delivery without acknowledgement counts as an `Ack`.
    pub(super) fn is_settled(&self, id: DeliveryId, how: Settlement) -> bool {
        let delivery = &self.history.deliveries[id];
        delivery.settled.is_some_and(|(settlement, _)| settlement == how)
            || (how == Settlement::Ack && Self::is_no_ack(&self.history.requests[delivery.request]))
    }

    /// The reasons, as `x-death` names them, for which a queue can have dropped a message before the time `to`.
    pub(super) fn death_reasons(&self, copy: Copy, to: Time) -> impl Iterator<Item = &'static str> {
        let (publish, spec) = (&self.history.publishes[copy.message], &self.history.queues[copy.queue]);
        let deliveries = self.deliveries_of(copy);
        let ttl = [spec.message_ttl, publish.content.expiration].into_iter().flatten().min();
        // Brokers round times to milliseconds and use their own clock, so a TTL counts from half its length on.
        let expired =
            ttl.is_some_and(|ttl| spec.kind != QueueType::Stream && publish.sent + ttl * MILLISECOND / 2 <= to);
        let over_limit = spec.effective_delivery_limit().is_some_and(|limit| {
            let is_receiver = |request: &Request| {
                matches!(request.operation, Operation::Consume { .. }) || self.blind_window(request).is_some()
            };
            let unseen = self
                .requests_of(copy.queue)
                .filter(|(_, request)| is_receiver(request) && self.stopping(request) < to)
                .count();
            deliveries.len() + unseen > limit || self.may_fail_over(publish.sent, to)
        });
        let reasons = [
            ("rejected", deliveries.iter().any(|&id| self.is_settled(id, Settlement::Reject))),
            ("expired", expired),
            ("maxlen", spec.overflow != Some("reject-publish") && self.may_be_full(copy.queue, to)),
            ("delivery_limit", over_limit),
        ];
        reasons.into_iter().filter_map(|(reason, applies)| applies.then_some(reason))
    }

    /// Whether the messages published before the time `to` can exceed a length limit of the queue.
    pub(super) fn may_be_full(&self, queue: QueueId, to: Time) -> bool {
        let spec = &self.history.queues[queue];
        if spec.max_length.is_none() && spec.max_bytes.is_none() {
            return false;
        }
        let routed =
            self.history.publishes.iter().filter(|publish| publish.effective < to && self.may_route(publish, queue));
        // A quorum queue of RabbitMQ also counts properties and annotations, which stay below this size.
        let overhead = if spec.kind == QueueType::Quorum { 500 } else { 0 };
        let (count, bytes) =
            routed.fold((0, 0), |(count, bytes), publish| (count + 1, bytes + publish.content.length + overhead));
        spec.max_length.is_some_and(|limit| count > limit) || spec.max_bytes.is_some_and(|limit| bytes > limit)
    }
}
