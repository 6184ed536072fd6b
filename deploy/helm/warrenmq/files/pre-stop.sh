#!/bin/sh
# Maintenance mode tells the other pods that this one is stopping. The node still votes.
# A node that is starting refuses the command, and can stop at once.
rabbitmq-upgrade drain -t 60 || exit 0
all_are_stopping() {
  rabbitmq-diagnostics -q cluster_status -t 10 | awk -F '^Node: |, status: ' '
    /^(Running Nodes|Versions)$/ { section = $0 }
    section == "Running Nodes" { running[$0] = 1 }
    sub(/^Standby: /, "") { standby[$0] = 1 }
    $3 != "" && ($2 in running) { status[$2] = $3 }
    END {
      for (node in status) if (!(node in standby)) { count++; drained += (status[node] == "marked for maintenance") }
      exit !(count && count == drained)
    }'
}
# Waits until the other nodes can continue without this one, unless they are stopping too.
deadline=$(($(date +%s) + 300))
until rabbitmq-upgrade -q await_online_quorum_plus_one -t 1 || all_are_stopping; do
  [ "$(date +%s)" -lt "$deadline" ] || exit 1
  sleep 1
done
