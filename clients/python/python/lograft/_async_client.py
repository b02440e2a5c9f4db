"""The client for asyncio."""

from __future__ import annotations

import builtins
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, overload

from . import _monitor
from ._base import BaseClient, Path, absolute
from ._calls import AsyncOnly, Opening, finish
from ._data import (
    Change,
    Data,
    Entries,
    Entry,
    PastChange,
    Schema,
    Snapshot,
    encode_json,
    encode_schema,
    to_entries,
    to_entry,
    to_past_change,
    to_schema,
)
from ._errors import LockHeldError
from ._feeds import AsyncMirror, AsyncParsedMirror, AsyncWatch, OpeningFeed
from ._holds import AsyncLease, AsyncLock, Default, Lease, Lock, fence, lease_id
from ._imports import CopyOptions, ImportOptions, Report, Source, start_copy, start_import, to_report
from ._parser import Parse, Parser, V
from ._registration import AsyncRegistration, Check, native_check
from ._txn import AsyncTxn

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack


class AsyncClient(AsyncOnly, BaseClient):
    """A client for asyncio, which works on any number of event loops. `Client` describes the options.

    Cancelling a call aborts it, but a cancelled write may still be applied.
    """

    async def get(
        self, key: Data, *, revision: int | None = None, serializable: bool = False
    ) -> Entry | None:
        """Read a key, or return `None` if it does not exist."""
        return to_entry(await finish(self._native.get(key, revision, serializable)))

    async def list(
        self,
        prefix: Data = "",
        *,
        revision: int | None = None,
        serializable: bool = False,
        limit: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        start_after: Data | None = None,
    ) -> Entries:
        """List the keys with a prefix in bytewise order, all from one revision."""
        call = self._native.list(prefix, revision, serializable, limit, keys_only, reverse, start_after)
        return to_entries(*await finish(call))

    async def count(self, prefix: Data = "") -> int:
        """Count the keys with a prefix."""
        return await finish(self._native.count(prefix))

    async def history(
        self,
        key: Data,
        *,
        prefix: bool = False,
        user: str | None = None,
        after_revision: int | None = None,
        limit: int | None = None,
    ) -> builtins.list[PastChange]:
        """List the past changes of a key, newest first."""
        rows = await finish(self._native.history(key, prefix, user, after_revision, limit))
        return [to_past_change(row) for row in rows]

    async def set(
        self,
        key: Data,
        value: Data,
        *,
        if_revision: int | None = None,
        if_absent: bool = False,
        if_value: Data | None = None,
        lease: Lease | AsyncLease | int | None = None,
        ttl: float | None = None,
        keep_lease: bool = False,
        fenced_by: Lock | AsyncLock | Default = Default.UNFENCED,
        message: str = "",
    ) -> int:
        """Store a value, and return the revision of the write."""
        call = self._native.set(
            key,
            value,
            if_revision,
            if_absent,
            if_value,
            lease_id(lease),
            ttl,
            keep_lease,
            fence(fenced_by),
            message,
        )
        return await finish(call)

    async def set_json(
        self,
        key: Data,
        value: object,
        *,
        if_revision: int | None = None,
        if_absent: bool = False,
        if_value: Data | None = None,
        lease: Lease | AsyncLease | int | None = None,
        ttl: float | None = None,
        keep_lease: bool = False,
        fenced_by: Lock | AsyncLock | Default = Default.UNFENCED,
        message: str = "",
    ) -> int:
        """Like `set`, with the JSON of `value`, which `Entry.json` reads back."""
        return await self.set(
            key,
            encode_json(value),
            if_revision=if_revision,
            if_absent=if_absent,
            if_value=if_value,
            lease=lease,
            ttl=ttl,
            keep_lease=keep_lease,
            fenced_by=fenced_by,
            message=message,
        )

    async def delete(
        self,
        key: Data,
        *,
        if_revision: int | None = None,
        if_value: Data | None = None,
        fenced_by: Lock | AsyncLock | Default = Default.UNFENCED,
        message: str = "",
    ) -> bool:
        """Delete a key, and return whether it existed. The options are those of `set`."""
        return await finish(self._native.delete(key, if_revision, if_value, fence(fenced_by), message))

    async def delete_prefix(self, prefix: Data, *, message: str = "") -> int:
        """Delete all keys with a non-empty prefix in one revision, and return their number."""
        return await finish(self._native.delete_prefix(prefix, message))

    async def update(
        self,
        key: Data,
        fn: Callable[[Entry | None], Data | Awaitable[Data]],
        *,
        ttl: float | None = None,
        message: str = "",
    ) -> int:
        """Store the value that `fn` computes from the current entry, and return the revision."""
        step = await finish(self._native.update(key, ttl, message))
        while not isinstance(step, int):
            row, update = step
            value = fn(to_entry(row))
            if isinstance(value, Awaitable):
                value = await value
            step = await finish(update.propose(value))
        return step

    async def ttl(self, key: Data) -> float | None:
        """Return the seconds that a key has left: `math.inf` if it is permanent, `None` if it is missing."""
        return await finish(self._native.ttl(key))

    async def renew(self, key: Data) -> bool:
        """Restart the TTL that a key was set with, and return whether the key exists."""
        return await finish(self._native.renew(key))

    async def import_files(self, prefix: Data, *sources: Source, **options: Unpack[ImportOptions]) -> Report:
        """Import files below a prefix; see `Client.import_files`."""
        return to_report(await finish(start_import(self._native, prefix, sources, options)))

    async def copy(self, source: Data, target: Data, **options: Unpack[CopyOptions]) -> Report:
        """Copy a key, or all keys with a prefix; see `Client.copy`."""
        return to_report(await finish(start_copy(self._native, source, target, options, is_move=False)))

    async def move(self, source: Data, target: Data, **options: Unpack[CopyOptions]) -> Report:
        """Move a key, or all keys with a prefix; see `Client.move`."""
        return to_report(await finish(start_copy(self._native, source, target, options, is_move=True)))

    async def set_schema(
        self, prefix: str, schema: Mapping[str, Any] | str, *, overrides: str | None = None
    ) -> None:
        """Set the JSON Schema of a prefix; see `Client.set_schema`."""
        await finish(self._native.set_schema(prefix, encode_schema(schema), overrides))

    async def delete_schema(self, prefix: str) -> None:
        """Delete the schema of a prefix, and keep its keys."""
        await finish(self._native.delete_schema(prefix))

    async def schemas(self, prefix: Data = "") -> builtins.list[Schema]:
        """List the schemas that apply to any key with a prefix, and whose keys the user may read."""
        return [to_schema(*row) for row in await finish(self._native.schemas(prefix))]

    def txn(self, *, message: str = "") -> AsyncTxn:
        """Start a transaction. If a condition fails, it executes only its `or_` operations."""
        return AsyncTxn(self, message)

    def watch(
        self,
        key: Data,
        *,
        initial: bool = False,
        from_revision: int | None = None,
        resume: str | int | None = None,
        exact: bool = False,
        authors: bool = False,
    ) -> OpeningFeed[AsyncWatch, Change]:
        """Watch the changes of a key from now on."""

        async def start() -> AsyncWatch:
            call = self._native.watch(key, False, initial, from_revision, resume, exact, authors)
            return AsyncWatch(key, *await finish(call))

        return OpeningFeed(start())

    def watch_prefix(
        self,
        prefix: Data,
        *,
        initial: bool = False,
        from_revision: int | None = None,
        resume: str | int | None = None,
        exact: bool = False,
        authors: bool = False,
    ) -> OpeningFeed[AsyncWatch, Change]:
        """Like `watch`, for all keys with a prefix. To keep a copy of the keys, use `mirror`."""

        async def start() -> AsyncWatch:
            call = self._native.watch(prefix, True, initial, from_revision, resume, exact, authors)
            return AsyncWatch(prefix, *await finish(call))

        return OpeningFeed(start())

    @overload
    def mirror(
        self, prefix: Data, *, overrides: Sequence[str] = (), file: Path | None = None
    ) -> OpeningFeed[AsyncMirror, Snapshot]: ...

    @overload
    def mirror(
        self,
        prefix: Data,
        *,
        overrides: Sequence[str] = (),
        file: Path | None = None,
        parse: Parse[V],
        indexed_lists: bool = False,
    ) -> OpeningFeed[AsyncParsedMirror[V], Snapshot]: ...

    def mirror(
        self,
        prefix: Data,
        *,
        overrides: Sequence[str] = (),
        file: Path | None = None,
        parse: Parse[V] | None = None,
        indexed_lists: bool = False,
    ) -> OpeningFeed[Any, Snapshot]:
        """Load all keys with a prefix, and keep them up to date in the background; see `Client.mirror`."""

        async def start() -> AsyncMirror:
            call, requests = self._native.mirror(prefix, overrides, absolute(file), parse is not None)
            if parse is None or requests is None:
                return AsyncMirror(prefix, await finish(call))
            parser = Parser(requests, prefix, parse, indexed_lists)
            return AsyncParsedMirror(prefix, await finish(call), parser)

        return OpeningFeed(start())

    def register(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float = 10,
        check: Check | None = None,
        check_interval: float = 1,
        check_timeout: float = 2,
        drain: float | None = None,
    ) -> Opening[AsyncRegistration]:
        """Keep a key in the store while this process runs; see `Client.register`.

        `check` may also be a coroutine function.
        """

        async def start() -> AsyncRegistration:
            checking = native_check(check, check_interval, check_timeout, drain)
            native = await finish(self._native.register(key, value, ttl, checking))
            return AsyncRegistration(self, key, native, check, check_timeout, drain)

        return Opening(start())

    def lease(self, ttl: float) -> Opening[AsyncLease]:
        """Grant a lease and keep it alive. Its keys outlive a crash by `ttl` seconds."""

        async def start() -> AsyncLease:
            return AsyncLease(self, await finish(self._native.lease(ttl)))

        return Opening(start())

    def lock(
        self, name: str, *, slots: int = 1, ttl: float = 10, timeout: float | None = None
    ) -> Opening[AsyncLock]:
        """Acquire a lock, which is not reentrant. Waiters get it in the order of their arrival."""
        return self._acquire(name, b"", slots, ttl, timeout)

    async def try_lock(self, name: str, *, slots: int = 1, ttl: float = 10) -> AsyncLock | None:
        """Acquire a lock if it is free, or return `None`."""
        try:
            return await self.lock(name, slots=slots, ttl=ttl, timeout=0)
        except LockHeldError:
            return None

    def campaign(
        self, name: str, value: Data, *, ttl: float = 10, timeout: float | None = None
    ) -> Opening[AsyncLock]:
        """Wait to be elected. This is `lock` with a value that other clients read with `leader`."""
        return self._acquire(name, value, 1, ttl, timeout)

    def _acquire(
        self, name: str, value: Data, slots: int, ttl: float, timeout: float | None
    ) -> Opening[AsyncLock]:
        async def start() -> AsyncLock:
            _monitor.start()
            call = self._native.campaign(name, value, slots, ttl, timeout)
            return AsyncLock(self, name, await finish(call))

        return Opening(start())

    async def leader(self, name: str) -> Entry | None:
        """Return the key and value of an election's leader, or of a lock's holder."""
        return to_entry(await finish(self._native.leader(name)))

    async def close(self) -> None:
        """End every wait of this client, and release all that it holds.

        It returns once the client's leases are revoked, or logs a warning after 3 seconds.
        """
        if closing := self._start_closing():
            with _monitor.logging_errors("while closing the client"):
                await finish(closing)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()
