#!/usr/bin/env python3
"""Compares the get and set rates of this package, etcd3gw and grpcio on one cluster, in about a minute.

    pip install ./clients/python etcd3gw grpcio grpcio-tools
    lograft cluster --temporary -- python clients/python/benches/rates.py

Use release builds. All clients talk to the leader, and take turns in short rounds, so that a change in the
machine's load affects them alike. Figures are medians over the rounds. The ratio is lograft's rate divided by
that of the row's client. CPU time covers all threads of this process. The grpcio client is the bare generated
stub for etcd's API, which the libraries that are built on grpcio wrap.
"""

import argparse
import asyncio
import importlib
import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import etcd3gw
import grpc
from grpc_tools import protoc
from requests.adapters import HTTPAdapter

import lograft

PROTO = Path(__file__).resolve().parents[3] / "proto"
KEYS = [f"bench/{worker}".encode() for worker in range(16)]
VALUE = b"x" * 100
# The same time limit as lograft's default.
TIMEOUT = 5


class Sample(NamedTuple):
    rate: float
    cpu_us: float


def generate_stubs():
    with tempfile.TemporaryDirectory() as out:
        flags = [f"-I{PROTO}", f"--python_out={out}", f"--grpc_python_out={out}"]
        if protoc.main(["protoc", *flags, *map(str, PROTO.glob("etcd/*.proto"))]) != 0:
            sys.exit("cannot compile the proto files")
        sys.path.insert(0, out)
        return importlib.import_module("etcd.rpc_pb2"), importlib.import_module("etcd.rpc_pb2_grpc")


def gateway(endpoint):
    host, port = endpoint.rsplit(":", 1)
    client = etcd3gw.client(host, int(port), api_path="/v3/", timeout=TIMEOUT)
    # Its best case: a connection for each thread, and no search for proxy settings in each call.
    client.session.mount("http://", HTTPAdapter(pool_maxsize=len(KEYS)))
    client.session.trust_env = False
    return client


def find_leader():
    for endpoint in os.environ.get("LOGRAFT_ENDPOINTS", "127.0.0.1:2379").replace("http://", "").split(","):
        status = gateway(endpoint).status()
        if status["leader"] == status["header"]["member_id"]:
            return endpoint
    sys.exit("no endpoint is the leader")


def operations(get, put):
    return {"set": lambda key: put(key, VALUE), "get": get}


def grpc_operations(messages, stub):
    return operations(
        lambda key: stub.Range(messages.RangeRequest(key=key), timeout=TIMEOUT),
        lambda key, value: stub.Put(messages.PutRequest(key=key, value=value), timeout=TIMEOUT),
    )


def run_threads(threads, call, deadline):
    def work(key):
        calls = 0
        while time.monotonic() < deadline:
            call(key)
            calls += 1
        return calls

    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(work, KEYS[:threads]))


def run_tasks(loop, call, deadline):
    async def work(key):
        calls = 0
        while time.monotonic() < deadline:
            await call(key)
            calls += 1
        return calls

    return sum(loop.run_until_complete(asyncio.gather(*map(work, KEYS))))


def measure(run, call, seconds):
    started = time.monotonic()
    cpu_before = time.process_time()
    calls = run(call, started + seconds)
    return Sample(calls / (time.monotonic() - started), (time.process_time() - cpu_before) / calls * 1e6)


def compare(title, run, calls, options):
    for call in calls.values():
        run(call, time.monotonic() + 0.1)

    names = list(calls)
    samples = {name: [] for name in names}
    for _ in range(options.rounds):
        for name in names:
            samples[name].append(measure(run, calls[name], options.seconds))
        names = names[1:] + names[:1]

    for name, own in samples.items():
        rate = median(sample.rate for sample in own)
        cpu_us = median(sample.cpu_us for sample in own)
        row = f"{title:<18}{name:<9}{rate:>9,.0f}{cpu_us:>13,.0f}"
        if name != "lograft":
            ratios = [ours.rate / theirs.rate for ours, theirs in zip(samples["lograft"], own, strict=True)]
            row += f"{median(ratios):>8.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(row, flush=True)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--seconds", type=float, default=0.6, help="length of one client's turn")
    options = parser.parse_args()

    messages, services = generate_stubs()
    leader = find_leader()
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    client = lograft.Client(leader)
    async_client = lograft.AsyncClient(leader)
    http_client = gateway(leader)
    async_channel = grpc.aio.insecure_channel(leader)
    blocking = {
        "lograft": operations(client.get, client.set),
        "etcd3gw": operations(http_client.get, http_client.put),
        "grpcio": grpc_operations(messages, services.KVStub(grpc.insecure_channel(leader))),
    }
    awaitable = {
        "lograft": operations(async_client.get, async_client.set),
        "grpcio": grpc_operations(messages, services.KVStub(async_channel)),
    }

    print(f"{'workload':<18}{'client':<9}{'calls/s':>9}{'CPU µs/call':>13}{'ratio':>8} (range)")
    for mode, run, clients in [
        ("1 thread", partial(run_threads, 1), blocking),
        (f"{len(KEYS)} threads", partial(run_threads, len(KEYS)), blocking),
        (f"{len(KEYS)} tasks", partial(run_tasks, loop), awaitable),
    ]:
        for operation in ("set", "get"):
            calls = {name: offered[operation] for name, offered in clients.items()}
            compare(f"{operation}, {mode}", run, calls, options)
    loop.run_until_complete(async_channel.close())


if __name__ == "__main__":
    main()
