"""The confirm latency of three nodes with a distant standby and with a paused one, relative to no standby."""

import json
import shutil
import signal
import statistics
import tempfile
import time
from argparse import Namespace
from pathlib import Path

from .nodes import BALANCED, SHARDS, Node, await_balance, cluster, cluster_port, queue_range, running, wait_for
from .proxy import Proxy, delaying_proxy

VOTERS = 3
FIGURES = ["p50", "p99", "max"]
# A connection that lasts this many round trips has passed its handshake, and is not a duplicate.
STABLE_ROUND_TRIPS = 20
# A restart usually moves all links to the proxy, so more failures indicate another cause.
MAX_RESTARTS = 5

Latency = dict[str, float]


def sample(options: Namespace, voters: list[Node], case: str) -> Latency:
    """Prints and returns the confirm latency in milliseconds."""
    uris = ",".join(f"127.0.0.1:{node.port}" for node in voters)
    load = ["-r", max(1, options.rate // SHARDS), "-s", options.size, "-c", 200, "-q", 1000, "-z", options.seconds]
    report = voters[0].perf("--uri", uris, *queue_range("load", SHARDS), *load)
    latency = {figure: report["confirm_us"][figure] / 1000 for figure in FIGURES}
    print(f"{case:16}" + "".join(f"  {figure} {value:7.2f} ms" for figure, value in latency.items()))
    return latency


def has_all_data(observer: Node, node: Node) -> bool:
    listed = json.loads(observer.ctl("cluster_status", "--formatter", "json"))["nodes"]
    return any(it["name"] == node.name and it["standby"] and it["running"] and it["has_all_data"] for it in listed)


def connect_through(proxy: Proxy, node: Node, observer: Node) -> set[object]:
    """Restarts the standby until the proxy has one connection per voter, and returns these connections.

    Only connections to the standby pass the proxy. A joining node opens its connections itself. A restarted node
    first waits for the nodes with smaller names to connect.
    """
    for _ in range(MAX_RESTARTS):
        wait_for(lambda: has_all_data(observer, node), "the standby did not catch up")
        node.kill()
        node.start()
        wait_for(lambda: node.is_ready() and has_all_data(observer, node), "the standby did not restart")
        links: set[object] = set(proxy.connections)
        time.sleep(STABLE_ROUND_TRIPS * 2 * proxy.delay_s)
        if len(links) == VOTERS and links == proxy.connections:
            return links
    raise RuntimeError("the standby's links bypass the proxy")


def sample_with_standby(options: Namespace, voters: list[Node], directory: Path) -> tuple[Latency, Latency]:
    """Adds a standby, measures while it runs and while it is paused, and removes it."""
    port = cluster_port(options, VOTERS)
    proxy_port = port + 1
    shutil.copy(voters[0].data.parent / "secret", directory)
    node = Node(options, directory, VOTERS, {VOTERS: proxy_port}, ["cluster.standby = true"])
    # A real standby has its own cores. This one gets only the CPU time that the voters and the clients leave.
    node.launcher = ["chrt", "--idle", "0"]
    with delaying_proxy(proxy_port, port, options.round_trip_ms / 1000) as proxy, running(node):
        wait_for(node.is_ready, "the standby did not start")
        node.join(voters[0])
        links = connect_through(proxy, node, voters[0])
        distant = sample(options, voters, "distant standby")
        if links != proxy.connections:
            raise RuntimeError("a link of the standby was replaced during the sample, and may have bypassed the proxy")
        node.process.send_signal(signal.SIGSTOP)
        paused = sample(options, voters, "paused standby")
    voters[0].ctl("forget_cluster_node", node.name)
    await_balance(voters)
    return distant, paused


def standby(options: Namespace) -> None:
    with cluster(options, VOTERS) as voters:
        voters[0].import_queues([f"load-{number}" for number in range(SHARDS)], BALANCED)
        sample(options, voters, "warm-up")
        before = sample(options, voters, "no standby")
        ratios: dict[str, list[Latency]] = {"distant standby": [], "paused standby": [], "no standby": []}
        for _ in range(options.rounds):
            with tempfile.TemporaryDirectory(dir=options.standby_dir) as directory:
                distant, paused = sample_with_standby(options, voters, Path(directory))
            after = sample(options, voters, "no standby")
            baseline = {figure: (before[figure] + after[figure]) / 2 for figure in FIGURES}
            cases = [(distant, baseline), (paused, baseline), (after, before)]
            for rounds, (latency, reference) in zip(ratios.values(), cases, strict=True):
                rounds.append({figure: latency[figure] / reference[figure] for figure in FIGURES})
            before = after
    print("\nconfirm latency relative to no standby: median (range) of the rounds")
    for case, rounds in ratios.items():
        print(f"{case:16}" + "".join(f"  {figure} {summary([it[figure] for it in rounds])}" for figure in FIGURES))


def summary(ratios: list[float]) -> str:
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
