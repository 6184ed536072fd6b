//! Passes the leader's events on to the connections of this node, within their credit and delivery windows.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

use cluster::MemberId;
use inboxes::{ConnectionHandle, Event, Limit, Request, Waiter};
use queue::{Admission, Batch, ConsumerId, Delivery, Op, Outcome, QueueId, Reply};

use super::credits::of_connection;
use super::{Forwarder, PendingRequest, Probe, Transport, Unreported};
use crate::connections::ShardConnections;

/// The least cost of deliveries that is reported to the leader as taken. It is well below what the leader needs to resume consumers.
const TAKEN_BYTES: usize = ConnectionHandle::OUTSTANDING_HIGH / 8;
/// After each such amount of surplus deliveries, the consumers of the channel that caused the last one lose their unused credit. That
/// takes a message to the leader for each of them, which a small surplus is not worth.
const WITHDRAWAL_BYTES: usize = ConnectionHandle::OUTSTANDING_HIGH;
/// The surplus deliveries that a shard keeps for channels with a full prefetch. They cannot be evicted, so further ones are requeued.
const MAX_SURPLUS_BYTES: usize = 8 << 20;

impl Forwarder {
    /// Returns the events that may take effect now. See [`Probe`].
    fn withhold_after_pause(&mut self, mut events: Vec<(u64, Event)>, transport: &impl Transport) -> Vec<(u64, Event)> {
        if self.verification.verified_at < transport.resumed_at() {
            self.verification.verified_at = transport.now();
            let withheld = self.verification.probe.take().map(|probe| probe.withheld).unwrap_or_default();
            self.verification.probe = Some(Probe { number: self.next, withheld });
            self.submit_internal(Vec::new());
        }
        let Some(probe) = &mut self.verification.probe else { return events };
        let is_answer =
            |(_, event): &(u64, Event)| matches!(event, Event::BatchDone { number, .. } if *number == probe.number);
        let is_answered = events.iter().any(is_answer);
        probe.withheld.append(&mut events);
        self.verification.probe.take_if(|_| is_answered).map(|probe| probe.withheld).unwrap_or_default()
    }

    /// Passes the leader's events on to the connections of this node.
    pub(crate) fn receive(
        &mut self,
        from: MemberId,
        session: u64,
        mut events: Vec<(u64, Event)>,
        connections: &mut ShardConnections,
        transport: &impl Transport,
    ) {
        if self.leader != Some(from) || self.session != session {
            tracing::debug!(
                shard = self.shard.index(),
                ?from,
                session,
                "ignored events from an earlier forwarding session"
            );
            if self.leader != Some(from) {
                // The next leader delivers the same messages if their removal was not committed.
                for (_, event) in &mut events {
                    if let Event::Deliver(delivery) = event {
                        delivery.redelivered = true;
                    }
                }
            }
            return self.deliver_settled(events, connections);
        }
        let (mut delivered, mut renewals) = (BTreeSet::new(), Vec::new());
        for (connection, event) in self.withhold_after_pause(events, transport) {
            match event {
                Event::BatchDone { number, .. } => {
                    if let Some(batch) = self.done(number) {
                        for op in &batch.ops {
                            if let Op::Detach { consumer, requeue, .. } = *op {
                                if requeue {
                                    // The leader has requeued the deliveries that were in flight.
                                    self.remove_surplus(consumer);
                                }
                                self.forget_limit(consumer, connections);
                            }
                        }
                        let (shard, number) = (self.shard, batch.number);
                        connections.send(batch.connection, Event::BatchDone { shard, number });
                    }
                }
                Event::Rejected { number, publish, .. } => {
                    if let Some(batch) = self.find(number) {
                        let (shard, number) = (self.shard, batch.number);
                        connections.send(batch.connection, Event::Rejected { shard, number, publish });
                    }
                }
                Event::Reply { token, reply } => {
                    // A new leader may repeat a reply, which is ignored.
                    if let Some((_, request)) = self.requests.remove(&(connection, token)) {
                        // A mover that has ended has requeued the messages of its pick already.
                        if connections.is_local(connection) || !matches!(request, PendingRequest::Pick(..)) {
                            self.apply_reply(request, &reply);
                        }
                        match request {
                            PendingRequest::Attach(consumer, ..) if !matches!(reply, Reply::Attached { .. }) => {
                                self.forget_limit(consumer, connections);
                            }
                            PendingRequest::Attach(..) => self.consumer_attached(connection, connections, transport),
                            PendingRequest::Detach(consumer, _, false) => self.requeue_late(consumer, connections),
                            _ => {}
                        }
                        connections.send(connection, Event::Reply { token, reply });
                    }
                }
                // The connection has closed. Its detachment requeues the message, and new credit would register it on the leader again.
                Event::Deliver(_) if !connections.is_local(connection) => {}
                Event::Deliver(delivery) => {
                    let (queue, consumer) = (delivery.queue, delivery.consumer);
                    let is_credit_used = self.credits.count(consumer);
                    // The first surplus delivery withdraws the rest of the credit, which other consumers have used.
                    if self.deliver(delivery, connections) || is_credit_used {
                        renewals.push(Op::Resume { queue, consumer });
                    }
                    if self.surplus_bytes >= WITHDRAWAL_BYTES {
                        self.surplus_bytes = 0;
                        renewals.extend(self.withdraw_credit(consumer));
                        renewals.extend(self.requeue_excess(consumer, connections, transport));
                    }
                    delivered.insert(connection);
                }
                Event::Cancelled { consumer } => {
                    let id = ConsumerId { connection, local: consumer };
                    // Its surplus must not take places in the channel's prefetch, because the connection would drop it.
                    if self.credits.limiter(id).is_some() {
                        self.requeue_late(id, connections);
                    } else if connections.share(id).is_some_and(|share| !share.no_ack)
                        && let Some(requeue) = self.requeue_surplus(id)
                    {
                        // Nothing else would return the messages that exceed a link's credit.
                        self.submit_internal(vec![requeue]);
                    }
                    self.forget_limit(id, connections);
                    // Its unsettled deliveries stay with its channel.
                    let ended = self.held.extract_if((id, QueueId(0))..=(id, QueueId(u64::MAX)), |_, held| {
                        held.spec = None;
                        held.sequences.is_empty()
                    });
                    ended.for_each(drop);
                    connections.send(connection, Event::Cancelled { consumer });
                }
                Event::Activity { .. } => connections.send(connection, event),
                _ => {}
            }
        }
        for connection in delivered {
            self.report_taken(connection, connections, transport);
        }
        if !renewals.is_empty() {
            self.submit_internal(renewals);
        }
    }

    /// Forgets the link credit or shared prefetch of a consumer that the leader has ended. Its surplus deliveries still need it.
    fn forget_limit(&mut self, consumer: ConsumerId, connections: &mut ShardConnections) {
        self.credits.remove(consumer);
        if !self.surplus.contains_key(&consumer) {
            connections.consumer_ended(consumer);
        }
    }

    /// The ops that renew the credit of the consumers that share a full prefetch with `consumer`, which takes their credit away.
    fn withdraw_credit(&self, consumer: ConsumerId) -> impl Iterator<Item = Op> + '_ {
        self.credits.with_credit_beside(consumer).into_iter().filter_map(|consumer| {
            let (&(_, queue), _) = self.held.range((consumer, QueueId(0))..=(consumer, QueueId(u64::MAX))).next()?;
            Some(Op::Resume { queue, consumer })
        })
    }

    /// Requeues the surplus of a consumer with a channel-wide prefetch, if the shard holds too much. A leader that enforces no credit
    /// would deliver it again at once.
    fn requeue_excess(
        &mut self,
        consumer: ConsumerId,
        connections: &ShardConnections,
        transport: &impl Transport,
    ) -> Option<Op> {
        connections.share(consumer).filter(|share| !share.no_ack && matches!(share.limit, Limit::Channel(_)))?;
        self.leader.filter(|leader| transport.enforces_credit(*leader))?;
        let mut totals = self.surplus.values().flatten().scan(0, |total, delivery| {
            *total += delivery.message.len();
            Some(*total)
        });
        if totals.any(|total| total > MAX_SURPLUS_BYTES) { self.requeue_surplus(consumer) } else { None }
    }

    /// Passes on the deliveries without acknowledgement among the events of an earlier session. They have left their queues and are not repeated.
    pub(crate) fn deliver_settled(&mut self, events: Vec<(u64, Event)>, connections: &mut ShardConnections) {
        for (_, event) in self.keep_unclaimed(events) {
            if let Event::Deliver(delivery) = event
                && let Some(held) = self.held.get(&(delivery.consumer, delivery.queue))
                && held.spec.is_some_and(|spec| spec.no_ack)
            {
                self.deliver(delivery, connections);
            }
        }
    }

    /// Keeps the deliveries of an earlier session that must wait for the reply to their consumer's attach. Returns the other events.
    pub(crate) fn keep_unclaimed(&mut self, mut events: Vec<(u64, Event)>) -> Vec<(u64, Event)> {
        let attaching = self.requests.values().filter_map(|(_, request)| match *request {
            PendingRequest::Attach(consumer, queue, spec) if spec.no_ack => Some((consumer, queue)),
            _ => None,
        });
        let attaching: BTreeSet<(ConsumerId, QueueId)> = attaching.collect();
        self.unclaimed.extend(events.extract_if(.., |(_, event)| match event {
            Event::Deliver(delivery) if attaching.contains(&(delivery.consumer, delivery.queue)) => {
                // Deliveries of the new session can overtake it.
                delivery.redelivered = true;
                true
            }
            _ => false,
        }));
        events
    }

    /// Removes the deliveries that [`Self::keep_unclaimed`] has kept. The caller handles them as late events again.
    pub(crate) fn take_unclaimed(&mut self) -> Vec<(u64, Event)> {
        std::mem::take(&mut self.unclaimed)
    }

    /// Applies a reply to the holdings.
    fn apply_reply(&mut self, request: PendingRequest, reply: &Reply) {
        match (request, reply) {
            (PendingRequest::Attach(consumer, queue, spec), Reply::Attached { arrival }) => {
                let held = self.held.entry((consumer, queue)).or_default();
                (held.spec, held.arrival) = (Some(spec), *arrival);
            }
            (PendingRequest::Get(holder, queue, false), Reply::Get(Some(got)))
                if !self.detaching.contains(&(holder, queue)) =>
            {
                self.held.entry((holder, queue)).or_default().sequences.insert(got.sequence);
            }
            (PendingRequest::Pick(mover, queue), Reply::Picked(picked)) => {
                self.held.entry((mover, queue)).or_default().sequences.extend(picked.iter());
            }
            (PendingRequest::Detach(consumer, queue, requeue), _) => self.detached(consumer, queue, requeue),
            _ => {}
        }
    }

    /// Returns whether the consumer's remaining credit must be withdrawn, because its limit has been reached.
    fn deliver(&mut self, delivery: Delivery, connections: &mut ShardConnections) -> bool {
        let (consumer, connection) = (delivery.consumer, delivery.consumer.connection);
        if let Some(held) = self.held.get_mut(&(consumer, delivery.queue))
            && !self.detaching.contains(&(consumer, delivery.queue))
            && !held.spec.is_some_and(|spec| spec.no_ack)
        {
            held.sequences.insert(delivery.sequence);
        }
        let unreported = self.unreported.entry(connection).or_default();
        unreported.cost += delivery.message.len() + ConnectionHandle::DELIVERY_OVERHEAD;
        let (is_first, share) = (!self.surplus.contains_key(&consumer), connections.share(consumer));
        let is_within_limit = is_first && share.is_none_or(|share| share.take(consumer.local));
        // A message without acknowledgement has left its queue. If it waited for a place in the prefetch, it could be lost.
        if is_within_limit || share.is_some_and(|share| share.no_ack && matches!(share.limit, Limit::Channel(_))) {
            unreported.position = connections.deliver_forwarded(delivery);
            return !is_within_limit;
        }
        self.surplus_bytes = delivery.message.len() + if self.surplus.is_empty() { 0 } else { self.surplus_bytes };
        self.surplus.entry(consumer).or_default().push_back(delivery);
        is_first
    }

    pub(super) fn remove_surplus(&mut self, consumer: ConsumerId) -> Option<VecDeque<Delivery>> {
        self.surplus.remove(&consumer).inspect(|_| self.resumed.push(consumer.connection))
    }

    /// Returns deliveries that were in flight when their consumer was cancelled and that exceeded its limit.
    ///
    /// The leader considers them unacknowledged, and the connection has not seen them, so nothing else would return them.
    fn requeue_late(&mut self, consumer: ConsumerId, connections: &mut ShardConnections) {
        // A link releases what arrives before its detach is answered. Messages without acknowledgement have left their queue.
        if connections.share(consumer).is_some_and(|share| share.no_ack || matches!(share.limit, Limit::Link(_))) {
            self.pass_on(consumer, usize::MAX, connections);
        } else if let Some(requeue) = self.requeue_surplus(consumer) {
            self.submit_internal(vec![requeue]);
        }
    }

    /// Removes the deliveries that wait beyond a consumer's limit, and returns the operation that requeues them.
    fn requeue_surplus(&mut self, consumer: ConsumerId) -> Option<Op> {
        let unseen = self.remove_surplus(consumer)?;
        let sequences = unseen.iter().map(|delivery| delivery.sequence).collect();
        Some(Op::Settle { queue: unseen.front()?.queue, consumer, outcome: Outcome::Requeue, sequences })
    }

    /// Ends a turn: uses the room that connections have made in their delivery windows and shared prefetches.
    pub(crate) fn end_turn(&mut self, connections: &mut ShardConnections, transport: &impl Transport) {
        let mut has_progressed = !self.surplus.is_empty();
        while std::mem::take(&mut has_progressed) {
            let later = self.surplus.range((Bound::Excluded(self.last_served), Bound::Unbounded));
            let in_turn: Vec<ConsumerId> =
                later.chain(self.surplus.range(..=self.last_served)).map(|(&consumer, _)| consumer).collect();
            for consumer in in_turn {
                if connections.share(consumer).is_none_or(|share| share.take(consumer.local)) {
                    self.pass_on(consumer, 1, connections);
                    (self.last_served, has_progressed) = (consumer, true);
                }
            }
        }
        while let Some(connection) = self.resumed.pop() {
            self.report_taken(connection, connections, transport);
        }
    }

    /// Passes deliveries on that waited beyond a limit.
    pub(super) fn pass_on(&mut self, consumer: ConsumerId, count: usize, connections: &mut ShardConnections) {
        let Some(waiting) = self.surplus.get_mut(&consumer) else { return };
        for delivery in waiting.drain(..count.min(waiting.len())) {
            connections.deliver_forwarded(delivery);
        }
        if waiting.is_empty() {
            self.remove_surplus(consumer);
        }
    }

    /// Lets the leader send more deliveries to a connection, if its window has room for the consumer of the last one. Otherwise the
    /// shard waits in that consumer's place. The leader serves the connection's consumers evenly, so one position stands for all.
    pub(super) fn report_taken(
        &mut self,
        connection: u64,
        connections: &mut ShardConnections,
        transport: &impl Transport,
    ) {
        let Some(&Unreported { cost, position, has_new_consumer }) =
            self.unreported.get(&connection).filter(|it| it.cost >= TAKEN_BYTES)
        else {
            return;
        };
        // A leader of an earlier release enforces no credit, so only its window bounds the surplus deliveries.
        if self.surplus.range(of_connection(connection)).next().is_some()
            && self.leader.is_some_and(|leader| !transport.enforces_credit(leader))
        {
            return;
        }
        if let Some(handle) = connections.local_handle(connection) {
            let position = if has_new_consumer { handle.position(0) } else { position };
            if !handle.has_room(position) {
                return connections.park(connection, Waiter::Shard(self.shard), position);
            }
        }
        self.unreported.remove(&connection);
        if let Some(leader) = self.leader {
            transport.send(leader, self.session, Request::Taken { connection, bytes: cost as u64 });
        }
    }

    /// Requeues the deliveries that wait beyond the limit of a consumer that the batch ends. The client has not seen them, so they must not count
    /// as failed deliveries. Those without acknowledgement have left their queue, so a cancelled consumer receives them instead.
    pub(crate) fn requeue_unseen(&mut self, batch: &mut Batch, connections: &mut ShardConnections) {
        if self.surplus.is_empty() {
            return;
        }
        let mut at = 0;
        while at < batch.ops.len() {
            let (ended, is_cancelled) = match batch.ops[at] {
                Op::Detach { consumer, requeue, .. } => (vec![consumer], !requeue),
                Op::Abandon => {
                    (self.surplus.range(of_connection(batch.connection)).map(|(id, _)| *id).collect(), false)
                }
                _ => (Vec::new(), false),
            };
            for consumer in ended {
                if !connections.share(consumer).is_some_and(|share| share.no_ack) {
                    let requeue = self.requeue_surplus(consumer);
                    let count = usize::from(requeue.is_some());
                    batch.ops.splice(at..at, requeue);
                    at += count;
                } else if is_cancelled {
                    self.pass_on(consumer, usize::MAX, connections);
                }
            }
            at += 1;
        }
    }

    fn consumer_attached(&mut self, connection: u64, connections: &mut ShardConnections, transport: &impl Transport) {
        if connections.is_local(connection) {
            self.unreported.entry(connection).or_default().has_new_consumer = true;
            self.report_taken(connection, connections, transport);
        }
    }
}
