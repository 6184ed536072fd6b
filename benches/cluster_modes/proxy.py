"""A TCP proxy on loopback that delays both directions. Unlike netem, it needs no kernel module and no privileges."""

import contextlib
import os
import queue
import socket
import socketserver
import threading
import time
from collections.abc import Iterator

CHUNK_BYTES = 1 << 16
# The queue of one direction is bounded, so that a paused receiver blocks the sender as it does on a real link.
MAX_QUEUED_CHUNKS = 1024


def forward(source: socket.socket, destination: socket.socket, delay_s: float) -> None:
    """Copies one direction of a connection until it ends."""
    chunks: queue.Queue[tuple[float, bytes]] = queue.Queue(MAX_QUEUED_CHUNKS)

    def receive() -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(CHUNK_BYTES):
                chunks.put((time.monotonic() + delay_s, data))
        chunks.put((0, b""))

    destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    threading.Thread(target=receive, daemon=True).start()
    for due, data in iter(chunks.get, (0, b"")):
        time.sleep(max(0, due - time.monotonic()))
        with contextlib.suppress(OSError):  # The other direction ends the connection.
            destination.sendall(data)
    with contextlib.suppress(OSError):
        destination.shutdown(socket.SHUT_RDWR)


class Proxy(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True

    def __init__(self, port: int, target_port: int, round_trip_s: float) -> None:
        super().__init__(("127.0.0.1", port), Connection)
        self.target_port, self.delay_s = target_port, round_trip_s / 2
        self.connections: set[Connection] = set()


class Connection(socketserver.BaseRequestHandler):
    server: Proxy

    def handle(self) -> None:
        # A real link takes no CPU time from the nodes. The threads of this connection inherit the policy.
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        try:
            target = socket.create_connection(("127.0.0.1", self.server.target_port))
        except OSError:  # The node is not running.
            return
        with target:
            self.server.connections.add(self)
            replies = threading.Thread(target=forward, args=(target, self.request, self.server.delay_s), daemon=True)
            replies.start()
            forward(self.request, target, self.server.delay_s)
            self.server.connections.remove(self)
            replies.join()


@contextlib.contextmanager
def delaying_proxy(port: int, target_port: int, round_trip_s: float) -> Iterator[Proxy]:
    with Proxy(port, target_port, round_trip_s) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
