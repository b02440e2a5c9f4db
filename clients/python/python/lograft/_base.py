"""The configuration and lifetime that both clients share."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, TypeAlias

from . import _isolation, _monitor
from ._native import Call
from ._native import Client as NativeClient
from ._registration import forget_registrations

Path: TypeAlias = str | os.PathLike[str]


def absolute(path: Path | None) -> str | None:
    """Make a path absolute, because the file is used again later."""
    return None if path is None else os.path.abspath(path)


def _resolve(path: Path | None, variable: str) -> str | None:
    if path is None:
        path = os.environ.get(variable) or None
    return absolute(path)


class BaseClient:
    _is_closed = False
    _has_default_endpoints = False

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        token_file: Path | None = None,
        username: str | None = None,
        password: str | None = None,
        insecure_token: bool = False,
        ca_file: Path | None = None,
        cert_file: Path | None = None,
        key_file: Path | None = None,
        timeout: float | None = None,
        connect_timeout: float | None = None,
    ) -> None:
        """Create a client, which connects when it is first used.

        Args:
            endpoints: `HOST:PORT` or `https://HOST:PORT` of each node, as a list or separated by commas.
                The default is `LOGRAFT_ENDPOINTS`, or else `127.0.0.1:2379`.
            token: The bearer token, which is sent only over TLS or loopback. The default is `LOGRAFT_TOKEN`.
            token_file: A file with the token, which may be replaced. The default is `LOGRAFT_TOKEN_FILE`.
            username: Log in as this user, and again when needed. The default is `LOGRAFT_USERNAME`.
            password: The user's password. The default is `LOGRAFT_PASSWORD`.
            insecure_token: Allow sending the token or password unencrypted to remote nodes.
            ca_file: The CA certificates (PEM). The default is `LOGRAFT_CACERT`, or else the system's.
            cert_file: The client certificate (PEM). The default is `LOGRAFT_CERT`.
            key_file: The key of the client certificate (PEM). The default is `LOGRAFT_KEY`.
            timeout: The seconds that a request may take, including failover and retries. The default is 5.
            connect_timeout: The seconds that connecting to one node may take. The default is 2.
        """
        if endpoints is None:
            endpoints = os.environ.get("LOGRAFT_ENDPOINTS") or _isolation.DEFAULT_ENDPOINT
            self._has_default_endpoints = True
        if username is not None and password is None:
            password = os.environ.get("LOGRAFT_PASSWORD") or None
        if password is not None and username is None:
            username = os.environ.get("LOGRAFT_USERNAME") or None
        self.__setstate__(
            {
                "endpoints": endpoints if isinstance(endpoints, str) else ",".join(endpoints),
                "token": token,
                "token_file": absolute(token_file),
                "username": username,
                "password": password,
                "insecure_token": insecure_token,
                "ca_file": _resolve(ca_file, "LOGRAFT_CACERT"),
                "cert_file": _resolve(cert_file, "LOGRAFT_CERT"),
                "key_file": _resolve(key_file, "LOGRAFT_KEY"),
                "timeout": timeout,
                "connect_timeout": connect_timeout,
            }
        )

    @property
    def _native(self) -> NativeClient:
        isolation = _isolation.current
        if isolation is None or self._is_closed:
            return self._own
        settings = self._settings_in(isolation)
        return self._own if settings is self._settings else isolation.stand_in(self._own, settings)

    def _settings_in(self, isolation: _isolation.Isolation | None) -> dict[str, Any]:
        if isolation is None or isolation.allows(self._settings["endpoints"], self._created_in):
            return self._settings
        return isolation.redirect(self._settings, self._has_default_endpoints)

    def _start_closing(self) -> Call[None] | None:
        self._is_closed = True
        for hold in _monitor.holds():
            if hold._client is self:
                hold._release_for_close()
        forget_registrations(self)
        if isolation := _isolation.current:
            isolation.close_stand_in(self._own)
        return self._own.close()

    def __getstate__(self) -> dict[str, Any]:
        # The process that receives the client does not know of the test.
        return self._settings_in(_isolation.current)

    def __setstate__(self, settings: dict[str, Any]) -> None:
        self._settings: dict[str, Any] = settings
        self._own: NativeClient = NativeClient(**settings)
        self._created_in: _isolation.Isolation | None = _isolation.current

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._settings['endpoints']!r})"
