#!/usr/bin/env python3
"""A lock and an election with etcd3gw, whose lease renews itself, and writes that are fenced by them.

    pip install etcd3gw
    python3 examples/election.py

Both share their queues with `lograft lock`, `lograft elect`, the Rust client and etcd's Go client.
"""

import base64
import contextlib
import os
import socket
import threading

import etcd3gw
from etcd3gw.exceptions import Etcd3Exception

TTL_S = 10


def encode(text):
    return base64.b64encode(text.encode()).decode()


@contextlib.contextmanager
def session(client):
    """Yields the id of a lease that is renewed until the block ends, also while it waits for a lock."""
    lease, done = client.lease(TTL_S), threading.Event()

    def renew():
        while not done.wait(TTL_S / 3):
            # The next attempt may succeed. If the lease expires first, fenced writes fail.
            with contextlib.suppress(Etcd3Exception):
                lease.refresh()

    threading.Thread(target=renew, daemon=True).start()
    try:
        yield lease.id
    finally:
        done.set()
        with contextlib.suppress(Etcd3Exception):
            lease.revoke()


@contextlib.contextmanager
def lock(client, name):
    """Waits for a lock, and yields the key that exists for as long as it is held."""
    with session(client) as lease:
        yield client.post(client.get_url("/lock/lock"), json={"name": encode(name), "lease": lease})["key"]


@contextlib.contextmanager
def lead(client, name, value):
    """Waits until this process is the leader, publishes `value`, and yields the leader's key."""
    with session(client) as lease:
        campaign = {"name": encode(name), "lease": lease, "value": encode(value)}
        yield client.post(client.get_url("/election/campaign"), json=campaign)["leader"]["key"]


def fenced_put(client, held, key, value):
    """Writes only if the lock or leadership is still held, however long this process was paused."""
    is_held = {"key": held, "target": "CREATE", "result": "GREATER", "create_revision": 0}
    put = {"request_put": {"key": encode(key), "value": encode(value)}}
    return client.transaction({"compare": [is_held], "success": [put]}).get("succeeded", False)


if __name__ == "__main__":
    endpoint = os.environ.get("LOGRAFT_ENDPOINTS", "127.0.0.1:2379").split(",")[0]
    host, port = endpoint.removeprefix("http://").rsplit(":", 1)
    client = etcd3gw.client(host, int(port))
    with lock(client, "jobs/report") as held:
        print("with the lock:", fenced_put(client, held, "report", "done"))
    print("after losing it:", fenced_put(client, held, "report", "stale"))
    with lead(client, "scheduler", socket.gethostname()) as held:
        print("as the leader:", fenced_put(client, held, "schedule", "hourly"))
