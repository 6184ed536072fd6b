//! Ends of shovels that speak AMQP 1.0.
//!
//! A bridge is a task with a link to the other broker on one side, and on the other a pipe on which it delivers and confirms as a broker of 0-9-1 would.
//! So one `Transfer` has the rules for acknowledgements, limits and stops, whatever the ends speak. Between two bridges a message is the body of
//! a publish, as it is encoded: nothing of it is converted.

mod amendments;
mod opening;
mod receiver;
mod sender;

use std::future::poll_fn;
use std::task::{Context, Poll};

use amqp::methods::{AMQPClass, connection};
use amqp::{Exception, Frame, FrameKind, MethodId, ReplyCode, encode};
use amqp10::client::{Role, reason};
use amqp10::frame::performative;
use amqp10::performative::{Performative, code};
use bytes::{Buf as _, BytesMut};
use tokio::task::JoinSet;

pub(crate) use self::amendments::{Amending, wrong_amendments};
use self::opening::{Attached, DECODER, attach};
use self::receiver::Receiver;
use self::sender::Sender;
use crate::client::{Client, first_that_opens};
use crate::definition::{AckMode, Definition};
use crate::error::Error;
use crate::host::Network;
use crate::spool::SpooledPrefix;
use crate::transfer::{OUTPUT_HIGH, TURNS_PER_POLL};
use crate::uri::Uri;

/// The capacity of the pipe in each direction. Its buffer never shrinks, and cannot move to disk during a memory alarm.
const PIPE_BYTES: usize = 16 * 1024;
/// Largest frame in the pipe, in bytes: the largest that a broker at the other end may send.
const PIPE_FRAME_BYTES: u32 = amqp::client::MAX_FRAME_BYTES;
/// Largest message in bytes: a bridge has it in memory whole. The most that RabbitMQ can be set to take.
const MAX_MESSAGE_BYTES: usize = 512 << 20;

/// The bridges of a run. They end when this is dropped.
pub(crate) struct Bridges<'a> {
    tasks: JoinSet<()>,
    network: &'a dyn Network,
}

impl<'a> Bridges<'a> {
    pub(crate) fn new(network: &'a dyn Network) -> Self {
        Self { tasks: JoinSet::new(), network }
    }

    /// Attaches to the source. After a `basic.consume`, which is not answered, deliveries come on the client's channel and have to be acknowledged.
    ///
    /// # Errors
    /// The broker is not reached, or refuses the login or the address.
    pub(crate) async fn source(&mut self, name: &str, shovel: &Definition, address: &str) -> Result<Client, Error> {
        let link = shovel.source.consumer_name.as_deref().unwrap_or(name);
        let open = |uri| attach(uri, self.network, (name, link), Role::Receiver(address), false);
        let (remote, attached) = first_that_opens(&shovel.source.uris, open).await?;
        let receiver = Receiver::new(&attached, shovel.source.prefetch, shovel.destination.address.is_some());
        Ok(self.start(remote, receiver))
    }

    /// Attaches to the destination. Publishes on the client's channel go there, and are confirmed if the shovel waits for that.
    ///
    /// # Errors
    /// As [`Self::source`].
    pub(crate) async fn destination(
        &mut self,
        name: &str,
        shovel: &Definition,
        address: &str,
        amending: impl FnOnce(&str) -> Amending,
    ) -> Result<Client, Error> {
        let is_settled = shovel.ack_mode != AckMode::OnConfirm;
        let open = |uri| attach(uri, self.network, (name, name), Role::Sender(address), is_settled);
        let (remote, attached) = first_that_opens(&shovel.destination.uris, open).await?;
        let spooled = SpooledPrefix::new(self.network.spool());
        let sender =
            Sender::new(&attached, amending(&remote.uri), is_settled, shovel.source.address.is_some(), spooled);
        Ok(self.start(remote, sender))
    }

    fn start(&mut self, remote: Client, link: impl Link + Send + 'static) -> Client {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let [mut near, pipe] =
            [near, far].map(|end| Client::new(self.network, Box::new(end), &Uri::local("/"), PIPE_FRAME_BYTES));
        near.uri.clone_from(&remote.uri);
        self.tasks.spawn(Bridge { remote, pipe, link, phase: Phase::Running }.run());
        near
    }
}

/// A link's rules, without I/O. `remote` takes frames of 1.0, `pipe` those of 0-9-1.
trait Link {
    /// Takes what the other broker says.
    fn hear(&mut self, performative: Performative<'_>, payload: &[u8], pipe: &mut BytesMut) -> Result<(), Error>;

    /// Takes a frame of the shovel's channel.
    fn take(&mut self, frame: Frame<'_>, remote: &mut BytesMut) -> Result<(), Error>;

    /// Sends what is due. Returns whether nothing is left waiting.
    fn pump(&mut self, remote: &mut BytesMut) -> Result<bool, Error>;

    /// Lets a message that waits for the other broker move to disk.
    fn poll_stalled(&mut self, _context: &mut Context<'_>) {}

    /// The link is about to be detached.
    fn finish(&mut self, _remote: &mut BytesMut) {}
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// The answer to `detach` says that the broker has worked off all that came before.
    Detaching,
    Closing,
    Closed,
}

struct Bridge<L> {
    remote: Client,
    pipe: Client,
    link: L,
    phase: Phase,
}

impl<L: Link> Bridge<L> {
    async fn run(mut self) {
        let ended = poll_fn(|context| self.poll(context)).await;
        let Self { mut pipe, remote, phase, .. } = self;
        drop(remote);
        match ended {
            Err(error) if phase != Phase::Closing => {
                let exception = Exception::new(ReplyCode::ConnectionForced, error.to_string(), MethodId::NONE);
                encode::connection_close(&mut pipe.output, &exception);
            }
            _ => pipe.send(0, &AMQPClass::Connection(connection::AMQPMethod::CloseOk(connection::CloseOk {}))),
        }
        // The shovel may have ended first.
        let _ = poll_fn(|context| pipe.poll_write(context)).await;
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        for _ in 0..TURNS_PER_POLL {
            let is_cut_short = self.take_remote()?;
            if self.phase == Phase::Closed {
                return Poll::Ready(Ok(()));
            }
            let wants_more = self.take_pipe()?;
            self.link.poll_stalled(context);
            let _ = self.pipe.poll_write(context)?;
            let listens = self.pipe.unwritten_bytes() < OUTPUT_HIGH;
            self.remote.poll_tick(context, listens)?;
            let _ = self.remote.poll_write(context)?;
            let mut has_more = listens && (is_cut_short || self.remote.poll_read(context)?.is_ready());
            let reads_pipe = wants_more && self.remote.unwritten_bytes() < OUTPUT_HIGH;
            // This frees the read buffer of a pipe that is not read.
            self.pipe.poll_tick(context, reads_pipe)?;
            has_more |= reads_pipe && self.pipe.poll_read(context)?.is_ready();
            if !has_more {
                return Poll::Pending;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Handles the other broker's frames. Returns whether it has left some because the pipe is full. Those can move to disk, unlike a
    /// message that the link has begun to assemble.
    fn take_remote(&mut self) -> Result<bool, Error> {
        while let Some((frame, bytes)) = DECODER.decode(&self.remote.input)? {
            if self.pipe.unwritten_bytes() >= OUTPUT_HIGH {
                return Ok(true);
            }
            if !frame.body.is_empty() {
                match (Performative::decode(frame.body)?, self.phase) {
                    ((Performative::Detach(_), _), Phase::Detaching) if reason(frame.body).is_none() => {
                        performative(&mut self.remote.output, 0, code::CLOSE, |_| ());
                        self.phase = Phase::Closing;
                    }
                    ((Performative::Close, _), Phase::Closing) => self.phase = Phase::Closed,
                    ((Performative::Detach(_) | Performative::End | Performative::Close, _), _) => {
                        return Err(ended(frame.body));
                    }
                    ((said, payload), Phase::Running) => self.link.hear(said, payload, &mut self.pipe.output)?,
                    _ => {}
                }
            }
            self.remote.input.advance(bytes);
        }
        Ok(false)
    }

    /// Works off what the shovel sent, as far as the other broker takes it. Returns whether that was all.
    fn take_pipe(&mut self) -> Result<bool, Error> {
        let out = &mut self.remote.output;
        while self.phase == Phase::Running && self.link.pump(out)? {
            let Some((frame, bytes)) = self.pipe.decoder.decode(&self.pipe.input)? else { return Ok(true) };
            if frame.kind == FrameKind::Method && MethodId::of(frame.payload) == Some(MethodId::CONNECTION_CLOSE) {
                self.link.finish(out);
                performative(out, 0, code::DETACH, |detach| {
                    _ = detach.put(amqp10::client::HANDLE.into()).put(true.into())
                });
                self.phase = Phase::Detaching;
            } else {
                self.link.take(frame, out)?;
            }
            self.pipe.input.advance(bytes);
        }
        Ok(false)
    }
}

/// Why the broker ended the link, the session or the connection with this frame.
fn ended(body: &[u8]) -> Error {
    Error::Impossible(reason(body).unwrap_or_else(|| "the broker detached the link without giving a reason".to_owned()))
}

fn too_large(bytes: u64, limit_bytes: u64) -> Error {
    Error::Impossible(format!("message of at least {bytes} bytes exceeds the link's maximum of {limit_bytes} bytes"))
}
