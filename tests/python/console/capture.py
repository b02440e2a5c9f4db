"""The screenshots of the documentation: a real cluster, after five minutes of load from `lograft bench`.

pytest runs this file only if it is named.
"""

import math

import pytest

from .test_table import open_table, store

PICTURES = (
    ("overview", "overview?minutes=5", ".legend li"),
    ("traffic", "traffic", "#traffic td"),
    ("keys", "keys/config/checkout/settings.json", ".pane time"),
    ("history", "history/config/", ".change"),
    ("locks", "locks", "#leases td"),
    ("cluster", "cluster", "#access td"),
)


def test_capture(page, cluster):
    cluster.add_user("deploy", "--read", "", "--write", "config/")
    for step in range(30):
        rate = round(2500 + 1000 * math.sin(step / 2.5))
        load = f"bench --keep --keys 2000 --distribution zipf --reads 75 --rate {rate} --duration 10s"
        cluster.run(*load.split())
        print(f"load: {10 * step + 10} of 300 s", flush=True)
    for name, route, content in PICTURES:
        page.open(route)
        page.find(content)
        page.wait_for_text("#health", "3 of 3")
        if name == "history":
            page.click(".revision:nth-child(2) .change button")
            page.find(".diff")
        if name == "locks":
            page.wait_for_text("#leases [data-label='Time left']", "min")
        page.picture(name)


def test_capture_settings(page, cluster):
    store(cluster, "prod/checkout/", overrides="canary/")
    cluster.set("canary/api-1/limit", "20", ttl="1h")
    open_table(page, "prod/checkout/")
    page.type("[aria-label='db/pool_size']", "40")
    page.wait_for_text(".overrides", "left")
    page.picture("settings")


def test_capture_chart(page, cluster, pytestconfig):
    chart = pytestconfig.getoption("chart") or pytest.skip("--chart names the directory of Traefik's Helm chart")
    cluster.run("import", chart / "values.yaml", "--prefix=traefik/", "--schema", chart / "values.schema.json")
    page.emulate(scheme="dark")
    open_table(page, "traefik/")
    page.picture("chart")
