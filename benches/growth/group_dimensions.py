"""Dimensions of message groups, and of actions on delayed messages."""

import amqp_client as amqp
from amqp_client import Client, Table, message
from measurement import Run, dimension
from message_dimensions import HOUR_MS
from nodes import wait_for

GROUPED: Table = {"x-message-group-by": "header:key"}


def keyed(key: object, queue: str = "work") -> bytes:
    return message(queue, headers={"key": str(key)})


def start_worker(run: Run, prefetch: int = 1000, queue: str = "work") -> Client:
    worker = run.client()
    worker.call(amqp.qos(prefetch))
    worker.send([amqp.consume(queue, "worker")])
    return worker


@dimension(2_000)
def groups(run: Run, size: int) -> None:
    """Groups with five messages each."""
    run.admin.call(amqp.declare_queue("work", GROUPED))
    messages = [keyed(key) for key in range(size)] * 5
    with run.step("publish", len(messages)):
        run.client().publish(messages)
    with run.step("consume", len(messages)):
        start_worker(run).work(len(messages))


@dimension(10_000, is_churn=True)
def group_keys(run: Run, size: int) -> None:
    """Keys that are used once, with a rate per key."""
    run.admin.call(amqp.declare_queue("work", {**GROUPED, "x-message-group-rate": "100/s"}))
    worker = start_worker(run)
    with run.step("publish and consume", size):
        for first in range(0, size, 500):
            run.admin.publish([keyed(key) for key in range(first, first + 500)])
            worker.work(500)


@dimension(20_000)
def blocked_group(run: Run, size: int) -> None:
    """Messages of a blocked key. Every second message has another key."""
    run.admin.call(amqp.declare_queue("work"))
    run.admin.publish([keyed(key) for number in range(size) for key in ("blocked", number % 500)])
    run.client().call(amqp.get("work"))
    with run.step("index", size):
        run.api("PUT", "policies/%2f/groups", {"pattern": "^work$", "definition": {"message-group-by": "header:key"}})
        wait_for(lambda: run.api("GET", "queues/%2f/work/groups?count=1")["complete"], "the index")
    with run.step("consume the other keys", size):
        start_worker(run).work(size)
    with run.step("purge", size):
        run.admin.call(amqp.purge_queue("work"))


@dimension(5_000)
def delayed_actions(run: Run, size: int) -> None:
    """Delayed messages that are rescheduled."""
    run.admin.call(amqp.declare_exchange("later", "x-delayed-message", {"x-delayed-type": "direct"}))
    run.admin.call(amqp.declare_queue("work"))
    run.admin.call(amqp.bind("work", "later", ""))
    run.admin.publish([message("", "later", headers={"x-delay": HOUR_MS + number}) for number in range(size)])
    with run.step("reschedule", size):
        run.api("POST", "exchanges/%2f/later/messages/actions", {"action": "reschedule", "filter": {}, "delay": 0})
        run.await_counts("work", size)
