//! The server side of MQTT 3.1, 3.1.1 and 5.0, without I/O.
//!
//! [`FixedHeader`] finds the end of a packet, and [`Connect::decode`] and [`Packet::decode`] validate it. Decoded packets borrow from the
//! read buffer. Declared lengths are never used to allocate. [`encode`] writes the server's packets. [`topic`] validates and matches topics
//! and maps them to routing keys. [`convert`] maps messages to and from the form in which queues store them.
//!
//! Section numbers refer to the OASIS standard MQTT Version 5.0.

pub mod convert;
pub mod encode;
mod packet;
mod properties;
mod reason;
pub mod search;
#[cfg(test)]
mod tests;
pub mod topic;
mod wire;

pub use packet::{
    Ack, AckKind, Connect, FixedHeader, Message, Packet, Publish, Qos, RetainHandling, SubscriptionOptions, Version,
    Will,
};
pub use properties::{MAX_PROPERTIES_BYTES, Properties, Property};
pub use reason::{Error, Reason};
pub use wire::MAX_PACKET_BYTES;
