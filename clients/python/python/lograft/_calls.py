"""Waiting for native calls without blocking. Rust never calls Python: it signals a file descriptor."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakKeyDictionary

from . import _native

T = TypeVar("T")
Resource = TypeVar("Resource", bound=AbstractAsyncContextManager[Any])


class Dispatcher:
    """Runs a callback for each finished call. Its owner calls `dispatch` whenever `fileno` is readable."""

    def __init__(self) -> None:
        self._notifier = _native.Notifier()
        self._tokens = itertools.count()
        # This keeps the calls alive, because dropping a call aborts it.
        self._waiting: dict[int, tuple[_native.Call[Any], Callable[[], object]]] = {}

    def fileno(self) -> int:
        return self._notifier.fileno()

    def add(self, call: _native.Call[Any], callback: Callable[[], object]) -> int:
        token = next(self._tokens)
        self._waiting[token] = (call, callback)
        call.notify(self._notifier, token)
        return token

    def remove(self, token: int) -> None:
        self._waiting.pop(token, None)

    def dispatch(self) -> None:
        for token in self._notifier.take():
            if waiting := self._waiting.pop(token, None):
                _, callback = waiting
                callback()


_dispatchers: WeakKeyDictionary[asyncio.AbstractEventLoop, Dispatcher] = WeakKeyDictionary()
os.register_at_fork(after_in_child=_dispatchers.clear)


def dispatcher_for(loop: asyncio.AbstractEventLoop) -> Dispatcher:
    dispatcher = _dispatchers.get(loop)
    if dispatcher is None:
        dispatcher = Dispatcher()
        loop.add_reader(dispatcher.fileno(), dispatcher.dispatch)
        _dispatchers[loop] = dispatcher
    return dispatcher


async def finish(call: _native.Call[T]) -> T:
    """Return the result of a call. Cancellation aborts the call and drops its result."""
    loop = asyncio.get_running_loop()
    finished: asyncio.Future[None] = loop.create_future()

    def wake() -> None:
        if not finished.cancelled():
            finished.set_result(None)

    dispatcher = dispatcher_for(loop)
    token = dispatcher.add(call, wake)
    try:
        await finished
    except BaseException:
        dispatcher.remove(token)
        call.cancel()
        raise
    return call.wait()


class AsyncOnly:
    """Explains the mistake of a plain `with`. Type checkers do not see the methods, so they report it too."""

    if not TYPE_CHECKING:

        def __enter__(self):
            raise TypeError("this object is for asyncio: use `async with` instead of `with`")

        def __exit__(self, *exception):
            pass


class Opening(AsyncOnly, Coroutine[Any, Any, Resource]):
    """A coroutine that opens a resource. Await it, or use it in `async with`."""

    def __init__(self, coroutine: Coroutine[Any, Any, Resource]) -> None:
        self._coroutine = coroutine

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._coroutine.throw(*exception)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, Resource]:
        return self._coroutine.__await__()

    async def __aenter__(self) -> Resource:
        self._resource = await self._coroutine
        await self._resource.__aenter__()
        return self._resource

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._resource.__aexit__(kind, error, traceback)
