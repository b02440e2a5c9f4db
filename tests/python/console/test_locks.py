"""The view Locks and leases."""

import contextlib
import subprocess

from .waiting import until


@contextlib.contextmanager
def leases(cluster, count):
    ids = [cluster.grant(f"worker-{at:04}") for at in range(count)]
    yield ids
    for lease in ids:
        cluster.http("DELETE", f"/v1/leases/{lease}")


def test_holder_and_waiters_in_order(page, cluster):
    holder, *waiters = [cluster.join_lock("order/lock", client) for client in ("carol", "alice", "bob")]
    page.open("locks")
    page.type("[aria-label='Search locks']", "order/")
    queue = lambda: page.texts("#locks tbody a")
    until("the queue", lambda: queue() == ["carol", "alice", "bob"])
    assert page.texts("#locks .queue li") == ["alice", "bob"]
    page.press("Revoke the holder of order/lock")
    page.wait_for_text("dialog", f"order/lock/{int(holder):x}")
    page.press("Revoke lease")
    until("the next holder", lambda: queue() == ["alice", "bob"])
    for lease in waiters:
        cluster.http("DELETE", f"/v1/leases/{lease}")
    page.wait_for_text("#locks", "No lock matches")


def test_a_semaphore_shows_all_holders(page, cluster):
    ids = [cluster.join_lock("slots/backups", f"job-{at}", "lograft-slots=2") for at in range(4)]
    queue = lambda: (page.texts("#locks [data-label=Holder] a"), page.texts("#locks .queue li"))
    page.open("locks")
    page.type("[aria-label='Search locks']", "slots/")
    until("two holders", lambda: queue() == (["job-0", "job-1"], ["job-2", "job-3"]))
    assert page.text("#locks [data-label=Value]") == "2 slots"
    assert not page.all("#locks tbody button")
    page.review("locks-semaphore")
    page.click("#locks a", "job-1")
    page.press("Revoke lease")
    until("the next holder", lambda: queue() == (["job-0", "job-2"], ["job-3"]))
    for lease in (ids[0], *ids[2:]):
        cluster.http("DELETE", f"/v1/leases/{lease}")


def test_election_shows_the_process_and_the_value_of_its_leader(page, cluster):
    cell = lambda column: page.text(f"#locks [data-label={column}]")
    with subprocess.Popen(cluster.command("elect", "vote/jobs", "worker-1"), stdout=subprocess.DEVNULL) as elect:
        try:
            page.open("locks")
            page.type("[aria-label='Search locks']", "worker-1")
            until("the leader's value", lambda: cell("Value") == "worker-1")
            assert f"pid {elect.pid}" in cell("Holder")
            lease = cluster.join_lock("vote/jobs", "next", b"worker-1\xff" + b"x" * 500)
        finally:
            elect.terminate()
    until("the next leader's value", lambda: cell("Value").startswith("worker-1\ufffdx"))
    assert cell("Value").endswith("x…") and len(cell("Value")) < 50
    cluster.http("DELETE", f"/v1/leases/{lease}")


def test_more_than_50_leases(page, cluster):
    with leases(cluster, 70) as ids:
        page.open("locks")
        page.type("[aria-label='Search leases']", "worker-")
        seen = []
        for first in (1, 21, 41, 61):
            page.wait_for_text("#leases", f"{first}–{min(first + 19, 70)} of 70 leases")
            seen += page.texts("#leases .id")
            if first < 61:
                page.press("Next leases")
        assert sorted(seen) == sorted(ids)
        assert not page.find("[aria-label='Next leases']").is_enabled()

        page.press("Previous leases")
        ids.append(cluster.grant("worker-late"))
        page.wait_for_text("#leases", "41–60 of 71 leases")
        assert page.script("return document.activeElement.ariaLabel") == "Previous leases"
        page.type("[aria-label='Search leases']", ids[69])
        until("one lease", lambda: page.texts("#leases tbody a") == ["worker-0069"])


def test_endless_list_says_that_it_is_partial(page, cluster):
    page.open("locks")
    with page.answering(r"/v1/leases", {"leases": [{"id": "7", "ttl_ms": 5000}], "more": True}):
        page.wait_for_text("#leases", "There are more leases")
        assert "GET ../v1/leases?start_after=7" in page.requests()
        page.press("Load more")
        page.wait_for_text("#leases .count", "10+")


def test_revoke_lists_the_keys_first(page, cluster):
    lease = cluster.grant("doomed")
    for key in (b"revoke/a", b"revoke/\xff"):
        cluster.set(key, "value", lease=lease)
    page.open("locks")
    page.type("[aria-label='Search leases']", "doomed")
    page.press("Revoke doomed")
    page.wait_for_text("dialog", "deletes 2 keys")
    assert page.texts("dialog li") == ["revoke/a", r"revoke/\xFF"]
    page.review("locks-revoke")
    page.press("Close")
    until("the plain URL", lambda: page.route() == "locks")
    assert cluster.get("revoke/a")
    page.press("Revoke doomed")
    page.wait_for_text("dialog", "deletes 2 keys")
    cluster.set("revoke/late", "value", lease=lease)
    page.press("Revoke lease")
    page.wait_for_text("dialog", "revoke/late")
    assert cluster.get("revoke/a")
    page.press("Revoke lease")
    page.wait_for_text("#toasts", "deleted 3 keys")
    assert cluster.get("revoke/a") is None
    page.wait_for_text("#leases", "No lease matches")


def test_look(page, cluster):
    page.open("locks")
    page.wait_for_text("#locks", "deploy-c204")
    page.wait_for_text("#leases [data-label='Time left']", "min")
    page.picture("locks")
    page.review("locks")
    with cluster.hanging("n2", "n3"):
        page.wait_for_text("#health", "Unhealthy")
        page.browser.refresh()
        page.find("#leases .failed")
        page.review("locks-degraded")
    page.wait_for_text("#leases", "catalog-0")
