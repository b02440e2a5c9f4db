"""The console while members are down."""

from .test_keys import append, draft, names, open_key
from .waiting import until


def test_keys_are_shown_without_a_quorum(page, cluster):
    cluster.set("outage/key", "old")
    token = cluster.add_user("on-call", "--read", "outage/", "--write", "outage/")
    with cluster.auth():
        page.open("keys/outage/key", token=token)
        with cluster.hanging("n2", "n3"):
            page.wait_for_text("#stale", "possibly stale")
            page.browser.refresh()
            until("the key and its value", lambda: draft(page) == "old" and "key" in names(page), limit=5)
            page.wait_for_text("#stale", "possibly stale")
            page.type(".browser input", "key")
            page.wait_for_text(".browser-bar", "1 match")
            page.open("keys/outage/?sizes")
            page.wait_for_text("#sizes", "3 B")


def test_a_draft_is_saved_once_the_quorum_returns(page, cluster):
    cluster.set("outage/draft", "old")
    token = cluster.add_user("on-call", "--read", "outage/", "--write", "outage/")
    with cluster.auth():
        with cluster.hanging("n2", "n3"):
            page.open("history/outage/draft", token=token)
            page.find(".revision")
            open_key(page, "outage/draft")
            append(page, "er")
            page.press("Save…")
            page.press("Save")
            page.wait_for_text("dialog", "the change was not sent")
        page.find("#stale:empty")
        page.press("Save")
        until("the write", lambda: cluster.get("outage/draft") == b"older")


def test_charts_keep_the_past_of_a_member_that_is_down(page, cluster):
    has_line = lambda: page.all(".chart:last-child path.series-2[d^=M]")
    cluster.set("outage/flush", "")
    page.open("overview")
    until("the flush time of n3", has_line)
    with cluster.hanging("n3"):
        page.browser.refresh()
        page.wait_for_text("#view", "For n3, the charts")
        assert has_line()
        page.press("Keys")
        page.find(".tree")
        page.press("Overview")
        until("the same line", has_line)
