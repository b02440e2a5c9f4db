"""Releases that are deployed in both ways, each in a namespace of its own."""

import os

import pytest

from ..sandbox import run
from .release import Release, RenderedRelease


def pytest_runtest_setup():
    if "RIG_STATE" not in os.environ:
        pytest.fail("these tests run inside their Kubernetes node: use scripts/soak-parts/helm-test")


@pytest.fixture(params=[Release, RenderedRelease], ids=["helm", "rendered"])
def new_release(request, sandbox):
    """Returns a function that prepares a release. The sandbox keeps the pods' last state and logs."""
    releases = []

    def prepare():
        releases.append(request.param(sandbox))
        return releases[-1]

    yield prepare
    for release in releases:
        (sandbox.directory / f"{release.namespace}.log").write_text(release.describe())
        release.kubectl("delete", "statefulsets,jobs,pods", "--all", "--wait=false", "--grace-period=1")
        run("kubectl", "delete", "namespace", release.namespace, "--wait=false")


@pytest.fixture
def release(new_release):
    return new_release()
