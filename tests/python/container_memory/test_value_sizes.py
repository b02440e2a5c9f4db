"""Fills an empty cluster that has a memory limit.

Holds many connections and watches on the first node, and writes values of changing sizes through all nodes. Ends at
the first write that is refused for lack of space. Fails if a node misses a liveness probe.
"""

import asyncio
import contextlib
import itertools
import os
import random
import resource
import time
import urllib.request

import grpc
import pytest
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

CONNECTIONS = 1000
WATCHES_PER_CONNECTION = 5
# An allocator wastes the most on a size just above a power of two.
VALUE_SIZES = (2000, 4200, 8000)
FILL_VALUE_BYTES = 3000
PUTS_PER_TRANSACTION = 96
# One value in this many survives, and keeps a page of the evicted history in use.
SURVIVOR_INTERVAL = 12
TIMEOUT_S = 60
PROBE_TIMEOUT_S = 10
RECONNECT_S = (2, 10)
# Fields of a WatchResponse.
CREATED = 3
CANCELED = 4


def field(number, value):
    """Encodes a protobuf field that holds bytes or a message."""
    head = [number << 3 | 2]
    size = len(value)
    while size > 127:
        head.append(size & 127 | 128)
        size >>= 7
    return bytes([*head, size]) + value


def connect(endpoint):
    # With the global pool, all channels would share one connection.
    return grpc.aio.insecure_channel(endpoint, [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)])


class Client:
    """A connection with idle watches. It reconnects, so that a node cannot escape the load by closing it."""

    def __init__(self, endpoint, number):
        self.watches = 0
        self.interruptions = 0
        self.answered = asyncio.Event()
        self.task = asyncio.create_task(self.run(endpoint, number))

    async def run(self, endpoint, number):
        keys = [f"idle/{number}/{watch}".encode() for watch in range(WATCHES_PER_CONNECTION)]
        while True:
            with contextlib.suppress(grpc.RpcError):
                await self.watch(endpoint, [field(1, field(1, key)) for key in keys])
            self.watches = 0
            self.interruptions += 1
            self.answered.set()
            await asyncio.sleep(random.uniform(*RECONNECT_S))

    async def watch(self, endpoint, requests):
        async with connect(endpoint) as channel:
            async for response in channel.stream_stream("/etcdserverpb.Watch/Watch")(iter(requests)):
                present = {one.field_number for one in UnknownFieldSet(Empty.FromString(response))}
                self.watches += (CREATED in present) - (CANCELED in present)
                self.answered.set()


def report(when, clients):
    connections = sum(client.watches > 0 for client in clients)
    watches = sum(client.watches for client in clients)
    interruptions = sum(client.interruptions for client in clients)
    print(f"          {when}: {connections} connections with {watches} watches; {interruptions} interruptions", flush=True)


class Writer:
    """Sends transactions to each node in turn."""

    def __init__(self, endpoints):
        self.channels = itertools.cycle([connect(endpoint) for endpoint in endpoints])
        self.numbers = itertools.count()
        self.retries = 0

    async def write(self, total_bytes, value_bytes, survivor_interval):
        """Returns False as soon as a write is refused for lack of space."""
        for _ in range(total_bytes // (PUTS_PER_TRANSACTION * value_bytes)):
            value = field(2, os.urandom(value_bytes))
            puts = []
            for at in range(PUTS_PER_TRANSACTION):
                key = f"bench/busy/{at}" if at % survivor_interval else f"bench/kept/{next(self.numbers)}"
                puts.append(field(2, field(2, field(1, key.encode()) + value)))
            if not await self.commit(b"".join(puts)):
                return False
        return True

    async def commit(self, transaction):
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            try:
                await next(self.channels).unary_unary("/etcdserverpb.KV/Txn")(transaction, timeout=TIMEOUT_S)
                return True
            except grpc.RpcError as error:
                if "database space exceeded" in error.details():
                    return False
                if time.monotonic() > deadline:
                    raise
            self.retries += 1
            await asyncio.sleep(0.1)


async def load(data_limit_bytes, endpoints):
    clients = []
    for number in range(CONNECTIONS):
        clients.append(Client(endpoints[0], number))
        await asyncio.wait_for(clients[-1].answered.wait(), TIMEOUT_S)
    if any(client.interruptions for client in clients):
        report("before the first write", clients)
        raise RuntimeError("an empty node did not accept all clients")

    writer = Writer(endpoints)
    # Each size replaces the whole history. The last step only adds keys.
    steps = [(size, SURVIVOR_INTERVAL) for size in VALUE_SIZES] + [(FILL_VALUE_BYTES, 1)]
    for value_bytes, survivor_interval in steps:
        has_space = await writer.write(data_limit_bytes * 5 // 4, value_bytes, survivor_interval)
        report(f"after values of {value_bytes} bytes, and {writer.retries} retries", clients)
        if not has_space:
            return
    raise RuntimeError("writes are never refused")


def probe(endpoint):
    """Uses a new connection, as Kubernetes does."""
    try:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.open(f"http://{endpoint}/livez", timeout=PROBE_TIMEOUT_S).close()
    except OSError as error:
        raise RuntimeError(f"{endpoint} failed its liveness probe: {error}") from None


async def load_and_probe(data_limit_bytes, endpoints):
    loading = asyncio.create_task(load(data_limit_bytes, endpoints))
    while not loading.done():
        await asyncio.wait([loading], timeout=0.5)
        for endpoint in endpoints:
            await asyncio.to_thread(probe, endpoint)
    await loading


# Every request has its own timeout.
@pytest.mark.timeout(0)
def test_nodes_stay_alive_until_writes_are_refused(pytestconfig):
    endpoints = pytestconfig.getoption("endpoints")
    data_limit_bytes = pytestconfig.getoption("data_limit_bytes")
    if endpoints is None or data_limit_bytes is None:
        pytest.skip("needs the containers of scripts/soak-parts/container-memory")

    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    asyncio.run(load_and_probe(data_limit_bytes, endpoints.split(",")))
