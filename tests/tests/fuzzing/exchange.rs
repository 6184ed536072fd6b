//! Sends a prepared conversation to a listener and collects the response.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

/// A node may wait for more after a corrupted frame. After this much silence the client disconnects, which is a valid input too.
const SILENCE: Duration = Duration::from_secs(1);
/// The client disconnects after this much: a consumer of a message loop would never reach the end.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

pub(crate) fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

/// Returns the response up to one of the markers of its end.
pub(crate) fn exchange(address: SocketAddr, request: &[u8], ends: &[&[u8]]) -> Vec<u8> {
    // The round reports why a node has stopped.
    let Ok(socket) = TcpStream::connect(address) else { return Vec::new() };
    socket.set_read_timeout(Some(SILENCE)).expect("a socket");
    std::thread::scope(|scope| {
        // The node may close the connection before it has read everything.
        scope.spawn(|| _ = (&socket).write_all(request));
        let (mut response, mut buffer) = (Vec::new(), vec![0; 64 * 1024]);
        while let Ok(bytes @ 1..) = (&socket).read(&mut buffer) {
            response.extend_from_slice(&buffer[..bytes]);
            let tail = &response[response.len().saturating_sub(2048)..];
            if ends.iter().any(|end| contains(tail, end)) || response.len() > MAX_RESPONSE_BYTES {
                break;
            }
        }
        let _ = socket.shutdown(Shutdown::Both);
        response
    })
}
