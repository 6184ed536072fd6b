//! The floor's queues, and just enough AMQP 0-9-1 for `warrenmq perf`.

use std::collections::{HashMap, VecDeque};
use std::io;

use amqp::methods::{AMQPClass, basic, channel, confirm, connection, exchange, queue};
use amqp::{FrameDecoder, FrameKind, Method, PROTOCOL_HEADER, encode};
use bytes::{Buf as _, Bytes, BytesMut};

use super::sockets::{SHARED_BYTES, Sockets};

const FRAME_MAX: u32 = 128 * 1024;
/// The header and the end marker of a frame.
const FRAME_OVERHEAD: usize = 8;
/// The class and method IDs of `basic.publish`.
const PUBLISH: [u8; 4] = [0, 60, 0, 40];
/// The load generator uses one channel per connection.
const CHANNEL: u16 = 1;

/// The frames of a publish, as they arrived.
#[derive(Clone)]
struct Message {
    bytes: Bytes,
    /// The length of the method frame.
    method_bytes: usize,
}

impl Message {
    /// The exchange and the routing key. They follow the frame header, the IDs and a reserved field, and precede the flags.
    fn envelope(&self) -> &[u8] {
        &self.bytes[13..self.method_bytes - 2]
    }

    /// The name of the exchange, or the routing key for the default exchange.
    fn destination(&self) -> &[u8] {
        match self.envelope() {
            [0, _, key @ ..] => key,
            envelope => &envelope[1..=usize::from(envelope[0])],
        }
    }
}

/// A message that is not in its queues yet.
pub(super) struct Publish {
    client: usize,
    destination: usize,
    message: Message,
    pub(super) is_durable: bool,
}

impl Publish {
    pub(super) fn bytes(&self) -> &Bytes {
        &self.message.bytes
    }
}

pub(super) enum Step {
    /// `missing` is 0 unless the header of a large message has arrived.
    Incomplete {
        missing: usize,
    },
    Handled,
    Publish(Publish),
}

/// A queue, or a fanout exchange if `bound` is not empty.
#[derive(Default)]
struct Queue {
    is_durable: bool,
    bound: Vec<usize>,
    ready: VecDeque<Message>,
    consumers: VecDeque<usize>,
}

#[derive(Default)]
struct Client {
    /// The number of committed publishes in confirm mode, and how many of them are confirmed.
    confirms: Option<(u64, u64)>,
    /// The queue and the consumer tag.
    consumes: Option<(usize, String)>,
    /// Zero means no limit.
    prefetch: u64,
    delivered: u64,
    acknowledged: u64,
}

#[derive(Default)]
pub(super) struct Queues {
    names: HashMap<Vec<u8>, usize>,
    queues: Vec<Queue>,
    /// By connection ID.
    clients: Vec<Client>,
    /// The queues and publishers that the current round has changed.
    dirty_queues: Vec<usize>,
    dirty_publishers: Vec<usize>,
}

impl Queues {
    fn queue(&mut self, name: &[u8]) -> usize {
        self.names.get(name).copied().unwrap_or_else(|| {
            self.names.insert(name.to_vec(), self.queues.len());
            self.queues.push(Queue::default());
            self.queues.len() - 1
        })
    }

    /// Consumes the first publish or method of `input`.
    pub(super) fn input(&mut self, id: usize, input: &mut BytesMut, sockets: &mut Sockets) -> io::Result<Step> {
        if input.starts_with(&PROTOCOL_HEADER) {
            self.clients.resize_with(self.clients.len().max(id + 1), Client::default);
            encode::start(&mut sockets.output(id).open, 0, 9, &[], "PLAIN", "en_US");
            input.advance(PROTOCOL_HEADER.len());
        }
        let Some((frame, method_bytes)) = FrameDecoder::new(FRAME_MAX).decode(input).map_err(invalid)? else {
            return Ok(Step::Incomplete { missing: 0 });
        };
        if frame.payload.starts_with(&PUBLISH) {
            return self.publish(id, input, method_bytes);
        }
        if frame.kind == FrameKind::Method {
            match Method::decode(frame.payload).map_err(invalid)? {
                Method::Ack { delivery_tag, .. } => {
                    self.clients[id].acknowledged = delivery_tag;
                    self.dirty_queues.extend(self.clients[id].consumes.as_ref().map(|(queue, _)| *queue));
                }
                Method::Other(_, request) => {
                    if let Some(reply) = self.reply(id, request)? {
                        encode::method(&mut sockets.output(id).open, frame.channel, &reply);
                    }
                }
                other => return Err(invalid(other)),
            }
        }
        input.advance(method_bytes);
        Ok(Step::Handled)
    }

    fn publish(&mut self, client: usize, input: &mut BytesMut, method_bytes: usize) -> io::Result<Step> {
        let header = FrameDecoder::new(FRAME_MAX).decode(&input[method_bytes..]).map_err(invalid)?;
        let Some((header, header_bytes)) = header else { return Ok(Step::Incomplete { missing: 0 }) };
        // The body size follows the class and the weight. The load generator fills each body frame.
        let body_bytes = (&header.payload[4..]).get_u64() as usize;
        let body_frames = body_bytes.div_ceil(FRAME_MAX as usize - FRAME_OVERHEAD);
        let length = method_bytes + header_bytes + body_bytes + body_frames * FRAME_OVERHEAD;
        let is_shared = length >= SHARED_BYTES;
        if input.len() < length {
            return Ok(Step::Incomplete { missing: if is_shared { length - input.len() } else { 0 } });
        }
        let bytes = if is_shared {
            input.split_to(length).freeze()
        } else {
            let copy = Bytes::copy_from_slice(&input[..length]);
            input.advance(length);
            copy
        };
        let message = Message { bytes, method_bytes };
        let destination = self.queue(message.destination());
        Ok(Step::Publish(Publish { client, destination, message, is_durable: self.queues[destination].is_durable }))
    }

    fn reply(&mut self, id: usize, request: AMQPClass) -> io::Result<Option<AMQPClass>> {
        use AMQPClass::{Basic, Channel, Confirm, Connection, Exchange, Queue};
        Ok(Some(match request {
            Connection(connection::AMQPMethod::StartOk(_)) => {
                let tune = connection::Tune { channel_max: CHANNEL, frame_max: FRAME_MAX, heartbeat: 0 };
                Connection(connection::AMQPMethod::Tune(tune))
            }
            Connection(connection::AMQPMethod::TuneOk(_)) => return Ok(None),
            Connection(connection::AMQPMethod::Open(_)) => Connection(connection::AMQPMethod::OpenOk(<_>::default())),
            Connection(connection::AMQPMethod::Close(_)) => Connection(connection::AMQPMethod::CloseOk(<_>::default())),
            Channel(channel::AMQPMethod::Open(_)) => Channel(channel::AMQPMethod::OpenOk(<_>::default())),
            Channel(channel::AMQPMethod::Close(_)) => Channel(channel::AMQPMethod::CloseOk(<_>::default())),
            Confirm(confirm::AMQPMethod::Select(_)) => {
                self.clients[id].confirms = Some((0, 0));
                Confirm(confirm::AMQPMethod::SelectOk(<_>::default()))
            }
            Queue(queue::AMQPMethod::Declare(declare)) => {
                let queue = self.queue(declare.queue.as_str().as_bytes());
                self.queues[queue].is_durable |= declare.durable;
                Queue(queue::AMQPMethod::DeclareOk(queue::DeclareOk { queue: declare.queue, ..<_>::default() }))
            }
            Exchange(exchange::AMQPMethod::Declare(declare)) if declare.kind.as_str() == "fanout" => {
                let exchange = self.queue(declare.exchange.as_str().as_bytes());
                self.queues[exchange].is_durable = declare.durable;
                Exchange(exchange::AMQPMethod::DeclareOk(<_>::default()))
            }
            Exchange(exchange::AMQPMethod::Delete(delete)) => {
                self.names.remove(delete.exchange.as_str().as_bytes());
                Exchange(exchange::AMQPMethod::DeleteOk(<_>::default()))
            }
            Queue(queue::AMQPMethod::Bind(bind)) => {
                let [exchange, queue] = [bind.exchange, bind.queue].map(|name| self.queue(name.as_str().as_bytes()));
                self.queues[exchange].bound.push(queue);
                Queue(queue::AMQPMethod::BindOk(<_>::default()))
            }
            Queue(queue::AMQPMethod::Purge(_)) => Queue(queue::AMQPMethod::PurgeOk(<_>::default())),
            Queue(queue::AMQPMethod::Delete(delete)) => {
                self.names.remove(delete.queue.as_str().as_bytes());
                Queue(queue::AMQPMethod::DeleteOk(<_>::default()))
            }
            Basic(basic::AMQPMethod::Qos(qos)) => {
                self.clients[id].prefetch = qos.prefetch_count.into();
                Basic(basic::AMQPMethod::QosOk(<_>::default()))
            }
            Basic(basic::AMQPMethod::Consume(consume)) => {
                let queue = self.queue(consume.queue.as_str().as_bytes());
                self.queues[queue].consumers.push_back(id);
                self.dirty_queues.push(queue);
                self.clients[id].consumes = Some((queue, consume.consumer_tag.to_string()));
                self.clients[id].prefetch *= u64::from(!consume.no_ack);
                Basic(basic::AMQPMethod::ConsumeOk(basic::ConsumeOk { consumer_tag: consume.consumer_tag }))
            }
            Basic(basic::AMQPMethod::Cancel(cancel)) => {
                self.cancel(id);
                Basic(basic::AMQPMethod::CancelOk(basic::CancelOk { consumer_tag: cancel.consumer_tag }))
            }
            other => return Err(invalid(other)),
        }))
    }

    pub(super) fn cancel(&mut self, id: usize) {
        if let Some((queue, _)) = self.clients.get_mut(id).and_then(|client| client.consumes.take()) {
            self.queues[queue].consumers.retain(|consumer| *consumer != id);
        }
    }

    /// Enqueues a message. The next [`Self::dispatch`] confirms and delivers it.
    pub(super) fn commit(&mut self, Publish { client, destination, message, .. }: Publish) {
        if let Some((committed, _)) = &mut self.clients[client].confirms {
            *committed += 1;
            self.dirty_publishers.push(client);
        }
        for at in 0..self.queues[destination].bound.len() {
            let queue = self.queues[destination].bound[at];
            self.enqueue(queue, message.clone());
        }
        if self.queues[destination].bound.is_empty() {
            self.enqueue(destination, message);
        }
    }

    fn enqueue(&mut self, queue: usize, message: Message) {
        // Messages that are already waiting have a dispatch pending, or lack a consumer with room.
        if self.queues[queue].ready.is_empty() {
            self.dirty_queues.push(queue);
        }
        self.queues[queue].ready.push_back(message);
    }

    /// Confirms, and delivers to the consumers in rotation.
    pub(super) fn dispatch(&mut self, sockets: &mut Sockets) {
        for id in self.dirty_publishers.drain(..) {
            if let Some((committed, confirmed)) = &mut self.clients[id].confirms
                && committed > confirmed
            {
                encode::ack(&mut sockets.output(id).open, CHANNEL, *committed, true);
                *confirmed = *committed;
            }
        }
        self.dirty_queues.dedup();
        for queue in self.dirty_queues.drain(..) {
            let Queue { ready, consumers, .. } = &mut self.queues[queue];
            let has_room =
                |client: &Client| client.prefetch == 0 || client.delivered - client.acknowledged < client.prefetch;
            while let Some(position) = consumers.iter().position(|id| has_room(&self.clients[*id]))
                && let Some(message) = ready.pop_front()
            {
                let (client, output) = (&mut self.clients[consumers[position]], sockets.output(consumers[position]));
                client.delivered += 1;
                let tag = client.consumes.as_ref().map_or("", |(_, tag)| tag);
                encode::deliver_method(&mut output.open, CHANNEL, tag, client.delivered, false, message.envelope());
                output.put(&message.bytes, message.method_bytes);
                consumers.rotate_left(position + 1);
            }
        }
    }
}

fn invalid(input: impl std::fmt::Debug) -> io::Error {
    io::Error::other(format!("the floor does not support {input:?}"))
}
