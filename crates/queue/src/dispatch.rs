//! The choice of the next delivery in a queue that is paused, has a delivery rate, or groups its messages.
//!
//! Other queues deliver the head of their lanes, and pay only for checks of an empty pointer.

use crate::groups::{Groups, Progress};
use crate::host::{Context, Pause};
use crate::rate::Pacer;
use crate::{Admission, Grouping, Machine, Rate, Sequence};

/// The settings that hold ready messages back although a consumer has room.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dispatch {
    /// The queue delivers nothing.
    pub is_paused: bool,
    /// The limit of deliveries for the whole queue.
    pub rate: Option<Rate>,
    /// Message groups. They override the queue's [`Order`](crate::Order).
    pub grouping: Option<Grouping>,
}

/// The leader's state for a [`Dispatch`].
#[derive(Debug, Default)]
pub(crate) struct Dispatcher {
    pacer: Pacer,
    /// See [`Machine::set_time_step`].
    step_ms: u64,
    /// Exists exactly if the settings have a grouping.
    groups: Option<Groups>,
}

impl Machine {
    /// Brings the dispatcher in line with the settings.
    pub(crate) fn configure_dispatch(&mut self) {
        let Some(dispatch) = self.settings.dispatch() else {
            self.dispatcher = None;
            return;
        };
        match (&mut self.dispatcher.get_or_insert_default().groups, &dispatch.grouping) {
            (Some(groups), Some(grouping)) => groups.configure(grouping),
            (groups, grouping) => *groups = grouping.clone().map(Groups::new),
        }
    }

    #[inline]
    pub(crate) fn groups(&self) -> Option<&Groups> {
        self.dispatcher.as_ref()?.groups.as_ref()
    }

    #[inline]
    pub(crate) fn groups_mut(&mut self) -> Option<&mut Groups> {
        self.dispatcher.as_mut()?.groups.as_mut()
    }

    /// Reports the new state of a message to its group.
    #[inline]
    pub(crate) fn update_group(&mut self, sequence: Sequence, progress: Progress) {
        if let Some(groups) = self.groups_mut() {
            groups.update(sequence, progress);
        }
    }

    /// Removes the messages `first..=last` from their groups.
    #[inline]
    pub(crate) fn leave_groups(&mut self, first: u64, last: u64) {
        if let Some(groups) = self.groups_mut() {
            groups.remove_within(first, last);
        }
    }

    /// The message that the next consumer or `basic.get` receives.
    #[inline]
    pub(crate) fn next_delivery(&self) -> Option<Sequence> {
        if self.dispatcher.is_none() { self.ready.head() } else { self.next_dispatched() }
    }

    #[inline(never)]
    fn next_dispatched(&self) -> Option<Sequence> {
        self.groups().map_or_else(|| self.ready.head(), Groups::next).filter(|_| !self.is_throttled())
    }

    /// Whether a pause or the queue's rate prevents every delivery.
    pub(crate) fn is_throttled(&self) -> bool {
        self.settings.dispatch().is_some_and(|dispatch| dispatch.is_paused) || self.rate_resumes_at().is_some()
    }

    /// When the queue regains its rate allowance, if it has none now.
    fn rate_resumes_at(&self) -> Option<u64> {
        let at = self.dispatcher.as_ref()?.pacer.next_ms(self.settings.dispatch()?.rate);
        (at > self.now()).then_some(at)
    }

    /// Counts the delivery of [`Self::next_delivery`], before the message changes its state.
    #[inline(never)]
    pub(crate) fn count_dispatched(&mut self) {
        let (now, rate) = (self.now(), self.settings.rule(|limits| limits.dispatch.rate));
        if let Some(Dispatcher { pacer, step_ms, groups }) = self.dispatcher.as_deref_mut() {
            pacer.spend(rate, now, *step_ms);
            groups.iter_mut().for_each(|groups| groups.end_turn(now, *step_ms));
        }
    }

    /// Sets by how much a [limited time](crate::Shard::limit_time) has last advanced. The rates make up for that interval.
    pub(crate) fn set_time_step(&mut self, step_ms: u64) {
        if let Some(dispatcher) = &mut self.dispatcher {
            dispatcher.step_ms = step_ms;
        }
    }

    /// Does the work that decides which groups are eligible.
    pub(crate) fn prepare_groups<A: Admission>(&mut self, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        let Some(groups) = self.groups_mut() else { return Ok(()) };
        if let Some(budget) = &cx.budgets.groups {
            groups.join(budget);
        }
        while groups.resume_one(cx.now) {
            cx.spend(1)?;
        }
        self.group_in_progress(cx)
    }

    /// When the queue must be served next because of a rate, or because its frontier can advance again.
    pub(crate) fn next_dispatch(&self) -> Option<u64> {
        self.dispatcher.as_ref()?;
        let of_queue = self.rate_resumes_at().filter(|_| self.can_deliver());
        let of_scan = self.is_indexing_groups().then(|| self.now());
        [of_queue, of_scan, self.groups().and_then(Groups::next_resume)].into_iter().flatten().min()
    }
}
