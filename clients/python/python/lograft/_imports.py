"""The arguments and the result of an import, a copy or a move."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypedDict

from . import _native
from ._base import Path
from ._data import Data, decode_key, encode_schema
from ._errors import InvalidArgumentError

if TYPE_CHECKING:
    from ._native import _Report

Source: TypeAlias = Path | tuple[str, Data] | Mapping[str, Any]
Format: TypeAlias = Literal[
    "jsonl", "json", "yaml", "nested-json", "toml", "env", "properties", "consul", "etcd"
]


class SharedOptions(TypedDict, total=False):
    """The keyword arguments that `import_files`, `copy` and `move` have in common."""

    prune: bool
    """Also delete the keys of the target that the source lacks, except those with a lease or a TTL."""
    exclude: Sequence[Data]
    """The keys and folders to leave out on both sides, named with or without the prefix."""
    dry_run: bool
    """Only return the plan, and check it against the schemas."""
    if_plan: str | None
    """Raise `ConditionFailedError` unless the plan has this `plan_hash` of a dry run. Implies `yes`."""
    yes: bool
    """Confirm the deletion of more than half of the keys, or of any although an exclusion matches none."""
    atomic: bool
    """Refuse a plan that takes several transactions."""
    message: str
    """Why the change is made, for the history."""


class ImportOptions(SharedOptions, total=False):
    """The keyword arguments of `import_files`."""

    format: Format | None
    """The format of all sources. By default, their names and contents decide."""
    documents: Sequence[int]
    """The documents to merge from each YAML or properties file. The first is 1."""
    indexed_lists: bool
    """Store the items of a nested list as the keys `NAME/0`, `NAME/1` and so on."""
    allow_empty: bool
    """Accept a file that is empty."""
    schema: Mapping[str, Any] | str | None
    """Also set this JSON Schema for the prefix, in the same revision."""
    overrides: str | None
    """The overrides of that schema, as for `set_schema`."""


class CopyOptions(SharedOptions, total=False):
    """The keyword arguments of `copy` and `move`."""

    prefix: bool
    """Treat the source and the target as prefixes."""
    permanent: bool
    """Make the keys that have a TTL permanent."""
    keep_ttls: bool
    """Let a key with a TTL replace a permanent one, which then expires."""


_SHARED: SharedOptions = {
    "prune": False,
    "exclude": (),
    "dry_run": False,
    "if_plan": None,
    "yes": False,
    "atomic": False,
    "message": "",
}
_IMPORT: ImportOptions = {
    "format": None,
    "documents": (),
    "indexed_lists": False,
    "allow_empty": False,
    "schema": None,
    "overrides": None,
}
_COPY: CopyOptions = {"prefix": False, "permanent": False, "keep_ttls": False}


@dataclass(frozen=True, slots=True)
class Report:
    """What an import, a copy or a move has done, or in a dry run would do."""

    added: list[str]
    changed: list[str]
    """The keys that get another value, type or deadline."""
    removed: list[str]
    """The keys that are deleted, with the sources of a move."""
    unchanged: int
    schemas: list[str]
    """The prefixes that get a schema."""
    revisions: list[int]
    """The revisions that were written. There is none in a dry run, or if nothing differed."""
    warnings: list[str]
    irreversible: bool
    """Whether the history cannot keep the replaced values for an undo."""
    plan_hash: str
    """Pass it as `if_plan` to apply exactly this plan."""

    @property
    def has_changes(self) -> bool:
        """Whether any key or schema differs."""
        return bool(self.added or self.changed or self.removed or self.schemas)


def to_report(row: _Report) -> Report:
    added, changed, removed = ([decode_key(key) for key in keys] for keys in row[0])
    return Report(added, changed, removed, *row[1:])


def _with_defaults(options: Mapping[str, object], own: Mapping[str, object]) -> dict[str, Any]:
    defaults = {**_SHARED, **own}
    if unknown := options.keys() - defaults.keys():
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    if isinstance(options.get("exclude"), (str, bytes)):
        raise TypeError("exclude must be a sequence of names, not one name")
    return {**defaults, **options}


def _source(source: Source) -> Path | tuple[str, Data]:
    if isinstance(source, Mapping):
        return "mapping.json", json.dumps(source, allow_nan=False, indent=1)
    return source if isinstance(source, tuple) else os.path.abspath(source)


def start_import(
    client: _native.Client, prefix: Data, sources: Sequence[Source], options: ImportOptions
) -> _native.Call[_Report]:
    given = _with_defaults(options, _IMPORT)
    if given["schema"] is not None:
        given["schema"] = encode_schema(given["schema"])
    if given["format"] is None and all(isinstance(source, Mapping) for source in sources):
        given["format"] = "nested-json"
    has_mapping = any(isinstance(source, Mapping) for source in sources)
    if has_mapping and given["format"] not in (None, "nested-json", "json", "yaml"):
        raise InvalidArgumentError(
            f"a mapping cannot be read as {given['format']}: let the names of the files decide"
        )
    return client.import_files(prefix, [_source(source) for source in sources], given, given)


def start_copy(
    client: _native.Client, source: Data, target: Data, options: CopyOptions, *, is_move: bool
) -> _native.Call[_Report]:
    given = _with_defaults(options, _COPY)
    return client.copy(source, target, is_move, given, given)
