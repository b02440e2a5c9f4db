"""Threads share a client, and neither waiting nor renewing needs the GIL."""

import ctypes
import threading

from support import SHORT_TTL, eventually, frozen, in_thread


def test_threads_count_exactly_with_update_and_with_a_lock(client):
    def work():
        for _ in range(5):
            client.update("updated", lambda old: str(old.json() + 1))
            with client.lock("job"):
                client.set_json("locked", client.get("locked").json() + 1)

    client.set("updated", "0")
    client.set("locked", "0")
    for worker in [in_thread(work) for _ in range(8)]:
        worker.result()
    assert [entry.json() for entry in client.list()] == [40, 40]


def test_update_runs_its_function_on_the_callers_thread_where_it_can_use_the_client(other):
    other.update("k", lambda old: f"{threading.get_ident()} {other.count()}")
    assert other.get("k").text == f"{threading.get_ident()} 0"


def test_the_readers_of_one_watch_get_each_change_once(client):
    def read():
        for change in watch:
            seen.append(change.revision)

    seen = []
    with client.watch("k") as watch:
        readers = [in_thread(read) for _ in range(4)]
        revisions = [client.set("k", "") for _ in range(40)]
        eventually(lambda: len(seen) >= len(revisions))
    for reader in readers:
        reader.result()
    assert sorted(seen) == revisions


def test_a_waiting_call_blocks_neither_other_threads_nor_the_event_loop(client, endpoint):
    lock = client.lock("job")
    with frozen(endpoint):
        calls = [in_thread(call, "k") for call in (client.get, client.delete, client.mirror, client.lock)]
        assert not lock.wait_lost(0.1)
        assert not any(call.done() for call in calls)
    for call in calls:
        call.result()


def test_a_lock_is_renewed_while_other_code_holds_the_gil(other):
    with other.lock("job", ttl=SHORT_TTL) as lock:
        # Unlike time.sleep, a function that is called through PyDLL keeps the GIL.
        ctypes.PyDLL(None).sleep(SHORT_TTL + 1)
        other.set("k", "v", fenced_by=lock)
