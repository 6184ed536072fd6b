#!/usr/bin/env bash
# Installs and uses the output of deploy/package.sh: tests/deploy/packages.sh DIRECTORY. `./test packages` runs it.
#
# Needs root, and buildah with the image debian:bookworm-slim. The nodes run in private namespaces, without systemd.
set -euxo pipefail

# Runs a command in the root file system $root.
inside() { env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "${variables[@]}" chroot "$root" "$@"; }

start() { # start COMMAND...
  inside "$@" &
  node=$!
  until inside rabbitmqctl -q await_startup 2>/dev/null; do
    kill -0 "$node"
    sleep 0.2
  done
  pid=$(inside rabbitmqctl status | sed -n 's/^OS PID: //p')
  [ "$(stat -c %u "/proc/$pid")" = "$(inside id -u rabbitmq)" ]
}

# Confirmed messages must survive SIGKILL, and SIGTERM must stop the node cleanly.
check_broker() { # check_broker COMMAND...
  readelf --sections --wide "$root/usr/bin/warrenmq" | (! grep -F .debug_info)
  start "$@"
  inside rabbitmqadmin queues declare --name orders --type quorum
  inside warrenmq perf --uri 127.0.0.1:5672 -u orders -p -y 0 -C 100 -c 10 -f persistent --run-id 1
  kill -KILL "$pid"
  wait "$node" || true
  start "$@"
  until inside rabbitmqctl list_queues name messages | grep -P '^orders\t\d+$'; do sleep 0.2; done
  inside rabbitmqctl list_queues name messages | grep -P '^orders\t100$'
  inside warrenmq perf --uri 127.0.0.1:5672 -u orders -p -x 0 -D 100 --run-id 1
  kill -TERM "$pid"
  wait "$node"
}

fake_package() { # fake_package NAME [FIELD]
  mkdir -p "$root/tmp/$1/DEBIAN"
  printf '%s\n' "Package: $1" 'Version: 3.10' 'Architecture: all' 'Maintainer: test' 'Description: test' "${@:2}" \
    >"$root/tmp/$1/DEBIAN/control"
  inside dpkg-deb --build "/tmp/$1"
}

check_deb() {
  local config=$root/etc/rabbitmq/conf.d/10-package.conf alias=$root/etc/systemd/system/rabbitmq-server.service
  # RabbitMQ's packages delete these directories in a purge. Packages from older versions of debhelper also mask their unit.
  install -D /dev/stdin "$root/tmp/rabbitmq-server/DEBIAN/postrm" <<'END'
#!/bin/sh
[ "$1" != purge ] || rm -rf /etc/rabbitmq /var/lib/rabbitmq
[ "$1" != remove ] || deb-systemd-helper mask rabbitmq-server.service
END
  fake_package rabbitmq-server
  fake_package application 'Depends: rabbitmq-server (>= 3.10)'
  inside dpkg --install /tmp/rabbitmq-server.deb /tmp/application.deb
  inside apt-get install --yes /tmp/warrenmq.deb
  inside dpkg --status application | grep 'ok installed'
  inside dpkg --purge rabbitmq-server
  [ -f "$config" ]
  [[ $(readlink "$alias") == */warrenmq.service ]]
  read -ra service < <(sed -n 's/^ExecStart=//p' "$root/lib/systemd/system/warrenmq.service")
  check_broker setpriv --reuid=rabbitmq --regid=rabbitmq --init-groups "${service[@]}"

  id=$(readelf --notes "$root/usr/bin/warrenmq" | sed -n 's/.*Build ID: //p')
  tar --list --file "$packages"/warrenmq-*-symbols-"$(uname -m)".tar.gz ".build-id/${id:0:2}/${id:2}.debug"

  # An upgrade takes over another user's directory. It must not chown the node's own files, which can disappear meanwhile.
  # The read-only mount makes such a chown fail every time.
  mount --mkdir -t tmpfs -o ro snapshot "$root/var/lib/warrenmq/snapshot"
  touch "$root/var/log/warrenmq/old.log"
  chown root "$root/var/log/warrenmq"
  inside dpkg --install /tmp/warrenmq.deb
  [ "$(inside stat -c %U /var/log/warrenmq/old.log)" = rabbitmq ]
  umount "$root/var/lib/warrenmq/snapshot"

  # RabbitMQ cannot start while these files exist. A new installation restores them.
  echo '# edited' >>"$config"
  inside apt-get install --yes /tmp/rabbitmq-server.deb
  [[ ! -e $config && ! -L $alias ]]
  inside apt-get install --yes /tmp/warrenmq.deb
  grep -x '# edited' "$config"
  [[ $(readlink "$alias") == */warrenmq.service ]]

  inside apt-get remove --yes warrenmq
  [ -f "$root/var/lib/warrenmq/identity" ]
  # A purge cannot remove a mount point.
  mount -t tmpfs logs "$root/var/log/warrenmq"
  touch "$root/var/log/warrenmq/node.log"
  inside dpkg --purge warrenmq
  [ ! -e "$root/var/log/warrenmq/node.log" ]
  [ ! -e "$root/var/lib/warrenmq" ]
  [ -z "$(find "$root/etc" -name '*.warrenmq-removed')" ]
}

check_image() { # check_image VARIABLE... COMMAND...
  # The volume belongs to root, and the rest of the file system is read-only.
  mount -t tmpfs -o mode=755 volume "$root/var/lib/rabbitmq"
  mount -o remount,bind,ro "$root"
  while [[ $1 == *=* ]]; do variables+=("$1") && shift; done
  check_broker "$@"
  [ -f "$root/var/lib/rabbitmq/mnesia/warrenmq/identity" ]

  # The chart's scripts use only the programs of the image.
  local files=${BASH_SOURCE[0]%/*}/../../deploy/helm/warrenmq/files
  variables+=(RABBITMQ_ERLANG_COOKIE=the-secret-of-a-test-node RABBITMQ_NODENAME=rabbit@localhost)
  mount -t tmpfs volume "$root/var/lib/rabbitmq"
  mount -t tmpfs backups "$root/mnt"
  start "$@"
  for _ in 1 2; do inside env -C /mnt KEEP=1 NODES=rabbit@localhost sh -c "$(cat "$files/backup.sh")"; done
  [ "$(find "$root/mnt" -type f | wc -l)" = 1 ]
  inside sh -c "$(cat "$files/pre-stop.sh")"
}

packages=$(realpath "$1")
variables=()
if [ $# -gt 1 ]; then # the second stage, in the namespaces: DIRECTORY ROOT CHECK...
  root=$2
  ip link set lo up
  mount --bind "$root" "$root"
  mount -t proc proc "$root/proc"
  mount --rbind /dev "$root/dev"
  echo "127.0.0.1 localhost $HOSTNAME" >"$root/etc/hosts"
  "${@:3}"
  exit
fi

isolated() { # isolated CONTAINER CHECK...
  unshare --mount --net --pid --kill-child --mount-proc "$0" "$packages" "$(buildah mount "$1")" "${@:2}"
  buildah rm "$1"
}

(cd "$packages" && sha256sum --check SHA256SUMS)
grep -q 'pkg:cargo/tokio@' "$packages"/*.cdx.json
helm template "$packages"/warrenmq-*.tgz --set prometheusRule.enabled=true | grep -c 'alert: '
container=$(buildah from --pull-never debian:bookworm-slim)
buildah copy "$container" "$packages"/warrenmq_*.deb /tmp/warrenmq.deb
# The namespaces have no network. Debian's image would delete the downloads at the next run of apt.
buildah run "$container" sh -ec 'rm -f /etc/apt/apt.conf.d/docker-clean; apt-get update; apt-get install --yes --download-only /tmp/warrenmq.deb'
isolated "$container" check_deb
container=$(buildah from "docker-archive:$(echo "$packages"/warrenmq-*-image-*.tar)")
read -ra command <<<"$(buildah inspect --format '{{with .OCIv1.Config}}{{.Env}} {{.Entrypoint}} {{.Cmd}}{{end}}' "$container" | tr -d '[]')"
isolated "$container" check_image "${command[@]}"
