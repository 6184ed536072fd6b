//! A list response that is encoded item by item, and waits in a temporary file if it is large.
//!
//! The response is complete before its first byte is sent. Its status and length are therefore known, and a slow client delays nothing
//! but its own download.

use std::io::{self, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use durable::Spool;
use hyper::body::{Frame, SizeHint};
use node::Node;
use serde_json::Value;

use crate::bert;

/// The size of one write or read. A smaller response does not use the disk.
const BUFFER_BYTES: usize = 256 * 1024;

/// The unsent bytes of the response are `head`, `spool` and `tail`, in this order.
#[derive(Debug)]
pub(crate) struct SpooledList {
    node: Arc<Node>,
    /// The alternative is BERT.
    is_json: bool,
    items: usize,
    head: Vec<u8>,
    spool: Spool,
    /// It grows beyond [`BUFFER_BYTES`] if the disk cannot be used, because the items can be the only copies of messages.
    tail: Vec<u8>,
}

impl SpooledList {
    pub(crate) fn new(node: &Arc<Node>, is_json: bool) -> Self {
        let spool = Spool::new(node.store().fs(), node.store().dir());
        Self { node: Arc::clone(node), is_json, items: 0, head: Vec::new(), spool, tail: Vec::new() }
    }

    pub(crate) fn push(&mut self, item: &Value) {
        if self.is_json {
            self.tail.extend((self.items > 0).then_some(b','));
            serde_json::to_writer(&mut *self, item).expect("a value is serializable, and the writer does not fail");
        } else {
            bert::term(item, &mut self.tail);
            self.spool_if_full();
        }
        self.items += 1;
    }

    pub(crate) fn into_body(mut self) -> Body {
        let (head, end) = if self.is_json { (vec![b'['], b']') } else { bert::list_delimiters(self.items) };
        self.head = head;
        self.tail.push(end);
        self.tail.shrink_to_fit();
        Body::new(self)
    }

    fn spool_if_full(&mut self) {
        if self.tail.len() >= BUFFER_BYTES && !self.node.alarms().is_disk_short() && self.spool.append(&self.tail) {
            self.tail.clear();
        }
    }

    /// The next part of the response, which is empty at its end.
    fn next_part(&mut self) -> io::Result<Vec<u8>> {
        if !self.head.is_empty() {
            return Ok(std::mem::take(&mut self.head));
        }
        let mut part = vec![0; self.spool.unread_bytes().min(BUFFER_BYTES)];
        self.spool.read(&mut part)?;
        Ok(if part.is_empty() { std::mem::take(&mut self.tail) } else { part })
    }
}

impl Write for SpooledList {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(BUFFER_BYTES);
        self.tail.extend_from_slice(&bytes[..length]);
        self.spool_if_full();
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl hyper::body::Body for SpooledList {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        Poll::Ready(match self.next_part() {
            Ok(part) => (!part.is_empty()).then(|| Ok(Frame::data(part.into()))),
            Err(error) => {
                tracing::error!(%error, "cannot read an HTTP response from its temporary file; closing the connection");
                Some(Err(error))
            }
        })
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact((self.head.len() + self.spool.unread_bytes() + self.tail.len()) as u64)
    }
}
