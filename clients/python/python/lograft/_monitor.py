"""A thread that logs what happens in the background, and the release of locks and leases at exit."""

from __future__ import annotations

import atexit
import logging
import os
import selectors
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from . import _native
from ._calls import Dispatcher
from ._errors import Error

if TYPE_CHECKING:
    from ._holds import Hold

logger = logging.getLogger("lograft")

# These references also keep the garbage collector from releasing a lock that the program relies on.
_holds: set[Hold] = set()
# A signal handler may acquire a lock while the thread starts. It then starts a second one, which is harmless.
_starting = threading.RLock()
_dispatcher: Dispatcher | None = None


def add(hold: Hold) -> None:
    """Monitor a lock or lease until it is lost or released."""

    def ended() -> None:
        _holds.discard(hold)
        with _surviving_handlers():
            hold._log_if_lost()

    if dispatcher := start():
        _holds.add(hold)
        dispatcher.add(hold._native.ended(None), ended)


def holds() -> set[Hold]:
    return _holds.copy()


def start() -> Dispatcher | None:
    """Start the thread. Whatever lives long does that, so that its messages are logged."""
    global _dispatcher
    if sys.is_finalizing():
        # The caller is a destructor, and no thread can start anymore.
        return None
    with _starting:
        if _dispatcher is None:
            dispatcher = Dispatcher()
            _forward_messages(dispatcher)
            threading.Thread(target=_run, args=(dispatcher,), name="lograft-monitor", daemon=True).start()
            _dispatcher = dispatcher
        return _dispatcher


@contextmanager
def logging_errors(what: str) -> Iterator[None]:
    """Only log a failure to clean up, because it does not affect the work that was done."""
    try:
        yield
    except Error as error:
        logger.warning("%s: %s", what, error)


@contextmanager
def _surviving_handlers() -> Iterator[None]:
    try:
        yield
    except BaseException:
        # A log handler has raised. Later messages still need this thread.
        sys.excepthook(*sys.exc_info())


def _forward_messages(dispatcher: Dispatcher) -> None:
    call = _native.log_messages()

    def received() -> None:
        for level, message in call.wait():
            with _surviving_handlers():
                logger.log(level, "%s", message)
        _forward_messages(dispatcher)

    dispatcher.add(call, received)


def _run(dispatcher: Dispatcher) -> None:
    with selectors.DefaultSelector() as selector:
        selector.register(dispatcher, selectors.EVENT_READ)
        while True:
            selector.select()
            dispatcher.dispatch()


def _reset() -> None:
    global _dispatcher, _starting
    _holds.clear()
    _starting = threading.RLock()
    _dispatcher = None


def _shut_down() -> None:
    _native.shut_down([hold._native.release() for hold in holds()])
    _reset()


os.register_at_fork(after_in_child=_reset)
atexit.register(_shut_down)
