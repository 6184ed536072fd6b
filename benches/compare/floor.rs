//! The floor: the least that a broker must do for the everyday workloads if it syncs before it confirms and delivers.
//!
//! It speaks just enough AMQP 0-9-1 for `warrenmq perf`. One thread reads all sockets, appends the messages to a file with direct
//! I/O, syncs once, and writes the confirms and deliveries. It has no routing, checksums, recovery, limits or statistics, and it does
//! not log acknowledgements. All clients wait while it syncs.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::rc::Rc;

use amqp::methods::{AMQPClass, basic, channel, confirm, connection, queue};
use amqp::{FrameDecoder, FrameKind, Method, PROTOCOL_HEADER, encode};
use bytes::{Buf as _, BytesMut};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::Notify;
use tokio::task::{LocalSet, spawn_local};

const FRAME_MAX: u32 = 128 * 1024;
const BLOCK_BYTES: usize = 4096;
/// The log overwrites a file of this size in a circle.
const LOG_BYTES: usize = 64 << 20;
/// The largest write. It exceeds the unconfirmed bytes of every supported workload.
const BUFFER_BYTES: usize = 4 << 20;
/// The load generator uses one channel per connection.
const CHANNEL: u16 = 1;

struct Message {
    envelope: Vec<u8>,
    /// The header and body frames, as they arrived.
    frames: Vec<u8>,
}

#[derive(Default)]
struct Queue {
    is_durable: bool,
    ready: VecDeque<Message>,
    consumers: VecDeque<usize>,
}

#[derive(Default)]
struct Client {
    socket: Option<OwnedWriteHalf>,
    output: BytesMut,
    /// The number of publishes in confirm mode, and how many of them are confirmed.
    confirms: Option<(u64, u64)>,
    /// The queue and the consumer tag.
    consumes: Option<(usize, String)>,
    /// Zero means no limit.
    prefetch: u64,
    delivered: u64,
    acknowledged: u64,
}

struct Log {
    file: File,
    memory: Vec<u8>,
    /// The file offset of the buffer, and the used bytes of the buffer.
    offset: usize,
    filled: usize,
    is_dirty: bool,
}

impl Log {
    fn create(path: &Path) -> io::Result<Self> {
        std::fs::write(path, vec![0; LOG_BYTES])?;
        File::open(path)?.sync_all()?;
        let file = platform::open_direct(path).or_else(|_| File::options().write(true).open(path))?;
        Ok(Self { file, memory: vec![0; BUFFER_BYTES + BLOCK_BYTES], offset: 0, filled: 0, is_dirty: false })
    }

    fn buffer_start(&self) -> usize {
        self.memory.as_ptr().addr().wrapping_neg() % BLOCK_BYTES
    }

    fn append(&mut self, bytes: &[u8]) {
        let start = self.buffer_start() + self.filled;
        self.memory[start..][..bytes.len()].copy_from_slice(bytes);
        (self.filled, self.is_dirty) = (self.filled + bytes.len(), true);
    }

    fn sync(&mut self) -> io::Result<()> {
        if !std::mem::take(&mut self.is_dirty) {
            return Ok(());
        }
        let (start, whole) = (self.buffer_start(), self.filled - self.filled % BLOCK_BYTES);
        let buffer = &mut self.memory[start..];
        self.file.write_all_at(&buffer[..self.filled.next_multiple_of(BLOCK_BYTES)], self.offset as u64)?;
        buffer.copy_within(whole..self.filled, 0);
        (self.offset, self.filled) = ((self.offset + whole) % (LOG_BYTES - BUFFER_BYTES), self.filled - whole);
        self.file.sync_data()
    }
}

struct Broker {
    log: Log,
    names: HashMap<Vec<u8>, usize>,
    queues: Vec<Queue>,
    clients: Vec<Client>,
    /// The queues and clients that the current round has changed.
    dirty_queues: Vec<usize>,
    dirty_clients: Vec<usize>,
}

impl Broker {
    fn queue(&mut self, name: &[u8]) -> usize {
        self.names.get(name).copied().unwrap_or_else(|| {
            self.names.insert(name.to_vec(), self.queues.len());
            self.queues.push(Queue::default());
            self.queues.len() - 1
        })
    }

    /// Handles the first publish or method of `input`. Returns its length, or `None` if it is incomplete.
    fn input(&mut self, id: usize, decoder: &FrameDecoder, input: &[u8]) -> io::Result<Option<usize>> {
        let Some((frame, method_bytes)) = decoder.decode(input).map_err(invalid)? else { return Ok(None) };
        if let Some(publish) = decoder.whole_publish(input) {
            let length = input.len() - publish.rest.len();
            // The exchange is the default one, so the routing key follows an empty name and its own length.
            let queue = self.queue(&publish.envelope[2..]);
            if self.queues[queue].is_durable {
                self.log.append(&input[..length]);
            }
            let message = Message { envelope: publish.envelope.to_vec(), frames: input[method_bytes..length].to_vec() };
            self.queues[queue].ready.push_back(message);
            self.dirty_queues.push(queue);
            self.clients[id].confirms.iter_mut().for_each(|(published, _)| *published += 1);
            return Ok(Some(length));
        }
        if frame.kind == FrameKind::Method {
            match Method::decode(frame.payload).map_err(invalid)? {
                Method::Publish(_) => return Ok(None),
                Method::Ack { delivery_tag, .. } => {
                    self.clients[id].acknowledged = delivery_tag;
                    self.dirty_queues.extend(self.clients[id].consumes.as_ref().map(|(queue, _)| *queue));
                }
                Method::Other(_, request) => {
                    if let Some(reply) = self.reply(id, request)? {
                        encode::method(&mut self.clients[id].output, frame.channel, &reply);
                    }
                }
                other => return Err(invalid(other)),
            }
        }
        Ok(Some(method_bytes))
    }

    fn reply(&mut self, id: usize, request: AMQPClass) -> io::Result<Option<AMQPClass>> {
        use AMQPClass::{Basic, Channel, Confirm, Connection, Queue};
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

    fn cancel(&mut self, id: usize) {
        if let Some((queue, _)) = self.clients[id].consumes.take() {
            self.queues[queue].consumers.retain(|consumer| *consumer != id);
        }
    }

    /// Syncs, and then confirms and delivers in rotation.
    fn end_round(&mut self) -> io::Result<()> {
        self.log.sync()?;
        self.dirty_queues.dedup();
        for queue in self.dirty_queues.drain(..) {
            let Queue { ready, consumers, .. } = &mut self.queues[queue];
            let has_room =
                |client: &Client| client.prefetch == 0 || client.delivered - client.acknowledged < client.prefetch;
            while let Some(position) = consumers.iter().position(|id| has_room(&self.clients[*id]))
                && let Some(message) = ready.pop_front()
            {
                let client = &mut self.clients[consumers[position]];
                client.delivered += 1;
                let tag = client.consumes.as_ref().map_or("", |(_, tag)| tag);
                encode::deliver_method(&mut client.output, CHANNEL, tag, client.delivered, false, &message.envelope);
                client.output.extend_from_slice(&message.frames);
                self.dirty_clients.push(consumers[position]);
                consumers.rotate_left(position + 1);
            }
        }
        for id in std::mem::take(&mut self.dirty_clients) {
            let Client { socket: Some(socket), output, confirms, .. } = &mut self.clients[id] else { continue };
            if let Some((published, confirmed)) =
                confirms.as_mut().filter(|(published, confirmed)| published > confirmed)
            {
                encode::ack(output, CHANNEL, *published, true);
                *confirmed = *published;
            }
            if !output.is_empty() {
                match socket.try_write(output) {
                    Ok(written) => output.advance(written),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(_) => output.clear(),
                }
            }
            if !output.is_empty() {
                self.dirty_clients.push(id);
            }
        }
        Ok(())
    }
}

fn invalid(input: impl std::fmt::Debug) -> io::Error {
    io::Error::other(format!("the floor does not support {input:?}"))
}

async fn read(broker: &RefCell<Broker>, id: usize, mut socket: OwnedReadHalf, round: &Notify) -> io::Result<()> {
    socket.read_exact(&mut [0; PROTOCOL_HEADER.len()]).await?;
    encode::start(&mut broker.borrow_mut().clients[id].output, 0, 9, &[], "PLAIN", "en_US");
    let (decoder, mut input) = (FrameDecoder::new(FRAME_MAX), BytesMut::new());
    loop {
        broker.borrow_mut().dirty_clients.push(id);
        round.notify_one();
        input.reserve(FRAME_MAX as usize);
        if socket.read_buf(&mut input).await? == 0 {
            return Ok(());
        }
        while let Some(used) = broker.borrow_mut().input(id, &decoder, &input)? {
            input.advance(used);
        }
    }
}

async fn accept(broker: Rc<RefCell<Broker>>, listener: TcpListener, round: Rc<Notify>) -> io::Result<()> {
    loop {
        let (socket, _) = listener.accept().await?;
        socket.set_nodelay(true)?;
        let (reader, writer) = socket.into_split();
        let id = broker.borrow().clients.len();
        broker.borrow_mut().clients.push(Client { socket: Some(writer), ..Client::default() });
        let (broker, round) = (Rc::clone(&broker), Rc::clone(&round));
        spawn_local(async move {
            if let Err(error) = read(&broker, id, reader, &round).await {
                eprintln!("{error}");
            }
            broker.borrow_mut().cancel(id);
            broker.borrow_mut().clients[id] = Client::default();
        });
    }
}

/// Serves until the process is killed.
pub(crate) fn serve(port: u16, directory: &Path) -> io::Result<()> {
    let broker = Rc::new(RefCell::new(Broker {
        log: Log::create(&directory.join("log"))?,
        names: HashMap::new(),
        queues: Vec::new(),
        clients: Vec::new(),
        dirty_queues: Vec::new(),
        dirty_clients: Vec::new(),
    }));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    LocalSet::new().block_on(&runtime, async {
        let (listener, round) = (TcpListener::bind(("127.0.0.1", port)).await?, Rc::new(Notify::new()));
        spawn_local(accept(Rc::clone(&broker), listener, Rc::clone(&round)));
        // This task runs after the readers that one poll of the sockets has woken.
        let rounds = spawn_local(async move {
            loop {
                round.notified().await;
                broker.borrow_mut().end_round()?;
                if !broker.borrow().dirty_clients.is_empty() {
                    // A socket is full.
                    tokio::task::yield_now().await;
                    round.notify_one();
                }
            }
        });
        rounds.await?
    })
}
