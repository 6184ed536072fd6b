"""Finds operations whose cost grows with the number of messages, clients or definitions.

    python3 benches/growth target/release/warrenmq
    python3 benches/growth target/release/warrenmq --nodes 3 --only 'acks-*' queues

Each dimension runs on new nodes at size N and at size 10 N. A step is flagged if its CPU time per operation more than
doubles. A churn dimension is also flagged if memory grows with the number of deleted objects. The exit status is 1 if
anything is flagged or fails. Requires Linux and only the Python standard library.
"""

import argparse
import contextlib
import fnmatch
import os
import resource
import signal
import sys
import time
from typing import NamedTuple

import client_dimensions  # noqa: F401
import definition_dimensions  # noqa: F401
import group_dimensions  # noqa: F401
import message_dimensions  # noqa: F401
import mqtt_dimensions  # noqa: F401
from measurement import DIMENSIONS, Cost, Dimension, Run, StepAborted
from nodes import start_nodes

GROWTH = 10
TOLERATED_RATIO = 2
# Timers and cache misses can double the cost of a short step. A step is flagged only if it loses this much in total.
NOISE_SECONDS = 0.05
# A step at 10 N is aborted when it has used this much beyond the tolerated cost. A quadratic step can take hours.
ABORT_SECONDS = 10
MIB = 1 << 20
# The index of the write-ahead log and other bounded structures grow during a churn dimension.
TOLERATED_MEMORY_GROWTH = 8 * MIB
# The record of a deleted queue with a dead letter exchange is kept for up to 20 seconds.
RELEASE_SECONDS = 25
# The metrics history keeps the series of a deleted object for ten minutes. It has its own limit.
NO_HISTORY = ["management.disable_stats = true"]
# Makes the allocator return freed pages at once, so that resident memory shows what is still allocated.
PROMPT_RELEASE = {"_RJEM_MALLOC_CONF": "dirty_decay_ms:0"}
MEMORY_STEP = "memory afterwards"


class Result(NamedTuple):
    costs: dict[str, Cost]
    # Both are those of the node with the most memory.
    peak_bytes: int
    final_bytes: int
    aborted_step: str | None

    def best(self, other: "Result") -> "Result":
        """Other load only adds to a cost, so the lowest figure is the most accurate."""
        if other.aborted_step:
            return self
        costs = {step: min(cost, other.costs[step]) for step, cost in self.costs.items()}
        return Result(costs, min(self.peak_bytes, other.peak_bytes), min(self.final_bytes, other.final_bytes), None)


def measure(options: argparse.Namespace, dimension: Dimension, node_count: int, small: Result | None) -> Result:
    """Runs a dimension at size N, or at 10 N if the result at N is given."""
    size = scaled_size(options, dimension) * (GROWTH if small else 1)
    small_costs = small.costs if small else {}
    limits = {step: cost.cpu_seconds * GROWTH * TOLERATED_RATIO + ABORT_SECONDS for step, cost in small_costs.items()}
    environment, config = (PROMPT_RELEASE, NO_HISTORY) if dimension.is_churn else ({}, [])
    cluster = start_nodes(options.binary, node_count, options.dir, environment, config)
    with contextlib.ExitStack() as cleanup, cluster as nodes:

        def memory(field: str) -> int:
            return max(node.memory_bytes(field) for node in nodes)

        run, aborted_step = Run(nodes, cleanup, limits), None
        try:
            dimension.scenario(run, size)
        except StepAborted as aborted:
            aborted_step = str(aborted)
        if small and dimension.is_churn:
            deadline = time.monotonic() + RELEASE_SECONDS
            while memory("RssAnon") > small.final_bytes + TOLERATED_MEMORY_GROWTH and time.monotonic() < deadline:
                time.sleep(0.5)
        return Result(run.costs, memory("VmHWM"), memory("RssAnon"), aborted_step)


def scaled_size(options: argparse.Namespace, dimension: Dimension) -> int:
    return max(1, round(dimension.size * options.scale))


def flagged_steps(dimension: Dimension, small: Result, large: Result) -> list[str]:
    flagged = []
    for step, cost in large.costs.items():
        expected = small.costs[step].per_operation * cost.operations
        if cost.cpu_seconds > max(TOLERATED_RATIO * expected, expected + NOISE_SECONDS):
            flagged.append(step)
    if dimension.is_churn and large.final_bytes > small.final_bytes + TOLERATED_MEMORY_GROWTH:
        flagged.append(MEMORY_STEP)
    return flagged


def examine(options: argparse.Namespace, dimension: Dimension, node_count: int) -> list[str]:
    """Prints the rows of a dimension, and returns its flagged steps."""
    small = measure(options, dimension, node_count, None)
    large = measure(options, dimension, node_count, small)
    for _ in range(options.repeats):
        if flagged_steps(dimension, small, large) and not large.aborted_step:
            small = small.best(measure(options, dimension, node_count, None))
            large = large.best(measure(options, dimension, node_count, small))
    flagged, size = flagged_steps(dimension, small, large), scaled_size(options, dimension)
    rows = [
        (step, small.costs[step].per_operation * 1e6, cost.per_operation * 1e6, "µs")
        for step, cost in large.costs.items()
    ]
    rows.append(("peak memory", small.peak_bytes / MIB, large.peak_bytes / MIB, "MiB"))
    if dimension.is_churn:
        rows.append((MEMORY_STEP, small.final_bytes / MIB, large.final_bytes / MIB, "MiB"))
    for step, before, after, unit in rows:
        figures = f"{before:,.1f} {unit} | {after:,.1f} {unit} | {after / max(before, 1e-9):.1f}"
        flag = "ABORTED " if step == large.aborted_step else "FLAGGED " if step in flagged else ""
        print(f"| {dimension.name} | {node_count} | {size:,} | {step} | {figures} | {flag}|", flush=True)
    return flagged


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", nargs="?", default="target/release/warrenmq")
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3], help="cluster sizes (default: 1 3)")
    parser.add_argument("--only", nargs="+", default=["*"], metavar="PATTERN", help="dimensions, with * as a wildcard")
    parser.add_argument("--list", action="store_true", help="print the dimensions and exit")
    parser.add_argument("--scale", type=float, default=1, help="multiplies every N")
    parser.add_argument("--repeats", type=int, default=2, help="further runs of a flagged dimension (default: 2)")
    parser.add_argument(
        "--dir",
        default="/dev/shm" if os.path.isdir("/dev/shm") else None,
        help="parent of the data directories (default: /dev/shm, where syncs do not hide the broker's own cost)",
    )
    options = parser.parse_args()
    for pattern in options.only:
        if not fnmatch.filter((dimension.name for dimension in DIMENSIONS), pattern):
            parser.error(f"no dimension matches '{pattern}'; see --list")
    selected = [each for each in DIMENSIONS if any(fnmatch.fnmatch(each.name, pattern) for pattern in options.only)]
    if options.list:
        for dimension in selected:
            print(f"{dimension.name:26} N = {dimension.size:<7,} {dimension.scenario.__doc__}")
        return 0

    # Stops the nodes, as an interrupt does.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
    print("| Dimension | Nodes | N | Step | At N | At 10 N | Ratio | Flag |\n|---|---:|---:|---|---:|---:|---:|---|")
    problems = []
    for node_count in options.nodes:
        for dimension in selected:
            where = f"{dimension.name} with --nodes {node_count}"
            try:
                problems += [f"FLAGGED: {where}: {step}" for step in examine(options, dimension, node_count)]
            except OSError as error:
                problems.append(f"FAILED: {where}: {error!r}")
    print("", *problems, f"{len(selected)} dimensions, {len(problems)} flagged or failed", sep="\n")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
