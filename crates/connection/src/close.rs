//! The ends: exceptions, closes from either side, and what becomes of everything a channel or connection held.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use amqp::methods::AMQPClass;
use amqp::{Exception, MethodId, ReplyCode, encode};
use inboxes::MetadataInput;
use inboxes::ReplyTo;
use metadata::{Change, Happened, Vhost};
use node::Node;
use queue::{ConsumerId, Intervals, Op, Outcome, QueueId, Token};
use topology::QueueRecord;

use crate::channel::{Channel, ChannelState, Consumer, Fault, Pending};
use crate::methods::close_ok;
use crate::session::{Phase, Session};
use crate::unacked::Unacked;

/// Stands for the connection where tokens stand for channels, of which there are fewer.
pub(crate) const CLOSING: Token = Token(u64::MAX);

/// Who consumes or holds messages of a queue for a channel that ends.
///
/// The order is that in which they are detached. Of a queue's consumers those without acknowledgements go first: what the others
/// give back would be delivered to them, and be lost with them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Holder {
    shard: u32,
    queue: QueueId,
    acknowledges: bool,
    local: u32,
}

impl Session {
    /// A frame of `channel` could not be handled.
    pub(crate) fn fault(&mut self, channel: u16, fault: Fault) {
        let Some(fault) = self.keep_fault(channel, fault) else { return };
        match fault {
            Fault::Exception(exception) if exception.whole_connection || channel == 0 => {
                self.connection_exception(exception);
            }
            Fault::Exception(exception) => self.channel_exception(channel, &exception),
            Fault::Drop(reason) => {
                tracing::warn!(connection = %self.log_name(), reason, "cannot decode a frame from the client; closing the connection");
                self.release_everything();
                self.phase = Phase::Gone;
            }
            Fault::Ask(question) => {
                tracing::error!(check = ?question, "internal error: an authorization result is missing; closing the connection");
                self.connection_exception(Exception::new(ReplyCode::InternalError, "", MethodId::NONE));
            }
        }
    }

    /// Ends a channel with `channel.close`.
    pub(crate) fn channel_exception(&mut self, number: u16, exception: &Exception) {
        tracing::warn!(connection = %self.log_name(), channel = number, %exception, "Channel error on connection: an operation caused a channel exception");
        let is_detaching = self.release_channel(number);
        // A new epoch, so that a late answer to an earlier method is ignored.
        let epoch = self.new_epoch();
        let Some(channel) = self.channels.get_mut(&number) else { return self.finish_close(number, Some(exception)) };
        *channel = Channel::new(ChannelState::Closing, epoch);
        self.unstall(number);
        if is_detaching {
            self.close_after_turn(number, Some(Box::new(exception.clone())));
        } else {
            self.finish_close(number, Some(exception));
        }
    }

    /// Ends the connection with `connection.close`.
    pub(crate) fn connection_exception(&mut self, exception: Exception) {
        if self.close_amqp10(&exception) {
            return;
        }
        tracing::warn!(connection = %self.log_name(), %exception, "Error on AMQP connection: an operation caused a connection exception");
        let opened = self.phase == Phase::Running;
        self.release_everything();
        if opened || self.user.is_some() {
            encode::connection_close(self.outbox.buffer(), &exception);
            self.phase = Phase::Closing { until: self.close_deadline(), deaf: false };
        } else {
            // Before the login nobody is told anything: the socket goes, late enough to slow down a guesser.
            self.drop_later(&exception.to_string());
        }
    }

    /// The client sent `channel.close`.
    pub(crate) fn client_closes_channel(&mut self, number: u16) {
        let is_detaching = self.release_channel(number);
        let Some(channel) = self.channels.get_mut(&number) else { return self.finish_close(number, None) };
        let settled_in = std::mem::take(&mut channel.settled_in);
        // A client that closes a channel receives no more confirms on it.
        channel.confirms = None;
        // A rejection names its publish by the channel number, so the number cannot be reused within the turn.
        if is_detaching || !settled_in.is_empty() || self.confirming.contains(&number) {
            self.await_commits(&settled_in);
            self.close_after_turn(number, None);
        } else {
            self.finish_close(number, None);
        }
    }

    /// Delays the close until the shards have applied this turn's ops. No message goes to the channel after the client has seen it close.
    fn close_after_turn(&mut self, number: u16, exception: Option<Box<Exception>>) {
        let turn = self.turns.current();
        self.open(number).pending = Some(Pending::Close { turn, exception });
        self.urgent = true;
    }

    /// Sends `channel.close` with an exception, or else `channel.close-ok`.
    pub(crate) fn finish_close(&mut self, number: u16, exception: Option<&Exception>) {
        match exception {
            Some(exception) => encode::channel_close(self.outbox.buffer(), number, exception),
            None => {
                self.forget_channel(number);
                self.send(number, close_ok());
            }
        }
    }

    /// Makes this turn's batches urgent, with one for each of these shards: they are done when all that was published or settled before is on
    /// disk.
    pub(crate) fn await_commits(&mut self, shards: &[u32]) {
        let consumer = ConsumerId { connection: self.handle.id.0, local: 0 };
        for &shard in shards {
            // It settles nothing: what counts is its place behind what did.
            self.staging.op(
                shard,
                Op::Settle { queue: QueueId(0), consumer, outcome: Outcome::Ack, sequences: Intervals::default() },
            );
        }
        self.urgent = true;
    }

    /// The client sent `connection.close`.
    pub(crate) fn client_closes(&mut self) {
        let settled_in: BTreeSet<u32> =
            self.channels.values().flat_map(|channel| channel.settled_in.iter().copied()).collect();
        // The names of exclusive queues are free when all nodes have heard of it, this one among them.
        self.closing_names = self.has_exclusive_queues();
        let is_detaching = self.release_everything();
        if self.closing_names {
            let reply_to = ReplyTo { handle: Arc::clone(&self.handle), token: CLOSING };
            self.node.cluster().metadata().send(MetadataInput::Barrier(reply_to));
        }
        if settled_in.is_empty() && !is_detaching {
            self.send_connection_close_ok();
        } else {
            let settled_in: Vec<u32> = settled_in.into_iter().collect();
            self.await_commits(&settled_in);
            self.closing = Some(self.turns.current());
        }
        self.phase = Phase::Lingering { until: self.close_deadline() };
    }

    fn has_exclusive_queues(&self) -> bool {
        self.vhost.as_ref().is_some_and(|vhost| !vhost.read().exclusive_queues_of(self.handle.id).is_empty())
    }

    /// The names of this connection's exclusive queues are free.
    pub(crate) fn names_are_free(&mut self) {
        self.closing_names = false;
        if self.closing.is_none() {
            self.send_connection_close_ok();
        }
    }

    pub(crate) fn send_connection_close_ok(&mut self) {
        if self.closing_names {
            return;
        }
        use amqp::methods::connection::{AMQPMethod, CloseOk};
        self.send(0, AMQPClass::Connection(AMQPMethod::CloseOk(CloseOk {})));
    }

    /// The node stops, or somebody wants the connection to be closed.
    pub(crate) fn shutdown(&mut self, text: &str) {
        match self.phase {
            Phase::Running => {
                self.connection_exception(Exception::new(ReplyCode::ConnectionForced, text, MethodId::NONE));
            }
            Phase::Closing { .. } => {}
            _ => self.phase = Phase::Gone,
        }
    }

    /// The task ends: what is held goes back, and the shards and the broker forget the connection.
    pub(crate) fn end(&mut self) {
        self.release_everything();
        self.flush();
        if let Some(vhost) = &self.vhost {
            session::admission::closed(&self.node, &self.handle);
            let bytes = [&self.handle.received, &self.handle.sent].map(|[bytes, _]| bytes.swap(0, Ordering::Relaxed));
            vhost.keep_traffic(bytes, &std::mem::take(&mut self.tally));
            self.handle.tally.show(&self.tally);
            self.node.counters().message_sizes.add(&std::mem::take(&mut self.sizes));
            self.handle.sizes.show(&self.sizes);
        }
        self.staging.unregister(self.node.shards());
        self.node.connections().unregister(self.handle.id);
    }

    /// The task ends in a panic, and nothing in here can be trusted: the shards find out what the connection held.
    pub(crate) fn abandon(&mut self) {
        tracing::error!(connection = %self.peer, "internal error: a connection task panicked; closing the connection");
        self.delete_exclusive_queues();
        self.node.shards().abandon(self.handle.id);
        self.node.connections().unregister(self.handle.id);
    }

    pub(crate) fn forget_channel(&mut self, number: u16) {
        let removed = self.channels.remove(&number);
        if let (Some(channel), Some(vhost)) = (&removed, &self.vhost) {
            vhost.keep_published(channel.tally.exchanges(), channel.tally.by_exchange_and_queue());
        }
        if let Some(channel) = removed.filter(|channel| channel.state != ChannelState::Unopened) {
            self.announce_channel_closed(number, channel.ended_consumers);
            self.node.counters().churn.count(Happened::ChannelClosed);
            self.handle.channels.fetch_sub(1, Ordering::Relaxed);
        }
        self.unstall(number);
    }

    /// Gives back what all channels hold and deletes the connection's exclusive queues. Can be called again; does nothing then.
    /// Returns whether any consumer or holder is being detached.
    pub(crate) fn release_everything(&mut self) -> bool {
        let numbers: Vec<u16> = self.channels.keys().copied().collect();
        let mut holders = BTreeSet::new();
        for number in numbers {
            self.take_holders(number, &mut holders);
            self.forget_channel(number);
        }
        let is_detaching = self.detach(holders);
        self.delete_exclusive_queues();
        self.blocked = None;
        is_detaching
    }

    /// Stops a channel's consumers and sends what is out with it back to the queues, in order.
    /// Returns whether any consumer or holder is being detached.
    pub(crate) fn release_channel(&mut self, number: u16) -> bool {
        let mut holders = BTreeSet::new();
        self.take_holders(number, &mut holders);
        self.detach(holders)
    }

    /// Takes from a channel who consumes or holds messages for it.
    fn take_holders(&mut self, number: u16, holders: &mut BTreeSet<Holder>) {
        let Some(channel) = self.channels.get_mut(&number) else { return };
        let holder = |entry: &Unacked| Holder {
            shard: entry.shard,
            queue: entry.queue,
            acknowledges: true,
            local: entry.consumer,
        };
        holders.extend(channel.unacked.iter().map(holder));
        if let Some(transaction) = channel.transaction.take() {
            for (_, settled) in &transaction.settled {
                holders.extend(settled.iter().map(holder));
            }
        }
        // A get whose answer is on its way holds its message too.
        if let Some(Pending::Get { shard, holder: Some((queue, local)), .. }) = channel.pending {
            holders.insert(Holder { shard, queue, acknowledges: true, local });
        }
        let locals: Vec<u32> = channel.consumers.drain().map(|(_, local)| local).collect();
        channel.ended_consumers += locals.len();
        for local in locals {
            if let Some(consumer) = self.consumers.remove(&local) {
                self.announce_consumer(&consumer, false);
                let Consumer { shard, queue, no_ack, .. } = consumer;
                holders.insert(Holder { shard, queue, acknowledges: !no_ack, local });
            }
        }
    }

    fn detach(&mut self, holders: BTreeSet<Holder>) -> bool {
        let connection = self.handle.id.0;
        for &Holder { shard, queue, local, .. } in &holders {
            let consumer = ConsumerId { connection, local };
            self.staging.op(shard, Op::Detach { queue, consumer, requeue: true, token: None });
        }
        !holders.is_empty()
    }

    /// Exclusive queues end with their connection: their names at once, so that the next client can have them, and their messages
    /// when the shard gets to it.
    fn delete_exclusive_queues(&mut self) {
        // Set first: the metadata task deletes a queue whose declare is applied after the lookup below.
        self.handle.is_released.store(true, Ordering::SeqCst);
        let Some(vhost) = self.vhost.clone() else { return };
        let queues = vhost.read().exclusive_queues_of(self.handle.id);
        for queue in queues {
            delete_own_queue(&self.node, &vhost, &queue);
        }
    }
}

/// Deletes an exclusive queue of this connection.
pub(crate) fn delete_own_queue(node: &Node, vhost: &Vhost, queue: &QueueRecord) {
    let op = metadata::Op::DeleteQueue { id: queue.id };
    let change = Change { vhost: vhost.name().into(), op };
    node.cluster().metadata().send(MetadataInput::Change { change, reply_to: None });
}
