"""MQTT 3.1, 3.1.1 and 5.0 through paho-mqtt, against a node that has the MQTT plugins enabled."""

import os
import queue
import re
import subprocess
from collections.abc import Callable, Iterator
from typing import Any, Self

import paho.mqtt.client as paho
import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

TIMEOUT = 30
CONFIG = "mqtt.listeners.tcp.1 = 127.0.0.1:0\nweb_mqtt.tcp.ip = 127.0.0.1\nweb_mqtt.tcp.port = 0\n"
LISTENERS = {"MQTT": "tcp", "MQTT over WebSocket": "websockets"}
Name = Callable[[str], str]


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, int]]:
    """Starts a node, and returns the port of each of Paho's transports."""
    directory = tmp_path_factory.mktemp("mqtt")
    (directory / "node.conf").write_text(CONFIG)
    command = [
        os.environ.get("WARRENMQ_BIN", "warrenmq"),
        "server",
        "--listen",
        "127.0.0.1:0",
    ]
    command += [
        "--config",
        str(directory / "node.conf"),
        "--data-dir",
        str(directory / "data"),
    ]
    environment = {**os.environ, "RABBITMQ_ENABLED_PLUGINS": "rabbitmq_web_mqtt"}
    with subprocess.Popen(
        command, env=environment, stderr=subprocess.PIPE, text=True
    ) as node:
        try:
            assert node.stderr is not None
            found: dict[str, int] = {}
            while len(found) < len(LISTENERS):
                line = node.stderr.readline()
                assert line, "the node has exited"
                if match := re.search(
                    r"listener started: (MQTT.*) address=\S+:(\d+)", line
                ):
                    found[LISTENERS[match[1]]] = int(match[2])
            yield found
        finally:
            node.kill()


class Client:
    """A connected client with blocking access to what it receives."""

    def __init__(
        self, ports: dict[str, int], will: str | None = None, **options: Any
    ) -> None:
        self.messages: queue.Queue[paho.MQTTMessage] = queue.Queue()
        self.answers: queue.Queue[Any] = queue.Queue()
        self.paho = paho.Client(
            paho.CallbackAPIVersion.VERSION2, reconnect_on_failure=False, **options
        )
        self.paho.on_connect = lambda _client, _data, flags, *_: self.answers.put(flags)
        self.paho.on_subscribe = lambda _client, _data, _id, codes, _: self.answers.put(
            codes
        )
        self.paho.on_message = lambda _client, _data, message: self.messages.put(
            message
        )
        self.paho.username_pw_set("guest", "guest")
        self.paho.ws_set_options(path="/ws")
        if will:
            self.paho.will_set(will, b"gone", qos=1)
        self.paho.connect("127.0.0.1", ports[options.get("transport", "tcp")])
        self.paho.loop_start()
        self.session_present: bool = self.answers.get(timeout=TIMEOUT).session_present

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.paho.disconnect()
        self.paho.loop_stop()

    def subscribe(self, topic: str, qos: int) -> None:
        self.paho.subscribe(topic, qos)
        assert self.answers.get(timeout=TIMEOUT)[0].value == qos

    def publish(self, topic: str, payload: bytes, qos: int = 1, **options: Any) -> None:
        info = self.paho.publish(topic, payload, qos, **options)
        info.wait_for_publish(TIMEOUT)
        assert info.is_published()

    def message(self) -> paho.MQTTMessage:
        return self.messages.get(timeout=TIMEOUT)


@pytest.mark.parametrize("transport", LISTENERS.values())
@pytest.mark.parametrize("protocol", [paho.MQTTv31, paho.MQTTv311, paho.MQTTv5])
def test_each_qos_is_delivered(
    ports: dict[str, int], name: Name, protocol: int, transport: str
) -> None:
    with Client(
        ports, client_id=name("c"), protocol=protocol, transport=transport
    ) as client:
        client.subscribe(name("t") + "/+", 2)
        for qos in range(3):
            client.publish(name("t") + "/a.b", bytes([qos]), qos)
            message = client.message()
            assert (message.topic, message.qos, message.payload) == (
                name("t") + "/a.b",
                qos,
                bytes([qos]),
            )


def test_a_persistent_session_keeps_messages(ports: dict[str, int], name: Name) -> None:
    with Client(ports, client_id=name("c"), clean_session=False) as client:
        client.subscribe(name("t"), 2)
    with Client(ports) as publisher:
        for number in range(50):
            publisher.publish(name("t"), bytes([number]), 2)
    with Client(ports, client_id=name("c"), clean_session=False) as client:
        assert client.session_present
        assert b"".join(client.message().payload for _ in range(50)) == bytes(range(50))


def test_a_retained_request_keeps_its_properties(
    ports: dict[str, int], name: Name
) -> None:
    properties = Properties(PacketTypes.PUBLISH)
    properties.ResponseTopic = "replies/1"
    properties.CorrelationData = b"\x00\xff"
    properties.UserProperty = [("k", "1"), ("k", "2")]
    with Client(ports, protocol=paho.MQTTv5) as client:
        client.publish(name("t") + "/a", b"request", retain=True, properties=properties)
        client.subscribe(name("t") + "/#", 1)
        message = client.message()
        assert message.retain
        assert message.properties is not None
        assert message.properties.json() == properties.json()


def test_a_takeover_publishes_the_will(ports: dict[str, int], name: Name) -> None:
    with (
        Client(ports) as observer,
        Client(ports, client_id=name("c"), will=name("will")),
    ):
        observer.subscribe(name("will"), 1)
        with Client(ports, client_id=name("c")):
            assert observer.message().payload == b"gone"
