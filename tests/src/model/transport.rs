//! A non-blocking socket that interleaves the frames of different channels and splits and coalesces writes at random.

use crate::random::Random;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

/// The size of one read.
const READ_BYTES: usize = 64 * 1024;

/// How a connection arranges its bytes. Both values are percentages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Framing {
    /// The chance that the next frame comes from a random channel, even in the middle of a message.
    pub(super) interleave: u64,
    /// The chance that a write ends at a random byte, and that a body is cut into frames of random size.
    pub(super) split: u64,
}

/// The socket of one client.
pub(super) struct Transport {
    socket: TcpStream,
    /// The source of the random choices of this connection.
    pub(super) random: Random,
    /// How this connection arranges its bytes.
    pub(super) framing: Framing,
    /// Frames that wait for their turn, by channel number.
    lanes: BTreeMap<u16, VecDeque<Vec<u8>>>,
    output: Vec<u8>,
    buffer: Box<[u8]>,
    /// Bytes that have arrived and are not parsed yet.
    pub(super) input: Vec<u8>,
}

impl Transport {
    /// Connects to a node.
    pub(super) fn connect(address: SocketAddr, random: Random, framing: Framing) -> io::Result<Transport> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        let buffer = vec![0; READ_BYTES].into();
        Ok(Transport { socket, random, framing, lanes: BTreeMap::new(), output: Vec::new(), buffer, input: Vec::new() })
    }

    /// Queues a frame behind the other frames of its channel.
    pub(super) fn queue(&mut self, channel: u16, frame: Vec<u8>) {
        self.lanes.entry(channel).or_default().push_back(frame);
    }

    /// Sends bytes ahead of all frames that [`Transport::schedule`] has not ordered yet.
    pub(super) fn send(&mut self, bytes: &[u8]) {
        self.output.extend_from_slice(bytes);
    }

    /// Cuts a body into parts of at most `limit` bytes.
    pub(super) fn cut<'a>(&mut self, mut body: &'a [u8], limit: usize) -> Vec<&'a [u8]> {
        let mut parts = Vec::new();
        while !body.is_empty() {
            let most = body.len().min(limit);
            let is_short = self.random.percent(self.framing.split);
            let (part, rest) = body.split_at(if is_short { 1 + self.random.below(most as u64) as usize } else { most });
            parts.push(part);
            body = rest;
        }
        parts
    }

    /// Puts the queued frames in a random order that preserves the order within each channel.
    pub(super) fn schedule(&mut self) {
        let mut lanes: Vec<_> = std::mem::take(&mut self.lanes).into_values().collect();
        let mut current = lanes.len();
        while !lanes.is_empty() {
            if current >= lanes.len() || self.random.percent(self.framing.interleave) {
                current = self.random.below(lanes.len() as u64) as usize;
            }
            match lanes[current].pop_front() {
                Some(frame) => self.output.extend_from_slice(&frame),
                None => drop(lanes.swap_remove(current)),
            }
        }
    }

    /// Writes once and reads what has arrived. Returns whether any byte moved, or an error if the connection ended.
    pub(super) fn exchange(&mut self) -> io::Result<bool> {
        let mut moved = false;
        if !self.output.is_empty() {
            let mut length = self.output.len();
            if self.random.percent(self.framing.split) {
                length = 1 + self.random.below(length as u64) as usize;
            }
            // The read below reports a broken connection, after the frames that arrived before it broke.
            if let Ok(written) = self.socket.write(&self.output[..length]) {
                self.output.drain(..written);
                moved = true;
            }
        }
        match self.socket.read(&mut self.buffer) {
            Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
            Ok(read) => {
                self.input.extend_from_slice(&self.buffer[..read]);
                Ok(true)
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(moved),
            Err(error) => Err(error),
        }
    }
}

/// The state of a client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The handshake is in progress.
    Opening,
    /// The connection is open.
    Open,
    /// The client has asked to close the connection.
    Closing,
    /// The connection has ended.
    Closed,
}
