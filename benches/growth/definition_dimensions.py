"""Dimensions in which the number of queues, exchanges, bindings, policies, users or virtual hosts grows."""

from collections.abc import Callable

import amqp_client as amqp
from amqp_client import Table, message
from client_dimensions import PROBES
from measurement import Run, dimension
from nodes import wait_for

API_PROBES = 100
ALL_PERMISSIONS = {"configure": ".*", "write": ".*", "read": ".*"}


def names(size: int) -> list[str]:
    return [f"q{number}" for number in range(size)]


def probe(run: Run) -> None:
    """Measures everyday operations, which should not depend on unrelated definitions."""
    run.admin.call(amqp.declare_queue("probe"))
    client = run.client()
    with run.step("publish elsewhere", PROBES):
        client.publish([message("probe")] * PROBES, window=1)
    with run.step("declare and delete a queue", PROBES):
        client.call_all([amqp.declare_queue("brief"), amqp.delete_queue("brief")] * PROBES)
    with run.step("connect and disconnect", PROBES):
        for _ in range(PROBES):
            run.client().close()


def read_each(run: Run, *paths: str) -> None:
    """Measures HTTP API requests for single objects. Statistics are left out, because they are sums over the node."""
    for path in paths:
        with run.step(f"GET {path}", API_PROBES):
            for _ in range(API_PROBES):
                run.api("GET", f"{path}?disable_stats=true")


def list_each(run: Run, size: int, *paths: str) -> None:
    """Measures HTTP API listings. An operation is one row."""
    for path in paths:
        with run.step(f"GET {path}", size):
            run.api("GET", path)


def queues_with(run: Run, size: int, arguments: Table | None, flags: int) -> None:
    with run.step("declare", size):
        run.admin.call_all([amqp.declare_queue(name, arguments, flags) for name in names(size)])
    with run.step("publish to each", size):
        run.client().publish([message(name) for name in names(size)])
    probe(run)
    with run.step("delete", size):
        run.admin.call_all([amqp.delete_queue(name) for name in names(size)])


@dimension(2_000)
def queues(run: Run, size: int) -> None:
    """Durable queues."""
    queues_with(run, size, None, amqp.DURABLE)


@dimension(2_000)
def transient_queues(run: Run, size: int) -> None:
    """Non-durable queues."""
    queues_with(run, size, None, 0)


@dimension(2_000)
def queues_with_ttls(run: Run, size: int) -> None:
    """Quorum queues with a message TTL, a queue TTL and a dead letter exchange, under a queue limit."""
    run.api("PUT", "vhost-limits/%2f/max-queues", {"value": 1_000_000})
    timers = {"x-message-ttl": 3_600_000, "x-expires": 7_200_000}
    queues_with(run, size, {"x-queue-type": "quorum", "x-dead-letter-exchange": "amq.fanout", **timers}, amqp.DURABLE)


@dimension(200)
def streams(run: Run, size: int) -> None:
    """Streams."""
    queues_with(run, size, {"x-queue-type": "stream"}, amqp.DURABLE)


@dimension(2_000)
def queues_in_the_api(run: Run, size: int) -> None:
    """Queues that are imported, read and exported through the HTTP API."""
    imported = [{"vhost": "/", "name": name, "durable": True} for name in names(size)]
    binding = {"vhost": "/", "source": "amq.direct", "destination_type": "queue"}
    bindings = [{**binding, "destination": name, "routing_key": name} for name in names(size)]
    with run.step("import", size):
        run.api("POST", "definitions", {"queues": imported, "bindings": bindings})
    read_each(run, "queues/%2f/q0", "queues/%2f/q0/bindings", "bindings/%2f/e/amq.direct/q/q0")
    list_each(run, size, "queues?columns=name,messages", "bindings", "definitions")


@dimension(2_000)
def queues_of_a_connection(run: Run, size: int) -> None:
    """Exclusive and auto-delete queues that are deleted when one connection closes."""
    client = run.client(channels=50)
    flags = [amqp.EXCLUSIVE, amqp.DURABLE | amqp.AUTO_DELETE]
    with run.step("declare and consume", size):
        client.call_all([amqp.declare_queue(name, flags=flags[index % 2]) for index, name in enumerate(names(size))])
        client.call_all([amqp.consume(name) for name in names(size)])
    with run.step("disconnect", size):
        client.close()
        run.settle()
    wait_for(lambda: not run.api("GET", "queues?columns=name"), "the deletion of the queues")


def churn_queues(run: Run, size: int, flags: int) -> None:
    client = run.client(channels=50)
    with run.step("declare, use and delete", size):
        for first in range(0, size, 50):
            batch = [f"q{number}" for number in range(first, first + 50)]
            run.admin.call_all([amqp.declare_queue(name, {"x-dead-letter-exchange": "dlx"}, flags) for name in batch])
            client.publish([message(name) for name in batch])
            client.call_all([amqp.get(name) for name in batch])
            client.send([amqp.ack(0, multiple=True)])
            client.call_all([amqp.delete_queue(name) for name in batch])
            for request in (amqp.CLOSE_CHANNEL, amqp.OPEN_CHANNEL):
                client.call_all([request] * 50)
            client.published = 0


@dimension(5_000, is_churn=True)
def queue_churn(run: Run, size: int) -> None:
    """Durable queues that are declared, used and deleted."""
    churn_queues(run, size, amqp.DURABLE)


@dimension(5_000, is_churn=True)
def transient_queue_churn(run: Run, size: int) -> None:
    """Non-durable queues that are declared, used and deleted."""
    churn_queues(run, size, 0)


@dimension(4_000, is_churn=True)
def deleted_definitions(run: Run, size: int) -> None:
    """Queues, exchanges and bindings that all exist at once and are then deleted."""
    with run.step("create", size):
        run.admin.call_all([amqp.declare_queue(name, {"x-dead-letter-exchange": name}) for name in names(size)])
        run.admin.call_all([amqp.declare_exchange(name, "direct") for name in names(size)])
        run.admin.call_all([amqp.bind(name, name, "") for name in names(size)])
        run.admin.call_all([amqp.bind(name, "amq.topic", f"{name}.#") for name in names(size)])
    with run.step("delete", size):
        run.admin.call_all([amqp.delete_queue(name) for name in names(size)])
        run.admin.call_all([amqp.delete_exchange(name) for name in names(size)])


@dimension(5_000, is_churn=True)
def exchange_churn(run: Run, size: int) -> None:
    """Exchanges that are declared, bound, used by one channel and deleted."""
    run.admin.call(amqp.declare_queue("work", {"x-max-length": 1}))
    client = run.client()
    with run.step("declare, use and delete", size):
        for first in range(0, size, 50):
            batch = [f"x{number}" for number in range(first, first + 50)]
            run.admin.call_all([amqp.declare_exchange(name, "topic") for name in batch])
            run.admin.call_all([amqp.bind("work", name, "#") for name in batch])
            client.publish([message("key", name) for name in batch])
            run.admin.call_all([amqp.delete_exchange(name) for name in batch])


@dimension(2_000)
def exchanges(run: Run, size: int) -> None:
    """Exchanges that are bound to one exchange."""
    with run.step("declare", size):
        run.admin.call_all([amqp.declare_exchange(name, "direct") for name in names(size)])
    with run.step("bind", size):
        run.admin.call_all([amqp.bind_exchange(name, "amq.direct", name) for name in names(size)])
    client = run.client()
    with run.step("publish to each on a new channel", size):
        for name in names(size):
            client.socket.sendall(message("", name))
            client.call_all([amqp.CLOSE_CHANNEL, amqp.OPEN_CHANNEL])
    read_each(run, "exchanges/%2f/q0", "exchanges/%2f/q0/bindings/source", "bindings/%2f/e/amq.direct/e/q0")
    probe(run)
    with run.step("delete", size):
        run.admin.call_all([amqp.delete_exchange(name) for name in names(size)])


def bindings_of(
    run: Run, size: int, kind: str, binding: Callable[[int], tuple[str, Table | None]], match: Callable[[int], bytes]
) -> None:
    run.admin.call_all([amqp.declare_exchange("x", kind), amqp.declare_queue("work")])
    with run.step("bind", size):
        run.admin.call_all([amqp.bind("work", "x", *binding(number)) for number in range(size)])
    with run.step("publish", 5000):
        run.client().publish([match(number % size) for number in range(5000)])
    with run.step("unbind", size):
        run.admin.call_all([amqp.unbind("work", "x", *binding(number)) for number in range(size)])


@dimension(2_000)
def direct_bindings(run: Run, size: int) -> None:
    """Bindings of a direct exchange."""
    bindings_of(run, size, "direct", lambda n: (f"k{n}", None), lambda n: message(f"k{n}", "x"))


@dimension(2_000)
def topic_bindings(run: Run, size: int) -> None:
    """Bindings with wildcards of a topic exchange."""
    bindings_of(run, size, "topic", lambda n: (f"*.k{n}.#", None), lambda n: message(f"a.k{n}.b.c", "x"))


@dimension(2_000)
def header_bindings(run: Run, size: int) -> None:
    """Bindings of a headers exchange that share one header and differ in another."""

    def headers(number: int) -> Table:
        return {"kind": "order", "tenant": f"t{number}"}

    bindings_of(run, size, "headers", lambda n: ("", headers(n)), lambda n: message("", "x", headers=headers(n)))


@dimension(1_000)
def hash_bindings(run: Run, size: int) -> None:
    """Queues of a consistent-hash exchange."""
    run.admin.call(amqp.declare_exchange("x", "x-consistent-hash"))
    run.admin.call_all([amqp.declare_queue(name) for name in names(size)])
    with run.step("bind", size):
        run.admin.call_all([amqp.bind(name, "x", "10") for name in names(size)])
    with run.step("publish", size):
        run.client().publish([message(name, "x") for name in names(size)])
    with run.step("delete a queue", size):
        run.admin.call_all([amqp.delete_queue(name) for name in names(size)])


@dimension(1_000)
def fanout_width(run: Run, size: int) -> None:
    """Durable queues of a fanout exchange. An operation is one copy of a message."""
    run.admin.call_all([amqp.declare_queue(name) for name in names(size)])
    with run.step("bind", size):
        run.admin.call_all([amqp.bind(name, "amq.fanout", "") for name in names(size)])
    with run.step("publish", 20 * size):
        run.client().publish([message("", "amq.fanout")] * 20, window=1)
    consumer = run.client()
    with run.step("consume", 20 * size):
        for first in range(0, size, 100):
            batch = names(size)[first : first + 100]
            consumer.send(amqp.consume(name) for name in batch)
            consumer.send([amqp.ack(consumer.receive(20 * len(batch))[-1], multiple=True)])
    consumer.close()
    with run.step("delete a queue", size):
        run.admin.call_all([amqp.delete_queue(name) for name in names(size)])


@dimension(200)
def policies(run: Run, size: int) -> None:
    """Policies that each match one queue."""
    run.admin.call_all([amqp.declare_queue(name) for name in names(size)])
    with run.step("create", size):
        for name in names(size):
            run.api("PUT", f"policies/%2f/{name}", {"pattern": f"^{name}$", "definition": {"max-length": 10}})
    probe(run)
    read_each(run, "policies/%2f/q0")
    list_each(run, size, "policies")
    with run.step("delete", size):
        for name in names(size):
            run.api("DELETE", f"policies/%2f/{name}")


@dimension(2_000)
def queues_of_a_policy(run: Run, size: int) -> None:
    """Queues that one policy matches. An operation is the change of one queue."""
    run.admin.call_all([amqp.declare_queue(name) for name in names(size)])
    with run.step("create", size):
        run.api("PUT", "policies/%2f/all", {"pattern": "^q", "definition": {"max-length": 10}})
    with run.step("change another policy", 100):
        for number in range(100):
            run.api("PUT", "policies/%2f/one", {"pattern": "^q0$", "priority": 1, "definition": {"max-length": number}})
    with run.step("delete", size):
        run.api("DELETE", "policies/%2f/all")


@dimension(500)
def users(run: Run, size: int) -> None:
    """Users with permissions and a connection each."""
    with run.step("create", size):
        for name in names(size):
            run.api("PUT", f"users/{name}", {"password": "guest", "tags": ""})
            run.api("PUT", f"permissions/%2f/{name}", ALL_PERMISSIONS)
    with run.step("authenticate", size):
        for name in names(size):
            run.client(user=name)
    read_each(run, "users/q0", "users/q0/permissions", "permissions/%2f/q0")
    list_each(run, size, "users", "users/without-permissions", "permissions", "connections", "channels")
    with run.step("delete", size):
        for name in names(size):
            run.api("DELETE", f"users/{name}")


@dimension(200)
def vhosts(run: Run, size: int) -> None:
    """Virtual hosts with a queue each."""
    with run.step("create", size):
        for name in names(size):
            run.api("PUT", f"vhosts/{name}", {})
            run.api("PUT", f"permissions/{name}/guest", ALL_PERMISSIONS)
    with run.step("declare a queue", size):
        for name in names(size):
            run.api("PUT", f"queues/{name}/work", {"durable": True})
    probe(run)
    read_each(run, "vhosts/q0", "queues/q0/work")
    list_each(run, size, "vhosts", "queues", "exchanges", "permissions", "overview")
    run.admin.call(amqp.declare_queue("dead"))
    arguments: amqp.Table = {"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    run.admin.call(amqp.declare_queue("expiring", arguments))
    with run.step("dead-letter", PROBES):
        run.client().publish([message("expiring")] * PROBES, window=1)
        run.await_counts("dead", PROBES)
    with run.step("delete", size):
        for name in names(size):
            run.api("DELETE", f"vhosts/{name}")


@dimension(500)
def parameters(run: Run, size: int) -> None:
    """Global runtime parameters."""
    with run.step("create", size):
        for name in names(size):
            run.api("PUT", f"global-parameters/{name}", {"value": name})
    read_each(run, "global-parameters/q0")
    with run.step("delete", size):
        for name in names(size):
            run.api("DELETE", f"global-parameters/{name}")
