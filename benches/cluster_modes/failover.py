"""The pause of confirms while one of three nodes is killed, restarted or drained."""

import json
from argparse import Namespace
from collections.abc import Callable

from .nodes import SHARDS, Node, await_balance, cluster
from .probe import Probe

# The body of one definitions import stays below the HTTP API's size limit.
QUEUES_PER_IMPORT = 10_000


def pause_of(event: Callable[[], None], clients: list[Node], queues: list[str], measured: list[Node]) -> str:
    probes = [Probe(node, queues, measured) for node in clients]
    event()
    elapsed, cpu = max(probe.finish() for probe in probes)
    return f"{elapsed * 1000:5.0f} ms ({cpu * 1000:.0f} ms CPU)"


def failover(options: Namespace) -> None:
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

        def restart() -> None:
            victim.start()
            await_balance(nodes)

        def drain() -> None:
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
