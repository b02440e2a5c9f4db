"""Registrations."""

import gc

import pytest
from support import LONG_TTL, SHORT_TTL, TIMEOUT, eventually, frozen

import lograft


def test_a_key_exists_until_the_end_of_its_block(client, other, caplog):
    with client.register("k", "first", ttl=LONG_TTL) as registration:
        assert (other.get("k").text, registration.stale) == ("first", None)
        assert registration.update("second") == other.get("k").revision
        other.delete("k")
        eventually(lambda: "written again" in caplog.text)
        assert other.get("k").text == "second"
    assert other.get("k") is None
    with pytest.raises(lograft.InvalidArgumentError, match="closed"):
        registration.update("late")


def test_a_second_process_warns_and_takes_over(client, other, caplog):
    first = other.register("k", "first", ttl=LONG_TTL)
    second = client.register("k", "second", ttl=LONG_TTL)
    eventually(lambda: "another process" in caplog.text)
    assert isinstance(second.stale.error, lograft.RejectedError)
    with pytest.raises(TimeoutError):
        second.wait(0)
    first.close()
    assert second.wait(TIMEOUT) == other.get("k").revision


def test_an_update_during_an_outage_is_stored_afterwards(connect, other, endpoint):
    registration = connect(timeout=1).register("k", "old", ttl=SHORT_TTL)
    with frozen(endpoint):
        eventually(lambda: registration.stale)
        assert registration.update("new") is None
    registration.wait(TIMEOUT)
    assert other.get("k").text == "new"


def test_a_key_outlives_its_object_but_not_its_client(client, other):
    client.register("k", "v", ttl=LONG_TTL)
    gc.collect()
    other.delete("k")
    eventually(lambda: other.get("k"))
    client.close()
    assert other.get("k") is None


def test_a_key_outlives_a_forked_child_but_not_its_process(script, other):
    program = script("""
        registration = client.register("k", "v", ttl=LONG_TTL)
        if os.fork() == 0:
            registration.close()
            sys.exit()
        os.wait()
        print(client.get("k").version)
    """)
    assert program.finish() == "1"
    assert other.get("k") is None
