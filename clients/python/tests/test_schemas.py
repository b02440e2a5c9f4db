"""Schemas, overrides and messages."""

import asyncio
import datetime
import enum
import ipaddress
import uuid
from typing import Annotated, Literal

import pydantic
import pytest
from support import TIMEOUT

import lograft


class Level(enum.IntEnum):
    LOW = 1


class Database(pydantic.BaseModel):
    port: int


class First(pydantic.BaseModel):
    version: Literal[1]


class Second(pydantic.BaseModel):
    version: Literal[2]


Versioned = Annotated[First | Second, pydantic.Field(discriminator="version")]


@pytest.mark.parametrize(
    ("kind", "valid", "invalid"),
    [
        (int, {"": "10"}, {"": "1.5"}),
        (pydantic.StrictInt, {"": "10"}, {"": "ten"}),
        (pydantic.StrictBool, {"": "true"}, {"": "yes"}),
        (str, {"": "[1]"}, {"/a": "b"}),
        (str, {"": "10"}, {"": b"\xff"}),
        (Literal[1, 2], {"": "2"}, {"": "3"}),
        (Literal["1", "a"], {"": "1"}, {"": "2"}),
        (Literal[True] | None, {"": "true"}, {"": ""}),
        (Level, {"": "1"}, {"": "2"}),
        (list[int], {"": "[1, 2]"}, {"": '["a"]'}),
        (list[Literal[7]], {"/0": "7", "/1": "7"}, {"/1": "7"}),
        (tuple[int, str], {"/0": "1", "/1": "2"}, {"/0": "1"}),
        (Database | None, {"/port": "1"}, {"/host": "h"}),
        (Database | None, {"/port": "1"}, {"": "x", "/port": "1"}),
        (Versioned, {"/version": "2"}, {"/version": "3"}),
        (dict[str, int], {"": "{}"}, {"": "[]"}),
        (dict[str, int], {"": '{"a": 1}'}, {"": '{"a": "one"}'}),
        (datetime.datetime, {"": "2027-01-05T10:00:00Z"}, {"": "tomorrow"}),
        (datetime.timedelta, {"": "PT5M"}, {"": "5 minutes"}),
        (uuid.UUID, {"": str(uuid.UUID(int=1))}, {"": "1"}),
        (ipaddress.IPv4Address, {"": "10.0.0.1"}, {"": "10.0.0"}),
        (pydantic.AnyUrl, {"": "https://example.com/"}, {"": "example"}),
    ],
)
def test_a_mirror_parses_what_the_schema_of_its_model_accepts(client, kind, valid, invalid):
    def write(values):
        txn = client.txn()
        for name, value in values.items():
            txn.set(f"app/field{name}", value)
        txn.commit()

    model = pydantic.create_model("Settings", field=(kind, ...))
    client.set_schema("app/", model.model_json_schema())
    with pytest.raises(lograft.InvalidArgumentError, match="app/field") as refused:
        write(invalid)
    assert refused.value.reason == "SCHEMA_VIOLATION"
    write(valid)
    assert isinstance(client.mirror("app/", parse=model.model_validate).value, model)


def test_a_file_belongs_to_the_overrides_of_its_mirror(client, tmp_path):
    client.txn().set("app/port", "1").set("canary/port", "2").commit()
    parse = Database.model_validate
    with client.mirror("app/", overrides=["canary/"], file=tmp_path / "app", parse=parse) as canary:
        assert canary.value.port == 2
    client.set("app/port", "wrong")
    with pytest.raises(lograft.InvalidArgumentError):
        client.mirror("app/", file=tmp_path / "app", parse=parse)
    with pytest.raises(TypeError):
        client.mirror("app/", overrides="canary/")


def test_every_write_can_have_a_message(client):
    client.set("k", "1", message="set")
    client.set_json("k", 2, message="json")
    client.update("k", lambda _: "3", message="update")
    client.delete("k", message="delete")
    client.txn(message="txn").set("k", "4").commit()
    client.delete_prefix("k", message="prefix")
    client.set("k", "5")
    messages = [change.message for change in client.history("k", limit=7)]
    assert messages == [None, "prefix", "txn", "delete", "update", "json", "set"]


def test_the_async_client_has_the_same(endpoint):
    async def use():
        async with lograft.AsyncClient(endpoint, timeout=TIMEOUT) as client:
            await client.set_schema("app/", "{}", overrides="canary/")
            await client.set_schema("app/", {})
            assert await client.schemas() == [lograft.Schema("app/", {}, "canary/")]
            async with client.mirror("app/", overrides=["canary/a/"]) as mirror:
                await mirror.wait_for(await client.set("canary/a/port", "2", message="try it"))
                assert mirror.current.nested() == {"port": "2"}
            await client.delete_schema("app/")
            assert await client.schemas() == []

    asyncio.run(use())
