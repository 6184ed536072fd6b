//! Deliveries that wait in an adapter for the client's window. Their messages can move to disk when memory is short.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use node::Node;
use queue::{Message, MessageRef};
use session::Delivered;

use crate::spooled_output::{BLOCK_BYTES, SpooledOutput};

/// A queue of deliveries, each with a `T` of its adapter.
#[derive(Debug)]
pub(crate) struct WaitingDeliveries<T> {
    entries: VecDeque<(Delivered<Stored>, T)>,
    /// Exists while an entry is on disk. Each one is a block, in the order of `entries`.
    spooled: Option<Box<SpooledOutput>>,
}

#[derive(Debug)]
enum Stored {
    InMemory(Message),
    /// The layout of its block.
    OnDisk(MessageRef),
}

impl<T> WaitingDeliveries<T> {
    pub(crate) fn new() -> Self {
        Self { entries: VecDeque::new(), spooled: None }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn push_back(&mut self, (delivered, extra): (Delivered, T)) {
        self.entries.push_back((delivered.with_message(Stored::InMemory(delivered.message.clone())), extra));
    }

    pub(crate) fn push_front(&mut self, (delivered, extra): (Delivered, T)) {
        self.entries.push_front((delivered.with_message(Stored::InMemory(delivered.message.clone())), extra));
    }

    /// Removes the oldest delivery. After an error, the queue is empty, and the connection must close so that its messages are requeued.
    #[inline]
    pub(crate) fn pop_front(&mut self) -> io::Result<Option<(Delivered, T)>> {
        let Some((Delivered { channel, consumer, tag, redelivered, attempts, message }, extra)) =
            self.entries.pop_front()
        else {
            return Ok(None);
        };
        let message = match message {
            Stored::InMemory(message) => message,
            Stored::OnDisk(layout) => self.reload(layout).inspect_err(|_| *self = Self::new())?,
        };
        Ok(Some((Delivered { channel, consumer, tag, redelivered, attempts, message }, extra)))
    }

    #[cold]
    fn reload(&mut self, layout: MessageRef) -> io::Result<Message> {
        let block = Bytes::from(self.spooled.as_mut().ok_or(io::ErrorKind::NotFound)?.read_block()?);
        self.spooled.take_if(|spooled| spooled.is_empty());
        layout.resolve(&[block]).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// The index after the last entry on disk. An earlier entry would be read in the wrong order.
    fn first_movable(&self) -> usize {
        self.entries.iter().rposition(|(it, _)| matches!(it.message, Stored::OnDisk(_))).map_or(0, |index| index + 1)
    }

    /// The number of bytes that [`Self::offload`] would move.
    pub(crate) fn movable_bytes(&self) -> usize {
        let bytes = |stored: &Stored| if let Stored::InMemory(message) = stored { message.len() } else { 0 };
        self.entries.range(self.first_movable()..).map(|(it, _)| bytes(&it.message)).sum()
    }

    /// Moves the messages to disk, if there is room.
    pub(crate) fn offload(&mut self, node: &Node) {
        let (first, bytes) = (self.first_movable(), self.movable_bytes());
        if bytes == 0 {
            return;
        }
        self.spooled.get_or_insert_with(|| SpooledOutput::new(node)).store(node, bytes, |append| {
            for (delivered, _) in self.entries.range_mut(first..) {
                let Stored::InMemory(message) = &delivered.message else { continue };
                let (layout, bytes) = message.layout();
                if !append(bytes, bytes.len() >= BLOCK_BYTES) {
                    return;
                }
                delivered.message = Stored::OnDisk(layout);
            }
        });
        self.spooled.take_if(|spooled| spooled.is_empty());
    }
}
