"""etcd's command line."""

import json

import pytest

from ..sandbox import expect, run, stop, wait_for


@pytest.mark.tools("etcd")
def test_etcdctl(sandbox, cluster, tools):
    etcdctl = [tools / "etcd/usr/bin/etcdctl", "--endpoints", ",".join(cluster.endpoints), "--command-timeout=30s"]

    def ctl(*arguments, stdin=""):
        return run(*etcdctl, *arguments, stdin=stdin).split()

    revision = json.loads(run(*etcdctl, "put", "color", "red", "-w", "json"))["header"]["revision"]
    expect("get returns what put wrote", ctl("get", "color"), ["color", "red"])
    sandbox.start("watch", *etcdctl, "watch", "color", f"--rev={revision}")
    wait_for("the watch to replay the put", lambda: "red" in sandbox.output("watch"))

    swap = 'value("color") = "red"\n\nput color green\n\nget color\n\n'
    expect("a txn takes the success branch", ctl("txn", stdin=swap), ["SUCCESS", "OK"])
    expect("a txn takes the failure branch", ctl("txn", stdin=swap), ["FAILURE", "color", "green"])

    lease = ctl("lease", "grant", "600")[1]
    ctl("put", "color", "blue", f"--lease={lease}")
    expect("a lease is renewed", ctl("lease", "keep-alive", "--once", lease)[-1], "TTL(600)")
    expect("a lease lists its keys", ctl("lease", "timetolive", "--keys", lease)[-1], "keys([color])")
    ctl("lease", "revoke", lease)
    expect("revoking a lease deletes its keys", ctl("get", "color"), [])

    wait_for("the watch to report the deletion", lambda: "DELETE\ncolor" in sandbox.output("watch"))
    events = "PUT color red PUT color green PUT color blue DELETE color"
    expect("a watch reports each change once", sandbox.output("watch").split(), events.split())

    holder = sandbox.start("holder", *etcdctl, "lock", "--ttl=600", "mutex")
    wait_for("the first client to hold the lock", lambda: "mutex/" in sandbox.output("holder"))
    sandbox.start("waiter", *etcdctl, "lock", "--ttl=600", "mutex")
    wait_for("the second client to queue", lambda: len(ctl("get", "--prefix", "--keys-only", "mutex/")) == 2)
    expect("a held lock blocks a second client", sandbox.output("waiter"), "")
    stop(holder)
    key = wait_for("the second client to hold the lock", lambda: sandbox.output("waiter").split())[0]
    expect("a released lock passes to the waiter", ctl("get", "--prefix", "--keys-only", "mutex/"), [key])
