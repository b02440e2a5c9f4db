"""Compares how fast a real kube-apiserver creates ConfigMaps on three Lograft nodes and on three etcd nodes.

    scripts/bench apiserver PATH/etcd PATH/lograft

The stores alternate. Each turn has a new cluster and a new API server. After a failure, their logs stay in the
temporary directory. etcd must serve /readyz, as the one from `scripts/install-tools etcd` does.
"""

import contextlib
import json
import os
import shutil
import statistics
import sys
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.python.cluster import Cluster
from tests.python.kubernetes import ApiServer
from tests.python.sandbox import Failure, Sandbox, isolate

CLIENTS, ROUNDS, WARM_UP_S, TURN_S, DATA_BYTES = 64, 3, 3, 15, 4096


def create_until(api, deadline):
    """Creates objects on one connection, and returns the latency of each, in milliseconds."""
    latencies = []
    connection = api.connection()
    with contextlib.closing(connection):
        connection.connect()
        while (sent := time.monotonic()) < deadline:
            body = json.dumps({"metadata": {"name": str(uuid.uuid4())}, "data": {"text": "x" * DATA_BYTES}})
            connection.request("POST", "/api/v1/namespaces/default/configmaps", body, api.HEADERS)
            response = connection.getresponse()
            text = response.read()
            if response.status != 201:
                raise Failure(f"a create failed: {response.status} {text.decode()}")
            latencies.append((time.monotonic() - sent) * 1000)
    return latencies


def load(api, seconds):
    deadline = time.monotonic() + seconds
    with ThreadPoolExecutor(CLIENTS) as pool:
        return sum(pool.map(lambda _: create_until(api, deadline), range(CLIENTS)), [])


def cpu_us(processes):
    stats = (Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split() for process in processes)
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) * 1e6 / os.sysconf("SC_CLK_TCK")


def turn(tools, lograft, server):
    """Returns the figures of one turn, in the order of the table's columns."""
    work = Path(tempfile.mkdtemp(prefix="apiserver-"))
    with Sandbox(work / "turn") as sandbox:
        cluster = Cluster(sandbox, lograft).use(*server).start().wait_until_ready()
        api = ApiServer(sandbox, cluster.endpoints, tools)
        load(api, WARM_UP_S)
        groups = (cluster.running.values(), [api.process])
        before, started = list(map(cpu_us, groups)), time.monotonic()
        latencies = load(api, TURN_S)
        rate = len(latencies) / (time.monotonic() - started)
        costs = [(cpu_us(group) - earlier) / len(latencies) for group, earlier in zip(groups, before)]
        # A graceful shutdown of either server waits for the other.
        for process in (api.process, *cluster.running.values()):
            process.kill()
    shutil.rmtree(work)
    return rate, statistics.quantiles(latencies, n=100)[-1], *costs


def main(tools, etcd, lograft):
    isolate()
    ratios = []
    print("| creates a second | p99, ms | three nodes, µs | API server, µs |\n|--:|--:|--:|--:|")
    for _ in range(ROUNDS):
        this, other = (turn(tools, lograft, server) for server in ([lograft, "etcd"], [etcd]))
        ratios.append(this[0] / other[0])
        print("|", *(f"{a:.0f} / {b:.0f} |" for a, b in zip(this, other)), flush=True)
    print(f"\nRatio of the rates: {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    main(*(Path(argument).absolute() for argument in sys.argv[1:]))
