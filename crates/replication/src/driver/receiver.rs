//! The receiving side of an inter-node connection. It runs on a worker or on the log thread.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use cluster::MemberId;
use cluster::link::{Established, Inbox};
use cluster::wire::PeerMessage;
use parking_lot::Mutex;
use runtime::AbortOnPanic;
use tokio::io::AsyncReadExt;
use tokio::time::Instant;

use super::Driver;
use crate::log_host::{Guest, SentTo, Traffic};
use crate::transport::{Link, Reader};
use crate::wire::NodeMessage;

/// The receiver behind its lock.
pub(super) struct SharedReceiver(Mutex<Receiver>);

pub(super) struct Receiver {
    driver: Arc<Driver>,
    link: Arc<Link>,
    peer: Established,
    reader: Reader,
    inbox: Inbox,
    /// A node without a cluster passes every handshake, and can then join another cluster than its peer's. The link is therefore
    /// checked until this is known. Only a dismissal is accepted from another cluster.
    is_same_cluster: Option<bool>,
    /// The end of the last poll that has read something.
    received_at: Instant,
    /// Set when the link has ended, to whether the peer has closed it. No message is handled afterwards.
    closed_by_peer: Option<bool>,
    traffic: Traffic,
    /// The log host's count of handovers at the last poll.
    handovers: u64,
}

impl AsRef<Mutex<Receiver>> for SharedReceiver {
    fn as_ref(&self) -> &Mutex<Receiver> {
        &self.0
    }
}

impl SharedReceiver {
    pub(super) fn new(driver: Arc<Driver>, link: Arc<Link>, peer: Established, reader: Reader) -> Arc<Self> {
        let mut inbox = Inbox::default();
        inbox.input(&peer.rest);
        Arc::new(Self(Mutex::new(Receiver {
            driver,
            link,
            peer,
            reader,
            inbox,
            is_same_cluster: None,
            received_at: Instant::now(),
            closed_by_peer: None,
            traffic: Traffic::of_link(),
            handovers: 0,
        })))
    }

    /// Returns when nothing has arrived for `timeout`.
    pub(super) async fn silence(&self, timeout: std::time::Duration) {
        loop {
            let deadline = self.0.lock().received_at + timeout;
            if Instant::now() >= deadline {
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }

    /// Stops receiving. Returns whether the peer has closed the link, and whether it is known to belong to another cluster.
    /// `closed_by_peer` counts only if the receiver has not ended by itself.
    pub(super) fn end(&self, closed_by_peer: bool) -> (bool, bool) {
        let mut receiver = self.0.lock();
        (*receiver.closed_by_peer.get_or_insert(closed_by_peer), receiver.is_same_cluster == Some(false))
    }
}

impl Guest for Receiver {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.closed_by_peer.is_some() {
            return Poll::Ready(());
        }
        let _abort_on_panic = AbortOnPanic::new();
        let (mut bytes, mut sent_to) = (0, SentTo::default());
        if let Poll::Ready(closed_by_peer) = self.read(context, &mut bytes, &mut sent_to) {
            self.closed_by_peer = Some(closed_by_peer);
            return Poll::Ready(());
        }
        if bytes > 0 {
            self.received_at = Instant::now();
        }
        let handovers = self.driver.groups.log_host().handovers();
        if std::mem::replace(&mut self.handovers, handovers) != handovers {
            self.traffic.count_handover();
        }
        self.traffic.count(bytes.saturating_add(self.link.take_sent_bytes()));
        self.traffic.end_poll(sent_to);
        Poll::Pending
    }

    fn move_here(&mut self) {
        if let Some(Err(error)) = self.reader.socket.as_ref().map(|socket| socket.move_here()) {
            tracing::error!(%error, "cannot register an inter-node socket for I/O events; closing the connection");
            self.closed_by_peer.get_or_insert(false);
        }
    }

    fn is_movable(&self) -> bool {
        self.reader.socket.is_some()
    }

    fn traffic(&mut self) -> &mut Traffic {
        &mut self.traffic
    }
}

impl Receiver {
    /// Handles the available input. It is ready when the link has ended, with whether the peer has closed it.
    fn read(&mut self, context: &mut Context<'_>, bytes: &mut usize, sent_to: &mut SentTo) -> Poll<bool> {
        loop {
            if self.receive_all(sent_to).is_none() {
                tracing::error!(
                    node = self.peer.name,
                    "cannot decode an inter-node message; closing the inter-node connection"
                );
                return Poll::Ready(false);
            }
            if self.is_same_cluster == Some(false) || self.link.is_closed() {
                return Poll::Ready(false);
            }
            match ready!(pin!(self.reader.read_buf(&mut self.inbox.space())).poll(context)) {
                Ok(0) | Err(_) => return Poll::Ready(true),
                Ok(count) => *bytes += count,
            }
        }
    }

    /// Handles all complete messages, unless the link is closed. Returns `None` if one is malformed.
    fn receive_all(&mut self, sent_to: &mut SentTo) -> Option<()> {
        let Self { driver, link, peer, inbox, is_same_cluster, .. } = self;
        let Some(_receiving) = link.begin_receiving() else { return Some(()) };
        let from = MemberId::of(peer.node);
        while let Some((class, bytes)) = inbox.next_message().ok()? {
            if is_same_cluster.is_none() {
                *is_same_cluster = driver.membership.is_in_same_cluster(from);
                match *is_same_cluster {
                    Some(true) => {
                        driver.foreign_nodes.lock().remove(peer.name.as_str());
                        driver.unverified_nodes.lock().remove(&from);
                    }
                    Some(false) => {
                        if let Ok(PeerMessage::User(body)) = cluster::wire::decode(&bytes, from, driver.peers.me())
                            && matches!(NodeMessage::decode(&body), Ok(NodeMessage::Forgotten))
                        {
                            driver.membership.dismissal_received(from);
                        }
                        break;
                    }
                    None => {}
                }
            }
            driver.receive(from, peer.node, class, &bytes, sent_to)?;
        }
        Some(())
    }
}
