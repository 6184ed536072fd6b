//! Listening sockets.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;

use crate::config::{ListenAddress, SocketOptions};

/// Connections that may wait to be accepted: thousands of clients come back at the same moment after a restart. The kernel cuts it to `somaxconn`.
const BACKLOG: i32 = 4096;

/// An address that is taken, at which nobody listens yet: who connects is refused.
#[derive(Debug)]
pub(crate) struct Bound(Socket, SocketOptions);

/// A bound socket that never listens. It keeps the system from assigning an ephemeral port to another socket while the port's listener
/// is closed, as after `stop_app` or `drain`. Clients are still refused.
#[derive(Clone, Debug)]
pub(crate) struct PortReservation {
    _socket: Arc<Socket>,
}

impl Bound {
    /// Reserves the port. Must be called before the socket listens. Returns `None` on a system that does not bind an address twice.
    pub(crate) fn reserve_port(&self) -> Option<PortReservation> {
        let address = self.0.local_addr().ok()?.as_socket()?;
        let Self(socket, _) = bind_to(address, SocketOptions::default()).ok()?;
        Some(PortReservation { _socket: Arc::new(socket) })
    }

    /// Sets the length of the accept queue. `None` selects the default.
    pub(crate) fn with_backlog(self, backlog: Option<i32>) -> Self {
        Self(self.0, SocketOptions { backlog, ..self.1 })
    }

    /// Lets the kernel complete TCP handshakes. The connections wait in the backlog until [`Self::listen`] is called.
    ///
    /// # Errors
    /// Another process listens on the address.
    pub(crate) fn queue_connections(&self) -> io::Result<()> {
        self.0.listen(self.1.backlog.unwrap_or(BACKLOG))
    }

    /// Lets clients in. Must be called on the runtime.
    ///
    /// # Errors
    /// The system's. Another one that had bound the address, too, may have been quicker.
    pub(crate) fn listen(self) -> io::Result<TcpListener> {
        self.queue_connections()?;
        TcpListener::from_std(self.0.into())
    }
}

/// Takes an address.
///
/// # Errors
/// The system's: address in use, not permitted, not there.
pub(crate) fn bind(address: ListenAddress) -> io::Result<Bound> {
    bind_with(address, SocketOptions::default())
}

/// Like [`bind`], with options that accepted sockets inherit.
///
/// # Errors
/// See [`bind`].
pub(crate) fn bind_with(address: ListenAddress, options: SocketOptions) -> io::Result<Bound> {
    match address {
        ListenAddress::Ip(address) => bind_to(address, options),
        ListenAddress::Any(port) => match bind_to((Ipv6Addr::UNSPECIFIED, port).into(), options) {
            // No IPv6 in this kernel or container. A port in use is an error in both families.
            Err(error)
                if error.kind() != io::ErrorKind::AddrInUse && error.kind() != io::ErrorKind::PermissionDenied =>
            {
                bind_to((Ipv4Addr::UNSPECIFIED, port).into(), options)
            }
            bound => bound,
        },
    }
}

fn bind_to(address: SocketAddr, options: SocketOptions) -> io::Result<Bound> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        // "::" also takes IPv4, whatever the system's default is.
        socket.set_only_v6(false)?;
    }
    // A restarted node gets its port back while old connections linger.
    socket.set_reuse_address(true)?;
    // Accepted sockets inherit it: a small delivery must not wait for the acknowledgement of the one before.
    socket.set_tcp_nodelay(!options.uses_nagle)?;
    if let Some(tos) = options.tos.map(u32::from) {
        // On Linux, this also covers the IPv4 clients of an IPv6 socket. Other systems refuse it for such a socket.
        let for_ipv4 = socket.set_tos_v4(tos);
        if address.is_ipv6() { socket.set_tclass_v6(tos) } else { for_ipv4 }?;
    }
    socket.set_keepalive(options.keepalive)?;
    if let Some(bytes) = options.send_buffer_bytes {
        socket.set_send_buffer_size(bytes)?;
    }
    if let Some(bytes) = options.receive_buffer_bytes {
        socket.set_recv_buffer_size(bytes)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(Bound(socket, options))
}

/// The address that a listener got, in the form in which it was wanted: where it can be bound again.
pub(crate) fn bound_to(listener: &TcpListener, wanted: ListenAddress) -> ListenAddress {
    match (wanted, listener.local_addr()) {
        (ListenAddress::Any(_), Ok(address)) => ListenAddress::Any(address.port()),
        (ListenAddress::Ip(_), Ok(address)) => ListenAddress::Ip(address),
        (_, Err(_)) => wanted,
    }
}

/// The addresses, as they are told when the node is ready.
pub(crate) fn describe(addresses: &[String]) -> String {
    if addresses.is_empty() { "no address".to_owned() } else { addresses.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_interfaces_take_ipv4_too() {
        let listener = bind(ListenAddress::Any(0)).and_then(Bound::listen).expect("a free port");
        let port = listener.local_addr().unwrap().port();
        let (client, accepted) =
            tokio::join!(tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)), listener.accept());
        assert!(client.is_ok());
        assert!(accepted.expect("accepted").0.nodelay().expect("readable"), "inherited from the listener");
    }

    #[tokio::test]
    async fn accepted_sockets_have_the_configured_options() {
        let options = SocketOptions {
            keepalive: true,
            uses_nagle: true,
            tos: Some(32),
            send_buffer_bytes: Some(20_000),
            ..SocketOptions::default()
        };
        let address = ListenAddress::Ip((Ipv4Addr::LOCALHOST, 0).into());
        let listener = bind_with(address, options).and_then(Bound::listen).expect("a free port");
        let _client = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        let accepted = socket2::SockRef::from(&accepted);
        assert!(accepted.keepalive().unwrap() && !accepted.tcp_nodelay().unwrap());
        assert_eq!(accepted.tos_v4().unwrap(), 32);
        // Linux doubles the value.
        assert!((20_000..=40_000).contains(&accepted.send_buffer_size().unwrap()));
    }

    #[tokio::test]
    async fn port_in_use_is_an_error_and_not_another_family() {
        let first = bind(ListenAddress::Any(0)).and_then(Bound::listen).expect("a free port");
        let port = first.local_addr().unwrap().port();
        let error = bind(ListenAddress::Any(port)).expect_err("in use");
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        drop(first);
        // Two that wait, of which one can serve clients first.
        let [one, other] = [(); 2].map(|()| bind(ListenAddress::Any(port)).expect("nobody listens"));
        let _listener = one.listen().expect("the first");
        assert_eq!(other.listen().expect_err("in use").kind(), io::ErrorKind::AddrInUse);
        assert_eq!(describe(&[]), "no address");
    }
}
