#!/usr/bin/env python3
"""Compares the instructions and system calls per message of two release builds. Needs valgrind and strace.

    benches/regression.py PREVIOUS_BINARY NEW_BINARY

The counts depend little on other load. They do depend on how messages are batched, which varies between runs, so the
median of several interleaved rounds is compared. The cost of starting and stopping a node is subtracted. The exit
status is 1 if the new build exceeds a tolerance.
"""

import argparse
import json
import os
import pathlib
import re
import signal
import statistics
import subprocess
import sys
import tempfile
from typing import NamedTuple

DURABLE = "--durable -f persistent -s 1024"
# The arguments of `warrenmq perf`. Each load has a bounded window, so that no backlog forms.
WORKLOADS = {
    "transient-16": "-s 16 -c 1000 -q 1000 -A 100 -C 60000",
    "durable": f"{DURABLE} -c 1000 -q 1000 -A 100 -C 30000",
    "one-confirm": f"{DURABLE} -c 1 -q 10 -C 500",
    "rpc": "rpc --clients 1 -z 3",
    "amqp10": f"{DURABLE} --protocol amqp10 -c 1000 -q 1000 -A 100 -C 30000",
}
CONFIG = "management.tcp.listener = none\nprometheus.tcp.listener = none\n"
TIMEOUT_SECONDS = 600


class Counter(NamedTuple):
    """A program that runs the node and writes a count to a file."""

    command: str
    pattern: str
    tolerated_ratio: float
    # Batched loads make a few system calls per hundred messages, and a difference of that size costs nothing.
    tolerated_difference: float


COUNTERS = {
    "instructions": Counter(
        "valgrind --tool=cachegrind --cache-sim=no --cachegrind-out-file={}", r"^summary: (\d+)", 1.10, 0
    ),
    "system calls": Counter("strace -f -c -U calls -o {}", r"^ *(\d+) total", 1.25, 0.05),
}


def run(counter: Counter, binary: str, generator: str, load: str) -> tuple[int, int]:
    """Runs a node with one load. Returns the count and the number of messages."""
    with tempfile.TemporaryDirectory() as name:
        directory = pathlib.Path(name)
        (directory / "conf").write_text(CONFIG)
        server = ["server", "--listen", "127.0.0.1:0", "--data-dir", f"{name}/data", "--config", f"{name}/conf"]
        command = [*counter.command.format(directory / "counts").split(), binary, *server]
        with (
            open(directory / "log", "w") as log,
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True, process_group=0) as node,
        ):
            try:
                ready = (re.search(r"ready: AMQP on ([^,]+),", line) for line in node.stdout or [])
                address = next((found[1] for found in ready if found), None)
                if address is None:
                    raise SystemExit(f"{binary} did not start:\n{(directory / 'log').read_text()}")
                command = [generator, "perf", *load.split(), "--json", "--uri", address]
                output = subprocess.run(command, check=True, capture_output=True, timeout=TIMEOUT_SECONDS).stdout
            finally:
                # strace ignores the signal, and ends with the node.
                os.killpg(node.pid, signal.SIGTERM)
                node.communicate()
        count = re.findall(counter.pattern, (directory / "counts").read_text(), re.MULTILINE)[0]
    result = json.loads(output.splitlines()[-1])
    return int(count), result.get("received") or result["calls"]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("previous")
    parser.add_argument("new")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--count", nargs="+", choices=COUNTERS, default=list(COUNTERS))
    args = parser.parse_args()
    binaries = [args.previous, args.new]
    print("| Workload | Per message | Previous | New | Ratio |\n|---|---|---:|---:|---:|")
    is_worse = False
    for name in args.count:
        counter = COUNTERS[name]
        overheads = [run(counter, binary, args.new, f"{DURABLE} -c 1 -C 1")[0] for binary in binaries]
        for workload in args.only:
            samples: list[list[float]] = [[], []]
            for side in [0, 1] * args.rounds:
                count, messages = run(counter, binaries[side], args.new, WORKLOADS[workload])
                samples[side].append((count - overheads[side]) / messages)
            previous, new = map(statistics.median, samples)
            is_worse |= new > previous * counter.tolerated_ratio + counter.tolerated_difference
            print(f"| {workload} | {name} | {previous:,.2f} | {new:,.2f} | {new / previous:.2f} |", flush=True)
    return int(is_worse)


if __name__ == "__main__":
    sys.exit(main())
