"""Continues an OpenTelemetry trace across a queue: orders.py send TEXT | orders.py work"""

import os
import sys
import threading
from queue import SimpleQueue

import pika
from opentelemetry import propagate, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor
from pika.adapters.thread_safe_connection import Channel
from pika.frame import Method
from pika.spec import Basic

URL = os.environ.get("AMQP_URL", "amqp://guest:guest@localhost:5672/%2f")
ATTRIBUTES = {"messaging.system": "rabbitmq", "messaging.destination.name": "orders"}
tracer = trace.get_tracer("orders")


def send(channel: Channel, text: str) -> None:
    confirms: SimpleQueue[Method[Basic.Ack | Basic.Nack]] = SimpleQueue()
    channel.confirm_delivery(confirms.put)
    with tracer.start_as_current_span("send orders", kind=trace.SpanKind.PRODUCER, attributes=ATTRIBUTES):
        properties = pika.BasicProperties(headers={}, delivery_mode=pika.DeliveryMode.Persistent)
        propagate.inject(properties.headers)
        channel.basic_publish("", "orders", text.encode(), properties)
        if not isinstance(confirms.get(timeout=60).method, Basic.Ack):
            sys.exit("the broker rejected the order")


def on_order(channel: Channel, delivery: Basic.Deliver, properties: pika.BasicProperties, body: bytes) -> None:
    assert delivery.delivery_tag is not None
    parent = propagate.extract(properties.headers or {})
    with tracer.start_as_current_span("process orders", parent, trace.SpanKind.CONSUMER, ATTRIBUTES):
        print("processing", body.decode(), file=sys.stderr)
        channel.basic_ack(delivery.delivery_tag)


def main() -> None:
    provider = TracerProvider()
    exporter = ConsoleSpanExporter(formatter=lambda span: span.to_json(indent=None) + "\n")
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)

    closed = threading.Event()
    with pika.Connection(pika.URLParameters(URL), on_close_callback=lambda *_: closed.set()) as connection:
        channel = connection.channel()
        channel.queue_declare("orders", durable=True)
        match sys.argv[1:]:
            case ["send", text]:
                send(channel, text)
            case ["work"]:
                channel.basic_qos(prefetch_count=10)
                channel.basic_consume("orders", on_order)
                closed.wait()
                sys.exit("the connection was closed")
            case _:
                sys.exit(__doc__)


if __name__ == "__main__":
    main()
