//! Dispatches the session's outputs to the endpoints that they concern.

use amqp10::session::Session as Machine;
use amqp10::{Condition, Error, Fault};
use session::{Output, Refusal, Reply};
use topology::auth::{Permission, Resource};

use super::state::{Adapter, Awaited, Failure, Link, error_of};

impl Adapter<'_> {
    pub(super) fn output(&mut self, output: Output) {
        match output {
            Output::DirectReply { channel, consumer_tag, message } => {
                self.direct_reply(channel, &consumer_tag, message)
            }
            Output::Confirms { channel, confirms } => self.send_outcomes(channel, &confirms),
            Output::Reply { channel, reply } if self.has_endpoint(channel) => {
                let result = self.reply(channel, reply);
                self.conclude(channel, result);
            }
            Output::Cancelled { channel, consumer_tag, refusal } if self.has_endpoint(channel) => {
                match (refusal, consumer_tag.parse()) {
                    (Some(refusal), _) => self.raise(channel, Fault::Session(error_of(&refusal))),
                    (None, Ok(handle)) => {
                        self.raise(channel, Fault::Link(handle, Error::new(Condition::ResourceDeleted, "")))
                    }
                    (None, Err(_)) => {}
                }
            }
            Output::Activity { channel, consumer, is_active, ready } => {
                self.activity(channel, consumer, is_active, ready)
            }
            Output::Released { channel, tags } => self.release_deliveries(channel, &tags),
            Output::Resumed => self.retry(),
            Output::Authenticated(result) => self.authenticated(result),
            Output::Opened(result) => self.opened(result),
            Output::SecretUpdated(Ok(())) => {
                self.token_accepted();
                self.end_sessions_with_forbidden_links();
            }
            Output::SecretUpdated(Err(refusal)) | Output::Terminate(refusal) => self.close_with(&error_of(&refusal)),
            Output::AlarmChanged => self.alarm_changed(),
            Output::Closed => amqp10::opening::close(self.wire.outbox.buffer(), None),
            _ => {}
        }
    }

    fn conclude(&mut self, number: u16, result: Result<(), Failure>) {
        match result {
            Ok(()) => {}
            Err(Failure::Fault(fault)) => self.raise(number, fault),
            Err(Failure::Retry(retry)) => self.session.wait(retry),
        }
    }

    fn reply(&mut self, number: u16, reply: Result<Reply, Refusal>) -> Result<(), Failure> {
        match (self.endpoint(number).awaited.take(), reply) {
            (_, Ok(Reply::ChannelOpened)) => {
                let (machine, out) = self.machine(number);
                machine.begun(out);
            }
            (_, Ok(Reply::ChannelClosed)) => {
                self.state.endpoints.remove(&number);
                Machine::end(number - 1, None, self.wire.outbox.buffer());
            }
            (Some(Awaited::Attach(attaching)), reply) => self.step_done(number, attaching, reply)?,
            (Some(Awaited::Request(request)), reply) => self.request_done(number, &request, reply)?,
            (Some(Awaited::Detach(detaching)), _) => self.consumer_detached(number, &detaching),
            (Some(Awaited::Drain(drain)), Ok(Reply::Counted(counts))) => self.counted(number, drain, counts)?,
            (_, reply) => drop(reply?),
        }
        Ok(())
    }

    /// Repeats what the endpoints have kept for a retry.
    fn retry(&mut self) {
        let is_retry = |awaited: &mut Awaited| matches!(awaited, Awaited::AttachRetry(_) | Awaited::MessageRetry(_));
        let endpoints = self.state.endpoints.iter_mut();
        let kept: Vec<_> =
            endpoints.filter_map(|(number, it)| Some((*number, it.awaited.take_if(is_retry)?))).collect();
        let is_any_kept = !kept.is_empty();
        for (number, awaited) in kept {
            let result = match awaited {
                // An earlier retry may have closed the connection.
                _ if !self.has_endpoint(number) => Ok(()),
                Awaited::AttachRetry(attaching) => self.next_step(number, attaching),
                Awaited::MessageRetry(arrived) => self.message(number, &arrived),
                _ => Ok(()),
            };
            self.conclude(number, result);
        }
        if is_any_kept && !self.state.endpoints.values_mut().any(|it| it.awaited.as_mut().is_some_and(is_retry)) {
            self.session.end_request();
        }
    }

    /// Ends the sessions with a link that the user's new token does not permit. If an external backend decides, it is asked about a
    /// sender with its next message, and the session core asks about receivers.
    fn end_sessions_with_forbidden_links(&mut self) {
        let refusal = |link: &Link| {
            let checked = match link {
                Link::Sender(sender) => {
                    self.session.authorize(Resource::Exchange(sender.exchange.as_ref()?), Permission::Write)
                }
                Link::Receiver { consumer, .. } => self
                    .session
                    .authorize(Resource::Queue(&self.session.consumer_queue(*consumer)?.name), Permission::Read),
                _ => return None,
            };
            if let Err(session::Error::Refused(refusal)) = checked { Some(refusal) } else { None }
        };
        let endpoints = self.state.endpoints.iter();
        let forbidden: Vec<_> =
            endpoints.filter_map(|(number, it)| Some((*number, it.links.values().find_map(refusal)?))).collect();
        for (number, refusal) in forbidden {
            self.raise(number, Fault::Session(error_of(&refusal)));
        }
    }
}
