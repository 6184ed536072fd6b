"""The program of docs/tracing.md."""

import json

from harness import Programs, VirtualHost, wait_until


def test_a_consumer_on_another_node_continues_the_trace(vhost: VirtualHost, programs: Programs) -> None:
    publisher = programs.start("tracing", "python orders.py send book", {"AMQP_URL": vhost.urls[0]})
    sent = json.loads(publisher.finish()[0])
    worker = programs.start("tracing", "python orders.py work", {"AMQP_URL": vhost.urls[1]})
    wait_until("the worker prints its span", worker.lines)
    processed = json.loads(worker.lines()[0])
    assert processed["context"]["trace_id"] == sent["context"]["trace_id"]
    assert processed["parent_id"] == sent["context"]["span_id"]
