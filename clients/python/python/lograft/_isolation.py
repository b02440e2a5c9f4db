"""Keeps a test that has a temporary cluster away from the real one. `lograft.pytest_plugin` turns this on."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import threading
from collections.abc import Iterator
from typing import Any

from . import _native
from ._errors import InvalidArgumentError

DEFAULT_ENDPOINT = "127.0.0.1:2379"

temporary_endpoints: set[str] = set()
"""The endpoints of all temporary clusters that are open."""

current: Isolation | None = None
"""The isolation of the running test. It holds for all threads."""


class Isolation:
    """Decides for each call of each client which cluster it reaches."""

    def __init__(self, endpoints: list[str]) -> None:
        self._endpoints = ",".join(endpoints)
        self._real = _addresses(f"{os.environ.get('LOGRAFT_ENDPOINTS', '')},{DEFAULT_ENDPOINT}")
        self._lock = threading.Lock()
        self._stand_ins: dict[_native.Client, _native.Client] = {}

    def allows(self, endpoints: str, created_in: Isolation | None) -> bool:
        """Whether a client may reach its own endpoints: a temporary cluster, or the test's local server."""
        others = _addresses(endpoints) - _addresses(",".join(temporary_endpoints))
        if created_in is not self:
            return not others
        return all(_is_loopback(address) and address not in self._real for address in others)

    def redirect(self, settings: dict[str, Any], has_default_endpoints: bool) -> dict[str, Any]:
        """Return the settings that replace those of a client which is not allowed."""
        if not has_default_endpoints:
            raise InvalidArgumentError(
                f"this test has a temporary cluster, so it must not reach {settings['endpoints']}, which may "
                "be a real one: create the client without endpoints, or with `lograft_cluster.endpoints`"
            )
        # The credentials belong to the real cluster.
        credentials = ("token", "token_file", "username", "password", "ca_file", "cert_file", "key_file")
        return settings | dict.fromkeys(credentials) | {"endpoints": self._endpoints}

    def stand_in(self, own: _native.Client, settings: dict[str, Any]) -> _native.Client:
        """Return the client that replaces `own` until the test ends."""
        with self._lock:
            if own not in self._stand_ins:
                self._stand_ins[own] = _native.Client(**settings)
            return self._stand_ins[own]

    def close_stand_in(self, own: _native.Client) -> None:
        with self._lock:
            stand_in = self._stand_ins.pop(own, None)
        if stand_in is not None and (closing := stand_in.close()):
            closing.wait()

    def close(self) -> None:
        for own in list(self._stand_ins):
            self.close_stand_in(own)


@contextlib.contextmanager
def isolate(endpoints: list[str]) -> Iterator[None]:
    """Redirect clients to `endpoints`, unless they are isolated already."""
    global current
    if current is not None:
        yield
        return
    isolation = current = Isolation(endpoints)
    try:
        yield
    finally:
        current = None
        isolation.close()


def _addresses(endpoints: str) -> set[str]:
    """Spell each endpoint as `HOST:PORT`, with one name for `localhost`."""
    addresses = (each.strip().lower().rpartition("://")[2].rstrip("/") for each in endpoints.split(","))
    parts = (address.rpartition(":") for address in addresses if address)
    return {f"{'127.0.0.1' if host in ('localhost', '[::1]') else host}:{port}" for host, _, port in parts}


def _is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address.rpartition(":")[0]).is_loopback
    except ValueError:
        return False
