#!/usr/bin/env python3
"""Measures how a node of three catches up after an outage. Needs Linux and `ss` from iproute2.

    benches/catch_up.py target/release/warrenmq --scale 1 --dir /data

At scale 1, the cluster holds a 10 GB stream and a 3 GB queue backlog, and the node misses 500 MB. That needs about
45 GB of disk. The node is stopped twice. The first catch-up runs on an idle cluster, and measures the bytes received
and the peak disk use. The second measures the confirm rate of other clients.
"""

import argparse
import contextlib
import os
import re
import socket
import subprocess
import tempfile
import time
import urllib.request

MESSAGE_BYTES = 10_000
BASELINE_SECONDS = 5
TIMEOUT_SECONDS = 3600


def wait_for(condition, what):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"timeout: {what}")
        time.sleep(0.2)


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


class Node:
    def __init__(self, binary, directory, name, ports, config):
        self.binary, self.name, self.data = binary, name, os.path.join(directory, name)
        self.amqp, self.metrics, self.link = ports
        self.process = None
        with open(self.data + ".conf", "w") as file:
            file.write(
                f"listeners.tcp.default = 127.0.0.1:{self.amqp}\nmanagement.tcp = none\n"
                f"prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = {self.metrics}\n"
                f"cluster.listen = 127.0.0.1:{self.link}\ncluster.secret_file = {directory}/secret\n{config}"
            )

    def start(self, peers):
        words = ["--config", self.data + ".conf", "--node-name", self.name, "--data-dir", self.data, "--peers", peers]
        with open(self.data + ".log", "a") as log:
            self.process = subprocess.Popen([self.binary, "server", *words], stdout=log, stderr=log)

    def stop(self):
        if self.process:
            self.process.terminate()
            self.process.wait()

    def sees_complete_cluster(self):
        words = [self.binary, "ctl", "--data-dir", self.data, "cluster_status"]
        return subprocess.run(words, capture_output=True, text=True).stdout.count("has all data") == 3

    def metric(self, name):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        text = opener.open(f"http://127.0.0.1:{self.metrics}/metrics").read().decode()
        return sum(float(value) for value in re.findall(rf"^{name}(?:{{.*}})? (\S+)$", text, re.MULTILINE))

    def disk_bytes(self):
        total = 0
        for directory, _, names in os.walk(self.data):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    total += os.path.getsize(os.path.join(directory, name))
        return total

    def received_bytes(self):
        """The bytes that the process has received on its open TCP connections."""
        sockets = subprocess.run(["ss", "-tinpHO"], capture_output=True, text=True, check=True).stdout
        return sum(map(int, re.findall(rf"pid={self.process.pid},.*bytes_received:(\d+)", sockets)))

    def perf(self, *words):
        common = ["--uri", f"127.0.0.1:{self.amqp}", "--durable", "-f", "persistent", "-i", "0"]
        return subprocess.Popen([self.binary, "perf", *common, *map(str, words)], stdout=subprocess.DEVNULL)

    def fill(self, stream_bytes, queue_bytes):
        for kind, size in (("stream", stream_bytes), ("quorum", queue_bytes)):
            words = ["-u", kind, "--queue-type", kind, "-y", 0, "-c", 200, "-s", MESSAGE_BYTES]
            if self.perf(*words, "-C", int(size / MESSAGE_BYTES)).wait():
                raise SystemExit(f"cannot fill the {kind} queue")


def confirm_rate(node, meanwhile):
    confirmed, started = node.metric("rabbitmq_global_messages_confirmed_total"), time.monotonic()
    meanwhile()
    return (node.metric("rabbitmq_global_messages_confirmed_total") - confirmed) / (time.monotonic() - started)


def measure(nodes, scale, stack):
    first, _, absent = nodes
    peers = ",".join(f"{node.name}=127.0.0.1:{node.link}" for node in nodes)
    for node in nodes:
        node.start(peers)
    wait_for(first.sees_complete_cluster, "the cluster forms")
    first.fill(10e9 * scale, 3e9 * scale)
    wait_for(first.sees_complete_cluster, "the data is replicated")
    missed = (385e6 * scale, 115e6 * scale)

    absent.stop()
    first.fill(*missed)
    sizes = [absent.disk_bytes()]
    started = time.monotonic()
    absent.start(peers)
    wait_for(lambda: sizes.append(absent.disk_bytes()) or first.sees_complete_cluster(), "the node catches up")
    seconds, received = time.monotonic() - started, absent.received_bytes()
    needed = sizes[0] + sum(missed)
    print(f"missed {sum(missed) / 1e6:.1f} MB of {13.5e9 * scale / 1e6:.0f} MB")
    print(f"received {received / 1e6:.1f} MB in {seconds:.1f} s")
    peak = max(*sizes, absent.disk_bytes())
    print(f"peak disk use {peak / 1e6:.0f} MB, {peak / needed - 1:+.1%} beyond the earlier use plus the missed data")

    absent.stop()
    first.fill(*missed)
    live = first.perf("-u", "live", "--queue-type", "quorum", "-c", 100, "-s", 1000, "-z", TIMEOUT_SECONDS)
    stack.callback(live.wait)
    stack.callback(live.kill)
    absent.start(peers)
    during = confirm_rate(first, lambda: wait_for(first.sees_complete_cluster, "the node catches up"))
    baseline = confirm_rate(first, lambda: time.sleep(BASELINE_SECONDS))
    print(f"live traffic {during:.0f} messages/s during catch-up, {baseline:.0f} afterwards: {during / baseline:.0%}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--scale", type=float, default=0.1, help="multiplies all sizes (default: 0.1)")
    parser.add_argument("--dir", help="where the temporary data directories are created")
    parser.add_argument("--config", action="append", default=[], metavar="LINE", help="a line of configuration")
    options = parser.parse_args()
    # The log scales too. Otherwise it would still hold everything that the node missed.
    config = f"message_log.file_size = {max(1, round(64 * min(options.scale, 1)))}MiB\n"
    config += f"message_log.budget = {max(1, round(16384 * options.scale))}MiB\n" + "\n".join(options.config) + "\n"
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(dir=options.dir))
        with open(os.path.join(directory, "secret"), "w") as file:
            file.write(os.urandom(16).hex())
        ports = free_ports(9)
        nodes = [Node(options.binary, directory, name, ports[at::3], config) for at, name in enumerate("abc")]
        for node in nodes:
            stack.callback(node.stop)
        measure(nodes, options.scale, stack)


if __name__ == "__main__":
    main()
