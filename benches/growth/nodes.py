"""Starts broker processes on loopback, and reads their CPU time and memory from the kernel."""

import base64
import contextlib
import http.client
import json
import os
import random
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from amqp_client import TIMEOUT_SECONDS

SHARDS = 12
# Below the ephemeral range, so that no client socket takes a port before its node starts.
PORTS = range(10_000, 15_000)
PORTS_PER_NODE = 4
PLUGINS = {"RABBITMQ_ENABLED_PLUGINS": "rabbitmq_management,rabbitmq_mqtt"}
AUTHORIZATION = f"Basic {base64.b64encode(b'guest:guest').decode()}"


def wait_for(condition: Callable[[], object], what: str) -> None:
    """Polls with a growing interval, so that the polls add little to a measurement."""
    started = time.monotonic()
    while not condition():
        waited = time.monotonic() - started
        if waited > TIMEOUT_SECONDS:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(min(0.5, 0.01 + waited / 4))


def free_ports(count: int) -> list[int]:
    ports: set[int] = set()
    while len(ports) < count:
        port = random.choice(PORTS)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            ports.add(port)
    return list(ports)


class Node:
    def __init__(self, binary: str, directory: Path, name: str, ports: list[int], config: Sequence[str]) -> None:
        self.config = config
        self.binary, self.directory, self.name = binary, directory, name
        self.amqp_port, self.mqtt_port, self.http_port, self.cluster_port = ports
        self.log = directory / f"{name}.log"
        self.http = http.client.HTTPConnection("127.0.0.1", self.http_port, TIMEOUT_SECONDS)

    def start(self, peers: list["Node"], environment: dict[str, str]) -> None:
        config = [
            f"listeners.tcp.default = 127.0.0.1:{self.amqp_port}",
            f"mqtt.listeners.tcp.default = 127.0.0.1:{self.mqtt_port}",
            "management.tcp.ip = 127.0.0.1",
            f"management.tcp.port = {self.http_port}",
            "prometheus.tcp = none",
            "stream.listeners.tcp = none",
            "channel_max = 0",
            *self.config,
        ]
        arguments = ["--node-name", self.name, "--data-dir", str(self.directory / self.name)]
        if len(peers) > 1:
            secret = self.directory / "secret"
            config += [f"cluster.listen = 127.0.0.1:{self.cluster_port}", f"cluster.secret_file = {secret}"]
            arguments += ["--peers", ",".join(f"{peer.name}=127.0.0.1:{peer.cluster_port}" for peer in peers)]
        path = self.directory / f"{self.name}.conf"
        path.write_text("\n".join(config) + "\n")
        inherited = {key: value for key, value in os.environ.items() if not key.startswith(("RABBITMQ_", "WARRENMQ_"))}
        with self.log.open("w") as log:
            command = [self.binary, "server", "--config", str(path), *arguments]
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=inherited | PLUGINS | environment)

    def stop(self) -> None:
        self.http.close()
        self.process.kill()
        self.process.wait()

    def is_ready(self) -> bool:
        if self.process.poll() is not None:
            raise ConnectionError(f"node {self.name} exited: {self.log.read_text()[-2000:]}")
        return " ready: " in self.log.read_text()

    def api(self, verb: str, path: str, body: object = None) -> Any:
        headers = {"authorization": AUTHORIZATION, "content-type": "application/json"}
        try:
            self.http.request(verb, f"/api/{path}", None if body is None else json.dumps(body).encode(), headers)
            response = self.http.getresponse()
        except (http.client.RemoteDisconnected, BrokenPipeError, ConnectionResetError):
            # The node closes an idle connection.
            self.http.close()
            self.http.request(verb, f"/api/{path}", None if body is None else json.dumps(body).encode(), headers)
            response = self.http.getresponse()
        content = response.read()
        if response.status >= 300:
            raise ConnectionError(f"{verb} /api/{path} returned {response.status}: {content.decode()}")
        return json.loads(content) if content else None

    def cpu_seconds(self) -> float:
        # The CPU-time clock of another process, as clock_getcpuclockid(3) computes it on Linux.
        return time.clock_gettime((~self.process.pid << 3) | 2)

    def is_runnable(self) -> bool:
        """Whether a thread is running or waiting for a core."""
        for thread in Path(f"/proc/{self.process.pid}/task").iterdir():
            with contextlib.suppress(OSError):
                if (thread / "stat").read_text().rpartition(") ")[2].startswith("R"):
                    return True
        return False

    def memory_bytes(self, field: str) -> int:
        """Returns a size from /proc/PID/status."""
        fields = dict(line.split(":", 1) for line in Path(f"/proc/{self.process.pid}/status").read_text().splitlines())
        return int(fields[field].split()[0]) * 1024

    def has_balanced_cluster(self, count: int) -> bool:
        command = [self.binary, "ctl", "--data-dir", str(self.directory / self.name), "cluster_status"]
        output = subprocess.run([*command, "--formatter", "json"], check=True, capture_output=True).stdout
        led = [node["durable_shards_led"] for node in json.loads(output)["nodes"] if node["is_complete"]]
        return len(led) == count and sum(led) == SHARDS and max(led) - min(led) <= 1


@contextlib.contextmanager
def start_nodes(
    binary: str, count: int, parent: str | None, environment: dict[str, str], config: Sequence[str] = ()
) -> Iterator[list[Node]]:
    """Runs a new single node or cluster."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=parent, prefix="growth-")))
        (directory / "secret").write_text(os.urandom(16).hex())
        ports = free_ports(count * PORTS_PER_NODE)
        nodes = [Node(binary, directory, f"n{number}", ports[number::count], config) for number in range(count)]
        for node in nodes:
            node.start(nodes, environment)
            stack.callback(node.stop)
        wait_for(lambda: all(node.is_ready() for node in nodes), "the nodes to start")
        wait_for(lambda: count == 1 or nodes[0].has_balanced_cluster(count), "balanced leaders")
        yield nodes
