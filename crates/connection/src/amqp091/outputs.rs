//! Translates the session's outputs into methods.

use amqp::methods::{AMQPClass, basic, channel, connection, exchange, queue, tx};
use amqp::{ReplyCode, encode};
use session::{Confirm, Got, Output, Reply};
use topology::DestinationKind;

use super::state::{Adapter, ChannelState};

impl Adapter<'_> {
    pub(super) fn output(&mut self, output: Output) {
        use connection::AMQPMethod::{Blocked, CloseOk, Unblocked, UpdateSecretOk};
        let (outbox, capabilities) = (&mut self.wire.outbox, self.state.capabilities);
        match output {
            Output::DirectReply { channel, consumer_tag, message } => {
                let tag = self.session.take_delivery_tag(channel);
                encode::deliver_method(outbox.buffer(), channel, &consumer_tag, tag, false, message.envelope());
                let properties = self.session.intercept_outgoing(message.properties());
                outbox.content(channel, self.state.frame_max, &properties, &message.body());
            }
            Output::Confirms { channel, confirms } => confirms.into_iter().for_each(|confirm| match confirm {
                Confirm::Ack { tag, multiple } => encode::ack(outbox.buffer(), channel, tag, multiple),
                Confirm::Nack { tag, multiple } => encode::nack(outbox.buffer(), channel, tag, multiple, true),
            }),
            Output::Returned { channel, message } => {
                encode::return_method(outbox.buffer(), channel, ReplyCode::NoRoute, message.envelope());
                outbox.content(channel, self.state.frame_max, message.properties(), &message.body());
            }
            Output::Reply { channel, reply: Ok(reply) } => self.reply(channel, reply),
            Output::Reply { channel, reply: Err(refusal) } | Output::ChannelFailed { channel, refusal }
                if self.state.channels.contains_key(&channel) =>
            {
                self.raise(channel, refusal.exception());
            }
            Output::Cancelled { channel, consumer_tag, .. } if capabilities.consumer_cancel_notify => {
                let cancel = basic::Cancel { consumer_tag: (&*consumer_tag).into(), nowait: true };
                self.send(channel, &AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel)));
            }
            Output::AlarmChanged => self.spool_incomplete(),
            Output::Resumed => self.retry_publish(),
            Output::Authenticated(result) => self.authenticated(result),
            Output::Opened(result) => self.opened(result),
            Output::SecretUpdated(Ok(())) => {
                self.send(0, &AMQPClass::Connection(UpdateSecretOk(connection::UpdateSecretOk {})));
            }
            Output::SecretUpdated(Err(refusal)) | Output::Terminate(refusal) => self.raise(0, refusal.exception()),
            Output::Blocked(reason) if capabilities.connection_blocked => {
                self.send(0, &AMQPClass::Connection(Blocked(connection::Blocked { reason: reason.into() })));
            }
            Output::Unblocked if capabilities.connection_blocked => {
                self.send(0, &AMQPClass::Connection(Unblocked(connection::Unblocked {})));
            }
            Output::Closed => self.send(0, &AMQPClass::Connection(CloseOk(connection::CloseOk {}))),
            _ => {}
        }
    }

    fn retry_publish(&mut self) {
        let is_open = |number: &u16| self.state.channels.get(number).is_some_and(|it| it.state == ChannelState::Open);
        let Some(number) = self.state.retrying.filter(is_open) else { return self.state.retrying = None };
        self.state.retrying = None;
        if let Err(retry) = self.publish(number).or_else(|fault| self.fail(number, fault)) {
            self.session.wait(retry);
        }
        if self.state.retrying.is_none() {
            self.session.end_request();
        }
    }

    fn reply(&mut self, number: u16, reply: Reply) {
        let Some(state) = self.state.channels.get_mut(&number) else { return };
        let nowait = std::mem::take(&mut state.nowait);
        let count = |messages: u64| u32::try_from(messages).unwrap_or(u32::MAX);
        let method = match reply {
            Reply::ChannelOpened => AMQPClass::Channel(channel::AMQPMethod::OpenOk(channel::OpenOk {})),
            Reply::ChannelClosed => {
                self.state.channels.remove(&number);
                AMQPClass::Channel(channel::AMQPMethod::CloseOk(channel::CloseOk {}))
            }
            Reply::ChannelReleased => {
                if let ChannelState::Closing(exception) = &mut state.state
                    && let Some(exception) = exception.take()
                {
                    encode::channel_close(self.wire.outbox.buffer(), number, &exception);
                }
                return;
            }
            Reply::QueueDeclared { name, messages, consumers: consumer_count } => {
                let ok = queue::DeclareOk { queue: (&*name).into(), message_count: count(messages), consumer_count };
                state.last_queue = Some(name);
                AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok))
            }
            Reply::QueuePurged { messages } => {
                AMQPClass::Queue(queue::AMQPMethod::PurgeOk(queue::PurgeOk { message_count: count(messages) }))
            }
            Reply::QueueDeleted { messages } => {
                AMQPClass::Queue(queue::AMQPMethod::DeleteOk(queue::DeleteOk { message_count: count(messages) }))
            }
            Reply::ExchangeDeclared => AMQPClass::Exchange(exchange::AMQPMethod::DeclareOk(exchange::DeclareOk {})),
            Reply::ExchangeDeleted => AMQPClass::Exchange(exchange::AMQPMethod::DeleteOk(exchange::DeleteOk {})),
            Reply::Bound(DestinationKind::Queue) => AMQPClass::Queue(queue::AMQPMethod::BindOk(queue::BindOk {})),
            Reply::Unbound(DestinationKind::Queue) => AMQPClass::Queue(queue::AMQPMethod::UnbindOk(queue::UnbindOk {})),
            Reply::Bound(_) => AMQPClass::Exchange(exchange::AMQPMethod::BindOk(exchange::BindOk {})),
            Reply::Unbound(_) => AMQPClass::Exchange(exchange::AMQPMethod::UnbindOk(exchange::UnbindOk {})),
            Reply::Subscribed { tag, .. } => {
                AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(basic::ConsumeOk { consumer_tag: (&*tag).into() }))
            }
            Reply::Unsubscribed { tag } => {
                AMQPClass::Basic(basic::AMQPMethod::CancelOk(basic::CancelOk { consumer_tag: (&*tag).into() }))
            }
            Reply::Got(Some(got)) => {
                let Got { delivery, remaining } = &*got;
                let (outbox, envelope) = (&mut self.wire.outbox, delivery.message.envelope());
                encode::get_ok_method(
                    outbox.buffer(),
                    number,
                    delivery.tag,
                    delivery.redelivered,
                    envelope,
                    count(*remaining),
                );
                let properties = self.session.intercept_outgoing(delivery.properties());
                return outbox.content(number, self.state.frame_max, &properties, &delivery.message.body());
            }
            Reply::Got(None) => AMQPClass::Basic(basic::AMQPMethod::GetEmpty(basic::GetEmpty {})),
            Reply::Committed => AMQPClass::Tx(tx::AMQPMethod::CommitOk(tx::CommitOk {})),
            Reply::Counted(_) => return,
        };
        if !nowait {
            self.send(number, &method);
        }
    }
}
