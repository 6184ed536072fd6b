"""Throughput, CPU time and disk writes by cluster size."""

import random
import time
from argparse import Namespace
from pathlib import Path

from .nodes import BALANCED, SIZE_DELAY_S, Node, cluster, list_shards, queue_range

BACKLOG_PER_QUEUE = 200


def scale(options: Namespace) -> None:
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
            queues = queue_range("load", options.queues)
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


def written(node: Node) -> int:
    fields = dict(line.split(": ") for line in Path(f"/proc/{node.process.pid}/io").read_text().splitlines())
    return int(fields["write_bytes"])
