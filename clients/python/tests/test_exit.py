"""Ctrl-C interrupts every wait, and the interpreter exits cleanly whatever is still open."""

import signal
import time

import pytest
from support import LONG_TTL, TIMEOUT, eventually, frozen

OPEN = """
    lock = client.lock("job", ttl=LONG_TTL)
    lease = client.lease(LONG_TTL)
    client.set("leased", "", lease=lease)
    watch = client.watch("k")
    mirror = client.mirror("k")
    next(mirror)
"""

# Evaluates each line of stdin, and sends itself SIGINT meanwhile.
INTERRUPT = """
    print("ready")
    for line in sys.stdin:
        wait = eval("lambda: " + line)
        try:
            threading.Timer(0.05, os.kill, [os.getpid(), signal.SIGINT]).start()
            print("returned", wait())
        except KeyboardInterrupt:
            print("interrupted")
"""


def assert_interrupted(program, *waits):
    for wait in waits:
        program.send(wait)
        assert program.line() == "interrupted", wait


def test_ctrl_c_interrupts_a_wait_for_an_event(script, other):
    program = script(OPEN, INTERRUPT, "print(next(watch).revision, next(mirror).revision, lock.held)")
    assert program.line() == "ready"
    assert_interrupted(
        program,
        "next(watch)",
        "watch.next(timeout=LONG_TTL)",
        "next(mirror)",
        "lock.wait_lost()",
        "lease.wait_lost()",
        "client.lock('job', ttl=LONG_TTL)",
        "client.campaign('job', 'me', ttl=LONG_TTL)",
    )

    eventually(lambda: other.count("job") == 1)
    revision = other.set("k", "v")
    assert program.finish() == f"{revision} {revision} True"


def test_ctrl_c_interrupts_a_request_to_a_frozen_node(script, endpoint):
    program = script("client = lograft.Client(timeout=LONG_TTL)", OPEN, INTERRUPT)
    assert program.line() == "ready"
    # The writes have no effect, because the node may still apply them during the next test.
    with frozen(endpoint):
        assert_interrupted(
            program,
            "client.get('k')",
            "client.list()",
            "client.count()",
            "client.history('k')",
            "client.set('k', 'v', if_revision=1)",
            "client.delete('absent')",
            "client.delete_prefix('absent')",
            "client.update('k', str)",
            "client.txn().get('k').commit()",
            "client.watch('k')",
            "client.mirror('k')",
            "client.lease(SHORT_TTL)",
            "client.try_lock('job')",
            "client.leader('job')",
            "lock.proclaim('v')",
            "lock.release()",
            "lease.revoke()",
        )
    program.finish()


def test_ctrl_c_under_asyncio_releases_holders_and_waiters(script, other):
    program = script("""
        import asyncio

        async def main():
            client = lograft.AsyncClient()
            async with client.lock("job", ttl=LONG_TTL):
                await client.lock("job", ttl=LONG_TTL)

        try:
            asyncio.run(main())
        except KeyboardInterrupt:
            print("interrupted")
    """)
    eventually(lambda: other.count("job") == 2)
    program.send_signal(signal.SIGINT)
    assert program.finish() == "interrupted"
    eventually(lambda: other.count("job") == 0)


@pytest.mark.parametrize(("ending", "code"), [("pass", 0), ("sys.exit(3)", 3)])
def test_exit_releases_locks_and_leases(script, other, ending, code):
    script(OPEN, ending).finish(code)
    eventually(lambda: other.count() == 0)


def test_exit_releases_a_lock_whose_event_loop_is_closed(script, other):
    script("""
        import asyncio

        async def main():
            client = lograft.AsyncClient()
            return await client.lock("job", ttl=LONG_TTL), await client.watch("k")

        kept = asyncio.run(main())
    """).finish()
    eventually(lambda: other.count() == 0)


def test_exit_is_clean_while_daemon_threads_wait_and_work(script, other):
    source = """
        def read():
            while True:
                client.get("k")

        def queue():
            client.lock("taken", ttl=LONG_TTL)

        for work in (watch.next, mirror.next, lock.wait_lost, queue, read, read):
            threading.Thread(target=work, daemon=True).start()
        sys.stdin.read()
    """
    with other.lock("taken", ttl=LONG_TTL):
        program = script(OPEN, source)
        eventually(lambda: other.count("taken") == 2)
        program.finish()
    eventually(lambda: other.count("job") == 0)


def test_exit_does_not_wait_for_a_frozen_node_once_per_lock(script, endpoint):
    source = """
        locks = [client.lock(f"job{n}", ttl=LONG_TTL) for n in range(TIMEOUT)]
        print("ready")
        sys.stdin.read()
    """
    program = script(OPEN, source)
    assert program.line() == "ready"
    with frozen(endpoint):
        started = time.monotonic()
        program.finish()
        assert time.monotonic() - started < TIMEOUT / 3


def test_a_lock_that_is_released_at_exit_is_no_longer_held(script):
    source = """
        import atexit

        atexit._run_exitfuncs()
        print(lock.held, lease.held)
    """
    assert script(OPEN, source).finish() == "False False"


# Calls `clean_up` after the exit handlers, when Python can neither import modules nor start threads.
DESTRUCTOR = """
    class Service:
        def __del__(self):
            assert sys.is_finalizing()
            clean_up()

    # The fork handler of the prelude would keep a global alive.
    sys.modules["service"] = Service()
"""


def test_a_destructor_uses_a_lock_at_exit(script, other):
    source = """
        def clean_up():
            with client.lock("job", ttl=LONG_TTL) as lock:
                client.set("report", "done", fenced_by=lock)
    """
    script(source, DESTRUCTOR).finish()
    assert [entry.key for entry in other.list()] == ["report"]


def test_a_destructor_gets_ordinary_exceptions_at_exit(script):
    source = """
        def clean_up():
            for revision in (1, -1):
                try:
                    client.delete("absent", if_revision=revision)
                except lograft.Error as error:
                    print(error.reason)
    """
    assert script(source, DESTRUCTOR).finish().split() == ["CONDITION_FAILED", "INVALID_REQUEST"]


def test_a_signal_handler_uses_a_lock_while_the_first_one_is_acquired(script):
    source = """
        start = threading.Thread.start

        def start_after_signal(thread):
            threading.Thread.start = start
            signal.raise_signal(signal.SIGUSR1)
            start(thread)

        threading.Thread.start = start_after_signal
        signal.signal(signal.SIGUSR1, lambda *_: print(client.lock("inner").name))
        print(client.lock("outer").name)
    """
    assert script(source).finish().split() == ["inner", "outer"]
