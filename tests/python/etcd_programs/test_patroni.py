"""Patroni with auth, across a switchover."""

import json

import pytest

from ..sandbox import expect, run, wait_for
from .patroni import PatroniMember


@pytest.mark.tools("etcd", "patroni")
def test_patroni(sandbox, cluster, tools):
    for words in (
        "user add root:root", "user add patroni:secret", "role add patroni", "user grant-role patroni patroni",
        "role grant-permission patroni readwrite /service/ --prefix", "user grant-role root root", "auth enable",
    ):
        run(tools / "etcd/usr/bin/etcdctl", "--endpoints", cluster.endpoints[0], *words.split())
    etcd3 = {"hosts": cluster.endpoints, "username": "patroni", "password": "secret"}
    first = PatroniMember(sandbox, "first", tools, **etcd3)
    first.wait_for_role("primary")
    first.sql("create table writers as select 'first' as name")
    second = PatroniMember(sandbox, "second", tools, **etcd3)

    def streaming_roles():
        members = json.loads(first.patronictl("list", "--format=json"))
        streaming = any(member["State"] == "streaming" for member in members)
        return streaming and {member["Member"]: member["Role"] for member in members}

    expect("a replica joins", wait_for("a replica", streaming_roles), {"first": "Leader", "second": "Replica"})
    first.patronictl("switchover", "--leader=first", "--candidate=second", "--force")
    second.wait_for_role("primary")
    first.wait_for_role("replica")
    roles = wait_for("the old primary to follow", streaming_roles)
    expect("a switchover swaps the roles", roles, {"first": "Replica", "second": "Leader"})
    second.sql("insert into writers values ('second')")
    wait_for("the new row to be replicated", lambda: first.sql("select 1 from writers where name = 'second'"))
    expect("the old primary has both rows", first.sql("select * from writers order by 1").split(), ["first", "second"])
