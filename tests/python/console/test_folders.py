"""Sizes of folders, and comparing, copying and moving them."""

from .waiting import until


def choose(page, action, folder, button="Review"):
    page.press(action)
    page.type("dialog input", folder)
    page.press(button)


def test_sorted_by_size(page, cluster):
    cluster.set_many({"sizes/a/k": "x", "sizes/b/deep/k": "x" * 9000, "sizes/c/k": "x" * 900})
    page.open("keys/sizes/")
    page.press("By size")
    until("the order", lambda: page.texts("#sizes a") == ["b/", "c/", "a/", "b/deep/k", "c/k", "a/k"])
    page.review("folder-sizes")
    page.click("#sizes a", "b/")
    until("the subfolder", lambda: page.texts("#sizes a") == ["deep/", "deep/k"])


def test_compare_copy_move_and_undo(page, cluster):
    cluster.set_many({"staging/a": b"\xff", "staging/b": "2", "prod/b": "1", "prod/c": "3"})
    values = lambda folder: [cluster.get(folder + name) for name in "abc"]
    page.open("keys/staging/")
    choose(page, "Compare", "prod", "Compare")
    page.wait_for_text("dialog", "only in prod/")
    page.review("folder-compare")
    page.press("Close")

    choose(page, "Move", "prod/")
    page.wait_for_text("dialog .key-list", "staging/b")
    page.review("folder-move")
    cluster.set("staging/b", "4")
    page.press("Move")
    page.wait_for_text("dialog", "has changed since the dry run")
    page.press("Cancel")
    choose(page, "Move", "prod/")
    page.press("Move")
    until("the move", lambda: values("staging/") + values("prod/") == [None, None, None, b"\xff", b"4", b"3"])
    page.click(".toast button", "Undo")
    until("the undo", lambda: values("prod/") == [None, b"1", b"3"])

    page.press("Copy")
    page.type("dialog input", "prod/")
    page.click("dialog .check")
    page.press("Review")
    page.press("Copy")
    until("the copy", lambda: values("prod/") == values("staging/") == [b"\xff", b"4", None])


def test_a_copy_gives_a_permanent_key_a_ttl_only_on_request(page, cluster):
    cluster.http("POST", "/v1/txn", {"success": [{"set": {"key": "trial/k", "value": "20", "ttl_ms": 3_600_000}}]})
    page.open("keys/trial/")
    for folder, box, expires in (
        ("lasting/", "Write the keys without their TTLs", False),
        ("ending/", "Let a key with a TTL replace a permanent one, which then expires", True),
    ):
        cluster.set(f"{folder}k", "10")
        choose(page, "Copy", folder)
        page.wait_for_text("dialog", "would begin to expire")
        page.click("dialog .check", box)
        page.press("Review")
        page.press("Copy")
        page.wait_for_text(".toast", f"Copied to {folder}")
        (copied,) = cluster.http("GET", f"/v1/kv?prefix={folder}")["kvs"]
        assert (copied["value"], "lease" in copied) == ("20", expires)
