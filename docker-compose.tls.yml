# Overlay for docker-compose.yml that enables mutual TLS for peers and clients.
#
#     export COMPOSE_FILE=docker-compose.yml:docker-compose.tls.yml
#     docker-compose up -d --build
#     docker cp lograft-certificates:/var/lib/certs/admin/. certs  # for clients on this machine
#     export LOGRAFT_ENDPOINTS=https://127.0.0.1:2379 LOGRAFT_CACERT=certs/ca.crt
#     export LOGRAFT_CERT=certs/admin.crt LOGRAFT_KEY=certs/admin.key
#     lograft status --cluster -w table
#
# Two private CAs issue the certificates: one for nodes, one for clients. The CA keys are in the volume `certs`, which
# no node mounts. Each node has a volume with its own key. Every `up` renews the certificates.

x-node: &node
  depends_on:
    certificates: {condition: service_completed_successfully}
  healthcheck:
    test: ["CMD", "/lograft", "health", "--ready", "--endpoints", "127.0.0.1:2381"]

# With an overlay, docker-compose 1 prepares services in any order that their dependencies allow, and n1 builds the image.
x-after-n1: &after-n1
  <<: *node
  depends_on:
    certificates: {condition: service_completed_successfully}
    n1: {condition: service_started}

x-tls: &tls
  LOGRAFT_INITIAL_CLUSTER: n1=https://n1:2380,n2=https://n2:2380,n3=https://n3:2380
  LOGRAFT_LISTEN_CLIENT_URLS: "https://[::]:2379"
  LOGRAFT_LISTEN_PEER_URLS: "https://[::]:2380"
  # Listener for the health check, which has no client certificate. Bind to 0.0.0.0 to let Prometheus scrape it.
  LOGRAFT_LISTEN_METRICS_URLS: http://127.0.0.1:2381
  LOGRAFT_TRUSTED_CA_FILE: /var/lib/certs/clients.crt
  LOGRAFT_PEER_TRUSTED_CA_FILE: /var/lib/certs/ca.crt

services:
  certificates:
    # The same image as the nodes', under another tag, because two services must not build one tag.
    image: lograft:${LOGRAFT_PROFILE:-dev}-certificates
    build:
      context: .
      args:
        PROFILE: ${LOGRAFT_PROFILE:-dev}
    container_name: ${LOGRAFT_CONTAINER_PREFIX:-lograft}-certificates
    command: ["cert", "all", "n1", "n2", "n3", "--folders", "--dir", "/var/lib/certs"]
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    network_mode: none
    volumes:
      - "certs:/var/lib/certs"
      - "n1-certs:/var/lib/certs/n1"
      - "n2-certs:/var/lib/certs/n2"
      - "n3-certs:/var/lib/certs/n3"
  n1:
    <<: *node
    volumes: ["n1-certs:/var/lib/certs:ro"]
    environment:
      <<: *tls
      LOGRAFT_ADVERTISE_CLIENT_URLS: https://127.0.0.1:${LOGRAFT_N1_PORT:-2379}
      LOGRAFT_INITIAL_ADVERTISE_PEER_URLS: https://n1:2380
      LOGRAFT_CERT_FILE: /var/lib/certs/n1.crt
      LOGRAFT_KEY_FILE: /var/lib/certs/n1.key
      LOGRAFT_PEER_CERT_FILE: /var/lib/certs/n1.crt
      LOGRAFT_PEER_KEY_FILE: /var/lib/certs/n1.key
  n2:
    <<: *after-n1
    volumes: ["n2-certs:/var/lib/certs:ro"]
    environment:
      <<: *tls
      LOGRAFT_ADVERTISE_CLIENT_URLS: https://127.0.0.1:${LOGRAFT_N2_PORT:-22379}
      LOGRAFT_INITIAL_ADVERTISE_PEER_URLS: https://n2:2380
      LOGRAFT_CERT_FILE: /var/lib/certs/n2.crt
      LOGRAFT_KEY_FILE: /var/lib/certs/n2.key
      LOGRAFT_PEER_CERT_FILE: /var/lib/certs/n2.crt
      LOGRAFT_PEER_KEY_FILE: /var/lib/certs/n2.key
  n3:
    <<: *after-n1
    volumes: ["n3-certs:/var/lib/certs:ro"]
    environment:
      <<: *tls
      LOGRAFT_ADVERTISE_CLIENT_URLS: https://127.0.0.1:${LOGRAFT_N3_PORT:-32379}
      LOGRAFT_INITIAL_ADVERTISE_PEER_URLS: https://n3:2380
      LOGRAFT_CERT_FILE: /var/lib/certs/n3.crt
      LOGRAFT_KEY_FILE: /var/lib/certs/n3.key
      LOGRAFT_PEER_CERT_FILE: /var/lib/certs/n3.crt
      LOGRAFT_PEER_KEY_FILE: /var/lib/certs/n3.key

volumes:
  certs:
  n1-certs:
  n2-certs:
  n3-certs:
