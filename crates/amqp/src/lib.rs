//! The AMQP 0-9-1 codec, without I/O.
//!
//! # Protocol overview
//!
//! A client connects and sends the eight bytes of [`PROTOCOL_HEADER`]. Both sides then exchange *frames*: a type, a
//! channel number, a length-prefixed payload and the end byte 0xCE ([`FrameDecoder`]). A connection multiplexes many
//! *channels*. Channel 0 controls the connection itself.
//!
//! A *method* frame is a request or a reply, such as `queue.declare` and `queue.declare-ok`. It has a class and method
//! number ([`MethodId`]) and arguments: big-endian integers, packed bits, short and long strings, and *field tables*
//! ([`table`]). The handshake authenticates the client (`connection.start`), negotiates limits (`connection.tune`) and
//! selects a virtual host (`connection.open`).
//!
//! A message is a method with *content*: `basic.publish`, `basic.deliver`, `basic.get-ok` or `basic.return`. The method
//! frame is followed by a header frame with the body size and the [`Properties`], and then by body frames of at most
//! the negotiated size ([`Assembler`]). Frames of other channels may be interleaved, but not other frames of the same
//! channel.
//!
//! A protocol error is an [`Exception`]: `channel.close` or `connection.close` with a [`ReplyCode`], a text and the ID
//! of the failed method. Codes and texts match RabbitMQ's, because clients depend on them.
//!
//! # Borrowing
//!
//! Decoded frames, headers and properties borrow from the read buffer and do not allocate. The buffer is reused, so
//! anything that lives longer is copied. A body is copied once, into the batch for the queues and the log; otherwise
//! one queued message would pin the whole read buffer. On output, small bodies are copied into the [`Outbox`] and large
//! ones are referenced.
//!
//! # Untrusted input
//!
//! Frame sizes are checked before the frames are read. Declared lengths are validated and never used to allocate.
//! Tables are validated without recursion and rejected beyond [`table::MAX_TABLE_DEPTH`], before any recursive code
//! sees them. The targets in `fuzz/` test these properties.
//!
//! This crate has no sockets, clock, channel state or virtual hosts; `connection` has them.

#![forbid(unsafe_code)]

mod assembly;
pub mod client;
mod content;
mod delivery;
pub mod encode;
mod frame;
mod header;
mod layout;
mod limits;
mod method;
mod octets;
mod outbox;
mod properties;
mod properties_builder;
mod raw_table;
mod reply;
pub mod table;
mod table_writer;
mod uri;
mod whole_publish;

pub use amq_protocol::protocol as methods;
pub use amq_protocol::types::{AMQPValue, ByteArray, DecimalValue, FieldArray, FieldTable, LongString, ShortString};
pub use assembly::{Assembler, Step};
pub use content::ContentHeader;
pub use delivery::Delivery;
pub use frame::{FRAME_END, FRAME_HEADER_BYTES, FRAME_MIN_SIZE, FRAME_OVERHEAD_BYTES, Frame, FrameDecoder, FrameKind};
pub use header::{PROTOCOL_HEADER, ProtocolHeader};
pub use limits::{
    CheckedTable, LimitError, MAX_NAME_BYTES, MAX_TABLE_BYTES, MAX_TABLE_VALUES, MAX_TTL_MS, Name, short_string,
};
pub use method::{DecodeError, Method, Publish};
pub use outbox::{COPY_BELOW, Outbox};
pub use properties::{Properties, Property, SECTIONS};
pub use properties_builder::PropertiesBuilder;
pub use raw_table::{RawArray, RawEntries, RawItems, RawTable, RawValue};
pub use reply::{Exception, MethodId, ReplyCode};
pub use table_writer::{ArrayWriter, TableWriter};
pub use uri::UriParts;
pub use whole_publish::WholePublish;
