"""The History view: versions, the timeline, Restore and Undo."""

from .waiting import until


def actions(page):
    return page.texts(".change > .badge")


def test_appearance(page, cluster):
    with cluster.auth():
        tokens = {name: cluster.add_user(name, "--read", "", "--write", "") for name in ("maria", "deploy-bot")}
        settings = cluster.get("config/payments/settings.json")
        cluster.set("config/search/rate-limit", "800", token=tokens["deploy-bot"])
        cluster.set("config/catalog/cache-ttl", "30s", token=tokens["maria"])
        cluster.delete("config/catalog/cache-ttl", token=tokens["maria"])
        revision = cluster.set("config/payments/settings.json", settings.replace(b"2000", b"4500"), token=tokens["maria"])
        cluster.set("config/payments/log-level", "warning", token=tokens["deploy-bot"])
        page.open("history/config/", token=cluster.token)
        page.press(f"Diff of config/payments/settings.json at revision {revision}")
        page.wait_for_text(".diff", "4500")
        assert page.texts(".revision-user")[:2] == ["by deploy-bot", "by maria"]
        page.picture("history-window")
        page.review("history")
        page.press(f"Undo revision {revision}")
        page.find(".plan")
        page.review("history-undo")
        page.press("Cancel")
        page.open("history/config/checkout/settings.json")
        page.wait_for_text(".card", "Version 4")
        page.review("history-key")
        page.open("history/never/")
        page.wait_for_text(".card", "No changes")
        page.review("history-empty")


def test_values_are_hidden_until_asked_for(page, cluster):
    cluster.set("secrets/password", "hunter2\r\n")
    revision = cluster.set("secrets/password", "hunter2\n")
    page.open("history/secrets/password")
    until("the versions", lambda: actions(page) == ["Updated", "Created"])
    assert "hunter2" not in page.browser.page_source
    assert not any("values=true" in line for line in page.requests())
    page.press(f"Diff of secrets/password at revision {revision}")
    until("the diff", lambda: page.texts(".diff-text") == ["hunter2CRLF", "hunter2LF"])
    page.press(f"Diff of secrets/password at revision {revision}")
    until("the value to disappear", lambda: "hunter2" not in page.browser.page_source)


def test_restore_is_conditional_and_keeps_bytes_and_the_lease(page, cluster):
    key, value = b"restore/\xff", bytes(range(256))
    first = cluster.set(key, value)
    lease = cluster.grant("restorer")
    cluster.set(key, "second", lease=lease)
    page.open("history/restore/%FF")
    page.press(f"Restore revision {first}")
    page.find("dialog .diff")
    cluster.set(key, "third", lease=lease)
    page.press("Restore")
    page.wait_for_text("dialog", "has changed meanwhile")
    page.press("Cancel")
    assert cluster.get(key) == b"third"
    page.press(f"Restore revision {first}")
    page.press("Restore")
    page.wait_for_text(".card", "Version 4")
    assert cluster.get(key) == value

    cluster.http("DELETE", f"/v1/leases/{lease}")
    assert cluster.get(key) is None
    page.press(f"Restore revision {first}")
    page.press("Restore")
    until("the key", lambda: cluster.get(key) == value)


def test_the_timeline_is_live_and_undo_shows_its_plan(page, cluster):
    cluster.set_many({"line/a": "a", "line/b": "b"})
    page.open("history/line/")
    until("the changes", lambda: actions(page) == ["Created"] * 2)
    revision = cluster.http("DELETE", "/v1/kv", prefix="line/")["header"]["revision"]
    cluster.set("line/b", "later")
    until("the new changes", lambda: actions(page)[:3] == ["Created", "Deleted", "Deleted"])
    page.press(f"Undo revision {revision}")
    page.wait_for_text("dialog", "1 key to create again, 1 key to leave alone")
    page.wait_for_text(".plan", "changed later")
    assert cluster.get("line/a") is None
    page.press("Revert 1 key")
    page.wait_for_text("#toasts", "Reverted 1 key, and left 1 alone")
    assert (cluster.get("line/a"), cluster.get("line/b")) == (b"a", b"later")


def test_new_changes_wait_while_a_diff_is_open(page, cluster):
    revision = cluster.set("reading/a", "a")
    page.open("history/reading/")
    page.press(f"Diff of reading/a at revision {revision}")
    top = page.find(".diff").rect["y"]
    cluster.set("reading/b", "b")
    page.wait_for_text(".card", "Show new changes")
    assert page.find(".diff").rect["y"] == top
    page.press("Show new changes")
    until("the new change", lambda: page.texts(".change-key") == ["reading/b", "reading/a"])


def test_paging_reaches_the_end_of_history(page, cluster):
    oldest = [cluster.set("pages/key", str(at)) for at in range(60)][0]
    cluster.set_many({f"pages/many/{at:03}": "" for at in range(600)})
    cluster.http("DELETE", "/v1/kv", prefix="pages/many/")
    page.open("history/pages/")
    while page.find(".revision") and len(page.texts(".change")) < 600:
        shown = len(page.texts(".change"))
        page.click(".revision-changes > button")
        until("more keys", lambda: len(page.texts(".change")) > shown)
    assert page.texts(".change-key") == [f"pages/many/{at:03}" for at in reversed(range(600))]
    while not page.all(".timeline-end"):
        shown = len(page.all(".revision"))
        page.press("Show older changes")
        until("older changes", lambda: len(page.all(".revision")) > shown)
    assert page.texts(".revision-when small") == [f"Revision {at:,}" for at in reversed(range(oldest, oldest + 67))]
    page.wait_for_text(".timeline-end", "creation of the cluster")


def test_the_end_of_compacted_history_is_named(page, cluster):
    # A real compaction would discard the history that other tests show.
    after = {"value": "new", "size_bytes": 3, "version": 2}
    change = {"revision": 9, "time_ms": 1, "key": "k", "before": {"value_compacted": True}, "after": after}
    response = {"header": {"revision": 9}, "changes": [change], "compacted_through": 8}
    page.open("locks")
    with page.answering(r"/v1/history\?(?!.*from_revision)", response):
        page.open("history/k")
        page.wait_for_text(".timeline-end", "Changes up to revision 8 are no longer kept")
        page.press("Diff of k at revision 9")
        page.wait_for_text(".change-diff", "History no longer has the earlier value")


def test_the_filter_selects_a_prefix_or_a_key(page, cluster):
    page.open("history")
    page.type(".history-filter input", "flags/gift\n")
    until("the changes", lambda: page.texts(".change-key") == ["flags/gift-cards"] * 2)
    page.press("Exact key")
    page.wait_for_text(".card", "No changes")
    page.browser.back()
    page.click(".change-key")
    page.wait_for_text("h2", "Versions of flags/gift-cards")


def test_a_deletion_names_its_cause_if_it_is_known(page, cluster):
    lease = cluster.grant("cause")
    cluster.set("cause/revoked", "", lease=lease)
    cluster.http("DELETE", f"/v1/leases/{lease}")
    cluster.set("cause/deleted", "", ttl_ms=600_000)
    cluster.delete("cause/deleted")
    cluster.set("cause/expired", "", ttl_ms=1)
    page.open("history/cause/")
    until("the causes", lambda: actions(page)[::2] == ["Expired", "Deleted", "Revoked"])

    change = {"revision": 9, "time_ms": 1, "key": "k", "before": {"size_bytes": 0, "lease": "7"}}
    with page.answering(r"/v1/history\?(?!.*from_revision)", {"header": {"revision": 9}, "changes": [change]}):
        page.open("history/k")
        until("no guess", lambda: actions(page) == ["Deleted"])


def test_a_reader_gets_a_prefix_and_no_undo(page, cluster):
    with cluster.auth():
        page.open("history", token=cluster.add_user("auditor", "--read", "flags/"))
        page.open("history")
        page.wait_for_text("h2", "Changes in flags/")
        page.find(".revision")
        assert not page.all(".revision-action button")
        page.open("history/config/")
        page.wait_for_text("#view", "Permission denied")


def test_lock_keys_can_be_hidden(page, cluster):
    cluster.set("hidden/key", "value")
    cluster.http("DELETE", f"/v1/leases/{cluster.join_lock('hidden/lock', 'worker')}")
    page.open("history/hidden/")
    until("all changes", lambda: len(page.all(".change")) == 3)
    page.click(".check")
    until("no lock", lambda: page.texts(".change-key") == ["hidden/key"])


def test_the_deletion_of_a_schema_is_listed_and_undone(page, cluster):
    cluster.http("PUT", "/v1/schemas?prefix=guarded/", b'{"properties": {"limit": {"type": "integer"}}}')
    deleted = cluster.http("POST", "/v1/apply", {"delete_schema": "guarded/", "message": "in my way"})
    revision = deleted["header"]["revision"]
    page.open("history/guarded/")
    until("the changes", lambda: actions(page) == ["Deleted", "Created"])
    assert page.texts(".revision-message") == ["in my way"]
    page.press(f"Diff of the schema of guarded/ at revision {revision}")
    page.wait_for_text(".diff", "integer")
    page.press(f"Undo revision {revision}")
    page.wait_for_text(".plan", "the schema of guarded/")
    page.press("Revert 1 schema")
    until("the undo", lambda: actions(page) == ["Created", "Deleted", "Created"])
