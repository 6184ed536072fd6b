"""W3C trace context passes from each protocol to all others, as docs/tracing.md states."""

import os
import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing

import paho.mqtt.client as paho
import pika
import pytest
import test_mqtt
import test_stomp
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from proton import Message
from proton.utils import BlockingConnection

TIMEOUT = 30
CONTEXT = {"traceparent": f"00-{'1a' * 16}-{'2b' * 8}-01", "tracestate": "shop=a:1,mail=2", "baggage": "user=anna"}


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, int]]:
    """Starts a node, and returns the port of each protocol."""
    directory = tmp_path_factory.mktemp("tracing")
    (directory / "node.conf").write_text("mqtt.listeners.tcp.1 = 127.0.0.1:0\nstomp.listeners.tcp.1 = 127.0.0.1:0\n")
    command = [os.environ.get("WARRENMQ_BIN", "warrenmq"), "server", "--listen", "127.0.0.1:0"]
    command += ["--config", str(directory / "node.conf"), "--data-dir", str(directory / "data")]
    environment = {**os.environ, "RABBITMQ_ENABLED_PLUGINS": "rabbitmq_mqtt,rabbitmq_stomp"}
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as node:
        try:
            assert node.stdout is not None
            found: dict[str, int] = {}
            while len(found) < 3:
                line = node.stdout.readline()
                assert line, "the node has exited"
                if match := re.search(r"(?:started|ready): (MQTT|STOMP|AMQP) (?:address=|on )\S+:(\d+)", line):
                    found[match[1]] = int(match[2])
            yield found
        finally:
            node.kill()


@pytest.mark.parametrize("publisher", ["amqp091", "amqp10", "mqtt", "stomp"])
def test_every_consumer_gets_the_context(ports: dict[str, int], name: Callable[[str], str], publisher: str) -> None:
    url, topic = f"amqp://guest:guest@127.0.0.1:{ports['AMQP']}", name("topic")
    with (
        pika.BlockingConnection(pika.URLParameters(url)) as amqp091,
        closing(BlockingConnection(url, timeout=TIMEOUT, allowed_mechs="PLAIN")) as amqp10,
        test_mqtt.Client({"tcp": ports["MQTT"]}, client_id=name("c"), protocol=paho.MQTTv5) as mqtt,
    ):
        channel, stomp = amqp091.channel(), test_stomp.connect(ports)
        expiring = {"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": name("dead")}
        queues = {"amqp091": {}, "amqp10": {}, "stream": {"x-queue-type": "stream"}, "expiring": expiring}
        channel.queue_declare(name("dead"), durable=True)
        for queue, arguments in queues.items():
            channel.queue_declare(name(queue), durable=True, arguments=arguments)
            channel.queue_bind(name(queue), "amq.topic", topic)
        mqtt.subscribe(topic, 1)
        stomp.call("subscribe", f"/topic/{topic}", "1")

        if publisher == "amqp091":
            channel.basic_publish("amq.topic", topic, b"order", pika.BasicProperties(headers=CONTEXT))
        elif publisher == "amqp10":
            message = Message(b"order", inferred=True, properties=dict(CONTEXT))
            amqp10.create_sender(f"/exchanges/amq.topic/{topic}").send(message)
        elif publisher == "mqtt":
            properties = Properties(PacketTypes.PUBLISH)
            properties.UserProperty = list(CONTEXT.items())
            mqtt.publish(topic, b"order", properties=properties)
        else:
            stomp.call("send", f"/topic/{topic}", "order", **CONTEXT)

        received = {
            "amqp10": amqp10.create_receiver(f"/queues/{name('amqp10')}").receive(TIMEOUT).properties,
            "mqtt": dict(mqtt.message().properties.UserProperty),
            "stomp": stomp.message().headers,
        }
        stomp.connection.disconnect()
        for queue, arguments in {"amqp091": {}, "dead": {}, "stream": {"x-stream-offset": "first"}}.items():
            consumer = amqp091.channel()
            consumer.basic_qos(prefetch_count=1)
            deliveries = consumer.consume(name(queue), arguments=arguments, inactivity_timeout=TIMEOUT)
            received[queue] = next(deliveries)[1].headers
    for receiver, headers in received.items():
        assert {key: headers.get(key) for key in CONTEXT} == CONTEXT, receiver
