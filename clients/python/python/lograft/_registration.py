"""Keys that exist for as long as their process runs."""

from __future__ import annotations

import asyncio
import inspect
import os
import signal
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import Future
from typing import TYPE_CHECKING, TypeAlias

from . import _monitor, _native
from ._calls import AsyncOnly, finish
from ._data import Data, Stale, to_stale
from ._errors import InvalidArgumentError

if TYPE_CHECKING:
    from typing_extensions import Self

    from ._base import BaseClient

Check: TypeAlias = str | Callable[[], object]

# A check function is not called while this many of its calls hang.
MAX_HANGING_CHECKS = 16

# These references keep the garbage collector from deleting a key that the program relies on.
_open: set[_BaseRegistration] = set()


def forget_registrations(client: BaseClient) -> None:
    _open.difference_update([each for each in _open.copy() if each._client is client])


def native_check(
    check: Check | None, interval: float, timeout: float, drain: float | None
) -> tuple[str | None, float, float] | None:
    """Validate the arguments of `register`, and return those of its check."""
    if drain is not None and not drain >= 0:
        raise InvalidArgumentError(f"expected 0 or more seconds, not {drain}")
    if not (interval > 0 and timeout > 0):
        raise InvalidArgumentError("check_interval and check_timeout must be above 0")
    if check is None:
        return None
    return (None if callable(check) else check), interval, timeout


def _failure(result: object) -> str | None:
    if inspect.iscoroutine(result):
        result.close()
        return "it returns a coroutine, which needs an AsyncClient"
    return None if result is None or result else f"it has returned {result!r}"


class _StopHandler:
    """Drains the registrations, and then passes the signal on to the handler that it has replaced."""

    def __init__(self) -> None:
        self._previous: dict[int, Callable[..., object] | int] = {}
        self._draining: threading.Thread | None = None
        self._is_drained = False

    @classmethod
    def install(cls) -> None:
        # Only the main thread can handle signals. Test clients run a service in another one.
        is_main = threading.current_thread() is threading.main_thread()
        if not is_main or isinstance(signal.getsignal(signal.SIGTERM), cls):
            return
        # An event loop learns of the signal through a file descriptor, whatever the handler is.
        if _is_handled_by_event_loop(signal.SIGTERM):
            _monitor.logger.warning("the event loop handles SIGTERM: call drain() in its handler instead")
            return

        numbers = [signal.SIGTERM]
        # Some supervisors stop a service with SIGINT. On a terminal, it is Ctrl-C, which should not wait.
        is_ignored = signal.getsignal(signal.SIGINT) == signal.SIG_IGN
        if not (os.isatty(0) or is_ignored or _is_handled_by_event_loop(signal.SIGINT)):
            numbers.append(signal.SIGINT)

        handler = cls()
        for number in numbers:
            handler._previous[number] = signal.getsignal(number) or signal.SIG_DFL
            signal.signal(number, handler)

    @classmethod
    def uninstall(cls) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            if isinstance(handler := signal.getsignal(number), cls):
                signal.signal(number, handler._previous[number])

    def __call__(self, number: int, _frame: object) -> None:
        if self._is_drained:
            self.uninstall()
            signal.signal(number, self._previous[number])
            signal.raise_signal(number)
        # A worker often gets two signals: from the service manager, and from its parent.
        elif self._draining is None:
            self._draining = threading.Thread(
                target=self._drain, args=[number], name="lograft-drain", daemon=True
            )
            self._draining.start()

    def _drain(self, number: int) -> None:
        try:
            calls = [each._native.drain(each._drain) for each in _open.copy() if each._drain is not None]
            for call in filter(None, calls):
                call.wait()
        finally:
            self._is_drained = True
            os.kill(os.getpid(), number)


def _is_handled_by_event_loop(number: int) -> bool:
    return "sighandler" in getattr(signal.getsignal(number), "__name__", "")


os.register_at_fork(after_in_child=_StopHandler.uninstall)


class _BaseRegistration(ABC):
    def __init__(
        self,
        client: BaseClient,
        key: Data,
        native: _native.Registration,
        check: Check | None,
        check_timeout: float,
        drain: float | None,
    ) -> None:
        self._client = client
        self._key = key
        self._native = native
        self._check_timeout = check_timeout
        self._drain = drain
        self._check_threads = threading.Semaphore(MAX_HANGING_CHECKS)
        _open.add(self)
        _monitor.start()
        if drain is not None:
            _StopHandler.install()
        if callable(check):
            self._start_check(check)

    @abstractmethod
    def _start_check(self, check: Callable[[], object]) -> None: ...

    def _call(self, check: Callable[[], object]) -> Future[object]:
        """Call a check in a new thread. In a pool, it would queue behind other work, and hold up the exit."""
        future: Future[object] = Future()

        def run() -> None:
            try:
                future.set_result(check())
            except Exception as error:
                future.set_exception(error)
            finally:
                self._check_threads.release()

        if not self._check_threads.acquire(blocking=False):
            raise RuntimeError(f"{MAX_HANGING_CHECKS} calls of the check have not returned")
        future.set_running_or_notify_cancel()
        threading.Thread(target=run, name="lograft-check", daemon=True).start()
        return future

    @property
    def stale(self) -> Stale | None:
        """Why the key may be missing or have another value, and since when, or `None` if it is registered."""
        return to_stale(self._native.stale())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._key!r}>"


class Registration(_BaseRegistration):
    """A key that exists until the end of its `with` block, or until it or its client is closed.

    The key is written again after an outage, a pause, a restore or a deletion. A new registration takes it
    over from another process, which then logs a warning and stands by.
    """

    def _start_check(self, check: Callable[[], object]) -> None:
        threading.Thread(target=self._run_check, args=[check], name="lograft-check", daemon=True).start()

    def _run_check(self, check: Callable[[], object]) -> None:
        run, failure = 0, None
        while run := self._native.next_run(run, failure).wait():
            try:
                failure = _failure(self._call(check).result(self._check_timeout))
            except Exception as error:
                failure = repr(error)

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

    def drain(self, seconds: float = 3) -> None:
        """Delete the key, and wait until callers have noticed. An outage does not prolong the wait."""
        _open.discard(self)
        if draining := self._native.drain(seconds):
            draining.wait()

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

    def _start_check(self, check: Callable[[], object]) -> None:
        self._checking = asyncio.create_task(self._run_check(check))

    async def _run_check(self, check: Callable[[], object]) -> None:
        run, failure = 0, None
        while run := await finish(self._native.next_run(run, failure)):
            try:
                result = await asyncio.wait_for(asyncio.wrap_future(self._call(check)), self._check_timeout)
                if inspect.isawaitable(result):
                    result = await asyncio.wait_for(result, self._check_timeout)
                failure = _failure(result)
            except Exception as error:
                failure = repr(error)

    async def wait(self, timeout: float | None = None) -> int:
        """Wait until the key is registered, and return a revision for `AsyncMirror.wait_for`."""
        return await finish(self._native.wait(timeout))

    async def update(self, value: Data) -> int | None:
        """Change the value. Return a revision, or `None` if the value will be stored as soon as possible."""
        return await finish(self._native.update(value))

    async def drain(self, seconds: float = 3) -> None:
        """Delete the key, and wait until callers have noticed. An outage does not prolong the wait."""
        _open.discard(self)
        if draining := self._native.drain(seconds):
            await finish(draining)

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
