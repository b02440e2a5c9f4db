"""Programs keep running while their cluster moves from etcd to Lograft and back."""

import base64
import contextlib
import json
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from ..etcd import API_SERVER_TLS, Etcd, secured_cluster
from ..kubernetes import ApiServer
from ..sandbox import (
    STEP_LIMIT_S,
    expect,
    wait_for,
)
from .patroni import PatroniMember


@pytest.fixture
def cluster(sandbox, lograft):
    cluster = secured_cluster(sandbox, lograft)
    cluster.wal_dirs["n3"] = sandbox.directory / "n3.wal"
    return cluster


@pytest.mark.tools("etcd", "kubernetes")
def test_kubernetes_migration(sandbox, cluster, lograft, tools):
    """Moves Kubernetes from etcd to Lograft and back, twice, while its API server runs and takes writes."""
    maps = "/api/v1/namespaces/default/configmaps"
    acknowledged = {}
    etcd = Etcd(cluster, tools)
    cluster.use(etcd.server).start()
    lease = wait_for("etcd", lambda: etcd.ctl("lease grant 3600")).split()[1]
    for words in (
        f"put leased 1 --lease={lease}", "user add root:secret", "user add apiserver --no-password", "user add ann:ann",
        "role add reader", "role grant-permission reader read leased", "user grant-role ann reader",
        "user grant-role apiserver root", "user grant-role root root", "auth enable",
    ):
        etcd.ctl(words)
    api, done = ApiServer(sandbox, cluster.endpoints, tools, *API_SERVER_TLS), threading.Event()
    sandbox.callback(done.set)

    def create():
        response = api.call("POST", maps, {"metadata": {"generateName": "map-"}, "data": {"text": "x" * 1000}}, timeout="5s")
        if response.status == 201:
            metadata = json.load(response)["metadata"]
            acknowledged[metadata["name"]] = metadata["resourceVersion"]
        return response.status == 201

    def load():
        while not done.wait(0.02):
            with contextlib.suppress(OSError):
                create()

    def settings():
        listed = [etcd.ctl(words) for words in ("user list", "user get ann", "role get reader")]
        # The way back changes the ids.
        listed += sorted(line.partition(",")[2] for line in etcd.ctl("member list").splitlines())
        return [*listed, etcd.ctl("get leased", "ann:ann"), etcd.ctl(f"lease timetolive --keys {lease}").split()[-1]]

    def move(what, number, start):
        count = len(acknowledged)
        wait_for("more writes", lambda: len(acknowledged) > count + 100)
        signalled = time.monotonic()
        cluster.stop(number)
        stopped = time.monotonic()
        start()
        wait_for("a write", lambda: etcd.ctl("put probe 1"))
        served = time.monotonic()
        wait_for("a write through Kubernetes", create)
        print(
            f"summary: {what}: {stopped - signalled:.1f} s to stop, then {served - stopped:.1f} s until a write, "
            f"or {time.monotonic() - stopped:.1f} s through Kubernetes", flush=True,
        )
        wanted = dict(acknowledged)
        stored = json.loads(etcd.ctl("get /registry/configmaps/default/ --prefix --keys-only -w json"))["kvs"]
        stored = {base64.b64decode(kv["key"]).decode().split("/")[-1]: str(kv["mod_revision"]) for kv in stored}
        expect(f"all {len(wanted)} objects keep their revisions", wanted.items() - stored.items(), set())
        wait_for("the same members, users, roles and lease", lambda: settings() == before)

    def back_to_etcd():
        cluster.use(etcd.server).start()
        refusals = [node.wait(STEP_LIMIT_S) > 0 for node in cluster.running.values()]
        expect("etcd refuses Lograft's directories", refusals, [True] * 3)
        etcd.go_back()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: wait_for("an object", create), range(10_000)))
    before = settings()
    for _ in range(4):
        threading.Thread(target=load, daemon=True).start()
    for number in (signal.SIGTERM, signal.SIGKILL):
        move(f"takeover after {number.name}", number, lambda: cluster.use(lograft, "etcd").start())
        move("back to etcd", signal.SIGTERM, back_to_etcd)


@pytest.mark.tools("etcd", "patroni")
def test_patroni_migration(sandbox, cluster, lograft, tools):
    """Moves a running Patroni from etcd to Lograft and back. It refuses a known cluster id with a lower Raft term."""
    etcd = Etcd(cluster, tools)
    cluster.use(etcd.server).start()
    wait_for("etcd", lambda: etcd.ctl("put probe 1"))
    (cluster.directory / "member.key").chmod(0o644)
    tls = {"protocol": "https", "cacert": "ca.crt", "cert": "member.crt", "key": "member.key"}
    primary = PatroniMember(sandbox, "primary", tools, hosts=cluster.endpoints, **tls)
    primary.wait_for_role("primary")
    primary.sql("create table moves (name text primary key)")

    def renewals():
        return sandbox.output("primary").count("the leader with the lock")

    def move(name, start):
        cluster.stop(signal.SIGTERM)
        start()
        wait_for("a write", lambda: etcd.ctl("put probe 1"))
        # A primary that has lost etcd still accepts writes for some seconds.
        before = renewals()
        wait_for(f"Patroni to renew its lock after the way {name}", lambda: renewals() >= before + 3)
        expect(f"PostgreSQL is writable after the way {name}", primary.sql(f"insert into moves values ('{name}')"), "INSERT 0 1")

    move("there", lambda: cluster.use(lograft, "etcd").start())
    move("back", etcd.go_back)
