#!/bin/bash
# The entry point, under the same name as in RabbitMQ's image. As root, it changes the owner of the volume to the node's
# user and switches to that user. With `--user`, it only runs the command.
set -e
if [[ $1 == -* ]]; then
  set -- rabbitmq-server "$@"
fi
if [[ $1 == rabbitmq* || $1 == warrenmq ]] && [ "$(id -u)" = 0 ]; then
  if [[ $1 == rabbitmq-server || $2 == server ]]; then
    find /var/lib/rabbitmq \! -user rabbitmq -exec chown rabbitmq '{}' +
  fi
  exec setpriv --reuid=rabbitmq --regid=rabbitmq --init-groups "$@"
fi
exec "$@"
