#!/usr/bin/env python3
"""Cluster benchmarks: the failover pause, the cost of a message by cluster size, resizing, and the cost of a standby.

    benches/cluster.py failover --queues 100000
    benches/cluster.py failover --messages 5000000
    benches/cluster.py scale --nodes 3,9 --set cluster.replication_factor=3
    benches/cluster.py scale --nodes 3,9 --set cluster.replication_factor=3 --messages 72000 \\
        --set message_log.max_write_rate=4MiB
    benches/cluster.py resize
    benches/cluster.py standby

All nodes run on this host. CPU time is reported next to elapsed time, because it depends less on other load.
Requires Linux and only the Python standard library.
"""

import argparse
import os

from cluster_modes.failover import failover
from cluster_modes.resize import resize
from cluster_modes.scale import scale
from cluster_modes.standby import standby


def main() -> None:
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument("--binary", default=os.environ.get("WARRENMQ_BIN", "target/release/warrenmq"))
    common.add_argument("--dir", help="parent of the data directories (default: the temporary directory)")
    common.add_argument("--port", type=int, default=7900, help="first port; each node uses a range of ten")
    common.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a configuration line")
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    modes = parser.add_subparsers(required=True)

    mode = modes.add_parser("failover", parents=[common], help="pause of confirms on three nodes")
    mode.set_defaults(run=failover)
    mode.add_argument("--queues", type=int, default=0, help="empty durable queues, spread over all shards")
    mode.add_argument("--messages", type=int, default=0, help="backlog of one queue on the node that is killed")
    mode.add_argument("--size", type=int, default=16, help="message body size in bytes")
    mode.add_argument("--confirm", type=int, default=1000, help="confirms in flight while the backlog is published")
    mode.add_argument("--rounds", type=int, default=3)
    mode.add_argument("--drain-first", action="store_true", help="start each round with the leadership transfer")

    mode = modes.add_parser("scale", parents=[common], help="throughput and CPU cost by cluster size")
    mode.set_defaults(run=scale)
    mode.add_argument("--nodes", type=lambda text: [int(count) for count in text.split(",")], default=[3, 9])
    mode.add_argument("--messages", type=int, default=500_000, help="messages in total")
    mode.add_argument("--queues", type=int, default=72, help="queues, each with one publisher and one consumer")
    mode.add_argument("--confirm", type=int, default=200, help="confirms in flight per publisher")
    mode.add_argument("--size", type=int, default=1024, help="message body size in bytes")

    mode = modes.add_parser("resize", parents=[common], help="grow from three nodes and shrink back under load")
    mode.set_defaults(run=resize)
    mode.add_argument("--nodes", type=int, default=9, choices=range(4, 33), metavar="N", help="size after growing")
    mode.add_argument("--messages", type=int, default=480_000, help="backlog in total")
    mode.add_argument("--rate", type=int, default=1200, help="messages per second of the steady load, in total")
    mode.add_argument("--size", type=int, default=1024, help="message body size in bytes")

    mode = modes.add_parser("standby", parents=[common], help="confirm latency with a distant and a paused standby")
    mode.set_defaults(run=standby)
    mode.add_argument("--round-trip-ms", type=int, default=100, help="round-trip time of the standby's links")
    mode.add_argument("--standby-dir", default="/dev/shm", help="parent of the standby's data, on another device")
    mode.add_argument("--rounds", type=int, default=5)
    mode.add_argument("--seconds", type=int, default=8, help="duration of each sample")
    mode.add_argument("--rate", type=int, default=1200, help="messages per second in total")
    mode.add_argument("--size", type=int, default=1024, help="message body size in bytes")

    options = parser.parse_args()
    options.run(options)


if __name__ == "__main__":
    main()
