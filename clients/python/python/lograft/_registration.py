"""Keys that exist for as long as their process runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from . import _monitor, _native
from ._calls import AsyncOnly, finish
from ._data import Data, Stale, to_stale

if TYPE_CHECKING:
    from typing_extensions import Self

    from ._base import BaseClient

# These references keep the garbage collector from deleting a key that the program relies on.
_open: set[_BaseRegistration] = set()


def forget_registrations(client: BaseClient) -> None:
    _open.difference_update([each for each in _open.copy() if each._client is client])


class _BaseRegistration:
    def __init__(self, client: BaseClient, key: Data, native: _native.Registration) -> None:
        self._client = client
        self._key = key
        self._native = native
        _open.add(self)
        _monitor.start()

    @property
    def stale(self) -> Stale | None:
        """Why the key may be missing or have another value, and since when, or `None` if it is registered."""
        return to_stale(self._native.stale())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._key!r}>"


class Registration(_BaseRegistration):
    """A key that exists until the end of its `with` block, or until it or its client is closed.

    The key is written again after an outage, a pause, a restore or a deletion. If another process has
    registered it, this one logs a warning, and takes over when that one ends.
    """

    def wait(self, timeout: float | None = None) -> int:
        """Wait until the key is registered, and return a revision for `Mirror.wait_for`.

        Raises `TimeoutError` after `timeout` seconds.
        """
        return self._native.wait(timeout).wait()

    def update(self, value: Data) -> int | None:
        """Change the value. Return a revision, or `None` if the value will be stored as soon as possible.

        If the cluster refuses the value, this raises, and the previous value stays. If it refuses the value
        later, `stale` has the error, and `wait` raises it. A denial is retried like an outage.
        """
        return self._native.update(value).wait()

    def close(self) -> None:
        """Delete the key. A failure is only logged, because the key then expires after its TTL."""
        _open.discard(self)
        if closing := self._native.close():
            with _monitor.logging_errors(f"cannot delete {self._key!r}, so it expires after its TTL"):
                closing.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class AsyncRegistration(AsyncOnly, _BaseRegistration):
    """A `Registration` for asyncio."""

    async def wait(self, timeout: float | None = None) -> int:
        """Wait until the key is registered, and return a revision for `AsyncMirror.wait_for`."""
        return await finish(self._native.wait(timeout))

    async def update(self, value: Data) -> int | None:
        """Change the value. Return a revision, or `None` if the value will be stored as soon as possible."""
        return await finish(self._native.update(value))

    async def close(self) -> None:
        """Delete the key. A failure is only logged, because the key then expires after its TTL."""
        _open.discard(self)
        if closing := self._native.close():
            with _monitor.logging_errors(f"cannot delete {self._key!r}, so it expires after its TTL"):
                await finish(closing)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()
