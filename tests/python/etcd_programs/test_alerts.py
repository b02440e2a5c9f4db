"""Prometheus with queries for etcd's metrics."""

import json
import urllib.error
import urllib.parse
import urllib.request

import pytest

from ..cluster import Cluster
from ..sandbox import request, run, stop, wait_for


@pytest.mark.tools("etcd", "prometheus")
def test_alerts(sandbox, lograft, tools):
    """The queries have the shape of etcd's standard alerts and dashboard."""
    cluster = Cluster(sandbox, lograft).use(lograft, "etcd").start().wait_until_ready()
    address = f"127.0.0.1:{sandbox.port()}"
    job = {"job_name": "etcd", "scrape_interval": "1s", "static_configs": [{"targets": cluster.endpoints}]}
    (sandbox.directory / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
    sandbox.start(
        "prometheus", tools / "prometheus/usr/bin/prometheus", "--config.file=prometheus.yml",
        "--storage.tsdb.path=series", f"--web.listen-address={address}",
    )

    def returns(count, query):
        def matches():
            response = request(f"http://{address}/api/v1/query?{urllib.parse.urlencode({'query': query})}")
            return response.status == 200 and len(json.load(response)["data"]["result"]) == count

        wait_for(f"{count} series of {query}", matches)
        print(f"ok: {query}", flush=True)

    etcdctl = [tools / "etcd/usr/bin/etcdctl", "--endpoints", cluster.endpoints[0]]
    returns(3, "etcd_server_has_leader == 1")
    run(*etcdctl, "put", "key", "value")
    returns(3, "0 < etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes < 0.95")
    returns(3, "histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0")
    returns(6, "histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket[5m])) > 0")
    returns(1, 'increase(grpc_server_handled_total{grpc_method="Put",grpc_code="OK"}[5m]) > 0')
    watch = sandbox.start("watch", *etcdctl, "watch", "key")
    returns(1, 'grpc_server_started_total{grpc_method="Watch",grpc_type="bidi_stream"} == 1')
    stop(watch)
    returns(1, 'grpc_server_handled_total{grpc_method="Watch",grpc_code="Canceled"} == 1')
    cluster.kill(cluster.leader())
    returns(2, "increase(etcd_server_leader_changes_seen_total[5m]) > 0 and on (instance) up == 1")
    returns(1, "sum by (To) (rate(etcd_network_peer_sent_failures_total[10s])) > 0.01")
    cluster.kill(min(cluster.running))
    returns(1, "etcd_server_has_leader == 0")
