# Three nodes in containers. Make their secret once, and start them:
#
#   echo "SHOAL_CLUSTER_SECRET=$(openssl rand -hex 24)" >> conf/.env
#   docker compose -f conf/compose.yaml up --build
#
# Programs on this machine reach them on ports 6379 to 6381, other containers by name (first:6379). Their metrics are on
# ports 9121 to 9123. Add SHOAL_REQUIREPASS to that file before anyone else can reach them; the dashboards need it too.
#
# The volumes hold the keys and the cluster's metadata. Nodes announce their names, as a container's address may change: so
# clients for Redis Cluster or Sentinel, which follow these names, must run in containers, too.
name: shoal

x-node: &node
  image: shoal
  pull_policy: never
  restart: unless-stopped
  environment:
    SHOAL_CLUSTER_SECRET: "${SHOAL_CLUSTER_SECRET:?make a secret, as the head of compose.yaml says}"
    SHOAL_REQUIREPASS: "${SHOAL_REQUIREPASS:-}"
  # A node hands over its keys for as long as that makes progress. This is only a limit.
  stop_grace_period: 1h

services:
  first:
    <<: *node
    build: ..
    command: ["--admin-port", "9121", "--cluster-announce-ip", "first", "--join", "first:6379 second:6379 third:6379"]
    ports: ["127.0.0.1:6379:6379", "127.0.0.1:11211:11211", "127.0.0.1:9121:9121"]
    volumes: ["first:/data"]
  second:
    <<: *node
    command: ["--admin-port", "9121", "--cluster-announce-ip", "second", "--join", "first:6379 second:6379 third:6379"]
    ports: ["127.0.0.1:6380:6379", "127.0.0.1:9122:9121"]
    volumes: ["second:/data"]
  third:
    <<: *node
    command: ["--admin-port", "9121", "--cluster-announce-ip", "third", "--join", "first:6379 second:6379 third:6379"]
    ports: ["127.0.0.1:6381:6379", "127.0.0.1:9123:9121"]
    volumes: ["third:/data"]

volumes:
  first:
  second:
  third:
