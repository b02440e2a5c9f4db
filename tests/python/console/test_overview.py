"""The view Overview."""

import math
import random
import re
import subprocess
import time

import pytest
from selenium.webdriver import ActionChains
from selenium.webdriver.common.keys import Keys

from ..cluster import NAMES
from .waiting import until

INTERVAL_MS = 5000


def samples_response(sample, count):
    """A response of /v1/samples that ends now. `sample(member, at)` returns the fields of a sample, or None."""
    now_ms = int(time.time() * 1000)
    start = now_ms - now_ms % INTERVAL_MS - (count - 1) * INTERVAL_MS
    samples = lambda name: [
        {"time_ms": start + at * INTERVAL_MS, "duration_us": INTERVAL_MS * 1000, **fields}
        for at in range(count)
        if (fields := sample(name, at))
    ]
    return {
        "now_ms": now_ms,
        "interval_ms": INTERVAL_MS,
        "nodes": [{"name": name, "samples": samples(name)} for name in NAMES],
    }


def busy_hour():
    """An hour of traffic with a burst, which a test cannot wait for."""
    chance = random.Random(1)

    def sample(name, at):
        noise = lambda spread: chance.lognormvariate(0, spread)
        burst = math.exp(-(((at - 655) / 9) ** 2))
        flush = (900 + 250 * NAMES.index(name)) * (1 + burst) * noise(0.06)
        means = {
            "mailbox": 60,
            "append": 25,
            "flush": flush * 0.6,
            "majority": flush * 0.6 + 350,
            "apply": 110,
            "answer": 190,
        }
        return {
            "reads": 5 * (900 + 130 * math.sin(at / 19)) * noise(0.05),
            "writes": 5 * (210 + 420 * burst) * noise(0.07),
            "write_p50_us": flush + 200,
            "write_p99_us": flush * 2.6 * noise(0.1),
            "stages": [
                {"stage": stage, "mean_us": mean * noise(0.04), "p99_us": mean * 2.8} for stage, mean in means.items()
            ],
            "free_disk_bytes": 83 << 30,
            "memory_bytes": (58 + 3 * NAMES.index(name)) << 20,
        }

    return samples_response(sample, 720)


def open_with_samples(page):
    """Returns to Overview from another view, so that its first request for samples is already intercepted."""
    page.press("Overview")
    page.find(".legend li")


def test_members_and_verdict(page, cluster):
    page.open("overview")
    page.find(".banner.ok")
    page.wait_for_text(f".member[data-key={cluster.leader()}]", "Leader")
    assert page.texts(".member h2") == NAMES
    until("free disk and memory", lambda: len(re.findall(r"\d [KMGT]iB", " ".join(page.texts(".member dd")))) == 6)
    assert page.find("#events time").get_attribute("title")


def test_memory_bar_expands_to_its_figures(page, cluster):
    page.open("overview")
    bar = page.find(".member[data-key=n1] .memory summary")
    assert len(page.all(".member[data-key=n1] .memory-bar span")) == 5
    assert "History: " in bar.get_attribute("title")
    legend = lambda: page.find(".member[data-key=n1] .memory").text
    assert legend() == "Memory"

    bar.send_keys(Keys.ENTER)
    until("the figures", lambda: re.search(r"Limit\s+[\d.,]+ [MGT]iB", legend()))

    before = page.text(".banner-text p")
    cluster.run("set", "memory-bar", "redraw")
    cluster.run("del", "memory-bar")
    until("the next poll", lambda: page.text(".banner-text p") != before)
    assert "History" in legend()


def test_write_rate_ignores_the_time_between_polls(page, cluster):
    page.open("locks")
    page.wait_for_text("h1", "Locks")
    steady = samples_response(lambda name, at: {"reads": 500, "writes": 50}, 30)
    with page.answering("/v1/samples", steady):
        open_with_samples(page)
        legend = lambda: " ".join(page.texts(".legend")[0].split())
        assert legend() == "Reads 300/s Writes 30/s"
        # The revisions between two polls are not a rate.
        with page.holding("/v1/cluster"):
            page.wait_until_held()
            for at in range(50):
                cluster.set("rate/key", str(at))
        revision = cluster.set("rate/key", "last")
        page.wait_for_text(".banner", f"{revision:,}")
        assert legend() == "Reads 300/s Writes 30/s"


def test_charts_show_real_traffic(page, cluster):
    load = cluster.command(
        "bench", "--rate", "100", "--reads", "50", "--keys", "20", "--clients", "8", "--duration", "5m"
    )
    with subprocess.Popen(load, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as bench:
        try:
            page.open("overview")
            rate = r"Writes\s+[3-6]\d(\.\d)?/s"
            until("about 50 writes a second", lambda: re.search(rate, page.text(".legend")), limit=60)
            for name in ("p99", "majority", "n3"):
                until(f"a time for {name}", lambda: re.search(rf"{name}\s+[\d.]+ [µm]?s", page.text(".legend")))
            page.picture("overview-real-traffic")
        finally:
            bench.terminate()
    cluster.http("DELETE", "/v1/kv", prefix="bench/")


def test_charts_have_axes_and_values_on_hover(page, cluster):
    page.open("locks")
    page.wait_for_text("h1", "Locks")
    with page.answering("/v1/samples", samples_response(lambda name, at: at != 5 and {"writes": 5 * (100 + at)}, 720)):
        open_with_samples(page)
        plot = page.find(".plot")
        labels = page.script("return [...arguments[0].querySelectorAll('text')].map((e) => e.textContent)", plot)
        assert labels[:4] == ["0", "1,000/s", "2,000/s", "3,000/s"], labels
        page.wait_for_text("#charts", "No writes in this period")
        ActionChains(page.browser).move_to_element(plot).perform()
        page.wait_for_text(".tooltip", "Writes")
        page.picture("overview-hover")
        page.press("1 hour")
        page.wait_for_text(".segmented [aria-current]", "1 hour")
        plot.send_keys(Keys.HOME, Keys.ARROW_RIGHT)
        page.wait_for_text(".tooltip", "303/s")
        assert page.all(".plot .line")[0].get_attribute("d").count("M") == 2, "a missing sample must leave a gap"


@pytest.mark.parametrize("count", [6, 18, 100])
def test_charts_of_a_new_cluster_begin_with_its_first_sample(page, cluster, count):
    page.open("locks")
    page.wait_for_text("h1", "Locks")
    with page.answering("/v1/samples", samples_response(lambda name, at: {"reads": 50 + at}, count)):
        open_with_samples(page)
        line, axis = page.find(".plot .line").rect, page.find(".plot .grid").rect
        assert line["width"] > 0.8 * axis["width"]
        times = [label.text for label in page.all(".chart:first-child .plot text") if ":" in label.text]
        assert len(set(times)) == len(times) >= 2, times


def test_killed_leader_is_seen(page, cluster):
    leader = cluster.leader()
    page.open("overview", node=cluster.follower())
    page.wait_for_text(f".member[data-key={leader}]", "Leader")
    cluster.kill(leader)
    try:
        page.wait_for_text(f".member[data-key={leader}]", "Unreachable")
        page.wait_for_text(f".member:not([data-key={leader}])", "Leader")
    finally:
        cluster.start(leader)
    page.wait_for_text("#health", "3 of 3 nodes answer")
    cluster.wait_until_ready()


def test_failure_is_explained(page, cluster):
    page.open("overview")
    with page.answering("/v1/(cluster|samples)", {"message": "the node is shutting down"}, 503):
        page.wait_for_text("#verdict", "The node is shutting down.")
        page.wait_for_text("#view", "Charts and events are not current")
        page.wait_for_text("#health", "Status unknown")
    page.find(".banner")


def test_look_healthy(page, cluster):
    page.open("locks")
    page.wait_for_text("#health", "Healthy")
    hour = busy_hour()
    for node, real in zip(hour["nodes"], cluster.http("GET", "/v1/samples")["nodes"]):
        node["events"] = real.get("events", [])
    hour["nodes"][1]["slow_requests"] = [
        {"time_ms": hour["now_ms"] - age_ms, "method": method, "duration_us": duration_us, "stage": "majority"}
        for age_ms, method, duration_us in ((335_000, "Txn", 412_000), (320_000, "DeleteRange", 655_000))
    ]
    hour["nodes"][1]["slow_requests"][0] |= {"keys": {"from": "a/b", "to": "a/b\0"}, "user": "bob", "client": "10.0.0.7"}
    with page.answering("/v1/samples", hour):
        open_with_samples(page)
        page.wait_for_text("#slow-requests", "655 ms")
        page.wait_for_text("#slow-requests", "Txn: the key a/b\tbob at 10.0.0.7")
        page.review("overview")


def test_look_degraded(page, cluster):
    page.open("overview")
    follower = cluster.follower()
    with cluster.hanging(follower):
        page.wait_for_text("#health", "2 of 3 nodes answer")
        page.wait_for_text(".banner:not(.ok)", follower)
        page.find(".banner .command")
        page.review("overview-degraded")
    with cluster.hanging("n2", "n3"):
        page.wait_for_text("#health", "1 of 3 nodes answer")
        page.find(".banner.error")
        page.review("overview-no-quorum")


def test_traffic_names_the_busiest_key_and_its_client(page, cluster):
    for _ in range(300):
        cluster.set("busy/key", "value", node="n3")
    page.open("traffic?by=writes")
    page.wait_for_text("#traffic", "busy/key\t127.0.0.1")
    assert "Queued" in page.texts("#traffic th")
    page.review("traffic")
