"""How values are shown, and keys with a TTL."""

from .test_keys import append, draft, open_key
from .waiting import until


def message(**fields):
    """Encodes short protobuf fields, from `f1=b"…"`."""
    return b"".join(bytes([int(name[1:]) * 8 + 2, len(value)]) + value for name, value in fields.items())


def test_json_is_formatted_without_a_change(page, cluster):
    cluster.set("values/json", stored := '{"id":12345678901234567890,"hosts":["a","b"]}')
    open_key(page, "values/json")
    page.wait_for_text(".reader", '{\n  "id": 12345678901234567890,\n')
    page.review("value-json")
    page.press("Edit")
    assert draft(page) == stored and "Discard" not in page.text(".editor")
    append(page, " ")
    page.wait_for_text(".editor", "Discard")


def test_yaml_is_highlighted_and_wraps(page, cluster):
    stored = f"# shop\ndb:\n  port: 5432 # default\n  note: {'long words ' * 300}\nrun: |\n  not: a name\nhosts:\n- id: a\n"
    cluster.set("values/yaml", stored)
    open_key(page, "values/yaml")
    assert page.texts(".colors .token-name") == ["db", "port", "note", "run", "hosts", "id"]
    assert page.text(".colors .lines > div") == stored
    area, colors = page.find("textarea").get_property, page.find(".colors").get_property
    assert (area("scrollWidth"), area("scrollHeight")) == (area("clientWidth"), colors("scrollHeight"))
    page.review("value-yaml")


def test_a_kubernetes_object_is_decoded(page, cluster):
    pod = message(f1=message(f1=b"web-0", f3=b"shop"), f2=message(f2=message(f1=b"web", f2=b"nginx:1.27")) + b"\x20\x1e")
    cluster.set("values/pod", stored := b"k8s\0" + message(f1=message(f1=b"v1", f2=b"Pod"), f2=pod))
    open_key(page, "values/pod")
    page.wait_for_text(".editor-status", "Kubernetes Pod shop/web-0")
    assert 'namespace: "shop"\n2:\n  2:\n    1: "web"\n    2: "nginx:1.27"\n  4: 30' in page.text(".reader")
    page.review("value-kubernetes")
    cluster.set("values/pod", stored[:-1])
    page.wait_for_text(".hex:not([hidden])", "6b 38 73 00")


def test_a_key_with_a_ttl(page, cluster):
    page.open("keys/values/banner?new")
    page.type("#ttl", "soon")
    page.press("Create key")
    page.wait_for_text(".pane", "Write a duration")
    page.type("#ttl", "10m")
    page.review("value-ttl")
    page.press("Create key")
    page.wait_for_text(".pane-facts", "9 min of 10 min")
    left_ms = lambda: cluster.http("GET", "/v1/ttl/values/banner")["left_ms"]
    until("some time to pass", lambda: left_ms() < 596_000)
    page.review("value-renew")
    before = left_ms()
    page.press("Renew")
    page.wait_for_text("#toasts", "Renewed")
    assert left_ms() > before
    page.press("Delete")
    page.wait_for_text("dialog", "This cannot be undone")
    page.press("Delete key")
    page.wait_for_text(".pane", "This key does not exist")


def test_only_a_writer_can_renew_and_only_a_ttl_of_the_key_itself(page, cluster):
    lease = cluster.grant("renewer")
    cluster.set("expiring/leased", "", lease=lease)
    cluster.set("expiring//odd", "", lease=lease)
    cluster.set("expiring/own", "", ttl_ms=1_800_000)
    for key in ("expiring/leased", "expiring//odd"):
        open_key(page, key)
        page.wait_for_text(".path", key)
        page.wait_for_text(".pane-facts", "of 60 min")
        assert "Renew" not in page.texts(".pane .button")
    with cluster.auth():
        token = cluster.add_user("ttl-reader", "--read", "expiring/")
        page.open("keys/expiring/own", token=token)
        page.wait_for_text(".pane-facts", "of 30 min")
        assert "Renew" not in page.texts(".pane .button")
    cluster.delete("expiring/own")
    cluster.http("DELETE", f"/v1/leases/{lease}")


def test_crafted_values_do_not_stall_the_page(page, cluster):
    pod = b"k8s\0" + message(f1=message(f1=b"v1", f2=b"Pod"))
    values = {
        "quotes": '["' + '\\"' * 400_000,
        "nested": "[" * 400_000 + "]" * 400_000,
        "lines": "\n" * 800_000,
        "comments": "a: b" + " #" * 4900 + "\u2028",
        "marks": "a" + "\u0301\u0316" * 200_000,
        "directions": "a\u05d0" * 250_000,
        "fields": pod + b"\x12\x80\x80\x30" + b"\x12\x01\xff" * 2**18,
        "d/" * 500 + "deep": "value",
    }
    page.open("keys/crafted/")
    page.script("""window.tasks = [];
        new PerformanceObserver((list) => tasks.push(...list.getEntries())).observe({ type: "longtask" })""")
    for name, value in values.items():
        cluster.set(key := f"crafted/{name}", value)
        open_key(page, key)
        page.settle()
        page.open(f"history/{key}")
        page.press("Diff")
        page.find(".diff")
        page.settle()
        longest_ms = page.script("return Math.max(0, ...tasks.splice(0).map((task) => task.duration))")
        cluster.delete(key)
        assert longest_ms < 2000, (name, longest_ms)
