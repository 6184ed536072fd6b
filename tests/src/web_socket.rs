//! A client of WebSocket (RFC 6455) whose binary messages are a stream of bytes.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// A WebSocket: each write is a message, and reads do not care where messages end.
pub struct WebSocket {
    socket: BufReader<TcpStream>,
    /// What is left of the message that is being read, in bytes.
    left: u64,
}

impl WebSocket {
    /// Asks for one.
    ///
    /// # Errors
    /// The first line of another answer, or why there is none.
    pub fn open(address: SocketAddr, path: &str, more: &str) -> Result<WebSocket, String> {
        let socket = TcpStream::connect(address).expect("somebody listens");
        socket.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout");
        socket.set_nodelay(true).expect("a socket option");
        let mut socket = BufReader::new(socket);
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{more}\r\n"
        );
        socket.get_mut().write_all(request.as_bytes()).map_err(|error| error.to_string())?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if socket.read_line(&mut head).map_err(|error| error.to_string())? == 0 {
                return Err("the server closed the connection".to_owned());
            }
        }
        // The accept key of section 1.3 of the RFC.
        let is_open = head.starts_with("HTTP/1.1 101") && head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        if is_open {
            Ok(WebSocket { socket, left: 0 })
        } else {
            Err(head.lines().next().unwrap_or_default().to_owned())
        }
    }

    /// The TCP socket, for raw frames.
    pub fn socket(&mut self) -> &mut TcpStream {
        self.socket.get_mut()
    }

    /// Sends a ping. Reads skip its pong.
    pub fn ping(&mut self) {
        self.socket.get_mut().write_all(&[0x89, 0x80, 0, 0, 0, 0]).expect("the socket is open");
    }
}

impl Write for WebSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // The last piece of a binary message; 127: a long length. The mask may be zero.
        let mut frame = vec![0x82, 0xff];
        frame.extend_from_slice(&(bytes.len() as u64).to_be_bytes());
        frame.extend_from_slice(&[0; 4]);
        frame.extend_from_slice(bytes);
        self.socket.get_mut().write_all(&frame)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for WebSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.left == 0 {
            let mut head = [0; 2];
            self.socket.read_exact(&mut head)?;
            let long = match head[1] {
                126 => 2,
                127 => 8,
                length => {
                    self.left = length.into();
                    0
                }
            };
            if long > 0 {
                let mut length = [0; 8];
                self.socket.read_exact(&mut length[8 - long..])?;
                self.left = u64::from_be_bytes(length);
            }
            if head[0] & 0x0f == 8 {
                return Ok(0);
            }
        }
        let room = buffer.len().min(usize::try_from(self.left).unwrap_or(usize::MAX));
        let bytes = self.socket.read(&mut buffer[..room])?;
        self.left -= bytes as u64;
        Ok(bytes)
    }
}
