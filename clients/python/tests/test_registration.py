"""Registrations."""

import asyncio
import gc
import threading

import pytest
from support import LONG_TTL, SHORT_TTL, TIMEOUT, eventually, frozen

import lograft


def test_a_key_exists_until_the_end_of_its_block(client, other, caplog):
    with client.register("k", "first", ttl=LONG_TTL) as registration:
        assert (other.get("k").text, registration.stale) == ("first", None)
        assert registration.update("second") == other.get("k").revision
        other.delete("k")
        eventually(lambda: "written again" in caplog.text)
        assert other.get("k").text == "second"
    assert other.get("k") is None
    with pytest.raises(lograft.InvalidArgumentError, match="closed"):
        registration.update("late")


def test_a_second_process_takes_over_and_the_first_stands_by(client, other, caplog):
    first = other.register("k", "first", ttl=LONG_TTL)
    second = client.register("k", "second", ttl=LONG_TTL)
    assert (other.get("k").text, second.stale) == ("second", None)
    eventually(lambda: "another process" in caplog.text)
    assert isinstance(first.stale.error, lograft.RejectedError)
    with pytest.raises(TimeoutError):
        first.wait(0)
    second.drain(0)
    assert first.wait(TIMEOUT) == other.get("k").revision


def test_a_function_decides_whether_the_key_is_listed(client, other, caplog):
    released = threading.Event()
    behavior = [lambda: False]
    registration = client.register(
        "k", "v", ttl=LONG_TTL, check=lambda: behavior[0](), check_interval=0.02, check_timeout=0.3
    )
    eventually(lambda: "it has returned False" in caplog.text)
    assert other.get("k") is None

    for fail, reason in [(lambda: 1 / 0, "ZeroDivisionError"), (released.wait, "no result within")]:
        behavior[0] = lambda: None
        registration.wait(TIMEOUT)
        behavior[0] = fail
        eventually(lambda reason=reason: reason in caplog.text and other.get("k") is None)
    # The calls that still hang do not hold up the next one.
    behavior[0] = lambda: None
    registration.wait(TIMEOUT)
    released.set()
    registration.close()
    eventually(lambda: all(thread.name != "lograft-check" for thread in threading.enumerate()))


def test_a_coroutine_that_hangs_is_cancelled_and_checked_again(endpoint, other):
    runs = []

    async def check():
        runs.append(None)
        if len(runs) == 1:
            await asyncio.Event().wait()

    async def serve():
        async with lograft.AsyncClient(endpoint, timeout=TIMEOUT) as client:
            registration = await client.register("k", "v", check=check, check_timeout=0.3)
            await registration.wait(TIMEOUT)
            await registration.drain(0)
            assert other.get("k") is None

    asyncio.run(serve())


def test_a_hanging_function_does_not_hold_up_the_exit_of_an_async_program(script):
    program = script("""
        import asyncio, threading

        async def serve():
            called = threading.Event()
            async with lograft.AsyncClient() as client:
                await client.register("k", "v", check=lambda: called.set() or threading.Event().wait())
                await asyncio.to_thread(called.wait)

        asyncio.run(serve())
        print("done")
    """)
    assert program.finish() == "done"


def test_the_signal_handler_of_an_event_loop_runs_once(script):
    program = script("""
        import asyncio, logging

        async def serve():
            logging.basicConfig(stream=sys.stdout, format="%(message).30s")
            stops = asyncio.Queue()
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stops.put_nowait, None)
            handler = signal.getsignal(signal.SIGTERM)
            client.register("k", "v", ttl=LONG_TTL, drain=0)
            signal.raise_signal(signal.SIGTERM)
            await stops.get()
            print(signal.getsignal(signal.SIGTERM) is handler)

        asyncio.run(serve())
    """)
    assert program.finish() == "the event loop handles SIGTERM\nTrue"


@pytest.mark.parametrize("arguments", [{"check": "htp://x"}, {"check_timeout": 0}, {"drain": -1}])
def test_invalid_arguments_are_refused(client, arguments):
    with pytest.raises(lograft.InvalidArgumentError):
        client.register("k", "v", **arguments)


@pytest.mark.parametrize("first", ["SIGTERM", "SIGINT"])
@pytest.mark.parametrize("second", ["SIGTERM", "SIGINT"])
def test_a_stop_signal_reaches_its_handler_only_after_the_drain(script, first, second):
    program = script(f"""
        import signal, time

        def stop(number, _):
            print(signal.Signals(number).name, client.get("k"), time.monotonic() - signaled >= 0.5)
            sys.exit()

        signal.signal(signal.SIGTERM, stop)
        signal.signal(signal.SIGINT, stop)
        client.register("k", "v", ttl=LONG_TTL, drain=0.5)
        signaled = time.monotonic()
        signal.raise_signal(signal.{first})
        signal.raise_signal(signal.{second})
        time.sleep(LONG_TTL)
    """)
    assert program.finish() == f"{first} None True"


@pytest.mark.parametrize(
    "setup", ["os.dup2(os.openpty()[1], 0)", "signal.signal(signal.SIGINT, signal.SIG_IGN)"]
)
def test_sigint_is_left_alone_on_a_terminal_and_if_it_is_ignored(script, setup):
    program = script(f"""
        import os

        signal.signal(signal.SIGINT, signal.default_int_handler)
        {setup}
        handler = signal.getsignal(signal.SIGINT)
        client.register("k", "v", ttl=LONG_TTL, drain=0)
        print(signal.getsignal(signal.SIGINT) is handler, callable(signal.getsignal(signal.SIGTERM)))
    """)
    assert program.finish() == "True True"


def test_a_mirror_opens_from_its_file_during_an_outage(client, connect, endpoint, tmp_path):
    client.set("app/limit", "10")
    client.mirror("app/", file=tmp_path / "app").close()
    with frozen(endpoint):
        mirror = connect(timeout=1).mirror("app/", file=tmp_path / "app")
        assert mirror.stale and mirror.current["app/limit"].text == "10"
    eventually(lambda: mirror.stale is None)


def test_an_update_during_an_outage_is_stored_afterwards(connect, other, endpoint):
    registration = connect(timeout=1).register("k", "old", ttl=SHORT_TTL)
    with frozen(endpoint):
        eventually(lambda: registration.stale)
        assert registration.update("new") is None
    registration.wait(TIMEOUT)
    assert other.get("k").text == "new"


def test_a_key_outlives_its_object_but_not_its_client(client, other):
    client.register("k", "v", ttl=LONG_TTL)
    gc.collect()
    other.delete("k")
    eventually(lambda: other.get("k"))
    client.close()
    assert other.get("k") is None


def test_a_key_outlives_a_forked_child_but_not_its_process(script, other):
    program = script("""
        registration = client.register("k", "v", ttl=LONG_TTL)
        if os.fork() == 0:
            registration.close()
            sys.exit()
        os.wait()
        print(client.get("k").version)
    """)
    assert program.finish() == "1"
    assert other.get("k") is None
