#!/usr/bin/env python3
"""Cluster benchmarks: the failover pause with much data, and the cost of a message by cluster size.

    benches/cluster.py failover --queues 100000
    benches/cluster.py failover --messages 5000000
    benches/cluster.py scale --nodes 3,9 --set cluster.replication_factor=3
    benches/cluster.py scale --nodes 3,9 --set cluster.replication_factor=3 --messages 72000 \\
        --set message_log.max_write_rate=4MiB

All nodes run on this host. CPU time is reported next to elapsed time, because it depends less on other load.
Requires Linux and only the Python standard library.
"""

import argparse
import base64
import contextlib
import json
import os
import random
import socket
import struct
import subprocess
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

SHARDS = 12
# The body of one definitions import stays below the HTTP API's size limit.
QUEUES_PER_IMPORT = 10_000
TIMEOUT_S = 300
BALANCED = {"x-queue-leader-locator": "balanced"}
BACKLOG_PER_QUEUE = 200
# Leaders announce the sizes of their shards with this delay.
SIZE_DELAY_S = 3


def wait_for(condition, what):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.2)


class Node:
    def __init__(self, options, directory, number, count):
        self.binary, self.name, self.process = options.binary, f"n{number}", None
        self.port, self.http = options.port + 10 * number, options.port + 10 * number + 1
        self.data, self.log = directory / self.name, directory / f"{self.name}.log"
        config = directory / f"{self.name}.conf"
        config.write_text(
            f"listeners.tcp.default = 127.0.0.1:{self.port}\n"
            f"management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {self.http}\n"
            "prometheus.tcp = none\nstream.listeners.tcp = none\n"
            f"cluster.listen = 127.0.0.1:{self.port + 2}\ncluster.secret_file = {directory / 'secret'}\n"
            + "".join(f"{line}\n" for line in options.set)
        )
        peers = ",".join(f"n{peer}=127.0.0.1:{options.port + 10 * peer + 2}" for peer in range(count))
        self.arguments = ["--config", config, "--node-name", self.name, "--data-dir", self.data, "--peers", peers]

    def start(self):
        with self.log.open("w") as log:
            self.process = subprocess.Popen([self.binary, "server", *self.arguments], stdout=log, stderr=log)

    def is_ready(self):
        if self.process.poll() is not None:
            raise RuntimeError(f"node {self.name} exited: {self.log.read_text()[-2000:]}")
        return " ready: " in self.log.read_text()

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def ctl(self, *words):
        command = [self.binary, "ctl", "--data-dir", self.data, *words]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def cpu_seconds(self):
        # The CPU-time clock of another process, as clock_getcpuclockid(3) computes it on Linux.
        return time.clock_gettime((~self.process.pid << 3) | 2)

    def import_queues(self, names, arguments=None):
        queues = [{"vhost": "/", "name": name, "durable": True, "arguments": arguments or {}} for name in names]
        login = base64.b64encode(b"guest:guest").decode()
        headers = {"authorization": f"Basic {login}", "content-type": "application/json"}
        url = f"http://127.0.0.1:{self.http}/api/definitions"
        request = urllib.request.Request(url, json.dumps({"queues": queues}).encode(), headers)
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT_S).close()

    def perf(self, *words):
        command = [self.binary, "perf", "--json", "-i", "0", "-f", "persistent", *map(str, words)]
        return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout)


def list_shards(node):
    try:
        return json.loads(node.ctl("list_shards", "--formatter", "json"))
    except subprocess.CalledProcessError:  # An earlier release stores twelve shards on every node.
        return [{"replicas": [], "target": []}] * SHARDS


def await_balance(nodes):
    """Waits until every node has all data and leads its share of the shards."""

    def is_balanced():
        listed = json.loads(nodes[0].ctl("cluster_status", "--formatter", "json"))["nodes"]
        shards = list_shards(nodes[0])
        is_placed = all(shard["replicas"] == shard["target"] for shard in shards)
        led = [node["durable_shards_led"] for node in listed if node["is_complete"]]
        return len(led) == len(nodes) and sum(led) == len(shards) and max(led) - min(led) <= 2 and is_placed

    wait_for(lambda: all(node.is_ready() for node in nodes), "the nodes did not start")
    wait_for(is_balanced, "the leaders were not balanced")


@contextlib.contextmanager
def cluster(options, count):
    with tempfile.TemporaryDirectory(dir=options.dir) as name:
        directory = Path(name)
        (directory / "secret").write_text(os.urandom(16).hex())
        nodes = [Node(options, directory, number, count) for number in range(count)]
        try:
            for node in nodes:
                node.start()
            await_balance(nodes)
            yield nodes
        finally:
            for node in nodes:
                node.kill()


def short(text):
    return bytes([len(text)]) + text.encode()


def frame(kind, channel, payload):
    return struct.pack(">BHI", kind, channel, len(payload)) + payload + b"\xce"


def method(channel, class_id, method_id, arguments):
    return frame(1, channel, struct.pack(">HH", class_id, method_id) + arguments)


class Probe(threading.Thread):
    """Publishes one message to each queue, waits for the confirms, and repeats. Records its slowest round."""

    def __init__(self, node, queues, measured):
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
        self.slowest, self.is_stopped = (0.0, 0.0), False
        self.start()

    def read_method(self):
        _, _, size = struct.unpack(">BHI", self.input.read(7))
        return self.input.read(size + 1)

    def run(self):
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
            time.sleep(0.005)

    def finish(self):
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


def pause_of(event, clients, queues, measured):
    probes = [Probe(node, queues, measured) for node in clients]
    event()
    elapsed, cpu = max(probe.finish() for probe in probes)
    return f"{elapsed * 1000:5.0f} ms ({cpu * 1000:.0f} ms CPU)"


def failover(options):
    with cluster(options, 3) as nodes:
        # A node assigns consecutive new queues to the shards that it leads, so these queues cover all shards.
        probes = []
        for node in nodes:
            names = [f"probe-{node.name}-{number}" for number in range(SHARDS // len(nodes))]
            node.import_queues(names)
            probes += names
        for number, node in enumerate(nodes):
            names = [f"idle-{queue}" for queue in range(number, options.queues, len(nodes))]
            for first in range(0, len(names), QUEUES_PER_IMPORT):
                node.import_queues(names[first : first + QUEUES_PER_IMPORT])
        if options.messages:
            nodes[0].import_queues(["backlog"])
            load = ["-u", "backlog", "-p", "-y", 0, "-C", options.messages, "-s", options.size, "-c", options.confirm]
            nodes[0].perf("--uri", f"127.0.0.1:{nodes[0].port}", *load)
            listed = json.loads(nodes[0].ctl("list_queues", "name", "messages_ram", "--formatter", "json"))
            in_memory = sum(queue["messages_ram"] for queue in listed)
            print(f"{in_memory} messages are in the leader's memory")
        print(f"{options.queues} queues, {options.messages} messages: the longest wait for confirms")
        victim, survivors = nodes[0], nodes[1:]

        def restart():
            victim.start()
            await_balance(nodes)

        def drain():
            victim.ctl("drain")
            victim.ctl("revive")
            await_balance(nodes)

        # Only the first event meets a leader that has messages in memory.
        events = [
            ("kill -9", victim.kill, survivors),
            ("restart", restart, survivors),
            ("drain and revive", drain, nodes),
        ]
        if options.drain_first:
            events.insert(0, events.pop())
        for _ in range(options.rounds):
            await_balance(nodes)
            print(", ".join(f"{name} {pause_of(event, survivors, probes, timed)}" for name, event, timed in events))


def scale(options):
    """Measures a flow through all queues, and then a backlog. Clients connect to any node, wherever their queue is."""
    print(
        "nodes  shards  messages/s  per CPU second: all nodes  busiest node"
        "  written per body byte, busiest node  share stored"
    )
    for count in options.nodes:
        with cluster(options, count) as nodes:
            nodes[0].import_queues([f"load-{number}" for number in range(options.queues)], BALANCED)
            uris = ",".join(f"127.0.0.1:{node.port}" for node in random.Random(1).choices(nodes, k=2 * options.queues))
            each = options.messages // options.queues
            queues = ["-p", "--queue-pattern", "load-%d", "--queue-pattern-from", 0]
            queues += ["--queue-pattern-to", options.queues - 1]
            load = ["--uri", uris, *queues, "-s", options.size, "-c", options.confirm]
            before, started = [(node.cpu_seconds(), written(node)) for node in nodes], time.monotonic()
            nodes[0].perf(*load, "-C", each, "-q", 1000, "-A", 100)
            elapsed, total = time.monotonic() - started, each * options.queues
            cpu = [node.cpu_seconds() - used for node, (used, _) in zip(nodes, before, strict=True)]
            disk = max(written(node) - was for node, (_, was) in zip(nodes, before, strict=True))
            nodes[0].perf(*load, "-C", BACKLOG_PER_QUEUE, "-y", 0)
            time.sleep(SIZE_DELAY_S)
            shards = list_shards(nodes[0])
            stored = max(sum(it["bytes"] for it in shards if node.name in it["replicas"]) for node in nodes)
            print(
                f"{count:5}  {len(shards):6}  {total / elapsed:10.0f}  {total / sum(cpu):25.0f}"
                f"  {total / max(cpu):12.0f}  {disk / total / options.size:35.2f}"
                f"  {stored / sum(it['bytes'] for it in shards):12.2f}"
            )


def written(node):
    fields = dict(line.split(": ") for line in Path(f"/proc/{node.process.pid}/io").read_text().splitlines())
    return int(fields["write_bytes"])


def main():
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument("--binary", default=os.environ.get("WARRENMQ_BIN", "target/release/warrenmq"))
    common.add_argument("--dir", help="parent of the data directories (default: the temporary directory)")
    common.add_argument("--port", type=int, default=7900, help="first port; each node uses a range of ten")
    common.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a configuration line")
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    modes = parser.add_subparsers(required=True)

    mode = modes.add_parser("failover", parents=[common], help="pause of confirms on three nodes")
    mode.set_defaults(run=failover)
    mode.add_argument("--queues", type=int, default=0, help="empty durable queues, spread over all shards")
    mode.add_argument("--messages", type=int, default=0, help="backlog of one queue on the node that is killed")
    mode.add_argument("--size", type=int, default=16, help="message body size in bytes")
    mode.add_argument("--confirm", type=int, default=1000, help="confirms in flight while the backlog is published")
    mode.add_argument("--rounds", type=int, default=3)
    mode.add_argument("--drain-first", action="store_true", help="start each round with the leadership transfer")

    mode = modes.add_parser("scale", parents=[common], help="throughput and CPU cost by cluster size")
    mode.set_defaults(run=scale)
    mode.add_argument("--nodes", type=lambda text: [int(count) for count in text.split(",")], default=[3, 9])
    mode.add_argument("--messages", type=int, default=500_000, help="messages in total")
    mode.add_argument("--queues", type=int, default=72, help="queues, each with one publisher and one consumer")
    mode.add_argument("--confirm", type=int, default=200, help="confirms in flight per publisher")
    mode.add_argument("--size", type=int, default=1024, help="message body size in bytes")

    options = parser.parse_args()
    options.run(options)


if __name__ == "__main__":
    main()
