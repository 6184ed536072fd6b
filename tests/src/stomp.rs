//! A raw STOMP client. It shares no code with the broker, and leaves header escapes as they are.

use std::collections::VecDeque;
use std::io::{BufRead as _, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

use crate::{Http, Node, PATIENCE, Setup};

/// Enables both STOMP plugins on ports that the system chooses.
pub fn enable(setup: &mut Setup) {
    let listeners = "stomp.listeners.tcp.1 = 127.0.0.1:0\nweb_stomp.tcp.ip = 127.0.0.1\nweb_stomp.tcp.port = 0\n";
    setup.config.get_or_insert_default().insert_str(0, listeners);
    setup.environment.push(("RABBITMQ_ENABLED_PLUGINS".into(), "rabbitmq_web_stomp".into()));
}

/// Starts a node with both STOMP plugins and this configuration.
#[track_caller]
pub fn start(config: &str) -> Node {
    let mut setup = Setup::config(config);
    enable(&mut setup);
    Node::start_as(setup)
}

/// The address of a node's STOMP listener.
#[track_caller]
pub fn address(node: &Node) -> SocketAddr {
    Http::told(node, "STOMP").address
}

/// Encodes a frame. `headers` has one header per line.
pub fn encode(command: &str, headers: &str, body: impl AsRef<[u8]>) -> Vec<u8> {
    let head: String = [command].into_iter().chain(headers.lines()).flat_map(|line| [line, "\n"]).collect();
    [head.as_bytes(), b"\n", body.as_ref(), b"\0"].concat()
}

/// A frame of the server.
#[derive(Debug)]
pub struct Frame {
    /// The command.
    pub command: String,
    /// The header lines.
    pub headers: Vec<String>,
    /// The body.
    pub body: Vec<u8>,
}

impl Frame {
    /// The value of a header.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.headers.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The header line with which a STOMP 1.2 client acknowledges this message.
    #[track_caller]
    pub fn id(&self) -> String {
        format!("id:{}", self.get("ack").expect("an ack header"))
    }
}

trait Transport: Read + Write + Send {}
impl<T: Read + Write + Send> Transport for T {}

/// A connection.
pub struct Stomp {
    socket: BufReader<Box<dyn Transport>>,
    /// The messages that arrived while the client waited for another frame.
    messages: VecDeque<Frame>,
    receipts: u64,
}

impl Stomp {
    /// Connects as the default user with STOMP 1.2.
    #[track_caller]
    pub fn open(node: &Node) -> Stomp {
        Stomp::connect(address(node)).logged_in("")
    }

    /// Opens a socket and sends nothing.
    #[track_caller]
    pub fn connect(address: SocketAddr) -> Stomp {
        let socket = TcpStream::connect(address).expect("the node accepts a connection");
        socket.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        socket.set_nodelay(true).expect("a socket option");
        Stomp::over(socket)
    }

    /// Uses another transport and sends nothing.
    pub fn over(socket: impl Read + Write + Send + 'static) -> Stomp {
        Stomp { socket: BufReader::new(Box::new(socket)), messages: VecDeque::new(), receipts: 0 }
    }

    /// Sends CONNECT with these headers, which may override the version, and returns the answer.
    #[track_caller]
    pub fn log_in(&mut self, headers: &str) -> Frame {
        self.send("CONNECT", format!("{headers}\naccept-version:1.2").trim(), "").answer()
    }

    /// Like [`Stomp::log_in`], but requires success.
    #[track_caller]
    pub fn logged_in(mut self, headers: &str) -> Stomp {
        let answer = self.log_in(headers);
        assert_eq!(answer.command, "CONNECTED", "{}", answer.text());
        self
    }

    /// Sends bytes. The server may have closed the connection, which the next read shows.
    pub fn send_bytes(&mut self, bytes: &[u8]) -> &mut Stomp {
        let _ = self.socket.get_mut().write_all(bytes);
        self
    }

    /// Sends a frame without waiting.
    pub fn send(&mut self, command: &str, headers: &str, body: impl AsRef<[u8]>) -> &mut Stomp {
        self.send_bytes(&encode(command, headers, body))
    }

    /// Sends a frame without a body and waits for its receipt.
    #[track_caller]
    pub fn call(&mut self, command: &str, headers: &str) -> &mut Stomp {
        self.call_with(command, headers, "")
    }

    /// Sends a message and waits for its receipt.
    #[track_caller]
    pub fn publish(&mut self, destination: &str, body: &str) -> &mut Stomp {
        self.call_with("SEND", &format!("destination:{destination}"), body)
    }

    /// Sends a frame and waits for its receipt.
    #[track_caller]
    pub fn call_with(&mut self, command: &str, headers: &str, body: impl AsRef<[u8]>) -> &mut Stomp {
        self.receipts += 1;
        let id = self.receipts.to_string();
        self.send(command, &format!("receipt:{id}\n{headers}"), body).receipt(&id)
    }

    /// Expects this receipt.
    #[track_caller]
    pub fn receipt(&mut self, id: &str) -> &mut Stomp {
        let answer = self.answer();
        assert_eq!((&*answer.command, answer.get("receipt-id")), ("RECEIPT", Some(id)), "{}", answer.text());
        self
    }

    /// Expects an ERROR frame with this `message` header.
    #[track_caller]
    pub fn error(&mut self, message: &str) -> Frame {
        let answer = self.answer();
        assert_eq!((&*answer.command, answer.get("message")), ("ERROR", Some(message)), "{}", answer.text());
        answer
    }

    /// The next frame that is not a MESSAGE.
    #[track_caller]
    pub fn answer(&mut self) -> Frame {
        loop {
            match self.frame().expect("the connection is open") {
                frame if frame.command == "MESSAGE" => self.messages.push_back(frame),
                frame => return frame,
            }
        }
    }

    /// The next MESSAGE.
    #[track_caller]
    pub fn message(&mut self) -> Frame {
        let frame = self.messages.pop_front().or_else(|| self.frame()).expect("the connection is open");
        assert_eq!(frame.command, "MESSAGE", "{:?}: {}", frame.headers, frame.text());
        frame
    }

    /// Expects the server to close the connection without another frame.
    #[track_caller]
    pub fn is_closed(&mut self) {
        let frame = self.frame();
        assert!(frame.is_none(), "the server sent {frame:?}");
    }

    /// Sends DISCONNECT, and waits for its receipt and for the end of the connection.
    #[track_caller]
    pub fn disconnect(&mut self) {
        self.call("DISCONNECT", "").is_closed();
    }

    /// Reads the next line. Returns `None` at the end of the connection.
    #[track_caller]
    pub fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        match self.socket.read_line(&mut line) {
            Err(error) if error.kind() == ErrorKind::ConnectionReset => None,
            read => (read.expect("the server sends or closes") > 0).then(|| line.trim_end_matches('\n').to_owned()),
        }
    }

    /// The next frame, or `None` at the end of the connection.
    #[track_caller]
    pub fn frame(&mut self) -> Option<Frame> {
        let command = std::iter::from_fn(|| self.line()).find(|line| !line.is_empty())?;
        let headers = std::iter::from_fn(|| self.line()).take_while(|line| !line.is_empty()).collect();
        let mut frame = Frame { command, headers, body: Vec::new() };
        let length = frame.get("content-length").map_or(0, |length| length.parse().expect("a length"));
        frame.body.resize(length + 2, 0);
        self.socket.read_exact(&mut frame.body).expect("the whole frame");
        assert_eq!(frame.body.split_off(length), b"\0\n");
        Some(frame)
    }
}
