"""A Celery application. QUEUE_TYPE selects quorum queues (the default) or classic queues."""

import os
from typing import Any

from celery import Celery, Task
from kombu import Exchange, Queue

QUEUE_TYPE = os.environ.get("QUEUE_TYPE", "quorum")
ARGUMENTS: dict[str, dict[str, Any]] = {
    "quorum": {"x-queue-type": "quorum"},
    "classic": {"x-queue-type": "classic", "x-max-priority": 9},
}
QUEUE = f"tasks.{QUEUE_TYPE}"

app = Celery("tasks")
app.conf.update(
    broker_url="amqp://localhost:5672;amqp://localhost:5673;amqp://localhost:5674",
    broker_connection_timeout=30,
    broker_transport_options={"confirm_publish": True},
    task_queues=[Queue(QUEUE, Exchange("tasks", type="topic"), QUEUE, queue_arguments=ARGUMENTS[QUEUE_TYPE])],
    task_default_queue=QUEUE,
    task_acks_late=True,
    worker_prefetch_multiplier=1,
)


@app.task
def square(number: int) -> int:
    return number * number


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task
def report(label: str) -> None:
    print(f"report: {label}")


@app.task(bind=True, max_retries=2)
def unreliable(self: Task[[], str]) -> str:
    if self.request.retries < 2:
        raise self.retry(countdown=1)
    return f"succeeded after {self.request.retries} retries"
