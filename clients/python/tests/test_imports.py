"""Imports, copies and moves."""

import asyncio

import pytest

import lograft

SCHEMA = {"properties": {"port": {"type": "integer"}}}


def test_files_texts_and_mappings_are_merged(client, tmp_path):
    base = tmp_path / "base.yaml"
    base.write_text("db: {host: a, port: 1}\ndebug: no\n")
    sources = base, ("prod.toml", "[db]\nhost = 'b'"), {"db": {"port": 2}}
    plan = client.import_files("app/", *sources, dry_run=True)
    assert (plan.added, plan.revisions) == (["app/db/host", "app/db/port", "app/debug"], [])
    assert "YAML 1.1" in plan.warnings[0]

    done = client.import_files("app/", *sources, if_plan=plan.plan_hash, message="why")
    assert [client.get(key).text for key in done.added] == ["b", "2", "no"]
    assert client.history("app/debug")[0].message == "why"
    assert not client.import_files("app/", *sources).has_changes
    with pytest.raises(lograft.ConditionFailedError):
        client.import_files("app/", *sources, if_plan=plan.plan_hash)


def test_mistakes_change_nothing(client):
    client.import_files("app/", {"a": 1, "b": 1, "port": 1}, schema=SCHEMA)
    for source, options in [
        ("missing.yaml", {}),
        ({"port": "1"}, {}),
        ({"port": 1}, {"prune": True}),
        ({"port": 2}, {"format": "xml"}),
    ]:
        with pytest.raises(lograft.InvalidArgumentError):
            client.import_files("app/", source, **options)
    for options in [{"dryrun": True}, {"exclude": "a"}]:
        with pytest.raises(TypeError):
            client.import_files("app/", {"port": 2}, **options)
    assert client.import_files("app/", {"port": 1}, prune=True, exclude=["a"], yes=True).removed == ["app/b"]


def test_a_copy_and_a_move_take_the_schema_along(client, endpoint):
    async def run():
        async with lograft.AsyncClient(endpoint) as other:
            await other.import_files("a/", {"port": 1}, schema=SCHEMA)
            assert (await other.copy("a/", "b/", prefix=True)).schemas == ["b/"]
            assert (await other.move("a/", "c/", prefix=True)).removed == ["a/port"]

    asyncio.run(run())
    assert [schema.prefix for schema in client.schemas()] == ["b/", "c/"]
    assert client.copy("b/port", "d").added == ["d"]
    assert client.move("d", "e").removed == ["d"]
