"""The Keys view: the tree, the editor, and the actions of keys and folders."""

import contextlib
import json
import subprocess
import threading
from urllib.parse import quote

from selenium.webdriver import ActionChains
from selenium.webdriver.common.keys import Keys

from .browser import HOSTILE, PHONE
from .waiting import until

BINARY = bytes(range(256))
MIXED = "\ufeffone\r\ntwo\nthree\rfour\r\nno break".encode()


def draft(page):
    return page.script("return document.querySelector('.editor:not([hidden]) textarea')?.value")


def open_key(page, key, query="key"):
    page.open(f"keys/{quote(key)}?{query}")
    page.find(".editor:not([hidden])")


def append(page, text):
    page.find("textarea").send_keys(Keys.CONTROL, Keys.END, Keys.NULL, text)


def save(page):
    page.press("Save…")
    page.press("Save")
    page.wait_until_gone("dialog")


def names(page):
    return page.texts(".tree-name")


def current_row(page):
    source = "return document.getElementById(arguments[0].getAttribute('aria-activedescendant'))?.innerText"
    return (page.script(source, page.find(".tree")) or "").strip().split("\n")[0]


def scroll_tree_to(page, name):
    """Scrolls down, page by page, until the row is loaded and on screen."""

    def step():
        page.settle()
        return name in names(page) or page.script("document.querySelector('.tree').scrollTop += 600")

    until(f"the row {name}", step)


def lease_of(cluster, key):
    return cluster.http("GET", "/v1/kv", prefix=key, limit=1)["kvs"][0].get("lease")


def choose_file(page, cluster, selector, content):
    path = cluster.directory / "upload"
    path.write_bytes(content)
    page.find(selector).send_keys(str(path))


def import_file(page, cluster, content):
    page.press("Import")
    choose_file(page, cluster, "dialog input", content)
    page.press("Review")


@contextlib.contextmanager
def writing(cluster, key_of):
    """Writes the key `key_of(n)` ten times a second. Each value is a byte longer than the last."""
    stop = threading.Event()

    def write():
        count = 0
        while not stop.wait(0.1):
            count += 1
            cluster.set(key_of(count), "x" * count)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield
    finally:
        stop.set()
        writer.join()


def test_appearance(page, cluster):
    page.open("keys/services/checkout/checkout-0")
    page.wait_for_text(".tree", "lease")
    page.open("keys/config/checkout/settings.json")
    page.wait_for_text(".editor", "Valid JSON")
    page.find(".pane time")
    page.wait_for_text(".tree [aria-selected=true]", "settings.json")
    page.review("keys")
    page.type("textarea", draft(page).replace("3000", "4500").replace('"tls": true', '"tls": true,\n    "lazy": false'))
    page.press("Save…")
    page.review("keys-save")
    page.press("Keep editing")
    page.press("Discard")
    page.press("Discard changes")
    page.open("keys/certs/ca.der")
    page.wait_for_text(".hex", "000000")
    page.review("keys-binary")
    page.open("keys/config/?changes")
    page.find(".revision")
    page.review("keys-folder")
    page.open("keys/config/?new")
    page.find(".pane .field")
    page.review("keys-new")
    page.open("keys")
    page.find(".revision")
    page.review("keys-tree")
    page.type(".browser input", "CHECK")
    page.wait_for_text(".browser-bar", "7 matches")
    page.review("keys-search")


def test_a_hanging_node_keeps_the_draft(page, cluster):
    open_key(page, "config/search/log-level")
    append(page, "rmation")
    with cluster.hanging("n1"):
        page.find("body.stale")
        page.picture("keys-degraded")
    page.wait_until_gone("body.stale")
    assert draft(page) == "information"
    page.press("Discard")
    page.press("Discard changes")


def test_a_late_response_stays_out_of_another_editor(page, cluster):
    cluster.set_many({"late/a": "value of a", "late/b": "value of b"})
    page.open("keys/late/b")
    until("b", lambda: draft(page) == "value of b")
    with page.holding(r"/v1/kv\?prefix=late%2Fa&"):
        page.click(".tree-name", "a")
        page.wait_until_held()
        assert draft(page) is None, "b's value is shown under a"
        page.click(".tree-name", "b")
        until("b", lambda: draft(page) == "value of b")
    assert (page.text(".path"), draft(page)) == ("late/b", "value of b")
    append(page, "!")
    save(page)
    assert (cluster.get("late/a"), cluster.get("late/b")) == (b"value of a", b"value of b!")


def test_ten_writes_a_second_keep_paging_scroll_position_and_focus(page, cluster):
    cluster.set_many({f"busy/{at:04}": "" for at in range(700)})
    # Every other write adds a key above the rows on screen.
    with writing(cluster, lambda count: "busy/0450" if count % 2 else f"busy/0001-{count}"):
        page.open("keys/busy/0000")
        page.wait_for_text(".tree [aria-selected=true]", "0000")
        scroll_tree_to(page, "0450")
        page.click(".tree-name", "0450")
        page.wait_for_text(".path", "busy/0450")
        row = page.find(".tree [aria-selected=true]")
        top = row.rect["y"]
        for _ in range(3):
            before = row.text
            # This raises an exception if the row was replaced rather than updated.
            until("a new size", lambda: row.text != before)
        assert row.rect["y"] == top
        assert page.browser.switch_to.active_element == page.find(".tree")
        page.find(".tree").send_keys(Keys.DOWN)
        assert current_row(page) == "0451"

    cluster.set("busy/0450-new", "")
    cluster.delete("busy/0449")
    until("the changed rows", lambda: "0450-new" in names(page) and "0449" not in names(page))
    assert current_row(page) == "0451"
    cluster.http("DELETE", "/v1/kv", prefix="busy/")


def test_a_huge_folder_needs_few_rows_and_requests(page, cluster):
    path = cluster.directory / "huge.jsonl"
    path.write_text("".join(f'{{"key":"huge/{at:06}","value":""}}\n' for at in range(100_000)))
    subprocess.run(cluster.command("import", path), check=True, capture_output=True, timeout=600)
    loads = lambda: [line for line in page.requests() if "/v1/tree" in line and line.endswith(("=200", "=400"))]

    page.open("keys/huge/073000")
    page.wait_for_text(".tree [aria-selected=true]", "073000")
    assert "072999" in names(page) and len(loads()) <= 4, loads()
    scroll_tree_to(page, "073900")
    assert len(page.all(".tree-row")) < 60 and len(loads()) <= 9, loads()

    # A poll reads the totals and the rows on screen, and nothing else.
    page.script("intercept.requests.length = 0")
    cluster.set("huge/073890-new", "")
    page.script("document.querySelector('.tree').scrollTop -= 1")
    until("two polls", lambda: sum("/v1/tree?prefix=&" in line for line in page.requests()) >= 2)
    limits = [int(line.rpartition("limit=")[2]) for line in page.requests() if "/v1/tree" in line]
    assert sum(limit > 100 for limit in limits) <= 1, page.requests()

    page.find(".tree").send_keys(Keys.LEFT, Keys.DOWN)
    assert current_row(page) == "Show earlier keys"
    page.find(".tree").send_keys(Keys.ENTER)
    until("earlier keys", lambda: any("reverse" in line for line in page.requests()))

    page.type(".browser input", "099999")
    until("the last key", lambda: names(page) == ["huge/099999"])

    # This is more than one transaction can delete.
    page.open("keys/huge/")
    page.wait_for_text(".pane-facts", "100,001")
    page.press("Delete")
    page.press("Delete 100,001 keys")
    page.wait_for_text("#toasts", "Deleted 100,001 keys", limit=120)
    assert not cluster.http("GET", "/v1/kv", prefix="huge/", limit=1).get("kvs")


def test_duplicate_keeps_every_byte(page, cluster):
    values = {"binary": BINARY, "crlf": b"one\r\ntwo\r\n", "mixed": MIXED, "largest": BINARY * 6144}
    for name, value in values.items():
        cluster.set(f"copies/{name}", value)
        open_key(page, f"copies/{name}")
        page.press("Duplicate")
        page.type(".pane .field input", f"copies/{name} 2")
        page.press("Create key")
        page.wait_for_text(".path", f"copies/{name} 2")
        assert cluster.get(f"copies/{name} 2") == value, name
    page.press("Duplicate")
    page.type(".pane .field input", "copies/crlf")
    page.press("Create key")
    page.wait_for_text(".pane", "A key with this name exists")
    assert cluster.get("copies/crlf") == values["crlf"]
    cluster.http("DELETE", "/v1/kv", prefix="copies/")


def test_editing_keeps_line_endings_and_the_lease(page, cluster):
    lease = cluster.grant("editor")
    cluster.set("endings/crlf", "one\r\ntwo\r\n", lease=lease)
    open_key(page, "endings/crlf")
    append(page, "three\n")
    save(page)
    assert (cluster.get("endings/crlf"), lease_of(cluster, "endings/crlf")) == (b"one\r\ntwo\r\nthree\r\n", lease)

    cluster.set("endings/mixed", MIXED)
    open_key(page, "endings/mixed")
    page.wait_for_text(".editor-status", "UTF-8 with BOM · CRLF and LF and CR")
    page.type("textarea", "zero\none\n2\nthree\nfour\nno break")
    save(page)
    assert cluster.get("endings/mixed") == "\ufeffzero\r\none\r\n2\nthree\rfour\r\nno break".encode()
    cluster.http("DELETE", f"/v1/leases/{lease}")


def test_unusual_keys_can_be_edited_and_deleted(page, cluster):
    keys = [b"odd/../b", b".", b"..", b"odd//b", b"odd/", b"/", b"odd/\xff\xfe", b"odd/\xc3/x", b"odd/%2F?#+ \\", HOSTILE.encode()]
    cluster.set_many({key: "old" for key in [*keys, b"b", b"odd/b"]})
    page.open("keys/odd/b")
    expected = ["(same name as the folder)", "%2F?#+ \\\\", "../", "/", "b", "\\xC3/", "\\xFF\\xFE"]
    until("the rows", lambda: page.texts(".tree [aria-level='2'] .tree-name") == expected)
    page.click(".tree-name", "\\xFF\\xFE")
    page.wait_for_text(".path", "odd/\\xFF\\xFE")
    for key in keys:
        open_key(page, key)
        page.find(f".tree [aria-selected=true][id='key:{quote(key, safe='')}']")
        append(page, "er")
        save(page)
        assert cluster.get(key) == b"older", key
        page.press("Delete")
        page.press("Delete key")
        page.wait_for_text(".pane", "This key does not exist")
        assert cluster.get(key) is None, key
        page.script("document.getElementById('toasts').replaceChildren()")
    assert (cluster.get("b"), cluster.get("odd/b")) == (b"old", b"old")
    cluster.delete("b")


def test_a_new_key_is_formatted_without_changing_its_json(page, cluster):
    page.open("keys/json/")
    page.press("New key")
    page.type(".pane .field input", "json/\\xff")
    page.type("textarea", '{"b":12345678901234567890,"1":[1.0,{}],"b":"\\u00e9"')
    page.wait_for_text(".editor", 'Invalid JSON in line 1: expected "," or "}"')
    append(page, "}")
    page.press("Format")
    page.find("textarea").send_keys(Keys.CONTROL, "s")
    page.wait_for_text(".path", "json/\\xFF")
    assert cluster.get(b"json/\xff") == b'{\n  "b": 12345678901234567890,\n  "1": [\n    1.0,\n    {}\n  ],\n  "b": "\\u00e9"\n}'
    page.wait_for_text(".token-number", "12345678901234567890")


def test_upload_and_download_keep_every_byte(page, cluster):
    cluster.set("files/blob", "text")
    open_key(page, "files/blob")
    choose_file(page, cluster, ".editor input[type=file]", BINARY)
    page.wait_for_text(".hex", "00 01 02 03")
    save(page)
    assert cluster.get("files/blob") == BINARY
    page.press("Download")
    assert page.downloaded("files-blob*").read_bytes() == BINARY


def test_replacing_valid_json_with_invalid_json_asks(page, cluster):
    for old, new in (('{\n"a": 1}', '{"a": 1'), ("10", "ten")):
        cluster.set("valid/limit", old)
        open_key(page, "valid/limit")
        until("the value", lambda: draft(page) == old)
        page.type("textarea", new)
        page.press("Save…")
        page.wait_for_text("dialog", "replaces valid JSON with invalid JSON")
        page.browser.switch_to.active_element.send_keys(Keys.ENTER)
        page.wait_until_gone("dialog")
        assert (draft(page), cluster.get("valid/limit")) == (new, old.encode())
        page.press("Save…")
        page.press("Save anyway")
        page.wait_until_gone("dialog")
        assert cluster.get("valid/limit") == new.encode()

    page.type("textarea", "eleven")
    page.press("Save…")
    page.find("dialog .diff")
    assert "JSON" not in page.text("dialog")
    cluster.set("valid/limit", "11")
    page.press("Save")
    page.wait_for_text("dialog", "replaces valid JSON with invalid JSON")


def test_a_conflict_shows_both_versions_and_keeps_the_draft(page, cluster):
    cluster.set("conflict/key", "base")
    open_key(page, "conflict/key")
    page.type("textarea", "mine")
    page.press("Save…")
    page.find("dialog .diff")
    cluster.set("conflict/key", "theirs")
    page.press("Save")
    until("both versions", lambda: page.texts(".versions .diff-text") == ["theirs", "mine"])
    page.review("keys-conflict")
    page.press("Keep editing")
    assert (draft(page), cluster.get("conflict/key")) == ("mine", b"theirs")

    # The first Save shows a change that came before it. Overwriting is conditional too.
    page.press("Save…")
    page.wait_for_text(".versions", "theirs")
    cluster.set("conflict/key", "third")
    page.press("Overwrite with my draft")
    page.wait_for_text(".versions", "third")
    page.press("Overwrite with my draft")
    page.wait_until_gone("dialog")
    assert cluster.get("conflict/key") == b"mine"


def test_the_diff_shows_a_change_at_the_end_of_a_long_line(page, cluster):
    cluster.set("long/line", "x" * 10_000)
    open_key(page, "long/line")
    append(page, "end")
    page.find("textarea").send_keys(Keys.CONTROL, "s")
    until("the change", lambda: page.texts("ins mark") == ["end"])
    page.press("Keep editing")
    ActionChains(page.browser).send_keys("!").perform()
    assert draft(page).endswith("end!"), "typing must continue where it stopped"
    cluster.delete("long/line")


def test_leaving_unsaved_work_asks(page, cluster):
    cluster.set_many({"unsaved/a": "a", "unsaved/b": "b"})
    open_key(page, "unsaved/a")
    append(page, "1")
    for selector, label in ((".tree-name", "b"), ("#nav a", "History")):
        page.click(selector, label)
        page.press("Keep editing")
        until("the same key", lambda: page.route().startswith("keys/unsaved/a"))
        assert draft(page) == "a1"
    page.click(".tree-name", "b")
    page.press("Discard changes")
    until("the other key", lambda: draft(page) == "b")
    assert cluster.get("unsaved/a") == b"a"


def test_back_asks_and_closes_the_dialogs_of_the_draft(page, cluster):
    cluster.set_many({"back/a": "a", "back/b": "b"})
    open_key(page, "back/a")
    page.click(".tree-name", "b")
    until("b", lambda: draft(page) == "b")
    append(page, "1")
    page.browser.back()
    page.press("Keep editing")
    page.press("Save…")
    page.browser.back()
    page.press("Discard changes")
    until("a", lambda: draft(page) == "a")
    assert not page.all("dialog") and cluster.get("back/b") == b"b"
    cluster.http("DELETE", "/v1/kv", prefix="back/")


def test_a_draft_survives_an_expired_token(page, cluster):
    token = cluster.add_user("drafter", "--read", "flags/", "--write", "flags/")
    with cluster.auth():
        page.open("keys/flags/dark-mode", token=token)
        page.press("Edit")
        page.type("textarea", "draft")
        cluster.http("POST", "/v1/auth", {"remove_user": "drafter"})
        page.wait_for_text("#sign-in", "no longer valid")
        page.type("#token", cluster.add_user("drafter", "--read", "flags/", "--write", "flags/") + Keys.ENTER)
        page.wait_for_text("#nav", "Keys")
        assert draft(page) == "draft"


def test_a_bulk_insert_leaves_no_gap_in_the_tree(page, cluster):
    cluster.set_many({"bulk/a": "", "bulk/z": ""})
    open_key(page, "bulk/a")
    until("the last key", lambda: "z" in names(page))
    cluster.set_many({f"bulk/m{at:03}": "" for at in range(500)})
    until("the new keys", lambda: "m000" in names(page))
    page.open("keys/bulk/m400")
    page.wait_for_text(".tree [aria-selected=true]", "m400")
    cluster.http("DELETE", "/v1/kv", prefix="bulk/")


def test_deletions_are_conditional_and_can_be_undone(page, cluster):
    cluster.set_many({"doomed/a": "a", "doomed/b/c": "c", "doomed-not": "spared"})
    for route, label, key in (("doomed/a", "Delete key", "doomed/a"), ("doomed/", "Delete 2 keys", "doomed/b/c")):
        page.open(f"keys/{route}")
        page.press("Delete")
        page.find("dialog")
        cluster.set(key, f"new {route}")
        page.press(label)
        page.wait_for_text("dialog", "has changed meanwhile")
        page.press("Cancel")
        until("the new value", lambda: draft(page) in (None, f"new {route}"))
        page.press("Delete")
        page.press(label)
        page.wait_for_text("#toasts", "Deleted")
        assert (cluster.get(key), cluster.get("doomed-not")) == (None, b"spared")
        page.click("#toasts button", "Undo")
        if route.endswith("/"):
            page.press("Revert 2 keys")
        until("the restored key", lambda: cluster.get(key) == f"new {route}".encode())
        page.script("document.getElementById('toasts').replaceChildren()")


def test_a_deletion_that_cannot_be_undone_says_so_and_offers_no_undo(page, cluster):
    cluster.set_many({"lost/a": "a", "lost/b": "b"})
    for route, label in (("lost/a", "Delete key"), ("lost/", "Delete 1 key")):
        page.open(f"keys/{route}")
        # A low limit would evict the history that the other tests share.
        with page.intercepting(pattern="/v1/history/status", status=200, body={"irreversible": True}):
            page.press("Delete")
            page.wait_for_text("dialog", "This cannot be undone")
        page.press(label)
        page.wait_for_text("#toasts", "Deleted")
        assert "Undo" not in page.text("#toasts")
        page.script("document.getElementById('toasts').replaceChildren()")


def test_exports_equal_those_of_the_command_line(page, cluster):
    cluster.set_many({f"out/text/{at:04}": f'é "{at}"\r\n' for at in range(1100)} | {b"out/\xff": BINARY})
    page.open("keys/out/")
    page.press("Export")
    page.click("dialog input[value=json]")
    page.press("Export")
    page.wait_for_text("dialog", "choose JSON Lines")
    page.click("dialog input[value=jsonl]")
    page.press("Export")
    assert page.downloaded("out.jsonl").read_text() == cluster.run("export", "--prefix", "out/")
    page.open("keys/out/text/")
    page.wait_for_text(".pane-facts", "1,100")
    page.press("Export")
    page.click("dialog input[value=json]")
    page.press("Export")
    assert page.downloaded("out-text.json").read_text() == cluster.run("export", "--prefix", "out/text/", "--format", "json")
    cluster.http("DELETE", "/v1/kv", prefix="out/")


def test_import_shows_its_plan_and_writes_nothing_if_a_key_has_changed(page, cluster):
    cluster.set_many({f"in/many/{at}": "" for at in range(300)} | {b"in/\xff": BINARY, "in/mixed": MIXED})
    exported = cluster.run("export", "--prefix", "in/")
    cluster.http("DELETE", "/v1/kv", prefix="in/")
    page.open("keys/in/")
    import_file(page, cluster, exported.encode())
    page.press("Import 302 keys")
    page.wait_for_text("#toasts", "Imported 302 keys")
    assert cluster.run("export", "--prefix", "in/") == exported

    import_file(page, cluster, b'{"key":"in/a","value":"1"}\n{"key":"in/b"}\n')
    page.wait_for_text("dialog", 'line 2: a line of jsonl needs either "value" or "value64"')
    page.press("Cancel")

    document = {"in/a": {"n": 12345678901234567890}, "in/raced": "mine", "in/many/1": "", "elsewhere": "x"}
    import_file(page, cluster, json.dumps(document, indent=2).encode())
    page.wait_for_text("dialog", "2 to add, 0 to change, 1 unchanged")
    page.review("keys-import")
    cluster.set("in/raced", "theirs")
    page.press("Import 2 keys")
    page.wait_for_text("dialog", "has changed since the dry run")
    assert [cluster.get(key) for key in ("in/a", "in/raced", "elsewhere")] == [None, b"theirs", None]
    cluster.http("DELETE", "/v1/kv", prefix="in/")


def test_a_yaml_file_is_imported_with_its_types_and_exported_with_them(page, cluster):
    cluster.set("typed/kept", "1")
    page.open("keys/typed/")
    import_file(page, cluster, b"a: 1\n---\ndb: {port: '80', tls: no}\n")
    page.wait_for_text("dialog .error", "several documents")
    page.type("dialog input[placeholder]", "1, 2")
    page.press("Review")
    page.wait_for_text("dialog .warning", "YAML 1.1")
    page.press("Import 3 keys")
    page.wait_for_text("#toasts", "Imported 3 keys")
    page.press("Export")
    page.press("Export")
    exported = page.downloaded("typed.jsonl").read_text()
    assert '"type":"text"' in exported and exported == cluster.run("export", "typed/")
    cluster.http("DELETE", "/v1/kv", prefix="typed/")


def test_the_tree_works_by_keyboard(page, cluster):
    cluster.set_many({"!keyboard/a/deep": "found", "!keyboard/b": ""})
    page.open("keys")
    page.wait_for_text(".tree", "!keyboard/")
    tree = page.find(".tree")
    for row in ("a/", "deep"):
        tree.send_keys(Keys.RIGHT)
        until(row, lambda: row in names(page))
        tree.send_keys(Keys.RIGHT)
        assert current_row(page) == row
    tree.send_keys(Keys.ENTER)
    until("the value", lambda: draft(page) == "found")
    assert page.find(".tree [aria-selected=true]").accessible_name == "deep, 5 B"
    tree.send_keys(Keys.LEFT, Keys.LEFT, Keys.DOWN)
    assert current_row(page) == "b" and "deep" not in names(page)
    tree.send_keys("a/dee")
    until("the match", lambda: names(page) == ["!keyboard/a/deep"])
    cluster.http("DELETE", "/v1/kv", prefix="!keyboard/")


def test_a_phone_shows_one_pane_at_a_time(page, cluster):
    page.emulate(PHONE)
    page.open("keys")
    page.click(".tree-name", "flags/")
    page.click(".tree-name", "dark-mode")
    page.wait_for_text(".editor", "Valid JSON")
    assert not page.find(".tree").is_displayed()
    page.press("Back to the keys")
    page.click(".tree-name", "new-search")
    page.wait_for_text(".path", "flags/new-search")


def test_users_see_only_their_prefixes_and_controls(page, cluster):
    with cluster.auth():
        token = cluster.add_user("shopper", "--read", "flags/", "--write", "flags/", "--read", "config/check")
        page.open("keys", token=token)
        until("the prefixes", lambda: page.texts(".tree [aria-level='1'] .tree-name") == ["config/check*", "flags/"])
        open_key(page, "config/checkout/log-level")
        page.wait_for_text(".tree [aria-selected=true]", "log-level")
        assert page.find("textarea").get_property("readOnly")
        assert not {"Save…", "Delete", "Upload"} & set(page.texts(".pane .button"))
        page.review("keys-read-only")
        page.open("keys/config/checkout/?changes")
        page.find(".revision")
        assert not {"New key", "Import", "Delete", "Undo"} & set(page.texts(".pane .button"))
        page.type(".browser input", "checkout")
        page.wait_for_text(".browser-bar", "4 matches")
        page.open("keys/certs/ca.der")
        page.wait_for_text(".pane", "Permission denied")
        page.open("keys/flags/")
        page.click(".pane a", "New key")
        page.type(".pane .field input", "certs/mine")
        page.press("Create key")
        page.wait_for_text(".pane", "You may only write keys that start with flags/")


def test_errors_are_shown_and_pass(page, cluster):
    page.open("history")
    with page.answering("/v1/(tree|kv)", {"message": "no leader was available in time"}, 503):
        page.open("keys/flags/dark-mode")
        page.wait_for_text(".browser", "No leader was available")
        page.wait_for_text(".pane", "No leader was available")
        page.review("keys-error")
    page.wait_for_text(".editor", "Valid JSON")
    page.wait_for_text(".tree", "flags/")


def test_diffs_are_correct_and_bounded(page, cluster):
    page.open("keys")
    source = """return import("./diff.js").then(({ diffLines }) => {
        let state = 1;
        const random = (bound) => (state = (state * 48271) % 2147483647) % bound;
        const lines = (count) => Array.from({ length: count }, () => "abc"[random(3)]);
        const pairs = Array.from({ length: 2000 }, () => [lines(random(12)), lines(random(12))]);
        return [...pairs, [lines(200000), lines(200000)]].filter(([before, after]) => {
            let [patched, kept] = ["", 0];
            for (const { a, b, removed, added } of diffLines(before, after)) {
                patched += before.slice(kept, a).join("") + after.slice(b, b + added).join("");
                kept = a + removed;
            }
            return patched + before.slice(kept).join("") !== after.join("");
        }).length;
    })"""
    assert page.script(source) == 0
