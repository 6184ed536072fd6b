#!/usr/bin/env bash
# Builds WarrenMQ with profile-guided optimization.
#
#   deploy/pgo.sh                     builds target/release/warrenmq
#   deploy/pgo.sh BINARY COMMAND...   runs COMMAND in place of `cargo build`; BINARY is the program that it builds
#
# The build runs twice. In between, the instrumented binary serves `warrenmq perf` on loopback, as one node and as three.
# Code that this training does not reach is optimized for size. Needs `rustup component add llvm-tools`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
[ $# -gt 0 ] || set -- "${CARGO_TARGET_DIR:-target}/release/warrenmq" cargo build --release --locked --bin warrenmq
binary=$1
shift
profdata=$(rustc --print target-libdir)/../bin/llvm-profdata
if [ ! -x "$profdata" ]; then
  echo "pgo: llvm-profdata is missing. Run 'rustup component add llvm-tools'." >&2
  exit 1
fi
# The nodes use the 40 ports from this one on.
port=${PGO_FIRST_PORT:-28670}
scratch=$(mktemp -d)
nodes=()

# A node writes its profile when it exits.
stop() {
  [ ${#nodes[@]} -eq 0 ] || kill "${nodes[@]}" 2>/dev/null || true
  wait
  nodes=()
}
trap 'stop; rm -rf "$scratch"' EXIT

# start NUMBER [ARGUMENT...]
start() {
  local name=n$1 first=$((port + 10 * $1))
  shift
  cat >"$scratch/$name.conf" <<CONFIG
management.tcp.listener = none
prometheus.tcp.listener = none
body_budget.absolute = 64MB
stream.listeners.tcp.1 = 127.0.0.1:$((first + 1))
mqtt.listeners.tcp.1 = 127.0.0.1:$((first + 2))
CONFIG
  [ $# -eq 0 ] || printf 'cluster.listen = 127.0.0.1:%d\ncluster.secret_file = %s\n' $((first + 3)) "$scratch/secret" >>"$scratch/$name.conf"
  RABBITMQ_ENABLED_PLUGINS=rabbitmq_stream,rabbitmq_mqtt "$binary" server --listen "127.0.0.1:$first" --node-name "$name" \
    --config "$scratch/$name.conf" --data-dir "$scratch/$name" "$@" >"$scratch/$name.log" 2>&1 &
  nodes+=($!)
}

await_ready() {
  for _ in $(seq 600); do
    grep -q ' ready: ' "$scratch/n$1.log" && return
    sleep 0.1
  done
  cat "$scratch/n$1.log" >&2
  return 1
}

# load PORT ARGUMENTS
load() {
  local arguments
  read -ra arguments <<<"$2"
  echo "pgo: training with perf $2" >&2
  "$binary" perf "${arguments[@]}" --json --uri "127.0.0.1:$1" >/dev/null 2>"$scratch/perf.log" || {
    cat "$scratch/perf.log" >&2
    return 1
  }
}

train_queues() {
  local durable='-z 2 --durable -f persistent' workload
  for workload in \
    "$durable -s 1024 -c 1000 -q 1000 -A 100" \
    "$durable -s 1024 -c 1000 -q 1000 -A 100 --protocol amqp10" \
    "$durable -s 1024 -c 100 -q 250" \
    "$durable -s 1024 -c 1 -q 10" \
    "$durable -s 1024 -c 1 -x 50 -y 10 -q 10" \
    "$durable -s 1024 -c 10 -y 8 -q 1" \
    "$durable -s 1024 -c 1 -q 10 --queues 200 -r 50" \
    "$durable -s 1024 -c 20 -q 100 --fanout --queues 50" \
    "$durable -s 1024 -r 5000 -q 10 --queue-args x-deliver-before-sync=true" \
    "$durable -s 262144 -c 20 -q 20" \
    '-z 1 -s 16 -c 1000 -q 1000 -A 100' \
    '-z 1 -s 1024 -c 1000 --autoack' \
    'rpc -z 2 --clients 4' \
    'churn -z 1 -x 4'; do
    load "$1" "$workload"
  done
}

LLVM_PROFILE_FILE=$scratch/build-scripts/%m.profraw RUSTFLAGS="${RUSTFLAGS:-} -Cprofile-generate" "$@"
export LLVM_PROFILE_FILE=$scratch/profiles/%p.profraw

start 0
await_ready 0
train_queues "$port"
load "$port" '-u backlog -y 0 -C 300000 -s 1024 -c 1000 -f persistent --durable --run-id 1'
load "$port" '-u backlog -x 0 -p -q 1000 -A 100 -D 300000 --run-id 1'
load $((port + 1)) 'stream -z 1 -s 100'
load $((port + 2)) 'mqtt -z 2'
stop

head -c 32 /dev/urandom | base64 >"$scratch/secret"
peers=n1=127.0.0.1:$((port + 13)),n2=127.0.0.1:$((port + 23)),n3=127.0.0.1:$((port + 33))
for number in 1 2 3; do start $number --peers "$peers"; done
for number in 1 2 3; do await_ready $number; done
train_queues $((port + 10))
stop

unset LLVM_PROFILE_FILE
"$profdata" merge --output "$scratch/merged.profdata" "$scratch/profiles"
RUSTFLAGS="${RUSTFLAGS:-} -Cprofile-use=$scratch/merged.profdata" "$@"
