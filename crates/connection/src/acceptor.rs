//! Where connections begin: on one thread, whatever the number of the broker's worker threads.
//!
//! Many clients connect, say little and go. What they cost is system calls, and wake-ups of threads on top: a worker that finds two of them
//! with something to say wakes another one, which takes longer than to answer both. On a thread of their own nobody is woken. A connection that turns out to
//! have more to say goes on with the workers, which share the load.

use std::net::SocketAddr;
use std::sync::Arc;

use node::Node;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_rustls::rustls::ServerConfig;

use crate::socket::{Pipe, Socket, TlsSocket};
use crate::task::{self, Visit};

/// So many clients are let in at the door at a time. When thousands come back after a restart, the others go to the workers at once, so that all cores have part in it.
const PLACES: usize = 64;

/// The thread on which connections begin: that of the runtime on which [`Acceptor::accept`] is called.
#[derive(Debug)]
pub struct Acceptor {
    node: Arc<Node>,
    workers: Handle,
    /// For clients that have not opened their connection yet.
    places: Semaphore,
}

impl Acceptor {
    /// Connections that stay go on with `workers`.
    #[must_use]
    pub fn new(node: Arc<Node>, workers: Handle) -> Self {
        Self { node, workers, places: Semaphore::new(PLACES) }
    }

    /// Serves a client from now on. The socket does not delay small writes (`TCP_NODELAY`): its listener had that set.
    pub fn accept(self: &Arc<Self>, stream: TcpStream, peer: SocketAddr) {
        let acceptor = Arc::clone(self);
        tokio::spawn(async move { acceptor.serve(stream, peer).await });
    }

    /// Serves a client with TLS. Its handshake takes a worker a millisecond, which is too long for this thread. It has the time of a handshake for it
    /// ([`handshake_timeout`](node::Settings::handshake_timeout)), and counts as a connection from now on.
    pub fn accept_with_tls(&self, stream: TcpStream, peer: SocketAddr, config: Arc<ServerConfig>) {
        match TlsSocket::new(stream, peer, config) {
            Ok(tls) => {
                let task = task::begin(&self.node, Socket::Tls(Box::new(tls)), peer);
                self.workers.spawn(task::stay(task));
            }
            Err(error) => tracing::error!(%peer, "cannot set up TLS for a client connection: {error}"),
        }
    }

    /// Serves a client whose bytes come through a pipe.
    pub fn accept_piped(&self, pipe: Pipe, peer: SocketAddr) {
        let task = task::begin(&self.node, Socket::Pipe(Box::new(pipe)), peer);
        self.workers.spawn(task::stay(task));
    }

    async fn serve(&self, stream: TcpStream, peer: SocketAddr) {
        let task = task::begin(&self.node, Socket::Plain(stream), peer);
        if let Ok(place) = self.places.try_acquire()
            && task::visit(&task, place).await == Visit::Over
        {
            return;
        }
        self.workers.spawn(task::stay(task));
    }
}
