//! STOMP 1.0, 1.1 and 1.2 for a server, without I/O.
//!
//! A frame is a command line, header lines, an empty line, a body and a NUL byte. [`Decoder`] reads the frames of a
//! client, and [`FrameWriter`] writes those of the server. The other modules hold RabbitMQ's mapping to AMQP 0-9-1:
//! [`Destination`] for exchanges and queues, [`options`] for their arguments, and [`convert`] for message properties.
//!
//! This crate has no sockets, clock or connection state; `connection` has them.

pub mod convert;
mod decode;
mod destination;
mod encode;
mod frame;
mod negotiate;
pub mod options;

pub use decode::{DecodeError, Decoder, MAX_HEADERS, padding};
pub use destination::{Destination, TEMP_QUEUE_PREFIX, subscription_queue_name};
pub use encode::{FRAME_END, FrameWriter, announce_frame, server_frame_length, take_announcement};
pub use frame::{Frame, Header, Rejection};
pub use negotiate::{Heartbeats, SUPPORTED_VERSIONS, Version};
