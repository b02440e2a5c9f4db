"""Signing in through an OpenID Connect provider, and changing one's own password."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from selenium.webdriver import Keys

from ..sandbox import request, wait_for


@pytest.fixture(scope="module")
def corp(cluster, shared_page):
    """The issuer `corp`, whose group `dev` may read and write `team/`."""
    port = cluster.sandbox.port()
    consoles = [shared_page.proxy.console_url("n1"), f"{shared_page.proxy.sub_path_url()}ui/"]
    cluster.sandbox.start("provider", sys.executable, Path(__file__).with_name("provider.py"), str(port), *consoles)
    url = f"http://localhost:{port}/o"
    wait_for("the provider", lambda: request(f"{url}/.well-known/openid-configuration").status == 200)
    secret = cluster.directory / "client.secret"
    secret.write_text("secret\n")
    with cluster.auth():
        cluster.run("role", "set", "team", "--read", "team/", "--write", "team/")
        cluster.run("issuer", "set", "corp", url, "--client-id", "console", "--client-secret-file", secret)
        cluster.run("binding", "set", "dev", "--issuer", "corp", "--claim", "groups=dev", "--role", "team")
        yield
        cluster.run("issuer", "remove", "corp")


def visit_provider(page, person):
    page.browser.execute_cdp_cmd("Network.clearBrowserCookies", {})
    page.press("Sign in with corp")
    page.type("#id_username", person)
    page.type("#id_password", person + Keys.ENTER)


def test_a_person_signs_in_returns_to_their_page_and_can_be_signed_out(page, cluster, corp):
    cluster.set("team/limit", "10", token=cluster.token)
    page.browser.get(f"{page.proxy.sub_path_url()}ui/#/keys/team/limit")
    page.wait_for_text("#sign-in", "Sign in with corp")
    page.review("sign-in-provider")
    visit_provider(page, "ann")
    page.wait_for_text("#account", "corp:ann@example.com")
    assert page.browser.current_url == f"{page.proxy.sub_path_url()}ui/#/keys/team/limit"
    page.review("signed-in")

    [login] = [line for line in cluster.run("token", "list").splitlines() if "corp:ann" in line]
    cluster.run("token", "revoke", login.split(",")[0])
    page.wait_for_text("#sign-in", "no longer valid")


def test_a_person_without_a_binding_and_a_foreign_code_are_refused(page, corp):
    page.open()
    visit_provider(page, "bob")
    page.wait_for_text("#sign-in", "matches no binding")

    page.press("Sign in with corp")
    page.wait_for_text("#sign-in", "matches no binding")
    page.browser.execute_cdp_cmd("Network.clearBrowserCookies", {})
    page.press("Sign in with corp")
    page.find("#id_username")
    page.browser.get(f"{page.proxy.console_url('n1')}?code=foreign&state=foreign")
    page.wait_for_text("#sign-in", "not begun in this tab")


def test_a_person_signs_in_to_the_command_line(page, cluster, corp, tmp_path):
    options = {"env": dict(os.environ, XDG_STATE_HOME=str(tmp_path)), "text": True}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(cluster.command("login"), **pipes, **options) as login:
        page.browser.get(next(line.split()[-1] for line in login.stderr if "/ui/" in line))
        visit_provider(page, "ann")
        code = page.find("#sign-in code").text
        page.review("sign-in-terminal")
        assert login.communicate(code)[0].startswith("corp:ann@example.com\n")

    subprocess.run(cluster.command("set", "team/owner", "ann"), check=True, **options)
    assert "corp:ann@example.com" in cluster.run("history", "team/owner")
    subprocess.run(cluster.command("logout"), check=True, **options)
    assert request(f"{cluster.urls['n2']}/v1/kv/team/owner", headers={"authorization": f"Bearer {code}"}).status == 401


def test_an_operator_sees_the_issuers_and_their_bindings(page, cluster, corp):
    page.open("cluster", token=cluster.token)
    page.wait_for_text("#access", "groups=dev")
    page.review("issuers")


def test_a_user_changes_their_own_password_and_stays_signed_in(page, cluster, corp):
    cluster.run("user", "set", "carol", "team")
    cluster.http("POST", "/v1/auth", {"set_password": {"user": "carol", "password": "old"}}, token=cluster.token)
    page.open()
    page.type("#user", "carol")
    page.type("#token", "old" + Keys.ENTER)
    page.find("#sign-out")
    page.review("own-password")
    page.press("Change password…")
    for old in ("guess", "old"):
        for number, text in enumerate((old, "new", "new"), 1):
            page.type(f"dialog label:nth-of-type({number}) input", text)
        page.press("Change")
        if old == "guess":
            page.wait_for_text("dialog", "old password is wrong")
    page.wait_until_gone("dialog")
    page.wait_for_text("#account", "carol")
    cluster.http("POST", "/v1/login", {"user": "carol", "password": "new"})
