//! Messages that were on their way to the client when the node was stopped.
//!
//! The node that leads a queue makes sure that it does before it hands messages out. Then these wait until the connection's task runs. If the node is stopped
//! in between, for as long as others need to elect another leader, they may have been given to somebody else when it goes on. So they go back,
//! and the queue's leader of then decides. What is encoded already goes to the client: nobody can call it back from a socket either.

use inboxes::{ConnectionHandle, Event};
use queue::{ConsumerId, Delivery, GetReply, Op, Outcome, Reply, Token};

use crate::channel::{Channel, Pending};
use crate::session::Session;

impl Session {
    /// Takes what came since the last turn.
    pub(crate) fn take_events(&mut self, events: &mut Vec<Event>) {
        let is_late = self.node.cluster().resumed_from_pause(&mut self.resumed_at);
        self.take(events, is_late);
    }

    fn take(&mut self, events: &mut Vec<Event>, is_late: bool) {
        for event in events.drain(..) {
            match event {
                Event::Deliver(delivery) if is_late => self.give_back(delivery),
                Event::Reply { token, reply: Reply::Get(Some(got)) } if is_late => self.get_again(token, got),
                event => self.event(event),
            }
        }
    }

    fn give_back(&mut self, delivery: Delivery) {
        let consumer = self.consumers.get(&delivery.consumer.local);
        let is_kept = |shard: u32| shard >= self.node.shards().local_shard_count();
        // What needs no acknowledgement is not in its queue any more, and what is in this node's memory nobody else has.
        let Some(consumer) = consumer.filter(|consumer| !consumer.no_ack && is_kept(consumer.shard)) else {
            return self.deliver(delivery);
        };
        let channel = consumer.channel;
        self.staging.settle(consumer.shard, delivery.queue, delivery.consumer, Outcome::Requeue, delivery.sequence);
        let awaits = |channel: &Channel| channel.limiter.as_ref().is_some_and(|limiter| limiter.give_back(1));
        if self.channels.get(&channel).is_some_and(|channel| awaits(channel) || !channel.to_resume.is_empty()) {
            self.resume_in_turn(channel);
        }
        self.return_credit(delivery.consumer.local);
        if self.handle.written(delivery.message.len() + ConnectionHandle::DELIVERY_OVERHEAD) {
            self.resume_consumers(None);
        }
    }

    /// The client still waits for its answer.
    fn get_again(&mut self, token: Token, got: GetReply) {
        let Some(&Pending::Get { shard, holder: Some((queue, local)), .. }) = self.pending(token) else {
            return self.reply(token, Reply::Get(Some(got)));
        };
        let holder = ConsumerId { connection: self.handle.id.0, local };
        self.staging.settle(shard, queue, holder, Outcome::Requeue, got.sequence);
        self.staging.op(shard, Op::Get { queue, holder, no_ack: false, token });
    }
}

#[cfg(test)]
mod tests {
    use node::Node;
    use std::time::Instant;

    use amqp::FieldTable;
    use queue::{Attempts, Message, QueueId, Sequence};

    use super::*;
    use crate::channel::{Channel, ChannelState, Consumer};
    use node::Settings;

    const QUEUE: QueueId = QueueId(7);

    fn consumer(shard: u32, no_ack: bool) -> Consumer {
        Consumer {
            channel: 1,
            tag: "c".into(),
            no_ack,
            exclusive: false,
            prefetch: 0,
            timeout: None,
            own_timeout_ms: None,
            arguments: FieldTable::default(),
            queue: QUEUE,
            shard,
            stream: None,
        }
    }

    /// How many messages the client gets, of one for each of three consumers and one by `basic.get`.
    fn passed_on(session: &mut Session, is_late: bool) -> u64 {
        let before = session.open(1).next_delivery_tag;
        let message = Message::from_parts(b"\0\0", b"\0\0", b"body");
        let (sequence, attempts, redelivered) = (Sequence(1), Attempts::default(), false);
        let delivery = |local| {
            let consumer = ConsumerId { connection: session.handle.id.0, local };
            let message = message.clone();
            Event::Deliver(Delivery { consumer, queue: QUEUE, sequence, redelivered, attempts, message })
        };
        let got = GetReply { queue: QUEUE, sequence, redelivered, attempts, message: message.clone(), remaining: 0 };
        let got = Event::Reply { token: Token(1), reply: Reply::Get(Some(got)) };
        let mut events = vec![delivery(1), delivery(2), delivery(3), got];
        let bytes = 3 * (message.len() + ConnectionHandle::DELIVERY_OVERHEAD);
        session.handle.outstanding.fetch_add(bytes, std::sync::atomic::Ordering::SeqCst);
        session.take(&mut events, is_late);
        session.open(1).next_delivery_tag - before
    }

    #[tokio::test]
    async fn what_others_may_have_had_is_not_passed_on_and_an_answer_is_still_owed() {
        let dir = tempfile::tempdir().expect("a directory");
        let data_dir = dir.path().to_path_buf();
        let settings = Settings { data_dir, shards: 1, durable_shards: 1, ..Settings::default() };
        let node = Node::start(settings, tokio::sync::mpsc::channel(1).0, || ()).expect("the node starts");
        node.ready().await.expect("it is a cluster of one");
        let (handle, durable) = (node.connections().register(), node.shards().durable_shard(0));
        let mut session = Session::new(node, handle, ([127, 0, 0, 1], 1).into(), Instant::now());
        session.vhost = session.node.vhost("/");
        session.channels.insert(1, Channel::new(ChannelState::Open, 0));
        // Acknowledged, not acknowledged, and in memory here.
        session.consumers.extend([
            (1, consumer(durable, false)),
            (2, consumer(durable, true)),
            (3, consumer(0, false)),
        ]);
        let pending = Pending::Get { name: "q".into(), queue: QUEUE, shard: durable, holder: Some((QUEUE, 4)) };
        assert_eq!(session.pend(1, pending), Token(1));
        assert_eq!(passed_on(&mut session, true), 2);
        assert!(session.pending(Token(1)).is_some(), "it is asked for again");
        assert_eq!(session.open(1).unacked.iter().count(), 1, "of the third consumer");
        assert_eq!(passed_on(&mut session, false), 4);
        assert!(session.pending(Token(1)).is_none());
    }
}
