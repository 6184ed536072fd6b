#!/usr/bin/env bash
# Runs a three-node cluster on this machine: deploy/local-cluster.sh [BINARY]
#
# AMQP is on ports 5672 to 5674, and the management UI on 15672 to 15674. Ctrl-C stops all nodes. Data and logs are kept
# in ./cluster-data, or in the directory that DATA names.
set -euo pipefail
binary=${1:-target/release/warrenmq}
data=${DATA:-cluster-data}
names=(one two three)
peers=one=127.0.0.1:25672,two=127.0.0.1:25673,three=127.0.0.1:25674
pids=()

if ! command -v "$binary" >/dev/null; then
  echo "local-cluster: $binary not found. Run 'cargo build --release', or pass the path of the binary." >&2
  exit 1
fi

# Ends the script with the node's error if a node has exited.
check_nodes() {
  local i
  for i in "${!pids[@]}"; do
    if ! kill -0 "${pids[i]}" 2>/dev/null; then
      echo "local-cluster: node ${names[i]} exited; stopping the cluster. End of $data/${names[i]}.log:" >&2
      tail -n 3 "$data/${names[i]}.log" >&2
      exit 1
    fi
  done
}

mkdir -p "$data"
[ -s "$data/secret" ] || (umask 077 && head -c 32 /dev/urandom | base64 >"$data/secret")
trap 'kill "${pids[@]}" 2>/dev/null || true; wait' EXIT
for i in "${!names[@]}"; do
  name=${names[i]}
  "$binary" server --node-name "$name" --data-dir "$data/$name" --listen "127.0.0.1:$((5672 + i))" \
    --cluster-listen "127.0.0.1:$((25672 + i))" --peers "$peers" --cluster-secret-file "$data/secret" \
    2>"$data/$name.log" &
  pids+=($!)
done

for name in "${names[@]}"; do
  until "$binary" ctl --data-dir "$data/$name" check_running >/dev/null 2>&1; do
    check_nodes
    sleep 0.2
  done
done
check_nodes
echo "The cluster is ready. Logs are in $data/*.log. Press Ctrl-C to stop it."
wait -n || true
check_nodes
