"""Celery with quorum queues, which delays a task in 28 queues with TTLs of up to 2^27 seconds."""

from collections.abc import Callable
from queue import SimpleQueue

from celery import Celery
from celery.contrib.testing.worker import start_worker


def test_a_task_with_a_countdown_runs(url: str, name: Callable[[str], str]) -> None:
    app = Celery(broker=url.replace("amqp://", "pyamqp://"), set_as_current=False)
    app.conf.update(
        task_default_queue=name("tasks"),
        task_default_queue_type="quorum",
        task_default_exchange_type="topic",
        broker_transport_options={"confirm_publish": True},
    )
    done: SimpleQueue[str] = SimpleQueue()

    @app.task(name="record")
    def record(word: str) -> None:
        done.put(word)

    with start_worker(app, perform_ping_check=False) as worker:
        # An idle worker notices the request to stop only when a timer wakes it.
        worker.timer.call_repeatedly(0.1, lambda: None)
        # The worker declares the delay queues before it runs its first task.
        record.delay("at once")
        assert done.get(timeout=20) == "at once"
        record.apply_async(["delayed"], countdown=3)
        assert done.get(timeout=20) == "delayed"
