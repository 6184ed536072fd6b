"""docs/celery.md: a prefork worker with classic and with quorum queues."""

import re
from pathlib import Path

import pytest
from harness import Process, Programs, VirtualHost

QUEUE_TYPES = ["classic", "quorum"]


class Application:
    def __init__(self, queue_type: str, vhost: VirtualHost, programs: Programs, results: Path) -> None:
        self.queue_type, self.vhost, self.programs = queue_type, vhost, programs
        self.queue = f"tasks.{queue_type}"
        self.environment = {
            "QUEUE_TYPE": queue_type,
            "CELERY_BROKER_URL": ";".join(vhost.urls),
            "CELERY_RESULT_BACKEND": f"file://{results}",
        }

    def start_worker(self, concurrency: int = 2) -> Process:
        command = f"celery -A tasks worker --hostname celery@guide --concurrency {concurrency} --loglevel INFO"
        worker = self.programs.start("celery", command, self.environment)
        worker.wait_for(" ready.")
        return worker

    def submit(self, arguments: str) -> Process:
        return self.programs.start("celery", f"python submit.py {arguments}", self.environment)


@pytest.mark.parametrize("queue_type", QUEUE_TYPES)
def test_countdown_eta_retries_chords_and_remote_control(
    queue_type: str, vhost: VirtualHost, programs: Programs, tmp_path: Path
) -> None:
    application = Application(queue_type, vhost, programs, tmp_path)
    application.start_worker()
    expected = {"countdown 3": ["9"], "eta 2": ["16"], "retry": ["succeeded after 2 retries"], "chord": ["14"]}
    clients = {arguments: application.submit(arguments) for arguments in expected}
    command = "celery -A tasks inspect ping --timeout 60 --destination celery@guide"
    assert "pong" in "".join(programs.start("celery", command, application.environment).finish())
    assert {arguments: client.finish() for arguments, client in clients.items()} == expected

    vhost.wait_for_queue(application.queue, messages=0)
    delayed = [application.submit("countdown 3600"), application.submit("eta 7200")]
    if queue_type == "quorum":
        # A task starts in the delay queue with the longest TTL that fits: 2^11 and 2^12 seconds.
        vhost.wait_for_queue("celery_delayed_11", messages=1)
        vhost.wait_for_queue("celery_delayed_12", messages=1)
        assert application.submit("square 2 3").finish() == ["4 9"]
    else:
        # The worker holds both tasks, and they fill its prefetch limit.
        vhost.wait_for_queue(application.queue, messages_unacknowledged=2)
        application.submit("square 2")
        vhost.wait_for_queue(application.queue, messages_unacknowledged=2, messages_ready=1)
    assert [client.child.poll() for client in delayed] == [None, None], "a delayed task ran early"


@pytest.mark.parametrize("queue_type", QUEUE_TYPES)
def test_priorities_order_a_backlog_and_the_rpc_backend_returns_results(
    queue_type: str, vhost: VirtualHost, programs: Programs, tmp_path: Path
) -> None:
    application = Application(queue_type, vhost, programs, tmp_path)
    application.environment["CELERY_RESULT_BACKEND"] = "rpc://"
    application.submit("priorities").finish()
    vhost.wait_for_queue(application.queue, type=queue_type, messages=3)
    worker = application.start_worker(concurrency=1)
    worker.wait_for("report: low", "report: medium", "report: high")
    assert list(dict.fromkeys(re.findall(r"report: (\w+)", worker.output()))) == ["high", "medium", "low"]
    assert application.submit("square 5 6").finish() == ["25 36"]


@pytest.mark.parametrize("queue_type", QUEUE_TYPES)
def test_all_tasks_run_after_the_node_of_the_worker_fails(
    queue_type: str, disposable: VirtualHost, programs: Programs, tmp_path: Path
) -> None:
    application = Application(queue_type, disposable, programs, tmp_path)
    worker = application.start_worker()
    node = disposable.prepare_failure(application.queue)

    # The node fails while the worker holds two unacknowledged tasks and four more are in the queue.
    worker.pause()
    batch = application.submit("square 1 2 3 4 5 6")
    disposable.wait_for_queue(application.queue, messages_unacknowledged=2, messages_ready=4)
    node.kill()
    worker.resume()

    # This client starts with the address of the failed node.
    delayed = application.submit("countdown 1")
    assert batch.finish() == ["1 4 9 16 25 36"]
    assert delayed.finish() == ["9"]
    disposable.wait_for_queue(application.queue, messages=0, consumers=1)


def test_a_policy_lets_a_small_tenant_overtake_a_backlog(
    vhost: VirtualHost, programs: Programs, tmp_path: Path
) -> None:
    application = Application("classic", vhost, programs, tmp_path)
    for arguments in ("tenant large 20", "tenant small 1"):
        application.submit(arguments).finish()
    definition = '{"message-group-by": "header:tenant", "message-group-concurrency": 4}'
    vhost.ctl("set_policy", "--apply-to", "queues", "fair", r"^tasks\.", definition)
    worker = application.start_worker(concurrency=1)
    worker.wait_for("report: small")
    assert re.findall(r"report: (\w+)", worker.output())[:2] == ["large", "small"]
