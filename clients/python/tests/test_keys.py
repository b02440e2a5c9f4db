"""Reads, writes, history and transactions."""

import dataclasses
import pickle
import time

import pytest
from support import TIMEOUT, cli, eventually

import lograft
from lograft import key


def keys(entries):
    return [entry.key for entry in entries]


def contents(client):
    return {entry.key: entry.text for entry in client.list()}


def create_keys(client, count):
    names = [f"k{number:04}" for number in range(count)]
    for start in range(0, len(names), 100):
        txn = client.txn()
        for name in names[start : start + 100]:
            txn.set(name, "")
        txn.commit()
    return names


def test_an_entry_has_its_value_and_metadata(client):
    assert client.get("größe") is None
    created = client.set("größe", "")
    assert client.get("größe").value == b""
    changed = client.set("größe", "groß")

    entry = client.get("größe")
    assert (entry.key, entry.key_bytes) == ("größe", "größe".encode())
    assert (entry.text, entry.value) == ("groß", "groß".encode())
    assert (entry.create_revision, entry.revision, entry.version, entry.lease) == (created, changed, 2, None)
    assert "größe" in repr(entry)
    assert entry == client.get("größe", serializable=True) == pickle.loads(pickle.dumps(entry))
    assert {entry} == {lograft.Entry(**dataclasses.asdict(entry))}
    with pytest.raises(dataclasses.FrozenInstanceError):
        entry.value = b""


def test_keys_and_values_can_be_binary(client):
    value = bytes(range(256)) * 1024
    client.set(b"k\xff\0", value)
    [entry] = client.list(b"k\xff")
    assert (entry.key_bytes, entry.value) == (b"k\xff\0", value)
    assert client.get(entry.key) == entry
    assert len(repr(entry)) < 500
    with pytest.raises(UnicodeDecodeError):
        _ = entry.text


def test_json_is_read_back(client):
    value = {"ports": [80, 443], "name": "é", "parent": None, "file": "\udcff"}
    client.set_json("k", value)
    assert client.get("k").json() == value


@pytest.mark.parametrize("method", ["set", "set_json"])
def test_a_write_applies_only_if_its_condition_holds(client, method):
    write = getattr(client, method)
    revision = write("k", "1", if_absent=True)
    for condition in ({"if_absent": True}, {"if_revision": 0}, {"if_revision": 1}, {"if_value": ""}):
        with pytest.raises(lograft.ConditionFailedError) as caught:
            write("k", "refused", **condition)
        assert (caught.value.reason, caught.value.found) == ("CONDITION_FAILED", revision)

    write("k", "2", if_revision=revision)
    write("k", "3", if_value=client.get("k").value)
    assert client.get("k").version == 3


def test_delete_checks_its_conditions_and_reports_whether_the_key_existed(client):
    revision = client.set("k", "v")
    for condition in ({"if_revision": revision - 1}, {"if_value": "other"}):
        with pytest.raises(lograft.ConditionFailedError):
            client.delete("k", **condition)
    assert client.delete("k", if_revision=revision, if_value="v") is True
    assert client.delete("k") is False


def test_a_key_expires_after_its_ttl(client):
    started = time.monotonic()
    client.set("k", "v", ttl=1.0)
    eventually(lambda: client.get("k") is None)
    assert time.monotonic() - started > 0.9


def test_a_transaction_sets_keys_with_a_ttl(client):
    assert client.txn().set("then", "v", ttl=0.2).set("kept", "v", ttl=3600).commit()
    assert not client.txn().when(key("kept").is_absent()).or_set("else", "v", ttl=0.2).commit()
    eventually(lambda: client.get("then") is None and client.get("else") is None)
    assert client.get("kept") is not None
    with pytest.raises(lograft.Error, match="lease and ttl"):
        client.txn().set("k", "v", lease=7, ttl=1).commit()


def test_a_prefix_is_listed_counted_and_deleted(client):
    for name in ("a/2", "a/1", "a/3", "b"):
        revision = client.set(name, "v")

    assert keys(client.list()) == ["a/1", "a/2", "a/3", "b"]
    assert client.list("a/").revision == client.list("none").revision == revision
    assert keys(client.list("a/", limit=2, serializable=True)) == ["a/1", "a/2"]
    assert keys(client.list("a/", reverse=True, start_after="a/3")) == ["a/2", "a/1"]
    assert client.list("b", keys_only=True)[0].value == b""
    assert client.count("a/") == 3
    assert client.delete_prefix("a/") == 3
    assert client.count() == 1


def test_a_list_spans_pages(client, other):
    names = create_keys(other, 1200)
    assert keys(client.list()) == names
    assert keys(client.list(limit=1100)) == names[:1100]


def test_the_past_is_readable_until_it_is_compacted(client):
    old = client.set("k", "old")
    client.set("k", "newer")
    newest = client.set("k", "newest")
    assert client.get("k", revision=old).text == "old"
    assert client.list(revision=old)[0].text == "old"
    with pytest.raises(lograft.Error):
        client.get("k", revision=newest + 1000)

    cli("compact", "--yes")
    for read in (client.get, client.list):
        with pytest.raises(lograft.CompactedError) as caught:
            read("k", revision=old)
        assert (caught.value.reason, caught.value.oldest_revision) == ("COMPACTED", newest)
    with pytest.raises(lograft.CompactedError):
        next(client.watch("k", from_revision=old, exact=True))


def test_history_lists_changes_newest_first(client):
    first = client.set("k", "1")
    second = client.set("k", "2")
    client.delete("k")
    client.set("k2", "")

    deleted, changed, created = client.history("k", limit=3)
    assert (deleted.before.text, deleted.after) == ("2", None)
    assert (changed.before.text, changed.after.text, changed.revision) == ("1", "2", second)
    assert (created.key, created.before, created.before_compacted, created.user) == ("k", None, False, None)
    assert created.time.timestamp() == pytest.approx(time.time(), abs=TIMEOUT)
    assert keys(client.history("k", prefix=True, after_revision=first)) == ["k2", "k", "k"]
    assert client.history("k", user="ann") == []


def test_a_history_spans_pages(client):
    before = client.set("start", "")
    names = create_keys(client, 8000)[::-1]

    assert keys(client.history("k", prefix=True, after_revision=before)) == names
    for limit in (1000, 1001, 2500):
        assert keys(client.history("k", prefix=True, limit=limit)) == names[:limit]


def test_update_calls_its_function_again_after_a_conflict(client, other):
    def append(old):
        if old is None:
            other.set("k", "theirs")
            return "stale"
        return old.value + b", ours"

    assert client.update("k", append) == client.get("k").revision
    assert contents(client) == {"k": "theirs, ours"}


def test_update_writes_nothing_if_its_function_raises(client):
    with pytest.raises(ZeroDivisionError):
        client.update("k", lambda old: 1 / 0)
    assert client.get("k") is None


@pytest.mark.parametrize(
    ("holds", "read", "stored"),
    [(True, "then", {"c": "", "then": "v"}), (False, "else", {"a": "", "b/1": "", "else": "v"})],
)
def test_a_transaction_executes_one_branch(client, holds, read, stored):
    for name in ("a", "b/1", "c"):
        client.set(name, "")
    txn = client.txn().when(key("a").exists(), key("c" if holds else "absent").exists())
    txn.set("then", "v").delete("a").delete_prefix("b/").get("then")
    txn.or_set("else", "v").or_delete("c").or_get("else")

    result = txn.commit()
    assert result.succeeded is bool(result) is holds
    assert keys(result.entries) == [read]
    assert result.get(read).revision == result.revision
    assert result.get("a") is None
    assert contents(client) == stored


def test_each_condition_can_hold_and_fail(client):
    lease = client.lease(TIMEOUT)
    revision = client.txn().set("k", "v", lease=lease).commit().revision
    for holds, fails in [
        (key("k").exists(), key("absent").exists()),
        (key("absent").is_absent(), key("k").is_absent()),
        (key("k").has_revision(revision), key("k").has_revision(1)),
        (key("k").has_version(1), key("k").has_version(revision)),
        (key("k").has_value("v"), key("k").has_value(b"w")),
        (key("k").has_lease(lease.id), key("k").has_lease(1)),
    ]:
        assert client.txn().when(holds).get("k").commit(), holds
        assert not client.txn().when(fails).when(holds).get("k").commit(), fails
