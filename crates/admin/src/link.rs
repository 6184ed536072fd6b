//! How the administration talks to the metadata and to shards: as a connection does, by tokens, but without a socket.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use amqp::Exception;
use inboxes::{ClientInput, ConnectionHandle, Event, MAX_GROUP_CHANGES, MetadataInput, ReplyTo, ShardInput, ShardSlot};
use metadata::{Applied, Before, Change};
use node::ANSWER_PATIENCE;
use node::audit::Actor;
use node::{Node, no_answer};
use queue::{Batch, Op, Reply, Token};
use rustc_hash::FxHashMap;
use tokio::time::{Instant, timeout_at};

use crate::audit;

/// Questions that wait for their answer at a time: what that takes in mailboxes is bounded by it.
pub(crate) const IN_FLIGHT: usize = 4096;

/// An answer, by the place of its question.
enum Answer {
    Reply(Reply),
    Change(Result<Applied, Exception>),
}

/// The link.
#[derive(Debug)]
pub(crate) struct Link {
    node: Arc<Node>,
    handle: Arc<ConnectionHandle>,
    actor: Actor,
    next_token: u64,
    /// Shards that know the link, with the number of the last batch.
    shards: FxHashMap<ShardSlot, u64>,
}

impl Link {
    pub(crate) fn new(node: &Arc<Node>) -> Self {
        let handle = ConnectionHandle::new(node.connections().new_id());
        Self { node: Arc::clone(node), handle, actor: Actor::internal(), next_token: 1, shards: FxHashMap::default() }
    }

    /// Sets the actor. Call it at most once.
    pub(crate) fn act_for(&mut self, actor: Actor) {
        let _ = self.handle.acts_for.set(actor.user().into());
        self.actor = actor;
    }

    pub(crate) fn actor(&self) -> &Actor {
        &self.actor
    }

    /// Returns a function to call when the client no longer waits for an answer.
    pub(crate) fn on_disconnect(&self) -> impl FnOnce() + Send + use<> {
        let handle = Arc::clone(&self.handle);
        move || handle.is_released.store(true, Ordering::SeqCst)
    }

    /// Whether the function from [`Self::on_disconnect`] has been called.
    pub(crate) fn is_disconnected(&self) -> bool {
        self.handle.is_released.load(Ordering::SeqCst)
    }

    /// The connection ID under which the shards know this link.
    pub(crate) fn connection(&self) -> u64 {
        self.handle.id.0
    }

    /// Who is named for what is done.
    pub(crate) fn user(&self) -> &str {
        self.handle.user()
    }

    /// Has a change written and applied.
    ///
    /// # Errors
    /// Refused as a client's would be, or the node cannot answer.
    pub(crate) async fn change(&mut self, change: Change) -> Result<Applied, Exception> {
        self.changes(vec![change]).await.pop().expect("every change has a result")
    }

    /// Has changes written and applied, in order, many with one sync. Those behind a refused one are made all the same.
    pub(crate) async fn changes(&mut self, changes: Vec<Change>) -> Vec<Result<Applied, Exception>> {
        let sizes = vec![1; changes.len()];
        self.change_groups(changes, sizes).await
    }

    /// Like [`Self::changes`]. The changes are divided into consecutive groups of these sizes, and each group shares one log entry.
    pub(crate) async fn change_groups(
        &mut self,
        changes: Vec<Change>,
        sizes: Vec<usize>,
    ) -> Vec<Result<Applied, Exception>> {
        let mut results = Vec::with_capacity(changes.len());
        let parts = |size: usize| (0..size).step_by(MAX_GROUP_CHANGES).map(move |at| MAX_GROUP_CHANGES.min(size - at));
        let sizes: Vec<usize> = sizes.into_iter().flat_map(parts).collect();
        let (mut changes, mut sizes) = (changes.into_iter(), sizes.into_iter().peekable());
        while sizes.peek().is_some() {
            let first = self.next_token;
            let mut before = Vec::new();
            while let Some(size) = sizes.next_if(|_| before.len() < IN_FLIGHT) {
                let mut group = Vec::with_capacity(size);
                for change in changes.by_ref().take(size) {
                    let record = audit::of_change(&self.actor, &self.node, &change);
                    before.push((Before::of(self.node.directory(), &change), record));
                    group.push((change, self.reply_to()));
                }
                self.node.metadata().send(MetadataInput::ChangeGroup(group));
            }
            for (answer, (before, record)) in self.answers(first).await.into_iter().zip(before) {
                let result = match answer {
                    Some(Answer::Change(result)) => result,
                    _ => Err(no_answer()),
                };
                if let (Ok(Applied::Changed), Some(before)) = (&result, before) {
                    before.tell(self.node.events(), self.handle.user());
                }
                if let Some(record) = record {
                    match &result {
                        Ok(Applied::Changed) => record.succeeded(),
                        Ok(Applied::Unchanged) => record.discard(),
                        Err(exception) => audit::failed(record, exception),
                    }
                }
                results.push(result);
            }
        }
        results
    }

    /// Like [`Self::changes`], but a change is withdrawn instead of being resent after a leader change or a network partition. Its
    /// result is then an error.
    pub(crate) async fn changes_once(&self, changes: Vec<Change>) -> Vec<Result<Applied, Exception>> {
        let mut link = Self::new(&self.node);
        link.act_for(self.actor.clone());
        link.handle.is_released.store(true, Ordering::SeqCst);
        link.changes(changes).await
    }

    /// Asks shards, and answers in the order of the questions; `None` where a shard does not.
    pub(crate) async fn ask(
        &mut self,
        questions: impl IntoIterator<Item = (ShardSlot, impl FnOnce(Token) -> Op)>,
    ) -> Vec<Option<Reply>> {
        let mut replies = Vec::new();
        let mut questions = questions.into_iter().peekable();
        while questions.peek().is_some() {
            let first = self.next_token;
            let mut by_shard: FxHashMap<ShardSlot, Vec<Op>> = FxHashMap::default();
            for (shard, question) in questions.by_ref().take(IN_FLIGHT) {
                let token = self.take_token();
                by_shard.entry(shard).or_default().push(question(token));
            }
            for (shard, ops) in by_shard {
                self.send(shard, ops);
            }
            replies.extend(self.answers(first).await.into_iter().map(|answer| match answer {
                Some(Answer::Reply(reply)) => Some(reply),
                _ => None,
            }));
        }
        replies
    }

    /// Sends a request that is not resent after a leader change or a network partition. Returns `None` if it was withdrawn for that
    /// reason. It may have taken effect before. The caller sets the timeout.
    pub(crate) async fn ask_once(
        node: &Arc<Node>,
        shard: ShardSlot,
        request: impl FnOnce(Token) -> Op,
    ) -> Option<Reply> {
        let mut link = Self::new(node);
        // A forwarder withdraws the requests of a released connection when it begins a new session.
        link.handle.is_released.store(true, Ordering::SeqCst);
        let token = link.take_token();
        link.send(shard, vec![request(token)]);
        let mut events = Vec::new();
        loop {
            poll_fn(|context| link.handle.mailbox.poll_take(context, &mut events)).await;
            for event in events.drain(..) {
                match event {
                    Event::Reply { reply, .. } => return Some(reply),
                    Event::BatchDone { .. } => return None,
                    _ => {}
                }
            }
        }
    }

    fn send(&mut self, shard: ShardSlot, ops: Vec<Op>) {
        let connection = self.handle.id.0;
        if !self.shards.contains_key(&shard) {
            self.node.shards().mailbox(shard).send(ShardInput::Client(ClientInput::Register(Arc::clone(&self.handle))));
        }
        let number = self.shards.entry(shard).or_default();
        *number += 1;
        let batch = Batch { connection, number: *number, ops, buffers: Vec::new(), ..Batch::default() };
        self.node.shards().mailbox(shard).send(ShardInput::Client(ClientInput::Batch(batch)));
    }

    fn take_token(&mut self) -> Token {
        self.next_token += 1;
        Token(self.next_token - 1)
    }

    fn reply_to(&mut self) -> ReplyTo {
        let token = self.take_token();
        ReplyTo { handle: Arc::clone(&self.handle), token }
    }

    /// The answers to all questions since this token.
    async fn answers(&mut self, first: u64) -> Vec<Option<Answer>> {
        let number = usize::try_from(self.next_token - first).expect("the batch size is bounded");
        let mut answers: Vec<Option<Answer>> = (0..number).map(|_| None).collect();
        let mut missing = number;
        let deadline = Instant::now() + ANSWER_PATIENCE;
        let mut events = Vec::new();
        while missing > 0 {
            let take = poll_fn(|context| self.handle.mailbox.poll_take(context, &mut events));
            if timeout_at(deadline, take).await.is_err() {
                break;
            }
            for event in events.drain(..) {
                let (token, answer) = match event {
                    Event::Reply { token, reply } => (token, Answer::Reply(reply)),
                    Event::Metadata { token, result } => (token, Answer::Change(result)),
                    _ => continue,
                };
                // One that is late belongs to an earlier portion.
                let place = token.0.checked_sub(first).and_then(|place| answers.get_mut(usize::try_from(place).ok()?));
                if let Some(place) = place {
                    missing -= usize::from(place.is_none());
                    *place = Some(answer);
                }
            }
        }
        answers
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.handle.is_released.store(true, Ordering::SeqCst);
        for shard in self.shards.keys() {
            self.node.shards().mailbox(*shard).send(ShardInput::Client(ClientInput::Unregister(self.handle.id.0)));
        }
    }
}
