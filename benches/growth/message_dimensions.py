"""Dimensions in which the number of messages grows."""

import random
from collections.abc import Callable, Sequence

import amqp_client as amqp
from amqp_client import Client, Table, message
from measurement import Run, dimension

HOUR_MS = 3_600_000
DEAD_LETTERING: Table = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}


def shuffled(items: Sequence[int]) -> list[int]:
    return random.Random(1).sample(items, len(items))


def publish_and_drain(run: Run, messages: list[bytes], arguments: Table | None, flags: int = amqp.DURABLE) -> None:
    run.admin.call(amqp.declare_queue("work", arguments, flags))
    with run.step("publish", len(messages)):
        run.client().publish(messages)
    with run.step("consume", len(messages)):
        run.client().drain("work", len(messages))


def hold(run: Run, size: int, arguments: Table | None = None) -> tuple[Client, list[int]]:
    """Returns a client without a prefetch limit, and the tags of its unacknowledged messages."""
    run.admin.call(amqp.declare_queue("work", arguments))
    run.admin.publish([message("work")] * size)
    worker = run.client()
    with run.step("deliver", size):
        worker.send([amqp.consume("work", "worker")])
        return worker, worker.receive(size)


def acknowledge(run: Run, size: int, order: Callable[[list[int]], Sequence[int]]) -> None:
    worker, tags = hold(run, size)
    acks = [amqp.ack(tag) for tag in order(tags)]
    with run.step("acknowledge", size):
        worker.send(acks)
        worker.counts("work")


@dimension(20_000)
def backlog(run: Run, size: int) -> None:
    """Ready messages in a durable queue."""
    publish_and_drain(run, [message("work")] * size, None)
    run.admin.call(amqp.declare_queue("purged"))
    run.admin.publish([message("purged")] * size)
    with run.step("purge", size):
        run.admin.call(amqp.purge_queue("purged"))


@dimension(20_000)
def transient_backlog(run: Run, size: int) -> None:
    """Ready messages in a non-durable queue."""
    publish_and_drain(run, [message("work")] * size, None, flags=0)


@dimension(20_000)
def stream_backlog(run: Run, size: int) -> None:
    """Messages in a stream."""
    run.admin.call(amqp.declare_queue("work", {"x-queue-type": "stream"}))
    with run.step("publish", size):
        run.client().publish([message("work")] * size)


@dimension(10_000)
def acks_in_order(run: Run, size: int) -> None:
    """Unacknowledged messages, acknowledged from the oldest."""
    acknowledge(run, size, lambda tags: tags)


@dimension(10_000)
def acks_in_reverse(run: Run, size: int) -> None:
    """Unacknowledged messages, acknowledged from the newest."""
    acknowledge(run, size, lambda tags: tags[::-1])


@dimension(10_000)
def acks_at_random(run: Run, size: int) -> None:
    """Unacknowledged messages, acknowledged in random order."""
    acknowledge(run, size, shuffled)


@dimension(10_000)
def requeues(run: Run, size: int) -> None:
    """Unacknowledged messages of a quorum queue, requeued in random order."""
    worker, tags = hold(run, size, {"x-queue-type": "quorum"})
    worker.call(amqp.cancel("worker"))
    with run.step("requeue", size):
        worker.send(amqp.reject(tag, requeue=True) for tag in shuffled(tags))
        run.await_counts("work", size)
    with run.step("consume again", size):
        run.client().drain("work", size)


@dimension(5_000)
def retries(run: Run, size: int) -> None:
    """Messages that wait for a delayed retry."""
    worker, tags = hold(run, size, {"x-delayed-retry-type": "all", "x-delayed-retry-min": HOUR_MS})
    with run.step("requeue", size):
        worker.send(amqp.reject(tag, requeue=True) for tag in shuffled(tags))
        worker.counts("work")
    with run.step("deliver another", 500):
        for _ in range(500):
            run.admin.publish([message("work")])
            worker.work(1)


@dimension(5_000)
def dead_letters(run: Run, size: int) -> None:
    """Unacknowledged messages, rejected in random order and dead-lettered."""
    run.admin.call(amqp.declare_queue("dead"))
    worker, tags = hold(run, size, DEAD_LETTERING)
    with run.step("reject", size):
        worker.send(amqp.reject(tag, requeue=False) for tag in shuffled(tags))
        run.await_counts("dead", size)


@dimension(10_000)
def unacked_beside_traffic(run: Run, size: int) -> None:
    """Messages that one consumer holds while other clients use the queue."""
    holder, _ = hold(run, size)
    holder.call(amqp.cancel("worker"))
    run.admin.publish([message("work")] * 1000)
    other = run.client()
    with run.step("get and acknowledge", 500):
        for tag in range(1, 501):
            other.call(amqp.get("work"))
            other.send([amqp.ack(tag)])
    with run.step("get and close the channel", 500):
        for _ in range(500):
            other.call_all([amqp.get("work"), amqp.CLOSE_CHANNEL, amqp.OPEN_CHANNEL])
    with run.step("disconnect", size):
        holder.close()
        run.await_counts("work", size + 500)


@dimension(10_000)
def priorities(run: Run, size: int) -> None:
    """Ready messages with 256 priorities."""
    messages = [message("work", priority=number % 256) for number in shuffled(range(size))]
    publish_and_drain(run, messages, {"x-max-priority": 255})


@dimension(10_000)
def ttls(run: Run, size: int) -> None:
    """Ready messages that each have a different TTL."""
    publish_and_drain(run, [message("work", ttl_ms=HOUR_MS + number) for number in shuffled(range(size))], None)


@dimension(5_000)
def expirations(run: Run, size: int) -> None:
    """Messages that expire together and are dead-lettered."""
    run.admin.call_all([amqp.declare_queue("dead"), amqp.declare_queue("work", DEAD_LETTERING)])
    run.admin.publish([message("work")] * size)
    with run.step("expire", size):
        run.api("PUT", "policies/%2f/ttl", {"pattern": "^work$", "definition": {"message-ttl": 1}})
        run.await_counts("dead", size)


@dimension(5_000)
def delays(run: Run, size: int) -> None:
    """Messages in a delayed exchange that each have a different delay."""
    run.admin.call(amqp.declare_exchange("later", "x-delayed-message", {"x-delayed-type": "direct"}))
    run.admin.call(amqp.declare_queue("work"))
    run.admin.call(amqp.bind("work", "later", ""))
    publisher = run.client()
    messages = [message("", "later", headers={"x-delay": HOUR_MS + number}) for number in shuffled(range(size))]
    with run.step("publish", size):
        publisher.publish(messages)
    with run.step("publish and release", size):
        publisher.publish([message("", "later", headers={"x-delay": 1 + number % 200}) for number in range(size)])
        run.await_counts("work", size)
    with run.step("delete the exchange", size):
        run.admin.call(amqp.delete_exchange("later"))


@dimension(10_000)
def deduplication_keys(run: Run, size: int) -> None:
    """Ready messages in a deduplicating queue."""
    messages = [message("work", headers={"x-deduplication-header": f"key-{number}"}) for number in range(size)]
    publish_and_drain(run, messages, {"x-message-deduplication": True})


@dimension(10_000)
def length_limit(run: Run, size: int) -> None:
    """The length of a full queue that drops its oldest messages."""
    run.admin.call(amqp.declare_queue("work", {"x-max-length": size}))
    run.admin.publish([message("work")] * size)
    with run.step("publish", size):
        run.client().publish([message("work")] * size)


@dimension(5_000)
def transaction(run: Run, size: int) -> None:
    """Publishes and acknowledgements in one transaction."""
    worker, tags = hold(run, size)
    run.admin.call(amqp.declare_queue("results"))
    worker.call(amqp.SELECT_TRANSACTIONS)
    with run.step("publish, acknowledge and commit", size):
        worker.socket.sendall(message("results") * size)
        worker.send(amqp.ack(tag) for tag in shuffled(tags))
        worker.call(amqp.COMMIT)
