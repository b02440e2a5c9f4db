"""Most tests share one node, which is emptied before each. `LOGRAFT` or `PATH` must lead to the program."""

import asyncio
import contextlib
import inspect
import os
import signal
import threading

import pytest
from blocking import Blocking
from support import TIMEOUT, Script

import lograft
from lograft.testing import TemporaryCluster


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem):
    """Runs an `async def` test on a new event loop, and fails any test that hangs."""
    test = pyfuncitem.obj
    if inspect.iscoroutinefunction(test):
        pyfuncitem.obj = lambda **fixtures: asyncio.run(test(**fixtures))
    signal.signal(signal.SIGALRM, lambda *_: pytest.fail("the test hangs"))
    signal.alarm(3 * TIMEOUT)
    try:
        return (yield)
    finally:
        signal.alarm(0)
        pyfuncitem.obj = test


@pytest.fixture(scope="session", autouse=True)
def clean_environment():
    for name in list(os.environ):
        if name.startswith("LOGRAFT_"):
            del os.environ[name]


@pytest.fixture(scope="session")
def shared_cluster():
    with TemporaryCluster() as cluster:
        yield cluster


@pytest.fixture
def endpoint(shared_cluster):
    return shared_cluster.endpoints[0]


@pytest.fixture
def other(endpoint, monkeypatch):
    """A second client, which prepares and inspects the store."""
    monkeypatch.setenv("LOGRAFT_ENDPOINTS", endpoint)
    with lograft.Client(timeout=TIMEOUT) as client:
        for prefix in {entry.key_bytes[:1] for entry in client.list()}:
            client.delete_prefix(prefix)
        for schema in client.schemas():
            client.delete_schema(schema.prefix)
        yield client


@pytest.fixture(scope="session")
def background_loop():
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    yield loop
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.fixture(params=["sync", "async"])
def connect(request, background_loop, other):
    """Creates clients. The test runs once with `Client`, and once with `AsyncClient`."""

    def connect(*arguments, **options):
        options.setdefault("timeout", TIMEOUT)
        if request.param == "sync":
            return clients.enter_context(lograft.Client(*arguments, **options))
        return clients.enter_context(Blocking(lograft.AsyncClient(*arguments, **options), background_loop))

    with contextlib.ExitStack() as clients:
        yield connect


@pytest.fixture
def client(connect):
    return connect()


@pytest.fixture
def script(other):
    """Starts a `Script`, and kills it at the end of the test."""

    def start(*parts):
        program = programs.enter_context(Script(*parts))
        programs.callback(program.kill)
        return program

    with contextlib.ExitStack() as programs:
        yield start
