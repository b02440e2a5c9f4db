# Three members with volumes and TLS, as one would write it for etcd. scripts/soak-parts/etcd-image-test runs it.
version: "3.4"

x-member: &member
  image: ${IMAGE}
  environment:
    ETCD_DATA_DIR: /etcd-data
    ETCD_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
    ETCD_ADVERTISE_CLIENT_URLS: https://0.0.0.0:2379
    ETCD_LISTEN_PEER_URLS: https://0.0.0.0:2380
    ETCD_INITIAL_CLUSTER: m1=https://etcd1:2380,m2=https://etcd2:2380,m3=https://etcd3:2380
    ETCD_INITIAL_CLUSTER_STATE: new
    ETCD_AUTO_COMPACTION_RETENTION: "1"
    ETCD_CLIENT_CERT_AUTH: "true"
    ETCD_TRUSTED_CA_FILE: /certs/ca.crt
    ETCD_CERT_FILE: /certs/shared.crt
    ETCD_KEY_FILE: /certs/shared.key
    ETCD_PEER_CLIENT_CERT_AUTH: "true"
    ETCD_PEER_TRUSTED_CA_FILE: /certs/ca.crt
    ETCD_PEER_CERT_FILE: /certs/shared.crt
    ETCD_PEER_KEY_FILE: /certs/shared.key
    ETCDCTL_CACERT: /certs/ca.crt
    ETCDCTL_CERT: /certs/shared.crt
    ETCDCTL_KEY: /certs/shared.key
  healthcheck:
    test: [CMD, etcdctl, endpoint, health]
    interval: 2s

services:
  etcd1:
    <<: *member
    command: etcd --name m1 --initial-advertise-peer-urls https://etcd1:2380
    volumes: ["data1:/etcd-data", "${CERTS}:/certs:ro"]
  etcd2:
    <<: *member
    command: etcd --name m2 --initial-advertise-peer-urls https://etcd2:2380
    volumes: ["data2:/etcd-data", "${CERTS}:/certs:ro"]
  etcd3:
    <<: *member
    command: etcd --name m3 --initial-advertise-peer-urls https://etcd3:2380
    volumes: ["data3:/etcd-data", "${CERTS}:/certs:ro"]

volumes:
  data1:
  data2:
  data3:
