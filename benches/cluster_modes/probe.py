"""An AMQP publisher that measures the longest wait for confirms."""

import socket
import struct
import threading
import time

from .nodes import TIMEOUT_S, Node, wait_for


def short(text: str) -> bytes:
    return bytes([len(text)]) + text.encode()


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    return struct.pack(">BHI", kind, channel, len(payload)) + payload + b"\xce"


def method(channel: int, class_id: int, method_id: int, arguments: bytes) -> bytes:
    return frame(1, channel, struct.pack(">HH", class_id, method_id) + arguments)


class Probe(threading.Thread):
    """Publishes one message to each queue, waits for the confirms, and repeats. Records its slowest round."""

    def __init__(self, node: Node, queues: list[str], measured: list[Node], interval_s: float = 0.005) -> None:
        super().__init__(daemon=True)
        self.socket = socket.create_connection(("127.0.0.1", node.port), TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        login = b"\0guest\0guest"
        for request in [
            b"AMQP\0\0\x09\x01",
            method(0, 10, 11, bytes(4) + short("PLAIN") + struct.pack(">I", len(login)) + login + short("en_US")),
            method(0, 10, 31, struct.pack(">HIH", 1, 131072, 0)) + method(0, 10, 40, short("/") + bytes(2)),
            method(1, 20, 10, bytes(1)),
            method(1, 85, 10, bytes(1)),
        ]:
            self.socket.sendall(request)
            self.read_method()
        content = frame(2, 1, struct.pack(">HHQHB", 60, 0, 1, 0x1000, 2)) + frame(3, 1, b"x")
        self.round = b"".join(method(1, 60, 40, bytes(3) + short(queue) + bytes(1)) + content for queue in queues)
        self.count, self.measured, self.rounds = len(queues), measured, 0
        self.slowest, self.is_stopped, self.interval_s = (0.0, 0.0), False, interval_s
        self.start()

    def read_method(self) -> bytes:
        _, _, size = struct.unpack(">BHI", self.input.read(7))
        return self.input.read(size + 1)

    def run(self) -> None:
        while not self.is_stopped:
            unconfirmed = set(range(self.rounds * self.count + 1, (self.rounds + 1) * self.count + 1))
            started, cpu = time.monotonic(), [node.cpu_seconds() for node in self.measured]
            self.socket.sendall(self.round)
            while unconfirmed:
                class_id, method_id, tag, multiple = struct.unpack_from(">HHQB", self.read_method())
                if (class_id, method_id) != (60, 80):
                    raise RuntimeError(f"expected basic.ack, received method {class_id}.{method_id}")
                unconfirmed = {n for n in unconfirmed if n > tag or (n < tag and not multiple)}
            used = max(node.cpu_seconds() - before for node, before in zip(self.measured, cpu, strict=True))
            self.slowest = max(self.slowest, (time.monotonic() - started, used))
            self.rounds += 1
            time.sleep(self.interval_s)

    def finish(self) -> tuple[float, float]:
        """Returns the duration of the slowest round, and the most CPU time that one node used during it."""
        rounds = self.rounds
        wait_for(lambda: self.rounds > rounds + 20 or not self.is_alive(), "the confirms did not resume")
        if not self.is_alive():
            raise RuntimeError("the probe failed")
        self.is_stopped = True
        self.join()
        self.input.close()
        self.socket.close()
        return self.slowest
