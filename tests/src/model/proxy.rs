//! TCP proxies between the nodes of a cluster, which can partition the network on the loopback interface.
//!
//! Each node advertises its proxy's address to its peers. A partition holds bytes back instead of dropping them, which
//! is how TCP behaves when packets are lost: the bytes arrive after the partition ends, unless a side has given up.

use crate::cluster::{NAMES, free_port};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::thread;

/// The size of one read.
const READ_BYTES: usize = 64 * 1024;

/// A direction between two nodes: the sender and the receiver.
pub(super) type Direction = (usize, usize);

#[derive(Default)]
struct Shared {
    /// The directions in which no bytes pass.
    blocked: Mutex<Vec<Direction>>,
    changed: Condvar,
    /// The address at which each node listens for its peers.
    targets: [OnceLock<SocketAddr>; NAMES.len()],
    stopped: OnceLock<()>,
}

/// One proxy for each node.
pub struct Proxies {
    shared: Arc<Shared>,
    addresses: Vec<SocketAddr>,
}

impl Proxies {
    pub(super) fn start() -> Proxies {
        let (shared, mut addresses) = (Arc::new(Shared::default()), Vec::new());
        for node in 0..NAMES.len() {
            let (listener, shared) = (free_port(), Arc::clone(&shared));
            addresses.push(listener.local_addr().expect("the listener is bound"));
            thread::spawn(move || accept(&listener, node, &shared));
        }
        Proxies { shared, addresses }
    }

    /// The value of `--peers` that routes all links through the proxies.
    pub(super) fn peers(&self) -> String {
        let peers = NAMES.iter().zip(&self.addresses).map(|(name, address)| format!("{name}={address}"));
        peers.collect::<Vec<_>>().join(",")
    }

    /// Sets the address at which a node listens for its peers.
    pub(super) fn set_target(&self, node: usize, address: SocketAddr) {
        self.shared.targets[node].set(address).expect("a node has one address");
    }

    /// Blocks exactly these directions.
    pub(super) fn block(&self, directions: Vec<Direction>) {
        *self.shared.blocked.lock().expect("no thread panics with the lock") = directions;
        self.shared.changed.notify_all();
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        let _ = self.shared.stopped.set(());
        self.block(Vec::new());
        // A connection wakes the thread that waits in `accept`.
        self.addresses.iter().for_each(|address| drop(TcpStream::connect(address)));
    }
}

fn accept(listener: &TcpListener, node: usize, shared: &Arc<Shared>) {
    for client in listener.incoming().take_while(|_| shared.stopped.get().is_none()).flatten() {
        let shared = Arc::clone(shared);
        // An error means that a node is down or has closed the link, which is what the other side then sees.
        thread::spawn(move || drop(relay(client, node, &shared)));
    }
}

fn relay(mut client: TcpStream, to: usize, shared: &Shared) -> io::Result<()> {
    // The first message of a link has a 16-bit length and a type, and ends with the name of the connecting node.
    let mut hello = vec![0; 3];
    client.read_exact(&mut hello)?;
    hello.resize(3 + usize::from(u16::from_le_bytes([hello[0], hello[1]])), 0);
    client.read_exact(&mut hello[3..])?;
    let from = NAMES.iter().position(|name| hello.ends_with(name.as_bytes())).expect("a hello ends with a node name");
    shared.await_open((from, to));
    let mut server = TcpStream::connect(shared.targets[to].get().ok_or(io::ErrorKind::NotConnected)?)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    server.write_all(&hello)?;
    thread::scope(|scope| {
        scope.spawn(|| shared.copy(&server, &client, (to, from)));
        shared.copy(&client, &server, (from, to));
    });
    Ok(())
}

impl Shared {
    fn await_open(&self, direction: Direction) {
        let blocked = self.blocked.lock().expect("no thread panics with the lock");
        drop(self.changed.wait_while(blocked, |blocked| blocked.contains(&direction)));
    }

    /// Copies bytes until either socket ends. A partition also delays the end of the connection.
    fn copy(&self, mut source: &TcpStream, mut destination: &TcpStream, direction: Direction) {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let read = source.read(&mut buffer).unwrap_or(0);
            self.await_open(direction);
            if read == 0 || destination.write_all(&buffer[..read]).is_err() {
                let _ = destination.shutdown(Shutdown::Both);
                return;
            }
        }
    }
}
