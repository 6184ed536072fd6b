//! Splits large WebSocket frames into fragments (RFC 6455, section 5.4), in both directions.
//!
//! The buffers of the WebSocket library grow to the largest frame and never shrink. Idle clients could otherwise keep the memory alarm set.

use std::collections::VecDeque;
use std::io::{self, Cursor};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::frame::{Frame, FrameHeader};

use crate::Framing;

/// The largest payload of a fragment. It is a multiple of 4, so the masking key of a frame also applies to each of its fragments.
pub(crate) const FRAGMENT_BYTES: usize = 64 * 1024;
/// The size of a socket read, which is that of a TLS record.
pub(crate) const READ_BYTES: usize = 16 * 1024;
/// The longest frame header.
const MAX_HEADER_BYTES: usize = 14;

/// The frames of an outgoing text or binary message, which must not be empty.
pub(crate) fn fragments(message: Message) -> impl Iterator<Item = Message> {
    let mut kind = if message.is_text() { Data::Text } else { Data::Binary };
    let mut rest: Bytes = message.into_data();
    std::iter::from_fn(move || {
        let payload = rest.split_to(rest.len().min(FRAGMENT_BYTES));
        let opcode = OpCode::Data(std::mem::replace(&mut kind, Data::Continue));
        (!payload.is_empty()).then(|| Message::Frame(Frame::message(payload, opcode, rest.is_empty())))
    })
}

/// An outgoing message that is forwarded as it arrives. If the client does not read, the rest stays with the server, which can move it to disk.
#[derive(Debug, Default)]
pub(crate) struct AnnouncedMessage {
    /// The type of the message, until its first fragment is sent.
    kind: Option<Data>,
    /// Zero between messages.
    unsent_bytes: usize,
}

impl AnnouncedMessage {
    /// Returns `None` if the server's output is empty, or does not continue with an announced message.
    pub(crate) fn next_fragment(&mut self, output: &mut BytesMut, framing: Framing) -> Option<Message> {
        if self.unsent_bytes == 0 {
            let Framing::Frames { take_announcement, prefer_text, .. } = framing else { return None };
            let (unsent_bytes, is_text) = take_announcement(output)?;
            *self = Self { kind: Some(if is_text && prefer_text { Data::Text } else { Data::Binary }), unsent_bytes };
        }
        if output.is_empty() {
            return None;
        }
        let payload = output.split_to(output.len().min(self.unsent_bytes).min(FRAGMENT_BYTES)).freeze();
        self.unsent_bytes -= payload.len();
        let opcode = OpCode::Data(self.kind.take().unwrap_or(Data::Continue));
        Some(Message::Frame(Frame::message(payload, opcode, self.unsent_bytes == 0)))
    }
}

/// A socket whose incoming data frames are read as fragments. The library joins them in a buffer that it frees with the message.
#[derive(Debug)]
pub(crate) struct FragmentedInput<T> {
    socket: BufReader<T>,
    /// A larger frame is not split, so that the library refuses it at its header.
    max_frame_bytes: usize,
    /// The received bytes of an incomplete header.
    partial_header: Vec<u8>,
    /// The unread bytes of the current fragment's header.
    header: VecDeque<u8>,
    /// The unread length of the current fragment's payload.
    payload_bytes: usize,
    /// The header and length of the frame's remainder, which follows the current fragment.
    remainder: Option<(FrameHeader, usize)>,
}

impl<T: AsyncRead + Unpin> FragmentedInput<T> {
    pub(crate) fn new(socket: T, max_frame_bytes: usize) -> Self {
        Self {
            socket: BufReader::with_capacity(READ_BYTES, socket),
            max_frame_bytes,
            partial_header: Vec::new(),
            header: VecDeque::new(),
            payload_bytes: 0,
            remainder: None,
        }
    }

    fn begin_fragment(&mut self, mut header: FrameHeader, length: usize) -> io::Result<()> {
        self.payload_bytes = length;
        if matches!(header.opcode, OpCode::Data(_)) && length > FRAGMENT_BYTES && length <= self.max_frame_bytes {
            let continuation = FrameHeader { opcode: OpCode::Data(Data::Continue), ..header };
            self.remainder = Some((continuation, length - FRAGMENT_BYTES));
            (header.is_final, self.payload_bytes) = (false, FRAGMENT_BYTES);
        }
        header.format(self.payload_bytes as u64, &mut self.header).map_err(io::Error::other)
    }

    /// Parses buffered input as the next header. Returns the number of bytes used.
    fn parse_header(&mut self) -> io::Result<usize> {
        let before = self.partial_header.len();
        self.partial_header.extend(self.socket.buffer().iter().take(MAX_HEADER_BYTES));
        let mut cursor = Cursor::new(&self.partial_header);
        let Some((header, length)) = FrameHeader::parse(&mut cursor).map_err(io::Error::other)? else {
            return Ok(self.partial_header.len() - before);
        };
        let used = usize::try_from(cursor.position()).map_err(io::Error::other)? - before;
        self.partial_header.clear();
        self.begin_fragment(header, usize::try_from(length).unwrap_or(usize::MAX))?;
        Ok(used)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for FragmentedInput<T> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (this, room) = (self.get_mut(), buffer.remaining());
        while buffer.remaining() > 0 {
            if let Some(byte) = this.header.pop_front() {
                buffer.put_slice(&[byte]);
            } else if this.socket.buffer().is_empty() {
                if buffer.remaining() < room || ready!(Pin::new(&mut this.socket).poll_fill_buf(cx))?.is_empty() {
                    break;
                }
            } else if this.payload_bytes > 0 {
                let used = this.payload_bytes.min(this.socket.buffer().len()).min(buffer.remaining());
                buffer.put_slice(&this.socket.buffer()[..used]);
                this.payload_bytes -= used;
                Pin::new(&mut this.socket).consume(used);
            } else if let Some((header, length)) = this.remainder.take() {
                this.begin_fragment(header, length)?;
            } else {
                let used = this.parse_header()?;
                Pin::new(&mut this.socket).consume(used);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for FragmentedInput<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{SinkExt as _, StreamExt as _};
    use tokio_tungstenite::WebSocketStream;
    use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

    use super::*;

    #[tokio::test]
    async fn messages_arrive_intact_in_small_frames_however_the_socket_divides_them() {
        for socket_bytes in [5, 1000, 1 << 20] {
            let (client, server) = tokio::io::duplex(socket_bytes);
            let config = Some(WebSocketConfig::default().read_buffer_size(100).max_frame_size(Some(FRAGMENT_BYTES)));
            let mut client = WebSocketStream::from_raw_socket(client, Role::Client, config).await;
            let server = FragmentedInput::new(server, usize::MAX);
            let mut server = WebSocketStream::from_raw_socket(server, Role::Server, config).await;
            let binary =
                [1, 126, FRAGMENT_BYTES, FRAGMENT_BYTES + 1].map(|length| Message::binary(vec![0xff_u8; length]));
            for message in [Message::text("€".repeat(FRAGMENT_BYTES))].into_iter().chain(binary) {
                let echo = async {
                    for fragment in fragments(server.next().await.expect("a message").expect("valid frames")) {
                        server.send(fragment).await.expect("sent");
                    }
                };
                let request = async {
                    client.send(message.clone()).await.expect("sent");
                    assert!(client.next().await.expect("a message").expect("valid frames") == message);
                };
                tokio::join!(echo, request);
            }
        }
    }
}
