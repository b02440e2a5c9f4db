"""A temporary cluster for tests. `lograft.pytest_plugin` offers it as a fixture."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import tempfile
import weakref

from ._isolation import temporary_endpoints

__all__ = ["TemporaryCluster"]

_VARIABLES = ("LOGRAFT_ENDPOINTS", "LOGRAFT_CACERT", "LOGRAFT_CERT", "LOGRAFT_KEY")

# The cluster ends with this command, which ends when its stdin is closed. The kernel closes that pipe even
# if this process is killed.
_COMMAND = "printf '%s\\n' " + " ".join(f'"${name}"' for name in _VARIABLES) + "; exec cat"
_lifelines: weakref.WeakSet[io.FileIO] = weakref.WeakSet()


class TemporaryCluster:
    """An empty cluster on free ports, which is ready when the constructor returns.

        with TemporaryCluster() as cluster, lograft.Client(cluster.endpoints) as client:
            client.set("greeting", "hello")

    It runs the program that the variable `LOGRAFT` names, or else `lograft` from `PATH`. With `tls`, it
    requires mutual TLS. The nodes and their data are removed on `close`, and when this process exits or is
    killed. A forked child can use the cluster, but neither stops it nor keeps it running.

    Raises `FileNotFoundError` if the program is missing, and `RuntimeError` if the cluster does not start.
    """

    endpoints: list[str]
    """The client address of each node."""

    environment: dict[str, str]
    """The variables that point `lograft.Client()` and the command line to this cluster."""

    def __init__(self, nodes: int = 1, *, tls: bool = False) -> None:
        arguments = [_find_program(), "cluster", "--temporary", f"--nodes={nodes}"]
        if tls:
            arguments.append("--tls")

        self.endpoints = []
        reader, writer = os.pipe()
        self._lifeline = io.FileIO(writer, "w")
        _lifelines.add(self._lifeline)
        with io.FileIO(reader) as stdin, tempfile.TemporaryFile() as log:
            # In its own session, the cluster survives a Ctrl-C, so the caller's cleanup can still use it.
            self._process = subprocess.Popen(
                [*arguments, "--", "/bin/sh", "-c", _COMMAND],
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,
            )
            try:
                self.environment = self._read_environment()
            except BaseException:
                self.close()
                raise
            if not self.environment:
                self.close()
                log.seek(0)
                why = log.read().decode(errors="replace").strip()
                raise RuntimeError(f"the temporary cluster did not start: {why}")

        self.endpoints = self.environment["LOGRAFT_ENDPOINTS"].split(",")
        temporary_endpoints.update(self.endpoints)

    def _read_environment(self) -> dict[str, str]:
        assert self._process.stdout is not None
        with self._process.stdout as output:
            values = {name: os.fsdecode(output.readline()).rstrip("\n") for name in _VARIABLES}
        return {name: value for name, value in values.items() if value}

    def close(self) -> None:
        """Stops the nodes and removes their data. A second call does nothing."""
        if self._lifeline.closed:
            return
        self._lifeline.close()
        temporary_endpoints.difference_update(self.endpoints)
        # A cluster that is still starting does not read the pipe yet.
        self._process.terminate()
        self._process.wait()

    def __enter__(self) -> TemporaryCluster:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<TemporaryCluster {','.join(self.endpoints)}>"


def _find_program() -> str:
    configured = os.environ.get("LOGRAFT")
    program = shutil.which(configured or "lograft")
    if program is not None:
        return program
    if configured:
        raise FileNotFoundError(f"LOGRAFT is {configured!r}, which is not an executable file")
    raise FileNotFoundError(
        "a temporary cluster needs the `lograft` program, which this package does not include: "
        "add it to PATH, or set LOGRAFT to its path"
    )


def _close_inherited_lifelines() -> None:
    for lifeline in _lifelines:
        lifeline.close()


os.register_at_fork(after_in_child=_close_inherited_lifelines)
