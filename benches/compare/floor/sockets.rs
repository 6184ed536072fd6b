//! The sending sides of a floor node's connections.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::AsyncWrite as _;
use tokio::net::tcp::OwnedWriteHalf;

use super::frames::Header;

/// A message of at least this size is shared. Copying a smaller one costs less.
pub(super) const SHARED_BYTES: usize = 16 << 10;
/// The most buffers in one system call.
const MAX_IO_SLICES: usize = 64;

/// Bytes that wait to be sent.
#[derive(Default)]
pub(super) struct Output {
    sealed: VecDeque<Bytes>,
    /// Follows `sealed`.
    pub(super) open: BytesMut,
}

impl Output {
    pub(super) fn len(&self) -> usize {
        self.sealed.iter().map(Bytes::len).sum::<usize>() + self.open.len()
    }

    /// Appends `bytes[from..]`.
    pub(super) fn put(&mut self, bytes: &Bytes, from: usize) {
        if bytes.len() - from < SHARED_BYTES {
            return self.open.extend_from_slice(&bytes[from..]);
        }
        self.sealed.extend([self.open.split().freeze(), bytes.slice(from..)]);
    }

    /// Moves all bytes of `other` here, as one inter-node frame of `stream`.
    pub(super) fn put_frame(&mut self, stream: usize, other: &mut Self) {
        Header::Data { stream, length: other.len() }.encode(&mut self.open);
        other.sealed.drain(..).for_each(|bytes| self.put(&bytes, 0));
        if other.open.len() < SHARED_BYTES {
            self.open.extend_from_slice(&other.open);
            other.open.clear();
        } else {
            self.put(&other.open.split().freeze(), 0);
        }
    }

    /// Returns `false` if the socket is full. The reader notices a failed socket.
    fn write(&mut self, socket: &mut OwnedWriteHalf, context: &mut Context<'_>) -> bool {
        while !(self.sealed.is_empty() && self.open.is_empty()) {
            let polled = if self.sealed.is_empty() {
                Pin::new(&mut *socket).poll_write(context, &self.open)
            } else {
                let parts = self.sealed.iter().map(|bytes| &bytes[..]).chain([&self.open[..]]);
                let slices: Vec<_> = parts.take(MAX_IO_SLICES).map(IoSlice::new).collect();
                Pin::new(&mut *socket).poll_write_vectored(context, &slices)
            };
            match polled {
                Poll::Ready(Ok(written)) => self.advance(written),
                Poll::Ready(Err(_)) => *self = Self::default(),
                Poll::Pending => return false,
            }
        }
        true
    }

    fn advance(&mut self, mut written: usize) {
        while let Some(bytes) = self.sealed.pop_front_if(|bytes| bytes.len() <= written) {
            written -= bytes.len();
        }
        match self.sealed.front_mut() {
            Some(bytes) => bytes.advance(written),
            None => self.open.advance(written),
        }
    }
}

enum Route {
    Socket(OwnedWriteHalf),
    /// A follower's client, with the ID that it has there.
    Relayed {
        follower: usize,
        stream: usize,
    },
    Closed,
}

/// The connections by ID. An ID is never reused.
#[derive(Default)]
pub(super) struct Sockets {
    routes: Vec<Route>,
    outputs: Vec<Output>,
    /// The connections that may have output, possibly repeated.
    dirty: Vec<usize>,
}

impl Sockets {
    pub(super) fn add(&mut self, socket: OwnedWriteHalf) -> usize {
        self.add_route(Route::Socket(socket))
    }

    pub(super) fn add_relayed(&mut self, follower: usize, stream: usize) -> usize {
        self.add_route(Route::Relayed { follower, stream })
    }

    fn add_route(&mut self, route: Route) -> usize {
        self.routes.push(route);
        self.outputs.push(Output::default());
        self.routes.len() - 1
    }

    pub(super) fn close(&mut self, id: usize) {
        (self.routes[id], self.outputs[id]) = (Route::Closed, Output::default());
    }

    pub(super) fn output(&mut self, id: usize) -> &mut Output {
        if self.dirty.last() != Some(&id) {
            self.dirty.push(id);
        }
        &mut self.outputs[id]
    }

    /// Writes all output, inter-node connections first. A follower's clients share one write with its appends.
    pub(super) fn flush(&mut self, context: &mut Context<'_>) {
        for at in 0..self.dirty.len() {
            let id = self.dirty[at];
            if let Route::Relayed { follower, stream } = self.routes[id]
                && let Ok([link, client]) = self.outputs.get_disjoint_mut([follower, id])
                && client.len() > 0
            {
                link.put_frame(stream, client);
                self.dirty.push(follower);
            }
        }
        self.dirty.sort_unstable();
        self.dirty.dedup();
        self.dirty.retain(|id| match &mut self.routes[*id] {
            Route::Socket(socket) => !self.outputs[*id].write(socket, context),
            Route::Relayed { .. } | Route::Closed => false,
        });
    }
}
