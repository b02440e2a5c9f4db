"""Leases, locks and elections, and how a holder learns of a loss."""

import gc

import pytest
from support import LONG_TTL, SHORT_TTL, TIMEOUT, cli, eventually, frozen, in_thread

import lograft


def test_a_lease_deletes_its_keys_at_the_end_of_its_block(client):
    with client.lease(LONG_TTL) as lease:
        assert lease.held and not lease.wait_lost(0.01)
        assert LONG_TTL - TIMEOUT < lease.remaining <= LONG_TTL
        client.set("by-id", "", lease=lease.id)
        for name in ("detached", "kept", "updated"):
            client.set_json(name, 1, lease=lease)
        client.set("detached", "")
        client.set("kept", "", keep_lease=True)
        client.update("updated", lambda old: "")
        assert client.get("kept").lease == lease.id

    assert not lease.held
    assert [entry.key for entry in client.list()] == ["detached"]


def test_a_revoked_lease_accepts_no_keys(client):
    lease = client.lease(LONG_TTL)
    lease.revoke()
    lease.revoke()
    with pytest.raises(lograft.LeaseExpiredError):
        client.set("k", "", lease=lease)


def test_a_lock_is_renewed_without_a_reference_but_not_once_abandoned(other):
    other.lock("kept", ttl=SHORT_TTL)
    gc.collect()
    abandoned = other.lock("abandoned", ttl=SHORT_TTL + 0.5)
    abandoned.abandon()
    assert not abandoned.held
    assert other.try_lock("abandoned") is None
    other.lock("abandoned")
    assert other.leader("kept")


def test_a_lock_excludes_others_until_it_is_released(client, caplog):
    with client.lock("job", ttl=LONG_TTL) as first:
        assert first.held and not first.wait_lost(0.01)
        assert first.name == "job" and "job" in repr(first)
        assert client.try_lock("job") is None
        with pytest.raises(lograft.LockHeldError):
            client.lock("job", timeout=0.05)
        assert [(entry.key, entry.lease) for entry in client.list()] == [(first.key, first.lease)]

    assert not first.held
    with client.try_lock("job") as second:
        assert second.revision > first.revision
        second.release()
        assert client.count() == 0
    assert caplog.messages == []
    with pytest.raises(lograft.LockLostError), first:
        pytest.fail("entered without the lock")


def test_an_exception_releases_the_lock(client):
    with pytest.raises(ZeroDivisionError), client.lock("job", ttl=LONG_TTL):
        raise ZeroDivisionError
    assert client.count() == 0


def test_candidates_lead_in_the_order_of_their_arrival(client):
    assert client.leader("job") is None
    ann = client.campaign("job", "ann")
    bob = in_thread(client.campaign, "job", "bob")
    eventually(lambda: client.count() == 2)
    eve = in_thread(client.campaign, "job", "eve")
    eventually(lambda: client.count() == 3)

    ann.proclaim("ann, ready")
    assert client.leader("job").text == "ann, ready"
    ann.release()
    assert client.leader("job").text == "bob"
    assert bob.result().held and not eve.done()
    bob.result().release()
    assert eve.result().held


def test_closing_a_client_removes_its_waiter(client, other):
    other.lock("job")
    waiter = in_thread(client.lock, "job", ttl=LONG_TTL)
    eventually(lambda: other.count() == 2)
    client.close()
    assert other.count() == 1
    assert isinstance(waiter.exception(TIMEOUT), lograft.Error)


def test_a_waiter_outlasts_an_outage(connect, other, endpoint, caplog):
    client = connect(timeout=SHORT_TTL)
    leader = other.campaign("job", "first", ttl=LONG_TTL)
    standby = in_thread(client.campaign, "job", "second", ttl=SHORT_TTL)
    eventually(lambda: other.count() == 2)
    with frozen(endpoint):
        eventually(lambda: "not in the queue" in caplog.text)
    leader.release()
    assert standby.result(TIMEOUT).key == other.leader("job").key


def test_a_fenced_write_applies_only_while_the_lock_is_held(client, other):
    lock = client.lock("job")
    writes = [
        lambda: client.set("k", "v", fenced_by=lock),
        lambda: client.delete("k", fenced_by=lock),
        lambda: client.set_json("k", 1, fenced_by=lock),
        lambda: client.txn().set("k", "v").fenced_by(lock).commit(),
        lambda: lock.proclaim("v"),
    ]
    for write in writes:
        write()
    with pytest.raises(lograft.ConditionFailedError):
        client.set("k", "v", if_absent=True, fenced_by=lock)

    before = other.get("k")
    other.delete(lock.key)
    for write in writes:
        with pytest.raises(lograft.LockLostError):
            write()
    assert other.list() == [before]


def test_a_loss_is_logged_once_even_if_the_holder_does_not_ask(client, other, caplog):
    lock = client.lock("job", ttl=LONG_TTL)
    other.delete(lock.key)
    eventually(lambda: caplog.records)
    assert not lock.held
    assert lock.wait_lost()
    lock.release()
    [record] = caplog.records
    assert (record.name, record.levelname) == ("lograft", "WARNING")
    assert "job" in record.message


def test_leaving_the_block_of_a_lost_lock_raises(client, other):
    with pytest.raises(lograft.LockLostError, match="job"), client.lock("job", ttl=LONG_TTL) as lock:
        other.delete(lock.key)
        assert lock.wait_lost(TIMEOUT)


def test_leaving_the_block_of_a_lost_lease_raises(client, caplog):
    with pytest.raises(lograft.LeaseExpiredError), client.lease(SHORT_TTL) as lease:
        cli("lease", "revoke", lease.id)
        assert lease.wait_lost(TIMEOUT)
    eventually(lambda: str(lease.id) in caplog.text)


def test_leaving_a_block_reveals_a_loss_that_no_keep_alive_has_shown(client):
    with pytest.raises(lograft.LeaseExpiredError), client.lease(LONG_TTL) as lease:
        cli("lease", "revoke", lease.id)
    with pytest.raises(lograft.LockLostError), client.lock("job", ttl=LONG_TTL) as lock:
        client.delete(lock.key)


def test_a_loss_does_not_hide_the_exception_of_the_block(client, other):
    with pytest.raises(ZeroDivisionError), client.lock("job") as lock:
        other.delete(lock.key)
        lock.wait_lost()
        raise ZeroDivisionError


def test_losses_are_logged_after_a_log_handler_has_raised(other, caplog, capsys, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(caplog.handler, "emit", lambda record: 1 / 0)
        other.delete(other.lock("first").key)
        eventually(lambda: "ZeroDivisionError" in capsys.readouterr().err)
    other.delete(other.lock("second").key)
    eventually(lambda: "second" in caplog.text)


def test_a_fenced_write_tells_an_expired_lease_from_a_lost_lock(client):
    lease = client.lease(LONG_TTL)
    lease.revoke()
    lock = client.lock("job", ttl=LONG_TTL)
    for write in [
        lambda: client.set("k", "", lease=lease, fenced_by=lock),
        lambda: client.txn().set("k", "", lease=lease).fenced_by(lock).commit(),
    ]:
        with pytest.raises(lograft.LeaseExpiredError) as raised:
            write()
        assert raised.type is lograft.LeaseExpiredError

    cli("lease", "revoke", lock.lease)
    with pytest.raises(lograft.LockLostError):
        client.set("k", "", lease=lock.lease, fenced_by=lock)
