"""The temporary cluster and its fixtures."""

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
