//! How many connections and channels a virtual host and a user may have: limits that hold for the cluster as a whole.
//!
//! Each node knows the connections that its own clients have. A client that falls under a limit is first counted on its node, then the other
//! nodes are asked what they have, and only then the client is let in. So of two that come at the same time on different nodes at least one
//! finds the other. Which of them was first is said by *tickets*, as in the algorithm of Ricart and Agrawala (1981): a node that is
//! asked gives out only later tickets from then on, and answers without those that are later than the asker's. So exactly as many are let in as may be.
//!
//! Who falls under no limit is never asked about. A node that does not answer in time counts as gone, and its clients with it. One of an earlier
//! release does not know the question: its clients count for nobody but itself until it is upgraded.

use std::sync::Arc;
use std::time::Duration;

use amqp::{Exception, MethodId, ReplyCode};
use bytes::Bytes;
use inboxes::{ConnectionHandle, ConnectionInfo, Connections, Event, OpenConnections};
use metadata::{Applied, Directory};
use parking_lot::Mutex;
use queue::Token;
use replication::{PeerRequest, Peers};
use serde_json::{Value, json};
use topology::ConnectionId;

use crate::settings::Settings;

/// How long another node may take to say what it has. A client that waits for `connection.open-ok` gives up after several seconds.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// Who came first, on whatever node: earlier tickets are smaller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket {
    /// A logical clock (Lamport's).
    time: u64,
    member: u64,
}

impl Ticket {
    /// Later than all: who has it counts everybody.
    const LAST: Self = Self { time: u64::MAX, member: u64::MAX };
}

/// What wants to be let in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Connection,
    Channel,
}

/// A connection or channel that is counted here, while the other nodes are asked.
#[derive(Clone, Copy, Debug)]
struct Claim {
    ticket: Ticket,
    connection: ConnectionId,
    kind: Kind,
}

/// The claims of this node.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    time: u64,
    open: Vec<Claim>,
}

impl Claims {
    fn add(&mut self, member: u64, connection: ConnectionId, kind: Kind) -> Ticket {
        self.time += 1;
        let ticket = Ticket { time: self.time, member };
        self.open.push(Claim { ticket, connection, kind });
        ticket
    }

    /// The claims that did not precede this ticket.
    fn later_than(&self, ticket: Ticket) -> impl Iterator<Item = &Claim> {
        self.open.iter().filter(move |claim| claim.ticket >= ticket)
    }
}

/// What counts against the limits of a user and a virtual host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Usage {
    connections_of_vhost: u64,
    connections_of_user: u64,
    channels_of_user: u64,
}

impl Usage {
    fn plus(self, other: Self) -> Self {
        Self {
            connections_of_vhost: self.connections_of_vhost.saturating_add(other.connections_of_vhost),
            connections_of_user: self.connections_of_user.saturating_add(other.connections_of_user),
            channels_of_user: self.channels_of_user.saturating_add(other.channels_of_user),
        }
    }
}

/// A question to the other nodes: whether there is still room for something that is counted here.
#[derive(Debug)]
pub struct Question {
    ticket: Ticket,
    kind: Kind,
    vhost: Box<str>,
    user: Box<str>,
}

/// Lets connections and channels in, as far as limits allow.
#[derive(Debug)]
pub struct Quotas {
    settings: Arc<Settings>,
    directory: Arc<Directory>,
    peers: Arc<Peers>,
    connections: Arc<Connections>,
    /// Locked with the connections, behind them.
    claims: Mutex<Claims>,
}

impl Quotas {
    pub(crate) fn new(
        settings: Arc<Settings>,
        directory: Arc<Directory>,
        peers: Arc<Peers>,
        connections: Arc<Connections>,
    ) -> Self {
        Self { settings, directory, peers, connections, claims: Mutex::default() }
    }

    /// Opens a connection, as far as limits allow. With a question the other nodes are to be asked before the client is told
    /// ([`Quotas::ask_for_room`]).
    ///
    /// # Errors
    /// 530 when the limit of the node, of the virtual host or of the user is reached.
    pub fn admit_connection(
        &self,
        handle: &Arc<ConnectionHandle>,
        info: ConnectionInfo,
    ) -> Result<Option<Question>, Exception> {
        let (vhost, user) = (info.vhost.clone(), info.user.clone());
        // Under the lock, so that two who come at the same time are counted one after the other.
        let mut connections = self.connections.open();
        if let Some(limit) =
            self.settings.limits.connections.filter(|&limit| connections.of_node().connections >= limit)
        {
            let text = format!("connection refused: node connection limit ({limit}) is reached");
            return Err(Exception::new(ReplyCode::NotAllowed, text, MethodId::CONNECTION_OPEN));
        }
        let is_limited = self.is_limited(Kind::Connection, &vhost, &user);
        if is_limited {
            let usage = self.usage(&connections, &vhost, &user, Ticket::LAST);
            self.check_usage(Kind::Connection, &vhost, &user, usage)?;
        }
        connections.add(handle, info);
        Ok(self.question(is_limited, Kind::Connection, handle.id, vhost, user))
    }

    /// Opens a channel, as far as limits allow, and counts it. With a question the other nodes are to be asked before the client is told.
    ///
    /// # Errors
    /// 530 when the limit of the user or of the node is reached.
    pub fn admit_channel(&self, handle: &ConnectionHandle) -> Result<Option<Question>, Exception> {
        let (vhost, user) = handle.info.get().map(|info| (&*info.vhost, &*info.user)).unwrap_or_default();
        let (of_node, is_limited) = (self.settings.limits.channels, self.is_limited(Kind::Channel, vhost, user));
        let mut connections = self.connections.open();
        if let Some(limit) = of_node.filter(|&limit| connections.of_node().channels >= limit) {
            let node = &self.settings.node_name;
            let text = format!(
                "number of channels opened on node '{node}' has reached the maximum allowed limit of ({limit})"
            );
            return Err(Exception::new(ReplyCode::NotAllowed, text, MethodId::NONE));
        }
        if is_limited {
            let usage = self.usage(&connections, vhost, user, Ticket::LAST);
            self.check_usage(Kind::Channel, vhost, user, usage)?;
        }
        connections.add_channel(handle);
        Ok(self.question(is_limited, Kind::Channel, handle.id, vhost.into(), user.into()))
    }

    /// Asks the other nodes whether there is room for what this one has counted. The connection hears of it as of a change of the metadata.
    pub fn ask_for_room(self: &Arc<Self>, question: Question, handle: &Arc<ConnectionHandle>, token: Token) {
        let (quotas, handle) = (Arc::clone(self), Arc::clone(handle));
        tokio::spawn(async move {
            let of_others = quotas.usage_of_others(&question).await;
            let Question { ticket, kind, vhost, user } = question;
            let result = {
                let mut connections = quotas.connections.open();
                let usage = quotas.usage(&connections, &vhost, &user, ticket).plus(of_others);
                let result = quotas.check_usage(kind, &vhost, &user, usage);
                if result.is_err() {
                    // It is on its way out, and takes nobody's place until it is gone.
                    connections.refuse(&handle);
                }
                quotas.claims.lock().open.retain(|claim| claim.ticket != ticket);
                result
            };
            handle.mailbox.send(Event::Metadata { token, result: result.map(|()| Applied::Unchanged) });
        });
    }

    /// What another node wants to know of this one.
    pub fn answer_about_usage(&self, question: &Value) -> Value {
        let number = |name: &str| question[name].as_u64().unwrap_or(u64::MAX);
        let ticket = Ticket { time: number("time"), member: number("member") };
        let text = |name: &str| question[name].as_str().unwrap_or_default();
        let connections = self.connections.open();
        if ticket.time != u64::MAX {
            // Who comes here from now on is later.
            let mut claims = self.claims.lock();
            claims.time = claims.time.max(ticket.time);
        }
        let usage = self.usage(&connections, text("vhost"), text("user"), ticket);
        json!([usage.connections_of_vhost, usage.connections_of_user, usage.channels_of_user])
    }

    async fn usage_of_others(&self, question: &Question) -> Usage {
        let peers = &self.peers;
        let Question { ticket, vhost, user, .. } = question;
        let Ticket { time, member } = *ticket;
        let asked: Bytes =
            json!({"about": "usage", "vhost": vhost, "user": user, "time": time, "member": member}).to_string().into();
        let mut usage = Usage::default();
        for answer in peers.request_all(PeerRequest::Admin(asked), PEER_TIMEOUT).await {
            let counts = serde_json::from_slice::<[u64; 3]>(&answer);
            let [connections_of_vhost, connections_of_user, channels_of_user] = counts.unwrap_or_default();
            usage = usage.plus(Usage { connections_of_vhost, connections_of_user, channels_of_user });
        }
        usage
    }

    /// The question to the other nodes, if there are any and somebody's limit is at stake. Comes under the lock of the connections.
    fn question(
        &self,
        is_limited: bool,
        kind: Kind,
        connection: ConnectionId,
        vhost: Box<str>,
        user: Box<str>,
    ) -> Option<Question> {
        if !is_limited {
            return None;
        }
        let peers = &self.peers;
        let ticket = self.claims.lock().add(peers.me().raw(), connection, kind);
        Some(Question { ticket, kind, vhost, user })
    }

    fn is_limited(&self, kind: Kind, vhost: &str, user: &str) -> bool {
        let of_user = self.directory.user_limits(user);
        match kind {
            Kind::Connection => of_user.max_connections.is_some() || self.max_connections_of(vhost).is_some(),
            Kind::Channel => of_user.max_channels.is_some(),
        }
    }

    fn max_connections_of(&self, vhost: &str) -> Option<u64> {
        self.directory.vhost(vhost).and_then(|vhost| vhost.limits().max_connections)
    }

    /// What this node has of a virtual host and a user, without what is later than the ticket.
    fn usage(&self, connections: &OpenConnections, vhost: &str, user: &str, ticket: Ticket) -> Usage {
        let of_user = connections.of_user(user);
        let mut usage = Usage {
            connections_of_vhost: connections.of_vhost(vhost).connections,
            connections_of_user: of_user.connections,
            channels_of_user: of_user.channels,
        };
        for claim in self.claims.lock().later_than(ticket) {
            let Some(info) = connections.counted(claim.connection) else { continue };
            let (in_vhost, by_user) = (u64::from(*info.vhost == *vhost), u64::from(*info.user == *user));
            match claim.kind {
                Kind::Connection => {
                    usage.connections_of_vhost -= in_vhost;
                    usage.connections_of_user -= by_user;
                }
                // The channel can have closed already.
                Kind::Channel => usage.channels_of_user = usage.channels_of_user.saturating_sub(by_user),
            }
        }
        usage
    }

    /// Whether there is room for one more beside what is there.
    fn check_usage(&self, kind: Kind, vhost: &str, user: &str, usage: Usage) -> Result<(), Exception> {
        let of_user = self.directory.user_limits(user);
        let (method, text) = match kind {
            Kind::Connection => {
                let method = MethodId::CONNECTION_OPEN;
                let reached = |limit: Option<u64>, used| limit.filter(|&limit| used >= limit);
                if let Some(limit) = reached(self.max_connections_of(vhost), usage.connections_of_vhost) {
                    let text = format!(
                        "access to vhost '{vhost}' refused for user '{user}': connection limit ({limit}) is reached"
                    );
                    (method, text)
                } else if let Some(limit) = reached(of_user.max_connections, usage.connections_of_user) {
                    let text =
                        format!("connection refused for user '{user}': user connection limit ({limit}) is reached");
                    (method, text)
                } else {
                    return Ok(());
                }
            }
            Kind::Channel => match of_user.max_channels.filter(|&limit| usage.channels_of_user >= limit) {
                None => return Ok(()),
                Some(limit) => {
                    let text = format!(
                        "number of channels opened for user '{user}' has reached the maximum allowed user limit of ({limit})"
                    );
                    (MethodId::NONE, text)
                }
            },
        };
        Err(Exception::new(ReplyCode::NotAllowed, text, method))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two clients come at the same time on two nodes. Whatever the order in which the nodes hear of each other, one of them is counted by the other,
    /// and never both.
    #[test]
    fn of_two_that_come_at_once_one_is_first() {
        let connection = ConnectionId(1);
        let asked = |node: &mut Claims, by: Ticket| {
            node.time = node.time.max(by.time);
            1 - node.later_than(by).count()
        };
        // Both have their tickets before either is asked.
        let (mut one, mut two) = (Claims::default(), Claims::default());
        let first = one.add(1, connection, Kind::Connection);
        let second = two.add(2, connection, Kind::Connection);
        assert_eq!((asked(&mut two, first), asked(&mut one, second)), (0, 1));
        // One is asked before its client comes, and its clock is behind.
        let (mut one, mut two) = (Claims { time: 40, open: Vec::new() }, Claims::default());
        let first = one.add(9, connection, Kind::Connection);
        two.time = two.time.max(first.time);
        let second = two.add(2, connection, Kind::Connection);
        assert!(second > first);
        assert_eq!(asked(&mut one, second), 1);
    }
}
