"""Mirrors with a parser, TTLs by name, the causes of deletions, and semaphores."""

import asyncio
import gc
import math
import threading

import pydantic
import pytest
from support import LONG_TTL, TIMEOUT, eventually

import lograft


class Settings(pydantic.BaseModel):
    limit: int
    password: str = ""


@pytest.mark.parametrize(
    ("parse", "key", "problem"),
    [
        (Settings.model_validate, "app/limit", "limit: int_parsing"),
        (Settings.model_validate, "app/limit/stray", "also a key"),
        (lambda keys: Settings(limit=int(keys["limit"])), "app/limit", "ValueError in <lambda>"),
    ],
)
def test_a_mirror_keeps_its_last_valid_value_even_across_a_restart(
    client, caplog, tmp_path, parse, key, problem
):
    client.txn().set("app/limit", "10").set("app/password", "493817").commit()
    running = client.mirror("app/", parse=parse, file=tmp_path / "app")
    value = running.value
    assert (value.limit, running.error) == (10, None) and running.value is value

    revision = client.set(key, "hunter2")
    with pytest.raises(lograft.InvalidArgumentError, match=f"revision {revision} is invalid: .*{problem}"):
        running.wait_for(revision, TIMEOUT)
    with pytest.raises(lograft.InvalidArgumentError, match=problem):
        client.mirror("app/", parse=parse)
    restarted = client.mirror("app/", parse=parse, file=tmp_path / "app")
    for mirror in running, restarted:
        assert mirror.value == value and key in str(mirror.error)
    eventually(lambda: problem in caplog.text)
    assert "hunter2" not in caplog.text

    client.delete(key)
    revision = client.set("app/limit", "20")
    for mirror in running, restarted:
        mirror.wait_for(revision, TIMEOUT)
        assert (mirror.value.limit, mirror.error) == (20, None)


def test_the_thread_of_a_parser_ends_with_its_mirror(client):
    def has_ended():
        gc.collect()
        return all(thread.name != "lograft-parse" for thread in threading.enumerate())

    client.mirror("app/", parse=dict).close()
    client.mirror("app/", parse=dict)
    with pytest.raises(lograft.InvalidArgumentError):
        client.mirror("app/", parse=Settings.model_validate)
    eventually(has_ended)


def test_a_key_has_a_ttl_by_its_name(client):
    client.update("counter", lambda old: "1", ttl=LONG_TTL)
    client.update("counter", lambda old: "2", ttl=100 * LONG_TTL)
    assert client.renew("counter") and 0 < client.ttl("counter") <= LONG_TTL
    assert (client.ttl("missing"), client.renew("missing")) == (None, False)

    client.set("setting", "")
    assert client.ttl("setting") == math.inf
    with client.lock("job") as lock:
        for key in "setting", lock.key:
            with pytest.raises(lograft.RejectedError) as refused:
                client.renew(key)
            assert refused.value.reason == "NO_KEY_TTL"


def test_a_deletion_has_its_cause(client):
    changes = client.watch("k")
    client.set("k", "")
    client.delete("k")
    client.register("k", "").close()
    client.set("k", "", ttl=0.001)
    causes = [None, "deleted", None, "revoked", None, "expired"]
    assert [changes.next(TIMEOUT).cause for _ in causes] == causes
    assert [change.cause for change in client.history("k")][: len(causes)] == causes[::-1]


def test_a_semaphore_has_as_many_holders_as_slots(client):
    with client.lock("job", slots=2), client.lock("job", slots=2):
        assert client.try_lock("job", slots=2) is None
    with pytest.raises(lograft.InvalidArgumentError):
        client.lock("job", slots=0)


def test_the_async_client_has_the_same(endpoint):
    async def use():
        async with lograft.AsyncClient(endpoint, timeout=TIMEOUT) as client:
            await client.update("app/limit", lambda old: "10", ttl=LONG_TTL)
            assert await client.renew("app/limit") and await client.ttl("app/limit") <= LONG_TTL
            async with client.mirror("app/", parse=Settings.model_validate) as settings:
                with pytest.raises(lograft.InvalidArgumentError):
                    await settings.wait_for(await client.set("app/limit", "ten"))
                assert settings.value.limit == 10
            async with client.lock("job", slots=2), client.lock("job", slots=2):
                assert await client.try_lock("job", slots=2) is None

    asyncio.run(use())


def test_any_json_array_is_a_list_and_no_part_of_it_is_logged(client):
    class Tokens(pydantic.BaseModel):
        tokens: list[dict[str, int]]
        password: str

    client.txn().set("app/tokens", '[ {"a": 1} ]\n').set("app/password", "[secret").commit()
    mirror = client.mirror("app/", parse=Tokens.model_validate)
    assert mirror.value == Tokens(tokens=[{"a": 1}], password="[secret")
    with pytest.raises(lograft.InvalidArgumentError, match="invalid: tokens: int_parsing"):
        mirror.wait_for(client.set("app/tokens", '[{"hunter2": "x"}]'), TIMEOUT)


def test_a_mirror_replaces_no_other_file(client, tmp_path):
    path = tmp_path / "settings.json"
    path.write_text("{}")
    for options in [{}, {"parse": dict}]:
        with pytest.raises(lograft.InvalidArgumentError, match="no mirror has written"):
            client.mirror("app/", file=path, **options)
    assert path.read_text() == "{}"
