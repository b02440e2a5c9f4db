"""The options and fixtures that all tests share."""

import contextlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from .cluster import Cluster
from .sandbox import REPO, Sandbox, isolate

# `isolate` removes variables that name the programs, and that installers need.
ENVIRONMENT = dict(os.environ)


def pytest_addoption(parser):
    group = parser.getgroup("lograft")
    group.addoption("--pictures", type=Path, metavar="DIR", help="console: save screenshots in DIR")
    group.addoption("--ui", type=Path, metavar="DIR", help="console: serve its files from DIR instead of the binary")
    group.addoption("--chart", type=Path, metavar="DIR", help="console: the Helm chart whose values capture.py shows")
    group.addoption("--minutes", type=int, default=45, help="endurance: the length of the schedule, at least 4")
    group.addoption("--endpoints", metavar="HOST:PORT,…", help="container_memory: the nodes to fill")
    group.addoption("--data-limit-bytes", type=int, metavar="N", help="container_memory: their data limit")


def pytest_configure(config):
    if config.getoption("minutes") < 4:
        raise pytest.UsageError("--minutes must be at least 4")
    isolate()


def script(name, *arguments):
    return subprocess.check_output([REPO / "scripts" / name, *arguments], env=ENVIRONMENT, text=True).strip()


def program(name):
    return Path(shutil.which(name) or name).absolute()


def install(*names):
    """Installs missing tools, and returns the directory that has them."""
    for name in names:
        script("install-tools", name)
    return Path(ENVIRONMENT.get("CARGO_TARGET_DIR") or REPO / "target").resolve()


@contextlib.contextmanager
def temporary_sandbox(session):
    """Keeps the directory if a test fails. PostgreSQL's user could not enter pytest's `tmp_path`."""
    failures = session.testsfailed
    with Sandbox(Path(tempfile.mkdtemp(prefix="lograft-pytest-"))) as sandbox:
        print(f"\nthe logs are in {sandbox.directory}", flush=True)
        yield sandbox
    if session.testsfailed == failures:
        shutil.rmtree(sandbox.directory)


@pytest.fixture(scope="session")
def lograft():
    return program(ENVIRONMENT["LOGRAFT"])


@pytest.fixture(scope="session")
def previous_lograft():
    return program(ENVIRONMENT.get("LOGRAFT_PREVIOUS") or script("release-parts/previous-release"))


@pytest.fixture
def tools(request):
    return install(*request.node.get_closest_marker("tools").args)


@pytest.fixture
def sandbox(request):
    with temporary_sandbox(request.session) as sandbox:
        yield sandbox


@pytest.fixture
def cluster(sandbox, lograft):
    return Cluster(sandbox, lograft).start().wait_until_ready()
