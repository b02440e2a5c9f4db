"""A forked child can use a client, leaves its parent's locks alone, and never hangs."""

import pytest
from support import TIMEOUT, eventually

FORK = """
    def fork(work):
        pid = os.fork()
        if pid == 0:
            work()
            # Unlike os._exit, this leaves the `with` blocks, and runs exit handlers and destructors.
            sys.exit()
        return pid

    def join(pid):
        assert os.waitpid(pid, 0)[1] == 0
"""


def test_children_and_grandchildren_use_an_inherited_client(script, other):
    source = """
        def child():
            client.set("child", "")
            join(fork(lambda: client.set("grandchild", "")))

        client.set("before", "")
        join(fork(child))
        client.set("parent", "")
    """
    script(FORK, source).finish()
    assert other.count() == 4


def test_a_child_uses_an_inherited_async_client(script, other):
    source = """
        import asyncio
        client = lograft.AsyncClient()

        async def write(key):
            await client.set(key, "")

        loop = asyncio.new_event_loop()
        loop.run_until_complete(write("before"))
        join(fork(lambda: asyncio.run(write("child"))))
        loop.run_until_complete(write("parent"))
        loop.close()
    """
    script(FORK, source).finish()
    assert other.count() == 3


def test_children_draw_distinct_request_and_lease_ids(script, other):
    # The cluster would take an identical write with the same id for a retry, and not apply it.
    source = """
        def work():
            for _ in range(5):
                client.set("same", "write")
            with client.lease(LONG_TTL) as lease:
                client.set(f"leases/{lease.id}", "")

        work()
        for pid in [fork(work) for _ in range(4)]:
            join(pid)
        work()
    """
    script(FORK, source).finish()
    assert other.get("same").version == 30
    assert other.count("leases/") == 6


def test_a_child_neither_uses_nor_closes_what_its_parent_holds(script):
    source = """
        def child():
            assert not lock.held and not lease.held
            for use in (
                lambda: client.set("fenced", "", fenced_by=lock),
                lambda: lock.proclaim("child"),
                lambda: next(watch),
                lambda: next(mirror),
            ):
                try:
                    use()
                except lograft.Error:
                    continue
                raise AssertionError(f"line {use.__code__.co_firstlineno} was not refused")
            assert client.try_lock("job") is None
            lock.release()
            lease.revoke()

        with (
            client,
            client.lock("job", ttl=LONG_TTL) as lock,
            client.lease(LONG_TTL) as lease,
            client.watch("k") as watch,
            client.mirror("k") as mirror,
        ):
            next(mirror)
            join(fork(child))
            revision = client.set("k", "v", lease=lease, fenced_by=lock)
            assert next(watch).revision == revision
            assert next(mirror)["k"].revision == revision
    """
    script(FORK, source).finish()


def test_a_child_does_not_renew_the_lock_of_its_dead_parent(script, other):
    source = """
        def child():
            client.get("k")
            print("forked")
            input()
            print("alive")

        lock = client.lock("job", ttl=SHORT_TTL)
        join(fork(child))
    """
    parent = script(FORK, source)
    assert parent.line() == "forked"
    parent.kill()
    with other.lock("job", timeout=TIMEOUT):
        parent.stdin.write(b"\n")
        assert parent.line() == "alive"


def test_a_child_releases_its_own_lock_at_exit(script, other):
    source = """
        locks = [client.lock("parent", ttl=LONG_TTL)]
        join(fork(lambda: locks.append(client.lock("child", ttl=LONG_TTL))))
    """
    script(FORK, source).finish()
    eventually(lambda: other.count() == 0)


def test_forking_while_threads_are_busy_never_hangs(script, other):
    source = """
        stop = threading.Event()

        def repeat(work):
            while not stop.is_set():
                work()

        def child():
            with client.lock(f"job{os.getpid()}") as lock:
                client.set("children", "", fenced_by=lock)

        jobs = [
            lambda: client.set("k", "v"),
            lambda: client.lock("busy").release(),
            lambda: client.mirror("k").close(),
            lambda: lograft.Client().get("k"),
        ]
        threads = [threading.Thread(target=repeat, args=[job], daemon=True) for job in jobs]
        for thread in threads:
            thread.start()
        for _ in range(4):
            for pid in [fork(child) for _ in range(5)]:
                join(pid)
        stop.set()
        for thread in threads:
            thread.join()
    """
    script(FORK, source).finish()
    assert other.get("children").version == 20


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_multiprocessing_passes_clients_entries_and_errors(script, method):
    source = f"""
        import multiprocessing

        client.set("k", "v")
        with multiprocessing.get_context({method!r}).Pool(1) as pool:
            assert pool.apply(client.get, ["k"]) == client.get("k")
            try:
                pool.apply(client.set, ["k", "w"], dict(if_absent=True))
            except lograft.ConditionFailedError as error:
                print(error.reason)
    """
    assert script(source).finish() == "CONDITION_FAILED"


def test_a_child_leaves_the_async_block_of_its_parent(script):
    source = """
        import asyncio

        async def main():
            async with lograft.AsyncClient() as client, client.lock("job") as lock:
                if pid := os.fork():
                    join(pid)
                    await client.set("k", "", fenced_by=lock)
            if pid == 0:
                os._exit(0)

        asyncio.run(main())
    """
    script(FORK, source).finish()
