"""The table of settings, and the masks of secrets."""

import json
import subprocess

from selenium.webdriver.common.keys import Keys

from .browser import HOSTILE
from .waiting import until

SECRET = {"type": "string", "writeOnly": True, "default": "**********", "description": "The database's password."}
SCHEMA = {
    "properties": {
        "limit": {"type": "integer", "maximum": 100, "description": "Requests per second for each customer."},
        "level": {"enum": ["debug", "info", "warn"], "description": "The least severe messages that are logged."},
        "express": {"type": "boolean", "description": "Offers the checkout in one step."},
        "keep_days": {"type": ["integer", "null"], "default": 30, "description": "How long carts are kept."},
        "origins": {"type": "array", "items": {"type": "string"}, "description": "The sites that may call the API."},
        "db": {"properties": {"host": {"type": "string"}, "password": SECRET, "pool_size": {"type": "integer"}}},
        "tls": {"type": ["object", "null"], "properties": {"ca_file": {"type": "string"}}},
    }
}
SETTINGS = """{limit: 10, level: info, express: false, origins: [shop.example.com], tls: null,
    db: {host: checkout-db.internal, password: old-horse, pool_size: 20}}"""


def store(cluster, prefix, overrides=""):
    request = {"files": [{"name": "a.yaml", "text": SETTINGS}], "prefix": prefix, "schema": json.dumps(SCHEMA)}
    cluster.http("POST", "/v1/import", request | {"overrides": overrides})


def open_table(page, prefix, **options):
    page.open(f"keys/{prefix}", **options)
    page.find(".settings tbody th")


def field(name):
    return f".settings [aria-label='{name}']"


def row(name):
    return f".settings tr[data-key='{name}']"


def save(page, label, message=""):
    page.find("dialog .preview")
    assert page.text("dialog .primary") == label
    page.find("dialog input").send_keys(message + Keys.ENTER)
    page.wait_until_gone("dialog")


def shows(page, text):
    """Whether the page has a text anywhere, even in a hidden element or a control."""
    source = """return [document.body.outerHTML, ...[...document.querySelectorAll("input, textarea")].map((e) => e.value)]"""
    return any(text in part for part in page.script(source))


def test_a_person_edits_is_refused_tries_a_canary_promotes_it_and_undoes_that(page, cluster):
    store(cluster, "shop/", overrides="shop-canary/")
    open_table(page, "shop/")
    assert page.find(field("keep_days")).get_attribute("placeholder") == "Default: 30"
    assert page.texts(f"{field('level')} option") == ["debug", "info", "warn"]
    page.find(field("level")).send_keys("w")
    page.type(field("db/pool_size"), "40")
    page.type(field("limit"), "1000")
    page.press("Review 3 changes…")
    page.wait_for_text(f"{row('limit')} .error", "100")
    until("the focus", lambda: page.browser.switch_to.active_element == page.find(field("limit")))
    page.review("table-refused")

    page.press("Revert limit")
    page.press("Review 2 changes…")
    page.find("dialog .preview")
    page.review("table-preview")
    save(page, "Save 2 changes", "for the sale")
    changes = cluster.http("GET", "/v1/history", prefix="shop/", values="true", limit=3)["changes"]
    saved = {(each["key"], each["after"]["value"]) for each in changes if each.get("message") == "for the sale"}
    assert saved == {("shop/level", "warn"), ("shop/db/pool_size", "40")}
    assert changes[0]["revision"] == changes[1]["revision"]

    page.press("Override… limit")
    page.type("dialog input", "api-1")
    page.type("#override-value", "200")
    page.press("Review")
    page.wait_for_text("dialog .notice", "does not fit")
    page.type("#override-value", "20")
    page.press("Review")
    save(page, "Save 1 change")
    page.wait_for_text(f"{row('limit')} .overrides", "min left")
    assert page.find(field("limit")).get_property("value") == "10"
    page.review("table-canary")

    page.press("Promote the override of limit for api-1")
    save(page, "Save 2 changes")
    page.wait_until_gone(".overrides li")
    promoted = cluster.http("GET", "/v1/kv/shop/limit")["kv"]
    assert (promoted["value"], promoted.get("lease"), cluster.get("shop-canary/api-1/limit")) == ("20", None, None)
    page.click(".toast:last-child button", "Undo")
    until("the old value", lambda: page.find(field("limit")).get_property("value") == "10")


def test_nulls_and_missing_settings_are_written_as_the_service_reads_them(page, cluster):
    store(cluster, "typed-table/")
    open_table(page, "typed-table/")
    page.press("Null keep_days")
    page.type(field("tls/ca_file"), "8080")
    page.find(field("express")).send_keys("t")
    page.press("Remove origins")
    page.press("Review 4 changes…")
    save(page, "Save 5 changes")
    document = json.loads(cluster.run("export", "--prefix", "typed-table/", "--format", "nested-json"))
    del document["db"]
    assert document == {"limit": 10, "level": "info", "express": True, "keep_days": None, "tls": {"ca_file": "8080"}}


def test_a_slip_is_named_and_pasted_lines_and_an_empty_text_are_kept(page, cluster):
    request = {"files": [{"name": "a.yaml", "text": "{ca: none, origins: [a], note: null}"}], "prefix": "plain/"}
    cluster.http("POST", "/v1/import", request)
    open_table(page, "plain/")
    page.type(field("note"), "x" + Keys.BACKSPACE)
    page.type(field("ca"), "")
    page.browser.execute_cdp_cmd("Input.insertText", {"text": "BEGIN\nEND\n"})
    page.find(field("note")).send_keys("a", Keys.SHIFT, Keys.ENTER, Keys.NULL, "b")
    assert page.find(field("note")).get_property("value") == "a\nb"
    page.find(field("note")).send_keys(Keys.BACKSPACE * 3)
    page.type(field("origins"), '["a"],' + Keys.ENTER)
    page.wait_for_text("dialog .notice", "the new one is not")
    save(page, "Save 3 changes")
    document = json.loads(cluster.run("export", "--prefix", "plain/", "--format", "nested-json"))
    assert document == {"ca": "BEGIN\nEND\n", "note": "", "origins": '["a"],'}


def test_a_subfolder_has_its_own_overrides_and_follows_other_clients(page, cluster):
    store(cluster, "nested/", overrides="nested-canary/")
    cluster.set_many({"nested-canary/a/db/host": "other", "nested-canary/a/limit": "1"})
    open_table(page, "nested/db/")
    page.wait_for_text(f"{row('host')} .overrides", "other")
    assert page.texts(".setting-name code") == ["host", "password", "pool_size"]
    changes = [{"key": "nested/db/pool_size", "delete": True}, {"key": "nested/db/extra", "value": "1"}]
    cluster.http("POST", "/v1/apply", {"changes": changes})
    page.find(f"{row('pool_size')}.unset")

    page.type(field("pool_size"), "5" + Keys.ENTER)
    page.find("dialog .preview")
    cluster.set("nested/db/pool_size", "6")
    page.press("Save 1 change")
    page.wait_for_text(".conflict", "6")


def test_a_conflict_loses_neither_change(page, cluster):
    store(cluster, "shared/")
    open_table(page, "shared/")
    for name in ("limit", "db/pool_size", "db/host"):
        page.type(field(name), "11")
    page.press("Review 3 changes…")
    page.find("dialog .preview")
    cluster.set_many({"shared/limit": "12", "shared/db/pool_size": "13", "shared/level": "debug"})
    page.press("Save 3 changes")
    page.wait_for_text(f"{row('limit')} .conflict", "12")
    assert (page.find(field("limit")).get_property("value"), cluster.get("shared/db/host")) == (
        "11",
        b"checkout-db.internal",
    )
    page.review("table-conflict")

    page.type(field("limit"), "14")
    page.press("Take theirs for db/pool_size")
    page.press("Review 2 changes…")
    page.wait_for_text(".settings .notice", "keep your value")
    page.press("Keep mine for limit")
    page.press("Review 2 changes…")
    save(page, "Save 2 changes")
    values = [cluster.get(f"shared/{name}") for name in ("limit", "db/pool_size", "db/host", "level")]
    assert values == [b"14", b"13", b"11", b"debug"]


def test_a_secret_is_on_no_page_until_it_is_revealed(page, cluster):
    store(cluster, "vault/", overrides="vault-canary/")
    cluster.set("vault-canary/a/db/password", "canary-horse")
    cluster.set("unmarked/db/password", "other-horse")
    open_table(page, "vault/")
    page.press("Replace db/password")
    assert not page.all(".settings-bar .primary")
    page.type(field("db/password"), "old-horse-2")
    assert page.find(field("db/password")).get_property("value") == "old-horse-2"
    page.type(field("db/password"), "new-pony")
    assert page.find(field("db/password")).value_of_css_property("-webkit-text-security") == "disc"
    page.browser.execute_cdp_cmd("Input.insertText", {"text": "\n"})
    page.find(field("db/password")).send_keys(Keys.ENTER)
    page.wait_for_text("dialog .notice", "ends with a line break")
    page.press("Cancel")
    page.type(field("db/password"), "new-pony")
    page.press("Review 1 change…")
    page.find("dialog .masked")
    assert not shows(page, "horse")
    assert "pony" not in page.text("dialog")
    save(page, "Save 1 change")
    assert cluster.get("vault/db/password") == b"new-pony"
    page.find(f"{row('db/password')} .setting-value .mask")
    assert not shows(page, "pony")
    page.press("Override… db/password")
    page.find("#override-value")
    assert not shows(page, "pony")
    page.press("Cancel")
    page.press("Reveal db/password")
    page.wait_for_text(".overrides", "canary-horse")

    def compare():
        page.press("Compare")
        page.type("dialog input", "vault/")
        page.press("Compare")

    for route, show in (
        ("keys/vault/db/password", lambda: None),
        ("keys/vault/db/password?duplicate", lambda: None),
        ("history/vault/db/password", lambda: page.click(".change button")),
        ("history/vault/db/password?key", lambda: page.click(".revision:last-child .revision-action button")),
        ("keys/unmarked/?changes", compare),
    ):
        page.open(route)
        show()
        page.find(".masked")
        assert not shows(page, "pony"), route
        assert not shows(page, "horse"), route
        page.press("Reveal")
        until(route, lambda: shows(page, "pony"))


def test_ten_thousand_keys_without_a_schema_are_paged_and_stay_text(page, cluster):
    cluster.set_many({f"many/{at:05}": str(at) for at in range(9997)})
    cluster.set_many({f"many/{HOSTILE}": HOSTILE, "many/binary": b"\xff", "many/windows": "a\r\nb"})
    cluster.set("many/00001", "leased", ttl="1h")
    open_table(page, "many/")
    page.wait_for_text(".settings-bar", "100 of 10,000")
    assert not page.all(field("00001"))
    page.type(field("00002"), "two")
    page.press("Next")
    page.find(field("00100"))
    page.type(".settings input[type=search]", "I")
    page.wait_for_text(".settings-bar", "3 settings")
    assert len(page.all(".settings tbody textarea")) == 1
    assert HOSTILE in page.text(".settings tbody")
    assert "taken over" not in page.browser.title

    page.open("history")
    page.press("Keep editing")
    page.find(".settings-bar .primary").send_keys(Keys.ENTER)
    save(page, "Save 1 change")
    assert cluster.get("many/00002") == b"two"


def test_a_folder_that_is_too_large_for_the_table_opens_on_its_changes(page, cluster):
    for folder in range(3):
        cluster.set_many({f"huge/{folder}/{at}": "" for at in range(9000)})
    page.open("keys/huge/")
    until("the tab Changes", lambda: "changes" in page.browser.current_url)
    assert not page.all(".settings")


def test_a_reader_gets_no_controls_and_a_stopped_rollout_shows_its_instances(page, cluster):
    store(cluster, "rolled/", overrides="rolled-canary/")
    flags = ["exec", "--prefix=rolled/", "--rollout=rolled", "--instance=api-1", "--min-healthy=1s"]
    command = [*cluster.command(*flags), "--", "sh", "-c", '[ "$LIMIT" != 0 ] && exec sleep 600']
    with subprocess.Popen(command) as instance:
        try:
            status = cluster.command("rollout", "status", "rolled", "--wait")
            until("the instance", lambda: subprocess.run(status, capture_output=True, check=False).returncode == 0)
            turn = cluster.join_lock("rollouts/rolled/turn", "holder")
            cluster.set("rolled/limit", "0")
            with cluster.auth():
                token = cluster.add_user("reader", "--read", "rolled/", "--read", "rollouts/rolled/")
                open_table(page, "rolled/", token=token)
                page.wait_for_text(".rollout", "api-1")
                page.wait_for_text(".rollout h3", "running")
                assert not page.all(".settings tbody :is(input, select, textarea)")
                assert page.texts(".settings tbody .button") == ["Reveal"]
            cluster.http("DELETE", f"/v1/leases/{turn}")
            page.wait_for_text(".rollout", "has failed on api-1")
            page.review("table-rollout")
            cluster.set("rolled/limit", "10")
            page.wait_until_gone(".rollout")
        finally:
            instance.terminate()
