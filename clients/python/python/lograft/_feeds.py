"""Watches and mirrors. "Feed" is the name for either.

Waiting for an item and taking it are separate steps, so that an interrupted wait loses nothing.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from . import _monitor, _native
from ._calls import AsyncOnly, Opening, finish
from ._data import Change, Data, Snapshot, Stale, to_entry, to_stale
from ._errors import Error, InvalidArgumentError
from ._parser import Parser, V

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")


def _deadline(timeout: float | None) -> float | None:
    if timeout is None:
        return None
    if timeout >= 0:
        return time.monotonic() + timeout
    raise InvalidArgumentError(f"expected 0 or more seconds, not {timeout}")


def _remaining(deadline: float | None) -> float | None:
    return None if deadline is None else max(0, deadline - time.monotonic())


class _Feed(ABC, Generic[T]):
    def __init__(self, key: Data, native: _native.Feed) -> None:
        self._key = key
        self._native = native
        _monitor.start()

    @abstractmethod
    def _accept(self, item: Any) -> T: ...

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._key!r}>"


class _SyncFeed(_Feed[T]):
    def next(self, timeout: float | None = None) -> T:
        """Return the next item. Raises `TimeoutError` after `timeout` seconds, `StopIteration` if closed."""
        deadline = _deadline(timeout)
        while (item := self._native.pop()) is None:
            if not self._native.fill(_remaining(deadline)).wait():
                raise StopIteration
        return self._accept(item)

    def close(self) -> None:
        """Stop receiving changes. This ends the iteration, also in other threads."""
        self._native.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        return self.next()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class _AsyncFeed(AsyncOnly, _Feed[T]):
    async def next(self, timeout: float | None = None) -> T:
        """Return the next item. Cancelling the call loses none.

        Raises `TimeoutError` after `timeout` seconds, and `StopAsyncIteration` if closed.
        """
        deadline = _deadline(timeout)
        while (item := self._native.pop()) is None:
            if not await finish(self._native.fill(_remaining(deadline))):
                raise StopAsyncIteration
        return self._accept(item)

    async def close(self) -> None:
        """Stop receiving changes. This ends the iteration, also in other tasks."""
        self._native.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        return await self.next()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


class _BaseWatch(_Feed[Change]):
    def __init__(self, key: Data, native: _native.Feed, position: str | None) -> None:
        super().__init__(key, native)
        self._position = position

    @property
    def position(self) -> str | None:
        """Pass this to a new watch as `resume`, in any process. It never includes an unread change."""
        return self._position

    def _accept(self, item: _native._Change) -> Change:
        key, kind, revision, row, cause, (user, message), self._position = item
        return Change(key, kind, revision, to_entry(row), cause, user, message)


class _BaseMirror(_Feed[Snapshot]):
    @property
    def current(self) -> Snapshot:
        """The latest keys, without a request. During an outage they are `stale`.

        Raises `PermissionDeniedError` for as long as the cluster denies access to them.
        """
        return Snapshot(self._native.current())

    @property
    def last_known(self) -> Snapshot:
        """Like `current`, but it returns the old keys after a denial too."""
        return Snapshot(self._native.last_known())

    @property
    def stale(self) -> Stale | None:
        """Why the mirror is not current, and since when, or `None` if it is current.

        Like `current`, this raises once the mirror is closed.
        """
        return to_stale(self._native.stale())

    def _accept(self, item: _native.Snapshot) -> Snapshot:
        return Snapshot(item)


class Watch(_BaseWatch, _SyncFeed[Change]):
    """An iterator over changes, in order. It moves to another node without losing or repeating one.

    It logs an outage, and waits for its end. A refusal, such as a denial, raises and ends it.
    """


class AsyncWatch(_BaseWatch, _AsyncFeed[Change]):
    """A `Watch` for asyncio."""


class Mirror(_BaseMirror, _SyncFeed[Snapshot]):
    """A local copy of the keys with a prefix, which never shows part of a transaction.

    It yields the current state, and then the latest state after each change, so a slow reader skips states.
    After any error it keeps its last state and tries again. It logs when it becomes `stale`, and recovers.
    """

    def wait_for(self, revision: int, timeout: float | None = None) -> Snapshot:
        """Wait until the mirror reflects the write with this revision, and return `current`.

        Raises `TimeoutError` after `timeout` seconds.
        """
        return Snapshot(self._native.wait_for(revision, timeout).wait())


class AsyncMirror(_BaseMirror, _AsyncFeed[Snapshot]):
    """A `Mirror` for asyncio."""

    async def wait_for(self, revision: int, timeout: float | None = None) -> Snapshot:
        """Wait until the mirror reflects the write with this revision, and return `current`."""
        return Snapshot(await finish(self._native.wait_for(revision, timeout)))


class _Parsed(_BaseMirror, Generic[V]):
    def __init__(self, key: Data, native: _native.Feed, parser: Parser[V]) -> None:
        super().__init__(key, native)
        self._parser = parser

    @property
    def value(self) -> V:
        """What `parse` has returned for the last valid state. It raises whenever `current` does."""
        self._native.current()
        return self._parser.value

    @property
    def error(self) -> Error | None:
        """Why the latest keys were rejected, or `None` if they are valid. It never quotes a value."""
        return self._native.rejection()


class ParsedMirror(_Parsed[V], Mirror):
    """A `Mirror` that shows only the states that its parser accepts. `wait_for` raises for any other."""


class AsyncParsedMirror(_Parsed[V], AsyncMirror):
    """A `ParsedMirror` for asyncio."""


Feed = TypeVar("Feed", bound=_AsyncFeed[Any])


class OpeningFeed(Opening[Feed], Generic[Feed, T]):
    """A coroutine that opens a watch or mirror. Await it, or use it in `async with` or `async for`."""

    async def __aiter__(self) -> AsyncIterator[T]:
        async with self as feed:
            async for item in feed:
                yield item
