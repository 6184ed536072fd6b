//! Each test builds a history that the checker must reject, and a similar one that it must accept.

use super::check;
use crate::model::history::Rule::{Corrupt, Count, Duplicate, Lost, Refused, Reordered, Unexpected};
use crate::model::history::Settlement::{Ack, Reject, Requeue};
use crate::model::history::{
    ChannelId, DeliveryId, Fault, FaultKind, History, MessageId, NEVER, Operation, RequestId, Route, Rule, Settlement,
};
use crate::model::message::{Content, Received, body};
use crate::model::topology::{Binding, Exchange, LONG_TTL, QueueId, QueueSpec, QueueType};
use std::ops::{Deref, DerefMut};

const QUEUE: QueueId = 0;
const DEAD_LETTERS: QueueId = 1;
const BINDING: Binding = Binding { exchange: Exchange::Topic, queue: QUEUE, key: 0 };
const DELETE: Operation = Operation::Delete { queue: QUEUE, if_unused: false, if_empty: false };
const PURGE: Operation = Operation::Purge { queue: QUEUE };
const BODY_BYTES: usize = 100;

/// A history in which `QUEUE` and `DEAD_LETTERS` are declared. Each helper uses a new connection.
struct Scene(History);

impl Deref for Scene {
    type Target = History;
    fn deref(&self) -> &History {
        &self.0
    }
}

impl DerefMut for Scene {
    fn deref_mut(&mut self) -> &mut History {
        &mut self.0
    }
}

impl Scene {
    fn new() -> Scene {
        Scene::with(|_| ())
    }

    fn with(change: impl FnOnce(&mut QueueSpec)) -> Scene {
        let mut scene = Scene(History::new("test".to_owned()));
        let mut spec = QueueSpec { name: "queue".to_owned(), durable: true, ..QueueSpec::default() };
        change(&mut spec);
        scene.queues = vec![spec, QueueSpec::for_dead_letters("dead".to_owned(), QueueType::Classic)];
        scene.call(Operation::Declare { queue: QUEUE, passive: false });
        scene.call(Operation::Declare { queue: DEAD_LETTERS, passive: false });
        scene
    }

    fn channel(&mut self) -> ChannelId {
        let connection = self.connect(0);
        self.open_channel(connection)
    }

    fn send(&mut self, operation: Operation) -> RequestId {
        let channel = self.channel();
        self.request(channel, operation, false)
    }

    fn call(&mut self, operation: Operation) -> RequestId {
        let request = self.send(operation);
        self.answer(request);
        request
    }

    fn refuse(&mut self, operation: Operation, code: u16) {
        let request = self.send(operation);
        let channel = self.requests[request].channel;
        self.channel_failed(channel, code, String::new(), vec![request]);
    }

    fn consume(&mut self, queue: QueueId, no_ack: bool) -> RequestId {
        self.call(Operation::Consume { queue, no_ack, exclusive: false, priority: 0 })
    }

    /// Closes the channel of a request.
    fn close(&mut self, request: RequestId) {
        let channel = self.requests[request].channel;
        let close = self.request(channel, Operation::Close, false);
        self.answer(close);
    }

    fn unconfirmed(&mut self, route: Route) -> MessageId {
        let channel = self.channel();
        self.publish(channel, route, Content { length: BODY_BYTES, persistent: true, ..Content::default() }, false)
    }

    fn confirmed_to(&mut self, route: Route) -> MessageId {
        let message = self.unconfirmed(route);
        self.publishes[message].confirmed = self.now();
        message
    }

    fn confirmed(&mut self) -> MessageId {
        self.confirmed_to(Route::Queue(QUEUE))
    }

    /// Gets a message, settles it, and closes the channel.
    fn get(&mut self, message: MessageId, redelivered: bool, how: Settlement) -> DeliveryId {
        let request = self.call(Operation::Get { queue: QUEUE, no_ack: false });
        let delivery = self.deliver(request, message, redelivered);
        self.settle(delivery, how);
        self.close(request);
        delivery
    }

    fn dead_letter(&mut self, message: MessageId, reason: &str) {
        let request = self.call(Operation::Get { queue: DEAD_LETTERS, no_ack: true });
        let delivery = self.deliver(request, message, false);
        self.deliveries[delivery].death = Some((QUEUE, reason.to_owned()));
    }

    fn restart(&mut self) {
        let (from, to) = (self.now(), self.now());
        self.faults.push(Fault { kind: FaultKind::Restart, node: 0, from, to });
    }

    #[track_caller]
    fn expect(&self, rules: &[Rule]) {
        let found = check(self);
        assert_eq!(found.iter().map(|violation| violation.rule).collect::<Vec<_>>(), rules, "{found:?}");
    }
}

#[test]
fn a_confirmed_message_must_be_consumed() {
    let mut scene = Scene::new();
    scene.unconfirmed(Route::Queue(QUEUE));
    scene.expect(&[]);
    let message = scene.confirmed();
    scene.expect(&[Lost]);
    scene.get(message, false, Requeue);
    scene.expect(&[Lost]);
    scene.get(message, true, Ack);
    scene.expect(&[]);
}

#[test]
fn a_purge_or_delete_explains_only_earlier_or_concurrent_messages() {
    for operation in [PURGE, DELETE] {
        let mut scene = Scene::new();
        scene.confirmed();
        let request = scene.send(operation);
        scene.confirmed();
        scene.answer(request);
        scene.expect(&[]);
        scene.call(Operation::Declare { queue: QUEUE, passive: false });
        scene.confirmed();
        scene.expect(&[Lost]);
    }
}

#[test]
fn a_purged_or_deleted_message_is_not_delivered() {
    for operation in [PURGE, DELETE] {
        let mut scene = Scene::new();
        let message = scene.confirmed();
        scene.call(operation);
        scene.get(message, false, Ack);
        scene.expect(&[Unexpected]);
    }
}

#[test]
fn a_consumer_without_acks_explains_no_loss_after_its_close_ok() {
    let mut scene = Scene::new();
    let consumer = scene.consume(QUEUE, true);
    scene.confirmed();
    scene.expect(&[Lost]);
    scene.close(consumer);
    scene.expect(&[]);
    scene.confirmed();
    scene.expect(&[Lost]);
}

#[test]
fn a_get_without_ack_explains_a_loss_only_if_its_reply_is_missing() {
    let mut scene = Scene::new();
    scene.confirmed();
    let get = scene.send(Operation::Get { queue: QUEUE, no_ack: true });
    scene.expect(&[]);
    scene.answer(get);
    scene.expect(&[Lost]);
}

#[test]
fn an_election_explains_a_loss_without_ack_only_in_a_durable_queue() {
    let mut scene = Scene::new();
    scene.confirmed();
    scene.call(Operation::Get { queue: QUEUE, no_ack: true });
    scene.faults.push(Fault { kind: FaultKind::Election, node: 0, from: 0, to: NEVER });
    scene.expect(&[]);
    scene.queues[QUEUE].durable = false;
    scene.expect(&[Lost]);
}

#[test]
fn a_partition_can_end_transient_queues_on_both_sides_but_no_durable_one() {
    let mut scene = Scene::new();
    scene.confirmed();
    let (kind, from) = (FaultKind::Partition { peer: 0, one_way: false }, scene.now());
    scene.faults.push(Fault { kind, node: 1, from, to: NEVER });
    scene.expect(&[Lost]);
    scene.queues[QUEUE].durable = false;
    scene.expect(&[]);
}

#[test]
fn bindings_decide_where_a_message_must_and_may_go() {
    let mut scene = Scene::new();
    scene.call(Operation::Bind(BINDING));
    let unmatched = scene.confirmed_to(Route::Exchange(Exchange::Topic, 3));
    scene.expect(&[]);
    let matched = scene.confirmed_to(Route::Exchange(Exchange::Relay, 1));
    scene.expect(&[Lost]);
    scene.get(matched, false, Ack);
    scene.call(Operation::Unbind(BINDING));
    let unbound = scene.confirmed_to(Route::Exchange(Exchange::Topic, 1));
    scene.expect(&[]);
    scene.get(unbound, false, Ack);
    scene.get(unmatched, true, Ack);
    scene.expect(&[Unexpected, Unexpected]);
}

#[test]
fn limits_explain_a_loss_only_when_they_can_be_reached() {
    let mut scene = Scene::with(|queue| (queue.max_length, queue.message_ttl) = (Some(1), Some(LONG_TTL)));
    scene.confirmed();
    scene.expect(&[Lost]);
    scene.confirmed();
    scene.expect(&[]);
    scene.queues[QUEUE].overflow = Some("reject-publish");
    scene.expect(&[Lost, Lost]);
    scene.queues[QUEUE].message_ttl = Some(0);
    scene.expect(&[]);
}

#[test]
fn a_rejected_message_must_reach_the_dead_letter_queue() {
    let mut scene = Scene::with(|queue| queue.dead_letter_queue = Some(DEAD_LETTERS));
    let message = scene.confirmed();
    scene.get(message, false, Reject);
    scene.expect(&[Lost]);
    scene.dead_letter(message, "rejected");
    scene.expect(&[]);
    scene.dead_letter(message, "rejected");
    scene.expect(&[Duplicate]);
}

#[test]
fn a_dead_letter_needs_a_cause_and_was_not_consumed() {
    for (ttl, rules) in [(None, [Unexpected, Duplicate].as_slice()), (Some(0), &[Duplicate])] {
        let mut scene = Scene::with(|queue| (queue.dead_letter_queue, queue.message_ttl) = (Some(DEAD_LETTERS), ttl));
        let message = scene.confirmed();
        scene.get(message, false, Ack);
        scene.dead_letter(message, "expired");
        scene.expect(rules);
    }
}

#[test]
fn a_restart_loses_only_transient_messages_and_queues() {
    let mut scene = Scene::new();
    let message = scene.confirmed();
    scene.restart();
    scene.expect(&[Lost]);
    scene.queues[QUEUE].durable = false;
    scene.expect(&[]);
    scene.faults[0].node = 1;
    scene.expect(&[Lost]);
    scene.publishes[message].content.persistent = false;
    scene.expect(&[]);
}

#[test]
fn a_second_delivery_is_marked_even_after_a_restart() {
    let mut scene = Scene::new();
    let message = scene.confirmed();
    scene.get(message, false, Requeue);
    scene.restart();
    scene.get(message, false, Ack);
    scene.expect(&[Duplicate]);
}

#[test]
fn a_held_or_acknowledged_message_returns_only_after_a_failover() {
    for is_acknowledged in [false, true] {
        let mut scene = Scene::new();
        let (message, consumer) = (scene.confirmed(), scene.consume(QUEUE, false));
        let delivery = scene.deliver(consumer, message, false);
        if is_acknowledged {
            scene.settle(delivery, Ack);
            scene.close(consumer);
        }
        scene.get(message, true, Ack);
        scene.expect(&[Duplicate]);
        scene.failover_possible = true;
        scene.expect(&[]);
    }
}

#[test]
fn a_closing_channel_may_read_a_delivery_after_its_redelivery() {
    let mut scene = Scene::new();
    let (message, consumer) = (scene.confirmed(), scene.consume(QUEUE, false));
    let channel = scene.requests[consumer].channel;
    scene.channel_closing(channel);
    scene.get(message, true, Ack);
    scene.deliver(consumer, message, false);
    scene.expect(&[]);
}

#[test]
fn messages_of_equal_priority_keep_their_order() {
    let mut scene = Scene::with(|queue| queue.max_priority = Some(5));
    let [first, second] = [scene.confirmed(), scene.confirmed()];
    scene.get(second, false, Ack);
    scene.get(first, false, Ack);
    scene.expect(&[Reordered]);
    scene.publishes[second].content.priority = Some(4);
    scene.expect(&[]);
}

#[test]
fn a_stream_keeps_consumed_messages_and_skips_none() {
    let mut scene = Scene::with(|queue| queue.kind = QueueType::Stream);
    let messages = [scene.confirmed(), scene.confirmed(), scene.confirmed()];
    let read = |scene: &mut Scene, offsets: &[usize]| {
        let consumer = scene.consume(QUEUE, false);
        for &offset in offsets {
            let delivery = scene.deliver(consumer, messages[offset], false);
            scene.deliveries[delivery].offset = Some(offset as u64);
            scene.settle(delivery, Ack);
        }
    };
    read(&mut scene, &[0, 1, 2]);
    scene.rest = scene.now();
    scene.expect(&[Lost, Lost, Lost]);
    read(&mut scene, &[0, 1, 2]);
    scene.expect(&[]);
    read(&mut scene, &[0, 2]);
    scene.expect(&[Reordered]);
    read(&mut scene, &[1, 1]);
    scene.expect(&[Duplicate, Reordered, Reordered]);
}

#[test]
fn a_direct_reply_arrives_if_and_only_if_it_is_committed() {
    let mut scene = Scene::new();
    let consumer = scene.call(Operation::ConsumeReplies);
    let reply = scene.confirmed_to(Route::Reply(consumer));
    scene.rest = scene.now();
    scene.expect(&[Lost]);
    scene.deliver(consumer, reply, false);
    scene.expect(&[]);
    scene.publishes[reply].effective = NEVER;
    scene.expect(&[Unexpected]);
}

#[test]
fn a_declared_queue_is_found_until_it_is_deleted() {
    let passive = Operation::Declare { queue: QUEUE, passive: true };
    let mut scene = Scene::new();
    scene.refuse(passive, 404);
    scene.expect(&[Refused]);
    let mut scene = Scene::new();
    scene.send(DELETE);
    scene.refuse(passive, 404);
    scene.expect(&[]);
}

#[test]
fn only_a_full_queue_refuses_a_message() {
    let mut scene = Scene::with(|queue| (queue.max_length, queue.overflow) = (Some(2), Some("reject-publish")));
    scene.unconfirmed(Route::Queue(QUEUE));
    let message = scene.unconfirmed(Route::Queue(QUEUE));
    scene.publishes[message].nacked = scene.now();
    scene.expect(&[Refused]);
    scene.queues[QUEUE].max_length = Some(1);
    scene.expect(&[]);
}

#[test]
fn a_mandatory_message_is_returned_if_and_only_if_it_is_unroutable() {
    let mut scene = Scene::new();
    let unroutable = scene.confirmed_to(Route::Exchange(Exchange::Fanout, 0));
    scene.publishes[unroutable].mandatory = true;
    scene.expect(&[Refused]);
    scene.publishes[unroutable].returned = scene.now();
    scene.expect(&[]);
    scene.publishes[unroutable].route = Route::Queue(QUEUE);
    scene.expect(&[Refused]);
}

#[test]
fn the_broker_ends_connections_and_consumers_only_for_a_cause() {
    let mut scene = Scene::new();
    let consumer = scene.consume(QUEUE, false);
    scene.requests[consumer].revoked = scene.now();
    scene.disconnected(0, "320".to_owned());
    scene.expect(&[Refused, Refused]);
    scene.faults.push(Fault { kind: FaultKind::Restart, node: 0, from: 0, to: NEVER });
    scene.expect(&[]);
}

#[test]
fn the_count_at_rest_equals_what_the_queue_then_delivers() {
    for (count, rules) in [(0, [Count].as_slice()), (1, &[]), (2, &[Count])] {
        let mut scene = Scene::new();
        let message = scene.confirmed();
        scene.rest = scene.now();
        let declare = scene.call(Operation::Declare { queue: QUEUE, passive: true });
        scene.requests[declare].counts = Some((count, 0));
        scene.get(message, false, Ack);
        scene.expect(rules);
    }
}

#[test]
fn a_changed_or_truncated_body_is_corrupt() {
    let mut flipped = body(0, BODY_BYTES);
    flipped[BODY_BYTES - 1] ^= 1;
    let cases = [(body(0, BODY_BYTES), [].as_slice()), (flipped, &[Corrupt]), (body(0, BODY_BYTES - 1), &[Corrupt])];
    for (body, rules) in cases {
        let mut scene = Scene::new();
        scene.confirmed();
        let consumer = scene.consume(QUEUE, true);
        Received { body, ..Received::default() }.record(&mut scene, consumer, false);
        scene.expect(rules);
    }
}
