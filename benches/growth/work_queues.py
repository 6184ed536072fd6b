"""Compares a queue with message groups and a plain queue: cost, a blocked key's backlog, and fairness.

    python3 benches/growth/work_queues.py target/release/warrenmq
"""

import argparse
import contextlib
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

import amqp_client as amqp
from amqp_client import Table
from group_dimensions import GROUPED, keyed, start_worker
from measurement import Run
from nodes import start_nodes

BUSY_GROUPS, BUSY_MESSAGES = 1000, 200_000
REPETITIONS = 3
PREFETCH = 10
SMALL_TENANTS, LARGE_TENANT_JOBS = 99, 100_000


@contextlib.contextmanager
def new_run(binary: str, count: int) -> Iterator[Run]:
    with start_nodes(binary, count, None, {}) as nodes, contextlib.ExitStack() as cleanup:
        yield Run(nodes, cleanup, {})


def busy_rate(run: Run, queue: str, arguments: Table) -> float:
    """Returns the messages per CPU second with individual acknowledgements."""
    run.admin.call(amqp.declare_queue(queue, arguments))
    messages = [keyed(key, queue) for key in range(BUSY_GROUPS)] * (BUSY_MESSAGES // BUSY_GROUPS)
    with run.step(queue, len(messages)):
        run.admin.publish(messages)
        start_worker(run, BUSY_GROUPS, queue).work(len(messages))
    return 1 / run.costs[queue].per_operation


def blocked_backlog(run: Run, arguments: Table, size: int) -> str:
    run.admin.call(amqp.declare_queue("work", arguments))
    run.admin.publish([keyed("blocked")] * size)
    run.client().call(amqp.get("work"))
    run.settle()
    result = f"{run.nodes[0].memory_bytes('RssAnon') >> 20} MiB"
    if not arguments:
        return result
    worker, seconds = start_worker(run), []
    for key in range(100):
        started = time.monotonic()
        run.admin.publish([keyed(key)])
        worker.work(1)
        seconds.append(time.monotonic() - started)
    return f"{result}; the slowest of 100 other keys took {max(seconds) * 1000:.1f} ms"


def deliveries_until_served(run: Run, arguments: Table) -> int:
    """Returns the deliveries beyond the prefetch until each small tenant has received its job."""
    run.admin.call(amqp.declare_queue("work", arguments))
    run.admin.call(amqp.bind("work", "amq.direct", "small"))
    run.admin.publish([keyed("large")] * LARGE_TENANT_JOBS)
    worker = start_worker(run, PREFETCH)
    tag = worker.receive(PREFETCH)[-1]
    run.admin.publish([amqp.message("small", "amq.direct", headers={"key": key}) for key in range(SMALL_TENANTS)])
    served = 0
    while served < SMALL_TENANTS:
        worker.send([amqp.ack(tag, multiple=True)])
        served += b"small" in worker.read()[2]
        tag += 1
    return tag - PREFETCH


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--backlog", type=int, default=5_000_000, help="the messages of the blocked key")
    options = parser.parse_args()
    binary = str(options.binary.resolve())
    for count in (1, 3):
        with new_run(binary, count) as run:
            pairs = [(busy_rate(run, f"p{n}", {}), busy_rate(run, f"g{n}", GROUPED)) for n in range(REPETITIONS)]
        plain, grouped = map(statistics.median, zip(*pairs, strict=True))
        print(f"messages per CPU second on {count} node(s): plain {plain:,.0f}, grouped {grouped:,.0f}", flush=True)
    for name, arguments in (("plain", {}), ("grouped", GROUPED)):
        with new_run(binary, 1) as run:
            print(f"{name} backlog: {blocked_backlog(run, arguments, options.backlog)}", flush=True)
        with new_run(binary, 1) as run:
            fair: Table = {**arguments, "x-message-group-concurrency": -1}
            print(f"{name} deliveries until the small tenants are served: {deliveries_until_served(run, fair)}")


if __name__ == "__main__":
    main()
