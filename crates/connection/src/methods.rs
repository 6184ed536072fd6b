//! What becomes of a frame: which methods count where, and who handles them.

use std::sync::Arc;

use amqp::methods::AMQPClass;
use amqp::{Exception, Frame, FrameKind, Method, MethodId, ReplyCode};
use inboxes::MetadataInput;
use inboxes::{Freshness, ReplyTo};
use metadata::Happened;

use crate::channel::{Channel, ChannelState, Fault, Pending};
use crate::channel_tally::ChannelTally;
use crate::session::{CAUGHT_UP, CONNECTION_CLOSE_OK, Phase, Session};

impl Session {
    /// Whether a frame has to wait for the answer to an earlier method, or for the end of an alarm.
    pub(crate) fn must_wait(&mut self, frame: &Frame<'_>) -> bool {
        let method = || MethodId::of(frame.payload).filter(|_| frame.kind == FrameKind::Method);
        self.stalled = match frame.channel {
            0 if method() == Some(MethodId::CONNECTION_CLOSE) => {
                let precedes =
                    |channel: &Channel| channel.pending.as_ref().is_some_and(Pending::precedes_connection_close);
                self.channels.iter().find(|(_, channel)| precedes(channel)).map(|(number, _)| *number)
            }
            0 => None,
            number => self.channels.get(&number).and_then(|channel| channel.pending.as_ref()).map(|_| number),
        };
        self.stalled.is_some()
            || (self.node.alarms().block_publishers() && method() == Some(MethodId::BASIC_PUBLISH) && self.block())
    }

    /// Whether it depends on users, exchanges, queues or bindings what becomes of a frame. What is begun goes on, and so does what settles.
    pub(crate) fn asks_of_metadata(&self, frame: &Frame<'_>) -> bool {
        match self.phase {
            Phase::Start | Phase::Open => true,
            Phase::Running if frame.kind == FrameKind::Method && frame.channel != 0 => {
                let settles = [MethodId::BASIC_ACK, MethodId::BASIC_NACK, MethodId::BASIC_REJECT];
                !MethodId::of(frame.payload).is_some_and(|id| settles.contains(&id))
            }
            _ => false,
        }
    }

    /// Has the input wait until this node knows what was changed elsewhere.
    #[cold]
    pub(crate) fn catch_up(&mut self) {
        self.freshness = Freshness::Awaited;
        let reply_to = ReplyTo { handle: Arc::clone(&self.handle), token: CAUGHT_UP };
        self.node.cluster().metadata().send(MetadataInput::CatchUp(reply_to));
    }

    /// Takes nothing more from the client until the answer that a channel waits for is there.
    pub(crate) fn stall(&mut self, channel: u16) {
        self.stalled = Some(channel);
    }

    /// The answer that a channel waited for is there.
    pub(crate) fn unstall(&mut self, channel: u16) {
        if self.stalled == Some(channel) {
            self.stalled = None;
        }
    }

    pub(crate) fn frame(&mut self, frame: Frame<'_>) -> Result<(), Fault> {
        if frame.kind == FrameKind::Heartbeat {
            return Ok(());
        }
        if let Phase::Closing { .. } = self.phase {
            if frame.kind == FrameKind::Method && frame.payload == &CONNECTION_CLOSE_OK[7..11] {
                self.phase = Phase::Gone;
            }
            return Ok(());
        }
        if self.phase != Phase::Running {
            return self.handshake_frame(frame);
        }
        if frame.channel == 0 {
            // The decoder lets only methods and heartbeats through on channel 0.
            return self.connection_method(Method::decode(frame.payload)?);
        }
        match frame.kind {
            FrameKind::Method => self.channel_method(frame),
            FrameKind::Header => self.content_header(frame.channel, frame.payload),
            FrameKind::Body => self.content_body(frame.channel, frame.payload),
            FrameKind::Heartbeat => Ok(()),
        }
    }

    fn connection_method(&mut self, method: Method<'_>) -> Result<(), Fault> {
        use amqp::methods::connection::AMQPMethod;
        let id = method.id();
        match method {
            Method::Other(_, AMQPClass::Connection(AMQPMethod::Close(close))) => {
                tracing::debug!(connection = %self.log_name(), code = close.reply_code, "client is closing the connection");
                self.client_closes();
                Ok(())
            }
            Method::Other(_, AMQPClass::Connection(AMQPMethod::UpdateSecret(update))) => {
                self.update_secret(update.new_secret.as_bytes());
                Ok(())
            }
            _ => {
                let text = "unexpected method in connection state running";
                Err(Exception::new(ReplyCode::ChannelError, text, id).into())
            }
        }
    }

    fn channel_method(&mut self, frame: Frame<'_>) -> Result<(), Fault> {
        let number = frame.channel;
        let method = Method::decode(frame.payload)?;
        let id = method.id();
        let Some(channel) = self.channels.get_mut(&number) else {
            return self.method_on_closed_channel(number, method);
        };
        match channel.state {
            ChannelState::Open => {}
            ChannelState::Closing => {
                match id {
                    MethodId::CHANNEL_CLOSE_OK => self.forget_channel(number),
                    MethodId::CHANNEL_CLOSE => self.send(number, close_ok()),
                    // Its close-ok is due first: the number is not free yet.
                    MethodId::CHANNEL_OPEN => return Err(second_open().into()),
                    _ => {}
                }
                return Ok(());
            }
            ChannelState::Unopened => return Err(not_open(id).into()),
        }
        channel.assembler.method()?;
        match method {
            Method::Publish(publish) => self.publish(number, &publish),
            Method::Ack { delivery_tag, multiple } => self.ack(number, delivery_tag, multiple),
            Method::Nack { delivery_tag, multiple, requeue } => {
                self.reject(number, delivery_tag, multiple, requeue, MethodId::BASIC_NACK)
            }
            Method::Reject { delivery_tag, requeue } => {
                self.reject(number, delivery_tag, false, requeue, MethodId::BASIC_REJECT)
            }
            Method::Get { queue, no_ack } => self.get(number, queue, no_ack),
            Method::Other(id, class) => self.cold_method(number, id, class, frame.payload),
        }
    }

    fn method_on_closed_channel(&mut self, number: u16, method: Method<'_>) -> Result<(), Fault> {
        let id = method.id();
        match method {
            Method::Other(MethodId::CHANNEL_OPEN, _) => self.open_channel(number),
            // The error is due when the content is complete, as with every publish.
            Method::Publish(_) => {
                let mut channel = Channel::new(ChannelState::Unopened, 0);
                channel.assembler.publish_started();
                self.channels.insert(number, channel);
                Ok(())
            }
            _ => Err(not_open(id).into()),
        }
    }

    pub(crate) fn cold_method(
        &mut self,
        number: u16,
        id: MethodId,
        class: AMQPClass,
        payload: &[u8],
    ) -> Result<(), Fault> {
        use amqp::methods::{basic, channel as ch, confirm, exchange, queue, tx};
        match class {
            AMQPClass::Channel(ch::AMQPMethod::Open(_)) => Err(second_open().into()),
            AMQPClass::Channel(ch::AMQPMethod::Close(_)) => {
                self.client_closes_channel(number);
                Ok(())
            }
            AMQPClass::Channel(ch::AMQPMethod::Flow(flow)) => {
                if !flow.active {
                    return Err(Exception::new(ReplyCode::NotImplemented, "active=false", id).into());
                }
                self.send(number, AMQPClass::Channel(ch::AMQPMethod::FlowOk(ch::FlowOk { active: true })));
                Ok(())
            }
            AMQPClass::Access(amqp::methods::access::AMQPMethod::Request(_)) => {
                // access.request-ok with ticket 1: written by hand, since the codec knows no ticket.
                let frame = [1, (number >> 8) as u8, number as u8, 0, 0, 0, 6, 0, 30, 0, 11, 0, 1, 0xCE];
                self.outbox.buffer().extend_from_slice(&frame);
                Ok(())
            }
            AMQPClass::Exchange(exchange::AMQPMethod::Declare(m)) => self.exchange_declare(number, &m),
            AMQPClass::Exchange(exchange::AMQPMethod::Delete(m)) => self.exchange_delete(number, &m),
            AMQPClass::Exchange(exchange::AMQPMethod::Bind(m)) => self.exchange_bind(number, &m),
            AMQPClass::Exchange(exchange::AMQPMethod::Unbind(m)) => self.exchange_unbind(number, &m),
            AMQPClass::Queue(queue::AMQPMethod::Declare(m)) => self.queue_declare(number, m),
            AMQPClass::Queue(queue::AMQPMethod::Bind(m)) => self.queue_bind(number, &m),
            AMQPClass::Queue(queue::AMQPMethod::Unbind(m)) => self.queue_unbind(number, &m),
            AMQPClass::Queue(queue::AMQPMethod::Purge(m)) => self.queue_purge(number, &m),
            AMQPClass::Queue(queue::AMQPMethod::Delete(m)) => self.queue_delete(number, &m),
            AMQPClass::Basic(basic::AMQPMethod::Qos(m)) => self.qos(number, &m, payload),
            AMQPClass::Basic(basic::AMQPMethod::Consume(m)) => self.consume(number, &m),
            AMQPClass::Basic(basic::AMQPMethod::Cancel(m)) => self.cancel(number, &m),
            AMQPClass::Basic(basic::AMQPMethod::Recover(m)) => {
                self.recover(number, m.requeue, MethodId::BASIC_RECOVER)?;
                self.send(number, AMQPClass::Basic(basic::AMQPMethod::RecoverOk(basic::RecoverOk {})));
                Ok(())
            }
            AMQPClass::Basic(basic::AMQPMethod::RecoverAsync(m)) => {
                self.recover(number, m.requeue, MethodId::BASIC_RECOVER_ASYNC)
            }
            AMQPClass::Confirm(confirm::AMQPMethod::Select(m)) => self.confirm_select(number, m.nowait),
            AMQPClass::Tx(tx::AMQPMethod::Select(_)) => self.tx_select(number),
            AMQPClass::Tx(tx::AMQPMethod::Commit(_)) => self.tx_commit(number),
            AMQPClass::Tx(tx::AMQPMethod::Rollback(_)) => self.tx_rollback(number),
            _ => Err(unimplemented(id).into()),
        }
    }

    pub(crate) fn open_channel(&mut self, number: u16) -> Result<(), Fault> {
        use amqp::methods::channel::{AMQPMethod, OpenOk};
        let open = self.channels.len();
        if self.channel_max != 0 && open >= usize::from(self.channel_max) {
            let max = self.channel_max;
            let text = format!("number of channels opened ({open}) has reached the negotiated channel_max ({max})");
            return Err(Exception::new(ReplyCode::NotAllowed, text, MethodId::NONE).into());
        }
        let question = self.node.quotas().admit_channel(&self.handle)?;
        self.node.counters().churn.count(Happened::ChannelCreated);
        let mut channel = Channel::new(ChannelState::Open, self.new_epoch());
        if !self.node.settings().counts_by_exchange_and_queue {
            channel.tally = ChannelTally::together();
        }
        self.channels.insert(number, channel);
        self.announce_channel(number);
        let ok = AMQPClass::Channel(AMQPMethod::OpenOk(OpenOk {}));
        match question {
            None => self.send(number, ok),
            Some(question) => {
                let token = self.pend(number, Pending::Change { ok: Some(Box::new(ok)), binds: None });
                self.node.quotas().ask_for_room(question, &self.handle, token);
            }
        }
        Ok(())
    }
}

pub(crate) fn close_ok() -> AMQPClass {
    use amqp::methods::channel::{AMQPMethod, CloseOk};
    AMQPClass::Channel(AMQPMethod::CloseOk(CloseOk {}))
}

fn second_open() -> Exception {
    Exception::new(ReplyCode::ChannelError, "second 'channel.open' seen", MethodId::CHANNEL_OPEN)
}

fn not_open(id: MethodId) -> Exception {
    Exception::new(ReplyCode::ChannelError, "expected 'channel.open'", id)
}

fn unimplemented(id: MethodId) -> Exception {
    Exception::new(ReplyCode::CommandInvalid, "unimplemented method", id)
}
