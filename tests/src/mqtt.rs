//! A raw MQTT client that is independent of the broker's codec.

use std::collections::{BTreeSet, VecDeque};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};

use crate::{Http, Node, PATIENCE, Setup};

/// The first bytes of packets.
#[expect(missing_docs, reason = "the names are those of the specification")]
pub mod kind {
    pub const CONNACK: u8 = 0x20;
    pub const PUBACK: u8 = 0x40;
    pub const PUBREC: u8 = 0x50;
    pub const PUBREL: u8 = 0x62;
    pub const PUBCOMP: u8 = 0x70;
    pub const SUBACK: u8 = 0x90;
    pub const UNSUBACK: u8 = 0xB0;
    pub const PINGRESP: u8 = 0xD0;
    pub const DISCONNECT: u8 = 0xE0;
}

/// The configuration that puts the listeners on free ports.
pub const LISTENERS: &str = "mqtt.listeners.tcp.1 = 127.0.0.1:0\nweb_mqtt.tcp.ip = 127.0.0.1\nweb_mqtt.tcp.port = 0\n";

/// Enables the MQTT plugins.
pub fn enable(setup: &mut Setup) {
    setup.environment.push(("RABBITMQ_ENABLED_PLUGINS".into(), "rabbitmq_web_mqtt".into()));
}

/// Starts a node with MQTT and further configuration.
#[track_caller]
pub fn start(config: &str) -> Node {
    let mut setup = Setup::config(&format!("{LISTENERS}{config}"));
    enable(&mut setup);
    Node::start_as(setup)
}

/// The address of a node's MQTT listener.
#[track_caller]
pub fn address(node: &Node) -> SocketAddr {
    Http::told(node, "MQTT").address
}

/// A string or binary data with its length.
pub fn string(text: impl AsRef<[u8]>) -> Vec<u8> {
    let length = u16::try_from(text.as_ref().len()).expect("a short string");
    [&length.to_be_bytes(), text.as_ref()].concat()
}

/// Bytes with their length as a variable byte integer.
pub fn sized(bytes: &[u8]) -> Vec<u8> {
    let (mut out, mut length) = (Vec::new(), bytes.len());
    while length > 127 {
        out.push(length as u8 | 128);
        length >>= 7;
    }
    [&out, &[length as u8][..], bytes].concat()
}

/// A packet.
pub fn packet(first: u8, body: &[u8]) -> Vec<u8> {
    [&[first][..], &sized(body)].concat()
}

/// A property with a four-byte value.
pub fn number_property(id: u8, value: u32) -> Vec<u8> {
    [&[id][..], &value.to_be_bytes()].concat()
}

/// A CONNECT packet.
#[derive(Clone, Debug)]
pub struct Connect {
    /// 3, 4 or 5.
    pub version: u8,
    /// The client identifier.
    pub client_id: String,
    /// Clean Start.
    pub clean: bool,
    /// The keep-alive interval in seconds.
    pub keep_alive: u16,
    /// The encoded properties.
    pub properties: Vec<u8>,
    /// The user name and password.
    pub login: Option<(String, String)>,
    /// The topic and delay of a retained will with QoS 1. Its payload is the client identifier.
    pub will: Option<(String, u32)>,
    /// Replaces the payload of the will.
    pub will_payload: Option<String>,
}

impl Connect {
    /// A clean MQTT 5.0 session of `guest`.
    pub fn clean(client_id: &str) -> Self {
        let (client_id, login) = (client_id.to_owned(), Some(("guest".to_owned(), "guest".to_owned())));
        Self {
            version: 5,
            client_id,
            clean: true,
            keep_alive: 0,
            properties: Vec::new(),
            login,
            will: None,
            will_payload: None,
        }
    }

    /// An MQTT 5.0 session that expires after an hour.
    pub fn persistent(client_id: &str) -> Self {
        Self { clean: false, properties: number_property(17, 3600), ..Self::clean(client_id) }
    }

    /// The same with other credentials.
    pub fn login(self, user: &str, password: &str) -> Self {
        Self { login: Some((user.to_owned(), password.to_owned())), ..self }
    }

    /// The same with a will.
    pub fn will(self, topic: &str, delay_secs: u32) -> Self {
        Self { will: Some((topic.to_owned(), delay_secs)), ..self }
    }

    /// The encoded packet.
    pub fn bytes(&self) -> Vec<u8> {
        let properties = |bytes: &[u8]| if self.version == 5 { sized(bytes) } else { Vec::new() };
        let flags =
            u8::from(self.clean) * 2 + u8::from(self.will.is_some()) * 0x2C + u8::from(self.login.is_some()) * 0xC0;
        let mut body = string(if self.version == 3 { "MQIsdp" } else { "MQTT" });
        body.extend([self.version, flags]);
        body.extend(
            [&self.keep_alive.to_be_bytes()[..], &properties(&self.properties), &string(&self.client_id)].concat(),
        );
        if let Some((topic, delay)) = &self.will {
            let payload = self.will_payload.as_ref().unwrap_or(&self.client_id);
            body.extend([properties(&number_property(24, *delay)), string(topic), string(payload)].concat());
        }
        if let Some((user, password)) = &self.login {
            body.extend([string(user), string(password)].concat());
        }
        packet(0x10, &body)
    }

    /// Sends the packet on a new connection, and returns the client with the CONNACK's reason code.
    #[track_caller]
    pub fn attempt(&self, address: SocketAddr) -> (Client, u8) {
        let mut client = Client::over(address, self.version);
        client.send(&self.bytes());
        let connack = client.expect(kind::CONNACK);
        client.session_present = connack[0] == 1;
        (client, connack[1])
    }

    /// Connects successfully.
    #[track_caller]
    pub fn to(&self, node: &Node) -> Client {
        let (client, code) = self.attempt(address(node));
        assert_eq!(code, 0, "{self:?} is refused");
        client
    }
}

/// A PUBLISH packet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of the specification")]
pub struct Publish {
    pub topic: String,
    pub payload: Vec<u8>,
    pub qos: u8,
    pub retain: bool,
    pub dup: bool,
    pub id: u16,
    pub properties: Vec<u8>,
}

impl Publish {
    /// A message with packet identifier 1.
    pub fn new(topic: &str, payload: impl AsRef<[u8]>, qos: u8) -> Self {
        Self { topic: topic.to_owned(), payload: payload.as_ref().to_vec(), qos, id: 1, ..Self::default() }
    }

    /// The same with the RETAIN flag.
    pub fn retained(self) -> Self {
        Self { retain: true, ..self }
    }

    /// The encoded packet.
    pub fn bytes(&self, version: u8) -> Vec<u8> {
        let id = if self.qos > 0 { &self.id.to_be_bytes()[..] } else { &[] };
        let properties = if version == 5 { sized(&self.properties) } else { Vec::new() };
        let first = 0x30 | u8::from(self.dup) << 3 | self.qos << 1 | u8::from(self.retain);
        packet(first, &[&string(&self.topic), id, &properties, &self.payload].concat())
    }

    fn decode(version: u8, first: u8, body: &[u8]) -> Self {
        let number = |bytes: &[u8]| u16::from_be_bytes([bytes[0], bytes[1]]);
        let (topic, rest) = body[2..].split_at(number(body).into());
        let qos = first >> 1 & 3;
        let (id, mut rest) = if qos > 0 { (number(rest), &rest[2..]) } else { (0, rest) };
        let length = if version == 5 { read_length(&mut rest).expect("the length of the properties") } else { 0 };
        let (properties, payload) = (rest[..length].to_vec(), rest[length..].to_vec());
        let topic = String::from_utf8(topic.to_vec()).expect("the topic is UTF-8");
        Self { topic, payload, qos, retain: first & 1 != 0, dup: first & 8 != 0, id, properties }
    }

    /// The topic and the payload, separated by a space.
    pub fn text(&self) -> String {
        format!("{} {}", self.topic, String::from_utf8_lossy(&self.payload))
    }
}

fn read_length(input: &mut impl std::io::Read) -> std::io::Result<usize> {
    let mut length = 0;
    for shift in (0..).step_by(7) {
        let mut byte = [0];
        input.read_exact(&mut byte)?;
        length |= usize::from(byte[0] & 127) << shift;
        if byte[0] < 128 {
            break;
        }
    }
    Ok(length)
}

/// A connection.
#[derive(Debug)]
pub struct Client {
    socket: TcpStream,
    version: u8,
    /// Messages that arrived while the client waited for another packet.
    messages: VecDeque<Publish>,
    /// The Session Present flag of the CONNACK.
    pub session_present: bool,
}

impl Client {
    /// A connection on which nothing has been sent.
    #[track_caller]
    pub fn over(address: SocketAddr, version: u8) -> Self {
        let socket = TcpStream::connect(address).expect("the listener accepts connections");
        socket.set_read_timeout(Some(PATIENCE)).and_then(|()| socket.set_nodelay(true)).expect("socket options");
        Self { socket, version, messages: VecDeque::new(), session_present: false }
    }

    /// Sends bytes. A closed connection shows when the client reads.
    pub fn send(&mut self, bytes: &[u8]) {
        let _ = self.socket.write_all(bytes);
    }

    /// The next packet's first byte and body, or `None` if the broker has closed the connection.
    #[track_caller]
    fn read(&mut self) -> Option<(u8, Vec<u8>)> {
        let mut first = [0];
        let body = self.socket.read_exact(&mut first).and_then(|()| {
            let mut body = vec![0; read_length(&mut self.socket)?];
            self.socket.read_exact(&mut body).map(|()| body)
        });
        match body {
            Ok(body) => Some((first[0], body)),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                panic!("no packet within {PATIENCE:?}")
            }
            Err(_) => None,
        }
    }

    /// The next packet that is not a PUBLISH, or `None` if the broker has closed the connection.
    #[track_caller]
    pub fn response(&mut self) -> Option<(u8, Vec<u8>)> {
        loop {
            match self.read()? {
                (first @ 0x30..=0x3F, body) => self.messages.push_back(Publish::decode(self.version, first, &body)),
                other => return Some(other),
            }
        }
    }

    /// The body of the next response, which must be of this kind.
    #[track_caller]
    pub fn expect(&mut self, kind: u8) -> Vec<u8> {
        let response = self.response();
        assert_eq!(response.as_ref().map(|(first, _)| *first), Some(kind), "{response:x?}");
        response.map(|(_, body)| body).unwrap_or_default()
    }

    /// Waits until the broker closes the connection, and returns the reason code of its DISCONNECT.
    #[track_caller]
    pub fn closed(&mut self) -> Option<u8> {
        let mut reason = None;
        while let Some((first, body)) = self.response() {
            reason = body.first().copied().filter(|_| first == kind::DISCONNECT);
        }
        reason
    }

    /// Subscribes with an options byte, and returns the reason code.
    #[track_caller]
    pub fn try_subscribe(&mut self, filter: &str, options: u8) -> u8 {
        let head: &[u8] = if self.version == 5 { &[0, 1, 0] } else { &[0, 1] };
        self.send(&packet(0x82, &[head, &string(filter), &[options]].concat()));
        self.expect(kind::SUBACK)[head.len()]
    }

    /// Subscribes successfully.
    #[track_caller]
    pub fn subscribed(mut self, filter: &str, options: u8) -> Self {
        assert_eq!(self.try_subscribe(filter, options), options & 3, "{filter}");
        self
    }

    /// Unsubscribes with MQTT 5.0, and returns the reason code.
    #[track_caller]
    pub fn unsubscribe(&mut self, filter: &str) -> u8 {
        self.send(&packet(0xA2, &[&[0, 1, 0][..], &string(filter)].concat()));
        self.expect(kind::UNSUBACK)[3]
    }

    /// Sends a PUBLISH without waiting.
    pub fn send_message(&mut self, message: &Publish) {
        self.send(&message.bytes(self.version));
    }

    /// Sends a PUBACK, PUBREC, PUBREL or PUBCOMP.
    pub fn send_ack(&mut self, kind: u8, id: u16) {
        self.send(&packet(kind, &id.to_be_bytes()));
    }

    /// Publishes a message, completes its exchange, and returns the reason code.
    #[track_caller]
    pub fn publish(&mut self, message: &Publish) -> u8 {
        self.send_message(message);
        if message.qos == 0 {
            self.ping();
            return 0;
        }
        let ack = self.expect(if message.qos == 1 { kind::PUBACK } else { kind::PUBREC });
        assert_eq!(ack[..2], message.id.to_be_bytes());
        let reason = ack.get(2).copied().unwrap_or(0);
        if message.qos == 2 && reason < 0x80 {
            self.send_ack(kind::PUBREL, message.id);
            self.expect(kind::PUBCOMP);
        }
        reason
    }

    /// Waits until the broker has read everything that was sent.
    #[track_caller]
    pub fn ping(&mut self) {
        self.send(&[0xC0, 0]);
        self.expect(kind::PINGRESP);
    }

    /// The next message, which stays unacknowledged.
    #[track_caller]
    pub fn peek(&mut self) -> Publish {
        if let Some(message) = self.messages.pop_front() {
            return message;
        }
        match self.read() {
            Some((first @ 0x30..=0x3F, body)) => Publish::decode(self.version, first, &body),
            other => panic!("expected a PUBLISH, got {other:x?}"),
        }
    }

    /// The next message, with its exchange completed.
    #[track_caller]
    pub fn receive(&mut self) -> Publish {
        let message = self.peek();
        match message.qos {
            0 => {}
            1 => self.send_ack(kind::PUBACK, message.id),
            _ => {
                self.send_ack(kind::PUBREC, message.id);
                self.expect(kind::PUBREL);
                self.send_ack(kind::PUBCOMP, message.id);
            }
        }
        message
    }

    /// Answers the next packet as a QoS 2 subscriber does. `unreleased` is its session state, and `deliver` receives a new message.
    #[track_caller]
    pub fn serve_exactly_once(&mut self, unreleased: &mut BTreeSet<u16>, deliver: impl FnOnce(Publish)) {
        match self.read() {
            Some((first @ 0x30..=0x3F, body)) => {
                let message = Publish::decode(self.version, first, &body);
                self.send_ack(kind::PUBREC, message.id);
                if unreleased.insert(message.id) {
                    deliver(message);
                }
            }
            Some((kind::PUBREL, body)) => {
                let id = u16::from_be_bytes([body[0], body[1]]);
                unreleased.remove(&id);
                self.send_ack(kind::PUBCOMP, id);
            }
            other => panic!("expected a PUBLISH or PUBREL, got {other:x?}"),
        }
    }

    /// The [texts](Publish::text) of the next messages.
    #[track_caller]
    pub fn texts(&mut self, count: usize) -> Vec<String> {
        (0..count).map(|_| self.receive().text()).collect()
    }

    /// The number of messages that have arrived and were not taken yet.
    pub fn arrived(&self) -> usize {
        self.messages.len()
    }

    /// Sends DISCONNECT and waits for the end of the connection.
    #[track_caller]
    pub fn disconnect(mut self) {
        self.send(&[kind::DISCONNECT, 0]);
        assert_eq!(self.closed(), None);
    }

    /// Ends the connection without DISCONNECT, and waits until the broker has noticed.
    #[track_caller]
    pub fn hang_up(mut self) {
        let _ = self.socket.shutdown(Shutdown::Write);
        self.closed();
    }
}
