"""Grows a cluster of three nodes and shrinks it back, under a confirmed load and with a backlog."""

import contextlib
import json
import sys
import threading
import time
from argparse import Namespace
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from .nodes import (
    BALANCED,
    SHARDS,
    SIZE_DELAY_S,
    Node,
    cluster,
    cluster_port,
    list_shards,
    queue_range,
    running,
    wait_for,
)
from .probe import Probe

FACTOR = 3
# Small log files keep the preallocated space small relative to the backlog.
SETTINGS = [f"cluster.replication_factor = {FACTOR}", "message_log.file_size = 8MiB"]
MAX_CONFIRM_WAIT_S = 2
MAX_SPACE_RETURN_S = 60
# The measurement continues beyond the target, to show the size of a miss.
SPACE_TIMEOUT_S = 2 * MAX_SPACE_RETURN_S
# The space counts as returned at this share of the moved bytes. The rest allows for spare log files and new writes.
RETURNED_SHARE = 0.75
# `perf` reports only at the end of a fixed duration, so the steady load consists of consecutive runs.
LOAD_RUN_S = 10
# The probe's messages stay in their queues. This interval keeps their size negligible.
PROBE_INTERVAL_S = 0.05
BACKLOG_RUN_ID = 1
MIB = 1 << 20


def disk_use(node: Node) -> int:
    total = 0
    for path in node.data.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # The node deletes and renames files during the scan.
            total += path.lstat().st_blocks * 512
    return total


def is_placed(observer: Node, nodes: list[Node]) -> bool:
    """Whether all moves are complete, and exactly these nodes have replicas."""
    shards = list_shards(observer)
    used = {name for shard in shards for name in shard["replicas"]}
    is_complete = all(shard["replicas"] == shard["target"] and len(shard["replicas"]) == FACTOR for shard in shards)
    return is_complete and used == {node.name for node in nodes}


def run_phase(name: str, change: Callable[[], None], donors: list[Node], targets: list[Node]) -> float:
    """Moves replicas from `donors` until they are on `targets`. Returns the seconds until the space is returned."""
    observer = targets[0]
    shards, before = list_shards(observer), {node: disk_use(node) for node in donors}
    started = time.monotonic()
    change()
    wait_for(lambda: is_placed(observer, targets), f"the moves of the phase '{name}' did not complete")
    placed = time.monotonic()
    replicas = {shard["shard"]: shard["replicas"] for shard in list_shards(observer)}
    moved = {
        node: sum(it["bytes"] for it in shards if node.name in set(it["replicas"]) - set(replicas[it["shard"]]))
        for node in donors
    }

    def is_returned() -> bool:
        return all(not moved[node] or before[node] - disk_use(node) >= RETURNED_SHARE * moved[node] for node in donors)

    wait_for(lambda: is_returned() or time.monotonic() > placed + SPACE_TIMEOUT_S, "the space was not returned")
    waited = time.monotonic() - placed
    result = "returned" if waited < SPACE_TIMEOUT_S else "not returned"
    print(f"{name}: {placed - started:.1f} s; space {result} {waited:.1f} s after the last move")
    for node in donors:
        print(
            f"  {node.name}: {moved[node] / MIB:.0f} MiB moved away,"
            f" disk use from {before[node] / MIB:.0f} to {disk_use(node) / MIB:.0f} MiB"
        )
    return waited


def grow_and_shrink(founders: list[Node], added: list[Node]) -> float:
    """Returns the longer of the two waits for disk space."""

    def grow() -> None:
        for node in added:
            node.join(founders[0])

    def shrink() -> None:
        for node in added:
            founders[0].ctl("shrink", node.name)

    wait = run_phase("grow", grow, founders, founders + added)
    wait = max(wait, run_phase("shrink", shrink, added, founders))
    started = time.monotonic()
    for node in added:
        node.ctl("stop_app")
        node.ctl("reset")
    print(f"remove: {time.monotonic() - started:.1f} s")
    return wait


def steady_load(node: Node, arguments: list[object], stop: threading.Event) -> list[Any]:
    reports: list[Any] = []
    while not reports or not stop.is_set():
        reports.append(node.perf(*arguments, "-z", LOAD_RUN_S, check=False))
    return reports


def missing_probe_messages(node: Node, queues: list[str], rounds: int) -> int:
    listed = json.loads(node.ctl("list_queues", "name", "messages", "--formatter", "json"))
    lengths: dict[str, int] = {queue["name"]: queue["messages"] for queue in listed}
    return sum(max(0, rounds - lengths.get(queue, 0)) for queue in queues)


def resize(options: Namespace) -> None:
    with cluster(options, FACTOR, SETTINGS) as founders, contextlib.ExitStack() as stack:
        first, added = founders[0], []
        for number in range(FACTOR, options.nodes):
            node = Node(options, first.data.parent, number, {number: cluster_port(options, number)}, SETTINGS)
            added.append(stack.enter_context(running(node)))
        wait_for(lambda: all(node.is_ready() for node in added), "the added nodes did not start")
        queues = {kind: [f"{kind}-{number}" for number in range(SHARDS)] for kind in ["backlog", "load", "probe"]}
        for names in queues.values():
            first.import_queues(names, BALANCED)
        uris = ",".join(f"127.0.0.1:{node.port}" for node in founders)
        common, each = ["--uri", uris, "-s", options.size, "-q", 1000], max(1, options.messages // SHARDS)
        backlog = [*common, *queue_range("backlog", SHARDS), "--run-id", BACKLOG_RUN_ID]
        stored = first.perf(*backlog, "-y", 0, "-C", each, "-c", 200)["confirmed"]
        time.sleep(SIZE_DELAY_S)
        print(f"{FACTOR} to {options.nodes} nodes and back, with a backlog of {stored} messages")

        load = [*common, *queue_range("load", SHARDS), "-r", max(1, options.rate // SHARDS), "-c", 200]
        probes = [Probe(node, queues["probe"], [node], PROBE_INTERVAL_S) for node in founders]
        stop = threading.Event()
        with ThreadPoolExecutor(1) as executor:
            loading = executor.submit(steady_load, first, load, stop)
            try:
                space_wait = grow_and_shrink(founders, added)
            finally:
                stop.set()
            reports = loading.result()
        waits = [probe.finish()[0] for probe in probes]
        waits += [report["confirm_us"]["max"] / 1e6 for report in reports if report["confirm_us"]]

        drained = first.perf(*backlog, "-x", 0, "-D", each, "-A", 100, check=False)
        rounds = sum(probe.rounds for probe in probes)
        lost = stored - drained["distinct"] + sum(report["lost"] for report in reports)
        lost += missing_probe_messages(first, queues["probe"], rounds)
        confirmed = stored + rounds * SHARDS + sum(report["confirmed"] for report in reports)
        failed = sum(report["nacked"] + report["unconfirmed"] for report in reports)
        errors = [error for report in [*reports, drained] for error in report["errors"]]

    results = [
        (f"messages lost: {lost} of {confirmed}", lost == 0),
        (f"publishes without a confirm: {failed}; client errors: {errors or 0}", not failed and not errors),
        (f"longest confirm wait: {max(waits):.3f} s", max(waits) <= MAX_CONFIRM_WAIT_S),
        (f"longest wait for disk space: {space_wait:.1f} s", space_wait <= MAX_SPACE_RETURN_S),
    ]
    for text, is_met in results:
        print(text if is_met else f"{text} (TARGET MISSED)")
    if not all(is_met for _, is_met in results):
        sys.exit(1)
