"""Dimensions in which the number of MQTT subscriptions, sessions or retained messages grows."""

import mqtt_client as mqtt
from client_dimensions import PROBES
from measurement import Run, dimension


def subscriptions_of_one_client(run: Run, size: int, suffix: str) -> None:
    subscriber, publisher = run.mqtt("subscriber"), run.mqtt("publisher")
    filters = [f"devices/{number}/{suffix}" for number in range(size)]
    subscriptions = [mqtt.subscribe(each, number) for number, each in enumerate(filters)]
    with run.step("subscribe", size):
        subscriber.call_all(subscriptions)
    with run.step("subscribe again", size):
        subscriber.call_all(subscriptions)
    with run.step("deliver", 5000):
        publisher.call_all([mqtt.publish(f"devices/{number % size}/state", number) for number in range(5000)])
        subscriber.receive(5000)
    with run.step("unsubscribe", size):
        subscriber.call_all([mqtt.unsubscribe(each, number) for number, each in enumerate(filters)])


@dimension(1_000)
def mqtt_subscriptions(run: Run, size: int) -> None:
    """Subscriptions of one client without wildcards."""
    subscriptions_of_one_client(run, size, "state")


@dimension(1_000)
def mqtt_wildcards(run: Run, size: int) -> None:
    """Subscriptions of one client with wildcards."""
    subscriptions_of_one_client(run, size, "+")


@dimension(300)
def mqtt_subscribers(run: Run, size: int) -> None:
    """Clients with a will that subscribe to one topic."""
    with run.step("connect", size):
        clients = [run.mqtt(f"c{number}", will_topic="wills") for number in range(size)]
    with run.step("subscribe", size):
        for client in clients:
            client.call_all([mqtt.subscribe("news")])
    with run.step("deliver", 5 * size):
        run.mqtt("publisher").call_all([mqtt.publish("news", number) for number in range(5)])
        for client in clients:
            client.receive(5)
    watcher = run.mqtt("watcher")
    watcher.call_all([mqtt.subscribe("wills")])
    with run.step("disconnect", size):
        for client in clients:
            client.close()
        watcher.receive(size)


@dimension(500)
def mqtt_sessions(run: Run, size: int) -> None:
    """Persistent sessions without a connection."""
    with run.step("create", size):
        for number in range(size):
            client = run.mqtt(f"c{number}", clean=False)
            client.call_all([mqtt.subscribe(f"devices/{number}", qos=1)])
            client.close()
    with run.step("resume", size):
        for number in range(size):
            run.mqtt(f"c{number}", clean=False).close()
    with run.step("delete", size):
        for number in range(size):
            run.mqtt(f"c{number}").close()


@dimension(3_000)
def mqtt_retained(run: Run, size: int) -> None:
    """Topics with a retained message."""
    publisher, subscriber = run.mqtt("publisher"), run.mqtt("subscriber")
    topics = [f"devices/{number}/state" for number in range(size)]
    with run.step("retain", size):
        publisher.call_all([mqtt.publish(topic, number, retain=True) for number, topic in enumerate(topics)])
    for step, pattern in [("subscribe to one", "devices/{}/#"), ("subscribe with a leading +", "+/{}/state")]:
        with run.step(step, PROBES):
            for number in range(PROBES):
                subscriber.call_all([mqtt.subscribe(pattern.format(number % size))])
                subscriber.receive(1)
    with run.step("subscribe to all", size):
        subscriber.call_all([mqtt.subscribe("#")])
        subscriber.receive(size)
    subscriber.close()
    with run.step("delete", size):
        publisher.call_all([mqtt.publish(topic, number, b"", retain=True) for number, topic in enumerate(topics)])
