"""Fixtures that give a test its own cluster. pytest loads them wherever this package is installed."""

from collections.abc import Iterator

import pytest

from lograft import Client
from lograft._isolation import isolate
from lograft.testing import TemporaryCluster

_CREDENTIALS = ("TOKEN", "TOKEN_FILE", "USERNAME", "PASSWORD", "CACERT", "CERT", "KEY")


@pytest.fixture(autouse=True)
def _lograft_isolates_first(request: pytest.FixtureRequest) -> None:
    """Starts the isolation before the test's other fixtures, whose setup and cleanup may delete keys too."""
    if "_lograft_isolated" in request.fixturenames:
        request.getfixturevalue("_lograft_isolated")


@pytest.fixture
def _lograft_isolated(monkeypatch: pytest.MonkeyPatch) -> Iterator[TemporaryCluster]:
    with TemporaryCluster() as cluster, isolate(cluster.endpoints):
        _set_environment(monkeypatch, cluster)
        yield cluster


@pytest.fixture
def lograft_cluster(_lograft_isolated: TemporaryCluster, monkeypatch: pytest.MonkeyPatch) -> TemporaryCluster:
    """An empty cluster of one node. During the test, every `lograft.Client()` and the command line use it.

    That includes a client that was created on import. The calls of a client whose explicit endpoints may be
    those of a real cluster raise `InvalidArgumentError`.
    """
    # Another fixture may have changed the variables meanwhile.
    _set_environment(monkeypatch, _lograft_isolated)
    return _lograft_isolated


@pytest.fixture
def lograft_client(lograft_cluster: TemporaryCluster) -> Iterator[Client]:
    """A client of `lograft_cluster`."""
    # A project may have replaced `lograft_cluster` with its own fixture, which isolates nothing.
    with isolate(lograft_cluster.endpoints), Client(lograft_cluster.endpoints) as client:
        yield client


def _set_environment(patch: pytest.MonkeyPatch, cluster: TemporaryCluster) -> None:
    # Inherited credentials belong to another cluster.
    for name in _CREDENTIALS:
        patch.delenv(f"LOGRAFT_{name}", raising=False)
    for name, value in cluster.environment.items():
        patch.setenv(name, value)
