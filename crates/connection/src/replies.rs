//! Answers from shards: each ends what a channel waited for.

use amqp::methods::{AMQPClass, basic, queue as queue_class};
use amqp::{Exception, MethodId, ReplyCode, encode};
use metadata::{Counted, Happened, Op};
use queue::{GetReply, QueueId, Reply, Token};

use crate::channel::{Fault, Pending};
use crate::consume::with_attempts;
use crate::queue_methods::{declare_ok, delete_ok};
use crate::session::Session;
use crate::unacked::Unacked;

fn channel_of(token: Token) -> u16 {
    u16::try_from(token.0 & 0xFFFF).expect("16 bits")
}

impl Session {
    /// The channel waits for an answer from now on. The token names the channel and which use of its number it is.
    pub(crate) fn pend(&mut self, number: u16, pending: Pending) -> Token {
        let channel = self.open(number);
        debug_assert!(channel.pending.is_none(), "a channel that waits handles no method");
        channel.pending = Some(pending);
        Token(u64::from(channel.epoch) << 16 | u64::from(number))
    }

    /// An answer. One to a channel that was closed meanwhile is passed over.
    pub(crate) fn reply(&mut self, token: Token, reply: Reply) {
        let Some((number, pending)) = self.take_pending(token) else { return };
        if let Err(fault) = self.answer(number, pending, reply) {
            self.fault(number, fault);
        }
    }

    /// What the channel waits for that gave this token, if it is still open.
    pub(crate) fn pending(&self, token: Token) -> Option<&Pending> {
        let channel = self.channels.get(&channel_of(token))?;
        channel.pending.as_ref().filter(|_| u64::from(channel.epoch) == token.0 >> 16)
    }

    /// The same; it waits no more.
    pub(crate) fn take_pending(&mut self, token: Token) -> Option<(u16, Pending)> {
        self.pending(token)?;
        let number = channel_of(token);
        let pending = self.channels.get_mut(&number)?.pending.take()?;
        self.unstall(number);
        Some((number, pending))
    }

    fn answer(&mut self, number: u16, pending: Pending, reply: Reply) -> Result<(), Fault> {
        match (pending, reply) {
            (Pending::Declare(declare), Reply::Counts(counts)) => {
                if !declare.nowait {
                    // A queue that was declared by its name: made-up names are never there already.
                    let name = topology::strip_crlf(declare.queue.as_str());
                    let id = self.vhost().read().find_queue(&name).map(|record| record.id);
                    // Those of a stream are in no queue.
                    let stream = id.filter(|id| id.is_stream()).and_then(|id| self.node.shards().stream_status(id));
                    let messages = stream.map_or(counts.ready, |stream| stream.messages);
                    self.confirm_existing(number, Some(declare_ok(&name, messages, counts.consumers)));
                }
            }
            (Pending::Declare(declare), Reply::Gone) => self.retry(number, queue_class::AMQPMethod::Declare(*declare)),
            (Pending::Requester { address, nowait }, reply) => {
                self.replies_declared(number, &address, nowait, matches!(reply, Reply::Counts(_)))?;
            }
            (Pending::Count { local }, reply) => {
                let counts = if let Reply::Counts(counts) = reply { Some(counts) } else { None };
                self.queue_counted(number, local, counts);
            }
            (Pending::Purge { nowait, .. }, Reply::Purged(messages)) => {
                if !nowait {
                    let message_count = u32::try_from(messages).unwrap_or(u32::MAX);
                    let ok = queue_class::PurgeOk { message_count };
                    self.send(number, AMQPClass::Queue(queue_class::AMQPMethod::PurgeOk(ok)));
                }
            }
            (Pending::Purge { name, .. }, _) => return Err(self.no_queue(&name, MethodId::QUEUE_PURGE)),
            (Pending::Delete { queue, delete, .. }, Reply::Deleted(messages)) => {
                self.deleted(number, delete.nowait, queue, messages);
            }
            (Pending::Delete { delete, .. }, Reply::Gone) => {
                self.retry(number, queue_class::AMQPMethod::Delete(*delete))
            }
            (Pending::Delete { name, .. }, Reply::InUse) => {
                return Err(self.precondition(&name, "in use", MethodId::QUEUE_DELETE));
            }
            (Pending::Delete { name, .. }, Reply::NotEmpty) => {
                return Err(self.precondition(&name, "not empty", MethodId::QUEUE_DELETE));
            }
            (Pending::Get { queue, shard, holder, .. }, Reply::Get(Some(got))) => {
                self.count_of_queue(number, queue, if holder.is_some() { Counted::Get } else { Counted::GetNoAck }, 1);
                self.count_of_queue(number, queue, Counted::Redeliver, got.redelivered.into());
                self.get_ok(number, shard, holder.map(|(_, holder)| holder), &got);
            }
            (Pending::Get { queue, .. }, Reply::Get(None)) => {
                self.count_of_queue(number, queue, Counted::GetEmpty, 1);
                self.send(number, AMQPClass::Basic(basic::AMQPMethod::GetEmpty(basic::GetEmpty {})));
            }
            (Pending::Get { name, .. }, _) => return Err(self.no_queue(&name, MethodId::BASIC_GET)),
            (pending @ Pending::Consume { local, .. }, reply @ Reply::Attached { .. }) if self.needs_barrier(local) => {
                let token = self.pend(number, pending);
                self.reply_after_barrier(local, token, reply);
            }
            (Pending::Consume { local, nowait, .. }, Reply::Attached { .. }) => {
                if let Some(consumer) = self.consumers.get(&local) {
                    self.announce_consumer(consumer, true);
                }
                if !nowait && let Some(consumer) = self.consumers.get(&local) {
                    let consumer_tag = (&*consumer.tag).into();
                    let ok = basic::ConsumeOk { consumer_tag };
                    self.send(number, AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(ok)));
                }
                self.start_stream(local);
            }
            (Pending::Consume { name, local, .. }, reply) => {
                self.forget_consumer(number, local);
                if reply == Reply::Gone {
                    return Err(self.no_queue(&name, MethodId::BASIC_CONSUME));
                }
                let text = format!("{} in exclusive use", self.vhost().read().queue_text(&name));
                return Err(Exception::new(ReplyCode::AccessRefused, text, MethodId::BASIC_CONSUME).into());
            }
            (Pending::Cancel { tag, local, nowait }, _) => {
                if let Some(consumer) = self.consumers.get(&local) {
                    self.announce_consumer(consumer, false);
                }
                self.forget_consumer(number, local);
                if !nowait {
                    self.cancel_ok(number, &tag);
                }
            }
            (pending, reply) => {
                tracing::error!(?pending, ?reply, "internal error: unexpected reply from a queue");
                return Err(Exception::new(ReplyCode::InternalError, "", MethodId::NONE).into());
            }
        }
        Ok(())
    }

    /// A shard has removed a queue. The client is told when the record is gone for good, too, and with it the exchanges that were used up.
    fn deleted(&mut self, number: u16, nowait: bool, queue: QueueId, messages: u64) {
        self.node.counters().churn.count(Happened::QueueDeleted);
        // The shard that has the queue says so, too; but this node is to know it when it answers.
        let ok = (!nowait).then(|| Box::new(delete_ok(messages)));
        self.log_change(number, Op::DeleteQueue { id: queue }, Pending::Change { ok, binds: None });
    }

    /// Repeats a method whose queue has a record here but was not found by its shard. Either the queue was just deleted and its record
    /// is about to follow, or the owner node has not applied the declare yet. Only the shard deletes the record.
    fn retry(&mut self, number: u16, method: queue_class::AMQPMethod) {
        self.wait_for_metadata(number, Pending::Retry(Box::new(AMQPClass::Queue(method))));
    }

    fn get_ok(&mut self, number: u16, shard: u32, holder: Option<u32>, got: &GetReply) {
        let at_ms = self.now_ms;
        let channel = self.open(number);
        let tag = channel.delivery_tag();
        if let Some(consumer) = holder {
            let (queue, sequence) = (got.queue, got.sequence);
            channel.unacked.push(Unacked { tag, queue, shard, consumer, sequence, at_ms });
            let record = self.vhost().read().find_queue_by_id(queue).cloned();
            self.settle_within(record.and_then(|record| self.settle_timeout(&record, None)));
        }
        let message = &got.message;
        let remaining = u32::try_from(got.remaining).unwrap_or(u32::MAX);
        encode::get_ok_method(self.outbox.buffer(), number, tag, got.redelivered, message.envelope(), remaining);
        let properties = with_attempts(message.properties(), got.attempts);
        self.outbox.content(number, self.frame_max, &properties, &message.body());
        if self.is_traced() {
            self.trace_delivery(number, got.queue, got.redelivered, message);
        }
    }

    fn forget_consumer(&mut self, number: u16, local: u32) {
        if let Some(consumer) = self.consumers.remove(&local) {
            self.open(number).consumers.remove(&consumer.tag);
        }
    }

    fn no_queue(&self, name: &str, method: MethodId) -> Fault {
        let text = format!("no {}", self.vhost().read().queue_text(name));
        Exception::new(ReplyCode::NotFound, text, method).into()
    }

    fn precondition(&self, name: &str, what: &str, method: MethodId) -> Fault {
        let text = format!("{} {what}", self.vhost().read().queue_text(name));
        Exception::new(ReplyCode::PreconditionFailed, text, method).into()
    }
}
