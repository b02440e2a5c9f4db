"""The blocking client."""

from __future__ import annotations

import builtins
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, overload

from . import _monitor
from ._base import BaseClient, Path, absolute
from ._data import (
    Data,
    Entries,
    Entry,
    PastChange,
    Schema,
    encode_json,
    encode_schema,
    to_entries,
    to_entry,
    to_past_change,
    to_schema,
)
from ._errors import LockHeldError
from ._feeds import Mirror, ParsedMirror, Watch
from ._holds import AsyncLease, AsyncLock, Default, Lease, Lock, fence, lease_id
from ._imports import CopyOptions, ImportOptions, Report, Source, start_copy, start_import, to_report
from ._parser import Parse, Parser, V
from ._registration import Check, Registration, native_check
from ._txn import Txn

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack


class Client(BaseClient):
    """A client of a Lograft cluster, which fails over and retries by itself.

    A program needs only one: threads can share it, and it reconnects in the child after a fork. Keys and
    values are `bytes`, or `str`, which is stored as UTF-8. `help(lograft.Client.__init__)` describes the
    arguments.
    """

    def get(self, key: Data, *, revision: int | None = None, serializable: bool = False) -> Entry | None:
        """Read a key, or return `None` if it does not exist.

        The result reflects every write that was acknowledged before the call.

        Args:
            revision: Read the key as of this revision. Raises `CompactedError` if it is too old.
            serializable: Read one node's local state, which works without a quorum but may be stale.
        """
        return to_entry(self._native.get(key, revision, serializable).wait())

    def list(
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
        """List the keys with a prefix in bytewise order, all from one revision.

        Args:
            revision: List the keys as of this revision. Raises `CompactedError` if it is too old.
            serializable: Read one node's local state, which works without a quorum but may be stale.
            limit: Return at most this many entries.
            keys_only: Leave the values empty.
            reverse: List in descending order.
            start_after: List only the keys that follow this one in the list's order.
        """
        call = self._native.list(prefix, revision, serializable, limit, keys_only, reverse, start_after)
        return to_entries(*call.wait())

    def count(self, prefix: Data = "") -> int:
        """Count the keys with a prefix."""
        return self._native.count(prefix).wait()

    def history(
        self,
        key: Data,
        *,
        prefix: bool = False,
        user: str | None = None,
        after_revision: int | None = None,
        limit: int | None = None,
    ) -> builtins.list[PastChange]:
        """List the past changes of a key, newest first.

        Args:
            prefix: Treat the key as a prefix.
            user: List only this user's changes.
            after_revision: List only later changes. Raises `CompactedError` if some are missing.
            limit: Return at most this many changes.
        """
        rows = self._native.history(key, prefix, user, after_revision, limit).wait()
        return [to_past_change(row) for row in rows]

    def set(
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
        """Store a value, and return the revision of the write.

        The write is applied at most once. It raises `ConditionFailedError` if a condition does not hold.

        Args:
            if_revision: Write only if the key was last written at this revision.
            if_absent: Write only if the key does not exist.
            if_value: Write only if the key has this value.
            lease: Delete the key when this lease ends.
            ttl: Delete the key after this many seconds.
            keep_lease: Leave an existing key attached to its lease. By default, a write detaches it.
            fenced_by: Write only while this lock is held, and raise `LockLostError` otherwise.
                `None`, as from a failed `try_lock`, raises `TypeError`.
            message: Why the change is made, in up to 1,024 bytes. `history` and the audit log show it.
        """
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
        return call.wait()

    def set_json(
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
        return self.set(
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

    def delete(
        self,
        key: Data,
        *,
        if_revision: int | None = None,
        if_value: Data | None = None,
        fenced_by: Lock | AsyncLock | Default = Default.UNFENCED,
        message: str = "",
    ) -> bool:
        """Delete a key, and return whether it existed. The options are those of `set`."""
        return self._native.delete(key, if_revision, if_value, fence(fenced_by), message).wait()

    def delete_prefix(self, prefix: Data, *, message: str = "") -> int:
        """Delete all keys with a non-empty prefix in one revision, and return their number."""
        return self._native.delete_prefix(prefix, message).wait()

    def update(
        self, key: Data, fn: Callable[[Entry | None], Data], *, ttl: float | None = None, message: str = ""
    ) -> int:
        """Store the value that `fn` computes from the current entry, and return the revision.

        If another client changes the key in between, `fn` is called again. If `fn` raises, nothing is
        written. An existing key keeps its lease or TTL, and a new one expires after `ttl` seconds.
        """
        step = self._native.update(key, ttl, message).wait()
        while not isinstance(step, int):
            row, update = step
            value = fn(to_entry(row))
            step = update.propose(value).wait()
        return step

    def ttl(self, key: Data) -> float | None:
        """Return the seconds that a key has left: `math.inf` if it is permanent, `None` if it is missing."""
        return self._native.ttl(key).wait()

    def renew(self, key: Data) -> bool:
        """Restart the TTL that a key was set with, and return whether the key exists. No watcher notices.

        Raises `RejectedError` if the key is permanent, or attached to a lease, such as a lock's.
        """
        return self._native.renew(key).wait()

    def import_files(self, prefix: Data, *sources: Source, **options: Unpack[ImportOptions]) -> Report:
        """Import files below a prefix, as `lograft import` does. Later sources win.

        A source is a path, a pair of a file's name and its contents, or a mapping that is read as JSON:

            client.import_files("app/", "base.yaml", {"db": {"port": 5432}}, prune=True)

        Up to 10,000 writes and 2 MiB are one revision. If another client changes one of those keys
        meanwhile, nothing is written, and `ConditionFailedError` is raised. A larger import that stops
        halfway raises `UnknownOutcomeError`, and a repetition writes the rest.

        The keyword arguments are the flags of `lograft import`: `prune`, `exclude`, `dry_run`, `yes`,
        `message`, `format`, `documents`, `indexed_lists`, `allow_empty`, `schema` and `overrides`. With
        `if_plan`, it applies only the plan of a dry run, and with `atomic` only one of a single revision.
        """
        return to_report(start_import(self._native, prefix, sources, options).wait())

    def copy(self, source: Data, target: Data, **options: Unpack[CopyOptions]) -> Report:
        """Copy a key, or with `prefix=True` all keys with a prefix, as `lograft cp` does.

        The keys keep their types and deadlines, and a schema goes along with its whole prefix. Beside
        `permanent` and `keep_ttls`, it has `prune`, `exclude`, `dry_run`, `if_plan`, `yes`, `atomic` and
        `message`, and is atomic, like `import_files`.
        """
        return to_report(start_copy(self._native, source, target, options, is_move=False).wait())

    def move(self, source: Data, target: Data, **options: Unpack[CopyOptions]) -> Report:
        """Like `copy`, and delete each source together with the write of its copy."""
        return to_report(start_copy(self._native, source, target, options, is_move=True).wait())

    def set_schema(
        self, prefix: str, schema: Mapping[str, Any] | str, *, overrides: str | None = None
    ) -> None:
        """Set the JSON Schema of a prefix that ends with a slash, as in `Settings.model_json_schema()`.

        From then on, a write after which the keys would not fit raises `InvalidArgumentError` with the
        reason `SCHEMA_VIOLATION`. So does this call, if they do not.

        Args:
            overrides: Also check each folder below this prefix, as laid over the keys by a `mirror`.
                "" means none. By default, the prefix keeps the overrides of its last schema.
        """
        self._native.set_schema(prefix, encode_schema(schema), overrides).wait()

    def delete_schema(self, prefix: str) -> None:
        """Delete the schema of a prefix, and keep its keys."""
        self._native.delete_schema(prefix).wait()

    def schemas(self, prefix: Data = "") -> builtins.list[Schema]:
        """List the schemas that apply to any key with a prefix, and whose keys the user may read."""
        return [to_schema(*row) for row in self._native.schemas(prefix).wait()]

    def txn(self, *, message: str = "") -> Txn:
        """Start a transaction. If a condition fails, it executes only its `or_` operations."""
        return Txn(self, message)

    def watch(
        self,
        key: Data,
        *,
        initial: bool = False,
        from_revision: int | None = None,
        resume: str | int | None = None,
        exact: bool = False,
        authors: bool = False,
    ) -> Watch:
        """Watch the changes of a key from now on.

        Args:
            initial: Start with a reset and the current state.
            from_revision: Start with the changes of this revision.
            resume: Continue after a revision, or after the `position` of an earlier watch.
            exact: Raise `CompactedError` if the history lacks a change, instead of going on with a
                reset.
            authors: Give each change its `user` and its `message`.
        """
        call = self._native.watch(key, False, initial, from_revision, resume, exact, authors)
        return Watch(key, *call.wait())

    def watch_prefix(
        self,
        prefix: Data,
        *,
        initial: bool = False,
        from_revision: int | None = None,
        resume: str | int | None = None,
        exact: bool = False,
        authors: bool = False,
    ) -> Watch:
        """Like `watch`, for all keys with a prefix. To keep a copy of the keys, use `mirror`."""
        call = self._native.watch(prefix, True, initial, from_revision, resume, exact, authors)
        return Watch(prefix, *call.wait())

    @overload
    def mirror(self, prefix: Data, *, overrides: Sequence[str] = (), file: Path | None = None) -> Mirror: ...

    @overload
    def mirror(
        self,
        prefix: Data,
        *,
        overrides: Sequence[str] = (),
        file: Path | None = None,
        parse: Parse[V],
        indexed_lists: bool = False,
    ) -> ParsedMirror[V]: ...

    def mirror(
        self,
        prefix: Data,
        *,
        overrides: Sequence[str] = (),
        file: Path | None = None,
        parse: Parse[V] | None = None,
        indexed_lists: bool = False,
    ) -> Mirror:
        """Load all keys with a prefix, and keep them up to date in the background.

        Args:
            overrides: Lay the keys of these prefixes over the mirror's, and later ones win. In a mirror of
                `prod/` with the override `canary/`, the key `canary/limit` appears as `prod/limit`.
            file: Also keep the keys there, and open from them, as `stale`, while the cluster is unreachable.
                Only its owner can read the file, and a denial deletes it.
            parse: A function that turns the result of `Snapshot.document` into the mirror's `value`. It runs
                for each state, on another thread. If it raises, it gets `Snapshot.nested` instead. If it
                raises again, that is logged without any value, and the mirror and its file keep the last
                valid state. If there is none, opening raises `InvalidArgumentError`.
            indexed_lists: For `parse`; see `Snapshot.document`.
        """
        call, requests = self._native.mirror(prefix, overrides, absolute(file), parse is not None)
        if parse is None or requests is None:
            return Mirror(prefix, call.wait())
        parser = Parser(requests, prefix, parse, indexed_lists)
        return ParsedMirror(prefix, call.wait(), parser)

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
    ) -> Registration:
        """Keep a key in the store while this process runs. It outlives a crash by `ttl` seconds.

        This raises only if the cluster refuses the key. During an outage, or until the check passes, it
        returns a registration that is `stale` and keeps trying.

        Args:
            check: An HTTP URL, `tcp://HOST:PORT`, a shell command, or a function, which runs on another
                thread and fails if it raises or returns a false value other than `None`. One success lists
                the key, and three failures in a row unlist it.
            check_interval: The seconds between two checks.
            check_timeout: The seconds after which a check counts as failed.
            drain: On SIGTERM, or on SIGINT without a terminal, delete the key, and wait this many seconds
                before the signal reaches its present handler. This needs the main thread, and cannot delay a
                handler that was added with `loop.add_signal_handler`: call `Registration.drain` there.
        """
        checking = native_check(check, check_interval, check_timeout, drain)
        native = self._native.register(key, value, ttl, checking).wait()
        return Registration(self, key, native, check, check_timeout, drain)

    def lease(self, ttl: float) -> Lease:
        """Grant a lease and keep it alive. Its keys outlive a crash by `ttl` seconds."""
        return Lease(self, self._native.lease(ttl).wait())

    def lock(self, name: str, *, slots: int = 1, ttl: float = 10, timeout: float | None = None) -> Lock:
        """Acquire a lock, which is not reentrant. Waiters get it in the order of their arrival.

        The wait outlasts any outage. It ends with the lock, at its timeout, or when the cluster refuses it.

        Args:
            slots: Let up to this many clients hold the lock at once, as a semaphore. If clients ask for
                different numbers, none shares it with more holders than it allows.
            ttl: The seconds that other clients must wait if this process crashes.
            timeout: After this many seconds, raise `LockHeldError`, or `UnavailableError` during an outage.
                The default is to wait forever.
        """
        return self._acquire(name, b"", slots, ttl, timeout)

    def try_lock(self, name: str, *, slots: int = 1, ttl: float = 10) -> Lock | None:
        """Acquire a lock if it is free, or return `None`."""
        try:
            return self.lock(name, slots=slots, ttl=ttl, timeout=0)
        except LockHeldError:
            return None

    def campaign(self, name: str, value: Data, *, ttl: float = 10, timeout: float | None = None) -> Lock:
        """Wait to be elected. This is `lock` with a value that other clients read with `leader`."""
        return self._acquire(name, value, 1, ttl, timeout)

    def _acquire(self, name: str, value: Data, slots: int, ttl: float, timeout: float | None) -> Lock:
        _monitor.start()
        call = self._native.campaign(name, value, slots, ttl, timeout)
        return Lock(self, name, call.wait())

    def leader(self, name: str) -> Entry | None:
        """Return the key and value of an election's leader, or of a lock's holder."""
        return to_entry(self._native.leader(name).wait())

    def close(self) -> None:
        """End every wait of this client, and release all that it holds.

        It returns once the client's leases are revoked, or logs a warning after 3 seconds.
        """
        if closing := self._start_closing():
            with _monitor.logging_errors("while closing the client"):
                closing.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
