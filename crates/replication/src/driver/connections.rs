//! Keeps one connection to each other node, whichever of the two opens it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster::MemberId;
use cluster::formation::{Announcement, Id, Standing};
use cluster::link::{Established, HandshakeError, Local, Role, Secret};
use cluster::wire::{Class, encode_user};
use metadata::NodeRecord;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::peek::peek;
use super::receiver::SharedReceiver;
use super::{Driver, connect_retry};
use crate::former_cluster::FormerCluster;
use crate::transport::{
    CloseOnDrop, Credentials, HANDSHAKE_TIMEOUT, Link, LinkError, Listeners, Reader, Side, Writer, handshake,
    remote_commands,
};
use crate::wire::NodeMessage;

/// The pause between two connection attempts. It is short, so that a restarted node rejoins quickly.
const CONNECT_INTERVAL: Duration = Duration::from_millis(250);
/// The most concurrent incoming handshakes. Each holds a socket and half a kilobyte.
const MAX_HANDSHAKES: usize = 64;

/// How a connector task identifies its node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    /// Any node with this name. A new disk gives a node a new ID.
    Name(Box<str>),
    /// See [`crate::Membership::neighbours_by_id`].
    Id(MemberId),
}

impl Driver {
    /// Accepts and opens links until the node exits.
    pub async fn run_links(self: Arc<Self>, listener: TcpListener, credentials: Credentials) {
        let listener = Listeners::new(listener, credentials.alternate_port).await;
        tokio::spawn(Arc::clone(&self).connect_to_neighbours(credentials.clone()));
        let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
        loop {
            let accepted = listener.accept().await;
            let Ok(permit) = Arc::clone(&handshakes).acquire_owned().await else { return };
            match accepted {
                Ok((socket, peer)) => {
                    let (driver, credentials) = (Arc::clone(&self), credentials.clone());
                    tokio::spawn(async move {
                        driver.authenticate(socket, Role::Listener, credentials, peer, permit).await;
                    });
                }
                Err(error) => {
                    tracing::error!(%error, "cannot accept an inter-node connection");
                    tokio::time::sleep(CONNECT_INTERVAL).await;
                }
            }
        }
    }

    /// The configured or former peers at whose addresses a node of another cluster is running, and the nodes of other clusters that
    /// contact this one as their member.
    pub fn foreign_nodes(&self) -> BTreeSet<Box<str>> {
        let mut nodes = self.foreign_nodes.lock().clone();
        nodes.extend(self.foreign_callers.lock().names(self.peers.now()));
        nodes
    }

    /// Whether this node waits for admission to a cluster that no longer exists. That happens if the node that it has joined gives way to a
    /// third one. This node has no data then, and each other node that it knows is running, either without data or in another cluster.
    pub fn is_cluster_dissolved(&self) -> bool {
        if !self.membership.is_awaiting_admission() {
            return false;
        }
        let (peers, foreign) = (self.peers.list(), self.foreign_nodes.lock().clone());
        let is_running = |name: &str| {
            foreign.iter().any(|it| **it == *name) || peers.iter().any(|peer| peer.is_up && *peer.name == *name)
        };
        !foreign.is_empty()
            && !peers.iter().any(|peer| peer.is_up && peer.has_data)
            && self.membership.neighbours().keys().all(|name| is_running(name))
    }

    /// Keeps one connector task running for each neighbour.
    async fn connect_to_neighbours(self: Arc<Self>, credentials: Credentials) {
        let mut connectors: BTreeMap<Target, JoinHandle<()>> = BTreeMap::new();
        loop {
            connectors.retain(|_, connector| !connector.is_finished());
            let names = self.membership.neighbours().into_keys().map(Target::Name);
            for target in names.chain(self.membership.neighbours_by_id().into_keys().map(Target::Id)) {
                connectors.entry(target).or_insert_with_key(|target| {
                    tokio::spawn(Arc::clone(&self).keep_connected(target.clone(), credentials.clone()))
                });
            }
            // The timeout covers a connector that ended just as its node rejoined the cluster.
            let _ = timeout(self.peers.timeouts().silence(), self.membership.members_changed()).await;
        }
    }

    /// The name and address of a target, and whether it has a link. `None` if it is no longer a neighbour.
    fn resolve(&self, target: &Target) -> Option<(NodeRecord, bool)> {
        let mut connected = self.peers.list().into_iter().filter(|peer| peer.is_up);
        match target {
            Target::Name(name) => {
                let node = NodeRecord { name: name.clone(), address: self.membership.neighbours().remove(name)? };
                Some((node, connected.any(|peer| *peer.name == **name)))
            }
            Target::Id(id) => {
                let node = self.membership.neighbours_by_id().remove(id)?;
                // A further connection to the node's replacement would close the existing link.
                let is_connected = connected.any(|peer| peer.member == *id || peer.address == node.address);
                Some((node, is_connected))
            }
        }
    }

    /// Connects to a node whenever it has no link, for as long as it is a neighbour.
    async fn keep_connected(self: Arc<Self>, target: Target, credentials: Credentials) {
        let handshakes = Arc::new(Semaphore::new(1));
        let mut is_logged = false;
        // The node with the smaller name or ID connects first, which avoids most simultaneous connections.
        let is_second = match &target {
            Target::Name(name) => *self.peers.settings().name > **name,
            Target::Id(id) => self.peers.me() > *id,
        };
        if is_second && self.membership.is_expected() {
            tokio::time::sleep(CONNECT_INTERVAL * 4).await;
        }
        while let Some((NodeRecord { name, address }, is_connected)) = self.resolve(&target) {
            let mut is_foreign = false;
            // A provisional node also refuses a claim from before the end of a recovery.
            let was_recovering = self.membership.formation().is_recovering();
            if !is_connected {
                let connect = connect_retry::first_result(|| credentials.connect(&address));
                match timeout(self.peers.timeouts().scale(HANDSHAKE_TIMEOUT), connect).await {
                    Ok(Ok(socket)) => {
                        is_logged = false;
                        let peer = socket.peer_addr();
                        if let (Ok(peer), Ok(permit)) = (peer, Arc::clone(&handshakes).acquire_owned().await) {
                            let link = Arc::clone(&self).authenticate(
                                socket,
                                Role::Connector,
                                credentials.clone(),
                                peer,
                                permit,
                            );
                            is_foreign = tokio::select! {
                                result = tokio::spawn(link) => result.unwrap_or(false),
                                () = self.await_other_address(&target, peer) => false,
                            };
                        }
                    }
                    Ok(Err(error)) if !is_logged => {
                        is_logged = true;
                        tracing::info!(node = &*name, address = &*address, %error, "cannot connect to node; retrying");
                    }
                    _ => {}
                }
            }
            if let Target::Name(name) = &target {
                if is_foreign && !was_recovering {
                    self.membership.stop_awaiting_replacement(name);
                }
                match is_foreign {
                    true => _ = self.foreign_nodes.lock().insert(name.clone()),
                    false => _ = self.foreign_nodes.lock().remove(name),
                }
            }
            tokio::time::sleep(CONNECT_INTERVAL).await;
        }
        if let Target::Name(name) = &target {
            self.foreign_nodes.lock().remove(name);
        }
    }

    /// Returns when a target has no link, and its address no longer resolves to `peer`. An outdated DNS record can lead to another
    /// member, and that link does not end by itself.
    async fn await_other_address(&self, target: &Target, peer: SocketAddr) {
        loop {
            tokio::time::sleep(HANDSHAKE_TIMEOUT / 5).await;
            if let Some((node, false)) = self.resolve(target)
                && let Ok(mut addresses) = tokio::net::lookup_host(&*node.address).await
                && !addresses.any(|address| address.ip() == peer.ip())
            {
                return;
            }
        }
    }

    fn identity(&self, cluster: Id) -> Local {
        Local { node: self.peers.node_id(), cluster, name: self.peers.settings().name.clone() }
    }

    /// Authenticates the peer, and runs the link until one side closes it. Returns whether the cluster IDs or the secrets differ.
    async fn authenticate(
        self: Arc<Self>,
        socket: TcpStream,
        role: Role,
        credentials: Credentials,
        peer: SocketAddr,
        permit: OwnedSemaphorePermit,
    ) -> bool {
        // The handshake refuses another cluster before it is authenticated, so a node that looks for its former cluster names none.
        let is_looking = role == Role::Listener && self.membership.is_looking_for_former_cluster();
        // The members of a recovered cluster do the same, so that they can tell former members why they are refused.
        let (own, former_ids) = (self.membership.formation().cluster_id(), self.membership.former_cluster_ids());
        // So does a node that another cluster keeps calling, so that it can report the split.
        let expects_caller = !former_ids.is_empty() || self.foreign_callers.lock().expects_caller(self.peers.now());
        let accepts_any = is_looking || role == Role::Listener && expects_caller;
        let local = self.identity(if accepts_any { [0; 16] } else { own });
        match timeout(self.peers.timeouts().scale(HANDSHAKE_TIMEOUT), credentials.open(socket, role, local.clone()))
            .await
        {
            Ok(Ok((reader, writer, established))) if established.is_cli => {
                remote_commands::accept(peer, reader, writer, established);
            }
            Ok(Ok(_)) if self.membership.is_giving_way() => {}
            Ok(Ok((.., established))) if established.node == local.node => {
                self.membership.duplicate_found(established.name);
                tokio::time::sleep(HANDSHAKE_TIMEOUT / 5).await;
            }
            Ok(Ok((reader, writer, established))) if former_ids.contains(&established.cluster) => {
                tracing::warn!(
                    node = established.name,
                    "refused a node that belongs to the cluster from before the recovery"
                );
                self.foreign_callers.lock().record(&established.name, self.peers.now());
                self.refuse(reader, writer, established.node, NodeMessage::Forgotten).await;
            }
            Ok(Ok((mut reader, writer, established)))
                if accepts_any && ![own, [0; 16]].contains(&established.cluster) =>
            {
                let node = established.node;
                self.forget_if_unverified(MemberId::of(node));
                let former = FormerCluster::of_caller(&mut reader, established, &local).await;
                // An outdated node can have missed this node's removal, but it cannot be told from the only one with the data.
                if let Some(former) = former.as_ref().filter(|former| former.is_member && !is_looking) {
                    self.foreign_callers.lock().record(&former.node, self.peers.now());
                }
                if !former.is_some_and(|former| is_looking && self.membership.offer_former_cluster(former)) {
                    tracing::warn!(%peer, error = %HandshakeError::OtherCluster, "inter-node handshake failed");
                    // The handshake has not told the peer that the clusters differ.
                    self.refuse(reader, writer, node, NodeMessage::Nodes(Vec::new())).await;
                }
            }
            Ok(Ok((mut reader, writer, mut established))) => {
                drop(permit);
                if role == Role::Connector && self.is_unknown_new_node(&mut reader, &mut established).await {
                    tracing::warn!(%peer, node = established.name, "a new node with an unknown name has a member's address; ignoring it");
                    drop((reader, writer));
                    tokio::time::sleep(HANDSHAKE_TIMEOUT).await;
                    return false;
                }
                if !self.await_sole_process(&mut reader, role, &mut established).await {
                    return false;
                }
                if self.run_link(reader, writer, role, established).await {
                    tokio::time::sleep(HANDSHAKE_TIMEOUT / 5).await;
                    return true;
                }
            }
            Ok(Err(LinkError::Probe)) => {}
            Ok(Err(error)) => {
                tracing::warn!(%peer, %error, "inter-node handshake failed");
                if role == Role::Listener && matches!(error, LinkError::Refused(HandshakeError::OtherCluster)) {
                    self.foreign_callers.lock().handshake_refused(self.peers.now());
                }
                // An immediate retry would be refused again.
                tokio::time::sleep(HANDSHAKE_TIMEOUT / 5).await;
                return matches!(error, LinkError::Refused(HandshakeError::OtherCluster | HandshakeError::Refused));
            }
            Err(_) => tracing::warn!(%peer, "inter-node handshake timed out"),
        }
        false
    }

    /// Whether a node has no cluster yet, and a name that this member does not know. It would join the cluster that contacts it, but it can
    /// belong to another installation with the same secret. If it is meant to join this cluster, it connects by itself.
    async fn is_unknown_new_node(&self, reader: &mut Reader, peer: &mut Established) -> bool {
        // A node list can name a node without its host.
        let is_short_form = |short: &str, full: &str| full.split_once('@').is_some_and(|(prefix, _)| prefix == short);
        let is_same =
            |name: &str| name == peer.name || is_short_form(name, &peer.name) || is_short_form(&peer.name, name);
        let is_unknown = !self.membership.neighbours().keys().any(|name| is_same(name));
        if peer.cluster != [0; 16] || !is_unknown || self.membership.formation().is_forming() {
            return false;
        }
        // The handshake of a recovered cluster's member names no cluster either, but its announcement does.
        let node = peer.node;
        let standing = |message| match message {
            NodeMessage::Formation(bytes) => Announcement::decode(&bytes, node).ok().map(|sent| sent.standing),
            _ => None,
        };
        !matches!(peek(reader, peer, self.peers.me(), standing).await, Ok(Some(Standing::Member(_))))
    }

    /// Announces this cluster to a node of another one, which closes the link at the `last` message. Everything that it sends is discarded.
    async fn refuse(&self, mut reader: Reader, writer: Writer, node: Id, last: NodeMessage) {
        let link = Link::new(node, writer);
        for message in [self.membership.formation().announce(|state| state), last] {
            link.send(encode_user(message.encode(), Class::User));
        }
        // Closing the socket first could reset the connection before the peer has read the messages.
        let mut sink = tokio::io::sink();
        let closed = timeout(HANDSHAKE_TIMEOUT, tokio::io::copy(&mut reader, &mut sink));
        tokio::select! {
            _ = closed => {}
            _ = link.write() => {}
        }
    }

    /// Runs a link over any byte stream. The simulator uses it in place of a socket.
    pub async fn link_over(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
        role: Role,
        secret: Secret,
    ) {
        let (reader, writer) = tokio::io::split(stream);
        let (mut reader, mut writer): (Reader, Writer) = (Reader::new(reader, None), Box::new(writer));
        let local = self.identity(self.membership.formation().cluster_id());
        let result =
            timeout(HANDSHAKE_TIMEOUT, handshake(&mut reader, &mut writer, Side::Node(role), local, secret)).await;
        if let Ok(Ok(established)) = result {
            self.run_link(reader, writer, role, established).await;
        }
    }

    /// Returns whether the link has ended because the peer belongs to another cluster.
    async fn run_link(self: Arc<Self>, reader: Reader, writer: Writer, role: Role, established: Established) -> bool {
        let member = MemberId::of(established.node);
        let initiator = if role == Role::Connector { self.peers.node_id() } else { established.node };
        let link = Link::new(initiator, writer);
        if let Some(socket) = &reader.socket {
            link.set_tcp_socket(Arc::clone(socket));
        }
        let socket_guard = CloseOnDrop(Arc::clone(&link));
        let has_level = || self.peers.known_levels().iter().any(|(known, _)| *known == member.raw());
        if !has_level() {
            self.unverified_nodes.lock().insert(member);
        }
        if !self.link_up(&link, &established) {
            return false;
        }
        let mut writing = tokio::spawn(Arc::clone(&link).write());
        let receiver = SharedReceiver::new(Arc::clone(&self), Arc::clone(&link), established.clone(), reader);
        let (closed_by_peer, is_other_cluster) = receiver.end(tokio::select! {
            biased;
            () = self.groups.log_host().serve(&receiver) => false,
            // A running node sends its status every second.
            () = receiver.silence(self.peers.timeouts().silence()) => false,
            _ = &mut writing => !link.is_closed(),
        });
        link.close();
        writing.abort();
        drop(socket_guard);
        self.link_down(&link, &established, closed_by_peer);
        // A dismissal can make a node without data join the peer's cluster.
        let is_foreign = is_other_cluster && self.membership.is_in_same_cluster(member) != Some(true);
        if is_foreign {
            self.forget_if_unverified(member);
        } else if !has_level() && self.peers.link(member).is_none() {
            // It was a probe.
            self.unverified_nodes.lock().remove(&member);
        }
        is_foreign
    }

    /// Forgets a node of another cluster whose status preceded its cluster ID, possibly on an earlier link. A node that has met a peer would no
    /// longer count as provisional.
    fn forget_if_unverified(&self, member: MemberId) {
        if self.unverified_nodes.lock().remove(&member) {
            self.peers.forget_level(member);
            self.membership.restart_guard().forget_history(member);
        }
    }
}
