"""Waiting for a condition."""

import contextlib
import time

from selenium.common.exceptions import NoSuchElementException, StaleElementReferenceException

TIMEOUT = 30


def until(what, holds, limit=TIMEOUT):
    """Waits until `holds()` returns a truthy value, and returns that value."""
    deadline = time.monotonic() + limit
    while True:
        with contextlib.suppress(NoSuchElementException, StaleElementReferenceException):
            if found := holds():
                return found
        assert time.monotonic() < deadline, f"{what}: not within {limit} s"
        time.sleep(0.05)
