//! A TCP proxy on loopback that delays both directions. Unlike netem, it needs no kernel module and no privileges.
//!
//! It acknowledges segments at once, so TCP's own window does not limit the throughput.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

const READ_BYTES: usize = 256 << 10;
/// The most reads that wait in one direction. Small appends must not fill the queue within the longest delay.
const MAX_DELAYED_READS: usize = 4096;
/// The exchanges that [`measure_round_trip_us`] times.
const PINGS: usize = 100;

/// Stops accepting connections when it is dropped. An open connection ends when either side closes it.
pub(crate) struct Proxy {
    pub(crate) port: u16,
    is_stopped: Arc<AtomicBool>,
}

impl Proxy {
    /// Forwards connections to the port `to`, and adds half of `round_trip` in each direction.
    pub(crate) fn start(to: u16, round_trip: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let proxy = Self { port: listener.local_addr()?.port(), is_stopped: Arc::default() };
        let is_stopped = Arc::clone(&proxy.is_stopped);
        thread::spawn(move || {
            for client in listener.incoming().take_while(|_| !is_stopped.load(Relaxed)).flatten() {
                // A node that has not started refuses the connection, and its peer retries.
                let _ = TcpStream::connect(("127.0.0.1", to)).and_then(|server| {
                    forward(client.try_clone()?, server.try_clone()?, round_trip / 2)?;
                    forward(server, client, round_trip / 2)
                });
            }
        });
        Ok(proxy)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.is_stopped.store(true, Relaxed);
        // Wakes the accepting thread.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, delayed) = mpsc::sync_channel(MAX_DELAYED_READS);
    thread::spawn(move || {
        let mut buffer = vec![0; READ_BYTES];
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + delay, buffer[..count].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let _ = delayed.iter().try_for_each(|(due, bytes): (Instant, Vec<u8>)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        });
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

/// Times one-byte exchanges through a proxy. They take longer than `round_trip`, because its threads wake late.
pub(crate) fn measure_round_trip_us(round_trip: Duration) -> io::Result<Vec<f64>> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.local_addr()?.port(), round_trip)?;
    let (mut client, (mut server, _)) = (TcpStream::connect(("127.0.0.1", proxy.port))?, listener.accept()?);
    let ping = |_| {
        let began = Instant::now();
        client.write_all(&[0])?;
        server.read_exact(&mut [0])?;
        server.write_all(&[0])?;
        client.read_exact(&mut [0])?;
        Ok(began.elapsed().as_secs_f64() * 1e6)
    };
    (0..PINGS).map(ping).collect()
}
