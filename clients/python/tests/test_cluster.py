"""Three nodes with mutual TLS and authentication, amid kills and freezes."""

import json
import os
from datetime import datetime, timezone

import pytest
from support import LONG_TTL, SHORT_TTL, TIMEOUT, cli, eventually, frozen, in_thread, killed

import lograft
from lograft.testing import TemporaryCluster


@pytest.fixture(scope="module")
def token_file(tmp_path_factory):
    return tmp_path_factory.mktemp("auth") / "web.token"


@pytest.fixture(scope="module")
def secure_cluster(token_file):
    with TemporaryCluster(nodes=3, tls=True) as cluster, pytest.MonkeyPatch.context() as patch:
        for name, value in cluster.environment.items():
            patch.setenv(name, value)
        # The cluster's client certificate authenticates `admin`, unless there is a token.
        cli("user", "set", "admin", "root")
        cli("role", "set", "app", "--read", "app/", "--write", "app/")
        cli("user", "set", "web", "app")
        cli("token", "new", "web", token_file)
        cli("auth", "enable")
        patch.undo()
        yield cluster


@pytest.fixture
def other(secure_cluster, token_file, monkeypatch):
    """Makes all clients and scripts of this module use the secure cluster, as the user `web`."""
    for name, value in secure_cluster.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("LOGRAFT_TOKEN_FILE", str(token_file))
    wait_for_all_nodes(secure_cluster)
    with lograft.Client(timeout=TIMEOUT) as client:
        client.delete_prefix("app/")
        yield client


def wait_for_all_nodes(cluster):
    def serves(endpoint):
        try:
            with lograft.Client(endpoint) as client:
                client.count("app/")
        except lograft.UnavailableError:
            return False
        return True

    eventually(lambda: all(map(serves, cluster.endpoints)))


def as_admin(*arguments, **options):
    environment = dict(os.environ)
    del environment["LOGRAFT_TOKEN_FILE"]
    return cli(*arguments, env=environment, **options)


def raft_leader(cluster):
    for endpoint in cluster.endpoints:
        [node] = json.loads(as_admin("status", "-w", "json", "--endpoints", endpoint))
        if node["status"]["leader_id"] == node["status"]["header"]["node_id"]:
            return endpoint
    return None


def test_arguments_override_the_environment(connect, secure_cluster, token_file, monkeypatch):
    found = secure_cluster.environment
    for name in [*found, "LOGRAFT_TOKEN_FILE"]:
        monkeypatch.setenv(name, "wrong")

    for token in ({"token_file": token_file}, {"token": token_file.read_text()}):
        client = connect(
            secure_cluster.endpoints,
            ca_file=found["LOGRAFT_CACERT"],
            cert_file=found["LOGRAFT_CERT"],
            key_file=found["LOGRAFT_KEY"],
            **token,
        )
        client.set("app/k", "v")
        assert client.history("app/k")[0].user == "web"
        assert token_file.read_text().strip() not in repr(client)


def test_a_token_file_may_vanish_and_outranks_a_user_name(connect, token_file, tmp_path, monkeypatch):
    copy = tmp_path / "token"
    copy.write_text(token_file.read_text())
    monkeypatch.setenv("LOGRAFT_TOKEN_FILE", str(copy))
    monkeypatch.setenv("LOGRAFT_USERNAME", "admin")
    client = connect()
    copy.unlink()
    client.set("app/k", "v")
    assert client.history("app/k")[0].user == "web"


def test_a_missing_permission_is_refused(client):
    for call in (client.get, client.list, client.delete, client.watch, client.mirror, client.lock):
        with pytest.raises(lograft.PermissionDeniedError) as caught:
            call("secret")
        assert caught.value.reason == "PERMISSION_DENIED"


def test_an_unknown_token_is_refused(connect):
    with pytest.raises(lograft.PermissionDeniedError):
        connect(token="lograft_unknown").get("app/k")


def test_a_mirror_recovers_from_a_denial(connect, other, caplog):
    caplog.set_level("INFO", "lograft")
    as_admin("user", "passwd", "web", input="sesame")
    other.set("app/k", "old")
    mirror = connect(username="web", password="sesame").mirror("app/")
    assert mirror.stale is None

    as_admin("user", "passwd", "web", input="changed")
    eventually(lambda: "wrong user name or password" in caplog.text)
    other.set("app/k", "new")
    assert isinstance(mirror.stale.error, lograft.PermissionDeniedError)
    assert mirror.stale.since < datetime.now(timezone.utc)
    assert mirror.last_known["app/k"].text == "old"
    with pytest.raises(lograft.PermissionDeniedError):
        mirror.current["app/k"]

    as_admin("user", "passwd", "web", input="sesame")
    assert next(mirror)["app/k"].text == "new"
    assert mirror.stale is None
    eventually(lambda: "current again" in caplog.text)


def test_an_untrusted_server_is_refused(connect):
    with pytest.raises(lograft.Error, match="certificate"):
        connect(ca_file=os.environ["LOGRAFT_CERT"], timeout=SHORT_TTL).get("app/k")


# Increments the counter between two lines of stdin, and prints how often. Any exception fails the test.
WORKER = """
    import select

    def increment(old):
        return str(old.json() + 1)

    print("ready")
    input()
    done = 0
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        client.update("app/counter", increment)
        mine = f"app/workers/{os.getpid()}"
        client.txn().delete(f"{mine}/{done}").set(f"{mine}/{done + 1}", "").commit()
        done += 1
    print(done)
"""


def test_a_counter_a_watch_and_a_mirror_are_exact_amid_faults(secure_cluster, script, other):
    def wait_for_progress():
        goal = other.get("app/counter").json() + 16
        eventually(lambda: other.get("app/counter").json() >= goal)

    workers = [script(WORKER) for _ in range(8)]
    assert all(worker.line() == "ready" for worker in workers)
    other.set("app/counter", "0")
    with other.mirror("app/") as mirror, other.watch("app/counter") as watch:
        for worker in workers:
            worker.send("start")
        wait_for_progress()
        for fault in (frozen, killed, frozen):
            with fault(eventually(lambda: raft_leader(secure_cluster))):
                wait_for_progress()
            wait_for_all_nodes(secure_cluster)
        for worker in workers:
            worker.send("stop")
        total = sum(int(worker.finish()) for worker in workers)

        counter = other.get("app/counter")
        assert counter.json() == total
        assert counter.version == total + 1
        assert [next(watch).entry.json() for _ in range(total)] == list(range(1, total + 1))
        stored = {entry.key: entry for entry in other.list("app/")}
        eventually(lambda: dict(mirror.current) == stored)


@pytest.mark.parametrize("fault", [frozen, killed])
def test_a_leader_that_is_cut_off_learns_of_it_before_a_rival_leads(secure_cluster, other, fault):
    near, *far = secure_cluster.endpoints

    def take_over():
        with rival.campaign("app/election", "rival", ttl=LONG_TTL) as successor:
            assert not leader.held
            assert successor.revision > leader.revision

    with lograft.Client(near) as client, lograft.Client(far, timeout=TIMEOUT) as rival:
        # A killed node stays down for longer than this TTL.
        leader = client.campaign("app/election", "first", ttl=SHORT_TTL)
        with pytest.raises(lograft.LockLostError), leader:
            takeover = in_thread(take_over)
            eventually(lambda: rival.count("app/election") == 2)
            assert leader.held
            with fault(near):
                assert leader.wait_lost(TIMEOUT)
                takeover.result()

        with pytest.raises(lograft.LockLostError):
            rival.set("app/report", "late", fenced_by=leader)
        assert rival.get("app/report") is None
