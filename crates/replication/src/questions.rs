//! Questions of operators to other nodes, about what only those know, and the answers in pieces: what is between them on the link does not wait
//! for a long listing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster::MemberId;
use inboxes::NodeMessage;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};

use crate::driver::Cluster;
use crate::quorum_check::QUORUM_QUESTION;

/// The largest response that is accepted: a message of the maximum size, and the messages before it in the same response.
pub(crate) const MAX_ANSWER_BYTES: usize = 160 << 20;
const PIECE_BYTES: usize = 128 << 10;
/// While so much waits for a node, its answer does, too: deliveries are not to wait behind it.
const MAX_WAITING_BYTES: usize = 1 << 20;
const PAUSE: Duration = Duration::from_millis(2);
/// Questions that wait for their turn. Who asks more gets no answer.
pub const MAX_QUESTIONS: usize = 256;

/// How often [`Cluster::request_data`] checks the connection and the progress of the response.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The first byte of a request for stream chunks that repair a stream.
pub const STREAM_QUESTION: u8 = 1;
/// The first byte of a request for queue messages or stream chunks of a shard. Other requests are JSON.
pub const FETCH_QUESTION: u8 = 2;

/// Requests for stored data that wait for [`Cluster::next_stream_question`].
pub(crate) struct StreamQuestions {
    sender: mpsc::Sender<Question>,
    receiver: tokio::sync::Mutex<mpsc::Receiver<Question>>,
}

impl Default for StreamQuestions {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(MAX_QUESTIONS);
        Self { sender, receiver: receiver.into() }
    }
}

/// What another node asks.
#[derive(Debug)]
pub struct Question {
    pub(crate) from: MemberId,
    pub(crate) number: u64,
    /// JSON, or a request that starts with [`STREAM_QUESTION`] or [`FETCH_QUESTION`].
    pub question: Bytes,
}

/// An answer that is on its way.
#[derive(Debug)]
struct Awaited {
    of: MemberId,
    bytes: Vec<u8>,
    done: oneshot::Sender<Vec<u8>>,
}

/// Questions without an answer yet, by number.
#[derive(Debug, Default)]
pub(crate) struct Asked {
    next: AtomicU64,
    open: Mutex<FxHashMap<u64, Awaited>>,
}

impl Asked {
    /// A piece has come. Of what nobody waits for, or is too long, nothing is kept.
    pub(crate) fn answered(&self, from: MemberId, number: u64, is_last: bool, piece: &[u8]) {
        let mut open = self.open.lock();
        let Some(awaited) = open.get_mut(&number).filter(|awaited| awaited.of == from) else { return };
        if awaited.bytes.len() + piece.len() > MAX_ANSWER_BYTES || awaited.done.is_closed() {
            open.remove(&number);
            return;
        }
        awaited.bytes.extend_from_slice(piece);
        if is_last && let Some(awaited) = open.remove(&number) {
            // Who asked may have stopped waiting.
            let _ = awaited.done.send(awaited.bytes);
        }
    }
}

impl Cluster {
    /// Asks another node. `None`: it is gone, or its answer is too long. It may never answer, so the caller has a deadline.
    pub async fn ask(&self, member: MemberId, question: Bytes) -> Option<Vec<u8>> {
        self.send_question(member, question).1.await.ok()
    }

    /// Like [`Self::ask`], for a response that can be large. Fails when the node disconnects or sends nothing for `idle_timeout`.
    pub async fn request_data(&self, member: MemberId, request: Bytes, idle_timeout: Duration) -> Option<Vec<u8>> {
        let (number, mut response) = self.send_question(member, request);
        let (mut received, mut idle) = (0, Duration::ZERO);
        while idle < idle_timeout && self.connected().contains(&member) {
            if let Ok(response) = tokio::time::timeout(PROGRESS_INTERVAL, &mut response).await {
                return response.ok();
            }
            let bytes = self.asked.open.lock().get(&number).map_or(0, |awaited| awaited.bytes.len());
            let has_grown = std::mem::replace(&mut received, bytes) != bytes;
            idle = if has_grown { Duration::ZERO } else { idle + PROGRESS_INTERVAL };
        }
        None
    }

    fn send_question(&self, member: MemberId, question: Bytes) -> (u64, oneshot::Receiver<Vec<u8>>) {
        let number = self.asked.next.fetch_add(1, Ordering::Relaxed);
        let (done, answer) = oneshot::channel();
        {
            let mut open = self.asked.open.lock();
            open.retain(|_, awaited| !awaited.done.is_closed());
            open.insert(number, Awaited { of: member, bytes: Vec::new(), done });
        }
        self.tell(member, NodeMessage::Question { number, question }.encode());
        (number, answer)
    }

    /// Asks all nodes that there is a link to, at the same time. Returns the answers that came in time.
    pub async fn ask_connected(self: &Arc<Self>, question: Bytes, patience: Duration) -> Vec<Vec<u8>> {
        let mut asked = tokio::task::JoinSet::new();
        for member in self.connected() {
            let (cluster, question) = (Arc::clone(self), question.clone());
            asked.spawn(
                async move { tokio::time::timeout(patience, cluster.ask(member, question)).await.ok().flatten() },
            );
        }
        asked.join_all().await.into_iter().flatten().collect()
    }

    /// Another node asks.
    pub(crate) fn hear_question(&self, question: Question) {
        if let Some((&QUORUM_QUESTION, request)) = question.question.split_first() {
            let (number, piece) = (question.number, self.quorum_response(request));
            return self.tell(question.from, NodeMessage::Answer { number, is_last: true, piece }.encode());
        }
        let is_for_data = matches!(question.question.first(), Some(&(STREAM_QUESTION | FETCH_QUESTION)));
        let inbox = if is_for_data { &self.stream_questions.sender } else { &self.inboxes.questions };
        if let Err(error) = inbox.try_send(question) {
            tracing::warn!(%error, "dropped a request from another node: this node is overloaded or shutting down");
        }
    }

    /// Waits for the next request for stored data.
    pub async fn next_stream_question(&self) -> Option<Question> {
        self.stream_questions.receiver.lock().await.recv().await
    }

    /// Answers a question.
    pub async fn answer(&self, question: &Question, answer: Bytes) {
        let (to, number) = (question.from, question.number);
        let mut rest = answer;
        loop {
            let piece = rest.split_to(rest.len().min(PIECE_BYTES));
            let is_last = rest.is_empty();
            self.tell(to, NodeMessage::Answer { number, is_last, piece }.encode());
            if is_last {
                return;
            }
            while self.waiting_for(to) > MAX_WAITING_BYTES {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
