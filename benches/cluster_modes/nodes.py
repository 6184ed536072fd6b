"""Starts and controls the nodes of a cluster on this host."""

import base64
import contextlib
import json
import os
import subprocess
import tempfile
import time
import urllib.request
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

SHARDS = 12
TIMEOUT_S = 300
BALANCED = {"x-queue-leader-locator": "balanced"}
# Leaders announce the sizes of their shards with this delay.
SIZE_DELAY_S = 3


def wait_for(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.2)


def cluster_port(options: Namespace, number: int) -> int:
    return int(options.port) + 10 * number + 2


class Node:
    """A broker process. `peers` maps node numbers to the inter-node ports that the nodes announce."""

    process: subprocess.Popen[bytes]
    # A command that executes the broker in its own process.
    launcher: Sequence[str] = ()

    def __init__(
        self, options: Namespace, directory: Path, number: int, peers: dict[int, int], settings: Sequence[str] = ()
    ) -> None:
        self.binary, self.name = options.binary, f"n{number}"
        self.cluster_port = cluster_port(options, number)
        self.port, self.http = options.port + 10 * number, options.port + 10 * number + 1
        self.data, self.log = directory / self.name, directory / f"{self.name}.log"
        config = directory / f"{self.name}.conf"
        config.write_text(
            f"listeners.tcp.default = 127.0.0.1:{self.port}\n"
            f"management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {self.http}\n"
            "prometheus.tcp = none\nstream.listeners.tcp = none\n"
            f"cluster.listen = 127.0.0.1:{self.cluster_port}\ncluster.secret_file = {directory / 'secret'}\n"
            + "".join(f"{line}\n" for line in [*settings, *options.set])
        )
        listed = ",".join(f"n{peer}=127.0.0.1:{port}" for peer, port in peers.items())
        self.arguments = [f"--config={config}", f"--node-name={self.name}", f"--data-dir={self.data}"]
        self.arguments.append(f"--peers={listed}")

    def start(self) -> None:
        with self.log.open("w") as log:
            command = [*self.launcher, self.binary, "server", *self.arguments]
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def is_ready(self) -> bool:
        if self.process.poll() is not None:
            raise RuntimeError(f"node {self.name} exited: {self.log.read_text()[-2000:]}")
        return " ready: " in self.log.read_text()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def join(self, member: "Node") -> None:
        self.ctl("stop_app")
        self.ctl("join_cluster", f"127.0.0.1:{member.cluster_port}")
        self.ctl("start_app")

    def ctl(self, *words: str) -> str:
        command = [self.binary, "ctl", "--data-dir", self.data, *words]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def cpu_seconds(self) -> float:
        # The CPU-time clock of another process, as clock_getcpuclockid(3) computes it on Linux.
        return time.clock_gettime((~self.process.pid << 3) | 2)

    def import_queues(self, names: list[str], arguments: dict[str, str] | None = None) -> None:
        queues = [{"vhost": "/", "name": name, "durable": True, "arguments": arguments or {}} for name in names]
        login = base64.b64encode(b"guest:guest").decode()
        headers = {"authorization": f"Basic {login}", "content-type": "application/json"}
        url = f"http://127.0.0.1:{self.http}/api/definitions"
        request = urllib.request.Request(url, json.dumps({"queues": queues}).encode(), headers)
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT_S).close()

    def perf(self, *words: object, check: bool = True) -> Any:
        """Returns the JSON report. Without `check`, a run that lost messages also returns its report."""
        command = [self.binary, "perf", "--json", "-i", "0", "-f", "persistent", *map(str, words)]
        return json.loads(subprocess.run(command, check=check, stdout=subprocess.PIPE, text=True).stdout)


def queue_range(prefix: str, count: int) -> list[object]:
    """The arguments of `perf` for the existing queues PREFIX-0, PREFIX-1 and so on."""
    return ["-p", "--queue-pattern", f"{prefix}-%d", "--queue-pattern-from", 0, "--queue-pattern-to", count - 1]


def list_shards(node: Node) -> Any:
    try:
        return json.loads(node.ctl("list_shards", "--formatter", "json"))
    except subprocess.CalledProcessError:  # An earlier release stores twelve shards on every node.
        return [{"replicas": [], "target": []}] * SHARDS


def await_balance(nodes: list[Node]) -> None:
    """Waits until every node has all data and leads its share of the shards."""

    def is_balanced() -> bool:
        listed = json.loads(nodes[0].ctl("cluster_status", "--formatter", "json"))["nodes"]
        shards = list_shards(nodes[0])
        is_placed = all(shard["replicas"] == shard["target"] for shard in shards)
        led = [node["durable_shards_led"] for node in listed if node["is_complete"]]
        return len(led) == len(nodes) and sum(led) == len(shards) and max(led) - min(led) <= 2 and is_placed

    wait_for(lambda: all(node.is_ready() for node in nodes), "the nodes did not start")
    wait_for(is_balanced, "the leaders were not balanced")


@contextlib.contextmanager
def running(node: Node) -> Iterator[Node]:
    node.start()
    try:
        yield node
    finally:
        node.kill()


@contextlib.contextmanager
def cluster(options: Namespace, count: int, settings: Sequence[str] = ()) -> Iterator[list[Node]]:
    with tempfile.TemporaryDirectory(dir=options.dir) as name, contextlib.ExitStack() as stack:
        directory = Path(name)
        (directory / "secret").write_text(os.urandom(16).hex())
        peers = {number: cluster_port(options, number) for number in range(count)}
        nodes = [stack.enter_context(running(Node(options, directory, number, peers, settings))) for number in peers]
        await_balance(nodes)
        yield nodes
