"""The locks and leases of this process: a thread logs their loss, and they are released at exit."""

from __future__ import annotations

import atexit
import os
import selectors
import sys
import threading
from typing import TYPE_CHECKING

from . import _native
from ._calls import Dispatcher

if TYPE_CHECKING:
    from ._holds import Hold

# These references also keep the garbage collector from releasing a lock that the program relies on.
_holds: set[Hold] = set()
# A signal handler may acquire a lock while the thread starts. It then starts a second one, which is harmless.
_starting = threading.RLock()
_dispatcher: Dispatcher | None = None


def add(hold: Hold) -> None:
    """Monitor a lock or lease until it is lost or released."""
    if sys.is_finalizing():
        # The caller is a destructor, and no thread can start anymore.
        return

    def ended() -> None:
        _holds.discard(hold)
        try:
            hold._log_if_lost()
        except BaseException:
            # A log handler has raised. The other holds still need this thread.
            sys.excepthook(*sys.exc_info())

    dispatcher = _start()
    _holds.add(hold)
    dispatcher.add(hold._native.ended(None), ended)


def holds() -> set[Hold]:
    return _holds.copy()


def _start() -> Dispatcher:
    global _dispatcher
    with _starting:
        if _dispatcher is None:
            dispatcher = Dispatcher()
            threading.Thread(target=_run, args=(dispatcher,), name="lograft-monitor", daemon=True).start()
            _dispatcher = dispatcher
        return _dispatcher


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
