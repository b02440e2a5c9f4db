"""The values that reads return."""

from __future__ import annotations

import json
from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import Any, Literal, TypeAlias

from . import _native
from ._errors import Error

Data: TypeAlias = str | bytes
Cause: TypeAlias = Literal["deleted", "expired", "revoked"]


def decode_key(key: bytes) -> str:
    return key.decode(errors="surrogateescape")


def encode_json(value: object) -> bytes:
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
    # UTF-8 cannot encode a surrogate, as in `Entry.key`. Its Python escape is also its JSON escape.
    return text.encode(errors="backslashreplace")


@dataclass(frozen=True, slots=True)
class _Keyed:
    key_bytes: bytes

    @property
    def key(self) -> str:
        """The key as text. Bytes that are not UTF-8 become surrogates, which every method converts back."""
        return decode_key(self.key_bytes)


@dataclass(frozen=True, slots=True)
class Entry(_Keyed):
    """A key with its value and metadata."""

    value: bytes
    revision: int
    """The revision of the key's last write. Pass it as `if_revision`."""
    create_revision: int
    """The revision at which the key was created."""
    version: int
    """The number of writes since the key was created, including the first."""
    lease: int | None
    """The id of the lease that the key is attached to."""

    @property
    def text(self) -> str:
        """The value as text. Raises `UnicodeDecodeError` if it is not UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """Parse the value as JSON."""
        return json.loads(self.value)

    def __repr__(self) -> str:
        shown = self.value[:80]
        rest = "" if shown == self.value else "..."
        return f"Entry(key={self.key!r}, value={shown!r}{rest}, revision={self.revision})"


class _NewEntry(Entry):
    """An entry under construction. Assigning its fields is much faster than a frozen `__init__`."""

    __slots__ = ()
    __setattr__ = object.__setattr__
    __delattr__ = object.__delattr__


def new_entry(row: _native._Entry) -> Entry:
    entry: Any = object.__new__(_NewEntry)
    entry.key_bytes, entry.value, entry.revision, entry.create_revision, entry.version, entry.lease = row
    entry.__class__ = Entry
    frozen: Entry = entry
    return frozen


class Entries(list[Entry]):
    """A list of entries that were all read at one revision."""

    revision: int
    """Pass this to a watch as `resume` to receive the later changes."""


@dataclass(frozen=True, slots=True)
class Change(_Keyed):
    """An event of a watch.

    After a "reset", discard your copy: a "set" follows for every key that exists. It occurs at the start of
    an `initial` watch. Later, it marks a gap: the history no longer has changes that the watch has missed, or
    the cluster was restored. It has the key "" and revision 0.
    """

    kind: Literal["set", "delete", "reset"]
    revision: int
    entry: Entry | None
    """The new entry if `kind` is "set"."""
    cause: Cause | None = None
    """For a deletion, if known: a client has deleted the key, it has expired, or its lease was revoked."""
    user: str | None = None
    """With `authors`: who made the change. `None` if auth was disabled, a lease expired, or after a reset."""
    message: str | None = None
    """With `authors`: what the user has said about the revision."""

    def __repr__(self) -> str:
        return f"Change(kind={self.kind!r}, key={self.key!r}, revision={self.revision})"


@dataclass(frozen=True, slots=True)
class PastChange(_Keyed):
    """A change in the history of a key."""

    revision: int
    time: datetime
    """The leader's time, in UTC."""
    user: str | None
    """Who made the change; `None` if auth was disabled, or a lease expired."""
    before: Entry | None
    """`None` if the key did not exist, or if `before_compacted`."""
    after: Entry | None
    """`None` if the key was deleted, or if `after_compacted`."""
    before_compacted: bool
    """Whether the key existed before the change, but the history no longer has that value."""
    after_compacted: bool
    """Whether the key existed after the change, but the history no longer has that value."""
    cause: Cause | None = None
    """For a deletion, if known: a client has deleted the key, it has expired, or its lease was revoked."""
    message: str | None = None
    """What the user has said about the revision."""


@dataclass(frozen=True, slots=True)
class Schema:
    """The JSON Schema of a prefix."""

    prefix: str
    json: Any
    """The schema, parsed."""
    overrides: str | None
    """The prefix whose folders are each checked as laid over `prefix`."""


@dataclass(frozen=True, slots=True)
class Stale:
    """Why something that the client maintains in the background is not current, and since when."""

    error: Error
    """What keeps it from being current."""
    since: datetime
    """When it was last known to be current, in UTC."""


class Snapshot(Mapping[str, Entry]):
    """The keys of a mirror at one revision, in key order. It never changes."""

    def __init__(self, native: _native.Snapshot) -> None:
        self._native = native

    @property
    def revision(self) -> int:
        """The revision at which the keys had this state."""
        return self._native.revision()

    def document(self, *, indexed_lists: bool = False) -> dict[str, Any]:
        """Return the document that `lograft import` has flattened, with its numbers, booleans and nulls.

        In a mirror of `app/`, the key `app/db/port` becomes `{"db": {"port": 5432}}`. A key that has no type
        is read by the schema of its prefix, or else as in `nested`. Raises `InvalidArgumentError` if a key
        is also a folder, or a key or value is not UTF-8.

        Args:
            indexed_lists: Also return untyped keys `NAME/0`, `NAME/1` and so on as a list.
        """
        return self._native.document(indexed_lists)

    def nested(self, *, indexed_lists: bool = False) -> dict[str, Any]:
        """Like `document`, but values stay text, and every slash makes a folder: `{"db": {"port": "5432"}}`.

        A JSON array is a list, and a null is "". Under a schema, a null is None where the schema names it,
        and is left out elsewhere.

        Args:
            indexed_lists: Return the keys `NAME/0`, `NAME/1` and so on as a list.
        """
        return (self._native.without_types() or self._native).document(indexed_lists)

    def __getitem__(self, key: Data) -> Entry:
        row = self._native.get(key) if isinstance(key, Data) else None
        if row is None:
            raise KeyError(key)
        return new_entry(row)

    def values(self) -> ValuesView[Entry]:
        """Return a view of the entries."""
        return _Values(self)

    def items(self) -> ItemsView[str, Entry]:
        """Return a view of the keys with their entries."""
        return _Items(self)

    def __iter__(self) -> Iterator[str]:
        return map(decode_key, self._native.keys())

    def __len__(self) -> int:
        return self._native.count()

    def __repr__(self) -> str:
        return f"<Snapshot revision={self.revision} keys={len(self)}>"


class _Values(ValuesView[Entry]):
    """Iterates without looking up each key, unlike the view that `Mapping` provides."""

    _mapping: Snapshot

    def __iter__(self) -> Iterator[Entry]:
        return map(new_entry, self._mapping._native.rows())


class _Items(ItemsView[str, Entry]):
    _mapping: Snapshot

    def __iter__(self) -> Iterator[tuple[str, Entry]]:
        return ((entry.key, entry) for entry in self._mapping.values())


def to_entry(row: _native._Entry | None) -> Entry | None:
    return None if row is None else new_entry(row)


def to_stale(row: _native._Stale | None) -> Stale | None:
    if row is None:
        return None
    error, since = row
    return Stale(error, datetime.fromtimestamp(since, timezone.utc))


def encode_schema(schema: Mapping[str, Any] | str) -> str:
    return schema if isinstance(schema, str) else json.dumps(schema, indent=2)


def to_schema(prefix: str, text: str, overrides: str) -> Schema:
    return Schema(prefix, json.loads(text), overrides or None)


def to_entries(rows: list[_native._Entry], revision: int) -> Entries:
    entries = Entries(map(new_entry, rows))
    entries.revision = revision
    return entries


def to_past_change(row: _native._PastChange) -> PastChange:
    key, revision, time_ms, user, (old, old_compacted), (new, new_compacted), cause, message = row
    time = datetime.fromtimestamp(time_ms / 1000, timezone.utc)
    return PastChange(
        key, revision, time, user, to_entry(old), to_entry(new), old_compacted, new_compacted, cause, message
    )
