//! A follower of the floor: it syncs the leader's log, and relays the bytes of its own clients without parsing them.

use std::io;
use std::task::Context;

use bytes::{Buf as _, BytesMut};

use super::Role;
use super::frames::{Decoder, Event, Header, LOG};
use super::log::Log;
use super::sockets::Sockets;

/// The ID of the inter-node connection.
const LEADER: usize = 0;

pub(super) struct Follower {
    log: Log,
    decoder: Decoder,
    /// A whole append has arrived since the last sync.
    has_append: bool,
}

impl Follower {
    pub(super) fn new(log: Log) -> Self {
        Self { log, decoder: Decoder::default(), has_append: false }
    }
}

impl Role for Follower {
    fn input(&mut self, id: usize, input: &mut BytesMut, sockets: &mut Sockets) -> io::Result<usize> {
        if id != LEADER {
            let output = &mut sockets.output(LEADER).open;
            Header::Data { stream: id, length: input.len() }.encode(output);
            output.extend_from_slice(input);
            input.clear();
            return Ok(0);
        }
        let mut rest = &input[..];
        while let Some(Event::Data { stream, bytes, is_last }) = self.decoder.next(&mut rest) {
            if stream == LOG {
                self.log.append(bytes)?;
                self.has_append |= is_last;
            } else {
                sockets.output(stream).open.extend_from_slice(bytes);
            }
        }
        input.advance(input.len() - rest.len());
        Ok(0)
    }

    fn closed(&mut self, id: usize, sockets: &mut Sockets) {
        Header::Closed { stream: id }.encode(&mut sockets.output(LEADER).open);
    }

    fn end_round(&mut self, sockets: &mut Sockets, context: &mut Context<'_>) -> io::Result<()> {
        if std::mem::take(&mut self.has_append) {
            self.log.sync()?;
            Header::Synced(self.log.synced).encode(&mut sockets.output(LEADER).open);
        }
        sockets.flush(context);
        Ok(())
    }
}
