//! TCP proxies between the nodes of a cluster, which can partition the network on the loopback interface.
//!
//! Each node advertises its proxy's address to its peers. A partition holds bytes back instead of dropping them, which
//! is how TCP behaves when packets are lost: the bytes arrive after the partition ends, unless a side has given up.

use super::member::NAMES;
use crate::cluster::free_port;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, Weak};
use std::thread;
use std::time::Duration;

/// The size of one read.
const READ_BYTES: usize = 64 * 1024;

/// How long the far end of a connection that is reset at one end stays open. It exceeds the delivery lease.
const RESET_DELAY: Duration = Duration::from_millis(500);

/// A direction between two nodes: the sender and the receiver.
pub type Direction = (usize, usize);

#[derive(Default)]
struct Shared {
    /// The directions in which no bytes pass.
    blocked: Mutex<Vec<Direction>>,
    changed: Condvar,
    /// The address at which each node listens for its peers.
    targets: Vec<SocketAddr>,
    names: &'static [&'static str],
    /// Each socket that was opened, with the direction of the bytes that the proxy reads from it.
    sockets: Mutex<Vec<(Direction, Weak<TcpStream>)>>,
    /// The bandwidth of each direction, if it is limited.
    bytes_per_second: OnceLock<u32>,
    /// The directions whose bytes are delayed, each with its minimum delay.
    delays: Mutex<Vec<(Direction, Duration)>>,
    /// The bytes that the nodes have sent, in all directions.
    sent_bytes: AtomicUsize,
    stopped: OnceLock<()>,
}

/// One proxy for each node.
pub struct Proxies {
    shared: Arc<Shared>,
    addresses: Vec<SocketAddr>,
}

impl Proxies {
    /// No proxies: the nodes, which listen at `addresses`, reach each other directly.
    pub(super) fn direct(addresses: Vec<SocketAddr>) -> Proxies {
        Proxies { shared: Arc::new(Shared { names: &NAMES, ..Shared::default() }), addresses }
    }

    /// Starts a proxy for each of the nodes that listen at `targets`.
    pub(super) fn start(targets: Vec<SocketAddr>) -> Proxies {
        Proxies::start_named(&NAMES, targets)
    }

    /// Starts the proxies of nodes with these names.
    pub(crate) fn start_named(names: &'static [&'static str], targets: Vec<SocketAddr>) -> Proxies {
        let (shared, mut addresses) = (Arc::new(Shared { targets, names, ..Shared::default() }), Vec::new());
        for node in 0..shared.targets.len() {
            let (listener, shared) = (free_port(), Arc::clone(&shared));
            addresses.push(listener.local_addr().expect("the listener is bound"));
            thread::spawn(move || accept(&listener, node, &shared));
        }
        Proxies { shared, addresses }
    }

    /// The value of `--peers` that routes all links through the proxies.
    pub(crate) fn peers(&self) -> String {
        let peers = self.shared.names.iter().zip(&self.addresses).map(|(name, address)| format!("{name}={address}"));
        peers.collect::<Vec<_>>().join(",")
    }

    /// Blocks these directions until as many calls of [`Proxies::unblock`] have named them.
    pub fn block(&self, directions: &[Direction]) {
        lock(&self.shared.blocked).extend(directions);
    }

    /// Lets the bytes of these directions pass again.
    pub fn unblock(&self, directions: &[Direction]) {
        let mut blocked = lock(&self.shared.blocked);
        for direction in directions {
            let position = blocked.iter().position(|other| other == direction).expect("the direction is blocked");
            blocked.swap_remove(position);
        }
        self.shared.changed.notify_all();
    }

    /// Limits the bandwidth of each direction from now on.
    pub fn limit_bandwidth(&self, bytes_per_second: u32) {
        self.shared.bytes_per_second.set(bytes_per_second).expect("the bandwidth is limited once");
    }

    /// Delays the bytes of one direction from now on, by `delay` at least. Bytes that arrive during a delay wait up to twice as long.
    pub fn delay(&self, direction: Direction, delay: Duration) {
        lock(&self.shared.delays).push((direction, delay));
    }

    /// The bytes that the nodes have sent to each other so far.
    pub fn sent_bytes(&self) -> usize {
        self.shared.sent_bytes.load(Ordering::Relaxed)
    }

    /// Closes the connection between two nodes at both ends, and blocks both directions.
    pub fn sever(&self, node: usize, peer: usize) {
        let directions = [(node, peer), (peer, node)];
        self.block(&directions);
        let sockets = lock(&self.shared.sockets).clone();
        let of_link = sockets.iter().filter(|(direction, _)| directions.contains(direction));
        for socket in of_link.filter_map(|(_, socket)| socket.upgrade()) {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Closes the connection between two nodes. With `one_end`, `peer` notices that only later.
    pub(super) fn reset(&self, node: usize, peer: usize, one_end: bool) {
        let delayed = Vec::from_iter(one_end.then_some((node, peer)));
        self.block(&delayed);
        let sockets = lock(&self.shared.sockets).clone();
        let of_node = sockets.iter().filter(|(direction, _)| *direction == (node, peer));
        for socket in of_node.filter_map(|(_, socket)| socket.upgrade()) {
            let _ = socket.shutdown(Shutdown::Both);
        }
        thread::sleep(RESET_DELAY);
        self.unblock(&delayed);
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        let _ = self.shared.stopped.set(());
        lock(&self.shared.blocked).clear();
        self.shared.changed.notify_all();
        // A connection wakes the thread that waits in `accept`.
        self.addresses.iter().take(self.shared.targets.len()).for_each(|address| drop(TcpStream::connect(address)));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics with the lock")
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
    // `warrenmq recover` is not a node, and connects under another name.
    let from = shared.names.iter().position(|name| hello.ends_with(name.as_bytes())).unwrap_or(to);
    shared.await_open((from, to));
    let mut server = TcpStream::connect(shared.targets[to])?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    server.write_all(&hello)?;
    let (client, server) = (Arc::new(client), Arc::new(server));
    lock(&shared.sockets).extend([((from, to), Arc::downgrade(&client)), ((to, from), Arc::downgrade(&server))]);
    thread::scope(|scope| {
        scope.spawn(|| shared.copy(&server, &client, (to, from)));
        shared.copy(&client, &server, (from, to));
    });
    Ok(())
}

impl Shared {
    fn await_open(&self, direction: Direction) {
        drop(self.changed.wait_while(lock(&self.blocked), |blocked| blocked.contains(&direction)));
    }

    /// Copies bytes until either socket ends. A partition also delays the end of the connection.
    fn copy(&self, mut source: &TcpStream, mut destination: &TcpStream, direction: Direction) {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let read = source.read(&mut buffer).unwrap_or(0);
            self.sent_bytes.fetch_add(read, Ordering::Relaxed);
            let delayed = lock(&self.delays).iter().copied().find(|(delayed, _)| *delayed == direction);
            if let Some((_, delay)) = delayed {
                thread::sleep(delay);
            }
            self.await_open(direction);
            if read == 0 || destination.write_all(&buffer[..read]).is_err() {
                let _ = destination.shutdown(Shutdown::Both);
                return;
            }
            if let Some(&rate) = self.bytes_per_second.get() {
                thread::sleep(Duration::from_secs(read as u64) / rate);
            }
        }
    }
}
