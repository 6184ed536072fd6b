//! Deleting and rescheduling the messages of a delayed exchange.
//!
//! A *round* scans each internal queue from where the previous round ended to its current end. The second round finds the messages that
//! moved during the first. A picked message cannot move or be routed, so the action counts only messages that it has picked before
//! they were due.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use amqp::Properties;
use dead_letter::delayed_message::DelayedMessage;
use node::Node;
use queue::Sequence;
use runtime::clock;
use session::Refusal;
use tokio::time::{Instant, sleep};
use topology::QueueRecord;
use topology::auth::{Access, Permission, Resource};

use super::mover::{Mover, envelope};
use super::run::{ALARM_PAUSE, PAGE, SHOWN_BYTES};
use super::{Action, Deed, EXAMPLES, NewAction};
use crate::delayed::{DelayedFilter, ScanRequest, Waiting};
use crate::{Admin, Administration};

/// A message that is not due stays in an internal queue for at least a minute. It cannot evade two rounds that take less than this.
const SETTLED_WITHIN: Duration = Duration::from_secs(30);
/// An action ends after this many rounds. Publishers, or another action, then add messages faster than it reads them.
const MAX_ROUNDS: usize = 10;
/// How long an action waits for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval of checks whether a message in transit has arrived. A move takes one commit.
const TRANSIT_INTERVAL: Duration = Duration::from_millis(20);
/// A leader keeps the picks of a disconnected node for longer than this, at the default election timeout.
const PICK_LIFETIME: Duration = Duration::from_millis(500);

/// Checks that the action's user may read from the exchange and write to it.
pub(crate) async fn authorize(node: &Node, wanted: &NewAction) -> Result<(), Refusal> {
    let Some(user) = &wanted.user else { return Ok(()) };
    for permission in [Permission::Read, Permission::Write] {
        let access = Access::Resource(Resource::Exchange(&wanted.queue), permission);
        session::authorize(node, user, &wanted.vhost, access).await?;
    }
    Ok(())
}

struct Run<'a> {
    admin: Admin,
    action: &'a Action,
    filter: &'a DelayedFilter,
    mover: Mover,
    /// The internal queues, by range.
    queues: &'a [Arc<QueueRecord>],
    /// The new due time; `None` deletes the messages.
    due_ms: Option<u64>,
}

/// Runs an action. Returns the reason if it ends early.
pub(super) async fn run(shared: &Arc<Administration>, action: &Action, filter: &DelayedFilter) -> Result<(), String> {
    let (admin, wanted) = (Admin::new(shared), &action.wanted);
    let queues = admin.delay_queues(&wanted.vhost, &wanted.queue).map_err(|error| error.to_string())?;
    let due_ms = match wanted.deed {
        // The upper bound of the time can be far ahead during a clock step, and these messages cannot be early.
        Deed::Reschedule(0) => Some(clock::now_ms()),
        Deed::Reschedule(delay_ms) => Some(clock::latest_ms().saturating_add(delay_ms)),
        _ => None,
    };
    let mover = Mover::new(&shared.node, Arc::clone(&action.stop));
    let mut run = Run { admin, action, filter, mover, queues: &queues, due_ms };
    let (mut positions, mut previous_start) = (vec![0; queues.len()], None::<Instant>);
    for _ in 0..MAX_ROUNDS {
        let (start, previous_positions) = (Instant::now(), positions.clone());
        for (record, position) in queues.iter().zip(&mut positions).rev() {
            *position = run.scan_queue(record, *position).await?;
        }
        let is_settled = previous_start.replace(start).is_some_and(|it| it.elapsed() < SETTLED_WITHIN);
        if is_settled || positions == previous_positions {
            return Ok(());
        }
    }
    Err("messages arrive faster than the action reads them; run it again".to_owned())
}

impl Run<'_> {
    /// Handles the messages from a sequence number to the queue's current end, and returns that end.
    async fn scan_queue(&mut self, record: &QueueRecord, from: u64) -> Result<u64, String> {
        let mut sequences = from..u64::MAX;
        while !sequences.is_empty() {
            sequences = self.step(record, sequences).await?;
        }
        Ok(sequences.end)
    }

    /// Handles the first matches among these sequence numbers. Returns the numbers that remain.
    async fn step(&mut self, record: &QueueRecord, sequences: Range<u64>) -> Result<Range<u64>, String> {
        let (action, wanted) = (self.action, &self.action.wanted);
        if action.stop.is_asked() {
            return Err("the action was stopped".to_owned());
        }
        let payload_bytes = match self.due_ms {
            _ if wanted.is_trial => SHOWN_BYTES,
            None => 0,
            Some(_) if self.admin.node.alarms().block_publishers() => {
                sleep(ALARM_PAUSE).await;
                return Ok(sequences);
            }
            Some(_) => usize::MAX,
        };
        let (queue, filter) = (record.id.0, self.filter.to_json());
        let request = ScanRequest { queue, sequences: sequences.clone(), count: PAGE, payload_bytes, filter };
        let step = self.admin.scan_delayed(record, request, LEADER_TIMEOUT).await.map_err(|error| error.to_string())?;
        let (mut messages, end, latest_ms) = (step.messages, sequences.end.min(step.end), clock::latest_ms());
        let remaining = step.next.unwrap_or(end)..end;
        messages.retain(|it| it.due_ms > latest_ms && Some(it.due_ms) != self.due_ms);
        if messages.is_empty() {
            return Ok(remaining);
        }
        // The permissions may have been revoked since the previous step.
        authorize(&self.admin.node, wanted).await.map_err(|refusal| refusal.text().to_owned())?;
        if wanted.is_trial {
            let mut progress = action.progress.lock();
            progress.matched += messages.len() as u64;
            let missing = EXAMPLES.saturating_sub(progress.examples.len());
            progress.examples.extend(messages.iter().take(missing).map(Waiting::to_row));
        } else if let Some(in_transit) = self.apply(record, messages).await? {
            sleep(TRANSIT_INTERVAL).await;
            return Ok(in_transit.0..end);
        }
        Ok(remaining)
    }

    /// Deletes or reschedules the messages that can be picked. Returns the first of the others.
    async fn apply(&mut self, record: &QueueRecord, mut messages: Vec<Waiting>) -> Result<Option<Sequence>, String> {
        let node = Arc::clone(&self.admin.node);
        let shard = record.location.shard();
        // A node without a replica knows only the announced leader.
        let leadership = || {
            let own = node.groups().status(shard?).map(|view| (view.term, view.leading));
            Some((own, node.groups().leader(shard?)))
        };
        let (leadership_at_pick, picked_at) = (leadership(), Instant::now());

        let sequence = |waiting: &Waiting| Sequence(waiting.message.sequence);
        let wanted: Vec<Sequence> = messages.iter().map(sequence).collect();
        let picked = self.mover.pick(record, &wanted).await?;
        let picked = picked.ok_or_else(|| format!("exchange '{}' was deleted", record.name))?;
        self.mover.check_epoch(record).await?;
        // An earlier leader may have routed a message that is due by now.
        let latest_ms = clock::latest_ms();
        messages.retain(|it| it.due_ms > latest_ms && picked.binary_search(&sequence(it)).is_ok());
        self.action.progress.lock().matched += messages.len() as u64;
        match self.due_ms {
            Some(due_ms) => self.reschedule(record, &messages, due_ms).await?,
            None => {
                let deleted: Vec<Sequence> = messages.iter().map(sequence).collect();
                self.mover.settle(&deleted).await?;
            }
        }

        let is_leader = matches!(leadership_at_pick, Some((Some((_, true)), _)));
        let is_pick_intact = leadership() == leadership_at_pick
            && (is_leader || picked_at.elapsed() < node.peers().timeouts().scale(PICK_LIFETIME));
        self.count(&messages, is_pick_intact);
        Ok(wanted.into_iter().find(|it| picked.binary_search(it).is_err()))
    }

    async fn reschedule(&mut self, record: &QueueRecord, messages: &[Waiting], due_ms: u64) -> Result<(), String> {
        let (range, stay_ms) = topology::range_of(due_ms.saturating_sub(clock::latest_ms()));
        for &Waiting { is_history_of_client, ref message, .. } in messages {
            let delayed = DelayedMessage {
                due_ms,
                is_history_of_client,
                properties: &message.properties,
                body: &message.payload,
            };
            let packed = delayed.pack_for(&envelope(&message.exchange, &message.routing_key), stay_ms);
            self.mover.stage_replacement(record, Sequence(message.sequence), &self.queues[range], packed);
        }
        self.mover.commit_replacements().await
    }

    /// Counts messages whose change is committed. If a failover may have lost the pick, a message could have left its queue first.
    fn count(&self, messages: &[Waiting], is_pick_intact: bool) {
        let latest_ms = clock::latest_ms();
        for Waiting { message, .. } in messages {
            if is_pick_intact || message.expires_at_ms.is_some_and(|leaves_at| leaves_at > latest_ms) {
                self.action.progress.lock().done += 1;
                continue;
            }
            let id = Properties::from_raw_trusted(&message.properties).message_id().map(String::from_utf8_lossy);
            let id = id.map(|id| format!(" '{id}'")).unwrap_or_default();
            let reason = format!(
                "the leader changed or responded late; the message{id} may have been routed at its earlier due time"
            );
            self.action.fail(message.sequence, reason);
        }
    }
}
