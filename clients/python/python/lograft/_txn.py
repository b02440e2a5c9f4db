"""Transactions and their conditions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from . import _native
from ._base import BaseClient
from ._calls import finish
from ._data import Data, Entry, decode_key, new_entry
from ._holds import AsyncLease, AsyncLock, Lease, Lock, fence, lease_id
from ._native import encode

if TYPE_CHECKING:
    from typing_extensions import Self


class Condition:
    """A condition of a transaction; see `key`."""

    def __init__(self, key: Key, test: str, operand: Data | int | None = None) -> None:
        self._native = _native.Condition(key._key, test, operand)
        self._parts = (key, test, operand)

    def __bool__(self) -> bool:
        raise TypeError("a condition has no truth value: pass each one to when()")

    def __repr__(self) -> str:
        key, test, operand = self._parts
        return f"{key!r}.{test}({'' if operand is None else repr(operand)})"


class Key:
    """The key of a condition; see `key`."""

    def __init__(self, key: Data) -> None:
        self._key = encode(key)

    def is_absent(self) -> Condition:
        """Holds if the key does not exist."""
        return Condition(self, "is_absent")

    def exists(self) -> Condition:
        """Holds if the key exists."""
        return Condition(self, "exists")

    def has_revision(self, revision: int) -> Condition:
        """Holds if the key was last written at this revision. 0 means that it does not exist."""
        return Condition(self, "has_revision", revision)

    def has_version(self, version: int) -> Condition:
        """Holds if the key has been written this many times since it was created."""
        return Condition(self, "has_version", version)

    def has_value(self, value: Data) -> Condition:
        """Holds if the key exists and has this value."""
        return Condition(self, "has_value", value)

    def has_lease(self, lease: Lease | AsyncLease | int) -> Condition:
        """Holds if the key is attached to this lease."""
        return Condition(self, "has_lease", lease_id(lease))

    def __repr__(self) -> str:
        return f"key({decode_key(self._key)!r})"


def key(key: Data) -> Key:
    """Start a condition, as in `client.txn().when(key("owner").is_absent())`."""
    return Key(key)


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction. It is true if the transaction succeeded."""

    succeeded: bool
    """Whether all conditions held."""
    revision: int
    """The revision of the changes, or the store's revision if there were none."""
    entries: list[Entry]
    """The entries that the transaction read, in the order of its operations."""

    def get(self, key: Data) -> Entry | None:
        """Return the first entry that the transaction read for a key."""
        wanted = encode(key)
        return next((entry for entry in self.entries if entry.key_bytes == wanted), None)

    def __bool__(self) -> bool:
        return self.succeeded


class _BaseTxn:
    def __init__(self, client: BaseClient, message: str) -> None:
        self._message = message
        self._client = client
        self._conditions: list[_native.Condition] = []
        self._operations: list[_native._Operation] = []
        self._fence: _native.Hold | None = None

    def when(self, *conditions: Condition) -> Self:
        """Add conditions, which must all hold."""
        for condition in conditions:
            if not isinstance(condition, Condition):
                raise TypeError(f"expected a condition, not {type(condition).__name__}")
            self._conditions.append(condition._native)
        return self

    def set(
        self,
        key: Data,
        value: Data,
        *,
        lease: Lease | AsyncLease | int | None = None,
        ttl: float | None = None,
    ) -> Self:
        """Store a value if the conditions hold. It is deleted with `lease`, or after `ttl` seconds."""
        return self._add("set", key, value, lease_id(lease), ttl)

    def delete(self, key: Data) -> Self:
        """Delete a key if the conditions hold."""
        return self._add("delete", key)

    def delete_prefix(self, prefix: Data) -> Self:
        """Delete all keys with a prefix if the conditions hold."""
        return self._add("delete_prefix", prefix)

    def get(self, key: Data) -> Self:
        """Read a key if the conditions hold. The read sees the preceding operations."""
        return self._add("get", key)

    def or_set(self, key: Data, value: Data, *, ttl: float | None = None) -> Self:
        """Store a value if a condition fails. It is deleted after `ttl` seconds."""
        return self._add("or_set", key, value, ttl=ttl)

    def or_delete(self, key: Data) -> Self:
        """Delete a key if a condition fails."""
        return self._add("or_delete", key)

    def or_get(self, key: Data) -> Self:
        """Read a key if a condition fails."""
        return self._add("or_get", key)

    def fenced_by(self, lock: Lock | AsyncLock) -> Self:
        """Execute neither branch, and raise `LockLostError`, unless the lock is held."""
        self._fence = fence(lock)
        return self

    def _add(
        self, name: str, key: Data, value: Data = b"", lease: int | None = None, ttl: float | None = None
    ) -> Self:
        self._operations.append((name, encode(key), encode(value), lease, ttl))
        return self

    def _send(self) -> _native.Call[tuple[bool, int, list[_native._Entry]]]:
        return self._client._native.txn(self._conditions, self._operations, self._fence, self._message)

    def __repr__(self) -> str:
        sizes = f"conditions={len(self._conditions)} operations={len(self._operations)}"
        return f"<{type(self).__name__} {sizes}>"


class Txn(_BaseTxn):
    """An atomic transaction. Each method adds to it and returns it, and `commit` sends it."""

    def commit(self) -> TxnResult:
        """Execute the transaction. A failed condition is not an error: check `succeeded`."""
        succeeded, revision, rows = self._send().wait()
        return TxnResult(succeeded, revision, list(map(new_entry, rows)))


class AsyncTxn(_BaseTxn):
    """A `Txn` for asyncio."""

    async def commit(self) -> TxnResult:
        """Execute the transaction. A failed condition is not an error: check `succeeded`."""
        succeeded, revision, rows = await finish(self._send())
        return TxnResult(succeeded, revision, list(map(new_entry, rows)))
