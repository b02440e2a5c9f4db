"""The frame: URLs, health, signing in, and permissions."""

from selenium.webdriver.common.keys import Keys

from .browser import HOSTILE
from .waiting import until

VIEWS = {
    "overview": "Overview",
    "traffic": "Traffic",
    "keys": "Keys",
    "history": "History",
    "locks": "Locks and leases",
    "cluster": "Cluster",
}


def test_every_view_has_a_url(page, cluster):
    page.open()
    until("the first view", lambda: page.route() == "overview")
    for route, title in VIEWS.items():
        page.click("#nav a", title)
        page.find(f"#view[data-view={route}] h1")
        assert page.route() == route
        assert page.texts("#nav [aria-current]") == [title]
    page.browser.refresh()
    page.wait_for_text("h1", "Cluster")
    page.browser.back()
    page.wait_for_text("h1", "Locks and leases")
    page.open("constructor")
    page.wait_for_text("#view", "Page not found")


def test_keys_survive_urls_and_display(page, cluster):
    page.open()
    source = """return Promise.all([import("./format.js"), import("./api.js")]).then(([format, { href }]) => {
        const keys = arguments[0].map((bytes) => format.bytesToKey(Uint8Array.from(bytes)));
        const bytes = (key) => [...format.keyToBytes(key)];
        const viaUrl = (key) => format.percentDecode(new URL(href("keys", key), location).hash.slice("#/keys/".length));
        return [keys.map(viaUrl).map(bytes), keys.map(format.showKey).map(format.parseKey).map(bytes)];
    })"""
    keys = [
        list(key) for key in (bytes(range(256)), b"a/../%2F?#+ ", rb"\x41\\", "\ufeffé\u202e🔑".encode(), b"\xc3/\xa9")
    ]
    assert page.script(source, keys) == [keys, keys]


def test_ten_tabs_work(page, cluster):
    cluster.set("tabs/key", "first")
    shows = lambda value: value in page.script("return [...document.querySelectorAll('textarea')].map((e) => e.value)")
    windows = []
    for _ in range(10):
        windows.append(page.new_tab("window"))
        page.open("keys/tabs/key")
        until("the value", lambda: shows("first"))
    cluster.set("tabs/key", "second")
    for window in windows:
        page.browser.switch_to.window(window)
        until("the new value", lambda: shows("second"))
        page.wait_for_text("#health", "3 of 3 nodes answer")


def test_hanging_node_is_greyed_out(page, cluster):
    page.open("overview")
    page.wait_for_text("#health", "3 of 3 nodes answer")
    page.wait_for_text("#members", "n3")
    with cluster.hanging("n1"):
        page.wait_for_text("#stale", "This node does not answer")
        page.wait_for_text("#health", "Last answer")
        assert "3 of 3" not in page.text("#health")
        assert "grayscale" in page.find("#view").value_of_css_property("filter")
        age = page.text("#stale")
        until("a growing age", lambda: page.text("#stale") != age)
        page.review("stale")
    page.wait_until_gone("body.stale")
    page.wait_for_text("#health", "3 of 3 nodes answer")


def test_sub_path(page, cluster):
    page.browser.get(page.proxy.sub_path_url())
    page.wait_for_text("#health", "3 of 3 nodes answer")
    assert page.browser.current_url == f"{page.proxy.sub_path_url()}ui/#/overview"
    for title, words in (("Keys", "config"), ("Locks and leases", "db-migration"), ("Cluster", "Leader")):
        page.press(title)
        page.wait_for_text("#view", words)
    page.browser.get(f"{page.proxy.sub_path_url()}ui")
    page.wait_for_text("#health", "3 of 3 nodes answer")


def test_user_with_one_prefix(page, cluster):
    token = cluster.add_user("flags", "--read", "flags/")
    with cluster.auth():
        page.open("overview", token=token)
        page.wait_for_text("#health", "Connected")
        page.wait_for_text("#account", "flags")
        page.wait_for_text("#view", "flags")
        assert page.route().startswith("keys")
        assert page.texts("#nav a") == ["Keys", "History", "Locks and leases"]
        page.open("locks")
        page.wait_for_text("#locks", "No lock is held")
        page.wait_for_text("#leases", "catalog-0")
        page.open("cluster")
        page.wait_for_text("#view", "Permission denied")
        assert not [request for request in page.requests() if "/v1/cluster" in request]
        page.press("Sign out")
        page.find("#token")
        assert page.script("return sessionStorage.length") == 0
        assert "flags" not in page.text("body")
        assert page.script("return location.hash") == "#/"


def test_invalid_and_revoked_tokens(page, cluster):
    token = cluster.add_user("leaver", "--observer")
    with cluster.auth():
        page.open("cluster")
        page.type("#token", "wrong" + Keys.ENTER)
        page.wait_for_text("#sign-in", "This token was not accepted")
        page.review("sign-in")
        page.type("#token", token + Keys.ENTER)
        page.wait_for_text("h1", "Cluster")
        page.browser.refresh()
        page.wait_for_text("h1", "Cluster")
        cluster.http("POST", "/v1/auth", {"remove_user": "leaver"})
        page.wait_for_text("#sign-in", "no longer valid")


def test_password(page, cluster):
    cluster.add_user("ops@example.com", "--operator", "--read-key", "one", "--read-range", "a", "c")
    cluster.http("POST", "/v1/auth", {"set_password": {"user": "ops@example.com", "password": "open sesame"}})
    with cluster.auth():
        page.open("cluster")
        page.type("#user", "ops@example.com")
        page.type("#token", "wrong" + Keys.ENTER)
        page.wait_for_text("#sign-in", "Wrong user name or password")
        page.type("#token", "open sesame" + Keys.ENTER)
        page.wait_for_text("#view", "Read the key one")
        page.wait_for_text("#view", "Read from a to c")
        assert "sesame" not in page.script("return JSON.stringify(sessionStorage)")


def test_markup_is_text(page, cluster):
    lease = cluster.join_lock(f"markup/{HOSTILE}", HOSTILE)
    cluster.set(f"markup/{HOSTILE}".encode() + b"\xff", HOSTILE, lease=lease)
    for route, selector in (("locks", "#locks"), (f"locks?lease={lease}", "dialog"), ("history/markup/", "#view")):
        page.open(route)
        page.wait_for_text(selector, HOSTILE)
        assert not page.all("img")
    assert page.browser.title.endswith("Lograft")
    cluster.http("DELETE", f"/v1/leases/{lease}")


def test_content_security_policy_blocks_inline_scripts(page, cluster):
    page.open()
    page.script("document.body.append(Object.assign(document.createElement('script'), { text: 'window.ran = true' }))")
    assert not page.script("return window.ran")
    until("the violation", lambda: any("Content Security" in error for error in page.script_errors()))
