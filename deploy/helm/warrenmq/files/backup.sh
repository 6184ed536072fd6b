#!/bin/sh
set -e
[ "$KEEP" -ge 1 ] || { echo 'KEEP must be at least 1' >&2; exit 1; }
# A manual job can overlap with a scheduled one.
exec 9<.
flock 9

# Deletes what is older than KEEP complete backups. Of consecutive incomplete backups, the first stays,
# because corruption can spread. The last three stay until a complete backup follows them.
rotate() {
  # The new file counts as the newest, even if the clock was set back.
  {
    echo "$file"
    printf '%s\n' ./*-"$cluster".wmqbackup | grep -E '^\./(warrenmq|incomplete)-' | grep -vxF "$file" | sort -r -t - -k 2
  } | awk -v keep="$KEEP" '
    complete >= keep { print; next }
    /^\.\/warrenmq-/ { complete++; newer = ""; next }
    { if (newer) print newer; newer = (complete || NR > 3) ? $0 : "" }' | xargs -r -d '\n' rm --
}

result=1
for node in $NODES; do
  rm -f unverified.wmqbackup
  status=0
  warrenmq backup --node "$node" --to unverified.wmqbackup || status=$?
  case $status in
    0) prefix=warrenmq ;;
    # The backup lacks corrupt messages, which another node may have, or a restore is unfinished.
    3) prefix=incomplete ;;
    *) continue ;;
  esac
  contents=$(warrenmq backup verify --json unverified.wmqbackup) || continue
  # Each cluster has its own rotation, so the backups of an empty cluster never displace those of a lost one.
  cluster=$(printf %s "$contents" | sed -n 's/.*"cluster_id":"rabbitmq-cluster-id-\([0-9a-f]\{8\}\).*/\1/p')
  # Two backups must not get the same timestamp.
  while name=$(date -u +%Y%m%dT%H%M%SZ)-$cluster.wmqbackup; [ -e "warrenmq-$name" ] || [ -e "incomplete-$name" ]; do
    sleep 1
  done
  file=./$prefix-$name
  mv unverified.wmqbackup "$file"
  sync .
  rotate
  result=$status
  [ "$status" != 0 ] || break
done
exit "$result"
