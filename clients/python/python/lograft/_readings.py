"""Gives a pydantic model the type that it asks for, where a document has another or none.

pydantic converts "10" to an `int` by itself, but not to a `Literal[10]`, nor to any type in strict mode, nor
10 to a `str`. Its errors say where it wants another type.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

from . import _native


class Readings:
    """The documents that one state of a mirror can stand for."""

    def __init__(self, snapshot: _native.Snapshot, prefix: bytes, indexed_lists: bool) -> None:
        self._snapshot = snapshot
        self._prefix = prefix
        self._indexed_lists = indexed_lists
        self._converted: set[tuple[str, ...]] = set()

    def after(self, error: BaseException) -> dict[str, Any] | None:
        """Return a document without the mismatched types of a pydantic error, if there is a new one."""
        try:
            problems = error.errors()  # type: ignore[attr-defined]
            places = [_place(each) for each in problems if _is_mismatch(each["type"])]
        except Exception:
            return None
        # The parser may have changed the last document.
        document = self._snapshot.document(self._indexed_lists)
        paths = {_path(document, place) for place in places} - {()}
        if paths <= self._converted:
            return None
        self._converted |= paths
        return {name: self._read(part, (name,)) for name, part in document.items()}

    def _read(self, part: Any, path: tuple[str, ...]) -> Any:
        row = self._snapshot.get(self._prefix + "/".join(path).encode())
        if row is not None:
            return _other_type(part, row[1].decode()) if path in self._converted else part
        members = {name: self._read(member, (*path, name)) for name, member in _members(part).items()}
        indexes = [str(index) for index in range(len(members))]
        if members.keys() == set(indexes) and isinstance(part, list) != (path in self._converted):
            return [members[index] for index in indexes]
        return members


def _is_mismatch(problem: str) -> bool:
    return problem.endswith("_type") or problem in ("literal_error", "enum", "union_tag_invalid")


def _place(problem: dict[str, Any]) -> list[object]:
    tag = problem.get("ctx", {}).get("discriminator")
    return [*problem["loc"], tag.strip("'")] if tag else problem["loc"]


def _members(part: Any) -> dict[str, Any]:
    if isinstance(part, list):
        return {str(index): item for index, item in enumerate(part)}
    return part if isinstance(part, dict) else {}


def _path(part: Any, place: Iterable[object]) -> tuple[str, ...]:
    """Follow the location of an error, which also names the alternatives of unions."""
    names = []
    for name in map(str, place):
        if name in (members := _members(part)):
            names.append(name)
            part = members[name]
    return tuple(names)


def _other_type(value: Any, text: str) -> Any:
    if not isinstance(value, str):
        return text
    try:
        parsed = json.loads(text)
    except (ValueError, RecursionError):
        return text
    return parsed if isinstance(parsed, bool | int | float) or parsed == {} else text
