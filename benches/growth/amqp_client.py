"""An AMQP 0-9-1 client that pipelines prepared frames, so that it needs little CPU time."""

import socket
from collections.abc import Iterable, Mapping, Sequence
from struct import pack, unpack_from

Table = Mapping[str, bool | int | str]

TIMEOUT_SECONDS = 300
FRAME_MAX = 131_072
# Requests in flight. Their replies fit into the socket buffers, so a write cannot wait for a read.
WINDOW = 200
CONNECTION_CLOSE, CHANNEL_CLOSE = (10, 50), (20, 40)
DELIVER, GET_OK, ACK, NACK = (60, 60), (60, 71), (60, 80), (60, 120)


def short(text: str) -> bytes:
    return bytes([len(text)]) + text.encode()


def table(entries: Table | None) -> bytes:
    def value(item: bool | int | str) -> bytes:
        if isinstance(item, bool):
            return b"t" + bytes([item])
        return b"l" + pack(">q", item) if isinstance(item, int) else b"S" + pack(">I", len(item)) + item.encode()

    body = b"".join(short(key) + value(item) for key, item in (entries or {}).items())
    return pack(">I", len(body)) + body


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    return pack(">BHI", kind, channel, len(payload)) + payload + b"\xce"


def method(class_id: int, method_id: int, fields: bytes = b"") -> bytes:
    """Returns the payload of a method frame. `Client` chooses the channel."""
    return pack(">HH", class_id, method_id) + fields


OPEN_CHANNEL = method(20, 10, b"\0")
CLOSE_CHANNEL = method(*CHANNEL_CLOSE, pack(">H", 200) + bytes(5))
SELECT_CONFIRMS = method(85, 10, b"\0")
SELECT_TRANSACTIONS, COMMIT = method(90, 10), method(90, 20)
PASSIVE, DURABLE, EXCLUSIVE, AUTO_DELETE = 1, 2, 4, 8


def declare_queue(name: str, arguments: Table | None = None, flags: int = DURABLE) -> bytes:
    return method(50, 10, bytes(2) + short(name) + bytes([flags]) + table(arguments))


def delete_queue(name: str) -> bytes:
    return method(50, 40, bytes(2) + short(name) + b"\0")


def purge_queue(name: str) -> bytes:
    return method(50, 30, bytes(2) + short(name) + b"\0")


def declare_exchange(name: str, kind: str, arguments: Table | None = None) -> bytes:
    return method(40, 10, bytes(2) + short(name) + short(kind) + bytes([DURABLE]) + table(arguments))


def delete_exchange(name: str) -> bytes:
    return method(40, 20, bytes(2) + short(name) + b"\0")


def bind(queue: str, exchange: str, key: str, arguments: Table | None = None) -> bytes:
    return method(50, 20, bytes(2) + short(queue) + short(exchange) + short(key) + b"\0" + table(arguments))


def unbind(queue: str, exchange: str, key: str, arguments: Table | None = None) -> bytes:
    return method(50, 50, bytes(2) + short(queue) + short(exchange) + short(key) + table(arguments))


def bind_exchange(destination: str, source: str, key: str) -> bytes:
    return method(40, 30, bytes(2) + short(destination) + short(source) + short(key) + b"\0" + table(None))


def qos(prefetch: int) -> bytes:
    return method(60, 10, pack(">IHB", 0, prefetch, 0))


def consume(queue: str, tag: str = "", arguments: Table | None = None, no_ack: bool = False) -> bytes:
    return method(60, 20, bytes(2) + short(queue) + short(tag) + bytes([no_ack << 1]) + table(arguments))


def cancel(tag: str) -> bytes:
    return method(60, 30, short(tag) + b"\0")


def get(queue: str) -> bytes:
    return method(60, 70, bytes(2) + short(queue) + b"\0")


def ack(tag: int, multiple: bool = False) -> bytes:
    return method(*ACK, pack(">QB", tag, multiple))


def reject(tag: int, requeue: bool) -> bytes:
    return method(60, 90, pack(">QB", tag, requeue))


def message(
    key: str,
    exchange: str = "",
    size: int = 16,
    headers: Table | None = None,
    priority: int | None = None,
    ttl_ms: int | None = None,
    channel: int = 1,
) -> bytes:
    """Returns the frames of a persistent message."""
    properties = {
        13: None if headers is None else table(headers),
        12: b"\2",
        11: None if priority is None else bytes([priority]),
        8: None if ttl_ms is None else short(str(ttl_ms)),
    }
    present = {bit: value for bit, value in properties.items() if value is not None}
    header = pack(">HHQH", 60, 0, size, sum(1 << bit for bit in present)) + b"".join(present.values())
    publish = method(60, 40, bytes(2) + short(exchange) + short(key) + b"\0")
    return frame(1, channel, publish) + frame(2, channel, header) + frame(3, channel, bytes(size))


class Client:
    """A connection with the channels 1 to `channels`."""

    def __init__(self, port: int, channels: int = 1, vhost: str = "/", user: str = "guest") -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        self.channels = channels
        # The number of messages that `publish` has sent.
        self.published = 0
        login = f"\0{user}\0guest".encode()
        self.socket.sendall(b"AMQP\0\0\x09\x01")
        self.read()
        self.call(method(10, 11, table(None) + short("PLAIN") + pack(">I", len(login)) + login + short("en_US")), 0)
        self.send([method(10, 31, pack(">HIH", 65535, FRAME_MAX, 0))], 0)
        self.call(method(10, 40, short(vhost) + bytes(2)), 0)
        self.call_all([OPEN_CHANNEL] * channels)

    def read(self) -> tuple[tuple[int, int], int, bytes]:
        """Returns the name, channel and fields of the next method. Skips all other frames."""
        while True:
            if len(head := self.input.read(7)) < 7:
                raise ConnectionError("the broker closed the connection")
            kind, channel, size = unpack_from(">BHI", head)
            payload = self.input.read(size + 1)
            if kind == 1:
                name = unpack_from(">HH", payload)
                if name in (CONNECTION_CLOSE, CHANNEL_CLOSE):
                    raise ConnectionError(payload[7:-5].decode())
                return name, channel, payload[4:]

    def send(self, methods: Iterable[bytes], channel: int = 1) -> None:
        self.socket.sendall(b"".join(frame(1, channel, payload) for payload in methods))

    def call(self, request: bytes, channel: int = 1) -> bytes:
        """Returns the fields of the reply. Discards deliveries that precede it."""
        self.send([request], channel)
        while (reply := self.read())[0] == DELIVER:
            pass
        return reply[2]

    def call_all(self, requests: Sequence[bytes]) -> None:
        """Sends the requests round-robin on all channels, and reads one method for each."""
        for first in range(0, len(requests), WINDOW):
            window = list(enumerate(requests[first : first + WINDOW], first))
            self.socket.sendall(b"".join(frame(1, 1 + index % self.channels, request) for index, request in window))
            for _ in window:
                self.read()

    def publish(self, messages: Sequence[bytes], window: int = 1000) -> None:
        """Publishes on channel 1, and waits for the confirms after every `window` messages."""
        if not self.published:
            self.call(SELECT_CONFIRMS)
        for first in range(0, len(messages), window):
            batch = messages[first : first + window]
            self.socket.sendall(b"".join(batch))
            unconfirmed = set(range(self.published + 1, self.published + len(batch) + 1))
            self.published += len(batch)
            while unconfirmed:
                name, _, fields = self.read()
                if name != ACK:
                    raise ConnectionError(f"expected basic.ack, received method {name}")
                tag, multiple = unpack_from(">QB", fields)
                if multiple:
                    unconfirmed = {other for other in unconfirmed if other > tag}
                unconfirmed.discard(tag)

    def delivery(self) -> tuple[int, int]:
        """Returns the channel and the delivery tag of the next delivery."""
        while (found := self.read())[0] != DELIVER:
            pass
        _, channel, fields = found
        return channel, unpack_from(">Q", fields, 1 + fields[0])[0]

    def receive(self, count: int) -> list[int]:
        """Returns the tags of the next deliveries, without acknowledging them."""
        return [self.delivery()[1] for _ in range(count)]

    def work(self, count: int) -> None:
        """Acknowledges each of the next deliveries as it arrives."""
        for _ in range(count):
            channel, tag = self.delivery()
            self.send([ack(tag)], channel)

    def drain(self, queue: str, count: int) -> None:
        """Consumes with a prefetch of 1,000, and acknowledges in batches."""
        self.call(qos(1000))
        self.send([consume(queue)])
        for first in range(0, count, 500):
            self.send([ack(self.receive(min(500, count - first))[-1], multiple=True)])
        self.counts(queue)

    def counts(self, queue: str) -> tuple[int, int]:
        """Returns the ready messages and consumers of a queue, after it has applied all earlier requests."""
        fields = self.call(declare_queue(queue, flags=PASSIVE))
        return unpack_from(">II", fields, 1 + fields[0])

    def close(self) -> None:
        """Closes the socket without a handshake, as a process that exits does."""
        self.input.close()
        self.socket.close()
