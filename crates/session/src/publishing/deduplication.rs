//! The messages of a session that have passed a deduplication exchange, and those that it has dropped.
//!
//! A key gets its result when the batches of its turn are done. The confirms of that turn also wait for the originals of its
//! duplicates. A key never waits for an original, so two sessions cannot wait for each other.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use inboxes::{ConnectionHandle, Event};
use metadata::Vhost;
use node::Node;
use rustc_hash::FxHashSet;
use shards::{Staging, Turn, Turns};
use topology::{Claim, Original};

use crate::context::{Context, in_background};

/// A connection is not read while this many of its duplicates wait. They are in no batch, so no other limit counts them.
const MAX_WAITING_DUPLICATES: usize = 16 * 1024;
/// How long an ended session waits for the results of its messages. Their keys are then forgotten, so a retry can be stored twice.
const ENDED_SESSION_TIMEOUT: Duration = Duration::from_secs(60);

/// The keys of a message that its queues have not accepted yet.
#[derive(Debug)]
struct KeysInFlight {
    /// Identifies the message in rejections.
    publish: u64,
    claims: Vec<Claim>,
    /// The messages because of which other exchanges have dropped it.
    originals: Vec<Original>,
}

/// A turn that has duplicates of messages in flight.
#[derive(Debug, Default)]
struct WaitingTurn {
    /// The number of originals without a result.
    pending: usize,
    /// The duplicates whose originals were not stored.
    rejected: Vec<u64>,
    /// Set when its batches are done.
    turn: Option<Turn>,
}

/// The deduplication state of a session.
#[derive(Debug, Default)]
pub(super) struct Deduplication {
    /// By turn.
    keys: BTreeMap<u64, Vec<KeysInFlight>>,
    waiting: BTreeMap<u64, WaitingTurn>,
    /// The sum of [`WaitingTurn::pending`].
    pending: usize,
}

impl Deduplication {
    #[inline]
    pub(super) fn has_room(&self) -> bool {
        self.pending < MAX_WAITING_DUPLICATES
    }

    /// The number of messages with keys in the current turn.
    pub(super) fn keyed_messages(&self, cx: &Context) -> u64 {
        self.keys.get(&cx.turns.current()).map_or(0, |keys| keys.len() as u64)
    }

    /// Keeps the keys of a message of the current turn until its queues have answered.
    pub(super) fn keep_keys(&mut self, cx: &Context, publish: u64, claims: Vec<Claim>, originals: &[Original]) {
        if !claims.is_empty() {
            let keys = KeysInFlight { publish, claims, originals: originals.to_vec() };
            self.keys.entry(cx.turns.current()).or_default().push(keys);
        }
    }

    /// Makes the current turn wait for the originals of a duplicate. The duplicate is rejected unless all of them are stored.
    pub(super) fn await_originals(&mut self, cx: &Context, publish: u64, originals: &[Original]) {
        for original in originals {
            let (turn, handle) = (cx.turns.current(), Arc::downgrade(&cx.handle));
            self.waiting.entry(turn).or_default().pending += 1;
            self.pending += 1;
            original.on_result(move |is_stored| {
                if let Some(handle) = handle.upgrade() {
                    handle.mailbox.send(Event::OriginalSettled { turn, publish, is_stored });
                }
            });
        }
    }

    /// The batches of a turn are done. Returns the turn unless it waits for an original.
    #[inline]
    pub(super) fn batches_done(&mut self, cx: &Context, turn: Turn) -> Option<Turn> {
        if let Some(keys) = self.keys.remove(&turn.id) {
            settle_keys(&cx.node, cx.vhost(), keys, &turn);
        }
        let id = turn.id;
        let Some(waiting) = self.waiting.get_mut(&id) else { return Some(turn) };
        waiting.turn = Some(turn);
        self.take_if_done(id)
    }

    /// The original of a duplicate has its result. Returns the duplicate's turn if that is now done.
    pub(super) fn original_settled(&mut self, turn: u64, publish: u64, is_stored: bool) -> Option<Turn> {
        let waiting = self.waiting.get_mut(&turn)?;
        waiting.rejected.extend((!is_stored).then_some(publish));
        waiting.pending -= 1;
        self.pending -= 1;
        self.take_if_done(turn)
    }

    fn take_if_done(&mut self, id: u64) -> Option<Turn> {
        let waiting = self.waiting.get_mut(&id).filter(|waiting| waiting.pending == 0)?;
        let mut turn = waiting.turn.take()?;
        turn.reject(self.waiting.remove(&id)?.rejected);
        Some(turn)
    }

    /// Unregisters an ended session from its shards. If it has keys in flight, a task first receives their results, because the
    /// publisher may send those messages again.
    pub(super) fn unregister(&mut self, cx: &mut Context) {
        if self.keys.is_empty() {
            return cx.staging.unregister(cx.node.shards());
        }
        let ended = EndedSession {
            node: Arc::clone(&cx.node),
            vhost: Arc::clone(cx.vhost()),
            handle: Arc::clone(&cx.handle),
            staging: std::mem::replace(&mut cx.staging, Staging::new(cx.handle.id.0)),
            turns: std::mem::take(&mut cx.turns),
            keys: std::mem::take(&mut self.keys),
        };
        in_background(async { _ = tokio::time::timeout(ENDED_SESSION_TIMEOUT, ended.settle_keys()).await });
    }
}

/// Forgets the keys of rejected messages, so that they can be sent again. Other nodes learn of the remaining keys only now, so they
/// accept a retry after this node's failure.
fn settle_keys(node: &Node, vhost: &Vhost, keys: Vec<KeysInFlight>, turn: &Turn) {
    let rejected: FxHashSet<u64> = turn.refused().collect();
    for KeysInFlight { publish, claims, originals } in keys {
        // A retry must reach every exchange that has dropped the message.
        if !rejected.contains(&publish) && originals.iter().all(Original::is_stored) {
            for change in claims.into_iter().map(Claim::stored) {
                node.peers().exchange_changed(vhost.name(), &change);
            }
        }
    }
}

/// What remains of a session whose messages with keys are in flight.
struct EndedSession {
    node: Arc<Node>,
    vhost: Arc<Vhost>,
    handle: Arc<ConnectionHandle>,
    staging: Staging,
    turns: Turns,
    keys: BTreeMap<u64, Vec<KeysInFlight>>,
}

impl EndedSession {
    async fn settle_keys(mut self) {
        let mut events = Vec::new();
        while !self.keys.is_empty() {
            poll_fn(|context| self.handle.mailbox.poll_take(context, &mut events)).await;
            events.drain(..).for_each(|event| self.event(&event));
        }
    }

    fn event(&mut self, event: &Event) {
        match *event {
            Event::Rejected { shard, number, publish } => self.turns.refused(shard, number, publish),
            Event::BatchDone { shard, number } => {
                if let (_, Some(turn)) = self.turns.batch_done(shard, number)
                    && let Some(keys) = self.keys.remove(&turn.id)
                {
                    settle_keys(&self.node, &self.vhost, keys, &turn);
                }
            }
            _ => {}
        }
    }
}

impl Drop for EndedSession {
    fn drop(&mut self) {
        self.staging.unregister(self.node.shards());
    }
}
