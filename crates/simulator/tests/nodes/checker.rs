//! What clients were promised, and whether it is so.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _};

use queue::Outcome;
use storage::SimRng;

use crate::replicas;

/// A message that came to a client.
#[derive(Debug)]
pub(super) struct Delivered {
    pub(super) queue: usize,
    pub(super) sequence: u64,
    pub(super) redelivered: bool,
    /// The host, the connection, and its consumer or holder.
    pub(super) by: (usize, u64, u32),
}

/// A message that a client has settled.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settled {
    pub(super) queue: usize,
    pub(super) message: u64,
    pub(super) outcome: Outcome,
    /// The host to which it had come, and when.
    pub(super) host: usize,
    pub(super) since: u64,
}

/// A client that has a message.
#[derive(Clone, Copy, Debug)]
struct Holder {
    host: usize,
    connection: u64,
    since: u64,
    is_redelivered: bool,
}

/// What is known of a message in a queue.
#[derive(Debug, Default)]
struct Message {
    publisher: u64,
    length: usize,
    /// Confirmed, or refused.
    answer: Option<bool>,
    /// Its place in the queue, once somebody has seen it.
    sequence: Option<u64>,
    /// Who has it.
    holder: Option<Holder>,
    /// Who had it last.
    seen_by: Option<Holder>,
    /// The hosts whose clients still held it when a partition caused another delivery.
    stale_hosts: Vec<usize>,
    /// The host and arrival time of each delivery that the network held until another node had received the message.
    overtaken: Vec<(usize, u64)>,
    /// Somebody said that it is to go.
    may_be_gone: bool,
    /// Somebody was told that it is gone.
    is_gone: bool,
}

impl Message {
    /// Whether a stale delivery can have displaced the one that a host received at `since`. The next leader accepts the node that
    /// reports first. A settlement does not say which of a consumer's two deliveries it is for.
    fn can_be_displaced(&self, host: usize, since: u64, leader_changed_at: u64) -> bool {
        self.stale_hosts.iter().any(|&stale| stale == host || since <= leader_changed_at)
    }
}

#[derive(Debug, Default)]
struct Queue {
    messages: BTreeMap<u64, Message>,
    by_sequence: BTreeMap<u64, u64>,
}

/// The longest time from the end of a partition to the arrival of what was sent before it.
pub(super) const MAX_TRANSIT_MS: u64 = 150;

/// The checker.
#[derive(Debug)]
pub(super) struct Checker {
    queues: Vec<Queue>,
    next_message: u64,
    /// By host: the last time when what its clients have may have been given to others.
    pub(super) torn_at: Vec<u64>,
    /// The last time at which the leader of any shard changed.
    pub(super) leader_changed_at: u64,
    /// All that clients heard, in short.
    pub(super) digest: DefaultHasher,
    pub(super) confirmed: u64,
    pub(super) deliveries: u64,
    /// The requests that a session asked its client to repeat.
    pub(super) retries: u64,
    /// Queues that go with their last consumer, and had one.
    pub(super) visited: BTreeSet<usize>,
}

impl Checker {
    pub(super) fn new(queues: usize) -> Self {
        let queues = (0..queues).map(|_| Queue::default()).collect();
        Self {
            queues,
            next_message: 1,
            torn_at: Vec::new(),
            leader_changed_at: 0,
            digest: DefaultHasher::new(),
            confirmed: 0,
            deliveries: 0,
            retries: 0,
            visited: BTreeSet::new(),
        }
    }

    fn message(&mut self, queue: usize, message: u64) -> &mut Message {
        self.queues[queue].messages.get_mut(&message).expect("it was published")
    }

    /// A new message, and its body.
    pub(super) fn publish(&mut self, queue: usize, publisher: u64, rng: &mut SimRng) -> (u64, Vec<u8>) {
        let number = self.next_message;
        self.next_message += 1;
        let length = if rng.one_in(10) { rng.below(10_000) } else { rng.below(200) } as usize;
        self.queues[queue].messages.insert(number, Message { publisher, length, ..Message::default() });
        let mut body = number.to_le_bytes().to_vec();
        body.resize(8 + length, number as u8);
        (number, body)
    }

    pub(super) fn answered(&mut self, queue: usize, message: u64, is_confirmed: bool) {
        (queue, message, is_confirmed).hash(&mut self.digest);
        self.message(queue, message).answer = Some(is_confirmed);
        self.confirmed += u64::from(is_confirmed);
    }

    /// Answers which message it is.
    pub(super) fn delivered(&mut self, delivered: &Delivered, body: &[u8], now: u64) -> u64 {
        self.deliveries += 1;
        let (head, rest) = body.split_first_chunk().expect("all messages have a number");
        let number = u64::from_le_bytes(*head);
        let (host, connection, local) = delivered.by;
        (number, delivered.sequence, connection, local, now).hash(&mut self.digest);
        let queue = &mut self.queues[delivered.queue];
        let Some(message) = queue.messages.get_mut(&number) else { panic!("nobody published {number}: {delivered:?}") };
        assert!(rest.len() == message.length && rest.iter().all(|byte| *byte == number as u8), "{number} has changed");
        let sequence = *message.sequence.get_or_insert(delivered.sequence);
        assert_eq!(sequence, delivered.sequence, "{number} is twice in its queue: {delivered:?}");
        let other = *queue.by_sequence.entry(sequence).or_insert(number);
        assert_eq!(other, number, "two messages have the place {sequence}");
        // The network can hold a delivery to a partitioned node while another node's client receives and settles the message.
        // The next leader's redelivery can also overtake it after the partition has ended.
        let torn_at = self.torn_at[host];
        let is_overtaken = |last: Holder| last.since <= torn_at || (last.is_redelivered && !delivered.redelivered);
        let is_from_before_partition = now <= torn_at + MAX_TRANSIT_MS
            && message.seen_by.is_some_and(|last| last.host != host && is_overtaken(last));
        // A delivery that the network may have held counts from the partition. The next leader can have requeued its message.
        let since = if now <= torn_at + MAX_TRANSIT_MS && !delivered.redelivered { torn_at } else { now };
        if since < now {
            message.overtaken.push((host, now));
        }
        assert!(
            !message.is_gone || is_from_before_partition,
            "{number} comes back though its end was confirmed: {delivered:?} {message:?}"
        );
        if let Some(holder) = message.holder {
            // A client of a node that was cut off may also be the one who hears late: of the leader that others have left.
            let may_be =
                holder.since <= self.torn_at[holder.host] || holder.since <= torn_at || is_from_before_partition;
            let is_displaced = message.can_be_displaced(holder.host, holder.since, self.leader_changed_at);
            assert!(may_be || is_displaced, "{number} is with two clients: {delivered:?} {message:?}");
            message.stale_hosts.push(holder.host);
        }
        if let Some(before) = message.seen_by.filter(|_| !delivered.redelivered) {
            let may_be =
                before.since <= self.torn_at[before.host] || before.since <= torn_at || is_from_before_partition;
            assert!(may_be, "{number} comes again and does not say so: {delivered:?} {message:?}");
        }
        message.holder = Some(Holder { host, connection, since, is_redelivered: delivered.redelivered });
        message.seen_by = message.holder;
        number
    }

    /// A client settles something.
    pub(super) fn settles(&mut self, settled: &Settled) {
        let message = self.message(settled.queue, settled.message);
        match settled.outcome {
            Outcome::Ack | Outcome::Discard => message.may_be_gone = true,
            Outcome::Requeue | Outcome::Fail => message.holder = None,
        }
    }

    /// It was told that this is done.
    pub(super) fn settled(&mut self, settled: &Settled) {
        // Else another client may have been given it meanwhile, and then this one has nothing to say any more.
        let is_sure = settled.since > self.torn_at[settled.host];
        let leader_changed_at = self.leader_changed_at;
        (settled.queue, settled.message).hash(&mut self.digest);
        let message = self.message(settled.queue, settled.message);
        let is_displaced = message.can_be_displaced(settled.host, settled.since, leader_changed_at)
            || message.overtaken.contains(&(settled.host, settled.since));
        message.is_gone |= is_sure && !is_displaced && matches!(settled.outcome, Outcome::Ack | Outcome::Discard);
    }

    /// A client is gone, and what it had goes back.
    pub(super) fn gone(&mut self, client: u64) {
        for message in self.queues.iter_mut().flat_map(|queue| queue.messages.values_mut()) {
            message.holder.take_if(|holder| holder.connection == client);
        }
    }

    /// All that was left in a queue came in this order, to one consumer.
    pub(super) fn drained(&self, queue: usize, left: &[u64], replica: &replicas::Queue) {
        let Queue { messages, .. } = &self.queues[queue];
        for (number, message) in messages {
            let is_there = left.contains(number);
            let must_be_there = message.answer == Some(true) && !message.may_be_gone;
            let is_on_disk = message.sequence.is_some_and(|sequence| replica.messages.contains(&sequence));
            assert!(
                is_there || !must_be_there,
                "{number} of queue {queue} is lost (on disk: {is_on_disk}): {message:?}"
            );
        }
        let sequences: Vec<u64> = left.iter().filter_map(|number| messages[number].sequence).collect();
        assert!(sequences.is_sorted(), "queue {queue} has lost its order: {sequences:?}");
        let mut last: BTreeMap<u64, u64> = BTreeMap::new();
        for (number, Message { publisher, sequence, .. }) in messages {
            let Some(sequence) = sequence else { continue };
            let before = last.insert(*publisher, *sequence);
            assert!(before < Some(*sequence), "{number} overtook what its publisher sent before");
        }
    }
}
