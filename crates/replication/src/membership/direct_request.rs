//! Sends a request over a connection of its own, so that it does not wait behind the data that is queued on the member's link.
//!
//! The connection has a random node ID, so it neither replaces that link nor takes part in Raft.

use bytes::Bytes;
use cluster::MemberId;
use cluster::link::{Inbox, Role};
use cluster::wire::{Class, PeerMessage, encode_user};
use tokio::io::AsyncReadExt as _;

use super::Membership;
use crate::transport::{Credentials, Link, temporary_identity};
use crate::wire::{NodeMessage, PeerRequest};

/// Sends a request whose response fits into one piece. Returns `None` if the member does not accept a connection, or the response
/// is larger. The member may never respond, so the caller needs a timeout.
pub async fn request_directly(membership: &Membership, member: MemberId, request: PeerRequest) -> Option<Bytes> {
    let by_name = || membership.neighbours().remove(membership.peers.member_name(member)?.as_str());
    let address = membership.neighbours_by_id().remove(&member).map(|node| node.address).or_else(by_name)?;
    let credentials = Credentials::load(membership.peers.settings()).ok()?;
    let local = temporary_identity(membership.peers.settings()).ok()?;
    let (socket, own_id) = (credentials.connect(&address).await.ok()?, local.node);
    let (mut reader, writer, established) = credentials.open(socket, Role::Connector, local).await.ok()?;
    if MemberId::of(established.node) != member {
        return None;
    }
    let link = Link::new(own_id, writer);
    link.send(encode_user(NodeMessage::Request { number: 0, request }.encode(), Class::User));
    let read = async {
        let (mut inbox, mut buffer) = (Inbox::default(), vec![0; 4096]);
        inbox.input(&established.rest);
        loop {
            while let Some((_, bytes)) = inbox.next_message().ok()? {
                if let Ok(PeerMessage::User(bytes)) = cluster::wire::decode(&bytes, member, MemberId::of(own_id))
                    && let Ok(NodeMessage::Response { is_last, piece, .. }) = NodeMessage::decode(&bytes)
                {
                    return is_last.then_some(piece);
                }
            }
            let count = reader.read(&mut buffer).await.ok().filter(|count| *count > 0)?;
            inbox.input(&buffer[..count]);
        }
    };
    tokio::select! {
        response = read => response,
        _ = link.write() => None,
    }
}
