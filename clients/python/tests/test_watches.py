"""Watches and mirrors."""

import gc
import http.client
import json
from contextlib import closing
from itertools import islice

import pytest
from support import TIMEOUT, cli, eventually, in_thread

import lograft


def take(watch, count):
    return [(change.kind, change.key) for change in islice(watch, count)]


def has_watches(endpoint):
    with closing(http.client.HTTPConnection(endpoint)) as connection:
        connection.request("GET", "/metrics")
        return b"\nlograft_watches 0\n" not in connection.getresponse().read()


def test_a_watch_reports_the_later_changes_of_its_key(client):
    client.set("k", "before")
    with client.watch("k") as watch:
        client.set("k2", "ignored")
        revision = client.set("k", "v")
        client.delete("k")
        stored, deleted = islice(watch, 2)
    assert (stored.kind, stored.key, stored.revision, stored.entry.text) == ("set", "k", revision, "v")
    assert (deleted.kind, deleted.key, deleted.revision, deleted.entry) == ("delete", "k", revision + 1, None)
    assert list(watch) == []


def test_a_watch_starts_with_the_state_or_in_the_past(client):
    first = client.set("a/1", "")
    client.set("b", "")
    client.set("a/2", "")
    client.delete("a/1")

    assert take(client.watch_prefix("a/", initial=True), 2) == [("reset", ""), ("set", "a/2")]
    watch = client.watch_prefix("a/", from_revision=first)
    assert take(watch, 1) == [("set", "a/1")]
    for position in (first, watch.position):
        assert take(client.watch_prefix("a/", resume=position), 2) == [("set", "a/2"), ("delete", "a/1")]


def test_a_timeout_loses_no_change(client):
    watch = client.watch("k")
    mirror = client.mirror("k")
    assert next(mirror) == {}
    for feed in (watch, mirror):
        for timeout in (0, 0.02):
            with pytest.raises(TimeoutError):
                feed.next(timeout=timeout)
    assert client.set("k", "v") == next(watch).revision == next(mirror).revision


def test_closing_wakes_a_reader(client):
    for feed in (client.watch("k", initial=True), client.mirror("k")):
        next(feed)
        reader = in_thread(list, feed)
        client.set("elsewhere", "")
        feed.close()
        assert reader.result() == []


@pytest.mark.parametrize("method", ["watch", "mirror"])
def test_closing_or_dropping_ends_the_watch_on_the_node(client, endpoint, method):
    with getattr(client, method)("k") as feed:
        assert has_watches(endpoint)
    eventually(lambda: not has_watches(endpoint))

    feed = getattr(client, method)("k")
    assert has_watches(endpoint)
    del feed
    gc.collect()
    eventually(lambda: not has_watches(endpoint))


def test_unread_watches_block_nothing_and_lose_nothing(client):
    unread = [client.watch("k") for _ in range(6)]
    with client.lock("job") as lock, client.watch("k") as read:
        revisions = []
        # The values exceed each watch's buffer and the HTTP/2 window of its stream.
        for _ in range(16):
            revisions.append(client.set("k", bytes(256 * 1024)))
            assert read.next(timeout=TIMEOUT / 3).revision == revisions[-1]
        client.set("copy", client.get("k").value, fenced_by=lock)
    for watch in unread:
        assert [change.revision for change in islice(watch, len(revisions))] == revisions


def test_a_mirror_yields_immutable_snapshots_of_whole_transactions(client):
    client.set("a/1", "v")
    client.set("b", "")
    with client.mirror("a/") as mirror:
        before = next(mirror)
        result = client.txn().delete("a/1").set("a/3", "").set("a/2", "").commit()
        after = next(mirror)

    assert (list(before), before["a/1"].text) == (["a/1"], "v")
    assert (list(after.values()), after.revision, len(after)) == (client.list("a/"), result.revision, 2)
    assert list(after.items()) == [(key, after[key]) for key in ["a/2", "a/3"]]
    assert (len(after.values()), after["a/2"] in after.values(), after == dict(after)) == (2, True, True)
    with pytest.raises(KeyError):
        after["a/1"]
    with pytest.raises(TypeError):
        after["a/1"] = before["a/1"]


def test_an_unread_mirror_stays_current_and_skips_to_the_latest_state(client):
    mirror = client.mirror("k")
    next(mirror)
    for number in range(5):
        revision = client.set_json("k", number)
    eventually(lambda: mirror.current.revision == revision)
    assert next(mirror)["k"].json() == 4


@pytest.mark.parametrize("flags", [[], ["--indexed-lists"]])
def test_a_snapshot_is_nested_like_the_imported_file(client, tmp_path, flags):
    settings = {"db": {"port": 5432, "hosts": ["a", {"name": "b"}], "ratio": 0.5}, "on": True, "pin": "1234"}
    text = {
        "db": {"port": "5432", "hosts": ["a", {"name": "b"}], "ratio": "0.5"},
        "on": "true",
        "pin": "1234",
    }
    file = tmp_path / "app.yaml"
    file.write_text(json.dumps(settings))
    cli("import", file, "--prefix", "app/", "--yes", *flags)
    assert client.mirror("app/").current.nested(indexed_lists=bool(flags)) == text

    client.set("app/db", "")
    with pytest.raises(lograft.InvalidArgumentError, match="also a key"):
        client.mirror("app/").current.nested()


def test_a_mirror_waits_for_a_revision(client):
    mirror = client.mirror("a/")
    assert mirror.wait_for(client.set("a/1", "v"))["a/1"].text == "v"
    revision = client.set("elsewhere", "")
    assert mirror.wait_for(revision).revision == revision
    with pytest.raises(TimeoutError):
        mirror.wait_for(revision + 1, timeout=0.2)

    waiter = in_thread(mirror.wait_for, revision + 1)
    mirror.close()
    assert isinstance(waiter.exception(TIMEOUT), lograft.InvalidArgumentError)


def test_a_watch_has_the_message_of_a_change_only_if_it_asks(client):
    with client.watch("k", authors=True) as asking, client.watch("k") as plain:
        client.set("k", "v", message="for the sale")
        client.delete("k")
        assert [(change.user, change.message) for change in islice(asking, 2)] == [
            (None, "for the sale"),
            (None, None),
        ]
        assert next(plain).message is None
