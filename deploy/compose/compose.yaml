# A three-node cluster with one volume per node:
#
#   head -c 32 /dev/urandom | base64 > secret && chmod 644 secret
#   docker build -f ../Dockerfile -t warrenmq ../..
#   docker compose up -d
#   docker compose exec one rabbitmqctl cluster_status
#
# Clients connect to ports 5672, 5673 and 5674, as `warren` with the password below. To use three machines, give each node a host name
# that the others can resolve, and open port 25672 between them.
x-node: &node
  image: warrenmq
  restart: unless-stopped
  environment:
    RABBITMQ_DEFAULT_USER: warren
    RABBITMQ_DEFAULT_PASS: change-me
  configs:
    - source: cluster
      target: /etc/rabbitmq/conf.d/20-cluster.conf
  secrets: [secret]

services:
  one:
    <<: *node
    hostname: one
    ports: ["5672:5672"]
    volumes: ["one:/var/lib/rabbitmq"]
  two:
    <<: *node
    hostname: two
    ports: ["5673:5672"]
    volumes: ["two:/var/lib/rabbitmq"]
  three:
    <<: *node
    hostname: three
    ports: ["5674:5672"]
    volumes: ["three:/var/lib/rabbitmq"]

configs:
  cluster:
    content: |
      cluster_formation.peer_discovery_backend = classic_config
      cluster_formation.classic_config.nodes.1 = rabbit@one
      cluster_formation.classic_config.nodes.2 = rabbit@two
      cluster_formation.classic_config.nodes.3 = rabbit@three
      cluster.secret_file = /run/secrets/secret

secrets:
  secret:
    file: ./secret

volumes:
  one:
  two:
  three:
