"""A mirror gets the document that was imported."""

import json
import random

import pydantic
import pytest
from support import cli

SCALARS = [None, True, False, 0, -7, 2**70, 0.5, 1e-7, 3.0, "", "8080", "true", "null", "[1]", "{}", "1.10"]


def load(text, *flags, prefix="app/"):
    return cli("import", "-", "--prefix", prefix, "--format", "yaml", "--prune", "--yes", *flags, input=text)


def generate(rng, depth):
    if depth == 0 or rng.random() < 0.4:
        return rng.choice(SCALARS)
    if rng.random() < 0.3:
        return [generate(rng, depth - 1) for _ in range(rng.randrange(3))]
    names = rng.sample(["a", "b", "0", "1", "x.y/z", "/api/", ""], rng.randrange(4))
    return {name: generate(rng, depth - 1) for name in names}


def spelled(document):
    """In Python, `True == 1 == 1.0`."""
    return json.dumps(document, sort_keys=True)


@pytest.mark.parametrize("flags", [[], ["--indexed-lists"]])
def test_random_documents_come_out_as_they_went_in(client, flags):
    rng = random.Random(1)
    with client.mirror("app/", parse=spelled) as mirror:
        for _ in range(10):
            document = {name: generate(rng, 3) for name in "abc"}
            load(json.dumps(document), *flags)
            assert spelled(mirror.wait_for(client.set("tick", "")).document()) == spelled(document)
            assert mirror.value == spelled(document)


def test_a_model_gets_each_type_or_the_text_that_it_asks_for(client):
    class Settings(pydantic.BaseModel):
        export: bool | str
        workers: int | str
        keep_days: int | None = 30
        version: str
        mask: int
        limit: float

    load("{export: False, workers: 4, keep_days: null, version: 1.10, mask: 0xFF, limit: .inf}")
    expected = Settings(export=False, workers=4, keep_days=None, version="1.10", mask=255, limit=float("inf"))
    assert client.mirror("app/", parse=Settings.model_validate).value == expected


def test_untyped_text_is_read_by_the_schema(client):
    class Settings(pydantic.BaseModel):
        export: bool | str

    client.set("app/export", "false")
    with client.mirror("app/", parse=Settings.model_validate) as mirror:
        assert mirror.value.export == "false"
        client.set_schema("app/", Settings.model_json_schema())
        mirror.wait_for(client.set("tick", ""))
        assert mirror.value.export is False


def test_a_program_that_expects_text_keeps_getting_it(client):
    load("{version: 1.10, debug: True, proxy: null, a/b: 1}")
    text = {"version": "1.10", "debug": "True", "proxy": "", "a": {"b": "1"}}
    with client.mirror("app/", parse=lambda settings: settings["version"].split(".")) as mirror:
        assert (mirror.value, mirror.current.nested()) == (["1", "10"], text)

        client.set_schema("app/", {})
        del text["proxy"]
        assert mirror.wait_for(client.set("tick", "")).nested() == text

        client.set_schema("app/", {"properties": {"proxy": {"type": ["string", "null"]}}})
        assert mirror.wait_for(client.set("tick", "")).nested() == {**text, "proxy": None}


def test_a_number_that_python_refuses_does_not_stop_the_parser(client):
    load("{limit: 1}")
    with client.mirror("app/", parse=dict) as mirror:
        mirror.wait_for(client.set("app/limit", "9" * 5000))
        mirror.wait_for(client.set("app/limit", "2"))
        assert mirror.value == {"limit": 2}
