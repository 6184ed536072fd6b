//! Goes between a WebSocket and a stream of bytes.

use std::time::Duration;

use bytes::BytesMut;
use futures_util::{SinkExt as _, StreamExt as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{Error, Message};

/// What may wait on either way, in bytes: then nothing more is read from the side that it comes from.
pub(crate) const BUFFER_BYTES: usize = 64 * 1024;
/// How long a client may take to say goodbye when all is said.
const GOODBYE_PATIENCE: Duration = Duration::from_secs(5);

/// Serves until one of the two sides has ended.
pub(crate) async fn run<T>(web: WebSocketStream<T>, bytes: DuplexStream)
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let (mut sink, mut source) = web.split();
    let (mut from_server, mut to_server) = tokio::io::split(bytes);
    let refused = {
        let inward = async {
            while let Some(message) = source.next().await {
                match message {
                    Ok(Message::Binary(bytes)) => {
                        if to_server.write_all(&bytes).await.is_err() {
                            // The server has ended the connection: what it said last is on its way.
                            while let Some(Ok(_)) = source.next().await {}
                            return None;
                        }
                    }
                    Ok(Message::Text(_)) => return Some((CloseCode::Unsupported, "AMQP is sent in binary messages")),
                    Ok(Message::Close(_)) => return None,
                    // The library answers pings.
                    Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_)) => {}
                    Err(Error::Capacity(error)) => {
                        tracing::warn!("a WebSocket is closed: {error}");
                        return Some((CloseCode::Size, "the message is too long"));
                    }
                    Err(error) => {
                        tracing::debug!("a WebSocket has ended: {error}");
                        return None;
                    }
                }
            }
            None
        };
        let outward = async {
            let mut buffer = BytesMut::new();
            loop {
                buffer.reserve(BUFFER_BYTES);
                match from_server.read_buf(&mut buffer).await {
                    Ok(1..) => {}
                    Ok(0) | Err(_) => return sink.close().await,
                }
                sink.send(Message::Binary(buffer.split().freeze())).await?;
            }
        };
        tokio::pin!(inward, outward);
        tokio::select! {
            refused = &mut inward => refused,
            _ = &mut outward => {
                // A server that closes a socket before the client has taken all loses the rest.
                let _ = tokio::time::timeout(GOODBYE_PATIENCE, inward).await;
                return;
            }
        }
    };
    if let Some((code, reason)) = refused {
        let close = CloseFrame { code, reason: reason.into() };
        let goodbye = async { sink.send(Message::Close(Some(close))).await };
        let _ = tokio::time::timeout(GOODBYE_PATIENCE, goodbye).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

    use super::*;

    /// A client, and the bytes on the server's side.
    async fn connected(max_message: usize) -> (WebSocketStream<DuplexStream>, DuplexStream) {
        let (client, server) = tokio::io::duplex(1000);
        let (ours, theirs) = tokio::io::duplex(BUFFER_BYTES);
        let config = WebSocketConfig::default().max_message_size(Some(max_message)).max_frame_size(Some(max_message));
        let server = WebSocketStream::from_raw_socket(server, Role::Server, Some(config)).await;
        tokio::spawn(run(server, theirs));
        (WebSocketStream::from_raw_socket(client, Role::Client, None).await, ours)
    }

    #[tokio::test]
    async fn bytes_go_both_ways_whatever_the_messages_are() {
        let (mut client, mut server) = connected(100_000).await;
        client.send(Message::Binary(b"AM".as_slice().into())).await.expect("sent");
        client.send(Message::Binary(b"QP".as_slice().into())).await.expect("sent");
        let mut header = [0; 4];
        server.read_exact(&mut header).await.expect("both messages");
        assert_eq!(&header, b"AMQP");
        let long = vec![7; 3 * BUFFER_BYTES];
        let writing = async {
            server.write_all(&long).await.expect("taken as the client takes it");
            drop(server);
        };
        let reading = async {
            let mut read = Vec::new();
            while let Some(Ok(message)) = client.next().await {
                read.extend_from_slice(&message.into_data());
            }
            read
        };
        let ((), read) = tokio::join!(writing, reading);
        assert_eq!(read.len(), long.len(), "all, and then the end");
    }

    #[tokio::test]
    async fn what_is_too_long_or_text_ends_the_websocket_with_the_reason() {
        for (message, code) in [
            (Message::Binary(vec![0; 101].into()), CloseCode::Size),
            (Message::Text("AMQP".into()), CloseCode::Unsupported),
        ] {
            let (mut client, mut server) = connected(100).await;
            client.send(message).await.expect("sent");
            let Some(Ok(Message::Close(Some(close)))) = client.next().await else { panic!("no reason") };
            assert_eq!(close.code, code);
            assert_eq!(server.read(&mut [0; 10]).await.expect("the end"), 0);
        }
    }
}
