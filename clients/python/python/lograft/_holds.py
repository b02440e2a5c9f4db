"""Leases and locks. "Hold" is the name for either."""

from __future__ import annotations

import asyncio
import enum
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import TYPE_CHECKING

from . import _monitor, _native
from ._calls import AsyncOnly, dispatcher_for, finish
from ._data import Data
from ._errors import InvalidArgumentError, LeaseExpiredError, LockLostError

if TYPE_CHECKING:
    from typing_extensions import Self

    from ._base import BaseClient


class Hold:
    _loss_error = LeaseExpiredError

    def __init__(self, client: BaseClient, native: _native.Hold, description: str) -> None:
        self._client = client
        self._native = native
        self._description = description
        self._logged = threading.Lock()
        _monitor.add(self)
        # `close` sets this before it lists the holds, so at least one of the two releases this hold.
        if client._is_closed:
            self._release_for_close()
            raise InvalidArgumentError("the client is closed")

    @property
    def held(self) -> bool:
        """Whether this process is still the holder. It sends no request, and never turns true again."""
        return self._native.is_held()

    @property
    def remaining(self) -> float:
        """The seconds for which the lease stays valid if no more keep-alives succeed."""
        return self._native.remaining()

    def _log_if_lost(self) -> None:
        if self._native.is_lost() and not self._client._is_closed and self._logged.acquire(blocking=False):
            _monitor.logger.warning("%s was lost", self._description)

    def _raise_if_lost(self) -> None:
        if self._native.is_lost():
            raise self._loss_error(f"{self._description} was lost")

    def _release_for_close(self) -> None:
        """A block that is still running treats this as a loss. It is intended, so it is not logged."""
        self._native.release(as_lost=True)

    @contextmanager
    def _releasing(self) -> Iterator[None]:
        with _monitor.logging_errors(f"cannot release {self._description}, so it expires after its TTL"):
            yield
        self._log_if_lost()


class _SyncHold(Hold):
    def wait_lost(self, timeout: float | None = None) -> bool:
        """Wait until `held` is false. Return `False` if `timeout` seconds pass first."""
        ended = self._native.ended(timeout).wait()
        self._log_if_lost()
        return ended

    def abandon(self) -> None:
        """Stop the keep-alives, so that the keys stay until the end of the TTL."""
        self._native.abandon().wait()

    def __enter__(self) -> Self:
        if not self.held:
            raise self._loss_error(f"{self._description} is no longer held")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with self._releasing():
            self._native.release().wait()
        if error is None:
            self._raise_if_lost()


class _Block:
    """The task in an `async with` block, which a loss cancels in the manner of `asyncio.timeout`."""

    def __init__(self, hold: _native.Hold) -> None:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("a lock or lease can be entered only in a task")
        self._task = task
        self._hold = hold
        self._cancelled = False
        if sys.version_info >= (3, 11):
            self._earlier_cancellations = task.cancelling()
        self._dispatcher = dispatcher_for(task.get_loop())
        self._token = self._dispatcher.add(hold.ended(None), self._cancel_if_lost)

    def _cancel_if_lost(self) -> None:
        if self._hold.is_lost():
            self._cancelled = self._task.cancel()

    def leave(self) -> bool:
        """Return whether the loss, and nothing else, has cancelled the task."""
        self._dispatcher.remove(self._token)
        if sys.version_info >= (3, 11) and self._cancelled:
            return self._task.uncancel() <= self._earlier_cancellations
        return self._cancelled


class _AsyncHold(AsyncOnly, Hold):
    _block: _Block | None = None

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Wait until `held` is false. Return `False` if `timeout` seconds pass first."""
        ended = await finish(self._native.ended(timeout))
        self._log_if_lost()
        return ended

    async def abandon(self) -> None:
        """Stop the keep-alives, so that the keys stay until the end of the TTL."""
        await finish(self._native.abandon())

    async def __aenter__(self) -> Self:
        if not self.held:
            raise self._loss_error(f"{self._description} is no longer held")
        if self._block is not None:
            raise RuntimeError(f"{self._description} is already in use by another block")
        self._block = _Block(self._native)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        cancelled_by_loss = self._block is not None and self._block.leave()
        was_held = self.held
        with self._releasing():
            release = self._native.release()
            # Only a holder has something to wait for. A forked child does not even have an event loop.
            if was_held:
                await finish(release)
        if error is None or (cancelled_by_loss and isinstance(error, asyncio.CancelledError)):
            self._raise_if_lost()


class BaseLease(Hold):
    def __init__(self, client: BaseClient, native: _native.Hold) -> None:
        super().__init__(client, native, f"lease {native.lease}")

    @property
    def id(self) -> int:
        """The lease id."""
        return self._native.lease

    def __repr__(self) -> str:
        return f"<{type(self).__name__} id={self.id} held={self.held}>"


class BaseLock(Hold):
    _loss_error = LockLostError

    def __init__(self, client: BaseClient, name: str, acquired: _native._Lock) -> None:
        native, self._key, self._revision = acquired
        self._name = name
        super().__init__(client, native, f"lock {name!r}")

    @property
    def name(self) -> str:
        """The name of the lock or election."""
        return self._name

    @property
    def key(self) -> str:
        """The key that represents this holder in the store."""
        return self._key

    @property
    def revision(self) -> int:
        """A fencing token that increases with each holder, for resources outside Lograft."""
        return self._revision

    @property
    def lease(self) -> int:
        """The id of the lock's lease. Keys that are attached to it are deleted with the lock."""
        return self._native.lease

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} revision={self.revision} held={self.held}>"


class Lease(BaseLease, _SyncHold):
    """A lease that is kept alive in the background until it is revoked, or its client is closed.

    Leaving its `with` block revokes it, and raises `LeaseExpiredError` if it was lost.
    """

    def revoke(self) -> None:
        """Revoke the lease and delete its keys. It is not an error if the lease has already ended."""
        self._native.release().wait()


class AsyncLease(BaseLease, _AsyncHold):
    """A `Lease` for asyncio. A loss cancels its `async with` block, which raises `LeaseExpiredError`."""

    async def revoke(self) -> None:
        """Revoke the lease and delete its keys. It is not an error if the lease has already ended."""
        await finish(self._native.release())


class Lock(BaseLock, _SyncHold):
    """A lock or a leadership, which is kept until it is released, or its client is closed.

    It can be lost at any time, as in a network partition. Check `held` or call `wait_lost`, and guard writes
    with `fenced_by`. Leaving its `with` block releases it, and raises `LockLostError` if it was lost.
    """

    def proclaim(self, value: Data) -> None:
        """Change the value that `leader` returns. Raises `LockLostError` if the lock is not held."""
        self._native.proclaim(value).wait()

    def release(self) -> None:
        """Release the lock. It is not an error if the lock is no longer held."""
        self._native.release().wait()


class AsyncLock(BaseLock, _AsyncHold):
    """A `Lock` for asyncio. A loss cancels its `async with` block, which raises `LockLostError`."""

    async def proclaim(self, value: Data) -> None:
        """Change the value that `leader` returns. Raises `LockLostError` if the lock is not held."""
        await finish(self._native.proclaim(value))

    async def release(self) -> None:
        """Release the lock. It is not an error if the lock is no longer held."""
        await finish(self._native.release())


def lease_id(lease: BaseLease | int | None) -> int | None:
    return lease.id if isinstance(lease, BaseLease) else lease


class Default(enum.Enum):
    """The default of `fenced_by`. It is not `None`, because a failed `try_lock` returns that."""

    UNFENCED = enum.auto()


def fence(lock: BaseLock | Default) -> _native.Hold | None:
    if lock is Default.UNFENCED:
        return None
    if not isinstance(lock, BaseLock):
        raise TypeError(f"fenced_by must be a lock, not {type(lock).__name__}")
    return lock._native
