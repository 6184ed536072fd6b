//! A session on a simulated node, with the steps of a turn that all clients share.
//!
//! Every method except [`Connection::process`] must run inside [`Process::within`], which provides the node's simulated time.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use inboxes::Event;
use session::{Error, Refusal, Session};

use crate::world::{Process, World};

/// The default user, whose password equals the name.
pub(super) const USER: &str = "guest";
pub(super) const VHOST: &str = "/";
/// The default user can connect only from the loopback address.
const PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);
/// The encoded properties of a message that has none.
pub(super) const NO_PROPERTIES: &[u8] = &[0, 0];

pub(super) struct Connection {
    pub(super) host: usize,
    pub(super) session: Session,
}

impl Connection {
    /// A connection that has yet to authenticate. The node closes it during a graceful shutdown.
    pub(super) fn unauthenticated(host: usize, process: &Process) -> Self {
        Self { host, session: Session::new(&process.node, PEER, None, now()) }
    }

    /// An open connection like that of an HTTP request. It keeps working during a graceful shutdown.
    pub(super) fn unlisted(host: usize, process: &Process) -> Self {
        let user = process.node.access().user(USER).cloned().expect("a ready node has the default user");
        let vhost = process.node.vhost(VHOST).expect("a ready node has the default virtual host");
        Self { host, session: Session::unlisted(&process.node, Some(user), vhost, PEER, now()) }
    }

    pub(super) fn id(&self) -> u64 {
        self.session.handle().id.0
    }

    /// The connection's node, unless it has exited since the connection was opened.
    pub(super) fn process<'a>(&self, world: &'a World) -> Option<&'a Process> {
        world.process(self.host).filter(|process| Arc::ptr_eq(&process.node, self.session.node()))
    }

    pub(super) fn begin_turn(&mut self) {
        self.session.set_now(now());
    }

    /// Empties the mailbox. Also returns whether the process was paused while the events waited.
    pub(super) fn take_events(&mut self) -> (Vec<Event>, bool) {
        let mut events = Vec::new();
        self.session.handle().mailbox.take(&mut events);
        let was_paused = !events.is_empty() && self.session.was_paused();
        (events, was_paused)
    }

    /// Completes a request. Returns `None` if the caller must repeat it when the session wants input again.
    pub(super) fn complete<T>(&mut self, result: session::Result<T>) -> Option<Result<T, Refusal>> {
        let result = match result {
            Ok(value) => Ok(value),
            Err(Error::Refused(refusal)) => Err(refusal),
            Err(Error::Retry(retry)) => {
                self.session.wait(retry);
                return None;
            }
        };
        self.session.end_request();
        Some(result)
    }
}

/// The simulated time of the current node's runtime.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}
