"""Fixtures that give a test its own cluster. pytest loads them wherever this package is installed."""

from collections.abc import Iterator

import pytest

from lograft import Client
from lograft.testing import TemporaryCluster

_CREDENTIALS = ("TOKEN", "TOKEN_FILE", "USERNAME", "PASSWORD", "CACERT", "CERT", "KEY")


@pytest.fixture
def lograft_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[TemporaryCluster]:
    """An empty cluster of one node. During the test, `lograft.Client()` and the command line use it.

    A client that was created before the test, such as on import, keeps its own endpoints.
    """
    # Inherited credentials belong to another cluster.
    for name in _CREDENTIALS:
        monkeypatch.delenv(f"LOGRAFT_{name}", raising=False)
    with TemporaryCluster() as cluster:
        for name, value in cluster.environment.items():
            monkeypatch.setenv(name, value)
        yield cluster


@pytest.fixture
def lograft_client(lograft_cluster: TemporaryCluster) -> Iterator[Client]:
    """A client of `lograft_cluster`."""
    with Client(lograft_cluster.endpoints) as client:
        yield client
