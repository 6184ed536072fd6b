//! What clients say.

use bytes::BytesMut;

use crate::frame::{Frame, Key};
use crate::publish::Entries;
use crate::read::{Malformed, Pairs, Reader, Strings};
use crate::write::Writer;

/// Where a subscription begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetSpec {
    /// At the oldest message there is.
    First,
    /// At the newest chunk.
    Last,
    /// With what comes from now on.
    Next,
    /// At this offset.
    Offset(u64),
    /// At the first chunk that is no older than this, in milliseconds since 1970.
    Timestamp(i64),
}

impl OffsetSpec {
    /// Reads one. `None` is what a single active consumer says that has no wish.
    fn read(reader: &mut Reader<'_>) -> Result<Option<Self>, Malformed> {
        Ok(Some(match reader.u16()? {
            0 => return Ok(None),
            1 => Self::First,
            2 => Self::Last,
            3 => Self::Next,
            4 => Self::Offset(reader.u64()?),
            5 => Self::Timestamp(reader.i64()?),
            _ => return Err(Malformed("unknown offset type")),
        }))
    }

    fn read_some(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        Self::read(reader)?.ok_or(Malformed("the offset is missing"))
    }

    fn write<'a>(spec: Option<Self>, writer: Writer<'a>) -> Writer<'a> {
        match spec {
            None => writer.u16(0),
            Some(Self::First) => writer.u16(1),
            Some(Self::Last) => writer.u16(2),
            Some(Self::Next) => writer.u16(3),
            Some(Self::Offset(offset)) => writer.u16(4).u64(offset),
            Some(Self::Timestamp(time_ms)) => writer.u16(5).i64(time_ms),
        }
    }
}

/// The versions of a command that one side knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The number of the command's key.
    pub key: u16,
    /// The lowest.
    pub min: u16,
    /// The highest.
    pub max: u16,
}

/// A frame of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// A command that is answered, with the number by which it is.
    Call(u32, Call<'a>),
    /// Messages of a publisher.
    Publish {
        /// Its number.
        publisher: u8,
        /// What it publishes.
        entries: Entries<'a>,
    },
    /// A subscription may have so many chunks more.
    Credit {
        /// Its number.
        subscription: u8,
        /// Chunks.
        credit: u16,
    },
    /// Keeps an offset.
    StoreOffset {
        /// Under this name,
        reference: &'a str,
        /// of this stream.
        stream: &'a str,
        /// What is kept.
        offset: u64,
    },
    /// The client agrees.
    Tune {
        /// Largest frame in bytes; 0 is no limit.
        frame_max: u32,
        /// How often to be heard of, in seconds; 0 is not at all.
        heartbeat_secs: u32,
    },
    /// An answer to `consumer-update`.
    ConsumerUpdated {
        /// The number of that.
        correlation: u32,
        /// Where the consumer begins; `None`: as it subscribed.
        offset: Option<OffsetSpec>,
    },
    /// An answer to `close`.
    Closed,
    /// The client is there.
    Heartbeat,
}

/// A command that is answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call<'a> {
    /// Who the client is.
    PeerProperties(Pairs<'a>),
    /// Asks how to log in.
    SaslHandshake,
    /// Logs in.
    SaslAuthenticate {
        /// The way.
        mechanism: &'a str,
        /// What the mechanism wants to know.
        response: &'a [u8],
    },
    /// Opens a virtual host.
    Open {
        /// Its name.
        vhost: &'a str,
    },
    /// Ends the connection.
    Close {
        /// The number of a code.
        code: u16,
        /// In words.
        reason: &'a str,
    },
    /// A publisher begins.
    DeclarePublisher {
        /// Its number from now on.
        publisher: u8,
        /// By what it is known again later; empty: by nothing.
        reference: &'a str,
        /// Where its messages go.
        stream: &'a str,
    },
    /// What did this publisher publish last?
    QueryPublisherSequence {
        /// By what it is known.
        reference: &'a str,
        /// Where to.
        stream: &'a str,
    },
    /// A publisher ends.
    DeletePublisher {
        /// Its number.
        publisher: u8,
    },
    /// A subscription begins.
    Subscribe {
        /// Its number from now on.
        subscription: u8,
        /// To what.
        stream: &'a str,
        /// From where on.
        offset: OffsetSpec,
        /// How many chunks it may have at first.
        credit: u16,
        /// Its name, filters, and whether it is a single active consumer.
        properties: Pairs<'a>,
    },
    /// Which offset is kept?
    QueryOffset {
        /// Under this name,
        reference: &'a str,
        /// of this stream.
        stream: &'a str,
    },
    /// A subscription ends.
    Unsubscribe {
        /// Its number.
        subscription: u8,
    },
    /// Makes a stream.
    Create {
        /// Its name.
        stream: &'a str,
        /// Of queues, without `x-`.
        arguments: Pairs<'a>,
    },
    /// Deletes it.
    Delete {
        /// Its name.
        stream: &'a str,
    },
    /// Where are these streams?
    Metadata {
        /// Their names.
        streams: Strings<'a>,
    },
    /// Where does a message go?
    Route {
        /// With this key,
        routing_key: &'a str,
        /// in this super stream.
        super_stream: &'a str,
    },
    /// Which streams are parts of it?
    Partitions {
        /// Its name.
        super_stream: &'a str,
    },
    /// Which versions of commands does each side know?
    ExchangeCommandVersions(Vec<Versions>),
    /// Numbers of a stream.
    StreamStats {
        /// Its name.
        stream: &'a str,
    },
    /// Makes a super stream.
    CreateSuperStream {
        /// Its name.
        name: &'a str,
        /// The streams in it.
        partitions: Strings<'a>,
        /// By which messages come to each.
        binding_keys: Strings<'a>,
        /// Of each stream.
        arguments: Pairs<'a>,
    },
    /// Deletes it, with its streams.
    DeleteSuperStream {
        /// Its name.
        name: &'a str,
    },
    /// Which offset is that?
    ResolveOffsetSpec {
        /// Of this stream.
        stream: &'a str,
        /// The other way to say it.
        offset: OffsetSpec,
        /// Filters.
        properties: Pairs<'a>,
    },
}

impl<'a> Request<'a> {
    /// Reads what is in a frame.
    ///
    /// # Errors
    /// It is nothing that a client says, not in this version, or not all there.
    pub fn decode(frame: &Frame<'a>) -> Result<Self, Malformed> {
        let mut reader = Reader::new(frame.body);
        let r = &mut reader;
        if frame.version == 0 || frame.version > frame.key.max_version().unwrap_or(1) {
            return Err(Malformed("unsupported command version"));
        }
        let request = match (frame.key, frame.is_response) {
            (Key::Publish, false) => {
                let publisher = r.u8()?;
                // RabbitMQ does not look at the number of entries either: they end with the frame.
                r.u32()?;
                return Ok(Self::Publish { publisher, entries: Entries::new(frame.version, r.rest()) });
            }
            (Key::Credit, false) => Self::Credit { subscription: r.u8()?, credit: r.u16()? },
            (Key::StoreOffset, false) => {
                Self::StoreOffset { reference: r.string()?, stream: r.string()?, offset: r.u64()? }
            }
            (Key::Heartbeat, false) => Self::Heartbeat,
            // Clients answer it as a response, and some as a command.
            (Key::Tune, _) => Self::Tune { frame_max: r.u32()?, heartbeat_secs: r.u32()? },
            (Key::ConsumerUpdate, true) => {
                let correlation = r.u32()?;
                r.code()?.ok();
                let offset = if r.is_empty() { None } else { OffsetSpec::read(r)? };
                // The Python client sends a number behind each kind of offset.
                return Ok(Self::ConsumerUpdated { correlation, offset });
            }
            (Key::Close, true) => {
                r.u32()?;
                r.code()?.ok();
                Self::Closed
            }
            (_, true) => return Err(Malformed("unsolicited response")),
            (key, false) => Self::Call(r.u32()?, Call::decode(key, r)?),
        };
        reader.end()?;
        Ok(request)
    }

    /// Writes the frame. That of a publisher is written by [`publish`].
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Call(correlation, call) => call.encode(*correlation, out),
            Self::Publish { publisher, entries } => {
                publish(
                    out,
                    *publisher,
                    entries.filter_map(Result::ok).map(|one| (one.id, one.filter_value, one.entry.bytes)),
                );
            }
            Self::Credit { subscription, credit } => {
                Writer::command(out, Key::Credit, 1).u8(*subscription).u16(*credit).end(0);
            }
            Self::StoreOffset { reference, stream, offset } => {
                Writer::command(out, Key::StoreOffset, 1).string(reference).string(stream).u64(*offset).end(0);
            }
            Self::Tune { frame_max, heartbeat_secs } => {
                Writer::response(out, Key::Tune).u32(*frame_max).u32(*heartbeat_secs).end(0);
            }
            Self::ConsumerUpdated { correlation, offset } => {
                let writer = Writer::response(out, Key::ConsumerUpdate).u32(*correlation).u16(1);
                OffsetSpec::write(*offset, writer).end(0);
            }
            Self::Closed => Writer::response(out, Key::Close).u32(1).u16(1).end(0),
            Self::Heartbeat => Writer::command(out, Key::Heartbeat, 1).end(0),
        }
    }
}

/// Writes a frame of a publisher: entries as they lie in chunks, with their numbers and filter values.
pub fn publish<'a>(
    out: &mut BytesMut,
    publisher: u8,
    entries: impl Iterator<Item = (u64, Option<&'a [u8]>, &'a [u8])>,
) {
    Writer::command(out, Key::Publish, 2).u8(publisher).list(entries, write_entry).end(0);
}

fn write_entry<'a>(writer: Writer<'a>, (id, filter_value, entry): (u64, Option<&[u8]>, &[u8])) -> Writer<'a> {
    let writer = writer.u64(id);
    let writer = match filter_value {
        None => writer.u16(u16::MAX),
        Some(value) => {
            let length = value.len().min(usize::from(u16::MAX) - 1);
            writer.u16(length as u16).raw(&value[..length])
        }
    };
    writer.raw(entry)
}

impl<'a> Call<'a> {
    fn decode(key: Key, r: &mut Reader<'a>) -> Result<Self, Malformed> {
        Ok(match key {
            Key::PeerProperties => Self::PeerProperties(r.pairs()?),
            Key::SaslHandshake => Self::SaslHandshake,
            Key::SaslAuthenticate => {
                Self::SaslAuthenticate { mechanism: r.string()?, response: r.data()?.unwrap_or_default() }
            }
            Key::Open => Self::Open { vhost: r.string()? },
            Key::Close => Self::Close { code: r.u16()?, reason: r.string()? },
            Key::DeclarePublisher => {
                Self::DeclarePublisher { publisher: r.u8()?, reference: r.string()?, stream: r.string()? }
            }
            Key::QueryPublisherSequence => Self::QueryPublisherSequence { reference: r.string()?, stream: r.string()? },
            Key::DeletePublisher => Self::DeletePublisher { publisher: r.u8()? },
            Key::Subscribe => Self::Subscribe {
                subscription: r.u8()?,
                stream: r.string()?,
                offset: OffsetSpec::read_some(r)?,
                credit: r.u16()?,
                properties: r.optional_pairs()?,
            },
            Key::QueryOffset => Self::QueryOffset { reference: r.string()?, stream: r.string()? },
            Key::Unsubscribe => Self::Unsubscribe { subscription: r.u8()? },
            Key::Create => Self::Create { stream: r.string()?, arguments: r.pairs()? },
            Key::Delete => Self::Delete { stream: r.string()? },
            Key::Metadata => Self::Metadata { streams: r.strings()? },
            Key::Route => Self::Route { routing_key: r.string()?, super_stream: r.string()? },
            Key::Partitions => Self::Partitions { super_stream: r.string()? },
            Key::ExchangeCommandVersions => {
                let count = r.u32()?;
                let mut versions = Vec::new();
                for _ in 0..count {
                    versions.push(Versions { key: r.u16()?, min: r.u16()?, max: r.u16()? });
                }
                Self::ExchangeCommandVersions(versions)
            }
            Key::StreamStats => Self::StreamStats { stream: r.string()? },
            Key::CreateSuperStream => Self::CreateSuperStream {
                name: r.string()?,
                partitions: r.strings()?,
                binding_keys: r.strings()?,
                arguments: r.pairs()?,
            },
            Key::DeleteSuperStream => Self::DeleteSuperStream { name: r.string()? },
            Key::ResolveOffsetSpec => Self::ResolveOffsetSpec {
                stream: r.string()?,
                offset: OffsetSpec::read_some(r)?,
                properties: r.optional_pairs()?,
            },
            Key::Publish
            | Key::PublishConfirm
            | Key::PublishError
            | Key::Deliver
            | Key::Credit
            | Key::StoreOffset
            | Key::MetadataUpdate
            | Key::Tune
            | Key::Heartbeat
            | Key::ConsumerUpdate => return Err(Malformed("unexpected server-only command")),
        })
    }

    /// Which command it is.
    #[must_use]
    pub fn key(&self) -> Key {
        match self {
            Self::PeerProperties(_) => Key::PeerProperties,
            Self::SaslHandshake => Key::SaslHandshake,
            Self::SaslAuthenticate { .. } => Key::SaslAuthenticate,
            Self::Open { .. } => Key::Open,
            Self::Close { .. } => Key::Close,
            Self::DeclarePublisher { .. } => Key::DeclarePublisher,
            Self::QueryPublisherSequence { .. } => Key::QueryPublisherSequence,
            Self::DeletePublisher { .. } => Key::DeletePublisher,
            Self::Subscribe { .. } => Key::Subscribe,
            Self::QueryOffset { .. } => Key::QueryOffset,
            Self::Unsubscribe { .. } => Key::Unsubscribe,
            Self::Create { .. } => Key::Create,
            Self::Delete { .. } => Key::Delete,
            Self::Metadata { .. } => Key::Metadata,
            Self::Route { .. } => Key::Route,
            Self::Partitions { .. } => Key::Partitions,
            Self::ExchangeCommandVersions(_) => Key::ExchangeCommandVersions,
            Self::StreamStats { .. } => Key::StreamStats,
            Self::CreateSuperStream { .. } => Key::CreateSuperStream,
            Self::DeleteSuperStream { .. } => Key::DeleteSuperStream,
            Self::ResolveOffsetSpec { .. } => Key::ResolveOffsetSpec,
        }
    }

    fn encode(&self, correlation: u32, out: &mut BytesMut) {
        let w = Writer::command(out, self.key(), 1).u32(correlation);
        let w = match self {
            Self::PeerProperties(properties) => w.pairs(*properties),
            Self::SaslHandshake => w,
            Self::SaslAuthenticate { mechanism, response } => w.string(mechanism).data(response),
            Self::Open { vhost } => w.string(vhost),
            Self::Close { code, reason } => w.u16(*code).string(reason),
            Self::DeclarePublisher { publisher, reference, stream } => {
                w.u8(*publisher).string(reference).string(stream)
            }
            Self::DeletePublisher { publisher } => w.u8(*publisher),
            Self::Subscribe { subscription, stream, offset, credit, properties } => {
                let w = OffsetSpec::write(Some(*offset), w.u8(*subscription).string(stream));
                w.u16(*credit).pairs(*properties)
            }
            Self::QueryPublisherSequence { reference, stream } | Self::QueryOffset { reference, stream } => {
                w.string(reference).string(stream)
            }
            Self::Unsubscribe { subscription } => w.u8(*subscription),
            Self::Create { stream, arguments } => w.string(stream).pairs(*arguments),
            Self::Delete { stream } | Self::StreamStats { stream } => w.string(stream),
            Self::Metadata { streams } => w.strings(*streams),
            Self::Route { routing_key, super_stream } => w.string(routing_key).string(super_stream),
            Self::Partitions { super_stream } => w.string(super_stream),
            Self::ExchangeCommandVersions(versions) => {
                w.list(versions, |w, versions| w.u16(versions.key).u16(versions.min).u16(versions.max))
            }
            Self::CreateSuperStream { name, partitions, binding_keys, arguments } => {
                w.string(name).strings(*partitions).strings(*binding_keys).pairs(*arguments)
            }
            Self::DeleteSuperStream { name } => w.string(name),
            Self::ResolveOffsetSpec { stream, offset, properties } => {
                OffsetSpec::write(Some(*offset), w.string(stream)).pairs(*properties)
            }
        };
        w.end(0);
    }
}
