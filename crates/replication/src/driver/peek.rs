//! Reads a peer's first messages before its link starts, without consuming them.

use std::io;

use cluster::MemberId;
use cluster::link::{Established, Inbox};
use cluster::wire::PeerMessage;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, timeout_at};

use crate::transport::{HANDSHAKE_TIMEOUT, Reader};
use crate::wire::NodeMessage;

/// The most input that is searched. A node sends its status and its formation state as soon as it has a link.
const MAX_SEARCHED_BYTES: usize = 1 << 20;

/// The first result of `select` for the peer's messages. The input stays in `peer.rest`.
///
/// # Errors
/// The connection has failed, or the message has not arrived within the handshake timeout.
pub(super) async fn peek<T>(
    reader: &mut Reader,
    peer: &mut Established,
    me: MemberId,
    select: impl Fn(NodeMessage) -> Option<T>,
) -> io::Result<Option<T>> {
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let (mut inbox, mut input, mut buffer) = (Inbox::default(), peer.rest.to_vec(), vec![0; 4096]);
    inbox.input(&input);
    let selected = loop {
        match inbox.next_message().map_err(io::Error::other)? {
            Some((_, bytes)) => {
                if let Ok(PeerMessage::User(body)) = cluster::wire::decode(&bytes, MemberId::of(peer.node), me)
                    && let Some(selected) = NodeMessage::decode(&body).ok().and_then(&select)
                {
                    break Some(selected);
                }
            }
            None if input.len() > MAX_SEARCHED_BYTES => break None,
            None => {
                let count = timeout_at(deadline, reader.read(&mut buffer)).await??;
                if count == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                inbox.input(&buffer[..count]);
                input.extend_from_slice(&buffer[..count]);
            }
        }
    };
    peer.rest = input.into();
    Ok(selected)
}
