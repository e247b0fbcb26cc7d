# A cluster of three nodes on one machine, for development:
#
#   docker compose --file docs/deploy/compose.yaml up --wait
#   curl -X PUT -d hello localhost:7601/kv/greeting
#   curl localhost:7611/kv/greeting
#
# The nodes use neither TLS nor tokens, so their ports are published on the loopback interface only.

name: sloop

x-environment: &environment
  SLOOP_JOIN: n1:7600,n2:7600,n3:7600
  SLOOP_REDIS: 0.0.0.0:7602
  SLOOP_INSECURE: "true"
  # The nodes share the machine's CPUs.
  SLOOP_CORES: "1"
  SLOOP_PIN: "false"

x-node: &node
  build:
    context: ../..
    dockerfile: docs/deploy/Containerfile
  # A node uses half of this for its caches and memtables.
  mem_limit: 1g
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 1m
  healthcheck:
    # Passes while this node is serving and sees all members up.
    test: [CMD, sloop, wait, --for, ready, --timeout, 2s]
    interval: 5s
    start_period: 1m

services:
  n1:
    <<: *node
    hostname: n1
    environment:
      <<: *environment
      SLOOP_ADVERTISE: n1:7600
    ports: ["127.0.0.1:7600-7602:7600-7602"]
    volumes: ["n1:/data"]
  n2:
    <<: *node
    hostname: n2
    environment:
      <<: *environment
      SLOOP_ADVERTISE: n2:7600
    ports: ["127.0.0.1:7610-7612:7600-7602"]
    volumes: ["n2:/data"]
  n3:
    <<: *node
    hostname: n3
    environment:
      <<: *environment
      SLOOP_ADVERTISE: n3:7600
    ports: ["127.0.0.1:7620-7622:7600-7602"]
    volumes: ["n3:/data"]

volumes:
  n1:
  n2:
  n3:
