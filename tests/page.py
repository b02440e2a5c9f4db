"""Tests the web console in Chromium, against a real three-node cluster.

    scripts/page-test [--pictures DIR]

The cluster runs under `lograft cluster` in a temporary directory, and stops when this script exits.
"""

import argparse
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from axe_core_python.selenium import Axe
from selenium import webdriver
from selenium.common.exceptions import StaleElementReferenceException, WebDriverException
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

TIMEOUT = 20
BASE_PORT = 23790
CLIENT_PORTS = [BASE_PORT, BASE_PORT + 2, BASE_PORT + 4]
HOSTILE = "<img src=x onerror=\"document.title='taken over'\">"


class Cluster:
    """Three nodes under `lograft cluster`, which restarts a killed node after two seconds."""

    def __init__(self, program, directory):
        self.program = program
        self.output = Path(directory) / "output"
        command = [program, "cluster", "--base-client-port", str(BASE_PORT), "--data-dir", f"{directory}/data"]
        with self.output.open("w") as out:
            self.process = subprocess.Popen(command, stdout=out, stderr=out, stdin=subprocess.DEVNULL)
        until("a ready cluster", lambda: "the cluster is ready" in self.output.read_text())

    def stop(self):
        self.process.terminate()
        self.process.wait(timeout=TIMEOUT)

    def run(self, *arguments, node=0, token=None):
        environment = dict(os.environ, **({"LOGRAFT_TOKEN": token} if token else {}))
        command = [self.program, *arguments, "--endpoints", f"127.0.0.1:{CLIENT_PORTS[node]}"]
        done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=TIMEOUT)
        assert done.returncode == 0, f"{arguments}: {done.stderr}"
        return done.stdout

    def leader(self):
        status = json.loads(self.run("status", "-w", "json"))[0]["status"]
        return next(member["name"] for member in status["members"] if member["id"] == status["leader_id"])

    def kill(self, name):
        line = [line for line in self.output.read_text().splitlines() if re.match(rf".*\b{name}\b.*pid \d+", line)][-1]
        os.kill(int(re.search(r"pid (\d+)", line)[1]), signal.SIGKILL)


def until(what, holds, limit=TIMEOUT):
    """Waits until `holds` returns a truthy value. Returns that value, and the elapsed time in seconds."""
    begun = time.monotonic()
    while True:
        with contextlib.suppress(StaleElementReferenceException):
            found = holds()
            if found:
                return found, time.monotonic() - begun
        took = time.monotonic() - begun
        assert took < limit, f"{what}: not within {limit} s"
        time.sleep(0.02)


class Page:
    """One node's web console in a browser."""

    def __init__(self, browser, node):
        self.browser = browser
        self.url = f"http://127.0.0.1:{CLIENT_PORTS[node]}/ui/"
        browser.get(self.url)

    def find(self, selector):
        return self.browser.find_element(By.CSS_SELECTOR, selector)

    def text(self, selector):
        return self.find(selector).text

    def wait_for_text(self, selector, words, limit=TIMEOUT):
        return until(f"{words!r} in {selector}", lambda: words in self.text(selector), limit)[1]

    def press(self, selector):
        self.find(selector).click()

    def open(self, words):
        """Clicks the link with this text in the key tree."""
        links = lambda: [link for link in self.browser.find_elements(By.CSS_SELECTOR, "#tree a") if link.text == words]
        until(f"{words!r} in the tree", links)[0][0].click()

    def write(self, selector, text):
        self.browser.execute_script("arguments[0].value = ''", self.find(selector))
        self.find(selector).send_keys(text)


def cluster_is_shown(page, cluster):
    page.wait_for_text("#summary", "3 of 3 nodes reachable")
    page.wait_for_text("#summary", f"{cluster.leader()} is the leader")
    assert len(page.browser.find_elements(By.CSS_SELECTOR, "#nodes tr")) == 3
    assert len(page.browser.find_elements(By.CSS_SELECTOR, "#charts svg")) >= 3


def write_from_elsewhere_appears(page, cluster):
    cluster.run("set", "app/colour", "blue", node=2)
    page.wait_for_text("#changes", "app/colour = blue")
    page.open("app/")
    page.open("colour")
    until("the value", lambda: page.find("#value").get_property("value") == "blue")


def value_is_changed_only_if_it_is_still_the_same(page, cluster):
    page.write("#value", "green")
    page.press("#save")
    page.wait_for_text("#outcome", "Saved")
    assert cluster.run("get", "app/colour", "--print-value-only").strip() == "green"
    cluster.run("set", "app/colour", "red")
    page.write("#value", "yellow")
    page.press("#save")
    page.wait_for_text("#outcome", "read it again")
    assert cluster.run("get", "app/colour", "--print-value-only").strip() == "red"
    page.press("#read")
    until("the new value", lambda: page.find("#value").get_property("value") == "red")
    for value in ("red", "green", "blue"):
        page.wait_for_text("#history", value)
    page.press("#delete")
    page.wait_for_text("#outcome", "Deleted")


def enter_reads_a_key_and_changes_nothing(page, cluster):
    cluster.run("set", "app/shape", "round")
    page.write("#key", "app/shape")
    page.press("#save")
    page.wait_for_text("#outcome", "read it again")
    page.write("#key", "app/shape" + Keys.ENTER)
    until("the value", lambda: page.find("#value").get_property("value") == "round")
    assert cluster.run("get", "app/shape", "--print-value-only").strip() == "round"


def markup_is_text(page, cluster):
    cluster.run("set", f"app/{HOSTILE}", HOSTILE)
    page.wait_for_text("#changes", f"app/{HOSTILE} = {HOSTILE}")
    page.open(HOSTILE)
    until("the value", lambda: page.find("#value").get_property("value") == HOSTILE)
    assert not page.browser.find_elements(By.CSS_SELECTOR, "img")
    assert page.browser.title == "Lograft"


def console_is_accessible(page, _):
    for width in (1200, 360):
        page.browser.set_window_size(width, 900)
        for scheme in ("light", "dark"):
            features = [{"name": "prefers-color-scheme", "value": scheme}]
            page.browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})
            found = Axe().run(page.browser)["violations"]
            assert not found, json.dumps(found, indent=1)
            wide = page.browser.execute_script("return document.documentElement.scrollWidth - innerWidth")
            assert wide <= 0, f"the page is {wide} px wider than a window of {width} px"
    page.browser.set_window_size(1200, 900)


def killed_leader_is_seen(page, cluster):
    leader = cluster.leader()
    cluster.kill(leader)
    took = page.wait_for_text("#nodes", "unreachable")
    print(f"  seen after {took:.1f} s")
    page.wait_for_text("#events", f"{leader} is unreachable")
    until("a new leader", lambda: re.search(r"n\d is the leader", page.text("#summary")) and leader not in page.text("#summary"))
    page.wait_for_text("#events", f"{leader} is reachable again")
    page.wait_for_text("#summary", "3 of 3 nodes reachable")


def permissions_are_enforced(page, cluster):
    cluster.run("role", "set", "root", "--read", "", "--write", "", "--operator")
    cluster.run("role", "set", "viewer", "--read", "app/", "--observer", "--max-leases", "7")
    cluster.run("user", "set", "ann", "root")
    cluster.run("user", "set", "bob", "viewer")
    ann, bob = (cluster.run("token", "new", name).strip().splitlines()[-1].split()[-1] for name in ("ann", "bob"))
    cluster.run("auth", "enable", token=ann)
    page.browser.refresh()
    until("the login form", lambda: page.find("#login").is_displayed())
    page.write("#token", bob)
    page.press("#login button")
    page.wait_for_text("#summary", "3 of 3 nodes reachable")
    page.wait_for_text("#quota-list", "viewer: 0 of 7 leases")
    page.write("#key", "app/colour")
    page.write("#value", "grey")
    page.press("#save")
    page.wait_for_text("#outcome", "lacks permission")
    page.write("#prefix", "app/")
    page.press("#go button")
    page.open(HOSTILE)
    cluster.run("auth", "disable", token=ann)


TESTS = [
    cluster_is_shown,
    write_from_elsewhere_appears,
    value_is_changed_only_if_it_is_still_the_same,
    enter_reads_a_key_and_changes_nothing,
    markup_is_text,
    console_is_accessible,
    killed_leader_is_seen,
    permissions_are_enforced,
]


def take_pictures(page, cluster, directory):
    for name in ("database/host", "database/port", "features/dark-mode", "features/search"):
        cluster.run("set", name, "on")
    page.write("#prefix", "features/")
    page.press("#go button")
    page.open("search")
    cluster.run("bench", "--rate", "300", "--duration", "15s")
    cluster.run("set", "features/dark-mode", "off")
    for name, width, scheme in (("page", 1200, "light"), ("page-dark-narrow", 420, "dark")):
        page.browser.set_window_size(width, 1500)
        page.browser.execute_script("scrollTo(0, 0)")
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        page.browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})
        page.browser.save_screenshot(str(directory / f"{name}.png"))


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("program")
    parser.add_argument("--pictures", type=Path, help="save screenshots of the web console in this directory")
    given = parser.parse_args()
    options = webdriver.ChromeOptions()
    for flag in ("--headless=new", "--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu"):
        options.add_argument(flag)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as ends:
        cluster = Cluster(given.program, directory)
        ends.callback(cluster.stop)
        browser = webdriver.Chrome(options=options, service=webdriver.ChromeService("/usr/bin/chromedriver"))
        ends.callback(browser.quit)
        follower = next(node for node in range(3) if f"n{node + 1}" != cluster.leader())
        page = Page(browser, follower)
        try:
            for test in TESTS:
                print(test.__name__.replace("_", " "), flush=True)
                test(page, cluster)
            blocked = [line["message"] for line in browser.get_log("browser") if "Content Security" in line["message"]]
            assert not blocked, blocked
            if given.pictures:
                take_pictures(page, cluster, given.pictures)
        except (AssertionError, WebDriverException):
            print(browser.find_element(By.TAG_NAME, "body").text[:3000], file=sys.stderr)
            print(browser.get_log("browser")[-10:], file=sys.stderr)
            raise


if __name__ == "__main__":
    main()
