"""Runs the parser of a mirror."""

from __future__ import annotations

import inspect
import threading
import traceback
from collections.abc import Callable, Iterable
from typing import Any, Generic, TypeAlias, TypeVar

from . import _native
from ._data import Data
from ._errors import Error
from ._readings import Readings

V = TypeVar("V")
Parse: TypeAlias = Callable[[dict[str, Any]], V]


class Parser(Generic[V]):
    """Parses each state in a thread, which ends with the mirror."""

    value: V

    def __init__(self, native: _native.Parser, prefix: Data, parse: Parse[V], indexed_lists: bool) -> None:
        self._prefix = _native.encode(prefix)
        self._parse = parse
        self._indexed_lists = indexed_lists
        threading.Thread(target=self._run, args=[native], name="lograft-parse", daemon=True).start()

    def _run(self, native: _native.Parser) -> None:
        failure = None
        while (snapshot := native.next(failure).wait()) is not None:
            failure = self._try(snapshot)
            # The function may expect text.
            if failure and (untyped := snapshot.without_types()) and not self._try(untyped):
                failure = None

    def _try(self, snapshot: _native.Snapshot) -> str | None:
        try:
            document = snapshot.document(self._indexed_lists)
        except (Error, ValueError) as error:
            # Python refuses an integer with thousands of digits.
            return str(error)
        readings = Readings(snapshot, self._prefix, self._indexed_lists)
        while True:
            try:
                value = self._parse(document)
                break
            except BaseException as error:
                other = readings.after(error)
                if other is None:
                    return _describe(error, document)
                document = other
        if inspect.iscoroutine(value):
            value.close()
            return "`parse` must not be a coroutine function"
        self.value = value
        return None


def _describe(error: BaseException, document: object) -> str:
    """Say what is wrong without the exception's message, which may quote a password."""
    try:
        # pydantic names each field, and a code for its problem.
        problems = error.errors()  # type: ignore[attr-defined]
        return ", ".join(f"{_field(each['loc'], document)}: {each['type']}" for each in problems)
    except Exception:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        return f"{type(error).__name__} in {frame.name} at {frame.filename}:{frame.lineno}"


def _field(path: Iterable[object], part: object) -> str:
    """Name a field by its key. The path may continue into a value that is JSON."""
    names = []
    for name in path:
        if not isinstance(part, dict):
            break
        names.append(str(name))
        part = part.get(name)
    return ".".join(names) or "(all)"
