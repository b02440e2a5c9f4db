"""The temporary cluster and its fixtures."""

import subprocess
import sys

import pytest
from support import eventually, node_pid

import lograft
from lograft.testing import TemporaryCluster


def test_the_fixtures_give_a_test_its_own_cluster(other, monkeypatch, request):
    other.set("elsewhere", "")
    monkeypatch.setenv("LOGRAFT_TOKEN_FILE", "production.token")
    monkeypatch.setenv("LOGRAFT_CACERT", "production.crt")

    request.getfixturevalue("lograft_client").set("k", "v")
    with lograft.Client() as client:
        assert [entry.key for entry in client.list()] == ["k"]


APPLICATION_TESTS = """
import asyncio, concurrent.futures, os, pickle
import lograft, pytest

REAL = os.environ["LOGRAFT_ENDPOINTS"]
client = lograft.Client()
async_client = lograft.AsyncClient()
explicit = lograft.Client(REAL)
prepared = client.txn().delete_prefix("app/")

@pytest.fixture(scope="session")
def session_client():
    with lograft.Client() as client:
        assert client.count("app/") == 1
        yield client
        assert client.count("app/") == 1

@pytest.fixture
def reset():
    client.delete_prefix("app/")
    yield
    client.delete_prefix("app/")

def test_before():
    assert client.count("app/") == 1

@pytest.mark.parametrize("round", [1, 2])
def test_isolated(round, reset, session_client, lograft_client):
    for delete in [
        lambda: client.delete_prefix("app/"),
        lambda: session_client.delete_prefix("app/"),
        lambda: lograft.Client().delete_prefix("app/"),
        lambda: asyncio.run(async_client.delete_prefix("app/")),
        lambda: concurrent.futures.ThreadPoolExecutor().submit(client.delete_prefix, "app/").result(),
        lambda: pickle.loads(pickle.dumps(client)).delete_prefix("app/"),
        prepared.commit,
    ]:
        lograft_client.set("app/limit", "20")
        delete()
        assert lograft_client.count("app/") == 0

def test_explicit_endpoints(lograft_cluster):
    for other in [explicit, lograft.Client(REAL.replace("127.0.0.1", "localhost"))]:
        with pytest.raises(lograft.InvalidArgumentError, match="temporary cluster"):
            other.delete_prefix("app/")
    with lograft.testing.TemporaryCluster() as second, lograft.Client(second.endpoints) as other:
        other.set("k", "v")
        assert client.count() == 0
    with pytest.raises(lograft.UnavailableError):
        lograft.Client(second.endpoints, timeout=0.1).count()

def test_after():
    assert os.environ["LOGRAFT_ENDPOINTS"] == REAL
    assert client.count("app/") == explicit.count("app/") == asyncio.run(async_client.count("app/")) == 1
"""


def test_a_test_with_the_fixtures_cannot_reach_the_real_cluster(other, tmp_path):
    other.set("app/limit", "10")
    (tmp_path / "test_application.py").write_text(APPLICATION_TESTS)
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
    assert other.get("app/limit").text == "10"


def test_closing_removes_the_nodes_and_their_data(monkeypatch, tmp_path):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with TemporaryCluster() as cluster:
        [endpoint] = cluster.endpoints
        assert endpoint in repr(cluster)
        assert node_pid(endpoint)
        assert list(tmp_path.iterdir())
    assert not node_pid(endpoint)
    assert not list(tmp_path.iterdir())
    cluster.close()


def test_a_cluster_lasts_as_long_as_the_process_that_started_it(script, monkeypatch, tmp_path):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    program = script("""
        from lograft.testing import TemporaryCluster

        cluster = TemporaryCluster()
        if os.fork() == 0:
            cluster.close()
            sys.exit()
        os.wait()
        if os.fork() == 0:
            signal.alarm(0)
            lograft.Client(cluster.endpoints).set("k", "v")
            print(cluster.endpoints[0])
        sys.stdin.read()
    """)
    endpoint = program.line()
    program.kill()
    eventually(lambda: not node_pid(endpoint) and not list(tmp_path.iterdir()))


def test_a_missing_program_is_explained(monkeypatch, tmp_path):
    monkeypatch.setenv("LOGRAFT", str(tmp_path / "missing"))
    with pytest.raises(FileNotFoundError, match=r"LOGRAFT is .*missing"):
        TemporaryCluster()

    monkeypatch.delenv("LOGRAFT")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(FileNotFoundError, match="add it to PATH, or set LOGRAFT"):
        TemporaryCluster()


def test_a_failed_start_reports_the_programs_message():
    with pytest.raises(RuntimeError, match=r"did not start: .*--nodes"):
        TemporaryCluster(nodes=0)
