//! A blocking client of the stream protocol. [`crate::stream`] wraps it for a test node.

use std::collections::VecDeque;
use std::io::{self, Read, Write};

use bytes::BytesMut;

use stream_protocol::Code;
use stream_protocol::answer::Answer;
use stream_protocol::client::{answer, body, pairs_of};
use stream_protocol::frame::{FrameDecoder, SIZE_BYTES};
use stream_protocol::read::{Malformed, Pairs, Reader, Strings};
use stream_protocol::request::{Call, OffsetSpec, Request, publish};

/// What is read at a time, at least.
const READ_BYTES: usize = 64 * 1024;

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The socket.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The server says something that makes no sense.
    #[error("the server sent a malformed frame: {0}")]
    Malformed(#[from] Malformed),
    /// The server does not do it.
    #[error("{0}")]
    Refused(String),
}

/// An answer to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// What became of it.
    pub code: Result<Code, u16>,
    fields: Vec<u8>,
}

impl Reply {
    /// What else there is to say.
    #[must_use]
    pub fn fields(&self) -> Reader<'_> {
        Reader::new(&self.fields)
    }
}

/// A message of a publisher, with its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message<'a> {
    /// The number by which it is confirmed.
    pub id: u64,
    /// By what subscriptions can leave it out.
    pub filter_value: Option<&'a str>,
    /// What is stored.
    pub body: &'a [u8],
}

/// A connection.
#[derive(Debug)]
pub struct Client<S> {
    stream: S,
    input: Vec<u8>,
    /// Bytes of the input that are used up, and that are there.
    start: usize,
    end: usize,
    output: BytesMut,
    correlation: u32,
    /// Frames that came before an answer that was waited for.
    kept: VecDeque<Vec<u8>>,
    /// What the server said where it can be found: `advertised_host` and `advertised_port`.
    pub endpoint: (String, String),
}

impl<S: Read + Write> Client<S> {
    /// Logs in and opens a virtual host.
    ///
    /// # Errors
    /// The server does not let the client in.
    pub fn open(stream: S, user: &str, password: &str, vhost: &str) -> Result<Self, ClientError> {
        let mut client = Self::new(stream);
        let properties = pairs_of(&[("product", "WarrenMQ"), ("connection_name", "warrenmq-client")]);
        client.must(&Call::PeerProperties(pairs(&properties)))?;
        client.must(&Call::SaslHandshake)?;
        let response = format!("\0{user}\0{password}");
        client.must(&Call::SaslAuthenticate { mechanism: "PLAIN", response: response.as_bytes() })?;
        let (frame_max, heartbeat_secs) = client.wait_for(|answer| match answer {
            Answer::Tune { frame_max, .. } => Some((frame_max, 0)),
            _ => None,
        })?;
        client.send(&Request::Tune { frame_max, heartbeat_secs })?;
        let opened = client.must(&Call::Open { vhost })?;
        let properties = opened.fields().optional_pairs()?;
        let property = |name| properties.get(name).unwrap_or_default().to_owned();
        client.endpoint = (property("advertised_host"), property("advertised_port"));
        Ok(client)
    }

    /// A connection on which nothing was said.
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            input: vec![0; READ_BYTES],
            start: 0,
            end: 0,
            output: BytesMut::new(),
            correlation: 0,
            kept: VecDeque::new(),
            endpoint: Default::default(),
        }
    }

    /// What it is on.
    pub fn stream(&self) -> &S {
        &self.stream
    }

    // ---- commands ---------------------------------------------------------------------------------------------------

    /// Sends a command and waits for its answer. What else comes is kept for [`Client::next_frame`].
    ///
    /// # Errors
    /// The connection ended.
    pub fn call(&mut self, call: &Call<'_>) -> Result<Reply, ClientError> {
        self.correlation += 1;
        let (key, correlation) = (call.key(), self.correlation);
        self.send(&Request::Call(correlation, call.clone()))?;
        loop {
            let frame = self.read()?;
            match answer(&frame)? {
                Answer::Response { key: answered, correlation: of, code, fields }
                    if answered == key && of == correlation =>
                {
                    return Ok(Reply { code, fields: fields.rest().to_vec() });
                }
                Answer::Close { code, reason } => {
                    return Err(ClientError::Refused(format!("the server closed the connection: {code:?} {reason}")));
                }
                _ => self.kept.push_back(frame),
            }
        }
    }

    /// The same of a command that has to be carried out.
    ///
    /// # Errors
    /// It was not.
    pub fn must(&mut self, call: &Call<'_>) -> Result<Reply, ClientError> {
        let reply = self.call(call)?;
        match reply.code {
            Ok(Code::Ok) => Ok(reply),
            code => Err(ClientError::Refused(format!("{}: {code:?}", call.key().name()))),
        }
    }

    /// Sends a frame.
    ///
    /// # Errors
    /// The socket's.
    pub fn send(&mut self, request: &Request<'_>) -> io::Result<()> {
        self.output.clear();
        request.encode(&mut self.output);
        self.stream.write_all(&self.output)
    }

    /// Makes a stream.
    ///
    /// # Errors
    /// The connection ended.
    pub fn create(&mut self, stream: &str, arguments: &[(&str, &str)]) -> Result<Reply, ClientError> {
        let arguments = pairs_of(arguments);
        self.call(&Call::Create { stream, arguments: pairs(&arguments) })
    }

    /// Makes a super stream.
    ///
    /// # Errors
    /// The connection ended.
    pub fn create_super_stream(
        &mut self,
        name: &str,
        partitions: &[&str],
        keys: &[&str],
    ) -> Result<Reply, ClientError> {
        let (partitions, keys, arguments) = (strings_of(partitions), strings_of(keys), pairs_of(&[]));
        let (partitions, binding_keys) = (strings(&partitions), strings(&keys));
        self.call(&Call::CreateSuperStream { name, partitions, binding_keys, arguments: pairs(&arguments) })
    }

    /// Sends messages in one frame.
    ///
    /// # Errors
    /// The socket's.
    pub fn publish<'a>(&mut self, publisher: u8, messages: impl IntoIterator<Item = Message<'a>>) -> io::Result<()> {
        let mut entries = Vec::new();
        let places: Vec<_> = messages
            .into_iter()
            .map(|message| {
                let start = entries.len();
                let length = u32::try_from(message.body.len()).expect("messages are smaller than 2 GiB");
                entries.extend_from_slice(&length.to_be_bytes());
                entries.extend_from_slice(message.body);
                (message.id, message.filter_value.map(str::as_bytes), start..entries.len())
            })
            .collect();
        self.output.clear();
        let entry = |(id, value, place): (u64, Option<&'a [u8]>, std::ops::Range<usize>)| (id, value, &entries[place]);
        publish(&mut self.output, publisher, places.into_iter().map(entry));
        self.stream.write_all(&self.output)
    }

    /// Waits until so many messages of a publisher are confirmed. Answers their numbers, in the order in which they came.
    ///
    /// # Errors
    /// One is refused, or the connection ended.
    pub fn confirmed(&mut self, publisher: u8, count: usize) -> Result<Vec<u64>, ClientError> {
        let (mut ids, mut others) = (Vec::new(), Vec::new());
        while ids.len() < count {
            let frame = self.next_frame()?;
            let is_other = match answer(&frame)? {
                Answer::Confirm { publisher: of, ids: confirmed } if of == publisher => {
                    ids.extend(confirmed);
                    false
                }
                Answer::PublishError { id, code, .. } => {
                    return Err(ClientError::Refused(format!("message {id} was rejected: {code:?}")));
                }
                _ => true,
            };
            if is_other {
                others.push(frame);
            }
        }
        // A chunk for a subscription may come before the confirm: it is still to be taken.
        others.into_iter().rev().for_each(|frame| self.kept.push_front(frame));
        Ok(ids)
    }

    /// Subscribes to a stream.
    ///
    /// # Errors
    /// The connection ended.
    pub fn subscribe(
        &mut self,
        subscription: u8,
        stream: &str,
        offset: OffsetSpec,
        credit: u16,
        properties: &[(&str, &str)],
    ) -> Result<Reply, ClientError> {
        let properties = pairs_of(properties);
        self.call(&Call::Subscribe { subscription, stream, offset, credit, properties: pairs(&properties) })
    }

    // ---- what comes -------------------------------------------------------------------------------------------------

    /// Reads frames until `take` returns a value. Frames for which it returns `None` are skipped.
    ///
    /// # Errors
    /// The connection ended.
    pub fn wait_for<T>(&mut self, mut take: impl FnMut(Answer<'_>) -> Option<T>) -> Result<T, ClientError> {
        loop {
            let frame = self.next_frame()?;
            if let Some(taken) = take(answer(&frame)?) {
                return Ok(taken);
            }
        }
    }

    /// The next frame that is no answer to a command, for [`answer`].
    ///
    /// # Errors
    /// The connection ended.
    pub fn next_frame(&mut self) -> Result<Vec<u8>, ClientError> {
        match self.kept.pop_front() {
            Some(frame) => Ok(frame),
            None => self.read(),
        }
    }

    fn read(&mut self) -> Result<Vec<u8>, ClientError> {
        let decoder = FrameDecoder { frame_max: 0 };
        loop {
            let bytes = &self.input[self.start..self.end];
            if let Ok(Some((frame, used))) = decoder.decode(bytes) {
                let frame = frame.to_vec();
                self.start += used;
                return Ok(frame);
            }
            let needed = decoder.needed(bytes).ok().flatten().unwrap_or(SIZE_BYTES);
            self.input.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
            if self.input.len() < needed.max(self.end + 1) {
                self.input.resize(needed.max(READ_BYTES), 0);
            }
            match self.stream.read(&mut self.input[self.end..])? {
                0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
                read => self.end += read,
            }
        }
    }
}

fn strings_of(texts: &[&str]) -> BytesMut {
    body(|writer| writer.strings(texts))
}

fn pairs(bytes: &BytesMut) -> Pairs<'_> {
    Reader::new(bytes).pairs().expect("the data was encoded above")
}

fn strings(bytes: &BytesMut) -> Strings<'_> {
    Reader::new(bytes).strings().expect("the data was encoded above")
}
