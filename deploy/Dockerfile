# Build in the root of the repository, and run:
#   docker build -f deploy/Dockerfile --build-arg WARRENMQ_COMMIT="$(git rev-parse --short=8 HEAD)" -t warrenmq .
#   docker run -p 5672:5672 -v data:/var/lib/rabbitmq warrenmq
#
# The image replaces RabbitMQ's: it has the same user, directories, programs, entry point and variables.

FROM rust:1.100-slim-bookworm AS toolchain
# The memory allocator and rabbitmqadmin's cryptography are written in C.
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev make && rm -rf /var/lib/apt/lists/*
WORKDIR /source

# This stage stays in the build cache when the broker's source changes.
FROM toolchain AS rabbitmqadmin
COPY deploy/rabbitmqadmin.sh deploy/static-names.c deploy/
RUN deploy/rabbitmqadmin.sh

FROM toolchain AS build
COPY . .
# Profile-guided optimization doubles the build time. `--build-arg PGO=false` skips it.
ARG PGO=true
# The commit that `--version` shows. The build context has no git history.
ARG WARRENMQ_COMMIT
RUN if [ "$PGO" = true ]; then rustup component add llvm-tools && deploy/pgo.sh; \
    else cargo build --release --locked --package warrenmq; fi
RUN deploy/strip.sh target/release/warrenmq target/release/warrenmq target/warrenmq-symbols.tar.gz

# `--target symbols --output DIRECTORY` exports the debug information.
FROM scratch AS symbols
COPY --from=build /source/target/warrenmq-symbols.tar.gz /

FROM debian:bookworm-slim
# To verify the servers of OAuth 2, LDAP, shovels, federation and peer discovery.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
# RabbitMQ's user ID keeps existing volumes and security contexts valid. The directories are world-writable for `--user`.
RUN groupadd --system --gid 999 rabbitmq \
    && useradd --system --uid 999 --gid rabbitmq --home-dir /var/lib/rabbitmq --no-create-home rabbitmq \
    && install -d -o rabbitmq -g rabbitmq -m 1777 /var/lib/rabbitmq /var/lib/rabbitmq/mnesia /var/log/rabbitmq /etc/rabbitmq /etc/rabbitmq/conf.d \
    && echo '[rabbitmq_management,rabbitmq_prometheus].' > /etc/rabbitmq/enabled_plugins && chmod 666 /etc/rabbitmq/enabled_plugins
COPY --from=build /source/target/release/warrenmq /usr/bin/warrenmq
# Under these names the binary acts as RabbitMQ's CLI tools, which health checks and scripts call.
RUN for name in ctl -diagnostics -queues -streams -plugins -upgrade -server; do ln -s warrenmq /usr/bin/rabbitmq$name; done
COPY --from=rabbitmqadmin /source/target/rabbitmqadmin/bin/rabbitmqadmin /usr/bin/rabbitmqadmin
COPY --from=rabbitmqadmin /source/target/rabbitmqadmin/doc/ /usr/share/doc/warrenmq/rabbitmqadmin/
COPY deploy/docker-entrypoint.sh /usr/local/bin/
COPY deploy/docker.conf /etc/rabbitmq/conf.d/10-defaults.conf
# The data directory is /var/lib/rabbitmq/mnesia/warrenmq, which is on a volume mounted at either of its parents.
# A volume of an earlier image keeps using /var/lib/rabbitmq/warrenmq. RabbitMQ's files are not modified.
ENV HOME=/var/lib/rabbitmq WARRENMQ_HOME=/var/lib/rabbitmq LANG=C.UTF-8
VOLUME /var/lib/rabbitmq
# Client protocols, management, metrics and inter-node traffic.
EXPOSE 1883 5551 5552 5671 5672 15671 15672 15674 15675 15691 15692 25672 61613
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["rabbitmq-server"]
