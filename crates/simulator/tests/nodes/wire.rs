//! A connection between two nodes as TCP has it: what is written arrives whole and in order, late or very late, or the connection ends.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

/// What a socket takes before its node has to wait.
const BUFFER_BYTES: usize = 256 * 1024;
const READ_BYTES: usize = 16 * 1024;

/// The connection, seen from the network. Of each pair the first is who made it.
#[derive(Debug)]
pub(super) struct Wire {
    pub(super) hosts: [usize; 2],
    ends: [Option<DuplexStream>; 2],
    /// What each of them wrote, and when it arrives.
    under_way: [VecDeque<(u64, Bytes)>; 2],
    /// Nothing more comes from there, and the other side will hear of it.
    is_closed: [bool; 2],
}

impl Wire {
    /// The connection, and the sockets for the nodes.
    pub(super) fn new(hosts: [usize; 2]) -> (Self, [DuplexStream; 2]) {
        let (first, first_socket) = tokio::io::duplex(BUFFER_BYTES);
        let (second, second_socket) = tokio::io::duplex(BUFFER_BYTES);
        let wire =
            Self { hosts, ends: [Some(first), Some(second)], under_way: Default::default(), is_closed: [false; 2] };
        (wire, [first_socket, second_socket])
    }

    /// Neither side has it any more.
    pub(super) fn is_over(&self) -> bool {
        self.ends.iter().all(Option::is_none)
    }

    /// Whether it is of use, as far as the network knows.
    pub(super) fn is_open(&self) -> bool {
        self.ends.iter().all(Option::is_some) && self.is_closed == [false; 2]
    }

    /// It is cut: both sides hear of it.
    pub(super) fn cut(&mut self) {
        self.ends = [None, None];
    }

    /// A machine is gone, or only its end is closed, and nobody tells the other.
    pub(super) fn fall_silent(&mut self, host: usize) {
        for side in 0..2 {
            if self.hosts[side] == host {
                self.ends[side] = None;
                self.under_way[side].clear();
            }
        }
    }

    /// Takes what the nodes wrote, and gives them what has arrived.
    pub(super) fn carry(
        &mut self,
        now: u64,
        is_blocked: impl Fn(usize, usize) -> bool,
        mut delay: impl FnMut(usize) -> u64,
    ) {
        let mut context = Context::from_waker(Waker::noop());
        for from in 0..2 {
            let to = 1 - from;
            let line = &mut self.under_way[from];
            while let Some(end) = self.ends[from].as_mut().filter(|_| !self.is_closed[from]) {
                let mut buffer = vec![0; READ_BYTES];
                let mut buffer = ReadBuf::new(&mut buffer);
                let Poll::Ready(read) = Pin::new(end).poll_read(&mut context, &mut buffer) else { break };
                let bytes = Bytes::copy_from_slice(buffer.filled());
                self.is_closed[from] = read.is_err() || bytes.is_empty();
                let at = (now + delay(bytes.len())).max(line.back().map_or(0, |(at, _)| *at));
                line.push_back((at, bytes));
            }
            if is_blocked(self.hosts[from], self.hosts[to]) {
                continue;
            }
            while let Some((_, bytes)) = line.front_mut().filter(|(at, _)| *at <= now) {
                let Some(end) = &mut self.ends[to] else {
                    line.clear();
                    break;
                };
                if bytes.is_empty() {
                    // The end of the stream.
                    self.ends[to] = None;
                    continue;
                }
                match Pin::new(end).poll_write(&mut context, bytes) {
                    Poll::Ready(Ok(written)) => {
                        let _ = bytes.split_to(written);
                        if bytes.is_empty() {
                            line.pop_front();
                        }
                    }
                    Poll::Ready(Err(_)) => line.clear(),
                    Poll::Pending => break,
                }
            }
        }
        // Whoever closed its socket has nothing of it any more.
        for side in 0..2 {
            if self.is_closed[side] && self.under_way[side].is_empty() {
                self.ends[side] = None;
            }
        }
    }
}
