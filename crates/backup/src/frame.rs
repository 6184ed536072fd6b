//! Frames: the checksummed units of backup files and of the protocol between the commands and a node.

use std::borrow::Borrow;
use std::io::{self, BufRead as _, BufReader, Read, Seek, Write};
use std::os::unix::net::UnixStream;

use anyhow::{Context as _, bail, ensure};
use crc32c::Crc32cReader;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The first bytes of every backup file.
pub(crate) const MAGIC: [u8; 8] = *b"WRNMQBAK";
/// The format version that this release writes, and the newest that it reads.
const VERSION: u32 = 1;
/// The magic, the version and their checksum.
const FILE_HEADER_BYTES: usize = 16;
/// The length of a frame's header.
pub(crate) const HEADER_BYTES: usize = 48;
/// The header without its own checksum.
const FIELD_BYTES: usize = HEADER_BYTES - 4;
/// The largest payload. It exceeds the largest configurable message, 512 MiB.
const MAX_PAYLOAD_BYTES: usize = 1 << 30;
/// The most memory that a length field can reserve. A larger payload grows as its bytes arrive.
const MAX_RESERVED_BYTES: usize = 2 << 20;

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A [`crate::Manifest`] as JSON.
    Manifest = 1,
    /// A block of queue messages.
    Messages = 2,
    /// A block of stream chunks.
    Chunks = 3,
    /// The last frame of a file or transfer.
    End = 4,
    /// A message of [`crate::protocol`] as JSON. It does not occur in files.
    Control = 5,
    /// The text of the error that ended a transfer. It does not occur in files.
    Error = 6,
    /// A [`crate::Missing`] as JSON. It follows the last block of an incomplete backup.
    Missing = 7,
}

/// The messages that a block holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct Span {
    /// The queue's ID in the manifest.
    pub queue: u64,
    /// The first sequence number or offset.
    pub first: u64,
    /// The number after the last one.
    pub end: u64,
    /// The number of messages.
    pub count: u64,
}

impl Span {
    /// Adds the messages that follow.
    pub(crate) fn extend(&mut self, next: Self) {
        let first = if self.count == 0 { next.first } else { self.first };
        *self = Self { first, count: self.count.saturating_add(next.count), ..next };
    }
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The type of the frame.
    pub kind: Kind,
    /// The length of the payload.
    pub length: u32,
    /// The contents of a block.
    pub span: Span,
    checksum: u32,
}

impl Header {
    /// The header for a payload.
    ///
    /// # Errors
    /// The payload is too large.
    pub fn new(kind: Kind, span: Span, payload: &[u8]) -> io::Result<Self> {
        let length = u32::try_from(payload.len()).ok().filter(|_| payload.len() <= MAX_PAYLOAD_BYTES);
        let length = length.ok_or_else(|| io::Error::other("a frame exceeds 1 GiB"))?;
        Ok(Self { kind, length, span, checksum: crc32c::crc32c(payload) })
    }

    pub(crate) fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..4].copy_from_slice(&(self.kind as u32).to_le_bytes());
        bytes[4..8].copy_from_slice(&self.length.to_le_bytes());
        let Span { queue, first, end, count } = self.span;
        for (field, number) in bytes[8..40].as_chunks_mut().0.iter_mut().zip([queue, first, end, count]) {
            *field = number.to_le_bytes();
        }
        bytes[40..FIELD_BYTES].copy_from_slice(&self.checksum.to_le_bytes());
        let checksum = crc32c::crc32c(&bytes[..FIELD_BYTES]);
        bytes[FIELD_BYTES..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; HEADER_BYTES]) -> anyhow::Result<Self> {
        let short = |at: usize| u32::from_le_bytes(std::array::from_fn(|index| bytes[at + index]));
        let long = |at: usize| u64::from_le_bytes(std::array::from_fn(|index| bytes[at + index]));
        ensure!(crc32c::crc32c(&bytes[..FIELD_BYTES]) == short(FIELD_BYTES), "the header checksum does not match");
        let kinds =
            [Kind::Manifest, Kind::Messages, Kind::Chunks, Kind::End, Kind::Control, Kind::Error, Kind::Missing];
        let kind = kinds.into_iter().find(|kind| *kind as u32 == short(0)).context("the frame type is unknown")?;
        ensure!(short(4) as usize <= MAX_PAYLOAD_BYTES, "the frame length exceeds 1 GiB");
        let span = Span { queue: long(8), first: long(16), end: long(24), count: long(32) };
        Ok(Self { kind, length: short(4), span, checksum: short(40) })
    }

    pub(crate) fn expect(&self, kind: Kind, payload: &[u8]) -> anyhow::Result<()> {
        ensure!(self.kind != Kind::Error, "{}", String::from_utf8_lossy(payload));
        ensure!(self.kind == kind, "expected a frame of type {kind:?}, found {:?}", self.kind);
        Ok(())
    }

    /// Whether the frame holds messages or chunks.
    #[must_use]
    pub fn is_block(&self) -> bool {
        matches!(self.kind, Kind::Messages | Kind::Chunks)
    }
}

/// The checksum of all frame headers so far. It detects missing, repeated and reordered frames.
fn chain(checksum: u32, header: &[u8; HEADER_BYTES]) -> u32 {
    crc32c::crc32c_append(checksum, &header[..FIELD_BYTES])
}

/// Writes frames.
#[derive(Debug)]
pub struct Writer<W> {
    out: W,
    checksum: u32,
    bytes: u64,
}

impl<W: Write> Writer<W> {
    /// A writer for a socket.
    pub fn new(out: W) -> Self {
        Self { out, checksum: 0, bytes: 0 }
    }

    /// A writer for a file. It writes the file header.
    pub(crate) fn for_file(mut out: W) -> io::Result<Self> {
        let fields = [&MAGIC[..], &VERSION.to_le_bytes()].concat();
        out.write_all(&[&fields[..], &crc32c::crc32c(&fields).to_le_bytes()].concat())?;
        Ok(Self { out, checksum: 0, bytes: FILE_HEADER_BYTES as u64 })
    }

    /// Writes a frame.
    ///
    /// # Errors
    /// The write fails.
    pub fn write(&mut self, header: &Header, payload: &[u8]) -> io::Result<()> {
        let encoded = header.encode();
        self.checksum = chain(self.checksum, &encoded);
        self.bytes += (HEADER_BYTES + payload.len()) as u64;
        self.out.write_all(&encoded)?;
        self.out.write_all(payload)
    }

    /// Writes a frame with a JSON payload.
    ///
    /// # Errors
    /// The write fails.
    pub fn json(&mut self, kind: Kind, value: &impl Serialize) -> io::Result<()> {
        let payload = serde_json::to_vec(value)?;
        self.write(&Header::new(kind, Span::default(), &payload)?, &payload)
    }

    /// Writes the end frame, and returns the checksum of the frames before it.
    ///
    /// # Errors
    /// The write fails.
    pub fn end(&mut self) -> io::Result<u32> {
        let checksum = self.checksum;
        self.write(&Header::new(Kind::End, Span { first: checksum.into(), ..Span::default() }, &[])?, &[])?;
        self.out.flush()?;
        Ok(checksum)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn into_inner(self) -> W {
        self.out
    }
}

/// Reads frames.
#[derive(Debug)]
pub struct Reader<R> {
    input: BufReader<R>,
    checksum: u32,
    /// The position of the current frame.
    position: u64,
    next_position: u64,
    /// The error for input that ends early.
    ended: &'static str,
}

impl<R: Read> Reader<R> {
    /// A reader for a socket.
    pub fn new(input: R) -> Self {
        Self {
            input: BufReader::new(input),
            checksum: 0,
            position: 0,
            next_position: 0,
            ended: "the connection was closed",
        }
    }

    /// A reader for a file. It checks the file header.
    pub(crate) fn for_file(input: R) -> anyhow::Result<Self> {
        let mut reader =
            Self { next_position: FILE_HEADER_BYTES as u64, ended: "the file is truncated", ..Self::new(input) };
        let bytes: [u8; FILE_HEADER_BYTES] = reader.exactly()?;
        let (fields, checksum) = bytes.split_at(FILE_HEADER_BYTES - 4);
        ensure!(fields.starts_with(&MAGIC), "the file is not a WarrenMQ backup");
        ensure!(crc32c::crc32c(fields).to_le_bytes() == checksum, "the file header is corrupt");
        let version = u32::from_le_bytes(std::array::from_fn(|index| fields[MAGIC.len() + index]));
        ensure!(version <= VERSION, "format version {version} needs a newer release; this one reads version {VERSION}");
        Ok(reader)
    }

    fn exactly<const N: usize>(&mut self) -> anyhow::Result<[u8; N]> {
        let mut bytes = [0; N];
        match self.input.read_exact(&mut bytes) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => bail!(self.ended),
            result => Ok(result.map(|()| bytes)?),
        }
    }

    /// Reads the next header. The caller then reads or skips the payload.
    ///
    /// # Errors
    /// The input is truncated or corrupt.
    pub fn header(&mut self) -> anyhow::Result<Header> {
        self.position = self.next_position;
        let bytes = self.exactly()?;
        let header = Header::decode(&bytes)?;
        self.next_position += HEADER_BYTES as u64 + u64::from(header.length);
        if header.kind == Kind::End {
            ensure!(header.span.first == u64::from(self.checksum), "frames are missing or out of order");
        } else {
            self.checksum = chain(self.checksum, &bytes);
        }
        Ok(header)
    }

    /// Reads and checks a payload. The buffer keeps its length between frames, so that it is not zeroed again.
    ///
    /// # Errors
    /// The input is truncated or corrupt.
    pub fn payload<'a>(&mut self, header: &Header, buffer: &'a mut Vec<u8>) -> anyhow::Result<&'a [u8]> {
        let (length, mut filled) = (header.length as usize, 0);
        while filled < length {
            let limit = length.min(filled + MAX_RESERVED_BYTES);
            buffer.resize(buffer.len().max(limit), 0);
            match self.input.read(&mut buffer[filled..limit]) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
        ensure!(filled == length, self.ended);
        ensure!(crc32c::crc32c(&buffer[..filled]) == header.checksum, "the checksum does not match");
        Ok(&buffer[..filled])
    }

    /// Reads a frame with a JSON payload. An error frame becomes its error.
    ///
    /// # Errors
    /// The input is truncated or corrupt, or the frame has another type.
    pub fn json<T: DeserializeOwned>(&mut self, kind: Kind) -> anyhow::Result<T> {
        let header = self.header()?;
        let mut buffer = Vec::new();
        let payload = self.payload(&header, &mut buffer)?;
        header.expect(kind, payload)?;
        serde_json::from_slice(payload).context("the JSON is invalid")
    }

    /// Like [`Self::json`], but it parses the payload as it arrives. That is slower, and needs no memory for the text.
    ///
    /// # Errors
    /// The input is truncated or corrupt, or the frame has another type.
    pub fn unbuffered_json<T: DeserializeOwned>(&mut self, kind: Kind) -> anyhow::Result<T> {
        let header = self.header()?;
        if header.kind != kind {
            header.expect(kind, self.payload(&header, &mut Vec::new())?)?;
        }
        let mut payload = Crc32cReader::new((&mut self.input).take(header.length.into()));
        let value = serde_json::from_reader(BufReader::new(&mut payload)).context("the JSON is invalid")?;
        ensure!(payload.crc32c() == header.checksum, "the checksum does not match");
        Ok(value)
    }

    /// Checks that a file ends with this frame, and returns the checksum of the frames before it.
    pub(crate) fn end(&mut self, header: &Header) -> anyhow::Result<u32> {
        header.expect(Kind::End, b"the file has an error frame")?;
        ensure!(self.input.read(&mut [0])? == 0, "data follows the end of the backup");
        Ok(self.checksum)
    }

    pub(crate) fn position(&self) -> u64 {
        self.position
    }
}

impl<S: Read + Borrow<UnixStream>> Reader<S> {
    /// Whether the peer has sent data or closed the connection. It does not wait. No other thread may use the socket meanwhile.
    ///
    /// # Errors
    /// The socket's blocking mode cannot be changed.
    pub fn is_readable(&mut self) -> io::Result<bool> {
        UnixStream::set_nonblocking(self.input.get_ref().borrow(), true)?;
        let would_block = self.input.fill_buf().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        UnixStream::set_nonblocking(self.input.get_ref().borrow(), false)?;
        Ok(!would_block)
    }
}

impl<R: Read + Seek> Reader<R> {
    pub(crate) fn skip(&mut self, header: &Header) -> io::Result<()> {
        self.input.seek_relative(header.length.into())
    }
}
