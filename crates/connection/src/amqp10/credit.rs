//! Link credit, draining, and notifications about the single active consumer.

use std::time::Duration;

use amqp10::performative::Flow;
use queue::{ConsumerId, Counts, Dispatch};

use super::state::{Activity, Adapter, Awaited, Drain, Failure, Link};

/// How long a drain waits for ready messages. A durable queue may have to log their delivery first.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

impl Activity {
    /// Returns the value to report if it has changed.
    fn update(&mut self, is_active: bool) -> Option<bool> {
        if *self == Self::Unreported || *self == Self::Known(is_active) {
            return None;
        }
        *self = Self::Known(is_active);
        Some(is_active)
    }
}

impl Adapter<'_> {
    pub(super) fn flow(&mut self, number: u16, flow: &Flow) -> Result<(), Failure> {
        let endpoint = self.endpoint(number);
        if let Some(credit) = endpoint.machine.flow(flow)? {
            if credit.drain || credit.echo {
                endpoint.machine.admit_request()?;
            }
            endpoint.machine.set_limit(credit.handle, credit.limit);
            match endpoint.links.get(&credit.handle) {
                Some(&Link::Receiver { consumer, credit: ref shared, activity, .. }) => {
                    shared.set_limit(credit.limit);
                    self.session.resume(consumer);
                    if credit.drain || credit.echo || activity == Activity::Unknown {
                        self.count(number, Drain { credit, consumer, until: self.session.now() + DRAIN_TIMEOUT })?;
                    }
                }
                // No messages wait for these links.
                Some(Link::Responses { .. } | Link::Replies) if credit.drain || credit.echo => {
                    let machine = &mut endpoint.machine;
                    if credit.drain {
                        machine.give_up(credit.handle, machine.credit(credit.handle));
                    }
                    machine.tell_link(credit.handle, 0, credit.drain, None);
                }
                _ => {}
            }
        }
        self.pump(number);
        Ok(())
    }

    fn count(&mut self, number: u16, drain: Drain) -> Result<(), Failure> {
        self.session.count(number, drain.consumer)?;
        self.endpoint(number).awaited = Some(Awaited::Drain(drain));
        Ok(())
    }

    /// Continues a drain or echo with the queue's counts, which are `None` if it was deleted.
    pub(super) fn counted(&mut self, number: u16, drain: Drain, counts: Option<Counts>) -> Result<(), Failure> {
        let (handle, is_draining, has_time) =
            (drain.credit.handle, drain.credit.drain, self.session.now() < drain.until);
        let id = ConsumerId { connection: self.session.handle().id.0, local: drain.consumer };
        // A queue with a pause, a rate or groups delivers what it can before it reports its counts.
        let holds_back =
            self.session.consumer_queue(drain.consumer).is_some_and(|it| it.dispatch() != Dispatch::default());
        let Some(endpoint) = self.state.endpoints.get_mut(&number) else { return Ok(()) };
        let Some(Link::Receiver { credit, activity, .. }) = endpoint.links.get_mut(&handle) else { return Ok(()) };
        let ready = counts.map_or(0, |counts| counts.ready);
        let is_active = counts.is_some_and(|counts| counts.active.is_none_or(|active| active == id));
        let has_more = (ready > 0 && !holds_back) || self.session.is_reading_stream(drain.consumer);
        let expects_more = has_more && credit.left() > 0 && is_active && has_time;
        if is_draining && !expects_more {
            endpoint.machine.give_up(handle, credit.give_up());
            // A leader on another node learns the credit from this op.
            self.session.resume(drain.consumer);
        }
        // Credit that is left now belongs to deliveries in flight.
        if is_draining && (expects_more || (endpoint.machine.credit(handle) > 0 && has_time)) {
            return self.count(number, drain);
        }
        let available = if is_active { u32::try_from(ready).unwrap_or(u32::MAX) } else { 0 };
        endpoint.machine.tell_link(handle, available, is_draining, activity.update(is_active));
        self.pump(number);
        Ok(())
    }

    pub(super) fn activity(&mut self, number: u16, consumer: u32, is_active: bool, ready: u64) {
        let Some(handle) = self.session.consumer_tag(consumer).and_then(|tag| tag.parse().ok()) else { return };
        let Some(endpoint) = self.state.endpoints.get_mut(&number) else { return };
        if let Some(Link::Receiver { activity, .. }) = endpoint.links.get_mut(&handle)
            && let changed @ Some(_) = activity.update(is_active)
        {
            endpoint.machine.tell_link(handle, u32::try_from(ready).unwrap_or(u32::MAX), false, changed);
            self.pump(number);
        }
    }
}
