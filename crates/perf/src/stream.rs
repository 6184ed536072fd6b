//! The socket of a connection, with or without TLS. Nothing here waits but [`Stream::ready`].

use std::io::{self, Read as _, Write as _};

use bytes::BytesMut;
use tls::client::TlsOptions;
use tokio::io::{Interest, Ready};
use tokio::net::TcpStream;
use tokio_rustls::rustls::ClientConnection;
use tokio_rustls::rustls::pki_types::ServerName;

/// How much is taken out of TLS at a time, in bytes: a record.
const RECORD_BYTES: usize = 16 * 1024;

/// A socket.
#[derive(Debug)]
pub(crate) struct Stream {
    socket: TcpStream,
    tls: Option<Box<ClientConnection>>,
}

impl Stream {
    pub(crate) fn plain(socket: TcpStream) -> Self {
        Self { socket, tls: None }
    }

    /// Starts TLS. The server certificate is not verified, as in PerfTest.
    ///
    /// # Errors
    /// The host name is invalid.
    pub(crate) fn with_tls(socket: TcpStream, host: &str) -> io::Result<Self> {
        let config = tls::client::config(&TlsOptions::unverified()).map_err(io::Error::other)?;
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let tls = ClientConnection::new(config, name).map_err(io::Error::other)?;
        Ok(Self { socket, tls: Some(Box::new(tls)) })
    }

    /// Waits until there may be something to read, or room for what is to be written.
    pub(crate) async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        self.socket.ready(interest).await
    }

    /// Whether all that was written is in the socket.
    pub(crate) fn is_flushed(&self) -> bool {
        self.tls.as_ref().is_none_or(|tls| !tls.wants_write())
    }

    /// Appends what is there. 0: the end.
    ///
    /// # Errors
    /// The system's, and what TLS does not like. `WouldBlock`: nothing is there.
    pub(crate) fn try_read_buf(&mut self, input: &mut BytesMut) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.socket.try_read_buf(input) };
        let before = input.len();
        loop {
            let end = input.len();
            input.resize(end + RECORD_BYTES, 0);
            let read = tls.reader().read(&mut input[end..]);
            input.truncate(end + *read.as_ref().unwrap_or(&0));
            match read {
                Ok(0) => return Ok(input.len() - before),
                Ok(_) => continue,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) => {}
            }
            match tls.read_tls(&mut Socket(&self.socket)) {
                Ok(0) => return Ok(input.len() - before),
                Ok(_) => {
                    tls.process_new_packets().map_err(io::Error::other)?;
                    // In the handshake this is an answer, and what has waited for its end.
                    send(tls, &self.socket)?;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && input.len() > before => {
                    return Ok(input.len() - before);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Writes as much as there is room for.
    ///
    /// # Errors
    /// As [`Self::try_read_buf`].
    pub(crate) fn try_write(&mut self, output: &[u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.socket.try_write(output) };
        while tls.wants_write() {
            tls.write_tls(&mut Socket(&self.socket))?;
        }
        let taken = tls.writer().write(output)?;
        send(tls, &self.socket)?;
        Ok(taken)
    }
}

/// Writes what is encrypted, as far as there is room.
fn send(tls: &mut ClientConnection, socket: &TcpStream) -> io::Result<()> {
    while tls.wants_write() {
        match tls.write_tls(&mut Socket(socket)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            written => _ = written?,
        }
    }
    Ok(())
}

/// What TLS reads from and writes to, without waiting.
struct Socket<'a>(&'a TcpStream);

impl io::Read for Socket<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.try_read(buffer)
    }
}

impl io::Write for Socket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
