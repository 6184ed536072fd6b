"""STOMP 1.0 to 1.2 through stomp.py, against a node that has the STOMP plugins enabled."""

import os
import queue
import re
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import stomp
from stomp.utils import Frame

TIMEOUT = 30
CONFIG = "stomp.listeners.tcp.1 = 127.0.0.1:0\nweb_stomp.tcp.ip = 127.0.0.1\nweb_stomp.tcp.port = 0\n"
Name = Callable[[str], str]


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, int]]:
    """Starts a node, and returns the port of each STOMP listener by its name in the log."""
    directory = tmp_path_factory.mktemp("stomp")
    (directory / "node.conf").write_text(CONFIG)
    command = [os.environ.get("WARRENMQ_BIN", "warrenmq"), "server", "--listen", "127.0.0.1:0"]
    command += ["--config", str(directory / "node.conf"), "--data-dir", str(directory / "data")]
    environment = {**os.environ, "RABBITMQ_ENABLED_PLUGINS": "rabbitmq_web_stomp"}
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as node:
        try:
            assert node.stderr is not None
            found: dict[str, int] = {}
            while len(found) < 2:
                line = node.stderr.readline()
                assert line, "the node has exited"
                if match := re.search(r"listener started: (STOMP.*) address=\S+:(\d+)", line):
                    found[match[1]] = int(match[2])
            yield found
        finally:
            node.kill()


class Client(stomp.ConnectionListener):
    """A connection with blocking access to the frames that it receives."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.messages: queue.Queue[Frame] = queue.Queue()
        self.answers: queue.Queue[Frame] = queue.Queue()
        connection.set_listener("", self)
        connection.connect("guest", "guest", wait=True)

    def on_message(self, frame: Frame) -> None:
        self.messages.put(frame)

    def on_receipt(self, frame: Frame) -> None:
        self.answers.put(frame)

    def on_error(self, frame: Frame) -> None:
        self.answers.put(frame)

    def message(self) -> Frame:
        return self.messages.get(timeout=TIMEOUT)

    def call(self, method: str, *arguments: Any, **headers: Any) -> None:
        """Calls a method of the connection, and waits for its receipt."""
        getattr(self.connection, method)(*arguments, receipt=method, **headers)
        answer = self.answers.get(timeout=TIMEOUT)
        assert (answer.cmd, answer.headers.get("receipt-id")) == ("RECEIPT", method), answer.body


def connect(ports: dict[str, int], kind: Any = stomp.Connection12) -> Client:
    return Client(kind([("127.0.0.1", ports["STOMP"])], **({} if kind is stomp.Connection10 else {"vhost": "/"})))


@pytest.mark.parametrize("kind", [stomp.Connection10, stomp.Connection11, stomp.Connection12])
def test_every_version_sends_and_receives(ports: dict[str, int], name: Name, kind: Any) -> None:
    client, destination = connect(ports, kind), name("/queue/versions")
    client.call("subscribe", destination, "1")
    client.call("send", destination, "grüße\0", headers={"colour": "red", "persistent": "true"})
    message = client.message()
    assert (message.body, message.headers["colour"], message.headers["destination"]) == ("grüße\0", "red", destination)
    client.call("disconnect")


def test_a_durable_subscriber_gets_what_it_missed(ports: dict[str, int], name: Name) -> None:
    topic, durable = name("/topic/news"), {"durable": True, "auto-delete": False}
    first = connect(ports)
    first.call("subscribe", topic, "reader", headers=durable)
    first.call("disconnect")
    second = connect(ports)
    second.call("send", topic, "missed", headers={"escaped": "a:b\nc"})
    second.call("subscribe", topic, "reader", headers=durable)
    message = second.message()
    assert (message.body, message.headers["escaped"]) == ("missed", "a:b\nc")
    second.call("unsubscribe", "reader", headers=durable)
    second.call("disconnect")


def test_only_a_committed_transaction_is_delivered_and_nack_redelivers(ports: dict[str, int], name: Name) -> None:
    client, destination = connect(ports), name("/queue/work")
    client.call("subscribe", destination, "1", "client-individual")
    for end in ("abort", "commit"):
        transaction = client.connection.begin()
        client.connection.send(destination, end, transaction=transaction)
        client.call(end, transaction)
    client.call("nack", client.message().headers["ack"])
    again = client.message()
    assert (again.body, again.headers["redelivered"]) == ("commit", "true")
    client.call("ack", again.headers["ack"])
    client.call("disconnect")
