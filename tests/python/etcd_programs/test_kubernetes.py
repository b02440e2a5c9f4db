"""kube-apiserver, across a failover."""

import json

import pytest

from ..kubernetes import ApiServer
from ..sandbox import expect, wait_for


@pytest.mark.tools("kubernetes")
def test_kubernetes(sandbox, cluster, tools):
    api = ApiServer(sandbox, cluster.endpoints, tools)
    maps = "/api/v1/namespaces/default/configmaps"
    names = [f"map-{number:02}" for number in range(25)]
    start = api.json("GET", maps)["metadata"]["resourceVersion"]
    watch = sandbox.enter_context(api.call("GET", maps, watch=1, resourceVersion=start))
    expect("a watch starts", watch.status, 200)

    created = [api.json("POST", maps, {"metadata": {"name": name}}) for name in names]
    expect("a second create conflicts", api.call("POST", maps, {"metadata": {"name": names[0]}}).status, 409)
    updated, deleted = f"{maps}/{names[0]}", f"{maps}/{names[-1]}"
    api.json("PUT", updated, {**created[0], "data": {"writer": "first"}})
    page = api.json("GET", maps, limit=10)
    expect("a page counts the remaining objects", page["metadata"]["remainingItemCount"], 15)

    cluster.kill(cluster.leader())
    # A write that races with the kill may have an unknown outcome, so a read waits for the new leader.
    wait_for("a read after the leader was killed", lambda: api.call("GET", updated).status == 200)
    stale = {**created[0], "data": {"writer": "second"}}
    expect("a stale update conflicts", api.call("PUT", updated, stale).status, 409)
    expect("the first update survives the leader", api.json("GET", updated)["data"], {"writer": "first"})
    api.json("DELETE", deleted)
    expect("a deleted object is gone", api.call("GET", deleted).status, 404)
    api.json("POST", maps, {"metadata": {"name": "map-new"}})

    listed = page["items"]
    while token := page["metadata"].get("continue"):
        page = api.json("GET", maps, limit=10, **{"continue": token})
        listed += page["items"]
    expect("later pages show the state of the first", [item["metadata"]["name"] for item in listed], names)

    changes = [("ADDED", name) for name in names]
    changes += [("MODIFIED", names[0]), ("DELETED", names[-1]), ("ADDED", "map-new")]
    events = [json.loads(line) for _, line in zip(changes, watch)]
    seen = [(event["type"], event["object"]["metadata"].get("name")) for event in events]
    expect("the watch reports each change once, across the failover", seen, changes)
