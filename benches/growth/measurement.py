"""The list of dimensions, and the measurement of one dimension at one size."""

import contextlib
import math
import signal
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from amqp_client import Client
from mqtt_client import MqttClient
from nodes import Node, wait_for

# The nodes are idle when they use less than this share of a core during one interval.
IDLE_SHARE = 0.1
IDLE_INTERVAL_SECONDS = 0.02
# A node that stays busy for this long has permanent background work. The step is charged for it.
MAX_SETTLE_SECONDS = 20


class Cost(NamedTuple):
    cpu_seconds: float
    operations: int

    @property
    def per_operation(self) -> float:
        return self.cpu_seconds / self.operations


class StepAborted(Exception):
    """A step has used up its CPU time limit."""


class Run:
    """New nodes, and the costs of the steps that a dimension has measured on them."""

    def __init__(self, nodes: list[Node], cleanup: contextlib.ExitStack, cpu_limits: dict[str, float]) -> None:
        self.nodes, self.cleanup, self.cpu_limits = nodes, cleanup, cpu_limits
        self.costs: dict[str, Cost] = {}
        self.api = nodes[0].api
        # A node leads the queues that are declared through it. Requests on several channels share a commit.
        self.admin = cleanup.enter_context(contextlib.closing(Client(nodes[0].amqp_port, channels=50)))

    def client(self, channels: int = 1, vhost: str = "/", user: str = "guest") -> Client:
        """Connects to the last node. In a cluster, that node forwards to the queues that `admin` has declared."""
        return self.cleanup.enter_context(contextlib.closing(Client(self.nodes[-1].amqp_port, channels, vhost, user)))

    def mqtt(self, client_id: str, clean: bool = True, will_topic: str | None = None) -> MqttClient:
        client = MqttClient(self.nodes[-1].mqtt_port, client_id, clean, will_topic)
        return self.cleanup.enter_context(contextlib.closing(client))

    def await_counts(self, queue: str, ready: int, consumers: int = 0) -> None:
        wait_for(lambda: self.admin.counts(queue) == (ready, consumers), f"{ready} ready messages in queue {queue}")

    def cpu_seconds(self) -> float:
        return sum(node.cpu_seconds() for node in self.nodes)

    def settle(self) -> float:
        """Waits until the nodes are idle. Returns the CPU time that they had used by then."""
        deadline = time.monotonic() + MAX_SETTLE_SECONDS
        while True:
            used = self.cpu_seconds()
            time.sleep(IDLE_INTERVAL_SECONDS)
            is_quiet = self.cpu_seconds() - used < IDLE_SHARE * IDLE_INTERVAL_SECONDS
            # On a busy machine, a node with work to do can spend the whole interval waiting for a core.
            if (is_quiet and not any(node.is_runnable() for node in self.nodes)) or time.monotonic() > deadline:
                return used

    @contextlib.contextmanager
    def step(self, name: str, operations: int) -> Iterator[None]:
        """Measures the CPU time of all nodes, including the work that continues after the last reply."""
        self.settle()
        before = self.cpu_seconds()

        def check_limit(*_: object) -> None:
            if (used := self.cpu_seconds() - before) > self.cpu_limits.get(name, math.inf):
                self.costs[name] = Cost(used, operations)
                raise StepAborted(name)

        signal.signal(signal.SIGALRM, check_limit)
        signal.setitimer(signal.ITIMER_REAL, 1, 1)
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
        self.costs[name] = Cost(self.settle() - before, operations)


Scenario = Callable[[Run, int], None]


class Dimension(NamedTuple):
    name: str
    size: int
    scenario: Scenario
    # The scenario deletes what it creates, so its final memory must not depend on the size.
    is_churn: bool


DIMENSIONS: list[Dimension] = []


def dimension(size: int, is_churn: bool = False) -> Callable[[Scenario], Scenario]:
    """Registers a scenario under its function's name. `size` is N."""

    def register(scenario: Scenario) -> Scenario:
        DIMENSIONS.append(Dimension(scenario.__name__.replace("_", "-"), size, scenario, is_churn))
        return scenario

    return register
