"""Dimensions in which the number of consumers, channels or connections grows."""

from collections.abc import Callable

import amqp_client as amqp
from amqp_client import Table, message
from measurement import Run, dimension
from nodes import wait_for

# The operations of a step that measures unrelated work beside N objects.
PROBES = 500


def consumers_of_one_queue(run: Run, size: int, queue: Table | None, consumer: Callable[[int], Table | None]) -> None:
    run.admin.call(amqp.declare_queue("work", queue))
    worker = run.client()
    worker.call(amqp.qos(1))
    with run.step("consume", size):
        worker.call_all([amqp.consume("work", f"c{number}", consumer(number)) for number in range(size)])
    with run.step("deliver", PROBES):
        for _ in range(PROBES):
            run.admin.publish([message("work")])
            worker.work(1)
    with run.step("cancel", size):
        worker.call_all([amqp.cancel(f"c{number}") for number in range(size)])


@dimension(2_000)
def consumers(run: Run, size: int) -> None:
    """Consumers of one queue on one channel."""
    consumers_of_one_queue(run, size, None, lambda _: None)


@dimension(1_000)
def consumer_priorities(run: Run, size: int) -> None:
    """Consumers of one queue that each have a different priority."""
    consumers_of_one_queue(run, size, None, lambda number: {"x-priority": number})


@dimension(1_000)
def standby_consumers(run: Run, size: int) -> None:
    """Consumers of a quorum queue with a single active consumer."""
    consumers_of_one_queue(run, size, {"x-queue-type": "quorum", "x-single-active-consumer": True}, lambda _: None)


@dimension(1_000)
def full_consumers(run: Run, size: int) -> None:
    """Consumers that have reached their prefetch limit, beside one that works."""
    run.admin.call(amqp.declare_queue("work"))
    stalled, worker = run.client(), run.client()
    stalled.call(amqp.qos(1))
    stalled.call_all([amqp.consume("work")] * size)
    run.admin.publish([message("work")] * (size + PROBES))
    stalled.receive(size)
    worker.call(amqp.qos(1))
    with run.step("deliver", PROBES):
        worker.send([amqp.consume("work")])
        worker.work(PROBES)


@dimension(1_000)
def idle_consumers(run: Run, size: int) -> None:
    """Consumers of empty queues on a connection that drains 64 KiB messages."""
    run.admin.call(amqp.declare_queue("work"))
    run.admin.publish([message("work", size=65_536)] * 1000, window=50)
    gateway = run.client(channels=50)
    gateway.call_all([amqp.declare_queue(f"q{number}", flags=amqp.EXCLUSIVE) for number in range(size)])
    with run.step("consume", size):
        gateway.call_all([amqp.consume(f"q{number}") for number in range(size)])
    gateway.call(amqp.qos(250))
    with run.step("deliver", 1000):
        gateway.send([amqp.consume("work")])
        gateway.work(1000)


@dimension(100)
def leaving_consumers(run: Run, size: int) -> None:
    """Consumers that each hold 100 messages and lose their connections together."""
    run.admin.call(amqp.declare_queue("work"))
    hosts = [run.client(channels=10) for _ in range(0, size, 10)]
    for host in hosts:
        host.call_all([amqp.qos(100)] * 10 + [amqp.consume("work")] * 10)
    run.admin.publish([message("work")] * (len(hosts) * 1000))
    for host in hosts:
        host.receive(1000)
    with run.step("disconnect", size):
        for host in hosts:
            host.close()
        run.await_counts("work", len(hosts) * 1000)


@dimension(1_000)
def channels(run: Run, size: int) -> None:
    """Channels of one connection, each with a consumer and in confirm mode."""
    run.admin.call_all([amqp.declare_queue("idle"), amqp.declare_queue("work")])
    with run.step("open", size):
        client = run.client(channels=size)
    with run.step("consume", size):
        client.call_all([amqp.consume("idle")] * size)
    client.call_all([amqp.SELECT_CONFIRMS] * size)
    with run.step("publish", size):
        for channel in range(1, size + 1):
            client.socket.sendall(message("work", channel=channel))
            client.read()
    with run.step("close", size):
        client.call_all([amqp.CLOSE_CHANNEL] * size)


@dimension(500)
def connections(run: Run, size: int) -> None:
    """Connections, each with a consumer of a shared queue and with an exclusive queue."""
    run.admin.call(amqp.declare_queue("work"))
    with run.step("open", size):
        clients = [run.client() for _ in range(size)]
    with run.step("declare and consume", size):
        for client in clients:
            client.call_all([amqp.declare_queue("", flags=amqp.EXCLUSIVE), amqp.consume("work", no_ack=True)])
    with run.step("deliver", size):
        run.admin.publish([message("work")] * size, window=1)
    with run.step("change a policy", 100):
        for number in range(100):
            run.api("PUT", "policies/%2f/limit", {"pattern": "^work$", "definition": {"max-length": 1000 + number}})
    with run.step("close", size):
        for client in clients:
            client.close()
        run.await_counts("work", 0)


@dimension(500)
def limited_connections(run: Run, size: int) -> None:
    """Connections of a user and a virtual host that have connection and channel limits."""
    run.api("PUT", "vhost-limits/%2f/max-connections", {"value": 1_000_000})
    for limit in ("max-connections", "max-channels"):
        run.api("PUT", f"user-limits/guest/{limit}", {"value": 1_000_000})
    with run.step("open", size):
        clients = [run.client() for _ in range(size)]
    with run.step("close", size):
        for client in clients:
            client.close()


@dimension(500, is_churn=True)
def connection_churn(run: Run, size: int) -> None:
    """Connections that declare an exclusive queue, consume, publish and disconnect."""
    run.admin.call(amqp.declare_queue("work", {"x-max-length": 1}))
    with run.step("connect, use and disconnect", size):
        for number in range(size):
            client = run.client()
            client.call_all([amqp.declare_queue(f"q{number}", flags=amqp.EXCLUSIVE), amqp.consume(f"q{number}")])
            client.publish([message("work")])
            client.close()
    wait_for(lambda: len(run.api("GET", "queues?columns=name")) == 1, "the deletion of the exclusive queues")


@dimension(5_000, is_churn=True)
def channel_churn(run: Run, size: int) -> None:
    """Channels that consume and close on one connection."""
    run.admin.call(amqp.declare_queue("work"))
    client = run.client(channels=50)
    with run.step("consume, close and open", size):
        for _ in range(0, size, 50):
            for request in (amqp.consume("work"), amqp.CLOSE_CHANNEL, amqp.OPEN_CHANNEL):
                client.call_all([request] * 50)
