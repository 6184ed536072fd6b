"""docs/spring-boot.md: the application's publisher and listener, before and after a node failure."""

import re
import shutil
from itertools import groupby

import pytest
from harness import Programs, VirtualHost


def connection_settings(vhost: VirtualHost) -> dict[str, str]:
    return {"SPRING_RABBITMQ_ADDRESSES": ",".join(vhost.cluster.addresses), "SPRING_RABBITMQ_VIRTUALHOST": vhost.name}


@pytest.mark.skipif(not shutil.which("mvn"), reason="SKIPPED: no mvn")
def test_orders_are_processed_or_dead_lettered_across_a_node_failure(
    disposable: VirtualHost, programs: Programs
) -> None:
    command = "java -cp 'target/classes:target/dependency/*' example.OrdersApplication"
    application = programs.start("spring-boot", command, connection_settings(disposable))
    application.write("order-1", "nonsense")
    application.wait_for("confirmed order-1", "processed order-1", "invalid order: nonsense")
    disposable.wait_for_messages("spring.orders.dead", 1)
    disposable.wait_for_queue("spring.orders", type="quorum", messages=0)

    node = disposable.prepare_failure("spring.orders")
    node.pause()
    application.write("order-2", "order-3")
    node.kill()
    application.wait_for("confirmed order-2", "confirmed order-3", "processed order-2", "processed order-3")
    disposable.wait_for_queue("spring.orders", messages=0, consumers=1)


@pytest.mark.skipif(not shutil.which("mvn"), reason="SKIPPED: no mvn")
def test_competing_listeners_keep_the_order_of_each_customer(vhost: VirtualHost, programs: Programs) -> None:
    command = "java -cp 'target/classes:target/dependency/*' events.EventsApplication"
    application = programs.start("spring-boot", command, connection_settings(vhost))
    expected = {customer: [f"{customer} {number:02}" for number in range(20)] for customer in ("acme", "globex")}
    application.write(*expected["acme"], *expected["globex"])
    application.wait_for("processed acme 19\n", "processed globex 19\n")
    for customer, events in expected.items():
        processed = re.findall(rf"processed ({customer} \d+)", application.output())
        assert [event for event, _ in groupby(processed)] == events
