"""Measures large backlogs on one node: memory in each message state, restart time, and the delay for other queues.

    python3 benches/growth/backlogs.py target/release/warrenmq
    python3 benches/growth/backlogs.py target/release/warrenmq --gigabytes 1 --only states

The exit status is 1 if a backlog raises the memory alarm. Requires Linux and only the Python standard library.
"""

import argparse
import contextlib
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from struct import pack

import amqp_client as amqp
from amqp_client import Client, Table
from nodes import Node, start_nodes, wait_for

MIB = 1 << 20
BODY_BYTES = 20_000
WATERMARK = "vm_memory_high_watermark.absolute = 256MiB"
SMALL_BUDGET = "body_budget.absolute = 1MB"
# Makes the allocator return freed pages at once, so that resident memory shows what is still allocated.
PROMPT_RELEASE = {"_RJEM_MALLOC_CONF": "dirty_decay_ms:0"}
PRIORITIES: Table = {"x-max-priority": 10}
DEAD_LETTERS: Table = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "letters"}


def retry_after(milliseconds: int) -> Table:
    return {"x-queue-type": "quorum", "x-delayed-retry-type": "all", "x-delayed-retry-min": milliseconds}


def nack_all(tag: int, requeue: bool) -> bytes:
    return amqp.method(*amqp.NACK, pack(">QB", tag, 1 | requeue << 1))


@contextlib.contextmanager
def start(options: argparse.Namespace, config: list[str], environment: dict[str, str]) -> Iterator[tuple[Node, Client]]:
    with start_nodes(options.binary, 1, options.directory, environment, config) as [node]:
        yield node, Client(node.amqp_port)


def fill(client: Client, count: int, message: Callable[[int], bytes]) -> None:
    for first in range(0, count, 1000):
        client.publish([message(number) for number in range(first, min(first + 1000, count))])


def hold_all(node: Node, queues: list[str], count: int) -> Client:
    """Returns a worker without a prefetch that has received `count` messages."""
    worker = Client(node.amqp_port)
    worker.send([amqp.consume(queue, queue) for queue in queues])
    for _ in range(count):
        worker.delivery()
    return worker


def run_state(node: Node, client: Client, state: str, count: int) -> None:
    """Builds a backlog in a state, and drains it."""
    arguments: dict[str, Table] = {
        "retried": retry_after(30_000),
        "priorities": PRIORITIES,
        "deduplicated": {"x-message-deduplication": True},
        "dead-lettered": DEAD_LETTERS,
    }
    client.call(amqp.declare_queue("q", arguments.get(state), 0 if state == "non-durable" else amqp.DURABLE))
    client.call(amqp.declare_queue("letters"))

    def message(number: int) -> bytes:
        headers = {"x-deduplication-header": str(number)} if state == "deduplicated" else None
        priority = number % 10 if state == "priorities" else None
        frames = amqp.message("q", size=BODY_BYTES, headers=headers, priority=priority)
        # Each body ends with its number. Identical reads share one buffer, which would hide their memory use.
        return frames[:-9] + pack(">Q", number) + frames[-1:]

    fill(client, count, message)
    if state in ("unacknowledged", "requeued", "retried", "dead-lettered"):
        worker = hold_all(node, ["q"], count)
        worker.call(amqp.cancel("q"))
        if state == "unacknowledged":
            worker.send([amqp.ack(count, multiple=True)])
            worker.counts("q")
            return
        worker.send([nack_all(count, requeue=state != "dead-lettered")])
    Client(node.amqp_port).drain("letters" if state == "dead-lettered" else "q", count)


def states(options: argparse.Namespace) -> bool:
    count, passed = int(options.gigabytes * 1e9) // BODY_BYTES, True
    print(f"{count:,} messages of {BODY_BYTES:,} bytes, {WATERMARK}")
    for state in options.states:
        with start(options, [WATERMARK], {}) as (node, client):
            started = time.monotonic()
            run_state(node, client, state, count)
            has_alarm = "resource limit alarm set" in node.log.read_text()
            peak, seconds = node.memory_bytes("VmHWM") // MIB, time.monotonic() - started
            print(f"  {state:16} peak {peak:4} MiB, {seconds:4.0f} s{', ALARM' if has_alarm else ''}", flush=True)
            passed &= not has_alarm
    return passed


def memory(options: argparse.Namespace) -> bool:
    """Compares two backlogs of different length, so that the fixed costs cancel out."""
    queues, each = [f"q{number}" for number in range(100)], 10_000
    print(f"resident memory per message, published singly to {len(queues)} queues")
    arguments: dict[str, Table] = {"ready": {}, "unacknowledged": {}, "retried": retry_after(3_600_000)}
    for state, table in (arguments | {"priorities": PRIORITIES}).items():
        with start(options, [SMALL_BUDGET], PROMPT_RELEASE) as (node, client):
            client.call_all([amqp.declare_queue(queue, table) for queue in queues])
            client.call_all([amqp.bind(queue, "amq.fanout", "") for queue in queues])
            sizes, workers, total = [], [], each * len(queues)
            for _ in range(2):
                priorities = [number % 10 if state == "priorities" else None for number in range(each)]
                client.publish([amqp.message("", "amq.fanout", 100, priority=it) for it in priorities], window=1)
                if state in ("unacknowledged", "retried"):
                    workers.append(worker := hold_all(node, queues, total))
                    worker.call_all([amqp.cancel(queue) for queue in queues])
                    if state == "retried":
                        worker.send([nack_all(total, requeue=True)])
                        worker.counts(queues[0])
                time.sleep(2)
                sizes.append(node.memory_bytes("RssAnon"))
            print(f"  {state:16} {(sizes[1] - sizes[0]) / total:5.1f} bytes", flush=True)
    return True


def restart(options: argparse.Namespace) -> bool:
    count = 5_000_000
    with start(options, [], {}) as (node, client):
        client.call(amqp.declare_queue("q", PRIORITIES))
        messages = [amqp.message("q", size=10, priority=priority) for priority in range(10)]
        fill(client, count, lambda number: messages[number % 10])
        node.stop()
        started = time.monotonic()
        node.start([node], {})
        wait_for(node.is_ready, "the node to restart")
        worker = Client(node.amqp_port)
        worker.call(amqp.qos(1))
        worker.send([amqp.consume("q")])
        worker.delivery()
        seconds, peak = time.monotonic() - started, node.memory_bytes("VmHWM") // MIB
        print(f"{count:,} messages with priorities: {seconds:.1f} s from kill -9 to a delivery, peak {peak} MiB")
    return True


def longest_confirm(node: Node, operation: Callable[[], object]) -> float:
    """The longest wait for a confirm from queues on all shards, during an operation and the second after it."""
    bystander, waits, is_done = Client(node.amqp_port), [], threading.Event()

    def probe() -> None:
        while not is_done.wait(0.002):
            started = time.monotonic()
            bystander.publish([amqp.message("", "amq.fanout")])
            waits.append(time.monotonic() - started)

    thread = threading.Thread(target=probe)
    thread.start()
    operation()
    time.sleep(1)
    is_done.set()
    thread.join()
    return max(waits)


def pauses(options: argparse.Namespace) -> bool:
    count = 1_000_000
    print(f"longest confirm of other queues during an operation on {count:,} messages with priorities")
    for name in ("nothing", "purge", "delete", "expire", "acknowledge", "requeue", "disconnect"):
        with start(options, [], {}) as (node, client):
            others = [f"other{number}" for number in range(24)]
            client.call_all([amqp.declare_queue(queue, {"x-max-length": 1}) for queue in others])
            client.call_all([amqp.bind(queue, "amq.fanout", "") for queue in others])
            client.call(amqp.declare_queue("q", PRIORITIES))
            fill(client, count, lambda number: amqp.message("q", priority=number % 10))
            if name in ("acknowledge", "requeue", "disconnect"):
                client = hold_all(node, ["q"], count)
                client.call(amqp.cancel("q"))
            policy = {"pattern": "^q$", "definition": {"message-ttl": 0}}
            operations: dict[str, Callable[[], object]] = {
                "nothing": lambda: None,
                "purge": partial(client.call, amqp.purge_queue("q")),
                "delete": partial(client.call, amqp.delete_queue("q")),
                "expire": partial(node.api, "PUT", "policies/%2F/expire", policy),
                "acknowledge": partial(client.send, [amqp.ack(count, multiple=True)]),
                "requeue": partial(client.send, [nack_all(count, requeue=True)]),
                "disconnect": client.close,
            }
            print(f"  {name:16} {longest_confirm(node, operations[name]) * 1000:5.0f} ms", flush=True)
    return True


def main() -> int:
    parts = {part.__name__: part for part in (states, memory, restart, pauses)}
    all_states = "ready unacknowledged requeued retried priorities deduplicated dead-lettered non-durable".split()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--only", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--states", nargs="+", choices=all_states, default=all_states)
    parser.add_argument("--gigabytes", type=float, default=5, help="the size of each backlog in `states`")
    parser.add_argument("--directory", help="the parent of the data directories")
    options = parser.parse_args()
    return int(not all([parts[name](options) for name in options.only]))


if __name__ == "__main__":
    sys.exit(main())
