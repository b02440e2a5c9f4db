"""The guide's FastAPI example, under uvicorn with two workers."""

import contextlib
import http.client
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time

import pytest
from support import TIMEOUT, eventually, frozen
from test_guide import GUIDE

import lograft
from lograft.testing import TemporaryCluster

# Longer than the TTL, and than every timeout of the client.
OUTAGE = 30


@pytest.fixture(scope="module")
def cluster():
    with TemporaryCluster(nodes=3) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with lograft.Client(cluster.endpoints, timeout=TIMEOUT) as client:
        yield client


def example():
    blocks = re.findall(r"```python\n(.*?)```", GUIDE.read_text(encoding="utf-8"), re.DOTALL)
    [source] = [block for block in blocks if "fastapi" in block]
    return source


@pytest.fixture
def serve(cluster, tmp_path):
    """Runs the example for the duration of a block, and stops it gracefully. Yields its port."""
    # These tests have no callers to wait for. test_deployments.py runs the example unchanged.
    assert "drain=3" in example()
    (tmp_path / "service.py").write_text(example().replace("drain=3", "drain=0.1"))

    @contextlib.contextmanager
    def serve():
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
            server = subprocess.Popen(
                [sys.executable, "-m", "uvicorn", "service:app", "--workers=2", f"--fd={listener.fileno()}"],
                cwd=tmp_path,
                env=os.environ | cluster.environment | {"ADDRESS": f"127.0.0.1:{port}"},
                pass_fds=[listener.fileno()],
                start_new_session=True,
            )
            try:
                yield port
                server.terminate()
                server.wait(TIMEOUT)
            finally:
                if server.poll() is None:
                    os.killpg(server.pid, signal.SIGKILL)
                    server.wait()

    return serve


def settings(port):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)) as connection:
        connection.request("GET", "/settings")
        return json.load(connection.getresponse())


def wait_for_election(client, after_revision):
    """Waits until both workers have campaigned since the revision, and their leader has done its work."""

    def is_elected():
        candidates = sorted(client.list("scheduler/"), key=lambda entry: entry.revision)
        if len(candidates) != 2 or candidates[0].revision <= after_revision:
            return False
        work = client.get("scheduled/backup")
        return work and work.revision > candidates[0].revision and work.text == candidates[0].text

    eventually(is_elected)


def test_the_service_survives_a_freeze_of_all_nodes(serve, cluster, client):
    revision = client.set("app/limit", "10")
    with serve() as port:
        wait_for_election(client, revision)
        revision = client.list("app/").revision
        with contextlib.ExitStack() as freeze:
            for endpoint in cluster.endpoints:
                freeze.enter_context(frozen(endpoint))
            time.sleep(OUTAGE)
            assert settings(port) == {"settings": {"limit": 10}, "stale": True, "rejected": False}

        wait_for_election(client, revision)
        client.set("app/limit", "20")
        eventually(lambda: settings(port) == {"settings": {"limit": 20}, "stale": False, "rejected": False})
    assert client.list("scheduler/") == []


def test_graceful_restarts_leave_no_dead_leader(serve, client):
    for _ in range(10):
        revision = client.list("app/").revision
        with serve():
            wait_for_election(client, revision)
        assert client.list("scheduler/") == []
