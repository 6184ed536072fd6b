//! The leader of the floor: it logs and replicates publishes, and commits them when a majority has synced them.
//!
//! Only the followers that complete the majority get an append in each round. The others get batches.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::task::Context;
use std::time::{Duration, Instant};

use bytes::{Buf as _, BytesMut};

use super::Role;
use super::frames::{Decoder, Event, LOG};
use super::log::Log;
use super::queues::{Publish, Queues, Step};
use super::sockets::{Output, Sockets};

/// A batch leaves with the first round in which it has this age or this size. The broker has the same limits.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
const BATCH_BYTES: usize = 1 << 20;

/// The leader's view of a follower. Its index is the ID of its connection.
struct Replica {
    decoder: Decoder,
    /// The log bytes that have not been sent.
    held: Output,
    sent_at: Instant,
    synced: u64,
    /// The connection ID and the unparsed input of each relayed client, by stream.
    clients: HashMap<usize, (usize, BytesMut)>,
}

pub(super) struct Leader {
    log: Log,
    replicas: Vec<Replica>,
    queues: Queues,
    /// Each publish with its end in the log.
    uncommitted: VecDeque<(u64, Publish)>,
}

impl Leader {
    pub(super) fn new(log: Log, followers: usize) -> Self {
        let replica = |_| Replica {
            decoder: Decoder::default(),
            held: Output::default(),
            sent_at: Instant::now(),
            synced: 0,
            clients: HashMap::new(),
        };
        let replicas = (0..followers).map(replica).collect();
        Self { log, replicas, queues: Queues::default(), uncommitted: VecDeque::new() }
    }

    /// The number of followers that form a majority with the leader.
    fn needed_replicas(&self) -> usize {
        self.replicas.len().div_ceil(2)
    }

    fn client_input(&mut self, id: usize, input: &mut BytesMut, sockets: &mut Sockets) -> io::Result<usize> {
        loop {
            match self.queues.input(id, input, sockets)? {
                Step::Incomplete { missing } => return Ok(missing),
                Step::Handled => {}
                Step::Publish(publish) if publish.is_durable => {
                    self.log.append(publish.bytes())?;
                    self.replicas.iter_mut().for_each(|replica| replica.held.put(publish.bytes(), 0));
                    self.uncommitted.push_back((self.log.appended, publish));
                }
                Step::Publish(publish) => self.queues.commit(publish),
            }
        }
    }

    fn follower_input(&mut self, follower: usize, input: &mut BytesMut, sockets: &mut Sockets) -> io::Result<()> {
        let (mut rest, mut clients) = (&input[..], std::mem::take(&mut self.replicas[follower].clients));
        while let Some(event) = self.replicas[follower].decoder.next(&mut rest) {
            match event {
                Event::Synced(position) => self.replicas[follower].synced = position,
                Event::Data { stream, bytes, .. } => {
                    let (id, unparsed) = clients
                        .entry(stream)
                        .or_insert_with(|| (sockets.add_relayed(follower, stream), BytesMut::new()));
                    unparsed.extend_from_slice(bytes);
                    let missing = self.client_input(*id, unparsed, sockets)?;
                    unparsed.reserve(missing);
                }
                Event::Closed { stream } => {
                    if let Some((id, _)) = clients.remove(&stream) {
                        self.queues.cancel(id);
                        sockets.close(id);
                    }
                }
            }
        }
        self.replicas[follower].clients = clients;
        input.advance(input.len() - rest.len());
        Ok(())
    }

    fn send_appends(&mut self, sockets: &mut Sockets) {
        let (needed, now) = (self.needed_replicas(), Instant::now());
        for (id, replica) in self.replicas.iter_mut().enumerate() {
            let bytes = replica.held.len();
            if bytes > 0 && (id < needed || bytes >= BATCH_BYTES || now >= replica.sent_at + BATCH_INTERVAL) {
                sockets.output(id).put_frame(LOG, &mut replica.held);
                replica.sent_at = now;
            }
        }
    }

    /// Confirms and delivers what a majority has synced.
    fn commit(&mut self, sockets: &mut Sockets, context: &mut Context<'_>) {
        let majority = self.replicas[..self.needed_replicas()].iter().map(|replica| replica.synced);
        let committed = majority.fold(self.log.synced, u64::min);
        while let Some((_, publish)) = self.uncommitted.pop_front_if(|(end, _)| *end <= committed) {
            self.queues.commit(publish);
        }
        self.queues.dispatch(sockets);
        sockets.flush(context);
    }
}

impl Role for Leader {
    fn input(&mut self, id: usize, input: &mut BytesMut, sockets: &mut Sockets) -> io::Result<usize> {
        if id < self.replicas.len() {
            self.follower_input(id, input, sockets).map(|()| 0)
        } else {
            self.client_input(id, input, sockets)
        }
    }

    fn closed(&mut self, id: usize, _: &mut Sockets) {
        self.queues.cancel(id);
    }

    fn end_round(&mut self, sockets: &mut Sockets, context: &mut Context<'_>) -> io::Result<()> {
        if self.replicas.is_empty() {
            self.log.sync()?;
            self.commit(sockets, context);
            return Ok(());
        }
        // The appends leave first, so that the syncs overlap. Their responses can only arrive in a later round.
        self.send_appends(sockets);
        self.commit(sockets, context);
        self.log.sync()
    }
}
