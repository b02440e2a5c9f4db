"""Keys with a TTL keep their deadlines, and the keys of granted leases stay with their holders."""

import pytest

from .test_folders import choose
from .test_keys import import_file, lease_of, open_key
from .waiting import until

TTL_MS = 600_000


@pytest.fixture
def lease(cluster):
    lease = cluster.grant("leased-keys")
    yield lease
    cluster.http("DELETE", f"/v1/leases/{lease}")
    cluster.http("DELETE", "/v1/kv", prefix="leased/")


def minutes_left(cluster, key):
    left_ms = cluster.http("GET", f"/v1/ttl/{key}").get("left_ms")
    return left_ms and round(left_ms / 60_000)


@pytest.mark.parametrize("verb", ["Copy", "Move"])
def test_copy_and_move_carry_deadlines_and_leave_granted_leases_alone(page, cluster, lease, verb):
    cluster.set_many({"leased/from/plain": "same", "leased/from/taken": "new"})
    cluster.set("leased/from/token", "new", ttl_ms=TTL_MS)
    cluster.set("leased/from/held", "new", lease=lease)
    cluster.set("leased/to/plain", "same", ttl_ms=TTL_MS)
    cluster.set("leased/to/taken", "old", lease=lease)
    page.open("keys/leased/from/")
    choose(page, verb, "leased/to/")
    page.wait_for_text("dialog .error", "(leased/to/taken) with a granted lease")

    cluster.http("DELETE", "/v1/kv", prefix="leased/to/taken")
    page.press("Review")
    page.wait_for_text("dialog", "leased/from/held: it belongs to a granted lease")
    # A registration changes all the time.
    cluster.set("leased/from/held", "new", lease=lease)
    page.press(verb)
    page.wait_for_text("#toasts", "to leased/to/")
    assert [cluster.get(f"leased/to/{name}") for name in ("taken", "token", "held")] == [b"new", b"new", None]
    assert [minutes_left(cluster, f"leased/to/{name}") for name in ("plain", "token")] == [None, 10]
    assert cluster.get("leased/from/token") == (b"new" if verb == "Copy" else None)


def test_export_and_import_fail_over_a_granted_lease(page, cluster, lease):
    cluster.set("leased/a", "old", lease=lease)
    page.open("keys/leased/")
    import_file(page, cluster, b'{"leased/a": "new", "leased/c": "new"}')
    page.wait_for_text("dialog .error", "Nothing was changed")
    page.press("Cancel")
    page.press("Export")
    page.click("dialog input[value=json]")
    page.press("Export")
    page.wait_for_text("dialog .error", "Nothing was exported")

    cluster.set("leased/b", "plain")
    page.press("Export")
    page.wait_for_text("dialog", "leaves out 1 key with a lease")
    assert page.downloaded("leased.json").read_text() == cluster.run("export", "--prefix", "leased/", "--format", "json")


def test_export_and_import_carry_deadlines(page, cluster, lease):
    cluster.set("leased/plain", "value")
    cluster.set("leased/token", "secret", ttl_ms=TTL_MS)
    page.open("keys/leased/")
    page.press("Export")
    page.click("dialog input[value=json]")
    page.press("Export")
    page.wait_for_text("dialog .error", "has a TTL")
    page.click("dialog input[value=jsonl]")
    page.press("Export")
    page.wait_for_text("#toasts", "Exported 2 keys")
    file = page.downloaded("leased.jsonl")
    assert "2 unchanged" in cluster.run("import", str(file))

    cluster.set("leased/plain", "value", ttl_ms=TTL_MS)
    cluster.set("leased/token", "secret")
    expired = b'{"key":"leased/old","expiring":{"at":"2001-01-01T00:00:00Z","value":"v"}}\n'
    import_file(page, cluster, file.read_bytes() + expired)
    page.wait_for_text("dialog", "leased/old: it has expired")
    page.press("Import 2 keys")
    page.wait_for_text("#toasts", "Imported 2 keys")
    assert [minutes_left(cluster, f"leased/{name}") for name in ("plain", "token")] == [None, 10]
    import_file(page, cluster, cluster.run("export", "leased/").encode())
    page.wait_for_text("dialog", "0 to add, 0 to change, 2 unchanged")


def test_a_duplicate_needs_a_ttl(page, cluster, lease):
    cluster.set("leased/token", "secret", lease=lease)
    open_key(page, "leased/token")
    page.press("Duplicate")
    page.press("Create key")
    page.wait_for_text(".pane .error", "would be permanent")
    page.type(".pane .field input", "leased//copy")
    page.type("#ttl", "10m")
    page.press("Create key")
    page.wait_for_text(".pane-facts", "of 10 min")


def test_undo_reverts_a_leased_key_only_by_its_name(page, cluster, lease):
    cluster.set("leased/plain", "value")
    cluster.set("leased/undo/held", "value", lease=lease)
    created = cluster.set("leased/undo/token", "value", ttl_ms=TTL_MS)
    revision = cluster.http("DELETE", "/v1/kv", prefix="leased/")["header"]["revision"]

    def undo(route):
        page.open(f"history/{route}")
        page.wait_for_text("h2", route)
        page.press(f"Undo revision {revision}")

    undo("leased/")
    page.wait_for_text("dialog", "1 key to create again, 2 keys with a lease to leave alone")
    page.press("Revert 1 key")
    page.wait_for_text("dialog .error", "Reverted 1 key, but could not restore 1 key with a TTL")
    page.press("Cancel")
    undo("leased/undo/")
    page.wait_for_text("dialog .error", "open its own history")
    page.press("Close")
    undo("leased/undo/held")
    page.press("Revert 1 key")
    page.wait_until_gone("dialog")
    assert lease_of(cluster, "leased/undo/held") == lease

    undo("leased/undo/token")
    page.wait_for_text("dialog .error", "TTL or lease has ended")
    page.press("Close")
    page.press(f"Restore revision {created}")
    page.wait_for_text("dialog .error", "would become permanent")


def test_undoing_a_deletion_fails_once_the_lease_has_ended(page, cluster):
    lease = cluster.grant("short-lived")
    cluster.set("leased/gone", "value", lease=lease)
    open_key(page, "leased/gone")
    page.press("Delete")
    page.press("Delete key")
    until("the deletion", lambda: cluster.get("leased/gone") is None)
    cluster.http("DELETE", f"/v1/leases/{lease}")
    page.click("#toasts button", "Undo")
    page.wait_for_text(".toast.error", "Nothing was changed")
