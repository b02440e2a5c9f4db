# Three nodes as containers, with the endpoints of `lograft cluster`: 127.0.0.1:2379, :22379 and :32379.
#
#     docker-compose up -d --build
#     docker-compose down            # stops the nodes; --volumes also deletes their data
#
# The image is lograft:dev, a debug build that compiles quickly. For production and measurements, put
# LOGRAFT_PROFILE=release into .env, which selects the optimized image lograft:release.
#
# LOGRAFT_CONTAINER_PREFIX and LOGRAFT_N1_PORT, LOGRAFT_N2_PORT, LOGRAFT_N3_PORT change the names of the containers and
# the ports on this machine, so that a second cluster can run beside the first.
#
# Nodes reach each other by service name on a network of their own; no peer port is published. They advertise the
# published ports to clients, because the clients are on this machine. A client inside the network may use n1:2379 or
# any other node: every node accepts every request.
#
# TLS and authentication are off, so the ports are bound to the loopback interface only.

x-node: &node
  image: lograft:${LOGRAFT_PROFILE:-dev}
  # n1 builds the image for all. Services that build the same tag at once fail with containerd's image store.
  pull_policy: never
  restart: unless-stopped
  # On SIGTERM, the node drains requests and flushes its log. That takes well under a second unless the disk is slow.
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    test: ["CMD", "/lograft", "health", "--ready", "--endpoints", "127.0.0.1:2379"]
    interval: 5s
    timeout: 5s
    retries: 3
    start_period: 10s
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

# Settings that are identical on all three nodes. The INITIAL ones are read only on a node's first start.
x-cluster: &cluster
  LOGRAFT_INITIAL_CLUSTER: n1=http://n1:2380,n2=http://n2:2380,n3=http://n3:2380
  LOGRAFT_INITIAL_CLUSTER_TOKEN: lograft-compose
  LOGRAFT_AUTO_FINALIZE_AFTER: ${LOGRAFT_AUTO_FINALIZE_AFTER:-}

services:
  n1:
    <<: *node
    build:
      context: .
      args:
        PROFILE: ${LOGRAFT_PROFILE:-dev}
    container_name: ${LOGRAFT_CONTAINER_PREFIX:-lograft}-n1
    hostname: n1
    ports: ["127.0.0.1:${LOGRAFT_N1_PORT:-2379}:2379"]
    volumes: ["n1:/var/lib/lograft"]
    environment:
      <<: *cluster
      LOGRAFT_NAME: n1
      LOGRAFT_ADVERTISE_CLIENT_URLS: http://127.0.0.1:${LOGRAFT_N1_PORT:-2379}
      LOGRAFT_INITIAL_ADVERTISE_PEER_URLS: http://n1:2380
  n2:
    <<: *node
    container_name: ${LOGRAFT_CONTAINER_PREFIX:-lograft}-n2
    hostname: n2
    ports: ["127.0.0.1:${LOGRAFT_N2_PORT:-22379}:2379"]
    volumes: ["n2:/var/lib/lograft"]
    environment:
      <<: *cluster
      LOGRAFT_NAME: n2
      LOGRAFT_ADVERTISE_CLIENT_URLS: http://127.0.0.1:${LOGRAFT_N2_PORT:-22379}
      LOGRAFT_INITIAL_ADVERTISE_PEER_URLS: http://n2:2380
  n3:
    <<: *node
    container_name: ${LOGRAFT_CONTAINER_PREFIX:-lograft}-n3
    hostname: n3
    ports: ["127.0.0.1:${LOGRAFT_N3_PORT:-32379}:2379"]
    volumes: ["n3:/var/lib/lograft"]
    environment:
      <<: *cluster
      LOGRAFT_NAME: n3
      LOGRAFT_ADVERTISE_CLIENT_URLS: http://127.0.0.1:${LOGRAFT_N3_PORT:-32379}
      LOGRAFT_INITIAL_ADVERTISE_PEER_URLS: http://n3:2380

volumes:
  n1:
  n2:
  n3:
