"""One cluster and one browser for all tests of the console."""

import pytest

from ..cluster import Cluster
from ..conftest import install, temporary_sandbox
from .browser import Page, start_browser
from .proxy import Proxy
from .seed import seed


@pytest.fixture(scope="package")
def shared_sandbox(request):
    with temporary_sandbox(request.session) as sandbox:
        yield sandbox


@pytest.fixture(scope="package")
def cluster(shared_sandbox, lograft):
    cluster = Cluster(shared_sandbox, lograft).start().wait_until_ready()
    seed(cluster)
    return cluster


@pytest.fixture(scope="package")
def shared_page(cluster, pytestconfig):
    tools = install("browser")
    proxy = Proxy(cluster, pytestconfig.getoption("ui")).start(tools / "proxies/usr/sbin/nginx")
    with start_browser() as browser:
        yield Page(browser, proxy, pytestconfig.getoption("pictures"))


@pytest.fixture
def page(shared_page, request):
    failures = request.session.testsfailed
    shared_page.reset()
    yield shared_page

    errors = shared_page.script_errors()
    if errors or request.session.testsfailed > failures:
        print(shared_page.text("body")[:1500], flush=True)
        shared_page.picture(f"failed-{request.path.stem}.{request.node.name}")
    assert not errors
