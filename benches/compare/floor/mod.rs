//! The floor: the least that a broker must do for the everyday workloads if a majority syncs before it confirms and delivers.
//!
//! Each node is one thread that works in *rounds*: it reads all ready sockets, syncs once, and writes each socket once. The first
//! node is always the leader. The floor has no elections, checksums, recovery, limits or statistics, and it does not log
//! acknowledgements. A node reads nothing while it syncs.

mod follower;
mod frames;
mod leader;
mod log;
mod queues;
mod sockets;

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::AsyncReadExt as _;
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{LocalSet, spawn_local, unconstrained};

use self::follower::Follower;
use self::leader::Leader;
pub(crate) use self::log::Log;
use self::sockets::Sockets;

/// The least room for one read. It equals the broker's largest inter-node fragment.
const READ_BYTES: usize = 256 << 10;
/// The pause between the leader's attempts to connect to a follower that is starting.
const CONNECT_INTERVAL: Duration = Duration::from_millis(10);

/// The leader or a follower. Inter-node connections have the lowest connection IDs.
trait Role {
    /// Consumes input. Returns how many more bytes the remaining input is known to need.
    fn input(&mut self, id: usize, input: &mut BytesMut, sockets: &mut Sockets) -> io::Result<usize>;

    fn closed(&mut self, id: usize, sockets: &mut Sockets);

    /// Syncs and writes. `context` is woken when a full socket has room.
    fn end_round(&mut self, sockets: &mut Sockets, context: &mut Context<'_>) -> io::Result<()>;
}

struct Node {
    role: Box<dyn Role>,
    sockets: Sockets,
    /// Wakes the task that ends the round. It runs after the readers that one poll of the sockets has woken.
    round: Waker,
}

fn add_connection(node: &Rc<RefCell<Node>>, socket: TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let (reader, writer) = socket.into_split();
    let (id, node) = (node.borrow_mut().sockets.add(writer), Rc::clone(node));
    spawn_local(async move {
        if let Err(error) = read(&node, id, reader).await {
            eprintln!("{error}");
        }
        let Node { role, sockets, round } = &mut *node.borrow_mut();
        role.closed(id, sockets);
        sockets.close(id);
        round.wake_by_ref();
    });
    Ok(())
}

async fn read(node: &RefCell<Node>, id: usize, mut socket: OwnedReadHalf) -> io::Result<()> {
    let mut input = BytesMut::with_capacity(READ_BYTES);
    while socket.read_buf(&mut input).await? > 0 {
        let Node { role, sockets, round } = &mut *node.borrow_mut();
        let missing = role.input(id, &mut input, sockets)?;
        input.reserve(if missing > 0 { missing } else { READ_BYTES });
        round.wake_by_ref();
    }
    Ok(())
}

/// Runs the node at `index` of the inter-node ports `nodes`, until the process is killed.
pub(crate) fn serve(port: u16, directory: &Path, nodes: &[u16], index: usize) -> io::Result<()> {
    let (log, followers) = (Log::create(&directory.join("log"))?, nodes.get(1..).unwrap_or_default());
    let role: Box<dyn Role> =
        if index == 0 { Box::new(Leader::new(log, followers.len())) } else { Box::new(Follower::new(log)) };
    let node = Rc::new(RefCell::new(Node { role, sockets: Sockets::default(), round: Waker::noop().clone() }));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    LocalSet::new().block_on(&runtime, async {
        if index > 0 {
            add_connection(&node, TcpListener::bind(("127.0.0.1", nodes[index])).await?.accept().await?.0)?;
        }
        for follower in followers.iter().filter(|_| index == 0) {
            loop {
                match TcpStream::connect(("127.0.0.1", *follower)).await {
                    Ok(socket) => break add_connection(&node, socket)?,
                    Err(_) => std::thread::sleep(CONNECT_INTERVAL),
                }
            }
        }
        let (listener, shared) = (TcpListener::bind(("127.0.0.1", port)).await?, Rc::clone(&node));
        let rounds = spawn_local(unconstrained(poll_fn(move |context| {
            let Node { role, sockets, round } = &mut *shared.borrow_mut();
            round.clone_from(context.waker());
            role.end_round(sockets, context).map_or_else(Poll::Ready, |()| Poll::Pending)
        })));
        let accepting = spawn_local(async move {
            loop {
                add_connection(&node, listener.accept().await?.0)?;
            }
        });
        tokio::select! {
            error = rounds => Err(error?),
            result = accepting => result?,
        }
    })
}
