//! A client of the stream protocol. Its codec is that of the broker (`stream_protocol`): official clients are what tells whether that is right.

use std::net::{SocketAddr, TcpStream};

use stream_protocol::Code;
use stream_protocol::answer::Answer;
use stream_protocol::chunk::Chunk;
use stream_protocol::client::answer;
use stream_protocol::request::{Call, OffsetSpec, Request};

use crate::stream_client::{Client, Message};
use crate::{Http, Node, PATIENCE};

/// The configuration of a node that takes clients of the stream protocol on a free port.
pub const WITH_STREAMS: &str = "stream.listeners.tcp.default = 127.0.0.1:0\n";

/// A connection.
pub struct StreamClient(pub Client<TcpStream>);

impl StreamClient {
    /// Where a node that was started with [`WITH_STREAMS`] takes such clients.
    #[track_caller]
    pub fn address(node: &Node) -> SocketAddr {
        Http::told(node, "stream protocol").address
    }

    /// An open connection of `guest`.
    #[track_caller]
    pub fn open(node: &Node) -> StreamClient {
        StreamClient::log_in(node, "guest", "guest").unwrap_or_else(|error| panic!("not let in: {error}"))
    }

    /// A connection of somebody, or why there is none.
    #[track_caller]
    pub fn log_in(node: &Node, user: &str, password: &str) -> Result<StreamClient, String> {
        StreamClient::connect(StreamClient::address(node), user, password)
    }

    /// Like [`StreamClient::log_in`], for a known address.
    pub fn connect(address: SocketAddr, user: &str, password: &str) -> Result<StreamClient, String> {
        let socket = TcpStream::connect(address).expect("the node listens");
        socket.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        socket.set_nodelay(true).expect("an option");
        Client::open(socket, user, password, "/").map(StreamClient).map_err(|error| error.to_string())
    }

    /// What becomes of a command.
    #[track_caller]
    pub fn code(&mut self, call: &Call<'_>) -> Code {
        let reply = self.0.call(call).unwrap_or_else(|error| panic!("{call:?}: {error}"));
        reply.code.unwrap_or_else(|number| panic!("{call:?}: an unknown code, {number}"))
    }

    /// The number with which a question is answered.
    #[track_caller]
    pub fn number(&mut self, call: &Call<'_>) -> u64 {
        self.0.must(call).unwrap_or_else(|error| panic!("{call:?}: {error}")).fields().u64().expect("a number")
    }

    /// Stores an offset, and waits until the node has read that.
    #[track_caller]
    pub fn store_offset(&mut self, reference: &str, stream: &str, offset: u64) {
        self.0.send(&Request::StoreOffset { reference, stream, offset }).expect("sent");
        assert_eq!(self.code(&Call::StreamStats { stream }), Code::Ok);
    }

    /// Makes a stream, which must succeed.
    #[track_caller]
    pub fn create(&mut self, stream: &str) {
        assert_eq!(self.0.create(stream, &[]).expect("an answer").code, Ok(Code::Ok));
    }

    /// Begins to publish.
    #[track_caller]
    pub fn publisher(&mut self, publisher: u8, reference: &str, stream: &str) {
        assert_eq!(self.code(&Call::DeclarePublisher { publisher, reference, stream }), Code::Ok);
    }

    /// Publishes texts with these numbers in one frame, and waits until they are confirmed.
    #[track_caller]
    pub fn publish(&mut self, publisher: u8, messages: &[(u64, &str)]) {
        let messages = messages.iter().map(|(id, body)| Message { id: *id, filter_value: None, body: body.as_bytes() });
        self.publish_filtered(publisher, messages.collect());
    }

    /// The same with filter values.
    #[track_caller]
    pub fn publish_filtered(&mut self, publisher: u8, messages: Vec<Message<'_>>) {
        let count = messages.len();
        self.0.publish(publisher, messages).expect("sent");
        self.0.confirmed(publisher, count).unwrap_or_else(|error| panic!("not confirmed: {error}"));
    }

    /// Begins to read.
    #[track_caller]
    pub fn subscribe(&mut self, subscription: u8, stream: &str, from: OffsetSpec, credit: u16, with: &[(&str, &str)]) {
        let reply = self.0.subscribe(subscription, stream, from, credit, with).expect("an answer");
        assert_eq!(reply.code, Ok(Code::Ok));
    }

    /// Lets a subscription have more chunks.
    #[track_caller]
    pub fn credit(&mut self, subscription: u8, credit: u16) {
        self.0.send(&Request::Credit { subscription, credit }).expect("sent");
    }

    /// Waits for a chunk: its messages with their offsets.
    #[track_caller]
    pub fn chunk(&mut self) -> Vec<(u64, String)> {
        loop {
            let frame = self.0.next_frame().unwrap_or_else(|error| panic!("no chunk: {error}"));
            let Answer::Deliver { chunk, .. } = answer(&frame).expect("an answer") else { continue };
            let chunk = Chunk::decode(chunk).expect("a chunk");
            let message = |(offset, entry): (u64, stream_protocol::publish::Entry<'_>)| {
                (offset, String::from_utf8_lossy(entry.data()).into_owned())
            };
            return chunk.entries().map(|entry| message(entry.expect("an entry"))).collect();
        }
    }

    /// Waits for so many messages, in as many chunks as they come in.
    #[track_caller]
    pub fn messages(&mut self, count: usize) -> Vec<(u64, String)> {
        let mut messages = Vec::new();
        while messages.len() < count {
            messages.extend(self.chunk());
        }
        messages
    }

    /// Waits until a single active consumer is told something, and answers it.
    #[track_caller]
    pub fn consumer_update(&mut self, from: Option<OffsetSpec>) -> (u8, bool) {
        let update = self.0.wait_for(|answer| match answer {
            Answer::ConsumerUpdate { correlation, subscription, is_active } => {
                Some((correlation, subscription, is_active))
            }
            _ => None,
        });
        let (correlation, subscription, is_active) = update.unwrap_or_else(|error| panic!("no update: {error}"));
        self.0.send(&Request::ConsumerUpdated { correlation, offset: from }).expect("sent");
        (subscription, is_active)
    }
}
