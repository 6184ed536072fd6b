//! The PROXY protocol, versions 1 and 2: before a client's first byte its proxy says where it came from
//! (<https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>).
//!
//! Only as much as the header has is read, so that what follows is the client's, with or without TLS.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Enough to tell both versions from a client that speaks for itself, and no more than such a client sends at once: AMQP's own header has as many.
const START_BYTES: usize = 8;
/// The longest line of version 1, with its end (section 2.1).
const MAX_LINE_BYTES: usize = 107;
/// How version 2 begins (section 2.2).
const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// What version 2 says of a connection over TCP: two addresses, then two ports.
const TCP4: u8 = 0x11;
const TCP6: u8 = 0x21;

/// Reads a header. Returns the client's address, or `None` where the proxy speaks for itself, as it does to see whether the node is alive.
///
/// # Errors
/// There is no header, or the connection fails. `UnexpectedEof`: it ended first.
pub(crate) async fn read_source(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let mut start = [0; START_BYTES];
    from.read_exact(&mut start).await?;
    if SIGNATURE.starts_with(&start) {
        read_version_2(from).await
    } else if start.starts_with(b"PROXY ") {
        read_version_1(from, &start).await
    } else {
        Err(invalid("the PROXY header is missing"))
    }
}

async fn read_version_1(from: &mut (impl AsyncRead + Unpin), start: &[u8]) -> io::Result<Option<SocketAddr>> {
    let mut line = start.to_vec();
    while !line.ends_with(b"\r\n") {
        if line.len() == MAX_LINE_BYTES {
            return Err(invalid("the PROXY header is too long"));
        }
        line.push(from.read_u8().await?);
    }
    let line = str::from_utf8(&line).map_err(|_| invalid("the PROXY header is not valid text"))?;
    match line.trim_end().split(' ').collect::<Vec<_>>().as_slice() {
        [_, "UNKNOWN", ..] => Ok(None),
        [_, family @ ("TCP4" | "TCP6"), source, _, port, _] => {
            let address = source.parse::<IpAddr>().ok().filter(|ip| ip.is_ipv4() == (*family == "TCP4"));
            let (Some(ip), Ok(port)) = (address, port.parse()) else {
                return Err(invalid("the PROXY header has no valid address"));
            };
            Ok(Some(SocketAddr::new(ip, port)))
        }
        _ => Err(invalid("the PROXY header is malformed")),
    }
}

async fn read_version_2(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let mut rest = [0; SIGNATURE.len() - START_BYTES];
    from.read_exact(&mut rest).await?;
    if !SIGNATURE.ends_with(&rest) {
        return Err(invalid("the PROXY header is malformed"));
    }
    let (command, family) = (from.read_u8().await?, from.read_u8().await?);
    let mut left = usize::from(from.read_u16().await?);
    let is_for_itself = match command {
        0x20 => true,
        0x21 => false,
        _ => return Err(invalid("the PROXY header has an unsupported version or command")),
    };
    let source = match family {
        _ if is_for_itself => None,
        TCP4 => {
            let [ip, _] = [read::<4>(from, &mut left).await?, read(from, &mut left).await?];
            Some(IpAddr::from(Ipv4Addr::from(ip)))
        }
        TCP6 => {
            let [ip, _] = [read::<16>(from, &mut left).await?, read(from, &mut left).await?];
            Some(IpAddr::from(Ipv6Addr::from(ip)))
        }
        _ => None,
    };
    let source = match source {
        Some(ip) => Some(SocketAddr::new(ip, u16::from_be_bytes(read(from, &mut left).await?))),
        None => None,
    };
    // The other port, and what the proxy says of the client's TLS and more.
    let more = left.try_into().map_err(io::Error::other)?;
    if tokio::io::copy(&mut from.take(more), &mut tokio::io::sink()).await? < more {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(source)
}

/// Reads a field, of the `left` bytes that there are.
async fn read<const SIZE: usize>(from: &mut (impl AsyncRead + Unpin), left: &mut usize) -> io::Result<[u8; SIZE]> {
    *left = left.checked_sub(SIZE).ok_or_else(|| invalid("the PROXY header's address is truncated"))?;
    let mut field = [0; SIZE];
    from.read_exact(&mut field).await?;
    Ok(field)
}

fn invalid(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The client's address, and what comes after the header.
    async fn read_all(mut bytes: &[u8]) -> Result<(Option<String>, &[u8]), String> {
        let source = read_source(&mut bytes).await.map_err(|error| error.to_string())?;
        Ok((source.map(|source| source.to_string()), bytes))
    }

    fn version_2(command: u8, family: u8, content: &[u8]) -> Vec<u8> {
        let length = u16::try_from(content.len()).expect("short").to_be_bytes();
        [&SIGNATURE[..], &[command, family], &length, content, b"AMQP"].concat()
    }

    #[tokio::test]
    async fn the_client_comes_from_where_its_proxy_says() {
        let v4 = [192, 0, 2, 7, 10, 0, 0, 1, 0x10, 0x01, 0x16, 0x28];
        let v6 = [&Ipv6Addr::LOCALHOST.octets()[..], &[0; 16], &[0, 80, 0, 90], &[7; 300]].concat();
        for (header, source) in [
            (b"PROXY TCP4 192.0.2.7 10.0.0.1 4097 5672\r\nAMQP".to_vec(), Some("192.0.2.7:4097")),
            (b"PROXY TCP6 2001:db8::7 ::1 1 5672\r\nAMQP".to_vec(), Some("[2001:db8::7]:1")),
            (b"PROXY UNKNOWN\r\nAMQP".to_vec(), None),
            (b"PROXY UNKNOWN ffff::1 ffff::2 65535 65535\r\nAMQP".to_vec(), None),
            (version_2(0x21, TCP4, &v4), Some("192.0.2.7:4097")),
            (version_2(0x21, TCP6, &v6), Some("[::1]:80")),
            (version_2(0x20, TCP4, &v4), None),
            (version_2(0x20, 0, &[]), None),
            (version_2(0x21, 0x31, &[b'x'; 216]), None),
        ] {
            let expected = Ok((source.map(str::to_owned), &b"AMQP"[..]));
            assert_eq!(read_all(&header).await, expected, "{}", header.escape_ascii());
        }
    }

    #[tokio::test]
    async fn what_is_no_header_is_refused_with_the_reason() {
        let endless = [&b"PROXY TCP4 "[..], &[b'1'; 200]].concat();
        for (bytes, reason) in [
            (b"AMQP\0\0\x09\x01".to_vec(), "is missing"),
            (endless, "too long"),
            (b"PROXY TCP4 ::1 ::1 1 2\r\n".to_vec(), "no valid address"),
            (b"PROXY TCP4 192.0.2.7 10.0.0.1 65536 2\r\n".to_vec(), "no valid address"),
            (b"PROXY TCP5 a b\r\n".to_vec(), "malformed"),
            (b"PROXY \xFF\xFF\r\n".to_vec(), "not valid text"),
            (b"\r\n\r\n\0\r\nQUIP\n...........".to_vec(), "malformed"),
            (version_2(0x11, TCP4, &[0; 12]), "unsupported version"),
            (version_2(0x21, TCP4, &[0; 9]), "truncated"),
            (version_2(0x21, TCP6, &[0; 12]), "truncated"),
        ] {
            let refused = read_all(&bytes).await.expect_err("no header");
            assert!(refused.contains(reason), "{}: {refused}", bytes.escape_ascii());
        }
    }

    #[tokio::test]
    async fn a_header_that_ends_before_its_time_is_told_from_a_bad_one() {
        for mut bytes in [&b""[..], b"PROXY TCP4 192", &version_2(0x21, TCP4, &[0; 400])[..200]] {
            let error = read_source(&mut bytes).await.expect_err("no header");
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        }
    }
}
