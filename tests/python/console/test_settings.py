"""Schemas, the messages of changes, and invisible characters."""

import json

from .test_keys import append, draft, import_file, open_key

SCHEMA = {"properties": {"limit": {"type": "integer"}, "pool": {"type": "integer"}}}


def set_schema(cluster, prefix):
    change = {"key": f"{prefix}limit", "value": "10"}
    request = {"set_schema": {"prefix": prefix, "json": json.dumps(SCHEMA)}, "changes": [change]}
    cluster.http("POST", "/v1/apply", request)


def test_the_editor_shows_a_refusal_and_keeps_the_draft(page, cluster):
    set_schema(cluster, "checked/")
    open_key(page, "checked/limit")
    append(page, "x")
    page.press("Save…")
    page.press("Save anyway")
    page.wait_for_text("dialog", "does not fit the schema")
    page.press("Keep editing")
    assert draft(page) == "10x"


def test_a_message_and_a_value_stay_text_and_hide_nothing(page, cluster):
    cluster.http("PUT", "/v1/kv/explained/limit", b"1")
    open_key(page, "explained/limit")
    append(page, "0")
    page.press("Save…")
    page.find("dialog input").send_keys("<b>für</b> \u202ethe sale")
    page.press("Save")
    page.wait_until_gone("dialog")
    page.open("history/explained/limit")
    page.wait_for_text(".revision-message", "<b>für</b> \\u{202e}the sale")

    cluster.http("PUT", "/v1/kv/explained/user", "ad\u200bmin".encode())
    open_key(page, "explained/user")
    page.wait_for_text(".reader", "ad\\u{200b}min")


def test_an_imported_null_is_no_key_under_a_schema(page, cluster):
    set_schema(cluster, "nullable/")
    page.open("keys/nullable/")
    import_file(page, cluster, b'{"nullable/limit": 20, "nullable/pool": null}')
    page.press("Import 1 key")
    page.wait_until_gone("dialog")
    assert [kv["value"] for kv in cluster.http("GET", "/v1/kv", prefix="nullable/")["kvs"]] == ["20"]
